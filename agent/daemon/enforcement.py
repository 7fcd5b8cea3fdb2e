"""Applies the state to the cgroups, and creates cgroups for `pinfold exec`."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

from agent.errors import AgentError
from agent.model.cpuset import CPUSet, node_mask
from agent.model.machine import Machine
from agent.model.state import State
from agent.node.cgroups.enforcer import Enforcer
from agent.node.cgroups.errors import CgroupError, CgroupGoneError
from agent.node.cgroups.exec import ExecCgroups
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.kubepods import Instances, KubeletCgroups, pod_processes
from agent.node.cgroups.units import UnitWriter
from agent.node.machine.processes import Process
from agent.policy.cgroups.drift import Drift
from agent.policy.cgroups.intents import CgroupOptions, Intents, released
from agent.policy.cgroups.late import was_never_pinned
from agent.policy.cgroups.names import CgroupKey, CgroupNameError, ContainerCgroup, PodCgroup, QOSCgroup
from agent.policy.cgroups.pins import HeldBack, Pin, PinPlan, hold_back, limits_to_check, pins_of
from agent.policy.cgroups.settings import Observed, Settings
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

    def same_as(self, other: Target | None) -> bool:
        """Compare in constant time: an unchanged state or machine is the same object."""
        return (
            other is not None
            and self.state is other.state
            and self.machine is other.machine
            and (self.released, self.strict_pod_quota) == (other.released, other.strict_pod_quota)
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


@dataclass(slots=True, kw_only=True)
class Enforcement:
    """Reads and writes cgroups through one backend. Only the loop calls it."""

    enforcer: Enforcer
    exec_cgroups: ExecCgroups | None = None  # only with backend `cgroup`
    hierarchy: Hierarchy | None = None  # None with backend `none`
    kubelet: KubeletCgroups | None = None  # the cgroups of a kubelet's pods, if a source lists such pods
    kubelet_root: str = "/"  # the kubelet's `cgroupRoot`
    units: UnitWriter | None = None  # writes the cgroups that systemd manages, if any
    observe_reason: str = ""  # why nothing is written although the state has grants
    conflicting_manager: Callable[[], str] = lambda: ""  # describes another manager that has started to pin here
    # for each exclusive container of a kubelet's pod: whether it was first seen unpinned, and may have run so
    found_unpinned: dict[ContainerCgroup, bool] = field(default_factory=dict)
    _applied: Target | None = None  # by the last `apply`
    _opened_for: Machine | None = None
    _intents: tuple[Target, Intents] | None = None
    _pinned: frozenset[str] = frozenset()  # ids of the kubelet's containers that the last `apply` knew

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
        intents, key = self._intents_of(target), replace(key, instance=container_id)
        with self.kubelet.only(key.pod):
            seen = self.enforcer.observe(key.pod).groups
            self._note_unpinned(target, seen)
            if (plan := pins_of(intents, seen)).pins:
                self.enforcer.apply(plan)
                seen = self.enforcer.observe(key.pod).groups
        if key not in seen:
            raise CgroupGoneError(str(key), "the container has no cgroup")
        if any(pin.key == key for pin in pins_of(intents, {key: seen[key]}).pins):
            raise CgroupError(str(key), "its cgroup has a different value than the one written")
        return intents.of(key).settings

    def pinned_in_time(self, key: ContainerCgroup) -> None:
        """Record that `pin` has completed before the container's first instruction."""
        self.found_unpinned[key] = False

    def apply(self, target: Target) -> Enforced:
        """Write the settings that differ from the target. Raises CgroupError if the hierarchy itself cannot be read."""
        state, self._applied = target.state, None
        if self._opened_for is not None and self._opened_for is not target.machine:
            self.open()
        self._opened_for = target.machine
        known = frozenset(self.kubelet.listed) if self.kubelet is not None else frozenset()
        seen = self.enforcer.observe()
        self._pinned = known
        self.found_unpinned = {
            key: late for key, late in self.found_unpinned.items() if key in seen.groups or key in seen.unreadable
        }
        self._note_unpinned(target, seen.groups)
        plan = pins_of(self._intents_of(target), seen.groups) if seen.groups else PinPlan()
        pinned = {pin.key for pin in plan.pins}
        resizing = in_progress(state)
        limits = limits_to_check(plan, resizing)
        plan, held = hold_back(plan, limits, self.enforcer.memory_usage(limits))
        applied = self.enforcer.apply(plan)
        self.enforcer.settle(
            {key: self._intents_of(target).of(key).settings for key in seen.groups if key not in pinned}
        )
        faults: dict[CgroupKey, AgentError] = {**seen.unreadable, **applied.failed}
        faults.update(self._sweep(state))
        actuation = self._actuation(resizing, target, {**faults, **{each.key: each for each in held}})
        self._applied = target
        return Enforced(
            applied.written, seen.drift, faults, plan.starved, applied.gap_seconds, applied.seconds, actuation
        )

    def _note_unpinned(self, target: Target, groups: Mapping[CgroupKey, Observed]) -> None:
        intents, reserved = self._intents_of(target), target.state.policy.reserved_cpus
        for key in groups:
            if isinstance(key, ContainerCgroup) and key.instance and key not in self.found_unpinned:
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
        return wanted, groups

    def running(self, uid: str) -> tuple[str, ...]:
        """Return the names of a pod's containers that have tasks; none with backend `none`."""
        if self.exec_cgroups is None:
            return ()
        try:
            return self.exec_cgroups.running(uid)
        except CgroupNameError:
            return ()  # a UID that is not a valid cgroup name, from a manifest

    def alive(self, uid: str) -> tuple[str, ...]:
        """Return `running`, plus "" if the pod's cgroup under kubepods has tasks. Raises CgroupError."""
        here = self.running(uid)
        beside = self.hierarchy is not None and bool(pod_processes(self.hierarchy, uid, self.kubelet_root))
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
        return pins_of(self._intents_of(target), self.enforcer.observe().groups).pins

    def problems(self) -> tuple[str, ...]:
        """Return why grants are not applied or may be overwritten, one sentence each."""
        observing = (f"only observing, no pod is pinned: {self.observe_reason}",) if self.observe_reason else ()
        conflict = (found,) if (found := self.conflicting_manager()) else ()
        return (*observing, *conflict, *(self.units.problems() if self.units is not None else ()))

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
        faults: dict[CgroupKey, AgentError] = {}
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
    options = CgroupOptions(
        frozenset(uid for uid, record in state.pods.items() if not admitted_by_kubelet(record.source)),
        target.strict_pod_quota,
        os.sysconf("SC_PAGE_SIZE"),
        machine.topology.all,
        machine.numa_mask,
        state.policy.reserved_cpus,
    )
    if target.released:
        return released(state.grants, pods, options, machine.topology.all, node_mask(machine.numa_memory))
    return Intents(state.grants, pods, options)
