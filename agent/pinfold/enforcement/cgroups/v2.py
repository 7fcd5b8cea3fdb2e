"""Reads and writes cgroup v2, the unified hierarchy (kernel: cgroup-v2.rst).

The kernel accepts a cpuset even if its CPUs are offline or missing from the parent. The tasks then run on all of the
parent's CPUs. Every write is therefore verified by reading the `.effective` file.

Controllers must be enabled in every ancestor, and only leaf cgroups can have processes.

Other programs may create cpuset partitions. A partition's CPUs are missing from the `.effective` file of every cgroup
outside the partition, including its ancestors.

Before Linux 5.17, a write of either set fails with EBUSY unless the cgroup then contains the configured CPUs and memory nodes of
each child (validate_change in kernel/cgroup/cpuset.c). An empty set contains nothing. A child may still exceed its parent.

To detect such a kernel, pinfold may create the temporary cgroup `pinfold-probe`. Containers get the same CPUs and memory nodes
as on later kernels, but a pod's pause process may run on any CPU, as under the static kubelet.
"""

import errno
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import (
    CgroupAction,
    CgroupBusyError,
    CgroupError,
    CgroupGoneError,
    CgroupTimeoutError,
    CpusetLockedError,
    NoControllerError,
    NotEffectiveError,
    PartitionError,
    run_all_writes,
    translate_os_error,
)
from pinfold.enforcement.cgroups.files import (
    MAX_DEPTH,
    CgroupFiles,
    cgroup_and_ancestors,
    cgroup_and_descendants,
    cgroup_directory,
    parse_counters,
    parse_cpuset_cached,
)
from pinfold.enforcement.rules.memory_reclaim import LEAST_CACHE_BYTES, subtract_cache
from pinfold.enforcement.rules.pin_limits import CPU_QUOTA, MEMORY_HIGH, MEMORY_MAX, Limits
from pinfold.model.cgroup_settings import (
    CFS_PERIOD_US,
    EVERY_SETTING,
    NO_LIMIT,
    Observed,
    Settings,
    quota_and_period,
    weight_of,
)
from pinfold.model.cpuset import CPUSet, NodeMask, union

_MAX = "max"
_NO_CPUS = CPUSet()
_SETS = frozendict({"cpuset.cpus": CgroupAction.CPUS, "cpuset.mems": CgroupAction.MEMS})
_ROOT = PurePosixPath()
_PROBE = PurePosixPath("pinfold-probe")
_MAX_NARROWED_LEVELS = 4  # each level multiplies the writes, and a workload can nest its own cgroups
_FILE_LISTS = ("active_file", "inactive_file")  # in memory.stat


