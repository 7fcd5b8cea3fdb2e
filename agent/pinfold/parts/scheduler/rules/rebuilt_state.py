"""A copy of an agent's state, rebuilt from its report. Pods are admitted and released by the agent's own `decide`."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf

from pinfold.model.cpuset import union
from pinfold.model.derived import without_key, without_keys
from pinfold.model.device_counts import combine_devices
from pinfold.model.devices import DeviceNodes, NodeDevices, PodDevices
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.state import EMPTY_STATE, CPUState, Grants, MemoryState, PodPhase, PodRecord, State
from pinfold.occupancy.annotations.admission_inputs import ISOLATED_UID, AdmissionInputs
from pinfold.occupancy.annotations.allocation_details import AllocationDetails
from pinfold.occupancy.annotations.allocations import Allocation
from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.device_preferences import advise_on_rejection
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.grants import hold_back, holds, reserve_memory
from pinfold.policies.marks import has_wrong_size
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize_reservations import effective_reservations, free_for_new_pods
from pinfold.reconcile.decide import decide
from pinfold.reconcile.devices.assigned import find_unpinned_cpus
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.tokens.device_choice import (
    DeviceInventory,
    Prediction,
    list_kubelet_choices,
    predict_admission,
)

_CAPACITY = NodeCapacity({}, {}, has_kubelet=True)  # only the kubelet checks it
# The agent keeps the pods of a source that it cannot reach, and releases those that a source no longer lists.
_KEPT, _GONE = "apiserver", "kubelet"


@dataclass(frozen=True, slots=True)
class RebuiltState:
    """One state of a node. It has records only for the pods that affect decisions through more than their allocation."""

    inputs: AdmissionInputs = field(compare=False)
    state: State
    devices: Mapping[str, Mapping[str, DeviceNodes]]  # by UID and container
    inventory: DeviceInventory
    late: tuple[Pod, ...] = ()  # pods whose devices the kubelet has assigned, but has not reported to the agent

    @classmethod
    def of(
        cls, inputs: AdmissionInputs, allocations: Mapping[str, Allocation], details: AllocationDetails
    ) -> RebuiltState:
        """Return the state that an agent has published."""
        records = {uid: replace(each, source=_KEPT) for uid, each in details.waiting.items()}
        for uid, seconds in details.admitted.items():
            records.setdefault(uid, PodRecord(Pod(uid, uid), admitted_seconds=seconds, source=_KEPT))
        grants = _without_reservations(_with_owners(inputs.free, allocations, details.grants), details)
        return cls(inputs, replace(EMPTY_STATE, grants=grants, pods=records), details.devices, inputs.devices)

    @property
    def free(self) -> Grants:
        """The allocations as a new pod finds them."""
        return free_for_new_pods(self.inputs.managers, self.state.grants, self.state.pods.values())

    @property
    def unplaced(self) -> set[str]:
        return {uid for uid, each in self.state.pods.items() if each.unplaced is not None}

    @property
    def has_waiting_pods(self) -> bool:
        """Whether a release can change another pod's allocation."""
        return any(each.unplaced is not None or has_wrong_size(each) for each in self.state.pods.values())

    def has(self, uid: str) -> bool:
        """Return whether the pod holds or awaits anything."""
        return uid in self.state.pods or uid in self.devices or holds(self.state.grants, uid)

    def predict(self, pod: Pod) -> Prediction:
        """Try a pod that is not bound yet. Unlike a bound pod, it never gets the room of a deferred resize."""
        admit = partial(self._prepare_trials(), pod)
        return predict_admission(self.inputs.managers, self.state, pod, self.inventory, admit, is_stored=True)

    def advise(self, pod: Pod, rejected: Prediction) -> str:
        """Return the remedy if only its CPU preferences keep a pod from the CPUs beside its devices; otherwise ""."""
        if not pod.annotations:
            return ""
        return advise_on_rejection(self.inputs.managers, pod, rejected.devices, self._prepare_trials())

    def _prepare_trials(self) -> Callable[[Pod, PodDevices | None], AdmissionResult]:
        managers, state = self.inputs.managers, self.state
        reserved = [
            replace(each, is_soft=False) for each in effective_reservations(managers, state.grants, state.pods.values())
        ]
        return partial(admit_pod, self.inputs.describe_node(state), reserved=reserved)

    def bind(self, pod: Pod, *, is_late: bool = False) -> list[RebuiltState]:
        """Return the states after a pod's binding: one for each choice of devices that the kubelet can make.

        is_late: if the pod has devices, the agent admits it only in `catch_up`.
        """
        found, seen = [self], self.catch_up()
        if pod.uid not in self.devices and (
            choices := list_kubelet_choices(self.inputs.managers, seen.state, pod, self.inventory)
        ):
            found = [
                replace(self, devices={**self.devices, pod.uid: each}, inventory=self.inventory.without(each.values()))
                for each in choices
            ]
        return [
            replace(each, late=(*each.late, pod)) if is_late and pod.uid in each.devices else each._decide([pod])
            for each in found
        ]

    def catch_up(self) -> RebuiltState:
        """Return the state after the agent has learned the devices of all pods."""
        return replace(self, late=())._decide(self.late) if self.late else self

    def terminate(self, pods: Sequence[Pod]) -> RebuiltState:
        """Return the state in which these pods are being deleted. They keep their allocations, but wait for nothing more."""
        ending = {
            pod.uid: replace(self.state.pods.get(pod.uid) or PodRecord(pod, source=_KEPT), phase=PodPhase.TERMINATING)
            for pod in pods
        }
        if not ending:
            return self
        return replace(self, state=replace(self.state, pods={**self.state.pods, **ending}))

    def release(self, uids: Collection[str]) -> RebuiltState:
        """Return the state after these pods have ended together. Waiting resizes and unplaced pods get their room first."""
        if not uids:
            return self
        freed = [*self.devices.get(uid, {}).values() for uid in uids]
        free = {
            resource: combine_devices((masks, *(held.get(resource, ()) for held in freed)))
            for resource, masks in self.inventory.free.items()
        }
        gone = {uid: PodRecord(Pod(uid, uid), source=_GONE) for uid in uids}
        return RebuiltState(
            self.inputs,
            replace(self.state, pods={**self.state.pods, **gone}),
            {uid: each for uid, each in self.devices.items() if uid not in gone},
            replace(self.inventory, free=free, unpinned=without_keys(self.inventory.unpinned, uids)),
            tuple(each for each in self.late if each.uid not in gone),
        )._decide(())

    def _decide(self, new: Sequence[Pod]) -> RebuiltState:
        inventory = self.inventory
        knows_devices = inventory.leaves_room or any(each.uid in self.devices for each in new)
        seen = Observation(
            [DesiredPod(each, _KEPT) for each in new],
            silent_sources=frozenset([_KEPT]),
            now_seconds=inf,
            hugepages=self.inputs.hugepages,
            devices=NodeDevices(
                self.devices, inventory.allocatable if knows_devices else {}, unpinned=inventory.unpinned
            ),
        )
        after = decide(self.inputs.managers, _CAPACITY, self.state, seen, {}).state
        inventory = replace(inventory, unpinned=find_unpinned_cpus(after, seen.devices))
        return replace(self, state=replace(EMPTY_STATE, grants=after.grants, pods=after.pods), inventory=inventory)


