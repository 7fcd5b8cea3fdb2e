"""Reads and reclaims the memory of a cgroup for `pinfold.enforcement.rules.memory_reclaim`. It needs cgroup v2 and Linux 5.19."""

from pathlib import Path

from pinfold.enforcement.cgroups.files import CgroupFiles, parse_counters
from pinfold.enforcement.rules.memory_reclaim import Decrease, subtract_cache

STEP_BYTES = 32 << 20  # a write returns when it has reclaimed, and meanwhile delays the removal of its cgroup


def can_reclaim(directory: str) -> bool:
    """Return whether the kernel can be asked to reclaim this cgroup's cache."""
    return Path(directory, "memory.reclaim").exists()


def read_decrease(files: CgroupFiles, directory: str, limit_bytes: int) -> Decrease | None:
    """Return None unless the cgroup still has a higher limit than this one. Raises OSError."""
    present = files.read(f"{directory}/memory.max")
    if present != "max" and int(present) <= limit_bytes:
        return None
    stat = parse_counters(files.read(f"{directory}/memory.stat"))
    # `memory.current` is from another moment, so a reader's new cache would count as the program's own memory.
    counted_bytes = sum(stat.get(name, 0) for name in ("anon", "file", "kernel", "sock", "hugetlb"))
    return Decrease(
        limit_bytes=limit_bytes,
        usage_bytes=int(files.read(f"{directory}/memory.current")),
        needed_bytes=subtract_cache(counted_bytes, stat),
        unwritten_bytes=stat.get("file_dirty", 0) + stat.get("file_writeback", 0),
        peak_bytes=int(files.read(f"{directory}/memory.peak")),
    )


def reclaim(files: CgroupFiles, directory: str, size_bytes: int) -> bool:
    """Reclaim up to STEP_BYTES, and return whether the kernel has found that much. Raises OSError."""
    try:
        files.write(f"{directory}/memory.reclaim", str(min(size_bytes, STEP_BYTES)))
    except BlockingIOError:  # for example, the pages are not written back yet
        return False
    return True
