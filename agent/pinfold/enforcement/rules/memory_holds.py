"""Holds a cgroup below its new memory limit, so that page cache does not block a decrease.

A database shrinks from 320Mi to 128Mi. Its processes need 20Mi, and its files fill the rest. The kubelet refuses a limit below a
usage that includes the page cache (validateMemoryResizeAction), and reads that usage from statistics that are seconds old. To
reclaim the cache once is not enough, because a reader refills it. pinfold therefore holds the cgroup at 120Mi until the kubelet
has written its limit.

On cgroup v2, a hold is `memory.high`, which kills nothing. cgroup v1 has only the kubelet's own file, `memory.limit_in_bytes`, so
the OOM killer is disabled meanwhile. At either limit, a program without cache would wait. A hold is lifted before that.

The kubelet's statistics lag, so it can apply a decrease that the program has outgrown since the hold. With NRI and backend
`cgroup`, pinfold rejects that update. Otherwise, cgroup v2 kills the program, as it would after the resize. On cgroup v1 with
swap, the kernel can also swap out pages during a hold.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.enforcement.rules.kubelet_quotas import compute_pod_request_and_limits
from pinfold.model.pod import MEMORY, Pod, QOSClass
from pinfold.model.state import Resize, ResizeState

POD = ""  # stands for the pod's cgroup among the names of its containers
UNLIMITED_BYTES = (1 << 63) - 1
_MIB = 1 << 20
_PAGE_BYTES = 64 << 10  # the kernel rounds a limit down to whole pages, which have at most this size
_LEAST_CACHE_BYTES = 4 * _MIB  # a new limit must leave this much, for the program's own code
_MARGIN_BYTES = 8 * _MIB  # readahead takes the usage above `memory.high` for a moment
_MARGIN_DIVISOR = 64  # a large container has more readers
_STEP_BYTES = 32 * _MIB  # a write returns when it has reclaimed, and meanwhile delays the removal of its cgroup


@dataclass(frozen=True, slots=True)
class CgroupMemory:
    """The memory of a cgroup and its descendants, as the kernel reports it."""

    limit_bytes: int  # the hard limit
    hold_file_bytes: int  # the value in the file that a hold writes
    usage_bytes: int
    needed_bytes: int  # all but the page cache: anonymous, swapped, tmpfs, locked and kernel memory
    protected_bytes: int = 0  # the page cache that its children keep through `memory.min`, as with MemoryQoS

    def blocks(self, limit_bytes: int) -> bool:
        """Return whether the kubelet would refuse this limit now."""
        return limit_bytes < self.limit_bytes and limit_bytes <= self.usage_bytes


@dataclass(frozen=True, slots=True)
class MemoryHold:
    """The hold of one cgroup."""

    container: str  # or POD
    directory: str  # the memory cgroup, relative to `enforcement.cgroupRoot`
    cgroup_version: int
    original_bytes: int
    held_bytes: int

    def is_own_value(self, found_bytes: int) -> bool:
        """Return whether this is the held value, or a step on the way to it."""
        is_step = (found_bytes - self.held_bytes) % _STEP_BYTES == 0
        return is_step and self.held_bytes <= found_bytes < self.original_bytes


@dataclass(frozen=True, slots=True)
class HeldPod:
    """What is needed to take back the holds of a pod, which are lifted together. It is saved before the first write."""

    name: str  # "namespace/name"
    directory: str  # the pod's memory cgroup, relative to `enforcement.cgroupRoot`
    # On cgroup v1: the directories at or below it that had no OOM killer before. A new cgroup inherits that from its parent.
    without_oom_killer: tuple[str, ...]
    holds: tuple[MemoryHold, ...] = ()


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


def choose_held_limit(limit_bytes: int, needed_bytes: int) -> int | None:
    """Return the limit to hold until the kubelet has written `limit_bytes`; None if more than page cache is in its way.

    needed_bytes: the usage without the page cache.
    """
    room_bytes = limit_bytes - needed_bytes
    if room_bytes < _LEAST_CACHE_BYTES:
        return None
    margin_bytes = min(room_bytes // 4, max(_MARGIN_BYTES, limit_bytes // _MARGIN_DIVISOR))
    # An odd number of pages is no whole number of MiB, which tells a hold from the limits that the kubelet writes.
    return ((limit_bytes - margin_bytes) // _PAGE_BYTES | 1) * _PAGE_BYTES


def is_blocked_by_more_than_cache(limits: Mapping[str, int], cgroups: Mapping[str, CgroupMemory]) -> bool:
    """Return whether one of a pod's new limits stays below its usage. The kubelet then applies none, so no cache is dropped."""
    return any(
        memory.blocks(limits[name]) and choose_held_limit(limits[name], memory.needed_bytes) is None
        for name, memory in cgroups.items()
    )


