"""A kubelet's command line as keys of its KubeletConfiguration (cmd/kubelet/app/options, and spf13/pflag for the forms)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, slots=True)
class KubeletFlags:
    """config, config_dir, root_dir: paths as they were given, "" without. values: keys of KubeletConfiguration.

    flags: which flag set each of these. malformed: flags that a kubelet refuses, one sentence each.
    """

    config: str = ""
    config_dir: str = ""
    root_dir: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)
    flags: Mapping[str, str] = field(default_factory=dict)
    malformed: tuple[str, ...] = ()


def parse_kubelet_flags(arguments: Sequence[str]) -> KubeletFlags:
    """arguments: without the program's name. Of a flag that is given several times the last one counts, maps and lists add up."""
    paths: dict[str, str] = {}
    values: dict[str, Any] = {}
    flags: dict[str, str] = {}
    malformed = []
    for name, text in _pairs(arguments):
        if name in _PATHS:
            paths[name] = text
            continue
        key, read = _KEYS[name]
        try:
            value = read(text)
        except ValueError as error:
            malformed.append(f"--{name}={text}: {error}")
            continue
        if value is None:
            continue
        before = values.get(key)
        if isinstance(before, dict):
            value = {**before, **value}
        elif isinstance(before, list):
            value = [*before, *value]
        values[key], flags[key] = value, f"--{name}"
    config, config_dir, root_dir = (paths.get(name, "") for name in _PATHS)
    return KubeletFlags(config, config_dir, root_dir, values, flags, tuple(malformed))


def _pairs(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Every flag that matters here: --name=value or --name value, with `_` for `-` where somebody likes that."""
    left = iter(arguments)
    for argument in left:
        if argument == "--":
            return
        if not argument.startswith("--"):
            continue
        name, given, text = argument[2:].partition("=")
        name = name.replace("_", "-")
        if name in _KEYS and _KEYS[name][1] is _boolean:  # a following word is never its value
            yield name, text if given else "true"
        elif name in _PATHS or name in _KEYS:
            yield name, text if given else next(left, "")


def _map(text: str, between: str = "=") -> dict[str, str]:
    pairs = [part.partition(between) for part in text.split(",") if part]
    if any(not found for _, found, _ in pairs):
        raise ValueError(f"expected name{between}value")
    return {name.strip(): value.strip() for name, _, value in pairs}


def _thresholds(text: str) -> dict[str, str]:
    return _map(text, "<")


def _one_pair(text: str) -> dict[str, str]:
    """The options of the CPU manager come one by one: their values may have commas."""
    name, found, value = text.partition("=")
    if not found:
        raise ValueError("expected name=value")
    return {name.strip(): value.strip()}


_TRUE, _FALSE = ("1", "t", "T", "true", "TRUE", "True"), ("0", "f", "F", "false", "FALSE", "False")


def _boolean(text: str) -> bool:
    if text not in (*_TRUE, *_FALSE):
        raise ValueError(f"{text} is neither true nor false")
    return text in _TRUE


def _gates(text: str) -> dict[str, bool]:
    return {name: _boolean(value) for name, value in _map(text).items()}


def _reserved_memory(text: str) -> list[dict[str, Any]] | None:
    """`0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=1Gi`; an empty text leaves the files' value."""
    if not text:
        return None
    found = []
    for part in text.split(";"):
        node, colon, limits = part.partition(":")
        if not colon or not node.isdecimal():
            raise ValueError("expected NODE:type=quantity[,type=quantity...]")
        found.append({"numaNode": int(node), "limits": _map(limits)})
    return found


_PATHS = ("config", "config-dir", "root-dir")
_KEYS: Mapping[str, tuple[str, Callable[[str], Any]]] = {
    "cpu-manager-policy": ("cpuManagerPolicy", str),
    "cpu-manager-policy-options": ("cpuManagerPolicyOptions", _one_pair),
    "reserved-cpus": ("reservedSystemCPUs", str),
    "system-reserved": ("systemReserved", _map),
    "kube-reserved": ("kubeReserved", _map),
    "eviction-hard": ("evictionHard", _thresholds),
    "memory-manager-policy": ("memoryManagerPolicy", str),
    "reserved-memory": ("reservedMemory", _reserved_memory),
    "topology-manager-policy": ("topologyManagerPolicy", str),
    "topology-manager-scope": ("topologyManagerScope", str),
    "topology-manager-policy-options": ("topologyManagerPolicyOptions", _map),
    "feature-gates": ("featureGates", _gates),
    "container-runtime-endpoint": ("containerRuntimeEndpoint", str),
    "cpu-cfs-quota": ("cpuCFSQuota", _boolean),
    "cpu-cfs-quota-period": ("cpuCFSQuotaPeriod", str),
    "max-pods": ("maxPods", int),
    "pods-per-core": ("podsPerCore", int),
    "cgroup-root": ("cgroupRoot", str),
    "cgroups-per-qos": ("cgroupsPerQOS", _boolean),
    "address": ("address", str),
}
