"""Merges the kubelet config as the kubelet does (cmd/kubelet/app/server.go).

Flags override the drop-ins in --config-dir, which override the --config file.
"""

import difflib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from typing import Any

from pinfold.config.kubelet.flags import KubeletFlags
from pinfold.config.kubelet.keys import ALL_KEYS, KUBELET_KEYS, NODE_KEYS
from pinfold.config.kubelet.start import KubeletCommandLine
from pinfold.config.kubelet.units import path_exists
from pinfold.config.yaml_file import ConfigError, read_yaml
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import without_keys
from pinfold.model.quantity import Quantity
from pinfold.model.text.spelling import find_similar
from pinfold.model.versions import NEWER_OPTIONS, OPTION_VERSIONS
from pinfold.support.file_types import is_dir

# The kubelet's defaults, used if its file has no evictionHard or sets mergeDefaultEvictionSettings: true
DEFAULT_EVICTION_HARD = frozendict(
    {
        "memory.available": "100Mi",
        "nodefs.available": "10%",
        "nodefs.inodesFree": "5%",
        "imagefs.available": "15%",
        "imagefs.inodesFree": "5%",
    }
)
FLAG = "the kubelet's "  # prefix of the origin of a value that comes from a flag
CONFIGZ = f"{FLAG}/configz"
_WRONG_FILE_HINTS = frozendict(
    {  # maps a key that identifies another kind of file to the hint for that file
        "kubeletconfig": "this is a /configz response: extract the settings with `jq .kubeletconfig`",
        "kubelet-arg": "this is a k3s or RKE2 configuration, which pinfold detects automatically: remove kubeletConfig",
    }
)
type _Merged = tuple[dict[str, Any], dict[str, str]]  # a configuration, and the origin of each dotted key


@dataclass(frozen=True, slots=True)
class KubeletConfig:
    """The keys of a kubelet's configuration that pinfold reads."""

    values: Mapping[str, Any]  # the values of KUBELET_KEYS
    origins: Mapping[str, str]  # the file and line, or the flag, that set each dotted key
    warnings: tuple[str, ...] = ()  # misspelled keys and flags
    node: Mapping[str, Any] = frozendict()  # the values of NODE_KEYS


def decode_configz(body: bytes) -> KubeletConfig | None:
    """Parse the kubelet's response to GET /configz. Return None if the body is invalid."""
    try:
        document = json.loads(body)["kubeletconfig"]
    except ValueError, TypeError, LookupError, RecursionError:
        return None
    return (
        _select_used_keys(document, dict.fromkeys(document, CONFIGZ), [])
        if isinstance(document, dict) and document
        else None
    )


def read_kubelet_config(
    file: Path | None, directory: Path | None, command_line: KubeletCommandLine | None = None
) -> KubeletConfig:
    """Merge the kubelet's --config file, --config-dir and flags.

    The default eviction thresholds apply only if there is a --config file. Drop-ins can override them.

    file: the --config file. If this is a directory, it is used as --config-dir instead.
    directory: the --config-dir; by default taken from `command_line`.
    command_line: the kubelet's command line; None to read only the files.

    Raises ConfigError if a file is unreadable or invalid.
    """
    if file is not None and directory is None and path_exists(file) and file.is_dir():
        file, directory = None, file
    directory = directory or _find_config_dir(command_line)
    document, origins = _read_main_config(file)
    for drop_in in _find_drop_ins(directory, _resolve_drop_in_sources(command_line)) if directory is not None else ():
        document, origins = _apply_drop_in(document, origins, drop_in)
    warnings = list(_warn_about_misspelled_keys(document, origins, file or directory))
    if command_line is not None and command_line.flags is not None:
        document, origins = _apply_flags(document, origins, command_line.flags, command_line.origin)
        warnings += [
            f"{command_line.origin}: {each}: the kubelet rejects this flag" for each in command_line.flags.malformed
        ]
    return _select_used_keys(document, origins, warnings)


