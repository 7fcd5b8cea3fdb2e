"""Detects whether the node's kubelet pins CPUs or memory too: two managers undo each other's work."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from agent.config.kubelet.locate import Kubelet
from agent.config.kubelet.merged import CONFIGZ
from agent.errors import AgentError
from agent.own_pod import MIGRATE, advice, own_pod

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
        if own_pod() is not None:
            return f"undo the change in the kubelet's configuration, or {MIGRATE}"
        if self.configured in ("none", "None"):
            return "to give its pods to pinfold: pinfold checkpoint import --apply; if it has none, move the file away"
        return "set that policy to none, or hand pinfold's pods back to the kubelet: pinfold checkpoint export --apply"

    def __str__(self) -> str:
        return f"{self.path}: written by policy {self.written}, so the kubelet will not start with policy {self.configured}"


class KubeletConflictError(AgentError):
    """The kubelet of this node pins CPUs or memory too."""

    hint = advice(
        on_host="take the node over (pinfold checkpoint import --plan; docs/concepts/kubelet.md) and set the kubelet's policies to "
        "none/None in its file, drop-ins and flags, or let pinfold only observe: enforcement.onKubeletPolicy: observe",
        in_pod=f"restart this pod with enforcement.onKubeletPolicy: observe; to take the node over, {MIGRATE}",
    )


@dataclass(frozen=True, slots=True)
class KubeletPolicy:
    """A kubelet's CPU and memory policies, now and after its next start.

    complete: `configured` alone determines the next start.
    configured: key -> (value, origin).
    active: the policies in its state files; "" if a file is missing.
    configz: the policies from /configz, which are preferred to `active`.
    """

    directory: Path
    runs: bool
    complete: bool
    configured: Mapping[str, tuple[str, str]]
    active: Mapping[str, str]
    edited: Mapping[str, bool]  # whether the configuration file is newer than the state file
    configz: Mapping[str, str] = field(default_factory=dict)
    is_known: bool = True  # False if neither its settings nor a state file were found

    def conflicts(self) -> Iterator[PolicyConflict]:
        """Yield the policies that pin now or will after the next start."""
        for key, (pinning, off) in _KEYS.items():
            written, origin = self.configured.get(key, ("", ""))
            active, edited = self.configz.get(key) or self.active[key], self.edited[key]
            if self.complete:
                now = self.runs and active == pinning
                later = written == pinning
            else:  # a flag that is not known may win over the file
                now = active == pinning and not (written == off and edited and not self.runs)
                later = written == pinning and not (active == off and self.runs and not edited)
            if now:
                yield PolicyConflict(
                    key, pinning, CONFIGZ if key in self.configz else str(self.directory / _STATE[key])
                )
            elif later:
                yield PolicyConflict(key, pinning, origin)

    def left_files(self) -> Iterator[LeftStateFile]:
        """Yield the state files that will make the next start fail."""
        for key, (_, off) in _KEYS.items():
            next_policy = self.configured.get(key, ("", ""))[0] or off
            if self.complete and self.active[key] not in ("", next_policy):
                yield LeftStateFile(self.directory / _STATE[key], self.active[key], next_policy)


class PolicyWatch:
    """Detects that a kubelet has started to pin while pinfold runs. kubelet: returns what is known about it now."""

    def __init__(self, kubelet: Callable[[], Kubelet]) -> None:
        self._kubelet = kubelet
        self._known: dict[Path, tuple[int, str]] = {}

    def problem(self) -> str:
        """Describe the conflict; empty if there is none. Only changed state files are read again."""
        kubelet = self._kubelet()
        for key, (pinning, _) in _KEYS.items():
            path = kubelet.directory / _STATE[key]
            modified = _modified(path)
            if self._known.get(path, (-1, ""))[0] != modified:
                self._known[path] = modified, _policy_name(path)
            origins = {CONFIGZ: _live_policies(kubelet).get(key), str(path): self._known[path][1]}
            if origin := next((where for where, policy in origins.items() if policy == pinning), ""):
                conflict = PolicyConflict(key, pinning, origin)
                return f"{conflict}, and moves the same containers as pinfold ({KubeletConflictError.hint})"
        return ""


def kubelet_policy(kubelet: Kubelet) -> KubeletPolicy:
    """Read a kubelet's policies. Missing and unreadable files are ignored."""
    start, found, directory = kubelet.start, kubelet.on_disk, kubelet.directory
    is_generated = start is not None and start.distribution is not None and start.distribution.generated
    configured = {
        key: (str(found.values[key]), found.origins.get(key, str(kubelet.file)))
        for key in _KEYS
        if found is not None and key in found.values
    }
    active = {key: _policy_name(directory / name) for key, name in _STATE.items()}
    if (
        is_generated and not kubelet.runs and any(active.values())
    ):  # the file is of its last start, like the state files
        configured = {}
    return KubeletPolicy(
        directory,
        kubelet.runs,
        start is not None and start.complete and found is not None and not is_generated,
        configured,
        active,
        {key: _modified(kubelet.file) > _modified(directory / name) for key, name in _STATE.items()},
        _live_policies(kubelet),
        is_known=kubelet.settings is not None or any(active.values()),
    )


def has_stopped_pinning(kubelet: Kubelet) -> bool:
    """Return whether the kubelet is known to run with its policies off."""
    policy = kubelet_policy(kubelet)
    return policy.runs and policy.is_known and not any(policy.conflicts())


def _live_policies(kubelet: Kubelet) -> Mapping[str, str]:
    values = kubelet.live.values if kubelet.live is not None else {}
    return {key: str(values[key]) for key in _KEYS if key in values}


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
