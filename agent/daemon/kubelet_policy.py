"""Whether the kubelet of this node pins CPUs or memory too: two managers on one node undo each other's work."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from agent.config.kubelet.merged import KubeletConfig, read_kubelet_config
from agent.config.kubelet.start import KubeletStart, kubelet_start, reachable
from agent.config.yaml_file import ConfigError
from agent.errors import AgentError

MAX_BYTES = 16 << 20
_KEYS = {"cpuManagerPolicy": ("static", "none"), "memoryManagerPolicy": ("Static", "None")}
_STATE = {"cpuManagerPolicy": "cpu_manager_state", "memoryManagerPolicy": "memory_manager_state"}


@dataclass(frozen=True, slots=True)
class PolicyConflict:
    """A policy of the kubelet's that pins. origin: the file or flag that says so."""

    key: str
    value: str
    origin: str

    def __str__(self) -> str:
        return f"{self.origin}: the kubelet runs with {self.key} {self.value}"


@dataclass(frozen=True, slots=True)
class LeftStateFile:
    """A state file of another policy than the kubelet will start with: it refuses to start over it."""

    path: Path
    written: str
    configured: str

    @property
    def hint(self) -> str:
        """What to do, by the direction in which the node goes."""
        if self.configured in ("none", "None"):
            return (
                "to give its pods to pinfold: pinfold checkpoint import --apply; where it has none, move the file away"
            )
        return "set that policy to none, or hand pinfold's pods back to the kubelet: pinfold checkpoint export --apply"

    def __str__(self) -> str:
        return f"{self.path}: is of policy {self.written}, and the kubelet will not start over it with policy {self.configured}"


class KubeletConflictError(AgentError):
    """The kubelet of this node pins CPUs or memory too."""

    hint = (
        "take the node over (pinfold checkpoint import --plan; docs/kubelet.md) and set the kubelet's policies to none/None in "
        "its file, drop-ins and flags, or let pinfold only observe: enforcement.onKubeletPolicy: observe"
    )


@dataclass(frozen=True, slots=True)
class KubeletPolicy:
    """What the kubelet of one directory does about CPUs and memory, and will do after its next start.

    configured: key -> (value, origin). complete: nothing else than `configured` decides at the next start.
    in_force: what the kubelet wrote down at its last start, "" where it did not; answered: for these, what it says itself.
    """

    directory: Path
    runs: bool
    complete: bool
    configured: Mapping[str, tuple[str, str]]
    in_force: Mapping[str, str]
    edited: Mapping[str, bool]  # whether the configuration file is newer than that
    answered: Mapping[str, str] = field(default_factory=dict)

    def conflicts(self) -> Iterator[PolicyConflict]:
        """The policies that pin now, or will at the next start."""
        for key, (pinning, off) in _KEYS.items():
            written, origin = self.configured.get(key, ("", ""))
            in_force, edited = self.in_force[key], self.edited[key]
            if not in_force and key in self.answered:
                if self.answered[key] == pinning:
                    yield PolicyConflict(key, pinning, "the kubelet's /configz")
                continue
            if self.complete:
                now = self.runs and in_force == pinning
                later = written == pinning
            else:  # a flag that is not known may win over the file
                now = in_force == pinning and not (written == off and edited and not self.runs)
                later = written == pinning and not (in_force == off and self.runs and not edited)
            if now:
                yield PolicyConflict(key, pinning, str(self.directory / _STATE[key]))
            elif later:
                yield PolicyConflict(key, pinning, origin)

    def left_files(self) -> Iterator[LeftStateFile]:
        """State files over which the next start fails."""
        for key, (_, off) in _KEYS.items():
            next_policy = self.configured.get(key, ("", ""))[0] or off
            if self.complete and self.in_force[key] not in ("", next_policy):
                yield LeftStateFile(self.directory / _STATE[key], self.in_force[key], next_policy)


class PolicyWatch:
    """Whether the kubelet of a directory has begun to pin while pinfold runs: it writes its state files when it starts."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._known: dict[str, tuple[int, str]] = {}

    def problem(self) -> str:
        """One sentence, "" as long as it does not. Files are read again only when they have changed."""
        for key, (pinning, _) in _KEYS.items():
            path = self._directory / _STATE[key]
            modified = _modified(path)
            if self._known.get(key, (-1, ""))[0] != modified:
                self._known[key] = modified, _policy_name(path)
            if self._known[key][1] == pinning:
                conflict = PolicyConflict(key, pinning, str(path))
                return f"{conflict}, and moves the same containers as pinfold ({KubeletConflictError.hint})"
        return ""


def unwritten(policy: KubeletPolicy) -> bool:
    """Whether the kubelet's directory does not say what is in force, for one because it is not mounted here."""
    return not all(policy.in_force.values())


def policies_of(configz: bytes) -> Mapping[str, str]:
    """The policies in a kubelet's answer to GET /configz; none where it is something else."""
    try:
        found = json.loads(configz)["kubeletconfig"]
        return {key: str(found[key]) for key in _KEYS}
    except (ValueError, TypeError, LookupError, RecursionError):
        return {}


def kubelet_settings(directory: Path, root: Path, config: Path | None = None) -> KubeletConfig:
    """The keys of KubeletConfiguration that concern pinfold, as this kubelet is or will be started; none where no file says it.

    config: its configuration file where the kubelet itself names none.
    """
    start = kubelet_start(root, directory)
    named = start is not None and start.flags is not None and start.flags.config
    found = _read_config(_config_file(directory, start) if named or config is None else config, start)
    return found if found is not None else KubeletConfig({}, {})


def read_kubelet_policy(directory: Path, root: Path = Path("/"), config: Path | None = None) -> KubeletPolicy:
    """directory: the kubelet's own, /var/lib/kubelet. root: where proc/ and etc/ are.

    config: its configuration file; None = the one that it is started with, else `config.yaml` in the directory. Files that are
    absent or cannot be read say nothing.
    """
    start = kubelet_start(root, directory)
    file = config or _config_file(directory, start)
    found = _read_config(file, start)
    configured = {
        key: (str(found.values[key]), found.origins.get(key, str(file)))
        for key in _KEYS
        if found is not None and key in found.values
    }
    return KubeletPolicy(
        directory,
        start is not None and start.runs,
        start is not None and start.complete and found is not None,
        configured,
        {key: _policy_name(directory / name) for key, name in _STATE.items()},
        {key: _modified(file) > _modified(directory / name) for key, name in _STATE.items()},
    )


def _config_file(directory: Path, start: KubeletStart | None) -> Path | None:
    """None for a kubelet that is started without a file."""
    usual = directory / "config.yaml"
    if start is None or not start.complete or start.flags is None:
        return usual
    if not start.flags.config:
        return None
    named = start.path(start.flags.config)
    return named if reachable(named) else usual


def _read_config(file: Path | None, start: KubeletStart | None) -> KubeletConfig | None:
    """None where a file cannot be read: what flags say may not be all then."""
    try:
        return read_kubelet_config(file, None, start)
    except ConfigError:
        return None


def _modified(path: Path | None) -> int:
    try:
        return path.stat().st_mtime_ns if path is not None else 0
    except OSError:
        return 0


def _policy_name(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            value = json.loads(stream.read(MAX_BYTES))
    except (OSError, ValueError, RecursionError):
        return ""
    return str(value.get("policyName", "")) if isinstance(value, dict) else ""
