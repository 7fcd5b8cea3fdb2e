"""The errors, warnings and notes about a configuration. `pinfold config check` and `pinfold doctor` both show all of them."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from pinfold.config.load import ConfigError, LoadedConfig
from pinfold.config.resolve.ignored import find_ignored_settings
from pinfold.config.resolve.ineffective import find_path_mistakes
from pinfold.config.resolve.kubelet.policy import KubeletConflictError
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_rules
from pinfold.errors import AgentError
from pinfold.parts.teams.input_check import check_queue_input
from pinfold.policies.managers import isolcpus_warning
from pinfold.startup.preflight import (
    check_nri_support,
    check_queue_settings,
    config_errors,
    find_taken_ports,
    setting_warnings,
)
from pinfold.topology.discovery import policy_machine
from pinfold.topology.sysfs.reader import read_topology


class Impact(Enum):
    """What a finding means for the agent."""

    CANNOT_START = auto()  # both commands fail
    IGNORED_INPUT = auto()  # the agent runs without a setting or a file; only `config check` fails
    WARNING = auto()


class Target(Enum):
    """The machine for which a configuration is checked."""

    THIS_NODE = auto()
    SAMPLE = auto()
    CAPTURE = auto()  # the files that the configuration names may be on that machine


@dataclass(frozen=True, slots=True)
class ConfigFinding:
    """An error or a warning."""

    check: str  # its name in `pinfold doctor`
    impact: Impact
    error: AgentError


def check_config(loaded: LoadedConfig, sysroot: Path, target: Target = Target.THIS_NODE) -> list[ConfigFinding]:
    """Return all findings. Nothing is changed.

    sysroot: the directory with the target's sys/ and proc/.
    """
    config = loaded.config
    findings = [*_check_machine(config, sysroot), *_check_startup(config, target), *_check_queues(config, target)]
    if ignored := find_ignored_settings(loaded):
        findings.append(ConfigFinding("config", Impact.IGNORED_INPUT, ConfigError(*ignored)))
    findings += (_warn("config", warning) for warning in setting_warnings(loaded))
    if target is Target.THIS_NODE and (error := check_nri_support(config)) is not None:
        text = f"enforcement.nri: {error}: containers start before their cpusets are applied"
        findings.append(_warn("nri", text, error.hint))
    for finding in findings:
        loaded.locate(finding.error)
    return findings


def describe_sources(loaded: LoadedConfig, target: Target = Target.THIS_NODE) -> Iterator[str]:
    """Yield what was checked, which may not be what the user has in mind."""
    yield f"files: {', '.join(map(str, loaded.files)) or f'none, because {loaded.path} does not exist'}"
    if target is Target.THIS_NODE and loaded.config.node.root != "/":
        yield f"machine: {loaded.config.node.root} (node.root)"
    yield from (f"note: {note}" for note in loaded.overridden)
    if target is Target.THIS_NODE:  # a path may still be created before the agent starts
        yield from (f"note: {note}" for note in find_path_mistakes(loaded))


def _check_machine(config: Config, sysroot: Path) -> Iterator[ConfigFinding]:
    try:
        managers = build_rules(policy_machine(read_topology(sysroot)), config).managers
    except AgentError as error:
        yield ConfigFinding("machine", Impact.CANNOT_START, error)
        return
    if warning := isolcpus_warning(managers):
        yield _warn("reserved", warning, "see `pinfold docs cpus`")
    if managers.cpu is None:
        return
    options = managers.cpu.options
    has_adjacent_siblings = any(core & core >> 1 for core in managers.machine.topology.core_masks.values())
    if options.distribute_across_cores and not options.spread_by_topology and has_adjacent_siblings:
        yield _warn(
            "config",
            "distribute-cpus-across-cores has no effect here, because SMT siblings have adjacent numbers; "
            'set kubeletVersion: "1.38" to distribute CPUs by topology instead of by number',
        )


def _check_startup(config: Config, target: Target) -> Iterator[ConfigFinding]:
    if target is Target.THIS_NODE:
        for error in config_errors(config):
            check = "kubelet" if isinstance(error, KubeletConflictError) else "config"
            yield ConfigFinding(check, Impact.CANNOT_START, error)
        yield from (_warn("config", str(problem)) for problem in find_taken_ports(config))
        return
    try:
        check_queue_settings(config)
    except AgentError as error:
        yield ConfigFinding("config", Impact.CANNOT_START, error)


def _check_queues(config: Config, target: Target) -> Iterator[ConfigFinding]:
    errors, warnings = check_queue_input(config)
    may_be_captured = target is Target.CAPTURE and not all(map(os.path.exists, config.queues.objects))
    for error in errors:
        if config.queues.enabled and not may_be_captured:
            yield ConfigFinding("queues", Impact.IGNORED_INPUT, error)
        else:  # the files may be on another machine, such as that of a separate accountant
            yield _warn("queues", f"{error} ({error.hint})")
    yield from (_warn("queues", warning) for warning in warnings)


def _warn(check: str, text: str, hint: str = "") -> ConfigFinding:
    return ConfigFinding(check, Impact.WARNING, AgentError(text, hint=hint))