def _find_config_dir(command_line: KubeletCommandLine | None) -> Path | None:
    """Return the kubelet's --config-dir, if it exists."""
    if command_line is None or command_line.flags is None or not command_line.flags.config_dir:
        return None
    named = command_line.resolve_path(command_line.flags.config_dir)
    return named if path_exists(named) and named.is_dir() else None


def _resolve_drop_in_sources(command_line: KubeletCommandLine | None) -> Mapping[str, Path]:
    return (
        {}
        if command_line is None
        else {name: command_line.resolve_path(text) for name, text in command_line.originals.items()}
    )


def _read_main_config(file: Path | None) -> _Merged:
    """Read the --config file and add the default eviction thresholds."""
    if file is None:
        return {"evictionHard": {}}, {}
    document, lines = _read_config_file(file)
    given = document.get("evictionHard")
    if given is None:
        document["evictionHard"] = dict(DEFAULT_EVICTION_HARD)
    elif isinstance(given, dict) and document.get("mergeDefaultEvictionSettings") is True:
        document["evictionHard"] = {**DEFAULT_EVICTION_HARD, **given}
    return document, {key: f"{file}:{line}" for key, line in lines.items()}


def _apply_drop_in(document: Mapping[str, Any], origins: Mapping[str, str], drop_in: Path) -> _Merged:
    patch, lines = _read_config_file(drop_in)
    kept = _remove_overridden_key_origins(origins, [key for key, value in patch.items() if not isinstance(value, dict)])
    return _apply_merge_patch(document, patch), kept | {key: f"{drop_in}:{line}" for key, line in lines.items()}


def _warn_about_misspelled_keys(
    document: Mapping[str, Any], origins: Mapping[str, str], source: Path | None
) -> Iterator[str]:
    read = {key.lower(): key for key in (*KUBELET_KEYS, *NODE_KEYS)}
    for key in sorted(map(str, document.keys() - ALL_KEYS)):
        if near := difflib.get_close_matches(key.lower(), read, n=1, cutoff=0.78):
            yield f"{origins.get(key, source)}: {key} has no effect, did you mean {read[near[0]]}?"


def _apply_flags(document: Mapping[str, Any], origins: Mapping[str, str], flags: KubeletFlags, source: str) -> _Merged:
    """Apply the command-line flags. A flag replaces a whole map, except for feature gates, which are merged."""
    gates = flags.values.get("featureGates", {})
    merged = _remove_overridden_key_origins(origins, [key for key in flags.values if key != "featureGates"])
    merged |= {key: f"{FLAG}{flag} ({source})" for key, flag in flags.flags.items() if key != "featureGates"}
    merged |= {f"featureGates.{name}": f"{FLAG}--feature-gates ({source})" for name in gates}
    return {**document, **flags.values, "featureGates": {**(document.get("featureGates") or {}), **gates}}, merged


def _select_used_keys(document: Mapping[str, Any], origins: Mapping[str, str], warnings: list[str]) -> KubeletConfig:
    """Return the subset of a merged kubelet config that pinfold uses."""
    below = {key: document[key] for key in KUBELET_KEYS if document.get(key) is not None}
    if "reservedMemory" in below:
        below["reservedMemory"] = _stringify_memory_quantities(below["reservedMemory"])
    for key in ("cpuManagerPolicyOptions", "topologyManagerPolicyOptions"):
        if isinstance(options := below.get(key), dict):
            unknown = [name for name in options if _may_be_newer_option(str(name))]
            below[key] = without_keys(options, unknown)
            for path in (f"{key}.{name}" for name in unknown):
                origin = origins.get(path) or origins.get(key, "the kubelet")
                warnings.append(f"{origin}: {path} is ignored: not supported by this pinfold version")
    node = {key: document[key] for key in NODE_KEYS if document.get(key) is not None}
    known = {key: where for key, where in origins.items() if key.split(".")[0] in (*below, *node)}
    return KubeletConfig(below, known, tuple(warnings), node)


