"""`pinfold config`: checks the configuration, shows the origin of each value, and makes the agent reload it."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
lazy import yaml

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import (
    add_config_options,
    add_sample_option,
    add_sysroot_option,
    parse_config_overrides,
)
from pinfold.commands.config.reload import reload
from pinfold.errors import AgentError
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import add_output_option, print_document, print_line, print_lines, print_result
lazy from pinfold.commands.common.agent_discovery import find_config
lazy from pinfold.config.kubelet.locate import SETTINGS_HINT
lazy from pinfold.config.load import LoadedConfig, load
lazy from pinfold.config.resolve.kubelet.settings import (
    discover_kubelet,
    inherit_from_kubelet,
    load_with_kubelet_defaults,
)
lazy from pinfold.config.resolve.managers import (
    POD_LEVEL_MANAGERS,
    compute_reserved_resources,
    manager_config,
    node_capacity,
)
lazy from pinfold.config.schema import Section
lazy from pinfold.config.yaml_file import ConfigError
lazy from pinfold.model.pod import MEMORY, is_hugepages
lazy from pinfold.model.quantity import ZERO
lazy from pinfold.model.text.byte_sizes import format_bytes
lazy from pinfold.policies.managers import (
    Managers,
    start,
    suggest_closest_numa_nodes,
    suggest_spreading,
    why_nothing_is_pinned,
)
lazy from pinfold.policies.topologymanager.options import TopologyScope
lazy from pinfold.tools.doctor.config_findings import Impact, Target, check_config, describe_sources
lazy from pinfold.topology.discovery import policy_machine
lazy from pinfold.topology.sysfs.capture import SAMPLE_MACHINE, open_sysroot
lazy from pinfold.topology.sysfs.reader import read_topology


@click.group(cls=CommandGroup)
def command() -> None:
    """Check, show or reload the configuration.

    \b
    Example:
      pinfold config check --config ./config.yaml
    """


@command.command("show")
@add_config_options
@click.option("--changed", is_flag=True, help="Show only values that differ from the defaults.")
@add_output_option()
def show_config(config: Path | None, flags: tuple[str, ...], changed: bool, output: str) -> int:
    """Show the effective configuration, with the origin of every value.

    \b
    Examples:
      pinfold config show --config ./config.yaml
      pinfold config show --changed
    """
    loaded = load_with_kubelet_defaults(find_config(config), parse_config_overrides(flags))
    values = {
        key: (value, _find_value_origin(loaded, key, is_default=default))
        for key, value, default in flatten_config(loaded.config)
    }
    if changed:
        values = {key: found for key, found in values.items() if found[1] != "default"}
        for key in _list_enabled_sections(loaded.config):
            if not any(other.startswith(f"{key}.") for other in values):
                values[key] = (
                    {},
                    loaded.find_key_origin(key),
                )  # the section is enabled, although all its values are defaults
    origins = {key: origin for key, (_, origin) in values.items()}
    whole = {key: value for key, (value, _) in values.items()} if changed else loaded.config.model_dump()
    lines = (unwrapped(f"{key}: {json.dumps(value)}  # {origin}") for key, (value, origin) in values.items())
    print_result(output, {"values": whole, "origins": origins}, lines)
    return 0


@command.command()
@add_config_options
@add_sysroot_option
@add_sample_option
def check(config: Path | None, flags: tuple[str, ...], root: Path | None, sample: bool) -> int:
    """Check whether the agent would start with this configuration, on this machine or on a sysfs capture.

    The check also fails if the agent would ignore a setting or a file, for example because its name is misspelt.
    It warns of valid settings that are probably mistakes, such as a key whose feature is off. It also lists the files that it
    has read, each value that a later file overrides, and each path that is relative or does not exist.

    Without --sysroot and --sample, the configured sockets, groups, certificates, cgroups and directories are also checked.
    Whether the ports and sockets are free is checked only if no agent is running. Nothing is changed.

    With --sysroot, the kubelet's settings are read from the capture, if it has them. Paths in kubeletConfig and
    kubeletConfigDir still refer to this machine.

    \b
    Example:
      pinfold config check --config ./config.yaml
    """
    if sample and root is not None:
        raise click.UsageError("--sample and --sysroot cannot be used together")

    target = Target.THIS_NODE
    if sample:
        target = Target.SAMPLE
    elif root is not None:
        target = Target.CAPTURE
    loaded = load(find_config(config), parse_config_overrides(flags))
    with open_sysroot(SAMPLE_MACHINE if sample else root or Path(loaded.config.node.root)) as directory:
        loaded = inherit_from_kubelet(loaded, capture=None if target is Target.THIS_NODE else directory)
        errors = []
        for finding in check_config(loaded, directory, target):
            if finding.impact is Impact.WARNING:
                _print_finding("warning", finding.error)
            else:
                errors.append(finding.error)
        for error in errors[1:]:
            _print_finding("error", error)
        if errors:
            raise errors[0]
        print_lines((*describe_config_effects(loaded, directory), *describe_sources(loaded, target)))
    return 0


def _print_finding(label: str, error: AgentError) -> None:
    first, *others = error.lines
    print_lines([f"{label}: {first}", *others], err=True)
    if error.hint:
        print_line(f" hint: {error.hint}", err=True)


@command.command("kubelet")
@add_config_options
def show_kubelet(config: Path | None, flags: tuple[str, ...]) -> int:
    """Show the effective settings of this node's kubelet that pinfold uses, and where they were found.

    The output is a KubeletConfiguration that you can pass to `checkpoint import --kubelet-config`.

    \b
    Example:
      pinfold config kubelet
    """
    kubelet = discover_kubelet(load(find_config(config), parse_config_overrides(flags)).config)
    if (settings := kubelet.settings) is None:
        raise ConfigError(f"the kubelet's settings were not found: {kubelet.problem}", hint=SETTINGS_HINT)
    runtime = {"containerRuntimeEndpoint": kubelet.runtime_endpoint} if kubelet.runtime_endpoint else {}
    head = {"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"}
    print_line(unwrapped(f"# {kubelet}"))
    print_document(yaml.safe_dump({**head, **settings.values, **settings.node, **runtime}, sort_keys=False))
    return 0


def describe_config_effects(loaded_config: LoadedConfig, sysroot: Path) -> Iterator[str]:
    """Yield the report of `pinfold config check`: the reserved and allocatable resources, and the enabled features.

    sysroot: the machine's root directory.

    Raises AgentError if the agent would not start.
    """
    machine = policy_machine(read_topology(sysroot))
    managers = start(machine, manager_config(machine, loaded_config.config))
    capacity = node_capacity(machine, loaded_config.config)
    yield "the configuration is valid"
    if why := why_nothing_is_pinned(managers):
        yield why
    if managers.cpu is not None:
        exclusive = managers.cpu.allocatable or "none"
        yield f"CPUs: online {machine.topology.all}, reserved {managers.cpu.reserved}, exclusive {exclusive}"
        if managers.online_isolated_cpus:
            yield f"isolated CPUs, only for exclusive use: {managers.online_isolated_cpus}; shared pool: {managers.cpu.managed}"
        if managers.gates.pod_level_resource_managers:
            origin = loaded_config.find_key_origin(f"featureGates.{POD_LEVEL_MANAGERS}")
            where = "pinfold's default" if origin == "default" else origin
            yield f"pod-level resource managers (KEP-5526): on ({where})"
            yield _describe_pod_level_scope(managers)
        else:
            yield "pod-level resource managers: off, pods with .spec.resources get no exclusive CPUs or memory"
    for resource, amount in sorted(compute_reserved_resources(machine, loaded_config.config).items()):
        whole = capacity.capacity.get(resource)
        memory = resource == MEMORY or is_hugepages(resource)
        if whole is None and not memory:  # such as ephemeral-storage or pid, whose capacity only the kubelet knows
            continue
        shown = (format_bytes(each.value()) if memory else str(each) for each in (amount, whole or ZERO))
        yield f"{resource}: reserved {' of '.join(shown)}"
    if hugepages := sum(map(machine.hugepage_bytes, machine.numa_nodes)):
        allocatable = capacity.allocatable.get(MEMORY, ZERO).value()
        yield f"memory: {format_bytes(hugepages)} in hugepages, {format_bytes(allocatable)} allocatable"
    if suggestion := suggest_closest_numa_nodes(managers):
        yield f"note: {suggestion}"
    if suggestion := suggest_spreading(managers):
        yield f"note: pinned pods fill one NUMA node before the next, and leave no room there for resizes; {suggestion}"


def _describe_pod_level_scope(managers: Managers) -> str:
    if managers.effective_scope is TopologyScope.POD:
        return "pod-level allocation: on (topologyManagerScope: pod), CPUs are allocated to the whole pod from spec.resources"
    policy = "" if managers.aligned else " and a topologyManagerPolicy other than none"
    return f"pod-level allocation: off, only containers get exclusive CPUs; to enable it, set topologyManagerScope: pod{policy}"


def flatten_config(section: Section, prefix: str = "") -> Iterator[tuple[str, Any, bool]]:
    """Yield (dotted key, value, is default) for each setting in a configuration section.

    Lists and maps with arbitrary keys are yielded as single values.
    """
    plain = section.model_dump()
    for key, field in type(section).model_fields.items():
        inner = getattr(section, key)
        if isinstance(inner, Section):
            yield from flatten_config(inner, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", plain[key], inner == field.default


def _list_enabled_sections(section: Section, prefix: str = "") -> Iterator[str]:
    """Yield the dotted key of each optional configuration section that is set."""
    for key, field in type(section).model_fields.items():
        inner = getattr(section, key)
        if isinstance(inner, Section):
            if field.default is None:
                yield f"{prefix}{key}"
            yield from _list_enabled_sections(inner, f"{prefix}{key}.")


def _find_value_origin(loaded_config: LoadedConfig, key: str, *, is_default: bool) -> str:
    """Return where a configuration value was set, or "default" if no file or flag sets it."""
    return "default" if is_default and key not in loaded_config.origins else loaded_config.find_key_origin(key)


command.add_command(reload)