class CgroupV2:
    """A cgroup v2 hierarchy.

    root: the cgroup2 mount point.
    controllers: the controllers to enable and use.
    """

    version = 2

    def __init__(self, root: Path, controllers: frozenset[str], files: CgroupFiles) -> None:
        self._root = str(root)
        self._controllers = controllers
        self._files = files
        # cached by the root's effective CPUs
        self._partitions: tuple[str, Mapping[PurePosixPath, CPUSet]] | None = None
        self._own: dict[str, PurePosixPath] = {}  # this process's cgroup, by the cpuset file that cannot be written
        self._children_block: bool | None = None  # None until it is probed

    @property
    def controllers(self) -> frozenset[str]:
        return self._controllers

    def directories(self, group: PurePosixPath) -> tuple[Path, ...]:
        return (Path(self._directory_path(group)),)

    def directory(self, controller: str, group: PurePosixPath) -> str | None:
        return self._directory_path(group)

    def exists(self, group: PurePosixPath) -> bool:
        return os.path.isdir(self._directory_path(group))  # noqa: PTH112 - pathlib costs more than the call

    def children(self, group: PurePosixPath) -> list[str]:
        path = self._directory_path(group)
        try:
            return self._files.children(path)
        except OSError as error:
            raise translate_os_error(2, CgroupAction.READ, path, error) from error

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        cpus = parse_cpuset_cached(self._read_optional(group, "cpuset.cpus") or "")
        effective = parse_cpuset_cached(self._read(group, "cpuset.cpus.effective"))
        mems = None if settings_to_read.mems is None else self._read_optional(group, "cpuset.mems")
        weight = None if settings_to_read.shares is None else self._read_optional(group, "cpu.weight")
        memory = None if settings_to_read.memory_bytes is None else self._read_optional(group, "memory.max")
        if group == self._own.get("cpuset.cpus"):
            cpus = effective
        if mems is not None and group == self._own.get("cpuset.mems"):
            mems = self._read(group, "cpuset.mems.effective")
        return Observed(
            cpus=cpus,
            effective=effective,
            mems=parse_cpuset_cached(mems).mask if mems else 0,
            quota_us=None
            if settings_to_read.quota_us is None
            else _parse_cpu_max(self._read_optional(group, "cpu.max")),
            weight=int(weight) if weight else None,
            memory_bytes=None if memory is None else NO_LIMIT if memory == _MAX else int(memory),
            effective_mems=parse_cpuset_cached(self._read(group, "cpuset.mems.effective")).mask if mems else None,
            withheld=_NO_CPUS if cpus <= effective else (cpus - effective) & self.partition_cpus(),
        )

    def children_block_parents(self) -> bool:
        if self._children_block is None:  # vendors backport, so the kernel's version does not tell
            self._children_block = True  # unless the probe succeeds; on a newer kernel, that only costs more writes
            with suppress(CgroupError), ExitStack() as cleanup:
                cleanup.callback(self.remove, _PROBE)
                self.create(_PROBE / "child")
                for group, name in ((_PROBE / "child", "cpuset.cpus"), (_PROBE, "cpuset.mems")):
                    self.store_set(group, name, self._read_set(_ROOT, f"{name}.effective"), levels=0)
                self._children_block = False
        return self._children_block

    def partition_cpus(self) -> CPUSet:
        return union(self._find_partitions().values())

    def _find_partitions(self) -> Mapping[PurePosixPath, CPUSet]:
        """Return the valid cpuset partitions. The result is cached until the root cgroup's effective CPUs change."""
        remaining = self._read(_ROOT, "cpuset.cpus.effective")
        if self._partitions is None or self._partitions[0] != remaining:
            self._partitions = remaining, dict(self._find_descendant_partitions(_ROOT))
        return self._partitions[1]

    def _find_descendant_partitions(self, parent: PurePosixPath) -> Iterator[tuple[PurePosixPath, CPUSet]]:
        """Yield the cpuset partitions under `parent`, with their CPUs.

        The search descends only into cgroups that can contain a partition: other partitions and, since Linux 6.7,
        cgroups with `cpuset.cpus.exclusive`.
        """
        for name in self.children(parent) if len(parent.parts) < MAX_DEPTH else ():
            group = parent / name
            with suppress(CgroupGoneError):
                is_partition = self._read_optional(group, "cpuset.cpus.partition") in ("root", "isolated")
                if is_partition:
                    yield group, CPUSet.parse(self._read(group, "cpuset.cpus.effective"))
                if is_partition or self._read_optional(group, "cpuset.cpus.exclusive"):
                    yield from self._find_descendant_partitions(group)

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        if self._read_optional(group, "memory.current") is None:
            return None
        usage, stat = self._read_memory_usage(group)
        if usage <= limit_bytes:
            return usage
        needed = subtract_cache(usage, stat)
        if needed > limit_bytes:
            return needed  # the resize will be retried, so do not drop the cache in vain
        # The counters are an estimate. Writing memory.max kills if they are wrong, whereas memory.reclaim only fails.
        try:
            self._write(group, "memory.reclaim", str(usage - limit_bytes), CgroupAction.RECLAIM)
        except NoControllerError:  # before Linux 5.19
            return max(self._read_usage_without_clean_cache(group), min(usage, needed + LEAST_CACHE_BYTES))
        except CgroupTimeoutError:
            raise
        except CgroupError:
            return self._read_memory_usage(group)[0]
        return self._read_usage_without_clean_cache(group)  # a busy reader has already refilled the cache

    def _read_memory_usage(self, group: PurePosixPath) -> tuple[int, Mapping[str, int]]:
        stat = parse_counters(self._read_optional(group, "memory.stat") or "")
        return int(self._read(group, "memory.current")), stat

    def _read_usage_without_clean_cache(self, group: PurePosixPath) -> int:
        usage, stat = self._read_memory_usage(group)
        unwritten = stat.get("file_dirty", 0) + stat.get("file_writeback", 0)
        return max(usage - max(sum(stat.get(name, 0) for name in _FILE_LISTS) - unwritten, 0), 0)

    def read_limits(self, group: PurePosixPath) -> Limits:
        found = {}
        quota, _, period = (self._read_optional(group, "cpu.max") or _MAX).partition(" ")
        if quota != _MAX:
            # rounded up, because systemd rounds the quota down to whole microseconds of any period
            found[CPU_QUOTA] = -(-1000 * int(quota) // int(period or CFS_PERIOD_US))
        for setting, name in ((MEMORY_MAX, "memory.max"), (MEMORY_HIGH, "memory.high")):
            if (text := self._read_optional(group, name) or _MAX) != _MAX:
                found[setting] = int(text)
        return found

    def read_effective_cpuset(self, group: PurePosixPath) -> tuple[CPUSet, NodeMask]:
        return (
            CPUSet.parse(self._read(group, "cpuset.cpus.effective")),
            CPUSet.parse(self._read(group, "cpuset.mems.effective")).mask,
        )

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        run_all_writes(self._build_writes(group, settings))

    def _build_writes(self, group: PurePosixPath, settings: Settings) -> list[Callable[[], None]]:
        writes: list[Callable[[], None]] = []
        if settings.mems is not None:
            mems = CPUSet(settings.mems)
            writes.append(lambda: self._write_cpuset(group, "cpuset.mems", mems))
        if settings.cpus is not None:
            cpus = settings.cpus
            write_cpus = self._extend_cpuset if settings.inherits else self._write_cpuset
            writes.append(lambda: write_cpus(group, "cpuset.cpus", cpus))
        if settings.memory_bytes is not None and "memory" in self._controllers:
            limit = _MAX if settings.memory_bytes == NO_LIMIT else str(settings.memory_bytes)
            writes.append(lambda: self._write(group, "memory.max", limit, CgroupAction.MEMORY))
        if "cpu" in self._controllers:
            if settings.shares is not None:
                weight = str(weight_of(settings.shares))
                writes.append(lambda: self._write(group, "cpu.weight", weight, CgroupAction.SHARES))
            if (quota_us := settings.quota_us) is not None:
                writes.append(lambda: self._write_quota(group, quota_us))
        return writes

    def _write_quota(self, group: PurePosixPath, quota_us: int) -> None:
        current = (self._read_optional(group, "cpu.max") or "").partition(" ")[2]
        quota, period = quota_and_period(quota_us, int(current or CFS_PERIOD_US))
        self._write(group, "cpu.max", f"{_MAX if quota == NO_LIMIT else quota} {period}", CgroupAction.QUOTA)

    def create(self, group: PurePosixPath) -> None:
        for level in cgroup_and_ancestors(group):
            if level.parts:
                self._mkdir(self._directory_path(level))
            if level != group:
                self._enable_controllers(level)

    def inherit_parent_cpuset(self, group: PurePosixPath) -> None:
        for name, action in _SETS.items():
            if self._read(group, name):
                self._write(group, name, "\n", action)  # on v2, an empty set means "inherit from the parent"

    def list_pids(self, group: PurePosixPath) -> tuple[int, ...]:
        return self._list_ids(group, "cgroup.procs")

    def list_threads(self, group: PurePosixPath) -> tuple[int, ...]:
        return self._list_ids(group, "cgroup.threads")

    def _list_ids(self, group: PurePosixPath, file_name: str) -> tuple[int, ...]:
        found: set[int] = set()
        for path in cgroup_and_descendants(self._directory_path(group), self._files):
            try:
                found.update(int(line) for line in self._files.read(f"{path}/{file_name}").split())
            except OSError as error:
                failed = translate_os_error(2, CgroupAction.READ, path, error)
                # EOPNOTSUPP: a threaded cgroup; its processes are listed in the parent
                if error.errno == errno.EOPNOTSUPP or (
                    isinstance(failed, CgroupGoneError) and path != self._directory_path(group)
                ):
                    continue
                raise failed from error
        return tuple(sorted(found))

    def has_own_tasks(self, group: PurePosixPath) -> bool:
        try:
            return bool(self._read(group, "cgroup.procs"))
        except CgroupError as error:
            if error.errno == errno.EOPNOTSUPP:  # a threaded cgroup, such as Kata's sandbox
                return bool(self._read(group, "cgroup.threads"))
            raise

    def remove(self, group: PurePosixPath) -> None:
        for path in reversed(cgroup_and_descendants(self._directory_path(group), self._files)):
            try:
                self._files.rmdir(path)
            except OSError as error:
                failed = translate_os_error(2, CgroupAction.REMOVE, path, error)
                if not isinstance(failed, CgroupGoneError):
                    raise failed from error

    def _directory_path(self, group: PurePosixPath) -> str:
        return cgroup_directory(self._root, group)

    def _mkdir(self, path: str) -> None:
        try:
            self._files.mkdir(path)
        except FileExistsError:
            return
        except OSError as error:
            raise translate_os_error(2, CgroupAction.CREATE, path, error) from error

    def _enable_controllers(self, group: PurePosixPath) -> None:
        """Enable the controllers for the cgroup's children."""
        missing = self._controllers - set(self._read(group, "cgroup.subtree_control").split())
        if missing:
            text = " ".join(f"+{controller}" for controller in sorted(missing))
            self._write(group, "cgroup.subtree_control", text, CgroupAction.CONTROL)

    def _read(self, group: PurePosixPath, name: str) -> str:
        path = f"{self._directory_path(group)}/{name}"
        try:
            return self._files.read(path)
        except OSError as error:
            raise self._to_cgroup_error(CgroupAction.READ, path, error) from error

    def _read_optional(self, group: PurePosixPath, name: str) -> str | None:
        """Read a cgroup file, or return None if it is missing.

        A file can be missing in the root cgroup, or because its controller is disabled.
        """
        path = f"{self._directory_path(group)}/{name}"
        try:
            return self._files.read(path)
        except OSError as error:
            if error.errno == errno.ENOENT:
                return None
            raise self._to_cgroup_error(CgroupAction.READ, path, error) from error

    def _write(self, group: PurePosixPath, name: str, value: str, action: CgroupAction) -> None:
        path = f"{self._directory_path(group)}/{name}"
        try:
            self._files.write(path, value)
        except OSError as error:
            raise self._to_cgroup_error(action, path, error, value) from error

    def _to_cgroup_error(self, action: CgroupAction, path: str, error: OSError, value: str = "") -> CgroupError:
        file = Path(path)
        if error.errno == errno.ENOENT and file.parent.is_dir() and not file.exists():
            controller = file.name.partition(".")[0]
            return NoControllerError(
                path, f"the {controller} controller is not enabled for this cgroup", number=errno.ENOENT
            )
        return translate_os_error(2, action, path, error, value)

    def _read_set(self, group: PurePosixPath, name: str) -> CPUSet:
        with suppress(CgroupGoneError):
            return parse_cpuset_cached(self._read_optional(group, name) or "")
        return _NO_CPUS

    def store_set(self, group: PurePosixPath, name: str, ids: CPUSet, levels: int = _MAX_NARROWED_LEVELS) -> None:
        """Write the CPUs or memory nodes. Children that block the write are narrowed for its duration, down to `levels`."""
        try:
            self._write(group, name, str(ids), _SETS[name])
            return
        except CgroupBusyError:
            self._children_block = True
            if not levels:
                raise
        children = [group / child for child in self.children(group)]
        (other,) = _SETS.keys() - {name}
        if self._is_set_only_below(group, children, other):
            if self._is_set_only_below(group, children, name):
                raise CpusetLockedError(self._directory_path(group), "its children's cpusets block every write")
            everything = self._read_set(_ROOT, f"{other}.effective")
            if self._read_set(group.parent, name) and not self._read_set(group.parent, other):
                with suppress(CgroupError):  # so that this cgroup does not block the kubelet's writes to kubepods
                    self.store_set(group.parent, other, everything, levels=0)
            self.store_set(group, other, everything, levels - 1)
        with ExitStack() as restore:
            for file_name, limit in ((other, self._read_set(group, other)), (name, ids)):
                for child in children:
                    configured = self._read_set(child, file_name)
                    if limit and not configured <= limit:
                        self._store_child_set(child, file_name, (configured & limit) or limit, levels - 1)
                        restore.callback(self._store_child_set, child, file_name, configured, levels - 1)
            self._write(group, name, str(ids), _SETS[name])

    def _store_child_set(self, child: PurePosixPath, name: str, ids: CPUSet, levels: int) -> None:
        with suppress(CgroupGoneError):
            self.store_set(child, name, ids, levels)

    def _is_set_only_below(self, group: PurePosixPath, children: list[PurePosixPath], name: str) -> bool:
        return not self._read_set(group, name) and any(self._read_set(child, name) for child in children)

    def _extend_cpuset(self, group: PurePosixPath, file_name: str, cpuset: CPUSet) -> None:
        """Make the cgroup follow its parent, which it already does if its cpuset is empty."""
        if self._own.get(file_name) == group:
            del self._own[file_name]
        if self._read(group, file_name):
            self.store_set(group, file_name, cpuset)

    def _write_cpuset(self, group: PurePosixPath, file_name: str, cpuset: CPUSet) -> None:
        if not cpuset:
            raise ValueError(f"{group}/{file_name}: cannot write an empty cpuset")
        try:
            self.store_set(group, file_name, cpuset)
        except CgroupError as error:
            # With the mount option nsdelegate, a process cannot write the root cgroup of its own cgroup namespace
            # (cgroup-v2.rst, "Delegation"). This affects an agent in an unprivileged container. If that cgroup's cpuset
            # is empty, it inherits the pod's cpuset.
            if error.errno != errno.EPERM or self._read(group, file_name) or os.getpid() not in self.list_pids(group):
                raise
            self._own[file_name] = group
            return
        effective = CPUSet.parse(self._read(group, f"{file_name}.effective"))
        if effective == cpuset:
            return
        path, accepted = (
            f"{self._directory_path(group)}/{file_name}",
            f"{str(cpuset)!r} was accepted, but the effective set is {str(effective)!r}",
        )
        if file_name == "cpuset.cpus":
            if effective == cpuset - self.partition_cpus():
                return
            for partition, cpus in reversed(list(self._find_partitions().items())):
                if group.is_relative_to(partition) or cpuset <= cpus:
                    raise PartitionError(path, f"{accepted}: {partition} is a cpuset partition with CPUs {cpus}")
        raise NotEffectiveError(
            path, f"{accepted}; the parent cgroup has {self._read(group.parent, f'{file_name}.effective')!r}"
        )


def _parse_cpu_max(text: str | None) -> int | None:
    """Convert cpu.max ("max 100000" or "50000 100000") to microseconds per CFS_PERIOD_US."""
    if text is None:
        return None
    quota, _, period = text.partition(" ")
    return NO_LIMIT if quota == _MAX else int(quota) * CFS_PERIOD_US // int(period or CFS_PERIOD_US)
