"""Writes the cgroups of systemd units so that the settings survive a daemon-reload, and no other setting changes.

- A container's scope belongs to the runtime. It is written directly, and the settings are stored in drop-in files.
- A slice, or a scope of `pinfold exec`, is written through unit properties. The kubelet updates its slices through systemd,
  which would otherwise revert the cpuset each time.
- If only the CPUs of a kubelet pod's slice change, it is written like a scope. `load_cpusets` sets the property later.
- A cgroup that systemd does not manage is written directly.

If a setting cannot be stored, it is still written directly. A daemon-reload would revert it, so the agent warns meanwhile.

Storing needs cgroup v2 and systemd 244 or later. In the kubelet's cgroups, pinfold changes only the cpuset, the CFS quota,
and the memory limits during a decrease.

In an in-place resize, the runtime makes systemd rewrite the container's cgroup, possibly with an older or empty cpuset.
With NRI, the agent prevents that in a pinned pod, and repairs other containers at once. Without NRI, it repairs them when
it sees the resize, or in the next period.

The agent never reloads systemd. `pinfold pin`, `unpin`, `uninstall` and the installers do. They restore `memory.oom.group`,
which a reload clears in every container, but cannot restore devices that a hook has granted, such as NVIDIA's prestart hook
or KubeVirt's volume hotplug. Devices from CDI, or from a device plugin that lists them, survive a reload.
NVIDIA's GPU Operator uses CDI by default since version 25.10.
"""

import os
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError, CgroupPermissionError, NoControllerError
from pinfold.enforcement.cgroups.files import BatchWriter, CgroupFiles, CpusetBatch, KernelCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.preserve import preserve_other_settings
from pinfold.enforcement.cgroups.systemd.client import PRIVATE_SOCKET, SystemdBus, SystemdError
from pinfold.enforcement.cgroups.systemd.drop_ins import DropInError, DropIns
from pinfold.enforcement.rules.systemd_units import (
    NO_SET_ASSIGNMENTS,
    NO_SETS,
    OLDEST_VERSION,
    Property,
    assignments_of,
    properties_of,
    unit_of,
    whole_percents,
)
from pinfold.model.cgroup_names import parse_cgroup
from pinfold.model.cgroup_settings import EVERY_SETTING, Observed, Settings, lacking
from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import Problem
from pinfold.model.text.plurals import format_count


def is_runtime_scope(group: PurePosixPath) -> bool:
    """Return whether the cgroup is the systemd scope that the runtime has started for a container."""
    return group.suffix == ".scope" and unit_of(group) is not None and parse_cgroup(group) is not None


