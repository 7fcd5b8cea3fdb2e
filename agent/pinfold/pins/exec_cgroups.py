"""The cgroups of `pinfold exec`: <parent>/<pod UID>/<container>.

The allocation is applied before any process joins a cgroup. If systemd manages the cgroups, each pod is a slice in
<parent>.slice and each container is a scope. Otherwise they are plain cgroups. An existing pod keeps its layout when
the configuration changes, so lookups check both layouts.

A container of a manifest pod counts as running while its cgroup has tasks, even if the agent is down. Names are
validated before they are used in a path.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupBusyError, CgroupError, CgroupGoneError, OutsideParentError
from pinfold.enforcement.cgroups.files import read_label, write_label
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, UnitExistsError, wait_for_unit
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.processes import Process
from pinfold.enforcement.rules.systemd_units import (
    container_of_scope,
    container_scope,
    exec_slice,
    pod_slice,
    properties_of,
    uid_of_slice,
)
from pinfold.errors import BadInputError
from pinfold.model.cgroup_names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup, exec_cgroup
from pinfold.model.cgroup_settings import Settings, cpu_shares_for_pods_parent_cgroup, shares_differ
from pinfold.model.cpuset import CPUSet

# The scopes are delegated and belong to no service, so they survive a stop or restart of the agent. A scope starts with
# the allocation applied and contains the process that will run the command. It stops when its last process exits.


class ExecUnits:
    """The systemd units of `pinfold exec`: a slice for each pod, and a scope in it for each container.

    hierarchy: the hierarchy that contains the units' cgroups.
    writer: stores the cgroup settings as unit properties.
    """

    def __init__(self, hierarchy: Hierarchy, bus: SystemdBus, writer: UnitWriter) -> None:
        self._hierarchy = hierarchy
        self._bus = bus
        self.writer = writer

    def ensure_slice_and_scope(
        self, group: PurePosixPath, pod_settings: Settings, container_settings: Settings, process: Process | None
    ) -> None:
        """Ensure that a container's systemd scope (`group`) and its pod's slice exist and have the given settings.

        process: the scope's first process, used if the scope has to be started.

        Raises BadInputError if `process` is None, TaskError if the process has exited, or CgroupError.
        """
        if process is None:
            hint = "start the command with `pinfold exec`, which sends its process ID"
            raise BadInputError("the request has no process ID, but systemd needs one to start a scope", hint=hint)
        process.ensure_running()
        inside = group.parent
        if not self._hierarchy.exists(inside):
            with contextlib.suppress(UnitExistsError):  # a request that timed out has queued its start
                self._bus.start_slice(inside.name, "Pod of pinfold exec", properties_of(pod_settings))
            wait_for_unit(lambda: self._hierarchy.exists(inside), inside.name)
        if pod_settings:
            self.writer.write(inside, pod_settings)
        wait_for_unit(lambda: self._ensure_scope(group, container_settings, process), group.name)
        if container_settings:
            self.writer.write(group, container_settings)

    def stop_slice(self, group: PurePosixPath) -> None:
        """Stop the systemd slice of a pod that has no processes, which also stops its scopes. Raises SystemdError."""
        self._bus.stop_own_slice(group.name)

    def _ensure_scope(self, group: PurePosixPath, container_settings: Settings, process: Process) -> bool:
        """Start the container's systemd scope if necessary, and return whether the scope contains a process."""
        if self._list_pids(group):
            return True
        try:
            self._bus.start_scope(
                group.name,
                group.parent.name,
                process.pid,
                "Container of pinfold exec",
                properties_of(container_settings),
            )
        except UnitExistsError:
            return False  # the previous scope is still stopping or starting; the caller retries
        wait_for_unit(lambda: self._list_pids(group), group.name)
        return True

    def _list_pids(self, group: PurePosixPath) -> tuple[int, ...]:
        try:
            return self._hierarchy.list_pids(group)
        except CgroupGoneError:
            return ()


PARENT = PurePosixPath("pinfold")


