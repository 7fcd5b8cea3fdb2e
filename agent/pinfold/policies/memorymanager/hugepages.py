"""Compares the hugepages that a pod would be allocated with those that are actually free.

The memory manager counts allocations, while the kernel counts pages. Pods that are not Guaranteed, and other programs
on the node, use hugepages that the memory manager does not track (kubernetes/kubernetes#134395, KEP-5759).
The caller reads the free page counts from sysfs.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum

from pinfold.model.cpuset import NodeMask, node_ids, node_mask
from pinfold.model.pod import Pod, is_hugepages
from pinfold.model.state import Grants
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.rejection import AllocationError

# the reason recorded when a pod is admitted although too few hugepages are actually free
HUGEPAGES_IN_USE = "HugepagesInUse"


class FreeHugepagesRule(StrEnum):
    """The values of `node.freeHugepages`: how to treat a pod if too few hugepages are actually free."""

    IGNORE = "ignore"
    WARN = "warn"
    REFUSE = "refuse"


@dataclass(frozen=True, slots=True)
class FreeHugepages:
    """The hugepages that are free at this moment."""

    rule: FreeHugepagesRule
    free: Mapping[int, Mapping[str, int]]  # NUMA id -> resource ("hugepages-2Mi") -> bytes, as the kernel reports
    # UIDs of the pods that are not rejected, because they may have their pages already
    running: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class MissingHugepages:
    """A shortage of free hugepages of one size for a pod."""

    resource: str
    nodes: NodeMask  # the NUMA nodes of the allocation
    asked: int  # requested bytes
    free: int  # bytes that are free on these nodes

    def __str__(self) -> str:
        where = ", ".join(map(str, node_ids(self.nodes)))
        return f"{self.resource}: requested={self.asked}, actually free={self.free} on NUMA nodes {where}"


class HugepagesInUse(AllocationError):  # noqa: N818 - a negative result, not a failure
    """Too few hugepages are free, because pages are in use outside the memory manager's allocations."""

    failed_manager = ""

    def __init__(self, missing: tuple[MissingHugepages, ...]) -> None:
        super().__init__(
            f"not enough free hugepages, {'; '.join(map(str, missing))}",
            hint="hugepages are in use outside Guaranteed pods: check free_hugepages and nr_hugepages under "
            "/sys/devices/system/node, or set node.freeHugepages to warn",
        )


def missing_hugepages(grants: Grants, pod: Pod, free: Mapping[int, Mapping[str, int]]) -> tuple[MissingHugepages, ...]:
    """Return the pod's hugepage requests for which the kernel reports too few free pages.

    Pages that are allocated to other pods but not yet used count as free, because the kernel reports them as free.
    A pod without pinned memory may use pages from all NUMA nodes. NUMA nodes with an unknown free count are not checked.

    grants: the node's allocations after the pod's admission.
    """
    return tuple(
        MissingHugepages(resource, nodes, asked, there)
        for resource, nodes, asked in _hugepage_requests(grants, pod, node_mask(free))
        if nodes and asked > (there := sum(free[node].get(resource, 0) for node in node_ids(nodes)))
    )


def check_free_hugepages(grants: Grants, pod: Pod, hugepages: FreeHugepages) -> None:
    """Raise HugepagesInUse if the pod's allocation needs more hugepages than the kernel reports as free."""
    missing = missing_hugepages(grants, pod, hugepages.free)
    if missing and pod.uid not in hugepages.running:
        raise HugepagesInUse(missing)


def with_returned_hugepages(hugepages: FreeHugepages, grants: Grants, pod: Pod) -> FreeHugepages:
    """Return the free hugepages after a pod has exited that uses all it has requested, evenly on its NUMA nodes."""
    free = {node: dict(sizes) for node, sizes in hugepages.free.items()}
    for resource, nodes, size in _hugepage_requests(grants, pod, node_mask(free)):
        for node in node_ids(nodes):
            free[node][resource] = free[node].get(resource, 0) + math.ceil(size / nodes.bit_count())
    return FreeHugepages(hugepages.rule, free, hugepages.running - {pod.uid})


def _hugepage_requests(grants: Grants, pod: Pod, reported_numa_nodes: NodeMask) -> Iterator[tuple[str, NodeMask, int]]:
    sizes: dict[tuple[str, NodeMask], int] = {}
    for block in charged_blocks(grants.memory, pod.uid):
        if is_hugepages(block.type) and not block.nodes & ~reported_numa_nodes:
            sizes[block.type, block.nodes] = sizes.get((block.type, block.nodes), 0) + block.size
    if not charged_blocks(grants.memory, pod.uid):
        sizes = {(name, reported_numa_nodes): size for name, size in count_hugepages(pod).items()}
    for (resource, nodes), size in sorted(sizes.items()):
        yield resource, nodes, size


def asks_for_hugepages(pod: Pod) -> bool:
    """Return whether the pod requests hugepages, so that the caller knows whether to read the free page counts from sysfs."""
    return bool(count_hugepages(pod))


def count_hugepages(pod: Pod) -> Mapping[str, int]:
    """Return the pod's hugepages in bytes by resource, which are also the hugetlb limits of its cgroup."""
    specs = [pod.resources, *(container.resources for container in pod.containers)]
    if not any(is_hugepages(name) for spec in specs if spec for name in (*spec.requests, *spec.limits)):
        return {}  # much faster than adding up the requests
    requests = pod_requests(pod, SizingOptions())
    return {name: amount.value() for name, amount in requests.items() if is_hugepages(name) and amount}
