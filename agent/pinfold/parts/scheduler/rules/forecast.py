"""Predicts a node's free resources: its agent's last report, plus the pod events that the report does not reflect yet.

Every admission and release is the agent's own decision (rebuilt_state.py). This module only enumerates the orders of the events.
The agent admits pods in the order of their bindings, but can release a pod earlier or later than the watch shows: one pass
releases before it admits, and a release waits for the pod's containers. A pod with devices is admitted only when the kubelet has
reported them, so later pods can overtake it. A new pod must fit in all of these orders.

In scope `container`, more room can move a pod's first container to the NUMA node that its second one needs. The orders cover
terminating pods, but not a pod that ends without notice just after the binding.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import cached_property
from math import inf

from pinfold.model.cpuset import node_mask, union
from pinfold.model.device_counts import CountedDevices, count_by_nodes
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.resource_claims import is_driver_name
from pinfold.model.state import PodProblem, PodRecord, nodes_of
from pinfold.occupancy.annotations.admission_inputs import AdmissionInputs
from pinfold.occupancy.annotations.allocation_details import AllocationDetails
from pinfold.occupancy.annotations.allocations import WAITING, Allocation
from pinfold.parts.scheduler.rules.rebuilt_state import RebuiltState
from pinfold.parts.scheduler.rules.room import (
    NO_DEVICES,
    NO_NUMA_NODE,
    SEE_FIT,
    SPLIT_WASTE,
    NUMARoom,
    Verdict,
    find_free_cpus,
)
from pinfold.parts.scheduler.rules.shapes import Needs, Shape, find_needs
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.rejection import TopologyAffinityError
from pinfold.reconcile.devices.assigned import requested_tokens
from pinfold.reconcile.tokens.device_choice import Prediction, list_device_requests

_NEEDS_REPORT = "pinfold: the node's next report is needed"
AWAITS_REPORT = f"{_NEEDS_REPORT} (wait until its pods have been resized or replaced)"
AWAITS_CLAIMS = f"{_NEEDS_REPORT}, because the CPUs of a pod with resource claims cannot be foreseen (wait)"
PREEMPTING = "pinfold: the room is kept for a preempting pod (wait)"
_NEW = "new"  # the UID of the pod to place
_MAX_ORDERS = 32
_MAX_PERMUTED = 3  # if more pods end, only the first of them is varied


@dataclass(frozen=True, slots=True)
class Report:
    """What an agent has published."""

    inputs: AdmissionInputs
    allocations: Mapping[str, Allocation] | None  # by UID; None if the agent publishes only totals
    needs_key: str
    details: AllocationDetails | None = None  # None if they are too large, or the agent publishes only totals

    def needs_of(self, shape: Shape) -> Needs | None:
        """Return what a shape needs on this node; None if it gets no allocation."""
        if self.needs_key not in shape.needs:
            shape.needs[self.needs_key] = find_needs(self.inputs.managers, shape)
        return shape.needs[self.needs_key]

    @property
    def uids(self) -> set[str]:
        """The pods that hold or await an allocation, or hold a device."""
        return {*(self.allocations or ()), *(self.details.devices if self.details else ())}


class Stage(Enum):
    """How far a pod has come on its node."""

    ASSUMED = auto()  # the watch has not shown its binding yet
    BOUND = auto()
    TERMINATING = auto()
    DELETED = auto()  # by force, so its containers may still run
    ENDED = auto()
    RELEASED = auto()  # a report has listed it, and a later one has not


class Change(Enum):
    """What has happened to a pod a moment ago, and may be missing from the report."""

    NONE = auto()
    BOUND = auto()
    RESIZED = auto()


@dataclass(frozen=True, slots=True)
class WatchedPod:
    """A pod that is bound to the node, or was until recently. It is Guaranteed, or has devices."""

    shape: Shape
    bound: int  # the position of its binding among all bindings
    stage: Stage = Stage.BOUND
    change: Change = Change.NONE
    expires: float = inf  # when `change` ends, and when it is forgotten if it is not listed

    @property
    def is_listed(self) -> bool:
        """Whether the watch will show its end."""
        return self.stage in (Stage.BOUND, Stage.TERMINATING)

    @property
    def is_ending(self) -> bool:
        """Whether it is being deleted, and may still run."""
        return self.stage in (Stage.TERMINATING, Stage.DELETED)


class Forecast:
    """The possible states of one node. It does not change."""

    def __init__(self, report: Report, pods: Mapping[str, WatchedPod]) -> None:
        self._report, self._inputs, self._held = report, report.inputs, report.allocations or {}
        self._pods = pods = {
            uid: each
            for uid, each in pods.items()
            if each.stage is not Stage.RELEASED
            and (uid in self._held or report.needs_of(each.shape) or (report.details and self._has_devices(each.shape)))
        }
        self._new = self._guess_new_pods() if report.allocations is None else self._find_new_pods()
        self._ended = [uid for uid, each in pods.items() if each.stage is Stage.ENDED]
        self._ending = [uid for uid, each in pods.items() if each.is_ending]
        if self._new or self._ended or self._ending:
            self._room = NUMARoom(self._inputs.managers, self._current[0].free, self._current[0].inventory)
        else:  # most nodes are only estimated, and need no rebuilt state
            self._room = NUMARoom(self._inputs.managers, self._inputs.free, self._inputs.devices)
        self.room = self._room.amounts  # by NUMA node, in one of the states
        self.estimate = self._room.estimate

    @property
    def has_ending_pods(self) -> bool:
        return bool(self._ending)

    def is_ending(self, uids: Iterable[str]) -> bool:
        """Return whether one of these pods is being deleted, and may still run."""
        return any(uid in self._ending for uid in uids)

    @cached_property
    def awaits_report(self) -> bool:
        """Whether nothing can be predicted until the agent reports again."""
        resized = ((uid, each) for uid, each in self._pods.items() if each.change is Change.RESIZED)
        return self._awaits_claims or not self._replayed or any(self._has_grown(uid, each) for uid, each in resized)

    @cached_property
    def _awaits_claims(self) -> bool:
        """Whether the agent may be placing a pod beside claimed devices, which the extender does not know."""
        placing = list(self._new)
        if self._ended or self._ending:
            for uid, held in self._held.items():
                if uid in self._pods and (held.is_unplaced or held.resize == WAITING):
                    placing.append(uid)
        return any(self._follows_claims(self._pods[uid].shape) for uid in placing)

    def _follows_claims(self, shape: Shape) -> bool:
        has_claimable = shape.has_claims and any(map(is_driver_name, self._inputs.devices.allocatable))
        return has_claimable and self._report.needs_of(shape) is not None

    def _has_devices(self, shape: Shape) -> bool:
        return bool(list_device_requests(shape.pod, self._inputs.devices))

    def _has_grown(self, uid: str, pod: WatchedPod) -> bool:
        """Return whether the pod has grown, and the report shows neither its new allocation nor why it has none."""
        held, needs = self._held.get(uid), self._report.needs_of(pod.shape)
        if needs is None or self._report.allocations is None:
            return False
        if held is None:  # it may have been admitted at its old size
            return pod.is_listed
        if self._report.details and (record := self._report.details.waiting.get(uid)):
            known = find_needs(self._inputs.managers, Shape(record.resize.desired or record.pod))
            return known is None or known.total != needs.total
        if held.resize or held.is_unplaced:
            return False
        memory = sum(block.size for block in held.memory if block.type == MEMORY)
        return needs.total.cpus > len(held.cpus) or needs.total.memory > memory

    def _guess_new_pods(self) -> list[str]:
        """Return the newest bindings whose CPUs are missing from the report's totals."""
        managers = self._inputs.managers
        if managers.cpu is None or not any(each.change is Change.BOUND for each in self._pods.values()):
            return []
        cpus = {
            uid: needs.total.cpus
            for uid, each in sorted(self._pods.items(), key=lambda item: -item[1].bound)
            if (needs := self._report.needs_of(each.shape)) is not None
        }
        held = len(managers.cpu.allocatable - managers.cpu.unallocated_cpus(self._inputs.free.cpu))
        missing, found = sum(cpus.values()) - held, []
        for uid, count in cpus.items():
            if missing > 0 and self._pods[uid].change is Change.BOUND:
                found.append(uid)
                missing -= count
        return found

    def _find_new_pods(self) -> list[str]:
        """Return the pods that the report lacks, except those that have come and gone before one that it has."""
        pods, devices = self._pods, self._report.details.devices if self._report.details else {}
        newest = max((each.bound for uid, each in pods.items() if uid in self._held), default=0)
        return [
            uid
            for uid, each in pods.items()
            if uid not in self._held
            and (uid not in devices or self._report.needs_of(each.shape))
            and (each.stage is not Stage.ENDED or each.bound > newest)
        ]

    def _pod(self, uid: str) -> Pod:
        return _named(self._pods[uid].shape, uid)

    @cached_property
    def _start(self) -> RebuiltState:
        return RebuiltState.of(self._inputs, self._held, self._report.details or self._infer_details())

    def _infer_details(self) -> AllocationDetails:
        """Return what follows from the watch if the agent publishes no details. A pod's devices are beside its CPUs."""
        inventory, masks = self._inputs.devices, self._inputs.managers.machine.topology.numa_masks
        used = {
            name: count_by_nodes(every) - count_by_nodes(inventory.free[name])
            for name, every in inventory.allocatable.items()
        }
        devices: dict[str, dict[str, dict[str, CountedDevices]]] = {}
        waiting = {}
        for uid in (uid for uid in self._held if uid in self._pods):
            if self._held[uid].is_unplaced:
                waiting[uid] = PodRecord(self._pod(uid), unplaced=PodProblem("", ""))
                continue
            nodes = node_mask(node for node, mask in masks.items() if mask & self._held[uid].cpus.mask)
            for container, resource, amount, _ in list_device_requests(self._pods[uid].shape.pod, inventory):
                if used[resource][nodes] >= amount:
                    used[resource][nodes] -= amount
                    devices.setdefault(uid, {}).setdefault(container, {})[resource] = CountedDevices({nodes: amount})
        return AllocationDetails(devices, waiting=waiting)

    @cached_property
    def _knows_releases(self) -> bool:
        """Whether the report shows what a pod frees, and who takes it."""
        return self._report.allocations is not None and (
            self._report.details is not None or not any(each.resize == WAITING for each in self._held.values())
        )

    @cached_property
    def _replayed(self) -> list[RebuiltState]:
        """The outcome of every order in which the agent may handle the events; none if there are too many."""
        bindings = sorted(self._new, key=lambda uid: self._pods[uid].bound)
        while bindings and bindings[-1] in self._ended:  # it has left no trace
            bindings.pop()
        found = self._replay(bindings, is_late=False)
        if found and any(self._has_devices(self._pods[uid].shape) for uid in bindings):
            late = self._replay(bindings, is_late=True)
            found = _distinct([*found, *late]) if late else []
        ending = [self._pod(uid) for uid in self._ending]
        return [each.terminate([pod for pod in ending if pod.uid in self._held]) for each in found]

    def _replay(self, bindings: Sequence[str], *, is_late: bool) -> list[RebuiltState]:
        ended = [uid for uid in self._ended if self._start.has(uid) and uid not in bindings]
        paths = [(self._start, tuple(ended))]  # each with the releases that are still to come
        for uid in bindings:
            for gone in ended:
                paths += [
                    (after, tuple(each for each in rest if each != gone))
                    for rebuilt, rest in paths
                    if gone in rest
                    for after in self._release(rebuilt, [gone])
                ]
                if len(paths := _distinct(paths)) > _MAX_ORDERS:
                    return []
            pod, own = self._pod(uid), (uid,) if uid in self._ended else ()
            paths = [(after, rest + own) for rebuilt, rest in paths for after in rebuilt.bind(pod, is_late=is_late)]
            ended += own
            if len(paths) > _MAX_ORDERS:
                return []
        return _distinct([*self._release(rebuilt, rest) for rebuilt, rest in paths])

    def _release(self, rebuilt: RebuiltState, uids: Sequence[str]) -> list[RebuiltState]:
        """Return the states after these pods have ended. Their order matters only if a pod waits for room."""
        if not uids or not self._knows_releases:
            return [rebuilt]
        found = [rebuilt.release(uids)]
        if len(uids) > 1 and rebuilt.has_waiting_pods:
            for uid in uids:
                first, rest = rebuilt.release([uid]), [each for each in uids if each != uid]
                found += self._release(first, rest) if len(uids) <= _MAX_PERMUTED else [first.release(rest)]
        return _distinct(found)

    @cached_property
    def _current(self) -> list[RebuiltState]:
        return _distinct([each.catch_up() for each in self._replayed]) or [self._start]

    @cached_property
    def _eventual(self) -> list[RebuiltState]:
        """The states after the terminating pods have ended."""
        return _distinct([*self._release(each, self._ending) for each in self._current])

    @cached_property
    def _possible(self) -> list[RebuiltState]:
        """The states in which a new pod may arrive. A waiting pod can leave less room after one release than after all."""
        waiting = (each for each in self._current if each.has_waiting_pods and len(self._ending) > 1)
        between = (*self._release(each, [uid]) for each in waiting for uid in self._ending)
        return _distinct([*self._current, *between, *self._eventual])

    def check(self, shape: Shape, preemptors: Sequence[Shape] = ()) -> Verdict:
        """Run the agent's admission for a new pod. It must fit now, and also if the terminating pods end before it arrives.

        preemptors: the pods that will take the room of the terminating pods, and take precedence.
        """
        if self._awaits_claims or (self._follows_claims(shape) and any(each.late for each in self._replayed)):
            return Verdict(AWAITS_CLAIMS)
        if self.awaits_report:
            return Verdict(AWAITS_REPORT)
        pod = _named(shape, _NEW)
        results = [each.predict(pod) for each in self._possible]
        for rebuilt, result in zip(self._possible, results, strict=True):
            if not result.verdict.admitted:
                remedy = rebuilt.advise(pod, result)
                return Verdict(f"pinfold: {remedy}" if remedy else _describe_rejection(result))
        if not self._has_devices(shape) and any(_displaces(pod, each) for each in self._replayed if each.late):
            return Verdict(AWAITS_REPORT)
        if requested_tokens(pod) and self._may_have_outdated_tokens(pod, results[0]):
            return Verdict(AWAITS_REPORT)
        if preemptors:
            expected = min(_add_fitting(each, preemptors)[1] for each in self._eventual)
            beside = (*self._release(each, self._ending) for now in self._current for each in now.bind(pod))
            if any(_add_fitting(each, preemptors)[1] < expected for each in beside):
                return Verdict(PREEMPTING)
        return Verdict("", self._measure_waste(results[0]))

    def _may_have_outdated_tokens(self, pod: Pod, found: Prediction) -> bool:
        """Return whether the kubelet may lack the tokens of CPUs that were just freed, or count CPUs that were just taken."""
        if any(uid in self._held for uid in self._ended) and not self._start.predict(pod).verdict.admitted:
            return True
        topology, cpus = self._inputs.managers.machine.topology, found.verdict.grants.cpu
        taken = union(cpus.held_by(uid) for uid in self._new if not requested_tokens(self._pods[uid].shape.pod))
        own = numa_nodes_of(topology, cpus.held_by(_NEW)) or 0
        return bool((numa_nodes_of(topology, taken) or 0) & max((own & -own) - 1, 0))  # it prefers the lowest ID

    def fits_without(self, victims: Iterable[str], shape: Shape, preemptors: Sequence[Shape] = ()) -> bool:
        """Return whether a pod is certain to fit once these pods and the terminating ones have ended."""
        if self.awaits_report:
            return False
        pod, uids = _named(shape, _NEW), dict.fromkeys((*self._ending, *victims))
        return all(
            _add_fitting(after, preemptors)[0].predict(pod).is_certain
            for each in self._current
            for after in self._release(_terminating(each, uids), [uid for uid in uids if each.has(uid)])
        )

    def _measure_waste(self, found: Prediction) -> int:
        """Return the CPUs that are left on the pod's NUMA nodes once the terminating pods have ended.

        A second NUMA node, a misaligned device or a fit that depends on the kubelet's choice of devices counts for more.
        """
        managers, grants = self._inputs.managers, found.verdict.grants
        masks, cpus = managers.machine.topology.numa_masks, grants.cpu.held_by(_NEW)
        nodes = node_mask(node for node, mask in masks.items() if mask & cpus.mask)
        nodes |= nodes_of(charged_blocks(grants.memory, _NEW))
        free = find_free_cpus(managers, self._eventual[0].free) - cpus
        left = sum((free.mask & mask).bit_count() for node, mask in masks.items() if nodes >> node & 1)
        flaws = max(nodes.bit_count() - 1, 0) + bool(found.misaligned) + (not found.is_certain)
        return left + SPLIT_WASTE * flaws


