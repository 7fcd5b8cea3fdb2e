"""A model of where the kernel keeps the pods' pages, on two NUMA nodes.

The pages of a confined pod migrate to its node. Any other pod renews its pages about daily, and takes the new ones where its
CPUs are, unless that node is full.
"""

import math
from collections.abc import Iterable, Mapping, Sequence

from benchmarks.month.pods import GIB, Pod

NODE_MIB = 128 * GIB
_HOST_MIB = 1500  # on each NUMA node
_RENEWAL_HOURS = 24


def count_free_mib(pods: Iterable[Pod]) -> list[int]:
    """Return the free memory by NUMA node. It is negative if confined pods use more than there is."""
    free = [NODE_MIB - _HOST_MIB] * 2
    for pod in pods:
        free[0] -= pod.pages[0]
        free[1] -= pod.pages[1]
    return free


def place_pages(pods: Sequence[Pod], homes: Mapping[str, int], cpu_shares: Mapping[str, float], hours: float) -> None:
    """Update the pages of the running pods, after this many hours.

    homes: the NUMA node of each confined pod, by UID.
    cpu_shares: the part of each pod's CPUs that is on NUMA node 0, by UID.
    """
    for pod in pods:
        if pod.uid in homes:
            pod.pages = [0, 0]
            pod.pages[homes[pod.uid]] = pod.used_mib
    free = count_free_mib(pods)
    for pod in pods:
        if pod.uid in homes:
            continue
        used, before = pod.used_mib, sum(pod.pages)
        kept_share = math.exp(-hours / _RENEWAL_HOURS) * min(1, used / (before or 1))
        renewed = used - kept_share * before
        first = round(kept_share * pod.pages[0] + renewed * cpu_shares[pod.uid])
        room = [free[0] + pod.pages[0], free[1] + pod.pages[1]]
        first = min(first, room[0])
        first = min(max(first, used - room[1], 0), used)
        pod.pages = [first, used - first]
        free = [room[0] - first, room[1] - pod.pages[1]]