def plan_holds(limits: Mapping[str, int], cgroups: Mapping[str, CgroupMemory]) -> dict[str, int]:
    """Return the limits to hold in those of a pod's cgroups that have a higher limit and too much cache, by name."""
    held = {}
    for name, memory in cgroups.items():
        held_bytes = choose_held_limit(limits[name], memory.needed_bytes + memory.protected_bytes)
        if memory.blocks(limits[name]) and held_bytes is not None and held_bytes < memory.hold_file_bytes:
            held[name] = held_bytes
    return held


def choose_next_step(hold: MemoryHold, memory: CgroupMemory) -> int | None:
    """Return the next value on the way down to the held limit; None if the cgroup has arrived there."""
    if memory.hold_file_bytes <= hold.held_bytes:
        return None
    excess_bytes = min(memory.usage_bytes, memory.hold_file_bytes) - hold.held_bytes
    return hold.held_bytes + max(excess_bytes - 1, 0) // _STEP_BYTES * _STEP_BYTES


def find_reason_to_lift(hold: MemoryHold, written_bytes: int, first: CgroupMemory, now: CgroupMemory) -> str:
    """Return why a hold must end at once; "" if it may stay.

    A program may take half of the room that the hold left it at first. The other half is the time to lift the hold.

    written_bytes: the last step, or the original value before the first step.
    first: the cgroup before the hold.
    """
    has_new_hard_limit = hold.cgroup_version == 2 and now.limit_bytes != first.limit_bytes
    if has_new_hard_limit or now.hold_file_bytes != written_bytes:
        return "the kubelet or systemd has written a limit"
    first_bytes = first.needed_bytes + first.protected_bytes
    is_outgrowing = 2 * (now.needed_bytes + now.protected_bytes) > first_bytes + hold.held_bytes
    return "the program has allocated more memory" if is_outgrowing else ""


def is_throttled(hold: MemoryHold, limit_bytes: int, memory: CgroupMemory) -> bool:
    """Return whether the usage is well above the written value, as with cache that is pinned or not yet written back."""
    return memory.usage_bytes - memory.hold_file_bytes > (limit_bytes - hold.held_bytes) // 2


def choose_restored_limit(
    hold: MemoryHold, found_bytes: int, *, was_restored: bool = False, settled_bytes: int | None = None
) -> int | None:
    """Return the value that takes back a hold; None if the file has the right one, or one that another program has written.

    was_restored: the file has had the original value from pinfold since the hold.
    settled_bytes: the kubelet's limit, if the pod's status shows no resize. On cgroup v1, a write of pinfold that coincided
        with the kubelet's has replaced that limit, because the kernel has no conditional write.
    """
    is_own = hold.is_own_value(found_bytes) or (was_restored and found_bytes == hold.original_bytes)
    wanted_bytes = hold.original_bytes if hold.cgroup_version == 2 or settled_bytes is None else settled_bytes
    return wanted_bytes if is_own and not 0 <= wanted_bytes - found_bytes < _PAGE_BYTES else None
