"""Predicts a node's free resources: its agent's last report, plus the pod events that the report does not reflect yet.

The agent takes the lowest NUMA node that fits, so the order of events matters. It admits pods in the order of their bindings,
but can release a pod earlier or later than the watch shows: one pass releases before it admits, and a release waits for the
pod's containers. A new pod must therefore fit however the releases fall between the bindings.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import NamedTuple, TypeVar

from agent.fleet.admission_inputs import ISOLATED_UID, AdmissionInputs
from agent.fleet.allocations import WAITING, Allocation
from agent.fleet.shapes import Amount, Needs, Shape, find_needs
from agent.model.cpuset import CPUSet, node_mask
from agent.model.device_counts import CountedDevices, combine_devices, count_by_nodes
from agent.model.pod import MEMORY
from agent.model.state import Epoch, Grants, State, nodes_of
from agent.policy.admission.pod import admit_pod
from agent.policy.grants import remove
from agent.policy.memorymanager.tables import charged_blocks
from agent.policy.reconcile.device_choice import DeviceInventory, Prediction, predict_admission
from agent.policy.refusal import TopologyAffinityError
from agent.policy.topologymanager.options import TopologyPolicyName

# The scheduler groups nodes by their reason in the pod's Event, so a reason names nothing that differs between nodes.
NO_CPUS = "pinfold: too few free exclusive CPUs"
NO_NUMA_NODE = "pinfold: no NUMA node has enough room"
AWAITS_REPORT = "pinfold: the node's next report is needed"
PREEMPTING = "pinfold: the room is kept for a preempting pod"
_EPOCH = Epoch(0, "0" * 16)  # a placeholder: State requires an epoch, but admission ignores it
_NEW = "new"  # the UID of the pod to place
_MAX_ORDERS = 32
_T = TypeVar("_T")
_SPLIT_WASTE = 10_000  # more than the CPUs of any NUMA node


@dataclass(frozen=True, slots=True)
class Report:
    """What an agent has published."""

    inputs: AdmissionInputs
    allocations: Mapping[str, Allocation] | None  # by UID; None if the agent publishes only totals
    needs_key: str

    def needs_of(self, shape: Shape) -> Needs | None:
        """Return what a shape needs on this node; None if it gets no allocation."""
        if self.needs_key not in shape.needs:
            shape.needs[self.needs_key] = find_needs(self.inputs.managers, shape)
        return shape.needs[self.needs_key]


@dataclass(frozen=True, slots=True)
class BoundPod:
    """A Guaranteed pod that is bound to the node, or was until recently."""

    shape: Shape
    bound: int  # the position of its binding among all events
    ended: int = 0  # the position of the event that ended it; 0 while it may run
    is_terminating: bool = False
    is_released: bool = False  # a report has listed it, and a later one has not
    is_new: bool = False  # it was bound a moment ago
    is_resized: bool = False  # its spec changed a moment ago
    is_listed: bool = True  # False before the watch shows its binding, and after its end or deletion
    expires: float = inf  # when `is_new` and `is_resized` end, and when it is forgotten if it is not listed


class Verdict(NamedTuple):
    """Whether a node can pin a pod."""

    reason: str = ""  # why not; "" if it can
    waste: int | None = None  # lower is better; None if the pod gets no allocation


@dataclass(frozen=True, slots=True)
class _Outcome:
    """One possible state of the node."""

    grants: Grants
    devices: DeviceInventory
    unplaced: tuple[str, ...]  # in the order of their retries


class Forecast:
    """The possible states of one node. It does not change."""

    def __init__(self, report: Report, pods: Mapping[str, BoundPod]) -> None:
        self._inputs, self._held, self._needs_of = report.inputs, report.allocations or {}, report.needs_of
        pods = {uid: each for uid, each in pods.items() if uid in self._held or report.needs_of(each.shape)}
        self._pods = pods = {uid: each for uid, each in pods.items() if not each.is_released}
        # What a release frees is unknown without allocations, and a waiting resize takes it first.
        self._shares_freed_room = report.allocations is not None and not any(
            each.resize == WAITING for each in self._held.values()
        )
        unplaced = tuple(uid for uid, each in self._held.items() if each.is_unplaced and uid in pods)
        start = _Outcome(self._inputs.free, self._inputs.devices, unplaced)
        outcomes = self._replay(start, self._guess_new_pods() if report.allocations is None else self._find_new_pods())
        self._awaits_report = not outcomes or any(
            each.is_resized and self._has_grown(uid, each) for uid, each in pods.items()
        )
        self._current = outcomes or [start]
        ending = [uid for uid, each in pods.items() if each.is_terminating and not each.ended]
        self._eventual = [self._release_all(each, ending) for each in self._current]
        self.room = self._measure(self._current[0].grants)  # by NUMA node, in one of the states

    def _has_grown(self, uid: str, pod: BoundPod) -> bool:
        """Return whether the pod has grown, and the report shows neither its new allocation nor why it has none."""
        held, needs = self._held.get(uid), self._needs_of(pod.shape)
        if held is None or needs is None or held.resize or held.is_unplaced:
            return False
        memory = sum(block.size for block in held.memory if block.type == MEMORY)
        return needs.total.cpus > len(held.cpus) or needs.total.memory > memory

    def _guess_new_pods(self) -> list[str]:
        """Return the newest bindings whose CPUs are missing from the report's totals."""
        managers = self._inputs.managers
        if managers.cpu is None or not any(each.is_new for each in self._pods.values()):
            return []
        cpus = {
            uid: needs.total.cpus
            for uid, each in sorted(self._pods.items(), key=lambda item: -item[1].bound)
            if (needs := self._needs_of(each.shape)) is not None
        }
        held = len(managers.cpu.allocatable - managers.cpu.unallocated_cpus(self._inputs.free.cpu))
        missing, found = sum(cpus.values()) - held, []
        for uid, count in cpus.items():
            if missing > 0 and self._pods[uid].is_new:
                found.append(uid)
                missing -= count
        return found

    def _find_new_pods(self) -> list[str]:
        """Return the pods that the report lacks, except those that have come and gone before one that it has."""
        pods = self._pods
        newest = max((each.bound for uid, each in pods.items() if uid in self._held), default=0)
        return [uid for uid, each in pods.items() if uid not in self._held and (not each.ended or each.bound > newest)]

    def _replay(self, start: _Outcome, new: Sequence[str]) -> list[_Outcome]:
        """Return the outcome of every order in which the agent may handle the events; none if there are too many."""
        bindings = sorted(new, key=lambda uid: self._pods[uid].bound)
        while bindings and self._pods[bindings[-1]].ended:  # it has left no trace
            bindings.pop()
        ended = [uid for uid, each in self._pods.items() if each.ended and uid in self._held]
        paths = [(start, tuple(ended))]  # each with the releases that are still to come
        for uid in bindings:
            for gone in ended:
                paths += [
                    (self._release_all(outcome, [gone]), tuple(each for each in rest if each != gone))
                    for outcome, rest in paths
                    if gone in rest
                ]
                if len(paths := _distinct(paths)) > _MAX_ORDERS:
                    return []
            own = (uid,) if self._pods[uid].ended else ()
            paths, ended = [(self._place(outcome, uid), rest + own) for outcome, rest in paths], [*ended, *own]
        return _distinct([self._release_all(outcome, rest) for outcome, rest in paths])

    def _admit(self, outcome: _Outcome, uid: str, shape: Shape) -> Prediction:
        managers, pod, state = self._inputs.managers, replace(shape.pod, uid=uid), State(_EPOCH, grants=outcome.grants)
        admit = partial(admit_pod, managers, None, state, pod, self._inputs.hugepages)
        return predict_admission(managers, state, pod, outcome.devices, admit)

    def _place(self, outcome: _Outcome, uid: str) -> _Outcome:
        found = self._admit(outcome, uid, self._pods[uid].shape)
        if found.verdict.admitted:
            return _Outcome(found.verdict.grants, found.inventory, outcome.unplaced)
        return replace(outcome, unplaced=(*outcome.unplaced, uid))

    def _release_all(self, outcome: _Outcome, uids: Sequence[str]) -> _Outcome:
        """Release these pods, and retry the unplaced ones as the agent does. The report does not name a pod's devices."""
        if not uids or not self._shares_freed_room:
            return outcome
        grants = outcome.grants
        for uid in uids:
            held = self._held.get(uid)
            grants = remove(self._inputs.managers, _with_owner(grants, uid, held) if held else grants, uid)
        after = _Outcome(grants, outcome.devices, ())
        for uid in outcome.unplaced:
            if uid not in uids and not self._pods[uid].is_terminating:
                after = self._place(after, uid)
        return after

    def _measure(self, grants: Grants) -> tuple[Amount, ...]:
        managers = self._inputs.managers
        free = self._find_free_cpus(grants)
        memory = {
            node: table.free for node, each in grants.memory.machine.items() if (table := each.memory.get(MEMORY))
        }
        masks = managers.machine.topology.numa_masks
        return tuple(
            Amount((free.mask & masks.get(node, 0)).bit_count(), memory.get(node, 0))
            for node in sorted({*masks, *memory})
        )

    def estimate(self, needs: Needs) -> Verdict:
        """Judge by counts alone, which is fast. A rejection is certain, but a fit is not."""
        cpus, memory = needs.unit
        left, free = _SPLIT_WASTE, 0
        for each in self.room:
            free += each[0]
            if each[0] >= cpus and each[1] >= memory and each[0] - cpus < left:
                left = each[0] - cpus
        if free < needs.total.cpus:
            return _LACKS_CPUS
        return _LACKS_NUMA_NODE if left == _SPLIT_WASTE and self._needs_one_numa_node(needs.unit) else Verdict("", left)

    def _needs_one_numa_node(self, unit: Amount) -> bool:
        managers = self._inputs.managers
        if (policy := managers.topology.name) is not TopologyPolicyName.RESTRICTED:
            return policy is TopologyPolicyName.SINGLE_NUMA_NODE
        if not unit.cpus or managers.cpu is None or managers.cpu.options.align_by_socket or managers.cpu.isolated:
            return False
        return any(mask.bit_count() >= unit.cpus for mask in managers.machine.topology.numa_masks.values())

    def check(self, shape: Shape, preemptors: Sequence[Shape] = ()) -> Verdict:
        """Run the agent's admission for a new pod. It must fit now, and also if the terminating pods end before it arrives.

        preemptors: the pods that will take the room of the terminating pods, and take precedence.
        """
        if self._awaits_report:
            return Verdict(AWAITS_REPORT)
        distinct = _distinct([*self._current, *self._eventual])
        results = [self._admit(each, _NEW, shape) for each in distinct]
        if (rejected := next((each for each in results if not each.verdict.admitted), None)) is not None:
            return Verdict(_describe_rejection(rejected))
        if preemptors:
            grants, devices = results[0].verdict.grants, results[0].inventory
            ending = [uid for uid, each in self._pods.items() if each.is_terminating and not each.ended]
            beside = self._release_all(_Outcome(grants, devices, distinct[0].unplaced), ending)
            if self._count_fitting(beside, preemptors) < self._count_fitting(self._eventual[0], preemptors):
                return Verdict(PREEMPTING)
        return Verdict("", self._measure_waste(results[0]))

    def fits_without(self, victims: Iterable[str], shape: Shape, preemptors: Sequence[Shape] = ()) -> bool:
        """Return whether a pod is certain to fit once these pods and the terminating ones have ended."""
        gone = [uid for uid in victims if (pod := self._pods.get(uid)) and not pod.ended and not pod.is_terminating]
        for outcome in self._eventual:
            after = self._release_all(replace(outcome, devices=self._with_devices_of(gone, outcome.devices)), gone)
            if self._count_fitting(after, [*preemptors, shape]) == self._count_fitting(after, preemptors):
                return False
        return not self._awaits_report

    def _with_devices_of(self, uids: Iterable[str], inventory: DeviceInventory) -> DeviceInventory:
        """Return the inventory with the devices of these pods free, if they can be assumed to be beside the pods' CPUs."""
        masks, free = self._inputs.managers.machine.topology.numa_masks, dict(inventory.free)
        for uid in uids:
            cpus = self._held[uid].cpus.mask if uid in self._held else 0
            nodes = node_mask(node for node, mask in masks.items() if mask & cpus)
            for resource, every in inventory.allocatable.items():
                limits = (each.resources.limits.get(resource) for each in self._pods[uid].shape.pod.containers)
                used = count_by_nodes(every)[nodes] - count_by_nodes(free[resource])[nodes]
                released = CountedDevices({nodes: min(sum(each.value() for each in limits if each), used)})
                free[resource] = combine_devices((free[resource], released))
        return replace(inventory, free=free)

    def _count_fitting(self, outcome: _Outcome, shapes: Sequence[Shape]) -> int:
        count = 0
        for shape in shapes:
            if (found := self._admit(outcome, f"{_NEW}-{count}", shape)).verdict.admitted:
                outcome, count = _Outcome(found.verdict.grants, found.inventory, ()), count + 1
        return count

    def _measure_waste(self, found: Prediction) -> int:
        """Return the CPUs that are left on the pod's NUMA nodes once the terminating pods have ended.

        A second NUMA node, a misaligned device or a fit that depends on the kubelet's choice of devices counts for more.
        """
        managers, grants = self._inputs.managers, found.verdict.grants
        masks, cpus = managers.machine.topology.numa_masks, grants.cpu.held_by(_NEW)
        nodes = node_mask(node for node, mask in masks.items() if mask & cpus.mask)
        nodes |= nodes_of(charged_blocks(grants.memory, _NEW))
        free = self._find_free_cpus(self._eventual[0].grants) - cpus
        left = sum((free.mask & mask).bit_count() for node, mask in masks.items() if nodes >> node & 1)
        flaws = max(nodes.bit_count() - 1, 0) + bool(found.misaligned) + found.caveat.startswith("whether")
        return left + _SPLIT_WASTE * flaws

    def _find_free_cpus(self, grants: Grants) -> CPUSet:
        manager = self._inputs.managers.cpu
        return manager.unallocated_cpus(grants.cpu) - manager.reserved if manager is not None else CPUSet()


_LACKS_CPUS, _LACKS_NUMA_NODE = Verdict(NO_CPUS), Verdict(NO_NUMA_NODE)


def _distinct(values: Sequence[_T]) -> list[_T]:
    return [each for index, each in enumerate(values) if each not in values[:index]]


def _with_owner(grants: Grants, uid: str, held: Allocation) -> Grants:
    """Return the report's anonymous allocations with one pod's part under its UID, so that it can be released."""
    cpus = {**grants.cpu.pod_entries, uid: held.cpus}
    if ISOLATED_UID in cpus:
        cpus[ISOLATED_UID] -= held.cpus
    memory = {**grants.memory.pod_entries, uid: held.memory} if held.memory else grants.memory.pod_entries
    return Grants(replace(grants.cpu, pod_entries=cpus), replace(grants.memory, pod_entries=memory))


def _describe_rejection(found: Prediction) -> str:
    if found.is_rejected_by_kubelet:
        return "pinfold: the kubelet cannot assign the pod's devices"
    reason = found.verdict.reason
    return NO_NUMA_NODE if reason == TopologyAffinityError.reason else f"pinfold: {reason}"
