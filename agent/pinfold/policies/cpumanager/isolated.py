"""Decides which containers get the CPUs of the boot option `isolcpus=`, with `node.isolatedCPUs: exclusive`.

The kernel does not balance threads across isolated CPUs, so they are never in the shared pool, and a container gets
either isolated or ordinary CPUs. `CPUManager.ordinary_and_isolated_pools` returns these two pools, which the code also
calls *kinds*. The order of preference is that of nri-plugins' topology-aware policy.

The isolated CPUs are those of /sys/devices/system/cpu/isolated. They count as allocatable, but reports count only the kind
with more free CPUs as available on a NUMA node.

* The topology policy aligns only CPUs of the chosen kind. `best-effort` keeps that kind even if the other would be better
  aligned.
* A resize never changes a container's kind. A request can fail while enough CPUs of both kinds are free in total.
* A pod-level allocation has one kind, which depends on its size and on its containers' annotations.
* An init container's CPUs are reused only by containers of the same kind, so a pod can hold more CPUs than the scheduler counts.
* With `full-pcpus-only`, a core with threads of both kinds is never allocated.
* A reservation by quantity takes ordinary CPUs. If all others are isolated, the reserved CPUs are the whole shared pool.
* `state.confirmNewCPUs` does not apply to isolated CPUs.
* Isolated CPUs return to the shared pool on a released node, and in checkpoints that are exported for a kubelet.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import LOAD_BALANCING, PREFER_ISOLATED, ContainerKind, Pod, most_at_once
from pinfold.model.state import CPUState
from pinfold.policies.cpumanager.static import CPUManager

POD = ""  # used instead of a container name for the pod-level allocation
_BOOLEANS = frozendict(true=True, false=False)


@dataclass(frozen=True, slots=True)
class _ExclusiveCPURequest:
    """One set of exclusive CPUs that a pod needs."""

    name: str
    count: int
    is_lasting: bool  # False for an init container, whose CPUs later containers can reuse
    kinds: tuple[CPUSet, ...]  # the acceptable CPU pools (ordinary, isolated), in order of preference


def requests_isolated_cpus(pod: Pod, container: str) -> bool | None:
    """Return True if the pod's annotations request isolated CPUs, False if they opt out, and None otherwise.

    The most specific nri-plugins annotation takes precedence, followed by CRI-O's annotation. Unrecognized values are
    ignored.
    """
    annotations = pod.annotations
    for key in (f"{PREFER_ISOLATED}/container.{container}", f"{PREFER_ISOLATED}/pod", PREFER_ISOLATED):
        if (wish := _BOOLEANS.get(annotations.get(key, "").lower())) is not None:
            return wish
    balancing = annotations.get(f"{LOAD_BALANCING}/{container}", annotations.get(LOAD_BALANCING))
    return True if balancing == "disable" else None


def generate_cpu_pool_assignments(
    manager: CPUManager, pod: Pod, cpus_by_container: Mapping[str, int], free_cpus: CPUSet, min_shared_cpus: int
) -> Iterator[dict[str, CPUSet]]:
    """Yield the ways to assign ordinary or isolated CPUs to each container, in order of preference.

    Only assignments that fit in the free CPUs are yielded. If none fits, one fallback is yielded, which assigns each
    container to the pool with more free CPUs. The rejection message then reports that pool's free CPU count.

    cpus_by_container: the exclusive CPU count by container name, or under the key `POD` for the whole pod.
    free_cpus: the unallocated CPUs, both ordinary and isolated.
    min_shared_cpus: the number of CPUs that must stay in the shared pool.
    """
    ordinary, isolated = manager.ordinary_and_isolated_pools
    requests = _exclusive_cpu_requests(manager, pod, cpus_by_container)
    room = {kind: len(manager.usable((free_cpus - manager.reserved) & kind)) for kind in (ordinary, isolated)}
    spare = {**room, ordinary: min(room[ordinary], len(free_cpus - manager.isolated) - min_shared_cpus)}
    dead_ends: set[tuple[int, int]] = set()

    def generate_feasible_assignments(
        request_index: int, free_by_pool: Mapping[CPUSet, int]
    ) -> Iterator[dict[str, CPUSet]]:
        if request_index == len(requests):
            yield {}
        elif (request_index, free_by_pool[isolated]) not in dead_ends:
            request, found = requests[request_index], False
            for kind in (kind for kind in request.kinds if request.count <= free_by_pool[kind]):
                for rest in generate_feasible_assignments(
                    request_index + 1, {**free_by_pool, kind: free_by_pool[kind] - request.count * request.is_lasting}
                ):
                    found = True
                    yield {request.name: kind, **rest}
            if not found:
                dead_ends.add((request_index, free_by_pool[isolated]))

    yield from generate_feasible_assignments(0, spare)
    if (0, spare[isolated]) in dead_ends:
        yield {each.name: max(each.kinds, key=room.__getitem__) for each in requests}


def generate_single_pool_assignments(
    manager: CPUManager, pod: Pod, cpus_by_container: Mapping[str, int]
) -> Iterator[dict[str, CPUSet]]:
    """Yield two fallback assignments of containers to CPU pools.

    The first uses ordinary CPUs for all containers. The second uses isolated CPUs for every container that accepts them.
    """
    requests = _exclusive_cpu_requests(manager, pod, cpus_by_container)
    for kind in manager.ordinary_and_isolated_pools:
        yield {each.name: kind if kind in each.kinds else each.kinds[0] for each in requests}


def _exclusive_cpu_requests(
    manager: CPUManager, pod: Pod, cpus_by_container: Mapping[str, int]
) -> list[_ExclusiveCPURequest]:
    """Return the pod's requests for exclusive CPUs, in allocation order.

    Each request lists the acceptable CPU pools in order of preference. Unless an annotation says otherwise, an init
    container that requests one CPU prefers the isolated pool only if a later container also prefers that pool.
    """
    ordinary, isolated = manager.ordinary_and_isolated_pools

    def cpu_pools_by_preference(requests_isolated: bool | None, isolated_by_default: bool) -> tuple[CPUSet, ...]:
        if requests_isolated is False:
            return (ordinary,)
        return (isolated, ordinary) if requests_isolated or isolated_by_default else (ordinary, isolated)

    if POD in cpus_by_container:
        wishes = {requests_isolated_cpus(pod, each.name) for each in pod.containers} - {None}
        return [
            _ExclusiveCPURequest(
                POD,
                cpus_by_container[POD],
                True,
                cpu_pools_by_preference(all(wishes) if wishes else None, cpus_by_container[POD] == 1),
            )
        ]
    requests: list[_ExclusiveCPURequest] = []
    for container in reversed(pod.containers):
        if count := cpus_by_container.get(container.name):
            is_lasting = container.kind is not ContainerKind.INIT
            by_default = count == 1 and (is_lasting or any(each.kinds[0] == isolated for each in requests))
            accepted = cpu_pools_by_preference(requests_isolated_cpus(pod, container.name), by_default)
            requests.insert(0, _ExclusiveCPURequest(container.name, count, is_lasting, accepted))
    return requests


def peak_cpu_demand_by_pool(
    manager: CPUManager, container_sizes: Iterable[tuple[ContainerKind, CPUSet, int]]
) -> Sequence[tuple[CPUSet, int]]:
    """Return the peak number of ordinary CPUs and of isolated CPUs that a pod needs after a resize.

    A container that has only isolated CPUs gets additional isolated CPUs. Any other container gets ordinary CPUs.

    container_sizes: each container's kind, current cpuset and desired CPU count, in spec order.
    """
    container_sizes = list(container_sizes)

    def cpus_needed_from_pool(cpu_pool: CPUSet, current_cpus: CPUSet, desired_count: int) -> int:
        return len(current_cpus & cpu_pool) + (
            desired_count - len(current_cpus) if manager.cpu_pool_for_resize(current_cpus) == cpu_pool else 0
        )

    return [
        (kind, most_at_once((life, cpus_needed_from_pool(kind, held, total)) for life, held, total in container_sizes))
        for kind in manager.ordinary_and_isolated_pools
    ]


def describe_free_ordinary_and_isolated_cpus(manager: CPUManager, free_cpus: CPUSet) -> str:
    """Return a rejection message suffix with the number of free ordinary and isolated CPUs."""
    ordinary, isolated = (len((free_cpus - manager.reserved) & kind) for kind in manager.ordinary_and_isolated_pools)
    return (
        "; a container gets either ordinary or isolated CPUs (node.isolatedCPUs: exclusive), "
        f"and {ordinary} ordinary and {isolated} isolated CPUs are free"
    )


def describe_missing_load_balancing(manager: CPUManager | None, cpu_state: CPUState, pod: Pod) -> str:
    """Describe the pod's containers that lack kernel load balancing because they use isolated CPUs; "" if there are none."""
    if manager is None or not manager.isolated:
        return ""
    texts = []
    for name, cpus in cpu_state.entries.get(pod.uid, {}).items():
        isolated = cpus & manager.isolated
        if isolated and isolated != cpus:
            texts.append(f"container {name} mixes isolated CPUs {isolated} with ordinary ones, so recreate the pod")
        elif len(isolated) > 1:
            texts.append(
                f"container {name} has isolated CPUs {isolated}, so the application must set the CPU affinity of each thread"
            )
    return f"the kernel does not balance threads across isolated CPUs: {'; '.join(texts)}" if texts else ""
