"""Creates and removes the cgroups that no kubelet manages: those of `pinfold exec`, and the slices of `pinfold pin`."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.processes import Process
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.enforcement.target import EnforcementTarget
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import BUG_HINT, Problem
from pinfold.model.state import PodRecord, State
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.policies.pods.host_workloads import CONTAINER, is_host_workload
from pinfold.topology.machine import Machine


@dataclass(slots=True)
class OwnCgroups:
    """pinfold's parent cgroup and the cgroups below it. A field is None if the backend has no such cgroups."""

    exec_cgroups: ExecCgroups | None
    slices: WorkloadSlices | None
    problems: tuple[Problem, ...] = ()
    _machine: Machine | None = None  # whose CPUs the parent cgroup has

    def prepare(self, target: EnforcementTarget, intents: Intents) -> Mapping[CgroupKey, AgentError]:
        """Adapt the parent cgroup to the target, and start the slices. Return those that did not start."""
        if self._machine is not None and self._machine is not target.machine:
            self.ensure_parent_cgroup()
        self._machine = target.machine
        unstarted = self.slices.start(target.state.pods, intents) if self.slices is not None else {}
        self._set_parent_cpu_weight(target)
        return unstarted

    def remove_unused(self, state: State) -> Mapping[CgroupKey, AgentError]:
        """Remove the empty cgroups of pods that are no longer in the state. Return those that remain because of an error."""
        faults: dict[CgroupKey, AgentError] = {}
        if self.slices is not None:
            faults.update(self.slices.remove_unused_slices(state.pods))
        if self.exec_cgroups is not None:
            for key in self.exec_cgroups.find():
                if isinstance(key, PodCgroup) and key.pod not in state.pods:
                    try:
                        self.exec_cgroups.remove(key)
                    except CgroupError as error:
                        faults[key] = error
        return faults

    def prepare_exec_cgroup(
        self, target: EnforcementTarget, intents: Intents, key: ContainerCgroup, process: Process | None = None
    ) -> tuple[Settings, tuple[Path, ...]]:
        """Create a container's cgroup for `pinfold exec`, and apply the container's allocation to it.

        Return the applied settings and the cgroup directories that the process must join.

        process: the process that will run in the cgroup.
        Raises CgroupError, TaskError.
        """
        assert self.exec_cgroups is not None
        wanted = intents.of(key).settings
        self.exec_cgroups.ensure_parent_cgroup()
        groups = self.exec_cgroups.create_container_cgroup(
            key, intents.of(PodCgroup(key.pod)).settings, wanted, process
        )
        self.exec_cgroups.write_pod_label(key.pod, target.state.pods[key.pod].pod.namespaced_name)
        self._set_parent_cpu_weight(target)  # systemd creates the parent slice with the first pod
        return wanted, groups

    def _set_parent_cpu_weight(self, target: EnforcementTarget) -> None:
        """Set the CPU weight of pinfold's parent cgroup.

        A failure only causes a warning, because the weight is read-only if the parent is a delegated cgroup.
        """
        self.problems = ()
        if self.exec_cgroups is not None and target.allocatable_cpu_millis is not None:
            try:
                self.exec_cgroups.set_parent_cpu_weight(target.allocatable_cpu_millis)
            except CgroupError as error:
                message = f"cannot set the CPU weight of the pods' parent cgroup: {error}"
                self.problems = (Problem(message, remedy=error.hint),)

    def list_running_containers(self, uid: str) -> tuple[str, ...]:
        """Return the names of a pod's containers that are running under `pinfold exec` or `pinfold pin`.

        The result is empty with backend `none`.
        """
        if self.exec_cgroups is None:
            return ()
        if self.slices is not None and self.slices.is_running(uid):
            return (CONTAINER,)
        try:
            return self.exec_cgroups.list_running_containers(uid)
        except CgroupNameError:
            return ()  # a UID from a manifest that is not a valid cgroup name

    def pod_cgroup_path(self, uid: str) -> PurePosixPath:
        """Return the cgroup of a pod of `pinfold pin` or `pinfold exec`. Raises CgroupError."""
        if self.slices is not None and is_host_workload(uid):
            return self.slices.slice_path(uid)
        assert self.exec_cgroups is not None
        return self.exec_cgroups.pod_cgroup_path(uid)

    def list_pids(self, key: ContainerCgroup) -> tuple[int, ...]:
        """Return the processes of a container of `pinfold exec` or `pinfold pin`, in ascending order. Raises CgroupError."""
        if self.slices is not None and is_host_workload(key.pod):
            return self.slices.list_pids(self.slices.slice_path(key.pod))
        try:
            return () if self.exec_cgroups is None else self.exec_cgroups.list_pids(key)
        except CgroupNameError:
            return ()

    def ensure_parent_cgroup(self) -> None:
        """Create pinfold's parent cgroup, or extend it to the machine's current CPUs. Raises CgroupError."""
        if self.exec_cgroups is not None:
            self.exec_cgroups.ensure_parent_cgroup()

    def parent_cpuset_error(self, cpus: CPUSet) -> AgentError | None:
        """Return an error if a parent cgroup's cpuset lacks any of the given CPUs. Raises CgroupError."""
        return self.exec_cgroups.check_parent_cpuset(cpus) if self.exec_cgroups is not None else None

    def read_pod_name(self, uid: str) -> str:
        """Return the "namespace/name" that `pinfold exec` stored on a pod's cgroup; empty if there is none."""
        return self.exec_cgroups.read_pod_label(uid) if self.exec_cgroups is not None else ""


class ContainedSlices(WorkloadSlices):
    """Slices whose bugs do not end a pass over the cgroups of all pods. The feature `pins` reports them after the pass."""

    _bug: Exception | None = None

    def raise_deferred_error(self) -> None:
        """Raise the last unexpected exception since the previous call, if there was one."""
        bug, self._bug = self._bug, None
        if bug is not None:
            raise bug

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        return self._call(super().find) or {}

    def is_running(self, uid: str) -> bool:
        is_running = self._call(partial(super().is_running, uid))
        return is_host_workload(uid) if is_running is None else is_running  # in doubt, a pin keeps its CPUs

    def start(self, uids: Collection[str], intents: Intents) -> Mapping[CgroupKey, CgroupError]:
        return self._call(partial(super().start, uids, intents)) or {}

    def locate_workload_tasks(
        self, records: Mapping[str, PodRecord]
    ) -> Mapping[ContainerCgroup, ContainerTaskLocation]:
        return self._call(partial(super().locate_workload_tasks, records)) or {}

    def remove_unused_slices(self, uids: Collection[str]) -> Mapping[CgroupKey, CgroupError]:
        """This ends a pass. After a bug, no pin is known to have its settings, so each has a fault."""
        faults = dict(self._call(partial(super().remove_unused_slices, uids)) or {})
        if self._bug is not None:
            for uid in filter(is_host_workload, uids):
                faults[ContainerCgroup(uid, CONTAINER)] = CgroupError(uid, "its slice cannot be checked", hint=BUG_HINT)
        return faults

    def _call[T](self, method: Callable[[], T]) -> T | None:
        try:
            return method()
        except AgentError:
            raise
        except Exception as bug:  # noqa: BLE001 - see `raise_deferred_error`
            self._bug = bug
            return None
