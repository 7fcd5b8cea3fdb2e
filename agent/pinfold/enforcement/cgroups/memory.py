"""Reads and writes the files of memory cgroups for the holds of `pinfold.enforcement.rules.memory_holds`.

The writes bypass systemd and the runtime, so that neither remembers a hold.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from pinfold.enforcement.cgroups.errors import CgroupAction, CgroupGoneError, run_all_writes, translate_os_error
from pinfold.enforcement.cgroups.files import CgroupFiles, cgroup_and_descendants, parse_counters
from pinfold.enforcement.rules.memory_holds import (
    POD,
    UNLIMITED_BYTES,
    CgroupMemory,
    HeldPod,
    MemoryHold,
    choose_restored_limit,
)

_HOLD_FILES = {1: "memory.limit_in_bytes", 2: "memory.high"}  # by cgroup version
_OOM_CONTROL = "memory.oom_control"
_MAX = "max"


class MemoryCgroups:
    """The memory cgroups, by their directories relative to `root`. The methods raise CgroupError."""

    def __init__(self, root: Path, files: CgroupFiles) -> None:
        self._root = f"{root}/".replace("//", "/")
        self._files = files

    def relative(self, path: str) -> str:
        """Return the name by which the other methods know this directory."""
        return path.removeprefix(self._root)

    def read_memory(self, directory: str, version: int, *, is_pod: bool = False) -> CgroupMemory:
        """Return the limits and the usage of a cgroup."""
        hold_file_bytes = self._read_bytes(directory, _HOLD_FILES[version])
        stat = parse_counters(self._read(directory, "memory.stat"))
        # tmpfs, shared memory and locked pages count as `file` and `cache` too, but are not on the two file lists.
        if version == 1:
            usage_bytes = self._read_bytes(directory, "memory.usage_in_bytes")
            cache_bytes = stat.get("total_active_file", 0) + stat.get("total_inactive_file", 0)
            needed_bytes = max(usage_bytes - cache_bytes, 0) + stat.get("total_swap", 0)
            return CgroupMemory(hold_file_bytes, hold_file_bytes, usage_bytes, needed_bytes)
        usage_bytes = self._read_bytes(directory, "memory.current")
        needed_bytes = max(usage_bytes - stat.get("active_file", 0) - stat.get("inactive_file", 0), 0)
        with suppress(CgroupGoneError):  # a kernel without swap accounting
            needed_bytes += self._read_bytes(directory, "memory.swap.current")
        protected_bytes = self._read_protected_cache(directory) if is_pod else 0
        limit_bytes = self._read_bytes(directory, "memory.max")
        return CgroupMemory(limit_bytes, hold_file_bytes, usage_bytes, needed_bytes, protected_bytes)

    def _read_protected_cache(self, directory: str) -> int:
        protected_bytes = 0
        with suppress(FileNotFoundError):
            for name in self._files.children(self._root + directory):
                with suppress(CgroupGoneError):
                    if least_bytes := self._read_bytes(f"{directory}/{name}", "memory.min"):
                        child = self.read_memory(f"{directory}/{name}", 2)
                        protected_bytes += max(min(least_bytes, child.usage_bytes) - child.needed_bytes, 0)
        return protected_bytes

    def list_without_oom_killer(self, directory: str) -> tuple[str, ...]:
        """Return the cgroups of version 1, at or below this one, whose OOM killer is disabled."""
        found = []
        for group in map(self.relative, cgroup_and_descendants(self._root + directory, self._files)):
            with suppress(CgroupGoneError):
                if parse_counters(self._read(group, _OOM_CONTROL)).get("oom_kill_disable"):
                    found.append(group)
        return tuple(found)

    def lower(self, hold: MemoryHold, value_bytes: int) -> None:
        """Write the next value of a hold. This returns when the kernel has reclaimed the cache above it, or has given up."""
        if hold.cgroup_version == 1:
            self._write(hold.directory, _OOM_CONTROL, "1")
        self._write(hold.directory, _HOLD_FILES[hold.cgroup_version], str(value_bytes))

    def lift(self, pod: HeldPod, restored: set[str], settled_limits: Mapping[str, int]) -> None:
        """Take back what is left of a pod's holds. A failure does not stop the other writes.

        restored: the directories that have their original values from earlier calls; this call updates it.
        settled_limits: the kubelet's limits by container, if the pod's status shows no resize.
        """
        holds = sorted(pod.holds, key=lambda hold: hold.container != POD)  # the pod's limit binds its containers too
        writes = [partial(self._restore_limit, hold, restored, settled_limits.get(hold.container)) for hold in holds]
        run_all_writes(writes)
        # only now, or a program that waits at a hold would be killed
        if any(hold.cgroup_version == 1 for hold in holds):
            self._restore_oom_killer(pod.directory, pod.without_oom_killer)

    def _restore_limit(self, hold: MemoryHold, restored: set[str], settled_bytes: int | None) -> None:
        name = _HOLD_FILES[hold.cgroup_version]
        with suppress(CgroupGoneError):
            found_bytes = self._read_bytes(hold.directory, name)
            if found_bytes != hold.original_bytes:
                restored.discard(hold.directory)
            was_restored = hold.directory in restored
            value = choose_restored_limit(hold, found_bytes, was_restored=was_restored, settled_bytes=settled_bytes)
            if value is not None:
                self._write(hold.directory, name, _MAX if value == UNLIMITED_BYTES else str(value))
                restored.add(hold.directory)

    def _restore_oom_killer(self, directory: str, earlier: Collection[str]) -> None:
        for _ in range(2):  # a container that was created meanwhile has inherited its pod's setting
            for group in self.list_without_oom_killer(directory):
                if group not in earlier:
                    with suppress(CgroupGoneError):
                        self._write(group, _OOM_CONTROL, "0")

    def _read_bytes(self, directory: str, name: str) -> int:
        text = self._read(directory, name)
        return UNLIMITED_BYTES if text == _MAX else int(text)

    def _read(self, directory: str, name: str) -> str:
        path = f"{self._root}{directory}/{name}"
        try:
            return self._files.read(path)
        except OSError as error:
            raise translate_os_error(0, CgroupAction.READ, path, error) from error

    def _write(self, directory: str, name: str, text: str) -> None:
        path = f"{self._root}{directory}/{name}"
        try:
            self._files.write(path, text)
        except OSError as error:
            raise translate_os_error(0, CgroupAction.MEMORY, path, error, text) from error
