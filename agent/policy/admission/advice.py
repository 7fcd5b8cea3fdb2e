"""What would let a refused pod in. A refusal says it from the numbers at hand; here it is tried, so that it can be followed."""

from __future__ import annotations

import re
from dataclasses import replace

from agent.model.pod import Pod
from agent.model.podresources import PodDevices
from agent.model.quantity import Quantity
from agent.model.state import Resize, ResizeState, State
from agent.policy.admission.node_fit import HELD_BY, NodeCapacity, PodAmounts, in_words
from agent.policy.admission.pod import admit_pod, name_ending_pods
from agent.policy.admission.result import AdmissionResult
from agent.policy.grants import fresh
from agent.policy.managers import Managers
from agent.policy.topologymanager.options import TopologyPolicyName

# how refusals speak of room: only these hints are rewritten
_OF_ROOM = re.compile(r"other pods end|delete (other )?pods|use topologyManagerPolicy: (restricted|best-effort)")
_NUMBERS = re.compile(r"(.+ (?:free|left)): ")  # "8 GiB of memory left: request less ..."
_LOOSER = {  # topology policy -> those that want less of a place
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
    """The refusal with a hint that can be followed: how many CPUs would be given now, and whether waiting can help at all.

    Costs at most seven admissions, or nine with isolated CPUs. amounts: kept while many pods are checked.
    """
    if refused.admitted or not _OF_ROOM.search(refused.hint):
        return refused
    named = name_ending_pods(managers, node, state, pod, refused)
    if named is not refused:
        return named
    amounts = amounts or PodAmounts()
    ways = []
    if refused.reason != "OutOfpods":
        fewer = _fewer_cpus(managers, node, state, pod, refused, devices, amounts)
        ways.append(f"ask for at most {in_words('cpu', fewer)}" if fewer else "request less")
    if (
        HELD_BY in refused.message
        and admit_pod(managers, node, _withdrawn(state), pod, devices=devices, amounts=amounts).admitted
    ):
        ways.append("withdraw the deferred resize")
    empty = replace(state, grants=fresh(managers), pods={})
    if admit_pod(managers, node, empty, pod, devices=devices).admitted:
        ways.append("wait until other pods end")
    for policy in _LOOSER.get(managers.topology.name, ()) if refused.reason == "TopologyAffinityError" else ():
        looser = replace(managers, topology=replace(managers.topology, name=policy))
        if admit_pod(looser, node, state, pod, devices=devices, amounts=amounts).admitted:
            ways.append(f"use topologyManagerPolicy: {policy}")
            break
    numbers = _NUMBERS.match(refused.hint)
    hint = (f"{numbers[1]}: " if numbers else "") + ", or ".join(ways)
    if not any("other pods" in way for way in ways):
        hint += "; even without other pods this node has no room for it"
    return replace(refused, hint=hint)


def _withdrawn(state: State) -> State:
    """The state without its deferred resizes."""
    withdrawn = {
        uid: replace(record, resize=Resize(actual=record.resize.actual))
        for uid, record in state.pods.items()
        if record.resize.state is ResizeState.DEFERRED
    }
    return replace(state, pods={**state.pods, **withdrawn})


def _fewer_cpus(
    managers: Managers,
    node: NodeCapacity | None,
    state: State,
    pod: Pod,
    refused: AdmissionResult,
    devices: PodDevices | None,
    amounts: PodAmounts,
) -> int:
    """The most CPUs that this pod would be given now: all free ones, else those of one NUMA node. 0 where neither is admitted.

    Only for pods of which one container asks for CPUs of its own: with more it is not said which should have less.
    """
    asked = refused.claims
    if managers.cpu is None or len(asked.cpus) != 1 or asked.pod_cpus:
        return 0
    ((name, count),) = asked.cpus.items()
    step, sizes = managers.cpu.step, set[int]()
    for kind in managers.cpu.kinds:
        free = (managers.cpu.free(state.grants.cpu) - managers.cpu.reserved) & kind
        widest = max((free.mask & mask).bit_count() for mask in managers.machine.topology.numa_masks.values())
        sizes |= {len(free) // step * step, widest // step * step}
    for most in sorted(sizes, reverse=True):
        fewer = _with_cpus(pod, name, most)
        if 0 < most < count and admit_pod(managers, node, state, fewer, devices=devices, amounts=amounts).admitted:
            return most
    return 0


def _with_cpus(pod: Pod, name: str, count: int) -> Pod:
    """The pod with this many CPUs for one container."""
    amount = {"cpu": Quantity.of(count)}
    containers = tuple(
        replace(
            each,
            resources=replace(
                each.resources,
                requests={**each.resources.requests, **amount},
                limits={**each.resources.limits, **amount},
            ),
        )
        if each.name == name
        else each
        for each in pod.containers
    )
    return replace(pod, containers=containers)
