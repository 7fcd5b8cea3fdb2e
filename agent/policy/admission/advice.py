"""Advice on how to get a rejected pod admitted. Each suggestion is verified by a trial admission."""

from __future__ import annotations

from dataclasses import replace

from agent.model.device_counts import select_devices
from agent.model.pod import Pod
from agent.model.podresources import PodDevices
from agent.model.quantity import Quantity
from agent.model.state import Resize, ResizeState, State
from agent.policy.admission.device_preferences import advise_on_rejection
from agent.policy.admission.explain import uneven_core_counts
from agent.policy.admission.pod import admit_pod, name_ending_pods
from agent.policy.allocation.result import AdmissionResult
from agent.policy.grants import fresh
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity, PodAmounts, in_words
from agent.policy.preferences import restrict_for_pod
from agent.policy.room import free_for_new_pods, pods_affecting_reservations, waiting_target
from agent.policy.topologymanager.devices import describe_devices
from agent.policy.topologymanager.options import TopologyPolicyName

LESS_STRICT = {  # topology policy -> less strict policies
    TopologyPolicyName.SINGLE_NUMA_NODE: (TopologyPolicyName.RESTRICTED, TopologyPolicyName.BEST_EFFORT),
    TopologyPolicyName.RESTRICTED: (TopologyPolicyName.BEST_EFFORT,),
}


def advised(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    refused: AdmissionResult,
    devices: PodDevices | None = None,
    amounts: PodAmounts | None = None,
) -> AdmissionResult:
    """Return the rejection with advice on how to get the pod admitted, such as a smaller CPU request that fits now.

    If the pod cannot be aligned and has devices, the hint also names them and their NUMA nodes.

    Each suggestion is verified by a trial admission. At most seven trials are run, or nine if the node has isolated CPUs.
    With whole cores of different sizes, there is one more for each smaller CPU count that the free cores add up to. A pod with
    devices and CPU preferences takes up to three more.

    amounts: a cache of the pods' requests, to reuse when checking many pods.
    """
    if refused.admitted:
        return refused
    if refused.shortage is not None:
        refused = _with_capacity_advice(managers, node, state, pod, refused, devices, amounts or PodAmounts())

    def admit(trial_pod: Pod, trial_devices: PodDevices | None) -> AdmissionResult:
        return admit_pod(managers, node, state, trial_pod, devices=trial_devices, amounts=amounts)

    parts = (*name_devices(refused, devices), advise_on_rejection(managers, pod, devices, admit))
    return replace(refused, hint="; ".join(filter(None, (*parts, refused.hint)))) if any(parts) else refused


def name_devices(rejected: AdmissionResult, devices: PodDevices | None) -> list[str]:
    """Describe the NUMA-local devices of each container, if the pod was rejected because it cannot be aligned."""
    if devices is None or rejected.reason != "TopologyAffinityError":
        return []
    return [
        f"container {name} has {describe_devices(resource, near)}"
        for name, held in sorted(devices.containers.items())
        for resource, masks in sorted(held.items())
        if (near := select_devices(masks, -1))
    ]


def _with_capacity_advice(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    rejected: AdmissionResult,
    devices: PodDevices | None,
    amounts: PodAmounts,
) -> AdmissionResult:
    named = name_ending_pods(managers, node, state, pod, rejected, devices, amounts)
    if named is not rejected:
        return named
    ways = []
    if rejected.reason != "OutOfpods":
        fewer = _largest_admitted_cpu_count(managers, node, state, pod, rejected, devices, amounts)
        ways.append(f"request at most {in_words('cpu', fewer)}" if fewer else "request less")
    if (
        rejected.held_by
        and admit_pod(
            managers, node, _drop_deferred_resizes(state, amounts), pod, devices=devices, amounts=amounts
        ).admitted
    ):
        ways.append("withdraw the deferred resize")
    empty = replace(state, grants=fresh(managers), pods={})
    if fits_alone := admit_pod(managers, node, empty, pod, devices=devices).admitted:
        ways.append("wait for other pods to terminate")
    for policy in LESS_STRICT.get(managers.topology.name, ()) if rejected.reason == "TopologyAffinityError" else ():
        looser = replace(managers, topology=replace(managers.topology, name=policy))
        if admit_pod(looser, node, state, pod, devices=devices, amounts=amounts).admitted:
            ways.append(f"use topologyManagerPolicy: {policy}")
            break
    free = rejected.shortage.free if rejected.shortage is not None else ""
    hint = (f"{free}: " if free else "") + ", or ".join(ways)
    if not fits_alone:
        hint += "; the pod would not fit on this node even without other pods"
    return replace(rejected, hint=hint)


def _drop_deferred_resizes(state: State, amounts: PodAmounts) -> State:
    """Return a copy of the node state in which all deferred pod resizes are canceled."""
    withdrawn = {
        uid: replace(record, resize=Resize(actual=record.resize.actual), degraded=None)
        for uid, record in amounts.census(state.pods).changing.items()
        if record.resize.state is ResizeState.DEFERRED or waiting_target(record) is not None
    }
    return replace(state, pods={**state.pods, **withdrawn}) if withdrawn else state


def _largest_admitted_cpu_count(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    rejection: AdmissionResult,
    devices: PodDevices | None,
    request_cache: PodAmounts,
) -> int:
    """Return the largest CPU request with which this pod would be admitted now, or 0 if none is found.

    Two sizes are tried: the number of free CPUs on the machine, and the largest number free on one NUMA node.
    With whole cores of different sizes, every size that they add up to is tried.
    Returns 0 unless exactly one container of the pod requests exclusive CPUs.
    """
    asked = rejection.claims
    if managers.cpu is None or len(asked.cpus) != 1 or asked.pod_cpus:
        return 0
    ((name, count),) = asked.cpus.items()
    changing = request_cache.census(state.pods).changing.values()
    grants = free_for_new_pods(managers, state.grants, pods_affecting_reservations(state, changing))
    restricted = restrict_for_pod(managers, grants, pod)[-1]
    manager, sizes = restricted.cpu or managers.cpu, set[int]()
    step = manager.allocation_granularity
    for kind in manager.ordinary_and_isolated_pools:
        free = (manager.unallocated_cpus(grants.cpu) - manager.reserved) & kind
        widest = max((free.mask & mask).bit_count() for mask in managers.machine.topology.numa_masks.values())
        sizes |= {len(free) // step * step, widest // step * step}
    for most in uneven_core_counts(restricted, grants) or sorted(sizes, reverse=True):
        fewer = _pod_with_cpu_count(pod, name, most)
        if (
            0 < most < count
            and admit_pod(managers, node, state, fewer, devices=devices, amounts=request_cache).admitted
        ):
            return most
    return 0


def _pod_with_cpu_count(pod: Pod, container_name: str, cpu_count: int) -> Pod:
    """Return the pod with one container's CPU request and limit set to `cpu_count`."""
    amount = {"cpu": Quantity.of(cpu_count)}
    containers = tuple(
        replace(
            each,
            resources=replace(
                each.resources,
                requests={**each.resources.requests, **amount},
                limits={**each.resources.limits, **amount},
            ),
        )
        if each.name == container_name
        else each
        for each in pod.containers
    )
    return replace(pod, containers=containers)