def _may_be_newer_option(name: str) -> bool:
    """Return whether a policy option is neither known nor a misspelling. The kubelet can be upgraded before pinfold."""
    return not find_similar(name, (*OPTION_VERSIONS, *NEWER_OPTIONS), cutoff=0.9)


def _stringify_memory_quantities(reservations: Any) -> Any:
    """Convert the quantities in reservedMemory to strings, because the kubelet also accepts plain numbers there.

    No other kubelet key needs this conversion.
    """
    if not isinstance(reservations, list):
        return reservations
    return [
        {**each, "limits": {name: str(amount) for name, amount in each["limits"].items()}}
        if isinstance(each, dict) and isinstance(each.get("limits"), dict)
        else each
        for each in reservations
    ]


def _remove_overridden_key_origins(origins: Mapping[str, str], replaced_keys: list[str]) -> dict[str, str]:
    """Return a copy of `origins` without the keys that are nested under a key in `replaced_keys`."""
    inside = tuple(f"{key}." for key in replaced_keys)
    return {key: where for key, where in origins.items() if not key.startswith(inside)}


def _read_config_file(path: Path) -> tuple[dict[str, Any], dict[str, int]]:
    document, lines = read_yaml(path, as_kubelet=True)
    if not document:
        raise ConfigError(
            f"{path}: file is empty", hint="the kubelet also rejects an empty file; specify its --config file"
        )
    if document.get("kind", "KubeletConfiguration") != "KubeletConfiguration":
        raise ConfigError(f"{path}: kind is {document.get('kind')!r}, expected KubeletConfiguration")
    if "kind" not in document and not document.keys() & ALL_KEYS:
        hint = next(
            (text for key, text in _WRONG_FILE_HINTS.items() if key in document), "specify the kubelet's --config file"
        )
        raise ConfigError(f"{path}: not a KubeletConfiguration: no known keys found", hint=hint)
    return document, lines


def _find_drop_ins(directory: Path, source_paths: Mapping[str, Path] | None = None) -> Iterator[Path]:
    """Yield every *.conf file under the directory, recursively and in lexical order, as the kubelet does.

    source_paths: the source paths of drop-ins that a distribution copies into the directory, by file name. The source
        file is yielded instead of the copy.
    """
    try:
        entries = {entry.name: entry for entry in directory.iterdir()} | dict(source_paths or {})
    except OSError as error:
        raise ConfigError(f"{directory}: {error.strerror}", hint="check the path and its permissions") from error
    for name, entry in sorted(entries.items()):
        if is_dir(entry) and not entry.is_symlink():
            yield from _find_drop_ins(entry)
        elif name.endswith(".conf"):
            yield entry


def _apply_merge_patch(document: Mapping[str, Any], patch: Mapping[str, Any]) -> dict[str, Any]:
    """Apply a JSON Merge Patch (RFC 7386): maps are merged, other values are replaced, and null removes a key."""
    merged = dict(document)
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        elif isinstance(value, Mapping):
            inner = merged.get(key)
            merged[key] = _apply_merge_patch(inner if isinstance(inner, Mapping) else {}, value)
        else:
            merged[key] = value
    return merged


def count_reserved_cpus(settings: Mapping[str, Any]) -> int | None:
    """Return the number of whole CPUs that a KubeletConfiguration reserves; None if it is invalid.

    A fraction is rounded up, because the remainder of that CPU cannot be allocated exclusively.
    """
    try:
        if listed := settings.get("reservedSystemCPUs"):
            return len(CPUSet.parse(str(listed)))
        amounts = ((settings.get(key) or {}).get("cpu", "0") for key in ("kubeReserved", "systemReserved"))
        return ceil(sum(Quantity.parse(str(amount)).number for amount in amounts))
    except AgentError, AttributeError:
        return None