class UnitWriter:
    """Writes cgroup settings, and stores them for systemd.

    `cpuset.mems` is always written directly first, because systemd (PID 1) would hang while the kernel migrates pages.

    hierarchy: the cgroup v2 hierarchy that contains systemd's slices and scopes.
    is_migrating: returns whether a `cpuset.mems` write is in progress. If so, all files are written directly, and
        the unit properties are set later.
    files: those of `hierarchy`.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        bus: SystemdBus,
        is_migrating: Callable[[], bool] = lambda: False,
        files: CgroupFiles | None = None,
    ) -> None:
        self._hierarchy = hierarchy
        self._bus = bus
        self._is_migrating = is_migrating
        self._files = files or KernelCgroupFiles()
        self._drop_ins = DropIns(bus.root)
        self._stored: dict[PurePosixPath, Settings] = {}
        self._fresh: set[PurePosixPath] = set()  # the cgroups written since the settings were last persisted
        self._not_persisted: dict[PurePosixPath, CgroupError] = {}
        self._reset: dict[PurePosixPath, CgroupError] = {}  # the containers that only systemd could write
        self._unloaded: dict[PurePosixPath, CPUSet] = {}
        self._direct_writes: deque[tuple[PurePosixPath, Settings]] = deque()  # appended by the start gate's thread

    @property
    def unloaded(self) -> Collection[PurePosixPath]:
        """The pods' slices whose CPUs are only in a drop-in, oldest first. An update through systemd would revert them."""
        return self._unloaded.keys()

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        self._store_direct_writes()
        try:
            seen = self._hierarchy.observe(group, settings_to_read)
        except NoControllerError:
            if group.suffix != ".slice":
                raise
            # systemd enables cpuset for a slice only when a unit needs it: with the first container, or with our first write.
            return Observed(effective=self.observe(group.parent).effective)
        # In a resize, systemd applies the cpuset that it has loaded. That can happen to be the one that is desired now.
        stored = self._stored.get(group)
        if stored is None or stored.cpus in (None, seen.cpus) or (stored.inherits and seen.has_cpus_of(stored)):
            return seen
        is_locked = not seen.cpus and self._hierarchy.children_block_parents()  # the kernel has rejected the stored one
        return replace(seen, has_other_stored_cpus=not is_locked)

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        return self._hierarchy.prepare_memory_limit(group, limit_bytes)

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        """Apply the settings, and store them for systemd.

        Raises CgroupError if the cgroup cannot be written, and ValueError for an empty cpuset.
        """
        self._store_direct_writes()
        if not is_runtime_scope(group):
            if not self._write_pod_cpus(group, settings):
                self._write_through_systemd(group, settings)
            return
        try:
            self.write_scope(group, settings)
        except CgroupPermissionError as error:
            # The agent's pod cannot write the root of its own cgroup namespace, and needs no device.
            if os.getpid() not in self._hierarchy.list_pids(group):
                self._reset[group] = error
            self._write_through_systemd(group, settings)

    def write_scope(self, group: PurePosixPath, settings: Settings) -> None:
        """Write a scope or a pod's slice, and its drop-ins, without calling systemd. Raises the errors of `write`."""
        self._store(group, settings, self._write_drop_ins)  # first, so that a reload in between reverts nothing
        self._hierarchy.write(group, settings)

    def write_batch(self, write_cpus: BatchWriter, batch: CpusetBatch) -> Sequence[bool]:
        """Write the CPUs of scopes and pods' slices, and their drop-ins. Return False for each cgroup that needs `write`."""
        self._store_direct_writes()
        stored = []
        for group, cpus in batch:
            if self._can_load_later(group):
                self._unloaded[group] = cpus
            elif not is_runtime_scope(group):
                break  # the later writes may depend on this one
            self._store(group, Settings(cpus), self._write_drop_ins)
            if group in self._not_persisted:
                break
            stored.append((group, cpus))
        return [*write_cpus(stored), *[False] * (len(batch) - len(stored))]

    def load_cpusets(self, groups: Iterable[PurePosixPath]) -> None:
        """Set the CPUs of some `unloaded` slices as properties. Stop at the first error, because systemd may hang."""
        for group in groups:
            if self._is_migrating():
                return
            cpus = self._unloaded.pop(group, None)
            if cpus is not None and self._drop_ins.is_transient(group.name):  # otherwise the pod has ended
                self._store(group, Settings(cpus), self._set_properties)
                if group in self._not_persisted:
                    return

    def write_directly(self, group: PurePosixPath, settings: Settings) -> None:
        """Write a new container's cgroup, or the CPUs of its pod, without calling systemd. Raises CgroupError.

        Unlike the other methods, any thread may call this one.
        """
        if is_runtime_scope(group):
            with suppress(DropInError):  # `_store_direct_writes` tries again, and reports the error
                self._write_drop_ins(group, settings)
        self._hierarchy.write(group, settings)
        if self._drop_ins.is_transient(group.name):
            self._direct_writes.append((group, settings))

    def persist_as_properties(self, settings: Mapping[PurePosixPath, Settings]) -> None:
        """Store the current settings of these cgroups for systemd, unless they are already stored."""
        for group, wanted in settings.items():
            exact = wanted
            if wanted.inherits and group not in self._not_persisted:  # a unit without AllowedCPUs inherits too
                exact = replace(wanted, cpus=None, inherits=False)
            stored = self._stored.get(group, Settings())
            if stored.overlaid(exact) == stored:
                continue
            if is_runtime_scope(group):
                self._store(group, exact, self._write_drop_ins)
            elif unit_of(group) and stored.overlaid(whole_percents(exact)) != stored:
                self._persist_slice(group, whole_percents(exact))
        here = settings.keys() | self._fresh
        self._fresh.clear()
        self._stored = {group: stored for group, stored in self._stored.items() if group in here}
        self._not_persisted = {group: error for group, error in self._not_persisted.items() if group in here}
        self._reset = {group: error for group, error in self._reset.items() if group in here}
        self._unloaded = {group: cpus for group, cpus in self._unloaded.items() if group in here}
        self._drop_ins.remove_orphans({group.name for group in here})

    def has_stored_cpus(self, group: PurePosixPath) -> bool:
        """Return whether systemd would keep the cpuset that was last written to the cgroup."""
        is_stored = self._stored.get(group, Settings()).cpus is not None and group not in self._not_persisted
        return is_stored or unit_of(group) is None

    def clear_cpuset_properties(self, cpus: CPUSet, leftover_cgroups: Iterable[PurePosixPath] = ()) -> None:
        """Clear the CPUs and memory nodes that pinfold has stored for systemd units.

        cpus: the CPUs that each cgroup must have afterwards. If a cgroup lacks any of them, its cpuset is written directly.
        leftover_cgroups: cgroups whose settings a previous agent process may have stored.

        Raises CgroupError.
        """
        for group in dict.fromkeys((*leftover_cgroups, *self._stored)):
            if unit_of(group) is None:
                continue
            with suppress(SystemdError, DropInError):  # the unit has stopped, or nothing could be stored either
                if is_runtime_scope(group):
                    self._drop_ins.store(group.name, NO_SET_ASSIGNMENTS)
                else:
                    self._call_systemd(group, NO_SETS, Settings(cpus=cpus, mems=0))
            with suppress(CgroupGoneError, NoControllerError):  # systemd disables the controller with its last user
                if not cpus <= self._hierarchy.observe(group).effective:
                    self._hierarchy.write(group, Settings(cpus=cpus))
        self._stored = {}
        self._unloaded = {}
        self._drop_ins.remove_orphans(())

    def list_warnings(self) -> tuple[Problem, ...]:
        """Return a warning if settings are not stored for systemd, and one if systemd had to write a container."""
        unstored = "written directly, bypassing systemd, so a daemon-reload briefly reverts the settings"
        reset = "written through systemd, which resets memory.oom.group and revokes devices that a hook added"
        return tuple(
            Problem(f"{format_count(len(errors), 'cgroup was', 'cgroups were')} {text}: {error}", remedy=error.hint)
            for errors, text in ((self._not_persisted, unstored), (self._reset, reset))
            if (error := next(iter(errors.values()), None)) is not None
        )

    def _can_load_later(self, group: PurePosixPath) -> bool:
        """Return whether this is the slice of a kubelet's pod, for which drop-ins work."""
        parsed = parse_cgroup(group) if group.suffix == ".slice" else None
        if parsed is None or not parsed.uid:
            return False
        return group not in self._not_persisted and self._drop_ins.is_transient(group.name)

    def _persist_slice(self, group: PurePosixPath, settings: Settings) -> None:
        if self._can_load_later(group):  # the quota need not be loaded, because the kubelet sets it in a resize
            self._store(group, settings, self._write_drop_ins)
            if settings.cpus:
                self._unloaded[group] = settings.cpus
        if not self._can_load_later(group) and not self._is_migrating():
            self._store(group, settings, self._set_properties)

    def _store_direct_writes(self) -> None:
        """Take over the results of `write_directly`, so that the next call to systemd does not revert them."""
        while self._direct_writes:
            group, settings = self._direct_writes.popleft()
            if settings.cpus and self._can_load_later(group):
                cpus = settings.cpus
                with suppress(CgroupError):  # a write that the loop had begun before can have replaced them
                    cpus = self._hierarchy.observe(group, Settings()).cpus or cpus
                self._unloaded[group] = cpus
                settings = replace(settings, cpus=cpus)
            self._store(group, settings, self._write_drop_ins)

    def _write_pod_cpus(self, group: PurePosixPath, settings: Settings) -> bool:
        """Write the CPUs of a pod's slice without calling systemd. Return False if this write needs systemd."""
        cpus = settings.cpus
        if not cpus or settings != Settings(cpus, inherits=settings.inherits) or not self._can_load_later(group):
            return False
        self._unloaded[group] = cpus
        try:
            self.write_scope(group, settings)
        except NoControllerError, CgroupPermissionError:
            return False
        return group not in self._not_persisted

    def _write_through_systemd(self, group: PurePosixPath, settings: Settings) -> None:
        """Set the unit's properties, and write directly whatever the cgroup still lacks."""
        unit = unit_of(group)
        lost = Settings()
        if unit is not None and settings.mems is not None:
            # the write below reports the error, unless systemd only had to enable the controller
            with suppress(CgroupError):
                self._hierarchy.write(group, Settings(mems=settings.mems))
        if self._is_migrating():
            self._stored.pop(group, None)
            self._unloaded.pop(group, None)
            settings = lacking(self.observe(group), settings)
        elif unit is not None:
            self._store(group, settings, self._set_properties)
            seen = self._hierarchy.observe(group)
            left = lacking(seen, settings)
            # a value that is configured but not effective is caused by the parent or an offline CPU, not by systemd
            lost = lacking(replace(seen, effective=seen.cpus), whole_percents(settings))
            if not left:
                return
            settings = left
        try:
            self._hierarchy.write(group, settings)
        finally:
            if lost and self._hierarchy.children_block_parents():  # systemd has stored what the kernel rejected
                lost = replace(lost, cpus=None, mems=None, inherits=False)
            if lost and group not in self._not_persisted:
                names = " ".join(name for name, _ in properties_of(lost))
                self._not_persisted[group] = SystemdError(
                    group.name, f"systemd accepted {names}, but the cgroup has a different value"
                )

    def _store(self, group: PurePosixPath, settings: Settings, save: Callable[[PurePosixPath, Settings], None]) -> None:
        self._fresh.add(group)
        try:
            save(group, settings)
        except (SystemdError, DropInError) as error:
            self._stored.pop(group, None)
            self._not_persisted[group] = error
        else:
            self._stored[group] = self._stored.get(group, Settings()).overlaid(settings)
            self._not_persisted.pop(group, None)

    def _write_drop_ins(self, group: PurePosixPath, settings: Settings) -> None:
        self._drop_ins.store(group.name, assignments_of(settings))

    def _set_properties(self, group: PurePosixPath, settings: Settings) -> None:
        # systemd applies all properties in each call, so it must not be left with older CPUs.
        cpus = self._unloaded.pop(group, None)
        if settings.cpus is None and group not in self._stored and self._can_load_later(group):
            cpus = self.observe(group).cpus or None  # a killed agent may not have loaded them
        settings = Settings(cpus).overlaid(settings)
        self._call_systemd(group, properties_of(settings), settings)

    def _call_systemd(self, group: PurePosixPath, properties: Sequence[Property], changing: Settings) -> None:
        if parse_cgroup(group) is None:  # pinfold's own unit, whose properties are all its settings
            self._bus.set_properties(group.name, properties)
            return
        (directory,) = self._hierarchy.directories(group)
        has_other_writer = partial(self._drop_ins.has_other_writer, group.name)
        with preserve_other_settings(self._files, str(directory), changing, has_other_writer):
            self._bus.set_properties(group.name, properties)