class ExecCgroups:
    """Creates, finds and removes the cgroups of `pinfold exec`.

    parent: the parent of the pod cgroups, relative to the hierarchy root. Only the agent may use it.
    units: creates slices and scopes; None to create plain cgroups.
    """

    def __init__(self, hierarchy: Hierarchy, parent: PurePosixPath = PARENT, units: ExecUnits | None = None) -> None:
        self._hierarchy = hierarchy
        self._parent = parent
        self._units = units
        # systemd manages no cpusets on v1, so there are no slices
        self._slice = exec_slice(parent) if hierarchy.version == 2 else None
        # The non-systemd cgroup paths from the last `find`, cached because joining a path is slower than a lookup. An
        # LRU cache would retain terminated pods.
        self._known: Mapping[CgroupKey, PurePosixPath] = {}

    def ensure_parent_cgroup(self) -> None:
        """Create the parent cgroup of the pods if necessary, and reset its cpuset to that of its own parent.

        Called at startup and after CPU hotplug. Raises CgroupError.
        """
        if self._units is None or self._hierarchy.exists(self._parent):
            self._hierarchy.create(self._parent)
            self._hierarchy.inherit_parent_cpuset(self._parent)

    def set_parent_cpu_weight(self, allocatable_millis: int) -> None:
        """Set the CPU weight of the pods' parent cgroup to match the node's allocatable CPUs. Raises CgroupError."""
        wanted = Settings(shares=cpu_shares_for_pods_parent_cgroup(allocatable_millis, self._hierarchy.version))
        for parent in (self._parent, self._slice):
            if parent is not None and self._hierarchy.exists(parent):
                writer = self._hierarchy if self._units is None else self._units.writer
                if shares_differ(writer.observe(parent, wanted), wanted.shares):
                    writer.write(parent, wanted)

    def check_parent_cpuset(self, cpus: CPUSet) -> CgroupError | None:
        """Return an error if the parent cgroup's cpuset lacks any of these CPUs.

        Return None if the cpuset has all of them, or if the parent cgroup does not exist.
        """
        parent = self._parent if self._units is None or self._slice is None else self._slice
        try:
            has, _ = self._hierarchy.read_effective_cpuset(parent)
        except CgroupGoneError:
            return None
        if cpus <= has or cpus <= has | self._hierarchy.partition_cpus():
            return None
        what = f"this cgroup limits its containers to CPUs {has}, which excludes {cpus - has}"
        return OutsideParentError(self._hierarchy.directories(parent)[0], what)

    def create_container_cgroup(
        self, key: ContainerCgroup, pod_settings: Settings, container_settings: Settings, process: Process | None = None
    ) -> tuple[Path, ...]:
        """Create a container's cgroup with its settings, and return the cgroup directories that a process must join.

        pod_settings: the settings of the pod cgroup (`pinfold.enforcement.rules.intents`).
        container_settings: the settings of the container cgroup.
        process: the requesting process. Under systemd, it becomes the scope's first process.

        Raises CgroupError, CgroupNameError or TaskError.
        """
        group = self.container_cgroup_path(key)
        if self._units is not None and self._is_systemd_unit(group):
            self._units.ensure_slice_and_scope(group, pod_settings, container_settings, process)
            return self._hierarchy.directories(group)
        self._hierarchy.create(group.parent)
        if pod_settings:
            self._hierarchy.write(group.parent, pod_settings)
        self._hierarchy.create(group)
        if container_settings:
            self._hierarchy.write(group, container_settings)
        return self._hierarchy.directories(group)

    def write_pod_label(self, uid: str, label: str) -> None:
        """Label the pod's cgroup, so that the pod can be identified if the state is lost."""
        write_label(self._hierarchy.directories(self.pod_cgroup_path(uid)), label)

    def read_pod_label(self, uid: str) -> str:
        """Return the label of the pod's cgroup; "" if it has none."""
        return read_label(self._hierarchy.directories(self.pod_cgroup_path(uid)))

    def container_cgroup_path(self, key: ContainerCgroup) -> PurePosixPath:
        """Return the container's cgroup. Raises CgroupNameError if its UID or name is not a valid path component."""
        if self._slice is not None and self._is_systemd_unit(self.pod_cgroup_path(key.pod)):
            return container_scope(self._slice, key.pod, key.container)
        return self._cgroupfs_path(key)

    def list_pids(self, key: ContainerCgroup) -> tuple[int, ...]:
        """Return the container's PIDs in ascending order; empty if it has no cgroup."""
        try:
            return self._hierarchy.list_pids(self.container_cgroup_path(key))
        except CgroupGoneError:
            return ()

    def has_processes(self, key: ContainerCgroup) -> bool:
        """Return whether the container has any processes."""
        return bool(self.list_pids(key))

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        """Return all pod and container cgroups, including those of pods that are missing from the state.

        Cgroups with unrecognized names are ignored.
        """
        found: dict[CgroupKey, PurePosixPath] = {}
        if self._slice is not None:
            for name in self._list_child_cgroups(self._slice):
                with contextlib.suppress(CgroupNameError):
                    found.update(
                        self._find_pod_and_container_cgroups(uid_of_slice(self._slice, name), self._slice / name)
                    )
        plain: dict[CgroupKey, PurePosixPath] = {}
        for uid in self._list_child_cgroups(self._parent):
            with contextlib.suppress(CgroupNameError):
                plain.update(self._find_pod_and_container_cgroups(uid, self._cgroupfs_path(PodCgroup(uid))))
        self._known = plain
        return found | plain

    def list_running_containers(self, uid: str) -> tuple[str, ...]:
        """Return the names of the pod's containers that have processes."""
        if not self._hierarchy.exists(group := self.pod_cgroup_path(uid)):
            return ()
        keys = (key for key in self._find_pod_and_container_cgroups(uid, group) if isinstance(key, ContainerCgroup))
        return tuple(key.container for key in keys if self.list_pids(key))

    def remove(self, key: ContainerCgroup | PodCgroup) -> bool:
        """Remove a cgroup and its children if they have no tasks, and return whether the cgroup is gone."""
        group = self.container_cgroup_path(key) if isinstance(key, ContainerCgroup) else self.pod_cgroup_path(key.pod)
        try:
            if self._units is None or not self._is_systemd_unit(group):
                self._hierarchy.remove(group)
            elif self._hierarchy.list_pids(group):
                return False
            elif isinstance(key, PodCgroup):
                self._units.stop_slice(group)
        except CgroupBusyError:
            return False
        except CgroupGoneError:
            return True
        return not self._hierarchy.exists(group)

    def pod_cgroup_path(self, uid: str) -> PurePosixPath:
        """Return the path of the pod's cgroup, whether or not the cgroup exists yet."""
        plain = self._cgroupfs_path(PodCgroup(uid))
        if self._slice is None or (self._units is not None and self._hierarchy.exists(plain)):
            return plain
        with contextlib.suppress(CgroupNameError):  # too long for a unit name, so no such unit exists
            unit = pod_slice(self._slice, uid)
            if self._units is not None or self._hierarchy.exists(unit):
                return unit
        return plain

    def _cgroupfs_path(self, key: ContainerCgroup | PodCgroup) -> PurePosixPath:
        """Return the path of a pod or container cgroup that is not a systemd unit. Raises CgroupNameError."""
        container = key.container if isinstance(key, ContainerCgroup) else None
        return self._known.get(key) or exec_cgroup(self._parent, key.pod, container)

    def _is_systemd_unit(self, group: PurePosixPath) -> bool:
        return self._slice is not None and group.is_relative_to(self._slice)

    def _find_pod_and_container_cgroups(self, uid: str, pod_cgroup: PurePosixPath) -> dict[CgroupKey, PurePosixPath]:
        """Return the paths of a pod's cgroup and of its container cgroups."""
        found: dict[CgroupKey, PurePosixPath] = {PodCgroup(uid): pod_cgroup}
        for name in self._list_child_cgroups(pod_cgroup):
            with contextlib.suppress(CgroupNameError):
                if self._slice is not None and self._is_systemd_unit(pod_cgroup):
                    name = container_of_scope(self._slice, uid, name)
                    found[ContainerCgroup(uid, name)] = container_scope(self._slice, uid, name)
                else:
                    key = ContainerCgroup(uid, name)
                    found[key] = self._cgroupfs_path(key)
        return found

    def _list_child_cgroups(self, group: PurePosixPath) -> list[str]:
        try:
            return self._hierarchy.children(group)
        except CgroupGoneError:
            return []