def _with_owners(free: Grants, allocations: Mapping[str, Allocation], detailed: Grants) -> Grants:
    """Add each pod's allocation to the report's totals, so that the pod can be released or resized."""
    others = {uid: each for uid, each in allocations.items() if not holds(detailed, uid)}
    cpus = {**{uid: each.cpus for uid, each in others.items() if each.cpus}, **detailed.cpu.pod_entries}
    memory = {**{uid: each.memory for uid, each in others.items() if each.memory}, **detailed.memory.pod_entries}
    if isolated := free.cpu.pod_entries.get(ISOLATED_UID):
        cpus[ISOLATED_UID] = isolated - union(each.cpus for each in allocations.values())
    return Grants(
        CPUState(free.cpu.default, detailed.cpu.entries, cpus),
        MemoryState(free.memory.machine, detailed.memory.entries, memory),
    )


def _without_reservations(grants: Grants, details: AllocationDetails) -> Grants:
    """Undo `free_for_new_pods`, because the reservations change with each release."""
    if not details.waiting:
        return grants
    held = hold_back(grants, details.waiting.values()).memory.machine
    sizes = {
        node: each.memory[MEMORY].reserved
        - held[node].memory[MEMORY].reserved
        - sum(reservation.memory.get(node, 0) for reservation in details.reservations)
        for node, each in grants.memory.machine.items()
        if MEMORY in each.memory
    }
    cpu, reserved = grants.cpu, union(each.cpus for each in details.reservations)
    owners = without_key(cpu.pod_entries, ISOLATED_UID)
    if isolated := cpu.pod_entries.get(ISOLATED_UID):  # isolated CPUs are never in the shared pool
        owners, reserved = {**owners, ISOLATED_UID: isolated - reserved}, reserved - isolated
    return reserve_memory(replace(grants, cpu=CPUState(cpu.default | reserved, cpu.entries, owners)), sizes)
