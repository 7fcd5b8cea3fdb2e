"""The per-pod systemd slices of `pinfold pin`. Services join with `Slice=`, and containers with `--cgroup-parent`.

The slice itself serves as the container's cgroup, so pinfold never has to move a process. Slice properties are
persistent: systemd applies the last allocation at boot, even without the agent.

Pinned services do not depend on the agent's unit. Such a dependency would let a hung agent delay them, and would form a
cycle with the agent's own dependencies.

The properties are in /etc/systemd/system.control. A repair that was applied while the agent was stopped reaches them at its
next start. A workload whose CPUs are gone still starts, and is `not applied` until the agent replaces them.
`pinfold status` shows these CPUs as `offline`.
"""

import os
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError, NoControllerError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.limits import describe_unit_remedy, read_cgroup_limits, read_unit_limits
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError, wait_for_unit
from pinfold.enforcement.cgroups.usage import read_oom_events
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.pin_health import PinHealth, PinReading
from pinfold.enforcement.rules.pin_limits import (
    MEMORY_HIGH,
    LimitedCgroup,
    Limits,
    Size,
    describe_container_remedy,
    find_limiting_cgroup,
    format_limits,
    lower_limits,
)
from pinfold.enforcement.rules.systemd_units import Property, cpuset_reset_properties, properties_of
from pinfold.enforcement.rules.task_location import ContainerTaskLocation, TaskLocation
from pinfold.enforcement.rules.verification import describe_service_outside_slice, describe_unit_restrictions
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup
from pinfold.model.cgroup_settings import Observed, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord
from pinfold.policies.pods.host_workloads import (
    CONTAINER,
    is_host_workload,
    is_template,
    loadable_unit,
    systemd_service_for_pod,
    uid_of_workload_slice,
    workload_slice_path,
)

PERSISTENT_PROPERTIES = Path("/etc/systemd/system.control")
UNIT_DIRECTORY = Path("/etc/systemd/system")
_PODMAN_PAYLOAD = "libpod-payload-"


def delete_properties(directory: Path, unit: str) -> None:
    """Delete the persistent properties of a slice. Raises CgroupError.

    After `systemctl revert`, systemd 257 would warn of every unit that it has changed on disk, until the next daemon-reload.
    """
    path = directory / f"{unit}.d"
    try:
        if path.exists():
            shutil.rmtree(path)
    except OSError as error:
        hint = f"install the current pinfold.service, which may write {directory}, and restart the agent"
        raise CgroupError(path, f"cannot be deleted: {error.strerror}", hint=hint) from error


