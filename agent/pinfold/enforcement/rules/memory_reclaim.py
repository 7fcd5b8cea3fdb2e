"""Decides how much cache to reclaim, so that it does not block a memory decrease.

A database shrinks from 320Mi to 128Mi. Its processes need 20Mi, and its files fill the rest. The kubelet refuses a limit below a
usage that includes the page cache (validateMemoryResizeAction), and reads that usage from statistics that are seconds old. To
reclaim the cache once is not enough, because a reader refills it. pinfold therefore keeps the usage at 74Mi until the kubelet
has written its limit.

pinfold changes no setting for that. A lower `memory.high` or hard limit would stall the program if the agent were killed.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.enforcement.rules.kubelet_quotas import compute_pod_request_and_limits
from pinfold.model.pod import MEMORY, Pod, QOSClass
from pinfold.model.state import Resize, ResizeState

POD = ""  # stands for the pod's cgroup among the names of its containers
LEAST_CACHE_BYTES = 4 << 20  # a new limit must leave this much, for the program's own code
_MARGIN_BYTES = 64 << 20  # a reader of 1.6 GiB/s refills half of this between two writes
_MARGIN_DIVISOR = 32  # a large container has more readers


@dataclass(frozen=True, slots=True, kw_only=True)
class Decrease:
    """The memory of a cgroup whose limit the kubelet has yet to lower."""

    limit_bytes: int  # the new one
    usage_bytes: int
    needed_bytes: int  # see `subtract_cache`
    unwritten_bytes: int  # the cache that is dirty, or is being written back
    peak_bytes: int  # the highest usage so far

    @property
    def is_blocked(self) -> bool:
        """Whether the kubelet would refuse the limit now."""
        return self.usage_bytes >= self.limit_bytes

    @property
    def fits(self) -> bool:
        """Whether the program would fit the limit without its cache."""
        return self.needed_bytes + LEAST_CACHE_BYTES <= self.limit_bytes

    @property
    def fits_with_unwritten_cache(self) -> bool:
        """Whether the program would fit the limit now. If the limit is full of unwritten cache, the kernel kills the program."""
        return self.needed_bytes + self.unwritten_bytes + LEAST_CACHE_BYTES <= self.limit_bytes

    @property
    def may_be_between_peaks(self) -> bool:
        """Whether the program needs half of the limit, or has freed enough since its highest usage to have exceeded it."""
        freed_bytes = self.peak_bytes - self.usage_bytes
        in_use_bytes = self.needed_bytes + self.unwritten_bytes
        return in_use_bytes + max(in_use_bytes, freed_bytes) >= self.limit_bytes

    @property
    def excess_bytes(self) -> int:
        """The cache to reclaim, so that a few refills stay below the limit. Half of the room for cache stays in any case."""
        room_bytes = self.limit_bytes - self.needed_bytes
        margin_bytes = min(room_bytes // 2, max(_MARGIN_BYTES, self.limit_bytes // _MARGIN_DIVISOR))
        return max(self.usage_bytes - (self.limit_bytes - margin_bytes), 0)


def subtract_cache(usage_bytes: int, memory_stat: Mapping[str, int]) -> int:
    """Return the part of a cgroup's memory usage that the kernel cannot drop, on cgroup v2."""
    stat = Counter(memory_stat)
    # `file` includes tmpfs, shared memory and locked pages. The two lists lack those, but also the pages under reclaim.
    file_bytes = max(stat["active_file"] + stat["inactive_file"], stat["file"] - stat["shmem"] - stat["unevictable"])
    return usage_bytes - file_bytes - stat["slab_reclaimable"]


def list_memory_limits(pod: Pod) -> dict[str, int]:
    """Return the limits that the kubelet gives the cgroups of a pod of this size, in bytes by container name and for POD."""
    of_pod = pod.resources.limits.get(MEMORY) if pod.resources is not None else None
    limits = {}
    for container in pod.containers:
        if limit := container.resources.limits.get(MEMORY) or of_pod:
            limits[container.name] = limit.value()
    if total_bytes := compute_pod_request_and_limits(pod).memory_limit_bytes:
        limits[POD] = total_bytes
    return limits


def may_await_decrease(pod: Pod, resize: Resize, *, awaits_restart: bool) -> bool:
    """Return whether the kubelet may have a Guaranteed pod's lower limit to apply, and has no newer size to decide on.

    Its error can reach the status 15 seconds after the sizes. A failure can also leave only the pod's own limit to be lowered.

    awaits_restart: the resize restarts a container, whose program may use its old limit until it has stopped.
    """
    if resize.actual is None or resize.state is ResizeState.PENDING or pod.terminating or awaits_restart:
        return False
    actual = list_memory_limits(resize.actual)
    is_lower = any(limit_bytes < actual.get(name, 0) for name, limit_bytes in list_memory_limits(pod).items())
    return (is_lower or bool(resize.error)) and pod.status.qos_class == QOSClass.GUARANTEED


def plan_reclaim(decreases: Mapping[str, Decrease]) -> dict[str, int]:
    """Return the bytes to reclaim, by container name and for POD.

    The pod gives up only what its containers do not, because that also takes the cache of containers that keep their limits.
    """
    excess = {name: decrease.excess_bytes for name, decrease in decreases.items() if name != POD}
    if POD in decreases:
        excess[POD] = decreases[POD].excess_bytes - sum(excess.values())
    return {name: size_bytes for name, size_bytes in excess.items() if size_bytes > 0}
