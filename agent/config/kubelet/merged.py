"""A kubelet's configuration as the kubelet merges it: --config file < --config-dir < flags (cmd/kubelet/app/server.go)."""

from __future__ import annotations

import difflib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agent.config.kubelet.flags import KubeletFlags
from agent.config.kubelet.start import KubeletStart, reachable
from agent.config.yaml_file import ConfigError, read_yaml

# what is read from an existing KubeletConfiguration, so that nothing is entered twice
KUBELET_KEYS = (
    "cpuManagerPolicy",
    "cpuManagerPolicyOptions",
    "reservedSystemCPUs",
    "systemReserved",
    "kubeReserved",
    "evictionHard",
    "memoryManagerPolicy",
    "reservedMemory",
    "topologyManagerPolicy",
    "topologyManagerScope",
    "topologyManagerPolicyOptions",
    "featureGates",
)

# what the kubelet adds where its file has no evictionHard, or mergeDefaultEvictionSettings: true
DEFAULT_EVICTION_HARD = {
    "memory.available": "100Mi",
    "nodefs.available": "10%",
    "nodefs.inodesFree": "5%",
    "imagefs.available": "15%",
    "imagefs.inodesFree": "5%",
}
FLAG = "the kubelet's "  # begins the origin of a value that comes from a flag
_Merged = tuple[dict[str, Any], dict[str, str]]  # a configuration, and the origin of each dotted key


@dataclass(frozen=True, slots=True)
class KubeletConfig:
    """values: those of KUBELET_KEYS. origins: dotted key -> its origin. warnings: misspelt keys and flags.

    runtime: containerRuntimeEndpoint, "" where that is not said.
    """

    values: Mapping[str, Any]
    origins: Mapping[str, str]
    warnings: tuple[str, ...] = ()
    runtime: str = ""


def read_kubelet_config(file: Path | None, directory: Path | None, start: KubeletStart | None = None) -> KubeletConfig:
    """What a kubelet makes of its --config file, its --config-dir and its flags. Raises ConfigError.

    start: how it is started; None where only the files count. A directory in place of the file is the --config-dir of a
    kubelet without a file. The file gets the default eviction thresholds before the drop-ins lie over it, a kubelet without a
    file gets none.
    """
    if file is not None and directory is None and reachable(file) and file.is_dir():
        file, directory = None, file
    directory = directory or _config_dir(start)
    document, origins = _read_base(file)
    for drop_in in _drop_ins(directory) if directory is not None else ():
        document, origins = _with_drop_in(document, origins, drop_in)
    warnings = list(_misspelt_keys(document, origins, file or directory))
    if start is not None and start.flags is not None:
        document, origins = _with_flags(document, origins, start.flags, start.origin)
        warnings += [f"{start.origin}: {each}: the kubelet does not start with it" for each in start.flags.malformed]
    return _selected(document, origins, warnings)


def _config_dir(start: KubeletStart | None) -> Path | None:
    """The directory that --config-dir names, if it exists."""
    if start is None or start.flags is None or not start.flags.config_dir:
        return None
    named = start.path(start.flags.config_dir)
    return named if reachable(named) and named.is_dir() else None


def _read_base(file: Path | None) -> _Merged:
    """The --config file with the default eviction thresholds."""
    if file is None:
        return {"evictionHard": {}}, {}
    document, lines = _read_file(file)
    given = document.get("evictionHard")
    if given is None:
        document["evictionHard"] = dict(DEFAULT_EVICTION_HARD)
    elif isinstance(given, dict) and document.get("mergeDefaultEvictionSettings") is True:
        document["evictionHard"] = {**DEFAULT_EVICTION_HARD, **given}
    return document, {key: f"{file}:{line}" for key, line in lines.items()}


def _with_drop_in(document: Mapping[str, Any], origins: Mapping[str, str], drop_in: Path) -> _Merged:
    patch, lines = _read_file(drop_in)
    kept = _without(origins, [key for key, value in patch.items() if not isinstance(value, dict)])
    return _merge_patch(document, patch), kept | {key: f"{drop_in}:{line}" for key, line in lines.items()}


def _misspelt_keys(document: Mapping[str, Any], origins: Mapping[str, str], source: Path | None) -> Iterator[str]:
    for key in sorted(document.keys() - set(KUBELET_KEYS)):
        if near := difflib.get_close_matches(key, KUBELET_KEYS, n=1, cutoff=0.85):
            yield f"{origins.get(key, source)}: {key} has no effect, did you mean {near[0]}?"


def _with_flags(document: Mapping[str, Any], origins: Mapping[str, str], flags: KubeletFlags, source: str) -> _Merged:
    """A flag replaces a whole map, except for feature gates."""
    gates = flags.values.get("featureGates", {})
    merged = _without(origins, [key for key in flags.values if key != "featureGates"])
    merged |= {key: f"{FLAG}{flag} ({source})" for key, flag in flags.flags.items() if key != "featureGates"}
    merged |= {f"featureGates.{name}": f"{FLAG}--feature-gates ({source})" for name in gates}
    return {**document, **flags.values, "featureGates": {**(document.get("featureGates") or {}), **gates}}, merged


def _selected(document: Mapping[str, Any], origins: Mapping[str, str], warnings: list[str]) -> KubeletConfig:
    """The part of a merged configuration that pinfold reads."""
    below = {key: document[key] for key in KUBELET_KEYS if document.get(key) is not None}
    if "reservedMemory" in below:
        below["reservedMemory"] = _quantities(below["reservedMemory"])
    known = {key: where for key, where in origins.items() if key.split(".")[0] in below}
    return KubeletConfig(below, known, tuple(warnings), str(document.get("containerRuntimeEndpoint") or ""))


def _quantities(reservations: Any) -> Any:
    """reservedMemory with its amounts as text: it is the only key in which a kubelet takes plain numbers for amounts too."""
    if not isinstance(reservations, list):
        return reservations
    return [
        {**each, "limits": {name: str(amount) for name, amount in each["limits"].items()}}
        if isinstance(each, dict) and isinstance(each.get("limits"), dict)
        else each
        for each in reservations
    ]


def _without(origins: Mapping[str, str], replaced: list[str]) -> dict[str, str]:
    """Without those of keys that got another value as a whole."""
    inside = tuple(f"{key}." for key in replaced)
    return {key: where for key, where in origins.items() if not key.startswith(inside)}


def _read_file(path: Path) -> tuple[dict[str, Any], dict[str, int]]:
    document, lines = read_yaml(path, as_kubelet=True)
    if not document:
        raise ConfigError(
            f"{path}: is empty", hint="a kubelet refuses an empty file too; name the one that it runs with"
        )
    if document.get("kind", "KubeletConfiguration") != "KubeletConfiguration":
        raise ConfigError(f"{path}: kind is {document.get('kind')!r}, expected KubeletConfiguration")
    return document, lines


def _drop_ins(directory: Path) -> Iterator[Path]:
    """Every *.conf file in the directory and below, in the order of their names, as the kubelet walks them."""
    try:
        entries = sorted(directory.iterdir())
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}", hint="check the path and its permissions") from error
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink():
            yield from _drop_ins(entry)
        elif entry.suffix == ".conf":
            yield entry


def _merge_patch(below: Mapping[str, Any], patch: Mapping[str, Any]) -> dict[str, Any]:
    """JSON Merge Patch (RFC 7386): maps key by key, everything else whole, null removes."""
    merged = dict(below)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        elif isinstance(value, Mapping):
            inner = merged.get(key)
            merged[key] = _merge_patch(inner if isinstance(inner, Mapping) else {}, value)
        else:
            merged[key] = value
    return merged
