"""Compares memory allocations with the pages that the NUMA nodes really have.

An allocation reserves nothing in the kernel, so processes without pinned memory can take its pages.

Page cache and reclaimable slab count as free, but swap does not.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.cpuset import NodeMask, bits
from pinfold.model.pod import MEMORY, ContainerKind
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.state import PodPhase, State
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.policies.memorymanager.tables import blocks_by_owner, bytes_by_group, find_memory_groups

type ByNode = Mapping[int, int]  # bytes
type Available = Mapping[int, Mapping[str, int]]  # NUMA node -> resource -> bytes that are free or reclaimable
type Pool = tuple[NodeMask, str]  # a NUMA node, or a group that multi-node allocations tie together, and a resource

CALM_SAMPLES = 6  # a shortage ends after this many samples in a row with enough memory
_CALM_MARGIN = 0.02  # of the unused memory, which must then be available in addition
_RESOLUTION = 0.1  # a smaller change of a shortage is not published
NEGLIGIBLE_BYTES = 8 << 20  # what a runtime may touch before a container is pinned


@dataclass(frozen=True, slots=True)
class MissingMemory:
    """The allocated memory that a pool cannot provide."""

    missing_bytes: int
    uids: tuple[str, ...]  # the pods that have not used all of their allocation there
    calm_samples: int = 0


def sum_available(available: Available, nodes: NodeMask, resource: str) -> int | None:
    """Return the available bytes of these NUMA nodes; None if that is unknown for one of them."""
    sizes = [available[node][resource] for node in bits(nodes) if resource in available.get(node, {})]
    return sum(sizes) if len(sizes) == nodes.bit_count() else None


def sum_on_nodes(usage: ByNode, nodes: NodeMask) -> int:
    """Return the bytes on these NUMA nodes."""
    return sum(size for node, size in usage.items() if nodes >> node & 1)


def count_bytes_to_move(usage: ByNode, nodes: NodeMask, allocated_bytes: int) -> int:
    """Return what these NUMA nodes must have available before a running workload is confined to them; 0 if it is there already.

    The rest of its allocation counts too, or it would be killed as soon as it grows.
    """
    total = sum(usage.values())
    inside = sum_on_nodes(usage, nodes)
    return max(total, allocated_bytes) - inside if total - inside > NEGLIGIBLE_BYTES else 0


def list_promises(state: State) -> dict[str, Mapping[Pool, int]]:
    """Return the allocated bytes that each pod may still need, by UID."""
    memory = state.grants.memory
    groups = find_memory_groups(memory)
    promises: dict[str, Mapping[Pool, int]] = {}
    for uid in {**memory.entries, **memory.pod_entries}:
        record = state.pods.get(uid)
        if record is None or record.phase is PodPhase.TERMINAL:
            continue
        init = {container.name for container in record.pod.containers if container.kind is ContainerKind.INIT}
        lasting = sum((blocks for name, blocks in blocks_by_owner(memory, uid).items() if name not in init), ())
        promises[uid] = {
            (nodes, resource): size
            for nodes, sizes in bytes_by_group(lasting, groups).items()
            for resource, size in sizes.items()
        }
    return promises


def find_unused(
    promises: Mapping[str, Mapping[Pool, int]], get_usage: Callable[[str, str], ByNode | None]
) -> Mapping[Pool, Mapping[str, int]]:
    """Return the bytes that the pods are allocated but do not use, by UID.

    get_usage: returns the usage of a UID and a resource, without reclaimable page cache; None if it is unknown.
    """
    unused: dict[Pool, dict[str, int]] = {}
    for uid, pools in promises.items():
        for (nodes, resource), size in pools.items():
            by_pod = unused.setdefault((nodes, resource), {})
            if (usage := get_usage(uid, resource)) is None:
                continue
            # pages on other NUMA nodes count against the pod's limit too
            below_limit = sum(part for (_, kind), part in pools.items() if kind == resource) - sum(usage.values())
            if (rest := min(size - sum_on_nodes(usage, nodes), below_limit)) > 0:
                by_pod[uid] = rest
    return unused


def update_shortages(
    before: Mapping[Pool, MissingMemory], unused: Mapping[Pool, Mapping[str, int]], readings: Sequence[Available]
) -> dict[Pool, MissingMemory]:
    """Return the shortages after one sample. One begins at once, but ends slowly, so that it does not flap.

    readings: from before and after the pods were read. The higher one counts, because a pod may have grown or shrunk meanwhile.
    """
    shortages = {}
    for pool, by_pod in unused.items():
        known = [size for reading in readings if (size := sum_available(reading, *pool)) is not None]
        if not known:
            continue
        needed = sum(by_pod.values())
        missing = needed - max(known)
        last = before.get(pool)
        if missing > 0:
            if last is not None and abs(missing - last.missing_bytes) < last.missing_bytes * _RESOLUTION:
                missing = last.missing_bytes
            shortages[pool] = MissingMemory(missing, tuple(by_pod))
        elif last is not None:
            margin = needed * _CALM_MARGIN if pool[1] == MEMORY else 0
            calm_samples = last.calm_samples + 1 if -missing >= margin else 0
            if calm_samples < CALM_SAMPLES:
                shortages[pool] = replace(last, calm_samples=calm_samples)
    return shortages


def describe_shortage(pool: Pool, missing_bytes: int, pods: str, spreading: str = "") -> Problem:
    """Describe a shortage and its remedy.

    spreading: the result of `suggest_spreading`.
    """
    nodes, resource = pool
    lack = (
        f"{format_numa_nodes(nodes)} cannot provide {format_bytes(missing_bytes)} of the {resource} allocated to {pods}"
    )
    if resource != MEMORY:
        remedy = "stop the other programs that use them, or add hugepages there"
        return advise(f"{lack}: too few free hugepages", remedy, ProblemKind.MEMORY)
    remedy = "limit or move the processes without pinned memory, or cover them with reservedMemory"
    if spreading:
        remedy += f"; {spreading}"
    return advise(f"{lack}, which risks an OOM kill below the limit", remedy, ProblemKind.MEMORY)