@dataclass(frozen=True, slots=True)
class SystemdDetection:
    """The result of detecting systemd.

    bus: the systemd client; None if cgroups are written directly.
    text: a description of the result, for logs and `pinfold doctor`.
    odd: whether to log a warning because systemd manages the cgroups but pinfold cannot use it.
    """

    bus: SystemdBus | None
    text: str
    odd: bool = False


def detect_systemd(hierarchy: Hierarchy, mount: Path, bus: SystemdBus) -> SystemdDetection:
    """Detect whether cgroups can be written through systemd. This function has no side effects and never raises.

    mount: the mount point of the cgroup file system (`enforcement.cgroupRoot`).
    """
    if not bus.is_listening():
        if hierarchy.version == 2 and hierarchy.exists(PurePosixPath("init.scope")):  # a pod without /run/systemd
            return SystemdDetection(
                None, f"systemd manages the cgroups, but /{PRIVATE_SOCKET} does not exist", odd=True
            )
        return SystemdDetection(None, "systemd is not running")
    if hierarchy.version != 2 or hierarchy.directories(PurePosixPath()) != (mount,):
        return SystemdDetection(None, "systemd does not manage cpusets on cgroup v1 or hybrid")
    try:
        version, top = bus.version(), bus.get_root_cgroup()
    except SystemdError as error:
        return SystemdDetection(None, str(error), odd=True)
    if version < OLDEST_VERSION:
        return SystemdDetection(
            None, f"systemd {version} does not support AllowedCPUs, which requires version {OLDEST_VERSION}", odd=True
        )
    if top:
        return SystemdDetection(None, f"systemd's own cgroup is {top}, not the root of {mount}", odd=True)
    return SystemdDetection(bus, f"systemd {version}")
