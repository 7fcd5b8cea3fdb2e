"""Translates the kubelet's command-line flags into KubeletConfiguration keys.

Sources: cmd/kubelet/app/options, and spf13/pflag for the flag syntax.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class KubeletFlags:
    """The parsed command line of a kubelet.

    config, config_dir, root_dir: the paths as specified; "" if the flag is absent.
    values: the KubeletConfiguration keys that the flags set.
    flags: the flag that set each of these keys.
    malformed: one message for each flag that the kubelet would reject.
    """

    config: str = ""
    config_dir: str = ""
    root_dir: str = ""
    values: Mapping[str, Any] = frozendict()
    flags: Mapping[str, str] = frozendict()
    malformed: tuple[str, ...] = ()


def parse_kubelet_flags(arguments: Sequence[str]) -> KubeletFlags:
    """Parse the kubelet's arguments, excluding the program name.

    If a flag is repeated, the last value wins, except that maps and lists are merged.
    """
    paths: dict[str, str] = {}
    values: dict[str, Any] = {}
    flags: dict[str, str] = {}
    malformed = []
    for name, text in _split_flags(arguments):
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


def _split_flags(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield the name and value of each relevant flag.

    Both `--name=value` and `--name value` are accepted, and `_` may replace `-` in a name.
    """
    left = iter(arguments)
    for argument in left:
        if argument == "--":
            return
        if not argument.startswith("--"):
            continue
        name, given, text = argument[2:].partition("=")
        name = name.replace("_", "-")
        if name in _KEYS and _KEYS[name][1] is _parse_boolean:  # a boolean flag never consumes the next argument
            yield name, text if given else "true"
        elif name in _PATHS or name in _KEYS:
            yield name, text if given else next(left, "")


def _parse_list(text: str) -> list[str]:
    return [part for part in text.split(",") if part]


def _parse_map(text: str, separator: str = "=") -> dict[str, str]:
    pairs = [part.partition(separator) for part in text.split(",") if part]
    if any(not found for _, found, _ in pairs):
        raise ValueError(f"expected name{separator}value")
    return {name.strip(): value.strip() for name, _, value in pairs}


def _parse_eviction_thresholds(text: str) -> dict[str, str]:
    return _parse_map(text, "<")


def _parse_key_value(text: str) -> dict[str, str]:
    """Parse a single name=value pair, as in --cpu-manager-policy-options.

    The text is not split at commas, because the value of an option may contain them.
    """
    name, found, value = text.partition("=")
    if not found:
        raise ValueError("expected name=value")
    return {name.strip(): value.strip()}


_TRUE, _FALSE = ("1", "t", "T", "true", "TRUE", "True"), ("0", "f", "F", "false", "FALSE", "False")


def _parse_boolean(text: str) -> bool:
    if text not in (*_TRUE, *_FALSE):
        raise ValueError(f"{text} is neither true nor false")
    return text in _TRUE


def _parse_feature_gates(text: str) -> dict[str, bool]:
    return {name: _parse_boolean(value) for name, value in _parse_map(text).items()}


def _parse_reserved_memory(text: str) -> list[dict[str, Any]] | None:
    """Parse a value such as `0:memory=1Gi,hugepages-2Mi=4Mi;1:memory=1Gi`. Return None (no override) if it is empty."""
    if not text:
        return None
    found = []
    for part in text.split(";"):
        node, colon, limits = part.partition(":")
        if not colon or not node.isdecimal():
            raise ValueError("expected NODE:type=quantity[,type=quantity...]")
        found.append({"numaNode": int(node), "limits": _parse_map(limits)})
    return found


_PATHS = ("config", "config-dir", "root-dir")
_KEYS: Mapping[str, tuple[str, Callable[[str], Any]]] = frozendict(
    {
        "cpu-manager-policy": ("cpuManagerPolicy", str),
        "cpu-manager-policy-options": ("cpuManagerPolicyOptions", _parse_key_value),
        "reserved-cpus": ("reservedSystemCPUs", str),
        "system-reserved": ("systemReserved", _parse_map),
        "kube-reserved": ("kubeReserved", _parse_map),
        "eviction-hard": ("evictionHard", _parse_eviction_thresholds),
        "memory-manager-policy": ("memoryManagerPolicy", str),
        "reserved-memory": ("reservedMemory", _parse_reserved_memory),
        "topology-manager-policy": ("topologyManagerPolicy", str),
        "topology-manager-scope": ("topologyManagerScope", str),
        "topology-manager-policy-options": ("topologyManagerPolicyOptions", _parse_map),
        "feature-gates": ("featureGates", _parse_feature_gates),
        "container-runtime-endpoint": ("containerRuntimeEndpoint", str),
        "cpu-cfs-quota": ("cpuCFSQuota", _parse_boolean),
        "cpu-cfs-quota-period": ("cpuCFSQuotaPeriod", str),
        "max-pods": ("maxPods", int),
        "pods-per-core": ("podsPerCore", int),
        "cgroup-root": ("cgroupRoot", str),
        "cgroups-per-qos": ("cgroupsPerQOS", _parse_boolean),
        "address": ("address", str),
        "system-reserved-cgroup": ("systemReservedCgroup", str),
        "kube-reserved-cgroup": ("kubeReservedCgroup", str),
        "enforce-node-allocatable": ("enforceNodeAllocatable", _parse_list),
    }
)
