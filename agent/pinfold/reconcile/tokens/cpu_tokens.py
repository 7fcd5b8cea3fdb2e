"""Computes the CPU tokens that the agent advertises to the kubelet as a device plugin.

A kubelet whose CPU policy is none chooses a pod's devices without knowing where CPUs are free. If the pod also requests one
token per exclusive CPU, the kubelet's Topology Manager chooses a NUMA node that has both. A token is not a particular CPU.

The list of tokens is constant, and only their NUMA labels change: as many unassigned tokens carry a NUMA node as that node has
free CPUs, and the kubelet counts the others for no hint. Two things depend on a constant list:

* The kubelet crashes if an ID disappears while it assigns that ID (cm/devicemanager, allocateContainerResources).
* A scheduler preempts only if the victims' requests make room, and pinned pods without devices request no tokens. So there
  are more tokens than pods can request, and schedulers decide by `cpu`.

A ResourceQuota ignores the tokens unless it names their resource.

The CPUs of a terminating pod count as free, so a new pod may have to wait for them.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from typing import NamedTuple

from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.policies.available import available
from pinfold.policies.grants import remove
from pinfold.policies.managers import Managers
from pinfold.policies.rejection import PAUSED
from pinfold.policies.topologymanager.options import TopologyPolicyName
from pinfold.reconcile.devices.assigned import DEVICES_AWAITED, lacks_tokens

_TOKENS_PER_CPU = 4  # a pod that shrinks keeps its tokens


class CPUToken(NamedTuple):
    """One device of the resource CPU_TOKENS."""

    id: str  # NUMA_NODE-INDEX, or NUMA_NODE-xINDEX if it is never healthy; it carries that NUMA node or none
    numa_node: int | None
    is_healthy: bool


def decide_tokens(
    managers: Managers,
    state: State,
    devices: NodeDevices,
    advertised: Sequence[CPUToken] = (),
    *,
    is_pinning: bool = True,
) -> tuple[CPUToken, ...] | None:
    """Return the tokens to advertise, or None if the kubelet's assignments are not known well enough.

    An assigned token is always healthy and labeled, because a restarted kubelet admits its pod again. If the device plugin is
    disabled, no other token is healthy. The list grows only if CPUs are added, or if shrunk pods hold nearly all tokens of a
    NUMA node.

    advertised: the previous result. All its IDs stay.
    is_pinning: False if the node is released or the kubelet pins. The tokens then restrict no pod.
    """
    if devices.allocatable is None:
        return None
    for record in state.pods.values():
        is_starting = record.phase is PodPhase.ADMITTED and record.unplaced is None
        if (is_starting or record.phase is PodPhase.RUNNING) and _is_unreported(record.pod, devices):
            return None
    assigned, sizes = frozenset[str]().union(*devices.tokens.values()), count_cpus(managers)
    free = count_free_tokens(managers, state, devices) if is_pinning else sizes
    own, ids, labeled = _count_by_numa_node(assigned), dict.fromkeys(each.id for each in advertised), set(assigned)
    capacities = managers.numa_cpu_capacities
    for node, size in sizes.items():
        spare = list(islice((name for index in count() if (name := f"{node}-{index}") not in assigned), free[node]))
        # The kubelet prefers the fewest NUMA nodes whose devices could hold a request, and counts unhealthy devices too.
        fillers = [f"{node}-x{index}" for index in range(size)]
        ids |= dict.fromkeys((*(f"{node}-{index}" for index in range(_TOKENS_PER_CPU * size)), *spare, *fillers))
        labeled.update(spare, fillers[: capacities[node]][own[node] + len(spare) :])
    return tuple(
        CPUToken(
            name,
            _numa_node_of(name) if name in labeled else None,
            name in assigned or (devices.has_tokens and "x" not in name),
        )
        for name in ids | dict.fromkeys(sorted(assigned))
    )


def count_free_tokens(managers: Managers, state: State, devices: NodeDevices = NO_DEVICES) -> Mapping[int, int]:
    """Return how many unassigned tokens carry each NUMA node. The agent, `explain`, `fit` and the extender all use this.

    The kubelet admits a pod without asking the agent, so the count anticipates what the agent is about to do:

    * The tokens of a pod that is about to get its CPUs, or has just lost them, are subtracted. So the count needs no update
      when the kubelet assigns tokens, nor when it takes them back.
    * The CPUs of a terminating or finishing pod are free, because a scheduler binds the next pod as soon as that pod has ended.
      Under `best-effort`, an earlier pod would take remote CPUs instead of waiting. They then count only if the kubelet,
      which prefers the lowest ID, would not overlook a NUMA node with more room.
    """
    if managers.cpu is None:
        return count_cpus(managers)
    now = later = free_cpus(managers, state)
    ending = {
        uid
        for uid, each in state.pods.items()
        if each.phase is PodPhase.TERMINATING or uid in devices.finishing
        if _is_unreported(each.pod, devices) or not lacks_tokens(each.pod, devices)
    }
    if ending:
        grants, staying = state.grants, {uid: each for uid, each in state.pods.items() if uid not in ending}
        for uid in ending:
            grants = remove(managers, grants, uid)
        later = free_cpus(managers, replace(state, grants=grants, pods=staying))
        if managers.topology.name is TopologyPolicyName.BEST_EFFORT:
            later = {
                node: free if any(other > node and now[other] > free for other in now) else later[node]
                for node, free in now.items()
            }
    pending, promised = Counter[int | None](), Counter[int | None]()
    for uid, ids in devices.tokens.items():
        if _is_pending(record := state.pods.get(uid)):
            pending += _count_by_numa_node(ids)
        elif uid in ending or (record is not None and record.unplaced is not None):
            promised += _count_by_numa_node(ids)  # the kubelet returns these tokens, or their pod gets the CPUs first
    return {node: max(max(now[node], later[node] - promised[node]) - pending[node], 0) for node in now}


def count_cpus(managers: Managers) -> Mapping[int, int]:
    """Return the number of CPUs on each NUMA node, including the reserved ones."""
    return {node: cpus.bit_count() for node, cpus in managers.machine.topology.numa_masks.items()}


def free_cpus(managers: Managers, state: State) -> Mapping[int, int]:
    """Return the number of exclusive CPUs that a new container can get on each NUMA node."""
    room = available(managers, state.grants, state.pods.values())
    return {node: room[node].get("cpu", 0) for node in managers.machine.topology.numa_masks}


def _is_unreported(pod: Pod, devices: NodeDevices) -> bool:
    """Return whether the kubelet's response lacks a pod with tokens: it has just started, or the pod ended without an agent."""
    return devices.allocatable is not None and pod.uid not in devices.pods and lacks_tokens(pod, devices)


def _is_pending(record: PodRecord | None) -> bool:
    """Return whether the pod is unknown, or lacks CPUs for another reason than a lack of room."""
    return record is None or (record.unplaced is not None and record.unplaced.reason in (DEVICES_AWAITED, PAUSED))


def _count_by_numa_node(ids: Iterable[str]) -> Counter[int | None]:
    return Counter(map(_numa_node_of, ids))


def _numa_node_of(token_id: str) -> int | None:
    prefix = token_id.partition("-")[0]
    return int(prefix) if prefix.isdecimal() else None
