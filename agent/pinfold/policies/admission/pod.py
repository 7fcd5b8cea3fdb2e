"""Admission of one pod: the ordered checks.

`admit_pod` runs all checks, including the resource managers' `admit` (`pinfold.policies.allocation.scopes`). Both are pure
functions that return the node's new allocations, or the unchanged ones if the pod is rejected.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from pinfold.model.derived import without_key
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase
from pinfold.policies.accepted_cpus import check_source
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.grants import ResizeReservation, free_again, hold_back, holds, without_reserved
from pinfold.policies.memorymanager.hugepages import FreeHugepagesRule, check_free_hugepages
from pinfold.policies.node_fit import (
    OutOfResource,
    PodAmounts,
    check_node_fit,
    describe_resize_reservations,
)
from pinfold.policies.pods.charge import pod_with_admission_requests
from pinfold.policies.pods.validation import InvalidPodError, require_valid
from pinfold.policies.rejection import PausedError, RejectionError
from pinfold.policies.resize_reservations import describe_reservations, find_reservations, pods_affecting_reservations
from pinfold.policies.start_cpus import with_start_cpus
from pinfold.policies.topologymanager.devices import device_hints

_MAX_LISTED_PODS = 3  # the maximum number of terminating pods listed in one hint
INVALID_POD = "InvalidPod"  # the reason for a pod that the API server would have rejected


def admit_pod(
    node: AdmissionNode,
    pod: Pod,
    devices: PodDevices | None = None,
    amounts: PodAmounts | None = None,
    *,
    reserved: Sequence[ResizeReservation] | None = None,
) -> AdmissionResult:
    """Decide whether a pod is admitted now: check API validation, the resource managers, node fit, hugepages and the pause.

    The pod leaves the room that waiting resizes need. A rejection names them only if the pod would fit otherwise.

    devices: the devices that a kubelet has allocated to the pod; None if they are unknown, or if the node has none.
    amounts: a cache of the pods' requests, to reuse when checking many pods.
    reserved: the reservations of the waiting resizes, if the state does not have them.
    """
    managers, state, hugepages = node.managers, node.state, node.hugepages
    gates = managers.gates
    try:
        if node.capacity is not None:  # a kubelet's pod has passed its cluster's validation, whose rules may be newer
            require_valid(pod, pod_level_resources=gates.pod_level_resources)
    except InvalidPodError as error:
        rule = "the pod's resources must pass the API server's validation"
        return AdmissionResult(
            False, state.grants, exclusive_requests(pod, gates), INVALID_POD, str(error), error.hint, rule=rule
        )
    try:
        if not holds(state.grants, pod.uid):
            check_source(managers, pod, is_standalone=node.is_standalone)
    except RejectionError as rejection:
        return AdmissionResult.refused(state.grants, exclusive_requests(pod, gates), rejection)
    asked = exclusive_requests(pod, gates)
    if asked.cpus or asked.pod_cpus:  # only these pods pay for a visit of all the others
        managers = with_start_cpus(managers, state, pod.uid)
    amounts = amounts or PodAmounts()
    changing = amounts.census(state.pods).changing.values()
    held = hold_back(state.grants, changing)
    hints = device_hints(managers.machine.numa_mask, devices, last=managers.machine.incomplete_nodes)

    def admit_beside(reservations: Sequence[ResizeReservation]) -> AdmissionResult:
        free = without_reserved(held, reservations)
        found = admit(managers, free, pod, hints)
        if free is state.grants:
            return found
        return replace(found, grants=free_again(state.grants, free, found.grants, pod.uid))

    verdict = admit_beside(())
    if not verdict.admitted:
        return verdict
    if node.capacity is not None:
        counted = partial(pod_with_admission_requests, rule=managers.resize_rule)
        others = without_key(state.pods, pod.uid)
        try:
            check_node_fit(node.capacity, len(others), amounts.sum_requests(others, counted), pod)
        except OutOfResource as rejection:
            held_by = describe_resize_reservations(rejection.resource, changing, counted)
            return AdmissionResult.refused(state.grants, verdict.claims, rejection).with_held_by(held_by)
    if reserved is None:  # after the node fit, because each reservation costs a trial
        reserved = find_reservations(managers, held, pods_affecting_reservations(state, changing), before=pod.uid)
    try:
        if reserved:
            verdict, binding = admit_beside(reserved), [each for each in reserved if not each.is_soft]
            if not verdict.admitted and len(binding) < len(reserved):
                verdict = admit_beside(binding)
            if not verdict.admitted:
                return verdict.with_held_by(describe_reservations(managers, state, binding))
        if hugepages is not None and hugepages.rule is FreeHugepagesRule.REFUSE:
            check_free_hugepages(verdict.grants, pod, hugepages)
        if node.is_paused and holds(verdict.grants, pod.uid):
            raise PausedError
    except RejectionError as rejection:
        return AdmissionResult.refused(state.grants, verdict.claims, rejection)
    return verdict


def name_ending_pods(
    node: AdmissionNode,
    pod: Pod,
    refused: AdmissionResult,
    devices: PodDevices | None,
    amounts: PodAmounts,
) -> AdmissionResult:
    """Return the rejection with a hint to wait, if the pod will fit once the terminating pods have exited."""
    ending = []
    for uid, record in amounts.census(node.state.pods).changing.items():
        is_in_the_way = node.capacity is not None or holds(node.state.grants, uid)
        if record.phase is PodPhase.TERMINATING and is_in_the_way and uid != pod.uid:
            ending.append(record.pod)
    if not ending or not admit_pod(node.without([each.uid for each in ending]), pod, devices).admitted:
        return refused
    names = ", ".join(each.namespaced_name for each in ending[:_MAX_LISTED_PODS]) + (
        " and others" if ending[_MAX_LISTED_PODS:] else ""
    )
    return replace(
        refused,
        hint=f"wait: {names} {'is' if len(ending) == 1 else 'are'} already terminating, which will free enough resources",
    )
