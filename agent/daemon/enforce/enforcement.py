"""Applies the saved allocations to the containers' cgroups, including the cgroups that it creates for `pinfold exec`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath

from agent.daemon.decide.target import EnforcementTarget, compute_cgroup_intents
from agent.daemon.enforce.inheritance import Inheritance
from agent.daemon.enforce.last_pass import LastPass, SteadyPass
from agent.daemon.enforce.narrowing import POSTPONED, postpone_narrowing
from agent.daemon.enforce.reader import CgroupReader, Located
from agent.daemon.enforce.scope import (
    find_pods_to_read,
    replace_pods,
)
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.machine import Machine
from agent.model.pod import QOSClass
from agent.model.problems import Problem, advise
from agent.model.state import State
from agent.node.cgroups.enforcer import CgroupSnapshot, Enforcer
from agent.node.cgroups.errors import CgroupError, CgroupGoneError, CpusetLockedError
from agent.node.cgroups.exec import ExecCgroups
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.hugetlb import restore_hugetlb_limit
from agent.node.cgroups.kubepods import Instances, KubeletCgroups, list_pod_pids
from agent.node.cgroups.recording import RecordingCgroupFiles
from agent.node.cgroups.slices import WorkloadSlices
from agent.node.cgroups.tasks import TaskFinder
from agent.node.cgroups.units import UnitWriter
from agent.node.host.processes import AffinityReader
from agent.node.machine.processes import Process
from agent.policy.cgroups.drift import Drift
from agent.policy.cgroups.inheritance import let_inherit
from agent.policy.cgroups.intents import AddedCPUs, Demands, Intent, Intents
from agent.policy.cgroups.names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup, QOSCgroup
from agent.policy.cgroups.pins import HeldBack, Pin, PinPlan, PoolChange, hold_back, limits_to_check, pins_of
from agent.policy.cgroups.settings import Observed, Settings
from agent.policy.cgroups.spec_quotas import plan_quotas_beside_runtime
from agent.policy.cgroups.tasks import ContainerTaskLocation, TaskLocation, adjust_settings_for_task_locations
from agent.policy.cgroups.verification import (
    APPLIED,
    ContainerVerdict,
    describe_observe_only_mode,
    mark_lost_allocations,
    mark_unenforced_on_released_node,
    may_inherit_manager_affinity,
    verify_container,
    verify_inherited_affinity,
)
from agent.policy.pods.host_workloads import CONTAINER, is_host_workload
from agent.policy.reconcile.late_starts import has_inherited_cpuset
from agent.policy.resize.state import Actuation, in_progress

_MANAGER_CGROUP = PurePosixPath("init.scope")


@dataclass(frozen=True, slots=True)
class EnforcementResult:
    """The result of one pass over the cgroups (`Enforcement.apply`): writes, drift, errors and durations."""

    written: int = 0
    drift: tuple[Drift, ...] = ()
    faults: Mapping[CgroupKey, AgentError] = field(default_factory=dict)  # the error for each cgroup that still differs
    starved: tuple[CgroupKey, ...] = ()  # cgroups that were left unchanged because their shared pool is empty
    gap_seconds: float = 0.0
    seconds: float = 0.0
    actuation: Actuation = field(default_factory=Actuation)  # the progress of resizes


@dataclass(frozen=True, slots=True)
class _PassInput:
    """What a pass has read."""

    located: Located
    scope: set[str] | None = None  # the UIDs of the pods that it visits; None for all
    pool_change: PoolChange | None = None  # written to the other pods without reading them


@dataclass(slots=True, kw_only=True)
class Enforcement:
    """Reads and writes cgroups through one backend. Used only by the reconcile loop."""

    enforcer: Enforcer
    exec_cgroups: ExecCgroups | None = None  # only with backend `cgroup`
    slices: WorkloadSlices | None = None  # the slices of `pinfold pin`; requires backend `cgroup` and cgroup v2
    hierarchy: Hierarchy | None = None  # None with backend `none`
    files: RecordingCgroupFiles | None = None  # those of `hierarchy`; they make an idle period cheaper
    tasks: TaskFinder | None = None  # by default, searches `hierarchy`
    kubelet: KubeletCgroups | None = None  # the cgroups of a kubelet's pods, if a source lists such pods
    kubelet_root: str = "/"  # the kubelet's `cgroupRoot`
    units: UnitWriter | None = None  # writes the cgroups that systemd manages, if any
    inheritance: Inheritance | None = None  # only with backend `cgroup` on cgroup v2
    through_runtime: bool = False  # backend `cri`
    affinities: AffinityReader = field(default_factory=AffinityReader)
    observe_reason: str = ""  # the reason for observe-only mode, in which allocations are not applied
    # returns a description of any other manager that pins CPUs on this node
    conflicting_manager: Callable[[], str] = lambda: ""
    # for each exclusive container of a kubelet pod: whether it was unpinned when first observed
    found_unpinned: dict[ContainerCgroup, bool] = field(default_factory=dict)
    running_containers: Collection[ContainerCgroup] = ()  # kubelet containers that the pod status reports as running
    root: Path = Path("/")  # contains the sys/ with the free memory of the NUMA nodes
    postponed: Mapping[CgroupKey, Intent] = field(default_factory=dict)  # see `postpone_narrowing`
    demands: Demands = field(default_factory=dict)  # see `set_demands`
    added_cpus: AddedCPUs = field(default_factory=dict)  # see `set_added_cpus`
    _last: LastPass = field(default_factory=LastPass)
    _stale: set[str] = field(default_factory=set)  # UIDs of the pods that make an `apply` due, and that it visits
    _locked: set[PodCgroup] = field(default_factory=set)  # they stay without a cpuset, as under a static kubelet
    _opened_for: Machine | None = None
    _intents: tuple[EnforcementTarget, Intents] | None = None
    _weight_problems: tuple[str, ...] = ()
    _kubepods_problems: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.tasks is None and self.hierarchy is not None:
            self.tasks = TaskFinder(self.hierarchy)

    @property
    def verdicts(self) -> Mapping[ContainerCgroup, ContainerVerdict]:
        """The verification result of each running container in the last `apply`; empty if that call failed."""
        return self._last.verdicts

    @property
    def located(self) -> Located:
        """The cgroups and tasks as the last `apply` found them, before its writes."""
        return self._last.located

    def needs_apply(self, target: EnforcementTarget) -> bool:
        """Return whether the desired cgroup state has changed, or a container has started, since the last `apply`."""
        started = self.kubelet is not None and not self.kubelet.listed.keys() <= self._last.containers.keys()
        return started or bool(self._stale) or not target.is_same_as(self._last.target)

    def invalidate_cache(self) -> None:
        """Make the next reconcile iteration check all cgroups again.

        This is needed, for example, when a timed-out write completes, because it may have overwritten newer settings.
        """
        self._last = replace(self._last, target=None)

    def invalidate_pods(self, uids: Collection[str]) -> None:
        """Make the next reconcile iteration check the cgroups of these pods again."""
        self._stale.update(uids)

    def set_demands(self, demands: Demands) -> None:
        """Make the next `apply` divide the pods' CPU limits by these demands."""
        if demands != self.demands:
            self.demands = demands
            self._discard_intents()

    def set_added_cpus(self, added_cpus: AddedCPUs) -> None:
        """Make the next `apply` keep these CPUs in the containers' cpusets."""
        if added_cpus != self.added_cpus:
            self.added_cpus = added_cpus
            self._discard_intents()

    def _discard_intents(self) -> None:
        self._intents = None
        self._last = replace(self._last, target=None, steady=None)

    def pin_container(self, target: EnforcementTarget, container_id: str, key: ContainerCgroup) -> Settings:
        """Write the cpuset of one kubelet container now, without a full enforcement pass, and return its settings.

        Raises CgroupError if the cgroup is missing or has different values afterwards.
        """
        if self.kubelet is None:
            raise CgroupError(str(key), "no source of kubelet pods is configured")
        self.kubelet.listed = {**self.kubelet.listed, container_id: key}
        key = replace(key, instance=container_id)
        with self.kubelet.restrict_to_pod(key.pod):
            reader = self._build_reader(target)
            seen = self.enforcer.observe(key.pod, lambda each: reader.intents.of(each).settings)
            tasks = reader.locate_tasks(seen, {}, (key,) if key in seen.groups else ())
            self._record_unpinned_starts(target, seen.groups, tasks)
            intents, sources, _ = self._adjust_intents(target, seen, tasks, expects_writes=False)
            self._record_inheritance(seen, sources)
            if (plan := pins_of(intents, seen.groups)).pins:
                self.enforcer.apply(plan)
                seen = reader.read(seen.paths)
        if key not in seen.groups:
            raise CgroupGoneError(str(key), "the container has no cgroup")
        if pins_of(
            intents, {each: seen.groups[each] for each in (key, replace(key, inner=True)) if each in seen.groups}
        ).pins:
            raise CgroupError(str(key), "the cgroup does not have the value that was written")
        if intents.of(key).own and key in tasks and tasks[key].place is TaskLocation.SANDBOX:
            raise CgroupError(str(key), "the cgroup contains no tasks (typical of gVisor and Kata)")
        return intents.of(key).settings

    def inherits_shared_pool(self, target: EnforcementTarget, key: ContainerCgroup, qos: QOSClass) -> bool:
        """Return whether a new container needs nothing but the shared pool, and its pod's cgroup already confines it to that.

        Unlike `pin_container`, this reads only the pod's cpuset. The next `apply` visits the container.
        """
        wanted, top = self._get_cached_cgroup_intents(target), self.kubelet.top if self.kubelet is not None else None
        if self.hierarchy is None or top is None or not wanted.needs_only_shared_pool(key):
            return False
        pool = wanted.of(key).settings
        with suppress(CgroupError, CgroupNameError):
            return self.hierarchy.observe(top.pod_cgroup_path(qos, key.pod), pool).effective == pool.cpus
        return False

    def mark_pinned_before_start(self, key: ContainerCgroup) -> None:
        """Record that a container's cpuset was applied before the container started running."""
        self.found_unpinned[key] = False

    def apply(self, target: EnforcementTarget, *, only_changes: bool = False) -> EnforcementResult:
        """Write every cgroup setting that differs from its desired value.

        Raises CgroupError if the cgroup hierarchy cannot be read.

        only_changes: read only the pods that have changed since the last call, if the change cannot affect others. A change of
            the shared pool is written to the others, unless they inherit it.
        """
        first = self._run_pass(target, only_changes=only_changes)
        if first.faults or self._kubepods_problems:
            self.check_kubepods_cpuset()
        paths = self.located.seen.paths
        needs_second = self.inheritance is not None and self.inheritance.check_sources(paths, first.faults)
        self._locked = {key for key in self._locked if key in paths}
        for key, error in first.faults.items():
            if isinstance(key, PodCgroup) and isinstance(error, CpusetLockedError):
                self._locked.add(key)
                needs_second = True
        if not needs_second:
            return first
        self._last = replace(self._last, steady=None)
        second = self._run_pass(target, only_changes=False)
        return replace(
            second,
            written=first.written + second.written,
            drift=tuple(dict.fromkeys(first.drift + second.drift)),
            gap_seconds=first.gap_seconds + second.seconds,
            seconds=first.seconds + second.seconds,
        )

    def _run_pass(self, target: EnforcementTarget, *, only_changes: bool) -> EnforcementResult:
        last = self._last
        stale = self._stale
        containers = self.kubelet.listed if self.kubelet is not None else {}
        running = frozenset(self.running_containers)
        scope = last.select_pods(target, containers, running, stale) if only_changes else None
        self._last = LastPass(located=last.located)  # this remains if the pass fails
        self._stale = set()
        unstarted = self._prepare_parent_cgroups(target)

        steady = last.steady if scope is None and last.steady and target.is_same_as(last.steady.target) else None
        if scope is None:
            read = _PassInput(self._build_reader(target).read_all(steady))
        elif (pool_change := last.find_pool_change(target)) is not None:
            read = self._read_after_pool_change(target, last, scope | {key.pod for key in self._locked}, pool_change)
        else:
            busy = {key.pod for key in (*containers.values(), *running)} | stale
            idle = last.find_idle_pods(target, scope - busy)
            read = _PassInput(self._build_reader(target).read_pods(scope - idle), scope)
        located = read.located if read.scope is None else last.merge_located(read.scope, read.located)
        self._last = LastPass(located=located)

        if steady is not None and read.located == steady.located:
            steady.located = read.located  # identical objects are compared faster
            self.enforcer.mark_converged(steady.settings)
            result, verdicts = EnforcementResult(), steady.verdicts
        else:
            result, verdicts, steady = self._write_and_verify(target, read)
        if inherited := self._find_inherited_affinities(target, read.located.seen, verdicts):
            verdicts = {**verdicts, **inherited}
        if read.scope is not None:
            verdicts = replace_pods(last.verdicts, read.scope, verdicts)
        faults = {**unstarted, **self._restore_hugetlb_limits(target, located), **result.faults}
        self._last = LastPass(
            target=target,
            located=located,
            verdicts=verdicts,
            containers=containers,
            running=running,
            failed=(*faults, *result.starved),
            steady=steady,
        )
        return replace(result, faults={**faults, **self._remove_stale_cgroups(target.state)})

    def _restore_hugetlb_limits(self, target: EnforcementTarget, located: Located) -> Mapping[CgroupKey, AgentError]:
        if self.hierarchy is None or target.released or not target.hugetlb_limits:
            return {}
        faults: dict[CgroupKey, AgentError] = {}
        for uid, group in located.find_pod_cgroups().items():
            for resource, size in target.hugetlb_limits.get(uid, {}).items():
                try:
                    restore_hugetlb_limit(self.hierarchy, group, resource, size)
                except CgroupError as error:
                    faults[PodCgroup(uid)] = error
        return faults

    def _prepare_parent_cgroups(self, target: EnforcementTarget) -> Mapping[CgroupKey, AgentError]:
        """Adapt pinfold's parent cgroup to the target, and start the pins' slices. Return those that did not start."""
        if self._opened_for is not None and self._opened_for is not target.machine:
            self.ensure_parent_cgroup()
        self._opened_for = target.machine
        unstarted: Mapping[CgroupKey, AgentError] = {}
        if self.slices is not None:
            unstarted = self.slices.start(target.state.pods, self._get_cached_cgroup_intents(target))
        self._set_parent_cpu_weight(target)
        return unstarted

    def _read_after_pool_change(
        self, target: EnforcementTarget, last: LastPass, scope: set[str], change: PoolChange
    ) -> _PassInput:
        """Read the pods in `scope` and the unusual ones. The others only need the new pool, unless they inherit it."""
        reader = self._build_reader(target)
        paths = reader.find_all()
        scope = scope | find_pods_to_read(target.state, paths, last.located, last.verdicts)
        unread = {key for key in paths if not isinstance(key, QOSCgroup) and key.pod not in scope}
        inheriting = () if self.inheritance is None else self.inheritance
        change = replace(change, cgroups=[key for key in unread if key not in inheriting])
        return _PassInput(reader.read_found(scope, [key for key in paths if key not in unread]), scope, change)

    def _build_reader(self, target: EnforcementTarget) -> CgroupReader:
        return CgroupReader(
            enforcer=self.enforcer,
            tasks=self.tasks,
            kubelet=self.kubelet,
            slices=self.slices,
            files=self.files,
            pods=target.state.pods,
            running_containers=self.running_containers,
            intents=self._get_cached_cgroup_intents(target),
        )

    def _write_and_verify(
        self, target: EnforcementTarget, read: _PassInput
    ) -> tuple[EnforcementResult, Mapping[ContainerCgroup, ContainerVerdict], SteadyPass | None]:
        """Plan the cgroup writes, perform them and verify the result."""
        snapshot, tasks = read.located
        scope = read.scope
        pool_change = read.pool_change
        self.found_unpinned = {
            key: late
            for key, late in self.found_unpinned.items()
            if (scope is not None and key.pod not in scope) or key in snapshot.groups or key in snapshot.unreadable
        }
        self._record_unpinned_starts(target, snapshot.groups, tasks)
        intents, sources, postponed = self._adjust_intents(target, snapshot, tasks)
        self.postponed = postponed if scope is None else replace_pods(self.postponed, scope, postponed)
        self._record_inheritance(snapshot, sources)
        plan = pins_of(intents, snapshot.groups, pool_change) if snapshot.groups or pool_change else PinPlan()
        pinned = {pin.key for pin in plan.pins if pin.key in snapshot.groups}
        if self.through_runtime:
            plan = plan_quotas_beside_runtime(plan, intents, target.state.pods)
        resizing = in_progress(target.state)
        # A pod that is not being resized may also run already, as after the loss of the state.
        limits = limits_to_check(plan, target.state.pods)
        plan, held = hold_back(plan, limits, self.enforcer.prepare_memory_limits(limits))
        applied = self.enforcer.apply(plan)
        settings = {key: intents.of(key).settings for key in snapshot.groups if key not in pinned}
        self.enforcer.mark_converged(settings, is_complete=scope is None)
        faults: dict[CgroupKey, AgentError] = {**snapshot.unreadable, **applied.failed}
        for limit in held:
            if limit.key.pod not in resizing:  # a resize reports this in its own status
                faults[limit.key] = AgentError(str(limit), hint="raise the limit, or make the workload free memory")
        if failed := {key.pod for key in applied.failed if key not in pinned and not isinstance(key, QOSCgroup)}:
            # pods that were written without being read
            pinned.update(
                key for key in self.located.seen.groups if not isinstance(key, QOSCgroup) and key.pod in failed
            )
            tasks = {**tasks, **{key: each for key, each in self.located.tasks.items() if key.pod in failed}}
        wanted = self._get_cached_cgroup_intents(target)
        changed = pinned.union(key for key in sources if snapshot.groups[key].effective != wanted.of(key).settings.cpus)
        verdicts = self._verify_containers(target, snapshot, tasks, changed, faults)
        steady = None
        if scope is None and not (pinned or faults or resizing or plan.starved or snapshot.drift or postponed):
            steady = SteadyPass(target, Located(snapshot, tasks), settings, verdicts)
        actuation = self._read_resize_progress(resizing, target, {**faults, **{each.key: each for each in held}})
        result = EnforcementResult(
            applied.written, snapshot.drift, faults, plan.starved, applied.gap_seconds, applied.seconds, actuation
        )
        return result, verdicts, steady

    def _adjust_intents(
        self,
        target: EnforcementTarget,
        seen: CgroupSnapshot,
        tasks: Mapping[ContainerCgroup, ContainerTaskLocation],
        *,
        expects_writes: bool = True,
    ) -> tuple[Intents, Mapping[CgroupKey, CgroupKey], Mapping[CgroupKey, Intent]]:
        """Return the settings to write, the ancestors from which cgroups inherit their CPUs, and what is `postponed`."""
        intents = adjust_settings_for_task_locations(self._get_cached_cgroup_intents(target), seen.groups, tasks)
        postponed = (
            {} if self.hierarchy is None else postpone_narrowing(target, intents, seen, self.hierarchy, self.root)
        )
        locked = [key for key in self._locked if key in seen.groups and not seen.groups[key].cpus]
        intents = let_inherit(intents.with_overrides(postponed), locked, target.machine.topology.all)
        if self.inheritance is None:
            return intents, {}, postponed
        sources = self.inheritance.select(target, intents, seen, expects_writes=expects_writes)
        return let_inherit(intents, sources, target.machine.topology.all), sources, postponed

    def _record_inheritance(self, seen: CgroupSnapshot, sources: Mapping[CgroupKey, CgroupKey]) -> None:
        if self.inheritance is not None:
            self.inheritance.record(seen.paths, sources)

    def _verify_containers(
        self,
        target: EnforcementTarget,
        snapshot: CgroupSnapshot,
        tasks: Mapping[ContainerCgroup, ContainerTaskLocation],
        written_cgroups: Collection[CgroupKey],
        faults: Mapping[CgroupKey, AgentError],
    ) -> Mapping[ContainerCgroup, ContainerVerdict]:
        """Re-read the cgroups that were just written, and return for each container whether its allocation is enforced."""
        groups, intents = snapshot.groups, self._get_cached_cgroup_intents(target)
        if written_cgroups:
            reader = self._build_reader(target)
            groups = {key: each for key, each in groups.items() if key not in written_cgroups}
            groups |= reader.read(written_cgroups).groups
            if any(each.place is not TaskLocation.OWN or each.problem for each in tasks.values()):
                tasks = reader.locate_tasks(
                    snapshot, target.state.pods, [key for key in tasks if not is_host_workload(key.pod)]
                )
        errors = dict.fromkeys(self.postponed, POSTPONED) | {key: str(error) for key, error in faults.items()}
        verdicts = {
            key: verify_container(key, each, intents, groups, errors)
            for key, each in tasks.items()
            if key.pod in target.state.pods
        }
        return (
            mark_unenforced_on_released_node(verdicts, compute_cgroup_intents(replace(target, released=False)))
            if target.released
            else mark_lost_allocations(verdicts, target.state, target.machine)
        )

    def _find_inherited_affinities(
        self, target: EnforcementTarget, snapshot: CgroupSnapshot, verdicts: Mapping[ContainerCgroup, ContainerVerdict]
    ) -> Mapping[ContainerCgroup, ContainerVerdict]:
        """Return the applied containers that systemd's own affinity keeps on a part of their exclusive CPUs."""
        manager, allowed = self.affinities.read_thread(1), target.machine.topology.all
        if self.hierarchy is None or allowed <= manager:
            return {}
        with suppress(CgroupError):
            allowed = self.hierarchy.read_effective_cpuset(_MANAGER_CGROUP)[0]
        if allowed <= manager:
            return {}
        found, intents = {}, self._get_cached_cgroup_intents(target)
        for key in (key for key, each in verdicts.items() if each is APPLIED and key in snapshot.paths):
            if may_inherit_manager_affinity(own := intents.of(key).own, manager, allowed):
                with suppress(CgroupError):
                    pids = self.hierarchy.list_pids(snapshot.paths[key])
                    if pids and self.affinities.read_thread(pids[0]) != own:
                        threads = {cpus for pid in pids for cpus in self.affinities.read_threads(pid)}
                        found[key] = verify_inherited_affinity(own, threads, manager, allowed)
        return {key: each for key, each in found.items() if each is not APPLIED}

    def _record_unpinned_starts(
        self,
        target: EnforcementTarget,
        cgroups: Mapping[CgroupKey, Observed],
        tasks: Mapping[ContainerCgroup, ContainerTaskLocation],
    ) -> None:
        intents, reserved = self._get_cached_cgroup_intents(target), target.state.policy.reserved_cpus
        for key, found in tasks.items():
            if key.instance and key not in self.found_unpinned and found.is_managed and key in cgroups:
                if target.released:  # `pinfold release` unpinned the container on purpose
                    self.found_unpinned[key] = False
                elif own := intents.of(key).own:
                    is_confined = intents.of(key).settings.cpus == own  # not while its resize waits for CPUs
                    self.found_unpinned[key] = is_confined and has_inherited_cpuset(key, own, cgroups, reserved)

    def _read_resize_progress(
        self,
        resizing_pod_uids: frozenset[str],
        target: EnforcementTarget,
        failures: Mapping[CgroupKey, AgentError | HeldBack],
    ) -> Actuation:
        """Return which pod resizes have failed, and which pods' cgroups do not have their desired values yet."""
        if not resizing_pod_uids:
            return Actuation()
        differing = {pin.key for pin in self.plan_writes(target, resizing_pod_uids)}
        errors = {key.pod: str(why) for key, why in failures.items() if not isinstance(key, QOSCgroup)}
        unsettled = {key.pod for key in differing if not isinstance(key, QOSCgroup)}
        return Actuation({uid: why for uid, why in errors.items() if uid in resizing_pod_uids}, frozenset(unsettled))

    def prepare_exec_cgroup(
        self, target: EnforcementTarget, key: ContainerCgroup, process: Process | None = None
    ) -> tuple[Settings, tuple[Path, ...]]:
        """Create a container's cgroup for `pinfold exec`, and apply the container's allocation to it.

        Return the applied settings and the cgroup directories that the process must join.

        process: the process that will run in the cgroup.
        Raises CgroupError, TaskError.
        """
        assert self.exec_cgroups is not None
        intents = self._get_cached_cgroup_intents(target)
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
        self._weight_problems = ()
        if self.exec_cgroups is not None and target.allocatable_cpu_millis is not None:
            try:
                self.exec_cgroups.set_parent_cpu_weight(target.allocatable_cpu_millis)
            except CgroupError as error:
                message = f"cannot set the CPU weight of the pods' parent cgroup: {error}"
                self._weight_problems = (Problem(message, remedy=error.hint),)

    def running_exec_containers(self, uid: str) -> tuple[str, ...]:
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

    def find_running_containers(self, uid: str) -> tuple[str, ...]:
        """Return the names of a pod's running containers.

        If the pod's cgroup under kubepods has tasks, the result includes an empty string, which stands for the whole pod.
        Raises CgroupError.
        """
        containers = self.running_exec_containers(uid)
        top = self.kubelet.top if self.kubelet is not None else None
        in_kubepods = self.hierarchy is not None and (
            self._still_has_tasks(self.hierarchy, uid)
            or bool(list_pod_pids(self.hierarchy, uid, self.kubelet_root, top))
        )
        return (*containers, "") if in_kubepods else containers

    def _still_has_tasks(self, hierarchy: Hierarchy, uid: str) -> bool:
        """Check a container of the last pass. One read proves that a pod is still terminating, without a walk of its cgroups."""
        seen, tasks = self.located
        with suppress(CgroupError):
            known = (key for key in tasks if key.pod == uid and key.instance and key in seen.paths)
            return any(hierarchy.has_own_tasks(seen.paths[key]) for key in known)
        return False

    def ensure_parent_cgroup(self) -> None:
        """Create pinfold's parent cgroup, or extend it to the machine's current CPUs. Raises CgroupError."""
        if self.exec_cgroups is not None:
            self.exec_cgroups.ensure_parent_cgroup()

    def parent_cpuset_error(self, cpus: CPUSet) -> AgentError | None:
        """Return an error if a parent cgroup's cpuset lacks any of the given CPUs. Raises CgroupError."""
        return self.exec_cgroups.check_parent_cpuset(cpus) if self.exec_cgroups is not None else None

    def check_kubepods_cpuset(self) -> CPUSet:
        """Return the online CPUs that kubepods lacks on cgroup v2, and list them in `problems`."""
        missing = CPUSet()
        if self.hierarchy is not None and self.hierarchy.version == 2 and self.kubelet and self.kubelet.top:
            with suppress(CgroupError):
                if configured := self.hierarchy.observe(self.kubelet.top.path, Settings()).cpus:
                    missing = self.hierarchy.read_effective_cpuset(PurePosixPath())[0] - configured
        text = advise(
            f"pods cannot use CPUs {missing}, which the kubepods cgroup lacks", "restart the kubelet to add them"
        )
        self._kubepods_problems = (text,) if missing else ()
        return missing

    def plan_writes(self, target: EnforcementTarget, uids: Collection[str] | None = None) -> tuple[Pin, ...]:
        """Dry-run `apply`, for these pods or for all, and return the planned cgroup writes. Raises CgroupError."""
        reader = self._build_reader(target)
        seen, tasks = reader.read_all() if uids is None else reader.read_pods(uids)
        intents, _, _ = self._adjust_intents(target, seen, tasks)
        return pins_of(intents, seen.groups).pins

    def problems(self) -> tuple[str, ...]:
        """Return a message for each problem that prevents pinning or could revert it."""
        remedy = "to let pinfold pin them, see `pinfold docs migration`"
        observing = (
            (Problem(describe_observe_only_mode(self.observe_reason), remedy=remedy),) if self.observe_reason else ()
        )
        conflict = (found,) if (found := self.conflicting_manager()) else ()
        units = self.units.list_warnings() if self.units is not None else ()
        return (*observing, *conflict, *units, *self._weight_problems, *self._kubepods_problems)

    def set_kubelet_containers(self, containers: Instances) -> None:
        """Record which kubelet-managed containers are running. `containers` is keyed by container ID."""
        if self.kubelet is not None:
            self.kubelet.listed = containers

    def read_pod_name(self, uid: str) -> str:
        """Return the "namespace/name" that `pinfold exec` stored on a pod's cgroup; empty if there is none."""
        return self.exec_cgroups.read_pod_label(uid) if self.exec_cgroups is not None else ""

    def _get_cached_cgroup_intents(self, target: EnforcementTarget) -> Intents:
        if self._intents is None or not target.is_same_as(self._intents[0]):
            self._intents = target, compute_cgroup_intents(target, self.demands, self.added_cpus)
        return self._intents[1]

    def _remove_stale_cgroups(self, state: State) -> Mapping[CgroupKey, AgentError]:
        """Remove the empty cgroups of pods that are no longer in the state."""
        faults: dict[CgroupKey, AgentError] = dict(
            self.slices.remove_unused_slices(state.pods) if self.slices is not None else {}
        )
        if self.exec_cgroups is None:
            return faults
        for key in self.exec_cgroups.find():
            if isinstance(key, PodCgroup) and key.pod not in state.pods:
                try:
                    self.exec_cgroups.remove(key)
                except CgroupError as error:
                    faults[key] = error
        return faults
