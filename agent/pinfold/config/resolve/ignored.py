"""Finds the settings that load without an error but have no effect, such as a misspelt key of a map.

`pinfold config check` and the Helm chart reject them. The agent only reports them, so that an upgrade never stops it.
Values from the kubelet config are not checked. An unknown topology option is ignored only with `topologyManagerPolicy: none`.
Otherwise it keeps the agent from starting, unless it is inherited from the kubelet or `kubeletVersion` is 1.38 or later.

The keys follow the kubelet: parseResourceList (cmd/kubelet/app/server.go), parseThresholdStatement
(pkg/kubelet/eviction/helpers.go) and pkg/kubelet/apis/config/validation/validation_reserved_memory.go.
"""

import difflib
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from pinfold.config.load import LoadedConfig
from pinfold.config.schema import Config
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.quantity import Quantity, QuantityError
from pinfold.model.text.safe_text import visible
from pinfold.model.versions import CPU_OPTIONS, find_newer_policy_options
from pinfold.policies.feature_gates import known_gates, similar_gates_pattern
from pinfold.policies.go_text import percentage
from pinfold.policies.topologymanager.options import OPTION_NAMES

HUGEPAGES_PATTERN = "^hugepages-[1-9][0-9]*[KMG]i$"


@dataclass(frozen=True, slots=True)
class MapKeys:
    """The valid keys of a map in the configuration."""

    noun: str
    names: tuple[str, ...]
    has_hugepages: bool = False  # names that match HUGEPAGES_PATTERN are valid too

    def describe_invalid(self, name: str) -> str:
        """Return why a key is invalid, with its likely spelling. Return "" if it is valid."""
        if name in self.names or (self.has_hugepages and re.fullmatch(HUGEPAGES_PATTERN, name)):
            return ""
        sizes = ("hugepages-2Mi", "hugepages-1Gi") if self.has_hugepages else ()
        meant = _find_similar(name, (*self.names, *sizes))
        advice = f"did you mean {meant}?" if meant else f"use one of {', '.join((*self.names, *sizes))}"
        return f"unknown {self.noun}; {advice}"


# Unlike the kubelet, pinfold can reserve hugepages.
_RESERVED = MapKeys("resource", ("cpu", "memory", "ephemeral-storage", "pid"), has_hugepages=True)
_FILE_SYSTEM_SIGNALS = (
    f"{name}fs.{what}" for name in ("node", "image", "container") for what in ("available", "inodesFree")
)
MEMORY_TYPES = MapKeys("memory type", ("memory",), has_hugepages=True)
POLICY_OPTIONS = frozendict(
    cpuManagerPolicyOptions=MapKeys("option", tuple(CPU_OPTIONS)),
    topologyManagerPolicyOptions=MapKeys("option", OPTION_NAMES),
)
RESERVATIONS = frozendict(
    systemReserved=_RESERVED,
    kubeReserved=_RESERVED,
    evictionHard=MapKeys(
        "eviction signal", ("memory.available", "allocatableMemory.available", *_FILE_SYSTEM_SIGNALS, "pid.available")
    ),
)


def find_ignored_settings(loaded: LoadedConfig) -> tuple[Problem, ...]:
    """Return one sentence for each ignored setting or file. Values from the kubelet config are not checked."""
    blank = "a section without a value is off; write {} to turn it on, or null to keep it off"
    faults = [(key, blank) for key in loaded.blank_sections]
    faults += ((key, why) for key, why in _check_maps(loaded.config) if why and key not in loaded.inherited)
    problems = list(map(_describe_unread_file, loaded.unread_files))
    for key, why in faults:
        origin = loaded.find_key_origin(key)
        text = visible(f"a setting is ignored: {origin}: {key}: {why}")
        files = [origin.rpartition(":")[0]] if ":" in origin else []
        problems.append(Problem(text, ProblemKind.CONFIGURATION, files=files, remedy=visible(why)))
    return tuple(problems)


def _describe_unread_file(path: Path) -> Problem:
    why = "this file is not read"
    remedy = f"move its settings to {path.with_suffix('.yaml').name}"
    if path.parent.name == "config.d":
        why = "only *.yaml files are read"
        remedy = f"rename it to {path.stem.removesuffix('.yaml').removesuffix('.yml')}.yaml, or remove it"
    return advise(
        visible(f"a setting is ignored: {path}: {why}"), visible(remedy), ProblemKind.CONFIGURATION, files=[path]
    )


def _check_maps(config: Config) -> Iterator[tuple[str, str]]:
    """Yield the dotted key of each map entry, with the reason why it is ignored or ""."""
    for key, valid in RESERVATIONS.items():
        for name, text in getattr(config, key).items():
            yield (
                f"{key}.{name}",
                valid.describe_invalid(name) or (_check_threshold(text) if key == "evictionHard" else ""),
            )
    for index, entry in enumerate(config.reservedMemory):
        for name in entry.limits:
            yield f"reservedMemory.{index}.limits.{name}", MEMORY_TYPES.describe_invalid(name)
    for key, valid in POLICY_OPTIONS.items():
        options: Mapping[str, str] = getattr(config, key)
        newer = find_newer_policy_options(options, config.kubeletVersion)  # `setting_warnings` reports these
        for name in options:
            if name not in newer or _find_similar(name, valid.names, cutoff=0.9):
                yield f"{key}.{name}", valid.describe_invalid(name)
    for name in config.featureGates:
        if name not in known_gates() and re.fullmatch(similar_gates_pattern(), name):
            yield f"featureGates.{name}", f"unknown feature gate; did you mean {_find_similar(name, known_gates())}?"


def _check_threshold(text: str) -> str:
    """Return why an eviction threshold is invalid, or "". Unlike the kubelet, pinfold accepts the quantity 0."""
    try:
        is_valid = 0 <= percentage(text) <= 1 if text.endswith("%") else Quantity.parse(text).number >= 0
    except QuantityError, ValueError:
        is_valid = False
    advice = "write a quantity such as 100Mi, a percentage such as 10%, or 0 for no threshold"
    return "" if is_valid else f"invalid threshold {text[:64]!r}; {advice}"


def _find_similar(name: str, known_names: Iterable[str], cutoff: float = 0.6) -> str:
    lower = {each.lower(): each for each in known_names}
    near = difflib.get_close_matches(name.lower(), lower, n=1, cutoff=cutoff)
    return lower[near[0]] if near else ""
