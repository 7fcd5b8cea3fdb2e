"""Writes cgroups that are systemd's through unit properties, so that they outlive a daemon-reload, and all others directly.

What systemd answers is not taken for the truth: the cgroup is read back, and what it does not say is written to its files. Then
the setting is in force but not kept, and the agent reports that for as long as it is so.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

from agent.model.cpuset import CPUSet
from agent.node.cgroups.errors import CgroupError, CgroupGoneError, NoControllerError
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.systemd import PRIVATE_SOCKET, SystemdBus, SystemdError
from agent.policy.cgroups.settings import EVERY_SETTING, Observed, Settings, lacking
from agent.policy.cgroups.systemd_units import NO_SETS, OLDEST_VERSION, properties_of, unit_of, whole_percents


class UnitWriter:
    """Writes cgroups through systemd, but never lets it migrate pages: PID 1 would hang until they have moved.

    hierarchy: the cgroup v2 whose slices and scopes are the units of the manager behind `bus`.
    is_migrating: whether a write to `cpuset.mems` is in progress. Meanwhile files are written, and `hold` sets the properties
    afterwards.
    """

    def __init__(self, hierarchy: Hierarchy, bus: SystemdBus, is_migrating: Callable[[], bool] = lambda: False) -> None:
        self._hierarchy = hierarchy
        self._bus = bus
        self._is_migrating = is_migrating
        self._told: dict[PurePosixPath, Settings] = {}
        self._fresh: set[PurePosixPath] = set()  # written since the last `hold`
        self._not_kept: dict[PurePosixPath, SystemdError] = {}

    def observe(self, group: PurePosixPath, only: Settings = EVERY_SETTING) -> Observed:
        try:
            return self._hierarchy.observe(group, only)
        except NoControllerError:
            if group.suffix != ".slice":
                raise
        # systemd enables cpuset for a slice only when a unit needs it: with the first container, or with our first write.
        return Observed(effective=self.observe(group.parent).effective)

    def memory_usage(self, group: PurePosixPath) -> int | None:
        return self._hierarchy.memory_usage(group)

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        """Put these settings in force. Raises CgroupError where not even the files take them, ValueError for an empty set."""
        unit = unit_of(group)
        if unit is not None and settings.mems is not None:
            with suppress(CgroupError):  # the write below reports it, unless systemd only had to enable the controller
                self._hierarchy.write(group, Settings(mems=settings.mems))
        if self._is_migrating():
            self._told.pop(group, None)
            settings = lacking(self.observe(group), settings)
        elif unit is not None:
            self._tell(group, unit, settings)
            seen = self._hierarchy.observe(group)
            left = lacking(seen, settings)
            # what is configured and not in effect is for the parent or an offline CPU to answer
            lost = lacking(replace(seen, effective=seen.cpus), whole_percents(settings))
            if not left:
                return
            if lost and group not in self._not_kept:
                said = " ".join(name for name, _ in properties_of(lost))
                self._not_kept[group] = SystemdError(unit, f"systemd took {said}, and the cgroup does not say so")
            settings = left
        self._hierarchy.write(group, settings)

    def hold(self, settings: Mapping[PurePosixPath, Settings]) -> None:
        """Set the unit properties of cgroups that have these settings already, once for each, until it has worked."""
        for group, exact in settings.items():
            unit, wanted = unit_of(group), whole_percents(exact)
            told = self._told.get(group, Settings())
            if unit is not None and told.overlaid(wanted) != told and not self._is_migrating():
                self._tell(group, unit, wanted)
        here = settings.keys() | self._fresh
        self._fresh.clear()
        self._told = {group: told for group, told in self._told.items() if group in here}
        self._not_kept = {group: error for group, error in self._not_kept.items() if group in here}

    def forget(self, cpus: CPUSet, earlier: Iterable[PurePosixPath] = ()) -> None:
        """Take the sets of CPUs and memory nodes off all units that were told any, so that none of ours is left in systemd.

        cpus: what their cgroups must have then, whatever systemd makes of an empty set. earlier: cgroups whose units an
        earlier process may have told some. Raises CgroupError.
        """
        for group in dict.fromkeys((*earlier, *self._told)):
            unit = unit_of(group)
            if unit is None:
                continue
            with suppress(SystemdError):  # it has ended, or is not systemd's: nothing is kept then
                self._bus.set_properties(unit, NO_SETS)
            with suppress(CgroupGoneError):
                if not cpus <= self._hierarchy.observe(group).effective:
                    self._hierarchy.write(group, Settings(cpus=cpus))
        self._told = {}

    def problems(self) -> tuple[str, ...]:
        """What a daemon-reload would undo until the agent checks again, one sentence for all."""
        if not self._not_kept:
            return ()
        error = next(iter(self._not_kept.values()))
        text = f"{len(self._not_kept)} cgroups are written past systemd, a daemon-reload undoes that for a moment"
        return (f"{text}: {error} ({error.hint})",)

    def _tell(self, group: PurePosixPath, unit: str, settings: Settings) -> None:
        self._fresh.add(group)
        try:
            self._bus.set_properties(unit, properties_of(settings))
        except SystemdError as error:
            self._told.pop(group, None)
            self._not_kept[group] = error
        else:
            self._told[group] = self._told.get(group, Settings()).overlaid(settings)
            self._not_kept.pop(group, None)


@dataclass(frozen=True, slots=True)
class Manager:
    """bus: None where cgroups are written directly. text: what was found, for people. odd: it should have worked."""

    bus: SystemdBus | None
    text: str
    odd: bool = False


def find_manager(hierarchy: Hierarchy, mount: Path, bus: SystemdBus) -> Manager:
    """mount: `enforcement.cgroupRoot`. Nothing is changed, and nothing raised."""
    if not bus.listens():
        if hierarchy.version == 2 and hierarchy.exists(PurePosixPath("init.scope")):  # a pod without /run/systemd
            return Manager(None, f"systemd manages the cgroups, but /{PRIVATE_SOCKET} does not exist", odd=True)
        return Manager(None, "systemd does not run here")
    if hierarchy.version != 2 or hierarchy.directories(PurePosixPath()) != (mount,):
        return Manager(None, "cgroup v1 or hybrid, where systemd manages no cpusets")
    try:
        version, top = bus.version(), bus.control_group()
    except SystemdError as error:
        return Manager(None, str(error), odd=True)
    if version < OLDEST_VERSION:
        return Manager(None, f"systemd {version} has no AllowedCPUs yet, {OLDEST_VERSION} has", odd=True)
    if top:
        return Manager(None, f"systemd's own cgroup is {top}, not the top of {mount}", odd=True)
    return Manager(bus, f"systemd {version}")
