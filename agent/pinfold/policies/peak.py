"""Says what a pod must hold: the most that its containers use at the same time, as the scheduler counts it (KEP-753).

A pod with an init container of 10Gi and an app container of 4Gi holds 10Gi. The app container's block has 4Gi, and the init
container's block has the other 6Gi. That remainder stays allocated, because the init container runs again in a new sandbox.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.model.pod import ContainerKind, Pod, most_at_once
from pinfold.model.state import Blocks


@dataclass(frozen=True, slots=True)
class Peak:
    """The exclusive CPUs and the pinned memory that a pod must hold."""

    cpus: int
    memory: dict[str, int]  # bytes by resource


def find_peak(pod: Pod, cpus: Mapping[str, int], memory: Mapping[str, Mapping[str, int]]) -> Peak:
    """Return what a pod without a pod-level allocation must hold.

    cpus, memory: the sizes of its containers, by name. A container that is not listed counts as zero.
    """

    def peak_of(sizes: Mapping[str, int]) -> int:
        return most_at_once((container.kind, sizes.get(container.name, 0)) for container in pod.containers)

    by_resource: dict[str, dict[str, int]] = {}
    for name, request in memory.items():
        for resource, size in request.items():
            by_resource.setdefault(resource, {})[name] = size
    return Peak(peak_of(cpus), {resource: peak_of(sizes) for resource, sizes in by_resource.items()})


def list_init_containers(pod: Pod) -> list[str]:
    """Return the names of the pod's init containers, without its sidecars, in start order."""
    return [container.name for container in pod.containers if container.kind is ContainerKind.INIT]


def sum_blocks(*allocations: Blocks) -> Counter[str]:
    """Return the bytes by resource."""
    sizes = Counter[str]()
    for blocks in allocations:
        for block in blocks:
            sizes[block.type] += block.size
    return sizes


def find_init_shortage(pod: Pod, entries: Mapping[str, Blocks], name: str, request: Mapping[str, int]) -> Counter[str]:
    """Return the bytes that a pod lacks for one init container, which reuses all blocks but those of earlier sidecars.

    entries: the pod's blocks, by container.
    """
    init = list_init_containers(pod)
    sizes = {other: sum_blocks(blocks) for other, blocks in entries.items() if other not in init}
    peak = find_peak(pod, {}, {**sizes, name: request})
    return Counter(peak.memory) - sum_blocks(*entries.values())
