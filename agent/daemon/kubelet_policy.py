"""Detects whether the node's kubelet pins CPUs or memory too: two managers undo each other's work."""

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
    """A kubelet policy that pins, and the file or flag (`origin`) that sets it."""

    key: str
    value: str
    origin: str

    def __str__(self) -> str:
        return f"{self.origin}: the kubelet runs with {self.key} {self.value}"


@dataclass(frozen=True, slots=True)
class LeftStateFile:
    """A leftover state file of another policy, which prevents the kubelet from starting."""

    path: Path
    written: str
    configured: str

    @property
    def hint(self) -> str:
        """The remedy, which depends on the direction of the migration."""
        if self.configured in ("none", "None"):
            return "to give its pods to pinfold: pinfold checkpoint import --apply; if it has none, move the file away"
        return "set that policy to none, or hand pinfold's pods back to the kubelet: pinfold checkpoint export --apply"

    def __str__(self) -> str:
        return f"{self.path}: written by policy {self.written}, so the kubelet will not start with policy {self.configured}"


class KubeletConflictError(AgentError):
    """The kubelet of this node pins CPUs or memory too."""

    hint = (
        "take the node over (pinfold checkpoint import --plan; docs/kubelet.md) and set the kubelet's policies to none/None in "
        "its file, drop-ins and flags, or let pinfold only observe: enforcement.onKubeletPolicy: observe"
    )


@dataclass(frozen=True, slots=True)
class KubeletPolicy:
    """A kubelet's CPU and memory policies, now and after its next start.

    complete: `configured` alone determines the next start.
    configured: key -> (value, origin).
    active: the policies in its state files; "" if a file is missing.
    configz: the policies from /configz, for missing state files.
    """

    directory: Path
    runs: bool
    complete: bool
    configured: Mapping[str, tuple[str, str]]
    active: Mapping[str, str]
    edited: Mapping[str, bool]  # whether the configuration file is newer than the state file
    configz: Mapping[str, str] = field(default_factory=dict)

    def conflicts(self) -> Iterator[PolicyConflict]:
        """Yield the policies that pin now or will after the next start."""
        for key, (pinning, off) in _KEYS.items():
            written, origin = self.configured.get(key, ("", ""))
            active, edited = self.active[key], self.edited[key]
            if not active and key in self.configz:
                if self.configz[key] == pinning:
                    yield PolicyConflict(key, pinning, "the kubelet's /configz")
                continue
            if self.complete:
                now = self.runs and active == pinning
                later = written == pinning
            else:  # a flag that is not known may win over the file
                now = active == pinning and not (written == off and edited and not self.runs)
                later = written == pinning and not (active == off and self.runs and not edited)
            if now:
                yield PolicyConflict(key, pinning, str(self.directory / _STATE[key]))
            elif later:
                yield PolicyConflict(key, pinning, origin)

    def left_files(self) -> Iterator[LeftStateFile]:
        """Yield the state files that will make the next start fail."""
        for key, (_, off) in _KEYS.items():
            next_policy = self.configured.get(key, ("", ""))[0] or off
            if self.complete and self.active[key] not in ("", next_policy):
                yield LeftStateFile(self.directory / _STATE[key], self.active[key], next_policy)


class PolicyWatch:
    """Detects from its state files that a kubelet has started to pin while pinfold runs."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._known: dict[str, tuple[int, str]] = {}

    def problem(self) -> str:
        """Describe the conflict; empty if there is none. Only changed files are read again."""
        for key, (pinning, _) in _KEYS.items():
            path = self._directory / _STATE[key]
            modified = _modified(path)
            if self._known.get(key, (-1, ""))[0] != modified:
                self._known[key] = modified, _policy_name(path)
            if self._known[key][1] == pinning:
                conflict = PolicyConflict(key, pinning, str(path))
                return f"{conflict}, and moves the same containers as pinfold ({KubeletConflictError.hint})"
        return ""


def lacks_state_files(policy: KubeletPolicy) -> bool:
    """Return whether a state file is missing, for example because the kubelet's directory is not mounted."""
    return not all(policy.active.values())


def policies_of(configz: bytes) -> Mapping[str, str]:
    """Parse the policies from a response to GET /configz; empty if it is invalid."""
    try:
        found = json.loads(configz)["kubeletconfig"]
        return {key: str(found[key]) for key in _KEYS}
    except (ValueError, TypeError, LookupError, RecursionError):
        return {}


def kubelet_settings(directory: Path, root: Path, config: Path | None = None) -> KubeletConfig:
    """As `read_kubelet_settings`; empty if no file is readable."""
    return read_kubelet_settings(directory, root, config) or KubeletConfig({}, {})


def read_kubelet_settings(directory: Path, root: Path, config: Path | None = None) -> KubeletConfig | None:
    """Return the KubeletConfiguration keys that concern pinfold; None if no file is readable.

    config: the configuration file to use if the kubelet's flags name none.
    """
    start = kubelet_start(root, directory)
    named = start is not None and start.flags is not None and start.flags.config
    return _read_config(_config_file(directory, start) if named or config is None else config, start)


def read_kubelet_policy(directory: Path, root: Path = Path("/"), config: Path | None = None) -> KubeletPolicy:
    """Read a kubelet's policies. Missing and unreadable files are ignored.

    directory: the kubelet's root directory.
    root: the directory that contains proc/ and etc/.
    config: its configuration file; by default the one in its flags, else `config.yaml` in `directory`.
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
    """Return the kubelet's configuration file; None if it is started without one."""
    usual = directory / "config.yaml"
    if start is None or not start.complete or start.flags is None:
        return usual
    if not start.flags.config:
        return None
    named = start.path(start.flags.config)
    return named if reachable(named) else usual


def _read_config(file: Path | None, start: KubeletStart | None) -> KubeletConfig | None:
    """Return None if a file is unreadable, because the flags alone may be incomplete."""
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
