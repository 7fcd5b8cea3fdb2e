"""cgroup v1: one hierarchy per controller, all with the same cgroup names (kernel: cgroup-v1/cpusets.rst).

Differences from v2: a child's cpuset and quota must fit within its parent's. A new cpuset is empty and accepts no
tasks. An offlined CPU is removed from every cpuset permanently. An accepted write is always in effect.

In a resize, the kubelet can report `permission denied` (without NRI) or `invalid argument`. A later attempt succeeds if the
agent is running.
"""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import (
    CgroupAction,
    CgroupBusyError,
    CgroupError,
    CgroupGoneError,
    CgroupPermissionError,
    OutsideParentError,
    run_all_writes,
    translate_os_error,
)
from pinfold.enforcement.cgroups.files import (
    CgroupFiles,
    cgroup_and_ancestors,
    cgroup_and_descendants,
    cgroup_directory,
    parse_counters,
    parse_cpuset_cached,
)
from pinfold.enforcement.rules.pin_limits import CPU_QUOTA, MEMORY_MAX, Limits
from pinfold.model.cgroup_settings import CFS_PERIOD_US, EVERY_SETTING, NO_LIMIT, Observed, Settings, quota_and_period
from pinfold.model.cpuset import CPUSet, NodeMask

_NO_MEMORY_LIMIT = 1 << 62  # the kernel reports no limit as 2^63 rounded down to a page; real limits are far lower
_SHRINK_ATTEMPTS = 3  # a child can be created with the old cpuset after the others have shrunk
_NEW_CHILD_SECONDS = 0.1


