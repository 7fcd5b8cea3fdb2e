"""Decides which running pods can be confined to the NUMA nodes of their allocations now, and which must wait.

The kernel accepts any `cpuset.mems`. It migrates pages until the nodes are full, and the next page fault causes an OOM kill.
It leaves unmapped tmpfs files where they are, and cgroup v2 migrates nothing before Linux 5.15.
A restart does not free the files of a memory-backed volume either, so a pod that has such files must be recreated.
On cgroup v1, all pages stay, because pinfold does not set `cpuset.memory_migrate`.
The kernel reports no error for pages that stay.

A running pod is confined only once its new NUMA nodes have room for its pages. Until then, it is `not applied`.

A pod that is deleted by force can count as unconfined until its processes have exited.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from pinfold.model.cpuset import NodeMask
from pinfold.model.pod import MEMORY
from pinfold.model.state import MemoryState, State, nodes_of
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.policies.memorymanager.missing_memory import (
    NEGLIGIBLE_BYTES,
    Available,
    ByNode,
    sum_available,
    sum_on_nodes,
)
from pinfold.policies.memorymanager.overflow import count_spare_bytes
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.memorymanager.widened import format_pods, list_pod_names
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.pin_commands import format_pin_command

# For the NUMA nodes to which containers of a pod are to be confined: the result of `count_bytes_to_move`.
type Needs = Mapping[NodeMask, int]


@dataclass(frozen=True, slots=True)
class Wait:
    """Why a pod cannot be confined yet."""

    nodes: NodeMask  # those that cannot hold it
    occupants: Sequence[str] = ()  # the UIDs of the pods that have pages there, but are allocated elsewhere

    def describe(self, state: State, uid: str = "") -> tuple[str, str]:
        """Return the reason why this pod waits, and the remedy."""
        nodes = format_numa_nodes(self.nodes)
        reason = f"its memory does not fit there now, because too little is free on {nodes}"
        if names := list_pod_names(state, self.occupants):
            return reason, f"restart it and {format_pods(names)}, whose pages are on {nodes}"
        if is_host_workload(uid) and uid in state.pods:  # its slice keeps the page cache across a restart
            command = format_pin_command(state.pods[uid].pod, "--prefer numa-node=ID")
            return reason, f"free memory on {nodes}, or move it with `{command}`"
        return reason, f"free memory on {nodes}, or recreate the pod"


def find_remote_pages(memory: MemoryState, uid: str, usage: ByNode) -> ByNode:
    """Return the part of a pod's usage that is outside the NUMA nodes of its allocation; nothing if it is negligible."""
    own = nodes_of(charged_blocks(memory, uid))
    remote = {node: size for node, size in usage.items() if not own >> node & 1}
    return remote if sum(remote.values()) > NEGLIGIBLE_BYTES else {}


def decide_waits(
    memory: MemoryState, needs: Mapping[str, Needs], remote: Mapping[str, ByNode], available: Available
) -> dict[str, Wait]:
    """Return the pods that must wait, by UID.

    A pod with pages to move needs available memory. Any other is confined even to a full node, as by the kubelet, unless
    pinned pods have left more pages there than is unallocated.

    remote: the results of `find_remote_pages`, by UID.
    """
    waits = {}
    taken: Counter[NodeMask] = Counter()  # by the earlier pods
    for uid, by_nodes in needs.items():
        for nodes, needed in by_nodes.items():
            occupied = {}
            for other, pages in remote.items():
                if size := sum_on_nodes(pages, nodes):
                    occupied[other] = size
            if needed:
                free = sum_available(available, nodes, MEMORY)
                fits = free is None or taken[nodes] + needed <= free
            else:
                fits = not occupied or sum(occupied.values()) <= count_spare_bytes(memory, nodes, MEMORY, 0)
            if not fits:
                waits[uid] = Wait(nodes, sorted(occupied))
        if uid not in waits:
            taken.update(by_nodes)
    return waits
