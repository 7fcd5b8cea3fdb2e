"""Reads the cgroups, notices drift, applies planned writes, and measures the isolation gap.

What to write is decided in `agent.policy.cgroups.pins`; this edge writes in the order given and never remembers
instead of reading.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Protocol

from agent.errors import AgentError
from agent.node.cgroups.errors import CgroupError, CgroupGoneError, CgroupLateError, PartitionError
from agent.policy.cgroups.drift import Drift, drift, isolation_gap
from agent.policy.cgroups.names import CgroupKey, QOSCgroup
from agent.policy.cgroups.pins import Pin, PinPlan
from agent.policy.cgroups.settings import EVERY_SETTING, Observed, Settings

Find = Callable[[], Mapping[CgroupKey, PurePosixPath]]
Wanted = Callable[[CgroupKey], Settings]


def _everything(key: CgroupKey) -> Settings:
    return EVERY_SETTING


@dataclass(frozen=True, slots=True)
class CgroupsNow:
    """groups: what every cgroup says now. drift: what another program changed since we wrote it.

    unreadable: cgroups that are there and could not be read, with the reason.
    paths: where each cgroup is.
    """

    groups: Mapping[CgroupKey, Observed] = field(default_factory=dict)
    drift: tuple[Drift, ...] = ()
    unreadable: Mapping[CgroupKey, AgentError] = field(default_factory=dict)
    paths: Mapping[CgroupKey, PurePosixPath] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Applied:
    """written: how many writes are in effect. gone: cgroups that had ended meanwhile. failed: the others, with the reason.

    seconds: from the first write to the last. gap_seconds: the isolation gap of this change.
    """

    written: int = 0
    gone: tuple[CgroupKey, ...] = ()
    failed: Mapping[CgroupKey, CgroupError] = field(default_factory=dict)
    seconds: float = 0.0
    gap_seconds: float = 0.0


class Enforcer(Protocol):
    """A backend of `enforcement.backend`. Neither method raises for a single cgroup: that is in the answer."""

    @property
    def name(self) -> str: ...

    def observe(self, pod: str | None = None, wanted: Wanted = _everything) -> CgroupsNow:
        """Read every cgroup that containers run in, or those of one pod. Raises CgroupError if the hierarchy cannot be read.

        wanted: the settings that a cgroup should have. Others are not read, which saves most of an idle agent's CPU time.
        """

    def read(self, keys: Iterable[CgroupKey], wanted: Wanted = _everything) -> CgroupsNow:
        """Read these of the cgroups observed last again."""

    def apply(self, plan: PinPlan) -> Applied:
        """Write what the plan says, in its order; a failed write does not stop the rest."""

    def memory_usage(self, keys: Iterable[CgroupKey]) -> Mapping[CgroupKey, int]:
        """Bytes in use by these of the cgroups observed last; without those that are gone or cannot say."""

    def settle(self, settings: Mapping[CgroupKey, Settings]) -> None:
        """These cgroups were found as they should be: a later change of them is drift, whichever program wrote them first."""


class ObserveOnly:
    """Backend `none`: reads nothing and writes nothing."""

    name = "none"

    def observe(self, pod: str | None = None, wanted: Wanted = _everything) -> CgroupsNow:
        return CgroupsNow()

    def read(self, keys: Iterable[CgroupKey], wanted: Wanted = _everything) -> CgroupsNow:
        return CgroupsNow()

    def apply(self, plan: PinPlan) -> Applied:
        return Applied()

    def memory_usage(self, keys: Iterable[CgroupKey]) -> Mapping[CgroupKey, int]:
        return {}

    def settle(self, settings: Mapping[CgroupKey, Settings]) -> None:
        return


class Groups(Protocol):
    """What is needed of a hierarchy here; `agent.node.cgroups.runtime` has it too, with the runtime as the one who writes."""

    def observe(self, group: PurePosixPath, only: Settings = EVERY_SETTING) -> Observed: ...

    def write(self, group: PurePosixPath, settings: Settings) -> None: ...

    def memory_usage(self, group: PurePosixPath) -> int | None: ...


class CgroupEnforcer:
    """Backends `cgroup` and `cri`. find: the groups to hold, found anew for every observation. clock: seconds, monotonic.

    hold: takes the groups that already have their settings, if anything needs them.
    """

    def __init__(
        self,
        hierarchy: Groups,
        find: Find,
        clock: Callable[[], float],
        name: str = "cgroup",
        hold: Callable[[Mapping[PurePosixPath, Settings]], None] | None = None,
    ) -> None:
        self.name = name
        self._hold = hold
        self._hierarchy = hierarchy
        self._find = find
        self._clock = clock
        self._groups: Mapping[CgroupKey, PurePosixPath] = {}
        self._written: dict[CgroupKey, Settings] = {}

    def observe(self, pod: str | None = None, wanted: Wanted = _everything) -> CgroupsNow:
        found = self._find()
        groups = found
        if pod is not None:  # `find` may have skipped the others
            found = {key: group for key, group in found.items() if _is_of(key, pod)}
            groups = {key: group for key, group in self._groups.items() if not _is_of(key, pod)} | found
        # A restarted container has another group under the same key: what was written went to the one before.
        for key in [
            key for key, group in self._groups.items() if (now := groups.get(key)) is not group and now != group
        ]:
            self._written.pop(key, None)
        self._groups = groups
        return self._read(found, wanted)

    def read(self, keys: Iterable[CgroupKey], wanted: Wanted = _everything) -> CgroupsNow:
        return self._read({key: self._groups[key] for key in keys if key in self._groups}, wanted)

    def _read(self, found: Mapping[CgroupKey, PurePosixPath], wanted: Wanted) -> CgroupsNow:
        seen: dict[CgroupKey, Observed] = {}
        unreadable: dict[CgroupKey, AgentError] = {}
        written: dict[CgroupKey, Settings] = {}
        for key, group in found.items():
            only, before = wanted(key), self._written.get(key)
            if before is not None and before is not only:
                only = only.overlaid(before)
            try:
                seen[key] = self._hierarchy.observe(group, only)
                if before is not None:
                    written[key] = before
            except CgroupGoneError:
                continue
            except AgentError as error:
                unreadable[key] = error
        return CgroupsNow(seen, drift(written, seen), unreadable, found)

    def apply(self, plan: PinPlan) -> Applied:
        started = last = self._clock()
        timeline: list[tuple[Pin, float | None]] = []
        gone: dict[CgroupKey, None] = {}
        failed: dict[CgroupKey, CgroupError] = {}
        for pin in plan.pins:
            group = self._groups.get(pin.key)
            try:
                if group is not None:
                    self._hierarchy.write(group, pin.settings)
            except CgroupGoneError:
                group = None
            except CgroupError as error:
                failed[pin.key] = error
                if isinstance(error, CgroupLateError | PartitionError):
                    self._written.pop(pin.key, None)  # what it says next may be this write, not drift
                timeline.append((pin, None))
                continue
            if group is None:
                gone[pin.key] = None
                continue
            last = self._clock()
            timeline.append((pin, last))
            # Only to tell drift from a change of intent; what is right is decided from the kernel's files alone.
            self._written[pin.key] = self._written.get(pin.key, Settings()).overlaid(pin.settings)
        written = sum(time is not None for _, time in timeline)
        return Applied(written, tuple(gone), failed, last - started, isolation_gap(plan.exclusive, timeline, started))

    def memory_usage(self, keys: Iterable[CgroupKey]) -> Mapping[CgroupKey, int]:
        used: dict[CgroupKey, int] = {}
        for key in keys:
            group = self._groups.get(key)
            try:
                usage = self._hierarchy.memory_usage(group) if group is not None else None
            except CgroupError:
                continue  # gone, or its next write will say what is wrong
            if usage is not None:
                used[key] = usage
        return used

    def settle(self, settings: Mapping[CgroupKey, Settings]) -> None:
        self._written.update(settings)
        if self._hold is not None:
            self._hold({self._groups[key]: each for key, each in settings.items() if key in self._groups})


def _is_of(key: CgroupKey, uid: str) -> bool:
    return not isinstance(key, QOSCgroup) and key.pod == uid
