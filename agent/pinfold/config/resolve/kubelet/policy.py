"""Detects an enabled kubelet CPU or Memory Manager, whose cgroup writes would conflict with pinfold's."""

import json
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from pinfold.config.kubelet.locate import Kubelet
from pinfold.config.kubelet.merged import CONFIGZ
from pinfold.errors import AgentError
from pinfold.model.problems import Problem
from pinfold.support.process.own_pod import MIGRATE, hint_for_deployment, own_pod_name

MAX_BYTES = 16 << 20
_KEYS = frozendict(cpuManagerPolicy=("static", "none"), memoryManagerPolicy=("Static", "None"))
_STATE = frozendict(cpuManagerPolicy="cpu_manager_state", memoryManagerPolicy="memory_manager_state")


@dataclass(frozen=True, slots=True)
class PolicyConflict:
    """A kubelet policy that conflicts with pinfold, and the file or flag (`origin`) that sets it."""

    key: str
    value: str
    origin: str

    def __str__(self) -> str:
        return f"{self.origin}: the kubelet runs with {self.key} {self.value}"


@dataclass(frozen=True, slots=True)
class LeftoverStateFile:
    """A kubelet state file that was written under a different policy. The kubelet cannot start while this file exists."""

    path: Path
    written: str
    configured: str

    @property
    def hint(self) -> str:
        """A hint on how to fix the mismatch between the kubelet's state file and its configured policy."""
        if own_pod_name() is not None:
            return f"undo the change in the kubelet's configuration, or {MIGRATE}"
        if self.configured in ("none", "None"):
            return "run `pinfold checkpoint import --apply`, or, if the file has no allocations, move it to another directory"
        return (
            "set the kubelet's policy to none, or export pinfold's allocations with `pinfold checkpoint export --apply`"
        )

    def __str__(self) -> str:
        return f"{self.path}: written by policy {self.written}, so the kubelet will not start with policy {self.configured}"


class KubeletConflictError(AgentError):
    """The kubelet on this node also pins CPUs or memory."""

    hint = hint_for_deployment(
        on_host="either set enforcement.onKubeletPolicy: observe, or migrate the node (`pinfold checkpoint import --plan`; see "
        "`pinfold docs migration`), which requires cpuManagerPolicy: none and memoryManagerPolicy: None in the kubelet's "
        "config file, drop-ins and flags",
        in_pod=f"restart this pod with enforcement.onKubeletPolicy: observe; to migrate the node, {MIGRATE}",
    )


@dataclass(frozen=True, slots=True)
class KubeletPolicy:
    """A kubelet's current CPU and memory policies, and those configured for its next start.

    complete: whether all settings that affect the next start are known.
    configured: the value and origin of each configured policy, by key.
    active: the policies in the kubelet's state files; "" if a file is missing.
    configz: the policies from /configz, which take precedence over `active`.
    """

    directory: Path
    runs: bool
    complete: bool
    configured: Mapping[str, tuple[str, str]]
    active: Mapping[str, str]
    edited: Mapping[str, bool]  # whether the configuration file is newer than the state file
    configz: Mapping[str, str] = frozendict()
    is_known: bool = True  # False if the kubelet's settings and state files were all missing

    def conflicts(self) -> Iterator[PolicyConflict]:
        """Yield each active or configured kubelet policy that conflicts with pinfold."""
        for key, (pinning, off) in _KEYS.items():
            written, origin = self.configured.get(key, ("", ""))
            active, edited = self.configz.get(key) or self.active[key], self.edited[key]
            if self.complete:
                now = self.runs and active == pinning
                later = written == pinning
            else:  # an unknown flag may override the file
                now = active == pinning and not (written == off and edited and not self.runs)
                later = written == pinning and not (active == off and self.runs and not edited)
            if now:
                yield PolicyConflict(
                    key, pinning, CONFIGZ if key in self.configz else str(self.directory / _STATE[key])
                )
            elif later:
                yield PolicyConflict(key, pinning, origin)

    def leftover_state_files(self) -> Iterator[LeftoverStateFile]:
        """Yield the leftover state files that will prevent the kubelet's next start."""
        for key, (_, off) in _KEYS.items():
            next_policy = self.configured.get(key, ("", ""))[0] or off
            if self.complete and self.active[key] not in ("", next_policy):
                yield LeftoverStateFile(self.directory / _STATE[key], self.active[key], next_policy)