class CgroupV1:
    """A cgroup v1 hierarchy.

    mounts: the mount point of each controller: cpuset and, if available, cpu, memory and cpuacct.
    """

    version = 1

    def __init__(self, mounts: Mapping[str, Path], files: CgroupFiles) -> None:
        # cpuset comes first, because it is the only controller that may reject a task
        self._mounts = {name: str(path) for name, path in {"cpuset": mounts["cpuset"], **mounts}.items()}
        self._files = files

    @property
    def controllers(self) -> frozenset[str]:
        return frozenset(self._mounts)

    def directories(self, group: PurePosixPath) -> tuple[Path, ...]:
        return tuple(Path(cgroup_directory(mount, group)) for mount in dict.fromkeys(self._mounts.values()))

    def directory(self, controller: str, group: PurePosixPath) -> str | None:
        return self._directory_path(controller, group) if controller in self._mounts else None

    def exists(self, group: PurePosixPath) -> bool:
        return os.path.isdir(self._directory_path("cpuset", group))  # noqa: PTH112 - pathlib costs more than the call

    def children(self, group: PurePosixPath) -> list[str]:
        path = self._directory_path("cpuset", group)
        try:
            return self._files.children(path)
        except OSError as error:
            raise translate_os_error(1, CgroupAction.READ, path, error) from error

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        cpus = parse_cpuset_cached(self._read("cpuset", group, "cpuset.cpus"))
        return Observed(
            cpus=cpus,
            # on v1, the configured and effective CPUs are equal (kernel/cgroup/cpuset.c, legacy hierarchy)
            effective=cpus,
            mems=0
            if settings_to_read.mems is None
            else parse_cpuset_cached(self._read("cpuset", group, "cpuset.mems")).mask,
            quota_us=None if settings_to_read.quota_us is None else self._read_cpu_quota(group),
            shares=None if settings_to_read.shares is None else self._read_int("cpu", group, "cpu.shares"),
            memory_bytes=None if settings_to_read.memory_bytes is None else self._read_memory_limit(group),
        )

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        usage = self._read_int("memory", group, "memory.usage_in_bytes")
        if usage is None or usage <= limit_bytes:
            return usage
        # Writing the limit reclaims the cache. If that is not enough, the write fails with EBUSY and kills nothing.
        # cgroup v1 does not say which kernel memory is cache, such as dentries, so that write decides.
        stat = parse_counters(self._read("memory", group, "memory.stat"))
        kernel_bytes = self._read_int("memory", group, "memory.kmem.usage_in_bytes") or 0
        return max(usage - stat.get("total_active_file", 0) - stat.get("total_inactive_file", 0) - kernel_bytes, 0)

    def read_limits(self, group: PurePosixPath) -> Limits:
        quota, memory = self._read_cpu_quota(group) or NO_LIMIT, self._read_memory_limit(group) or NO_LIMIT
        found = {CPU_QUOTA: quota if quota == NO_LIMIT else quota * 1000 // CFS_PERIOD_US, MEMORY_MAX: memory}
        return {setting: value for setting, value in found.items() if value != NO_LIMIT}

    def read_effective_cpuset(self, group: PurePosixPath) -> tuple[CPUSet, NodeMask]:
        return (
            CPUSet.parse(self._read("cpuset", group, "cpuset.effective_cpus")),
            CPUSet.parse(self._read("cpuset", group, "cpuset.effective_mems")).mask,
        )

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        run_all_writes(self._build_writes(group, settings))

    def _build_writes(self, group: PurePosixPath, settings: Settings) -> list[Callable[[], None]]:
        writes: list[Callable[[], None]] = []
        if settings.mems is not None:
            mems = CPUSet(settings.mems)
            writes.append(lambda: self._write_cpuset(group, "cpuset.mems", mems, CgroupAction.MEMS))
        if settings.cpus is not None:
            cpus = settings.cpus
            writes.append(lambda: self._write_cpuset(group, "cpuset.cpus", cpus, CgroupAction.CPUS))
        if settings.memory_bytes is not None and "memory" in self._mounts:
            limit = str(settings.memory_bytes)
            writes.append(lambda: self._write("memory", group, "memory.limit_in_bytes", limit, CgroupAction.MEMORY))
        if settings.shares is not None and "cpu" in self._mounts:
            shares = str(settings.shares)
            writes.append(lambda: self._write("cpu", group, "cpu.shares", shares, CgroupAction.SHARES))
        if settings.quota_us is not None and "cpu" in self._mounts:
            quota = settings.quota_us
            writes.append(lambda: self._write_quota(group, quota))
        return writes

    def create(self, group: PurePosixPath) -> None:
        for controller, mount in self._mounts.items():
            for level in cgroup_and_ancestors(group)[1:]:
                made = self._mkdir(cgroup_directory(mount, level))
                if controller == "cpuset" and (made or not self._read("cpuset", level, "cpuset.cpus")):
                    self.inherit_parent_cpuset(level)

    def inherit_parent_cpuset(self, group: PurePosixPath) -> None:
        cpus, mems = self.read_effective_cpuset(group.parent)
        self.write(group, Settings(cpus=cpus, mems=mems))

    def list_pids(self, group: PurePosixPath) -> tuple[int, ...]:
        return self._list_ids(group, "cgroup.procs")

    def list_threads(self, group: PurePosixPath) -> tuple[int, ...]:
        return self._list_ids(group, "tasks")

    def _list_ids(self, group: PurePosixPath, file_name: str) -> tuple[int, ...]:
        found: set[int] = set()
        for path in cgroup_and_descendants(self._directory_path("cpuset", group), self._files):
            try:
                found.update(int(line) for line in self._files.read(f"{path}/{file_name}").split())
            except OSError as error:
                gone = translate_os_error(1, CgroupAction.READ, path, error)
                if not isinstance(gone, CgroupGoneError) or path == self._directory_path("cpuset", group):
                    raise gone from error
        return tuple(sorted(found))

    def has_own_tasks(self, group: PurePosixPath) -> bool:
        return bool(self._read("cpuset", group, "cgroup.procs"))

    def children_block_parents(self) -> bool:
        return True

    def partition_cpus(self) -> CPUSet:
        return CPUSet()

    def remove(self, group: PurePosixPath) -> None:
        for mount in self._mounts.values():
            for path in reversed(cgroup_and_descendants(cgroup_directory(mount, group), self._files)):
                try:
                    self._files.rmdir(path)
                except OSError as error:
                    failed = translate_os_error(1, CgroupAction.REMOVE, path, error)
                    if not isinstance(failed, CgroupGoneError):
                        raise failed from error

    def _directory_path(self, controller: str, group: PurePosixPath) -> str:
        return cgroup_directory(self._mounts[controller], group)

    def _mkdir(self, path: str) -> bool:
        try:
            self._files.mkdir(path)
        except FileExistsError:
            return False
        except OSError as error:
            raise translate_os_error(1, CgroupAction.CREATE, path, error) from error
        return True

    def _read(self, controller: str, group: PurePosixPath, name: str) -> str:
        return self._read_file(f"{self._directory_path(controller, group)}/{name}")

    def _read_file(self, path: str) -> str:
        try:
            return self._files.read(path)
        except OSError as error:
            raise translate_os_error(1, CgroupAction.READ, path, error) from error

    def _write(self, controller: str, group: PurePosixPath, name: str, value: str, action: CgroupAction) -> None:
        path = f"{self._directory_path(controller, group)}/{name}"
        try:
            self._files.write(path, value)
        except OSError as error:
            raise translate_os_error(1, action, path, error, value) from error

    def _write_cpuset(self, group: PurePosixPath, file_name: str, cpuset: CPUSet, action: CgroupAction) -> None:
        if not cpuset:
            raise ValueError(f"{group}/{file_name}: cannot write an empty cpuset")
        shrinks = not parse_cpuset_cached(self._read("cpuset", group, file_name)) <= cpuset
        for attempts_left in reversed(range(_SHRINK_ATTEMPTS)):
            if shrinks:
                self._wait_for_new_children(group, file_name)
            try:
                self._write("cpuset", group, file_name, str(cpuset), action)
                return
            except CgroupBusyError:
                if not attempts_left:
                    raise
                self._shrink_descendants(group, file_name, cpuset, action)
            except OutsideParentError as error:
                raise self._translate_eacces(group, file_name, cpuset, error) from error

    def _wait_for_new_children(self, group: PurePosixPath, file_name: str) -> None:
        """Wait briefly until no child cgroup has an empty cpuset.

        The kubelet and runc create a cgroup, read its parent's cpuset and write that to the new one. If the parent shrinks in
        between, their write fails, and the kubelet retries the pod only after ten seconds.
        """
        path, ready, end = self._directory_path("cpuset", group), set[str](), time.monotonic() + _NEW_CHILD_SECONDS
        with suppress(OSError):  # the write reports the error
            # list again after the reads, so that the write directly follows the last check
            while (new := set(self._files.children(path)) - ready) and time.monotonic() < end:
                for name in new:
                    with suppress(FileNotFoundError):
                        if self._files.read(f"{path}/{name}/{file_name}"):
                            ready.add(name)
                if not new <= ready:
                    time.sleep(0.002)

    def _translate_eacces(
        self, group: PurePosixPath, file_name: str, cpuset: CPUSet, error: CgroupError
    ) -> CgroupError:
        """Convert EACCES from a cpuset write into a specific error.

        The kernel returns EACCES both for missing permissions and for a cpuset that is not a subset of the parent's cpuset.
        """
        parent = CPUSet.parse(self._read("cpuset", group.parent, file_name))
        path = f"{self._directory_path('cpuset', group)}/{file_name}"
        if cpuset <= parent:
            return CgroupPermissionError(
                path, f"cannot write {str(cpuset)!r}: not permitted (EACCES)", number=error.errno
            )
        why = f"the parent cgroup has only {str(parent)!r}"
        return OutsideParentError(path, f"cannot write {str(cpuset)!r}: {why} (EACCES)", number=error.errno)

    def _shrink_descendants(self, group: PurePosixPath, file_name: str, cpuset: CPUSet, action: CgroupAction) -> None:
        """Shrink the cpuset of every descendant cgroup to a subset of `cpuset`, deepest cgroup first.

        cgroup v1 requires this before the parent can shrink, and the planned writes do not cover pause containers or
        nested cgroups.
        """
        for path in reversed(cgroup_and_descendants(self._directory_path("cpuset", group), self._files)[1:]):
            try:
                held = CPUSet.parse(self._files.read(f"{path}/{file_name}"))
                if not held <= cpuset:
                    self._files.write(f"{path}/{file_name}", str(held & cpuset or cpuset))
            except OSError as error:
                failed = translate_os_error(1, action, f"{path}/{file_name}", error)
                if not isinstance(failed, CgroupGoneError):
                    raise failed from error

    def _read_cpu_quota(self, group: PurePosixPath) -> int | None:
        quota = self._read_int("cpu", group, "cpu.cfs_quota_us")
        if quota is None or quota < 0:
            return quota if quota is None else NO_LIMIT
        period = self._read_int("cpu", group, "cpu.cfs_period_us") or CFS_PERIOD_US
        return quota * CFS_PERIOD_US // period

    def _write_quota(self, group: PurePosixPath, quota_us: int) -> None:
        current = self._read_int("cpu", group, "cpu.cfs_period_us") or CFS_PERIOD_US
        quota, period = quota_and_period(quota_us, current)
        if period != current:
            # the kernel may reject a new period under the old quota
            self._write("cpu", group, "cpu.cfs_quota_us", str(NO_LIMIT), CgroupAction.QUOTA)
            self._write("cpu", group, "cpu.cfs_period_us", str(period), CgroupAction.QUOTA)
        self._write("cpu", group, "cpu.cfs_quota_us", str(quota), CgroupAction.QUOTA)

    def _read_memory_limit(self, group: PurePosixPath) -> int | None:
        limit = self._read_int("memory", group, "memory.limit_in_bytes")
        return NO_LIMIT if limit is not None and limit >= _NO_MEMORY_LIMIT else limit

    def _read_int(self, controller: str, group: PurePosixPath, name: str) -> int | None:
        """Read an integer from a cgroup file; None if the controller is not mounted or the file does not exist."""
        if controller not in self._mounts:
            return None
        try:
            return int(self._read(controller, group, name))
        except CgroupGoneError:
            return None