class WorkloadSlices:
    """Starts, inspects and removes the systemd slices of `pinfold pin`.

    root: the parent slice.
    bus: None if systemd cannot be used. Existing slices are then still found, so that their CPUs are not reallocated.
    properties_dir: the directory in which systemd saves persistent properties.
    unit_directory: the directory with the services' drop-ins.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        root: PurePosixPath,
        bus: SystemdBus | None,
        properties_dir: Path = PERSISTENT_PROPERTIES,
        unit_directory: Path = UNIT_DIRECTORY,
    ) -> None:
        self.unit_directory = unit_directory
        self.health = PinHealth()  # as `check_health` last found it
        self._hierarchy = hierarchy
        self._root = root
        self._bus = bus
        self._properties = properties_dir
        # by pod UID: the cpuset properties cleared when its slice started
        self._started: dict[str, tuple[Property, ...]] = {}

    @property
    def can_create_slices(self) -> bool:
        """Whether new slices can be created."""
        return self._bus is not None

    @property
    def bus(self) -> SystemdBus | None:
        """The client of systemd; None if it cannot be used."""
        return self._bus

    def reset_backoff(self) -> None:
        """End the backoff that suspends calls to systemd after a timeout, such as one caused by a daemon-reload."""
        if self._bus is not None:
            self._bus.reset_backoff()

    def slice_path(self, uid: str) -> PurePosixPath:
        """Return the cgroup path of a pod's systemd slice."""
        return workload_slice_path(self._root, uid)

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        """Return the cgroup paths of the existing pod slices, including those of pods that are missing from the state."""
        return {
            ContainerCgroup(uid, CONTAINER): self.slice_path(uid)
            for uid in self._pod_uids_of_slices(self._list_child_cgroups(self._root))
        }

    def is_running(self, uid: str) -> bool:
        """Return whether the pod has a slice with processes. Raises CgroupError."""
        return is_host_workload(uid) and bool(self.list_pids(self.slice_path(uid)))

    def start(self, uids: Collection[str], intents: Intents) -> Mapping[CgroupKey, CgroupError]:
        """Start the missing systemd slices of these pods with their desired settings, and return any errors by cgroup.

        A slice stays active even if its service stops, so that its persistent properties stay in sync with the allocation.
        """
        faults: dict[CgroupKey, CgroupError] = {}
        known, self._started = self._started, {}
        for uid in filter(is_host_workload, uids):
            key, group = ContainerCgroup(uid, CONTAINER), self.slice_path(uid)
            settings = intents.of(key).settings
            # A cpuset from an earlier policy would otherwise persist forever.
            unset = cpuset_reset_properties(settings, keep_cpus=bool(intents.exclusive))
            is_new = not self._hierarchy.exists(group)
            try:
                # An existing cgroup does not mean that the slice is active: setting a property also creates the cgroup.
                if self._bus is not None and (is_new or known.get(uid) != unset):
                    if settings.mems is None and not is_new:
                        self._allow_all_memory_nodes(group)
                    self._bus.set_properties(group.name, (*unset, *(properties_of(settings) if is_new else ())))
                    self._bus.start(group.name)
                    wait_for_unit(partial(self._hierarchy.exists, group), group.name)
                self._started[uid] = unset
            except CgroupError as error:
                faults[key] = error
        return faults

    def _allow_all_memory_nodes(self, group: PurePosixPath) -> None:
        """Widen the slice of a pin whose memory is no longer pinned. Before Linux 7.0, a cpuset in use cannot be cleared."""
        if (own := self._read_settings(group)) is not None and own.mems:
            _, all_nodes = self._hierarchy.read_effective_cpuset(self._root)
            if own.mems != all_nodes:
                self._hierarchy.write(group, Settings(mems=all_nodes))

    def remove_unused_slices(self, uids: Collection[str]) -> Mapping[CgroupKey, CgroupError]:
        """Remove unused systemd slices and their persistent properties, and return any errors by cgroup.

        uids: the pods whose slices must be kept.
        """
        faults: dict[CgroupKey, CgroupError] = {}
        saved = (each.stem for each in self._properties.glob("*.slice.d"))  # left over if the machine was rebooted
        for uid in {
            *self._pod_uids_of_slices(self._list_child_cgroups(self._root)),
            *self._pod_uids_of_slices(saved),
        }.difference(uids):
            try:
                self._remove_if_unused(self.slice_path(uid))
            except CgroupError as error:
                faults[ContainerCgroup(uid, CONTAINER)] = error
        return faults

    def locate_workload_tasks(
        self, records: Mapping[str, PodRecord]
    ) -> Mapping[ContainerCgroup, ContainerTaskLocation]:
        """Return where the tasks of each running workload are, even if they run outside the workload's slice."""
        found: dict[ContainerCgroup, ContainerTaskLocation] = {}
        for uid in filter(is_host_workload, records):
            key, record = ContainerCgroup(uid, CONTAINER), records[uid]
            service = "" if record.phase is PodPhase.TERMINATING else systemd_service_for_pod(record.pod)
            try:
                with suppress(CgroupGoneError):
                    if tasks := self._locate_tasks(self.slice_path(uid), service):
                        found[key] = tasks
            except CgroupError as error:
                found[key] = ContainerTaskLocation(TaskLocation.UNREADABLE, error=str(error))
        inside = {key: records[key.pod].pod for key, tasks in found.items() if tasks.is_managed}
        total = Size.of(inside.values())
        for key in (key for key in inside if not found[key].problem):
            try:
                with suppress(CgroupGoneError):
                    if problem := self._describe_lower_limits(inside[key], total):
                        found[key] = ContainerTaskLocation(TaskLocation.OWN, problem=problem)
            except CgroupError as error:
                found[key] = ContainerTaskLocation(TaskLocation.UNREADABLE, error=str(error))
        return found

    def check_health(self, pods: Iterable[Pod], now_seconds: float, *, thorough: bool) -> None:
        """Read the OOM kills and the failed units of these pins into `health`.

        thorough: also ask systemd about the services whose slice has processes.
        """
        with nullcontext() if self._bus is None else self._bus.reuse_connection():
            readings = [self._read_health(pod, thorough=thorough) for pod in pods]
        health = self.health.updated(readings, now_seconds)
        if health != self.health:
            self.health = health

    def _read_health(self, pod: Pod, *, thorough: bool) -> PinReading:
        before = self.health.readings.get(pod.uid) or PinReading(pod)
        service, failure = systemd_service_for_pod(pod), before.failure
        # The instance of a template fails with its connection.
        if self._bus is not None and service and not is_template(service):
            with suppress(CgroupError):  # without an answer, the last one stays
                if thorough or failure or not self.is_running(pod.uid):
                    has_failed = self._bus.get_unit_property(service, "Unit", "ActiveState") == "failed"
                    failure = str(self._bus.get_unit_property(service, "Service", "Result")) if has_failed else ""
        group = self.slice_path(pod.uid)
        kills, at_limit = read_oom_events(self._hierarchy, group)
        nodes = 0
        if kills != before.oom_kills:
            with suppress(CgroupError):
                nodes = self._hierarchy.observe(group, Settings(mems=0)).mems
        return PinReading(pod, kills, failure, at_limit, nodes)

    def read_missing_unit_state(self, service: str) -> str:
        """Return "not-found" or "masked" if systemd cannot start the service for that reason; otherwise "".

        Raises SystemdError.
        """
        state = "" if self._bus is None else self._bus.get_unit_property(loadable_unit(service), "Unit", "LoadState")
        return state if state in ("not-found", "masked") else ""

    def is_service_active(self, service: str) -> bool:
        """Return whether a service is running, starting or stopping, in whichever slice. Raises SystemdError."""
        if self._bus is None:
            return False
        if is_template(service):
            return bool(self._list_running_instances(service))
        return self._bus.get_unit_property(service, "Unit", "ActiveState") not in ("inactive", "failed")

    def _describe_lower_limits(self, pod: Pod, total: Size) -> str:
        """Describe a limit above, on or below the pod's slice that is lower than its allocation; "" if there is none.

        total: the allocations of all running workloads, which share the limits of the parent slices.
        """
        group, size, service = self.slice_path(pod.uid), Size.of([pod]), systemd_service_for_pod(pod)
        for parent in group.parents[:-1]:
            if lower := lower_limits(self._hierarchy.read_limits(parent), total):
                text = f"{parent.name} has {format_limits(lower)}, but the workloads in it are allocated {total}"
                return f"{text}; {describe_unit_remedy(self._bus, parent.name, lower)}"
        tree = read_cgroup_limits(self._hierarchy, group)
        # The slice's other limits are pinfold's own. A service must be able to use its allocation alone.
        high = LimitedCgroup(group.name, {name: each for name, each in tree.limits.items() if name == MEMORY_HIGH})
        for siblings in ([high], *(([each] for each in tree.children) if service else [tree.children])):
            if (found := find_limiting_cgroup(siblings, size)) is not None:
                is_unit = found.name == group.name or (
                    found.name.endswith(".service") and any(found.name == each.name for each in tree.children)
                )
                unit = found.name.removeprefix("_")
                remedy = (
                    self._describe_unit_remedy(unit, found.limits, size, is_template(service) and unit != group.name)
                    if is_unit
                    else describe_container_remedy(found.limits)
                )
                return f"{unit} has {format_limits(found.limits)}, but is allocated {size}; {remedy}"
        return ""

    def _describe_unit_remedy(self, unit: str, limits: Limits, size: Size, is_instance: bool) -> str:
        """Say how to remove a unit's lower limits, under the names of the settings that cause them."""
        if self._bus is not None:
            with suppress(SystemdError):
                limits = lower_limits(read_unit_limits(self._bus, unit), size) or limits
        return describe_unit_remedy(self._bus, unit, limits, is_template=is_instance)

    def _remove_if_unused(self, group: PurePosixPath) -> None:
        if self._bus is None or self.list_pids(group):
            return
        is_active = self._bus.get_unit_property(group.name, "Unit", "ActiveState") == "active"
        if is_active and self._bus.get_unit_property(group.name, "Unit", "RequiredBy"):
            return  # stopping the slice would stop a service that is just restarting in it
        if is_active:
            self._bus.stop_own_slice(group.name)
        elif self._hierarchy.exists(group):
            self._hierarchy.remove(group)
        delete_properties(self._properties, group.name)

    def _locate_tasks(self, group: PurePosixPath, service: str) -> ContainerTaskLocation | None:
        members = [name for name in self._list_child_cgroups(group) if self.list_pids(group / name)]
        for unit in self._list_running_instances(service) if is_template(service) else filter(None, [service]):
            # systemd prefixes "_" to a unit name that could collide with a cgroup file name
            if not {unit, f"_{unit}"}.intersection(members) and (
                outside := self._find_tasks_outside_slice(group, unit)
            ):
                if unit != service and outside.problem:
                    problem = (
                        f"{unit} still runs in /{outside.path}, until its connection is closed; "
                        "it started before the pin, so wait for it to end"
                    )
                    return replace(outside, problem=problem)
                return outside
        if not members:
            return None
        if (own := self._read_settings(group)) is None:
            return ContainerTaskLocation(TaskLocation.OWN)  # verification reports that the slice has no cpuset
        for name in members:
            # With `podman run --cgroups=split`, the unrestricted monitor would hide the container's restrictions.
            payloads = (each for each in self._list_child_cgroups(group / name) if each.startswith(_PODMAN_PAYLOAD))
            for member in (group / name, *(group / name / each for each in payloads)):
                affinity = _read_combined_affinity(self.list_pids(member), own.effective)
                if problem := describe_unit_restrictions(name, own, self._read_settings(member), affinity):
                    return ContainerTaskLocation(TaskLocation.OWN, problem=problem)
        return ContainerTaskLocation(TaskLocation.OWN)

    def _list_running_instances(self, template: str) -> list[str]:
        return [] if self._bus is None else self._bus.list_active_units(template.replace("@", "@*"))

    def _find_tasks_outside_slice(self, group: PurePosixPath, service: str) -> ContainerTaskLocation | None:
        """Return the task location of a service that runs outside its slice. Return None if the service is not running."""
        if self._bus is None:
            return ContainerTaskLocation(
                TaskLocation.UNREADABLE, error=f"{service} is not in {group.name}, and systemd cannot be queried"
            )
        path = self._bus.get_unit_property(service, "Service", "ControlGroup").lstrip("/")
        if not path:
            return None
        has_tasks, is_inside = bool(self.list_pids(PurePosixPath(path))), PurePosixPath(path).parent == group
        if has_tasks and is_inside:
            return ContainerTaskLocation(TaskLocation.OWN)  # the service has just started
        if not has_tasks and not self._bus.get_unit_property(service, "Service", "MainPID"):
            return None
        configured, kill_mode = (
            self._bus.get_unit_property(service, "Service", name) for name in ("Slice", "KillMode")
        )
        problem = describe_service_outside_slice(service, path if has_tasks else "", configured, group.name, kill_mode)
        return ContainerTaskLocation(
            TaskLocation.ELSEWHERE, path, problem=problem, may_be_changing=configured != group.name
        )

    def _pod_uids_of_slices(self, units: Iterable[str]) -> Iterator[str]:
        return (uid for unit in units if (uid := uid_of_workload_slice(unit)) and self.slice_path(uid).name == unit)

    def _read_settings(self, group: PurePosixPath) -> Observed | None:
        """Read a cgroup's settings, or return None if its cpuset controller is not enabled."""
        with suppress(NoControllerError):
            return self._hierarchy.observe(group)
        return None

    def list_pids(self, group: PurePosixPath) -> tuple[int, ...]:
        with suppress(CgroupGoneError):
            return self._hierarchy.list_pids(group)
        return ()

    def _list_child_cgroups(self, group: PurePosixPath) -> list[str]:
        with suppress(CgroupGoneError):
            return self._hierarchy.children(group)
        return []


def _read_combined_affinity(pids: Iterable[int], expected_cpus: CPUSet) -> CPUSet:
    """Return the union of the CPU affinities of these processes' threads; empty if all have exited.

    expected_cpus: stop reading threads once the union includes these CPUs.
    """
    found = CPUSet()
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    found |= CPUSet.of(os.sched_getaffinity(int(thread.name)))
                if expected_cpus <= found:
                    return found
    return found
