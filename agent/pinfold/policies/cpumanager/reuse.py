"""Lets an init container reuse the CPUs of its pod's other containers, in an admission and in a resize.

While an init container runs, the only other running containers are the sidecars that started before it. The init container
reuses as many CPUs of the remaining containers as it can, so that the pod holds no more than its peak request.
"""

from collections.abc import Mapping
from itertools import takewhile

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import ContainerKind, Pod
from pinfold.policies.cpumanager.division import Division, grow_divided
from pinfold.policies.cpumanager.growth import grow
from pinfold.policies.cpumanager.static import CPUManager
from pinfold.policies.cpumanager.whole_cores import whole_core_counts


def find_running_cpus(pod: Pod, cpus: Mapping[str, CPUSet], name: str) -> CPUSet:
    """Return the CPUs of the sidecars that run beside this init container. `cpus` has the pod's cpusets by container."""
    earlier = takewhile(lambda container: container.name != name, pod.containers)
    return union(cpus.get(each.name, CPUSet()) for each in earlier if each.kind is ContainerKind.SIDECAR)


def find_reusable_cpus(pod: Pod, cpus: Mapping[str, CPUSet], name: str) -> CPUSet:
    """Return the CPUs of the pod's other containers that do not run beside this init container."""
    return union(own for other, own in cpus.items() if other != name) - find_running_cpus(pod, cpus, name)


def count_reused_cpus(manager: CPUManager, reusable: CPUSet, others: CPUSet, count: int) -> int:
    """Return how many of `count` CPUs to take from `reusable`: as many as possible, if `others` can provide the rest."""
    most = min(count, len(reusable))
    if not manager.searches_cores:
        return most
    rests = whole_core_counts(manager.topology, others, count)
    return next((each for each in whole_core_counts(manager.topology, reusable, count) if count - each in rests), most)


def reuse_cpus(
    manager: CPUManager, division: Division, reusable: CPUSet, free: CPUSet, held: CPUSet, total: int
) -> CPUSet:
    """Grow an init container's cpuset, which may be empty, towards `total` CPUs. The caller adds the rest from `free`.

    Raises NotEnoughCPUs or SMTAlignmentError.
    """
    count = count_reused_cpus(manager, reusable - held, free, total - len(held))
    divided = grow_divided(manager, division, reusable, held, len(held) + count)
    return divided or grow(manager, reusable, held, count, None)