def _distinct[T](values: Sequence[T]) -> list[T]:
    return [each for index, each in enumerate(values) if each not in values[:index]]


def _named(shape: Shape, uid: str) -> Pod:
    return replace(shape.pod, uid=uid, name=uid)


def _terminating(rebuilt: RebuiltState, uids: Collection[str]) -> RebuiltState:
    return rebuilt.terminate([each.pod for uid, each in rebuilt.state.pods.items() if uid in uids])


def _displaces(pod: Pod, rebuilt: RebuiltState) -> bool:
    """Return whether a pod that overtakes the late pods would leave itself or one of them unplaced."""
    return any(each.catch_up().unplaced - rebuilt.catch_up().unplaced for each in rebuilt.bind(pod))


def _add_fitting(rebuilt: RebuiltState, shapes: Sequence[Shape]) -> tuple[RebuiltState, int]:
    """Bind each of these pods that is certain to fit. Return the resulting state, and the number of those pods."""
    count = 0
    for shape in shapes:
        if rebuilt.predict(pod := _named(shape, f"{_NEW}-{count}")).is_certain:
            rebuilt, count = rebuilt.bind(pod)[0], count + 1
    return rebuilt, count


def _describe_rejection(found: Prediction) -> str:
    if found.is_rejected_by_kubelet:
        return NO_DEVICES
    reason = found.verdict.reason
    return NO_NUMA_NODE if reason == TopologyAffinityError.reason else f"pinfold: {reason} {SEE_FIT}"
