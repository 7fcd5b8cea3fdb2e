"""Applies the state to the cgroups, and creates cgroups for `pinfold exec`."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

from agent.errors import AgentError
from agent.model.cpuset import CPUSet, node_mask
from agent.model.machine import Machine
from agent.model.state import PodRecord, State
from agent.node.cgroups.enforcer import CgroupsNow, Enforcer
from agent.node.cgroups.errors import CgroupError, CgroupGoneError
from agent.node.cgroups.exec import ExecCgroups
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.kubepods import Instances, KubeletCgroups, pod_processes
from agent.node.cgroups.slices import WorkloadSlices
from agent.node.cgroups.tasks import TaskFinder
from agent.node.cgroups.units import UnitWriter
from agent.node.machine.processes import Process
from agent.policy.cgroups.drift import Drift
from agent.policy.cgroups.intents import CgroupOptions, Intents, released
from agent.policy.cgroups.late import was_never_pinned
from agent.policy.cgroups.names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup, QOSCgroup
from agent.policy.cgroups.pins import HeldBack, Pin, PinPlan, hold_back, limits_to_check, pins_of
from agent.policy.cgroups.settings import Observed, Settings
from agent.policy.cgroups.tasks import Place, Tasks, adjusted
from agent.policy.cgroups.verification import Verdict, on_released_node, verify
from agent.policy.pods.host_workloads import CONTAINER, is_host_workload
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.resize.state import Actuation, in_progress


@dataclass(frozen=True, slots=True)
class Target:
    """Everything that determines the desired cgroup settings."""

    state: State
    machine: Machine
    _: KW_ONLY
    released: bool = False  # every container may use all CPUs and memory nodes
    strict_pod_quota: bool = False
    cfs_quota: bool = True  # see `CgroupOptions`
    lift_quotas: bool = True
    allocatable_cpu_millis: int | None = None  # determines the weight of pinfold's parent cgroup; None leaves it alone

    def same_as(self, other: Target | None) -> bool:
        """Compare in constant time: an unchanged state or machine is the same object."""
        return (
            other is not None
            and self.state is other.state
            and self.machine is other.machine
            and (self.released, self.strict_pod_quota) == (other.released, other.strict_pod_quota)
            and (self.cfs_quota, self.lift_quotas) == (other.cfs_quota, other.lift_quotas)
            and self.allocatable_cpu_millis == other.allocatable_cpu_millis
        )

    def options(self, owned: frozenset[str] = frozenset()) -> CgroupOptions:
        """Return the inputs of the intents besides grants and pods. owned: UIDs of the pods that no kubelet runs."""
        return CgroupOptions(
            owned,
            self.strict_pod_quota,
            os.sysconf("SC_PAGE_SIZE"),
            self.machine.topology.all,
            self.machine.numa_mask,
            self.state.policy.reserved_cpus,
            cfs_quota=self.cfs_quota,
            lift_quotas=self.lift_quotas,
        )


@dataclass(frozen=True, slots=True)
class Enforced:
    """The result of one `Enforcement.apply`."""

    written: int = 0
    drift: tuple[Drift, ...] = ()
    faults: Mapping[CgroupKey, AgentError] = field(default_factory=dict)  # cgroups that still differ, and why
    starved: tuple[CgroupKey, ...] = ()  # left unchanged because their shared pool is empty
    gap_seconds: float = 0.0
    seconds: float = 0.0
    actuation: Actuation = field(default_factory=Actuation)  # the progress of resizes


@dataclass(frozen=True, slots=True)
class _Steady:
    """An `apply` that had nothing to write. Its results hold for as long as its inputs are equal."""

    target: Target
    seen: CgroupsNow
    tasks: Mapping[ContainerCgroup, Tasks]
    settings: Mapping[CgroupKey, Settings]
    verdicts: Mapping[ContainerCgroup, Verdict]


@dataclass(slots=True, kw_only=True)
class Enforcement:
    """Reads and writes cgroups through one backend. Only the loop calls it."""

    enforcer: Enforcer
    exec_cgroups: ExecCgroups | None = None  # only with backend `cgroup`
    slices: WorkloadSlices | None = None  # those of `pinfold pin`; only with backend `cgroup` on cgroup v2
    hierarchy: Hierarchy | None = None  # None with backend `none`
    tasks: TaskFinder | None = None  # by default, searches `hierarchy`
    kubelet: KubeletCgroups | None = None  # the cgroups of a kubelet's pods, if a source lists such pods
    kubelet_root: str = "/"  # the kubelet's `cgroupRoot`
    units: UnitWriter | None = None  # writes the cgroups that systemd manages, if any
    observe_reason: str = ""  # why nothing is written although the state has grants
    conflicting_manager: Callable[[], str] = lambda: ""  # describes another manager that has started to pin here
    # for each exclusive container of a kubelet's pod: whether it was first seen unpinned, and may have run so
    found_unpinned: dict[ContainerCgroup, bool] = field(default_factory=dict)
    # for each running container, as of the last `apply`; none if that failed
    verdicts: Mapping[ContainerCgroup, Verdict] = field(default_factory=dict)
    running_containers: Collection[ContainerCgroup] = ()  # of the kubelet's pods, according to their status
    # the cgroups and tasks as the last `apply` found them, before its writes
    located: tuple[CgroupsNow, Mapping[ContainerCgroup, Tasks]] = field(default_factory=lambda: (CgroupsNow(), {}))
    _steady: _Steady | None = None
    _applied: Target | None = None  # by the last `apply`
    _opened_for: Machine | None = None
    _intents: tuple[Target, Intents] | None = None
    _pinned: frozenset[str] = frozenset()  # ids of the kubelet's containers that the last `apply` knew
    _weight_problems: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.tasks is None and self.hierarchy is not None:
            self.tasks = TaskFinder(self.hierarchy)

    def needs_apply(self, target: Target) -> bool:
        """Return whether the target has changed, or a container has started, since the last `apply`."""
        started = self.kubelet is not None and not self.kubelet.listed.keys() <= self._pinned
        return started or not target.same_as(self._applied)

    def invalidate(self) -> None:
        """Forget what was applied: a write that had timed out may have overwritten it."""
        self._applied = None

    def pin(self, target: Target, container_id: str, key: ContainerCgroup) -> Settings:
        """Apply the grant of one container of a kubelet's pod ahead of `apply`, and return its settings.

        Raises CgroupError if the cgroup is missing or has different values afterwards.
        """
        if self.kubelet is None:
            raise CgroupError(str(key), "no pod source beside a kubelet is configured")
        self.kubelet.listed = {**self.kubelet.listed, container_id: key}
        key = replace(key, instance=container_id)
        with self.kubelet.only(key.pod):
            seen = self.enforcer.observe(key.pod)
            tasks = self._locate(seen, {}, (key,) if key in seen.groups else ())
            self._note_unpinned(target, seen.groups, tasks)
            intents = adjusted(self._intents_of(target), seen.groups, tasks)
            if (plan := pins_of(intents, seen.groups)).pins:
                self.enforcer.apply(plan)
                seen = self.enforcer.observe(key.pod)
        if key not in seen.groups:
            raise CgroupGoneError(str(key), "the container has no cgroup")
        if pins_of(
            intents, {each: seen.groups[each] for each in (key, replace(key, inner=True)) if each in seen.groups}
        ).pins:
            raise CgroupError(str(key), "its cgroup has a different value than the one written")
        if intents.of(key).own and key in tasks and tasks[key].place is Place.SANDBOX:
            raise CgroupError(str(key), "its cgroup holds no tasks, as with gVisor or Kata")
        return intents.of(key).settings

    def pinned_in_time(self, key: ContainerCgroup) -> None:
        """Record that `pin` has completed before the container's first instruction."""
        self.found_unpinned[key] = False

    def apply(self, target: Target) -> Enforced:
        """Write the settings that differ from the target. Raises CgroupError if the hierarchy itself cannot be read."""
        self._applied, self.verdicts, last, self._steady = None, {}, self._steady, None
        if self._opened_for is not None and self._opened_for is not target.machine:
            self.open()
        self._opened_for = target.machine
        known = frozenset(self.kubelet.listed) if self.kubelet is not None else frozenset()
        unstarted = self.slices.start(target.state.pods, self._intents_of(target)) if self.slices is not None else {}
        self._set_weight(target)
        seen, tasks = self.located = self._observe(target)
        self._pinned = known
        if last is not None and target.same_as(last.target) and (seen, tasks) == (last.seen, last.tasks):
            self.enforcer.settle(last.settings)
            self._steady, self.verdicts, done = last, last.verdicts, Enforced()
        else:
            done = self._write(target, seen, tasks)
        self._applied = target
        return replace(done, faults={**unstarted, **done.faults, **self._sweep(target.state)})

    def _write(self, target: Target, seen: CgroupsNow, tasks: Mapping[ContainerCgroup, Tasks]) -> Enforced:
        """Plan, write and verify."""
        self.found_unpinned = {
            key: late for key, late in self.found_unpinned.items() if key in seen.groups or key in seen.unreadable
        }
        self._note_unpinned(target, seen.groups, tasks)
        intents = adjusted(self._intents_of(target), seen.groups, tasks)
        plan = pins_of(intents, seen.groups) if seen.groups else PinPlan()
        pinned = {pin.key for pin in plan.pins}
        resizing = in_progress(target.state)
        limits = limits_to_check(plan, resizing)
        plan, held = hold_back(plan, limits, self.enforcer.memory_usage(limits))
        applied = self.enforcer.apply(plan)
        settings = {key: intents.of(key).settings for key in seen.groups if key not in pinned}
        self.enforcer.settle(settings)
        faults: dict[CgroupKey, AgentError] = {**seen.unreadable, **applied.failed}
        self.verdicts = self._verify(target, seen, tasks, pinned, faults)
        if not (pinned or faults or resizing or plan.starved or seen.drift):
            self._steady = _Steady(target, seen, tasks, settings, self.verdicts)
        actuation = self._actuation(resizing, target, {**faults, **{each.key: each for each in held}})
        return Enforced(
            applied.written, seen.drift, faults, plan.starved, applied.gap_seconds, applied.seconds, actuation
        )

    def _observe(self, target: Target) -> tuple[CgroupsNow, Mapping[ContainerCgroup, Tasks]]:
        """Read all cgroups, and find the containers' tasks. Raises CgroupError."""
        pods = target.state.pods
        if self.kubelet is not None:
            self.kubelet.pods = [uid for uid, record in pods.items() if admitted_by_kubelet(record.source)]
        intents = self._intents_of(target)
        seen = self.enforcer.observe(wanted=lambda key: intents.of(key).settings)
        return seen, self._locate(seen, pods, [key for key in self.running_containers if key.pod in pods])

    def _locate(
        self, seen: CgroupsNow, pods: Mapping[str, PodRecord], running: Collection[ContainerCgroup]
    ) -> Mapping[ContainerCgroup, Tasks]:
        found = self.tasks.locate(seen.paths, running) if self.tasks is not None else {}
        return found if self.slices is None else {**found, **self.slices.locate(pods)}

    def _verify(
        self,
        target: Target,
        seen: CgroupsNow,
        tasks: Mapping[ContainerCgroup, Tasks],
        written: Collection[CgroupKey],
        faults: Mapping[CgroupKey, AgentError],
    ) -> Mapping[ContainerCgroup, Verdict]:
        """Return the verdicts, after reading again what the writes since `seen` may have changed."""
        groups, intents = seen.groups, self._intents_of(target)
        if written:
            groups = {key: each for key, each in groups.items() if key not in written}
            groups |= self.enforcer.read(written).groups
            if any(each.place is not Place.OWN or each.problem for each in tasks.values()):
                tasks = self._locate(seen, target.state.pods, [key for key in tasks if not is_host_workload(key.pod)])
        errors = {key: str(error) for key, error in faults.items()}
        verdicts = {
            key: verify(key, each, intents, groups, errors)
            for key, each in tasks.items()
            if key.pod in target.state.pods
        }
        return on_released_node(verdicts, _intents(replace(target, released=False))) if target.released else verdicts

    def _note_unpinned(
        self, target: Target, groups: Mapping[CgroupKey, Observed], tasks: Mapping[ContainerCgroup, Tasks]
    ) -> None:
        intents, reserved = self._intents_of(target), target.state.policy.reserved_cpus
        for key, found in tasks.items():
            if key.instance and key not in self.found_unpinned and found.is_managed and key in groups:
                if target.released:  # the admin wants it unpinned
                    self.found_unpinned[key] = False
                elif own := intents.of(key).own:
                    self.found_unpinned[key] = was_never_pinned(key, own, groups, reserved)

    def _actuation(
        self, resizing: frozenset[str], target: Target, wrong: Mapping[CgroupKey, AgentError | HeldBack]
    ) -> Actuation:
        """Read the cgroups back: a resize is complete when the kernel reports the new values."""
        if not resizing:
            return Actuation()
        differing = {pin.key for pin in self.plan(target)}
        errors = {key.pod: str(why) for key, why in wrong.items() if not isinstance(key, QOSCgroup)}
        unsettled = {key.pod for key in differing if not isinstance(key, QOSCgroup)}
        return Actuation({uid: why for uid, why in errors.items() if uid in resizing}, frozenset(unsettled))

    def prepare(
        self, target: Target, key: ContainerCgroup, process: Process | None = None
    ) -> tuple[Settings, tuple[Path, ...]]:
        """Create a container's cgroup with its grant applied; return its settings and the directories to join.

        process: the one that waits to run there.
        Raises CgroupError, TaskError.
        """
        assert self.exec_cgroups is not None
        intents = self._intents_of(target)
        wanted = intents.of(key).settings
        self.exec_cgroups.open()
        groups = self.exec_cgroups.prepare(key, intents.of(PodCgroup(key.pod)).settings, wanted, process)
        self.exec_cgroups.label(key.pod, target.state.pods[key.pod].pod.namespaced_name)
        self._set_weight(target)  # systemd creates the parent slice with the first pod
        return wanted, groups

    def _set_weight(self, target: Target) -> None:
        """Set the weight of pinfold's parent cgroup. A failure is only a problem: a delegated parent is read-only."""
        self._weight_problems = ()
        if self.exec_cgroups is not None and target.allocatable_cpu_millis is not None:
            try:
                self.exec_cgroups.set_weight(target.allocatable_cpu_millis)
            except CgroupError as error:
                self._weight_problems = (f"cannot set the CPU weight of the pods' parent cgroup: {error}",)

    def running(self, uid: str) -> tuple[str, ...]:
        """Return the names of a pod's containers that have tasks; none with backend `none`."""
        if self.exec_cgroups is None:
            return ()
        if self.slices is not None and self.slices.is_running(uid):
            return (CONTAINER,)
        try:
            return self.exec_cgroups.running(uid)
        except CgroupNameError:
            return ()  # a UID that is not a valid cgroup name, from a manifest

    def alive(self, uid: str) -> tuple[str, ...]:
        """Return `running`, plus "" if the pod's cgroup under kubepods has tasks. Raises CgroupError."""
        here = self.running(uid)
        top = self.kubelet.top if self.kubelet is not None else None
        beside = self.hierarchy is not None and bool(pod_processes(self.hierarchy, uid, self.kubelet_root, top))
        return (*here, "") if beside else here

    def open(self) -> None:
        """Create pinfold's parent cgroup, or extend it to the machine's current CPUs. Raises CgroupError."""
        if self.exec_cgroups is not None:
            self.exec_cgroups.open()

    def too_narrow(self, cpus: CPUSet) -> AgentError | None:
        """Return an error if a parent cgroup excludes some of these CPUs. Raises CgroupError."""
        return self.exec_cgroups.too_narrow(cpus) if self.exec_cgroups is not None else None

    def plan(self, target: Target) -> tuple[Pin, ...]:
        """Return what `apply` would write, without changing anything. Raises CgroupError."""
        seen, tasks = self._observe(target)
        return pins_of(adjusted(self._intents_of(target), seen.groups, tasks), seen.groups).pins

    def problems(self) -> tuple[str, ...]:
        """Return why grants are not applied or may be overwritten, one sentence each."""
        observing = (f"only observing, no pod is pinned: {self.observe_reason}",) if self.observe_reason else ()
        conflict = (found,) if (found := self.conflicting_manager()) else ()
        units = self.units.problems() if self.units is not None else ()
        return (*observing, *conflict, *units, *self._weight_problems)

    def list_instances(self, instances: Instances) -> None:
        """Set the running containers, by container id."""
        if self.kubelet is not None:
            self.kubelet.listed = instances

    def label(self, uid: str) -> str:
        """Return the "namespace/name" recorded on a pod's cgroup, or an empty string."""
        return self.exec_cgroups.labelled(uid) if self.exec_cgroups is not None else ""

    def _intents_of(self, target: Target) -> Intents:
        if self._intents is None or not target.same_as(self._intents[0]):
            self._intents = target, _intents(target)
        return self._intents[1]

    def _sweep(self, state: State) -> Mapping[CgroupKey, AgentError]:
        """Remove the empty cgroups of pods that hold nothing any more."""
        faults: dict[CgroupKey, AgentError] = dict(self.slices.sweep(state.pods) if self.slices is not None else {})
        if self.exec_cgroups is None:
            return faults
        for key in self.exec_cgroups.find():
            if isinstance(key, PodCgroup) and key.pod not in state.pods:
                try:
                    self.exec_cgroups.remove(key)
                except CgroupError as error:
                    faults[key] = error
        return faults


def _intents(target: Target) -> Intents:
    state, machine = target.state, target.machine
    pods = {uid: record.pod for uid, record in state.pods.items()}
    options = target.options(
        frozenset(uid for uid, record in state.pods.items() if not admitted_by_kubelet(record.source))
    )
    if target.released:
        return released(state.grants, pods, options, machine.topology.all, node_mask(machine.numa_memory))
    return Intents(state.grants, pods, options)