class KubeletPolicyWatch:
    """Detects when the kubelet enables a conflicting policy while pinfold is running.

    get_kubelet: returns the current kubelet settings.
    """

    def __init__(self, get_kubelet: Callable[[], Kubelet]) -> None:
        self._kubelet = get_kubelet
        self._known: dict[Path, tuple[int, str]] = {}

    def describe_conflict(self) -> Problem | None:
        """Describe the kubelet policy that conflicts with pinfold; None if there is none.

        The kubelet's state files are cached, and re-read only when they change.
        """
        kubelet = self._kubelet()
        for key, (pinning, _) in _KEYS.items():
            path = kubelet.directory / _STATE[key]
            modified = _mtime_ns(path)
            if self._known.get(path, (-1, ""))[0] != modified:
                self._known[path] = modified, _read_policy_name(path)
            active = self._known[path][1] or dict(kubelet.served_policies).get(key)
            origins = {CONFIGZ: _policies_from_configz(kubelet).get(key), str(path): active}
            if origin := next((where for where, policy in origins.items() if policy == pinning), ""):
                conflict = PolicyConflict(key, pinning, origin)
                return Problem(f"{conflict} and pins the same containers as pinfold", remedy=KubeletConflictError.hint)
        return None


def detect_kubelet_policy(kubelet: Kubelet) -> KubeletPolicy:
    """Read a kubelet's policies. Missing and unreadable files are ignored."""
    start, found, directory = kubelet.start, kubelet.on_disk, kubelet.directory
    is_generated = start is not None and start.distribution is not None and start.distribution.generated
    configured = {
        key: (str(found.values[key]), found.origins.get(key, str(kubelet.file)))
        for key in _KEYS
        if found is not None and key in found.values
    }
    served = dict(kubelet.served_policies)
    active = {key: _read_policy_name(directory / name) or served.get(key, "") for key, name in _STATE.items()}
    if (
        is_generated and not kubelet.is_running and any(active.values())
    ):  # like the state files, the generated file describes the last start
        configured = {}
    return KubeletPolicy(
        directory,
        kubelet.is_running,
        start is not None and start.has_all_flags and found is not None and not is_generated,
        configured,
        active,
        {key: _mtime_ns(kubelet.file) > _mtime_ns(directory / name) for key, name in _STATE.items()},
        _policies_from_configz(kubelet),
        is_known=kubelet.settings is not None or any(active.values()),
    )


def is_kubelet_pinning_disabled(kubelet: Kubelet) -> bool:
    """Return whether the kubelet is known to be running with its CPU and Memory Manager policies set to none."""
    policy = detect_kubelet_policy(kubelet)
    return policy.runs and policy.is_known and not any(policy.conflicts())


def _policies_from_configz(kubelet: Kubelet) -> Mapping[str, str]:
    values = kubelet.live.values if kubelet.live is not None else {}
    return {key: str(values[key]) for key in _KEYS if key in values}


def _mtime_ns(path: Path | None) -> int:
    try:
        return path.stat().st_mtime_ns if path is not None else 0
    except OSError:
        return 0


def _read_policy_name(path: Path) -> str:
    try:
        with path.open("rb") as stream:
            value = json.loads(stream.read(MAX_BYTES))
    except OSError, ValueError, RecursionError:
        return ""
    return str(value.get("policyName", "")) if isinstance(value, dict) else ""
