"""One interface to the cgroup hierarchy, whether it is v2, v1 or hybrid.

A cgroup is identified by its path relative to the hierarchy root. `pinfold.model.cgroup_names` validates the names.
"""

import errno
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Protocol

from pinfold.enforcement.cgroups.errors import CgroupAction, NoControllerError, translate_os_error
from pinfold.enforcement.cgroups.files import CgroupFiles, CpusetBatch, KernelCgroupFiles, TimeLimitedCgroupFiles
from pinfold.enforcement.rules.pin_limits import Limits
from pinfold.model.cgroup_settings import EVERY_SETTING, Observed, Settings
from pinfold.model.cpuset import CPUSet
lazy from pinfold.enforcement.cgroups.v1 import CgroupV1
lazy from pinfold.enforcement.cgroups.v2 import CgroupV2


class Hierarchy(Protocol):
    """An interface for reading and writing cgroups.

    Methods raise CgroupGoneError if the cgroup does not exist, and CgroupError for other failures.
    """

    @property
    def version(self) -> int: ...

    @property
    def controllers(self) -> frozenset[str]:
        """The available cgroup controllers: a subset of cpuset, cpu, memory and (on cgroup v1) cpuacct."""

    def directories(self, group: PurePosixPath) -> tuple[Path, ...]:
        """Return the cgroup's directories: one on cgroup v2, and one per controller on v1."""

    def directory(self, controller: str, group: PurePosixPath) -> str | None:
        """Return the cgroup's directory for this controller; None if the controller is not mounted on cgroup v1."""

    def exists(self, group: PurePosixPath) -> bool: ...

    def children(self, group: PurePosixPath) -> list[str]:
        """Return the sorted names of the direct child cgroups."""

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        """Read the cgroup's CPUs, and each other setting whose field in `settings_to_read` is not None."""

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        """Return the memory usage in bytes that a new limit must cover; None if there is no memory controller.

        If the result is at most `limit_bytes`, the limit can be written without an OOM kill. To that end, page cache above
        the limit may be reclaimed. Raises CgroupTimeoutError while that is still in progress.
        """

    def read_limits(self, group: PurePosixPath) -> Limits:
        """Return the cgroup's own CPU quota and memory limits."""

    def read_effective_cpuset(self, group: PurePosixPath) -> tuple[CPUSet, int]:
        """Return the cgroup's effective CPUs and memory nodes (as a mask)."""

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        """Write the settings and verify that they are in effect.

        If a write fails, the remaining settings are still written, and then the first error is raised. An empty
        cpuset is rejected without being written.
        """

    def create(self, group: PurePosixPath) -> None:
        """Create the cgroup and any missing ancestors, each with the CPUs and memory nodes of its parent."""

    def inherit_parent_cpuset(self, group: PurePosixPath) -> None:
        """Reset the cgroup's CPUs and memory nodes to those of its parent, for example after hotplug."""

    def list_pids(self, group: PurePosixPath) -> tuple[int, ...]:
        """Return the PIDs in the cgroup and its descendants, in ascending order."""

    def list_threads(self, group: PurePosixPath) -> tuple[int, ...]:
        """Return the thread IDs in the cgroup and its descendants. On cgroup v2, those of other PID namespaces are 0."""

    def has_own_tasks(self, group: PurePosixPath) -> bool:
        """Return whether the cgroup has any tasks, not counting those in its child cgroups.

        On cgroup v1, only tasks in the caller's PID namespace are visible.
        """

    def children_block_parents(self) -> bool:
        """Return whether the kernel rejects a cpuset that lacks a part of a child's. May create a temporary cgroup."""

    def partition_cpus(self) -> CPUSet:
        """Return the CPUs that belong to cpuset partitions. Tasks outside the partitions cannot use these CPUs."""

    def remove(self, group: PurePosixPath) -> None:
        """Remove the cgroup and its descendants, if it exists. Raises CgroupBusyError if they have tasks."""


def write_cpus_in_batch(hierarchy: Hierarchy, files: TimeLimitedCgroupFiles, batch: CpusetBatch) -> Sequence[bool]:
    """Write the CPUs of many cgroups. Return for each whether they are in effect; if not, call `hierarchy.write`."""
    cpusets = [(str(hierarchy.directory("cpuset", group)), cpus) for group, cpus in batch]
    return files.write_cpus(cpusets, verify=hierarchy.version == 2)


_V1_PROBE_FILES = frozendict(
    cpuset="cpuset.cpus",
    cpu="cpu.shares",
    memory="memory.limit_in_bytes",
    cpuacct="cpuacct.usage",
)


def detect_hierarchy(
    root: Path, files: CgroupFiles | None = None, *, controllers: frozenset[str] = frozenset(_V1_PROBE_FILES)
) -> Hierarchy:
    """Return the hierarchy under `root` (normally /sys/fs/cgroup) that has the cpuset controller.

    controllers: the controllers to use, if available.

    Raises NoControllerError if no hierarchy has the cpuset controller.
    """
    files = files or KernelCgroupFiles()
    for unified in (root, root / "unified"):
        available = _read_v2_controllers(unified, files)
        if "cpuset" in available:
            return CgroupV2(unified, controllers & available, files)
    mounts = {name: path for name, path in _find_v1_mounts(root, files).items() if name in controllers}
    if "cpuset" not in mounts:
        raise NoControllerError(root, "no cgroup hierarchy has the cpuset controller")
    return CgroupV1(mounts, files)


def _read_v2_controllers(mount_point: Path, files: CgroupFiles) -> frozenset[str]:
    try:
        return frozenset(files.read(str(mount_point / "cgroup.controllers")).split())
    except OSError:
        return frozenset()  # no cgroup v2 here


def _find_v1_mounts(root: Path, files: CgroupFiles) -> Mapping[str, Path]:
    """Return the mount point of each controller. Controllers may share a directory, such as "cpu,cpuacct"."""
    try:
        names = files.children(str(root))
    except OSError as error:
        raise translate_os_error(0, CgroupAction.READ, root, error) from error
    mounts: dict[str, Path] = {}
    for name in names:
        for controller in name.split(","):
            if controller in _V1_PROBE_FILES and _file_exists(root / name / _V1_PROBE_FILES[controller], files):
                mounts[controller] = root / name
    return mounts


def _file_exists(path: Path, files: CgroupFiles) -> bool:
    try:
        files.read(str(path))
    except OSError as error:
        return error.errno not in (errno.ENOENT, errno.ENOTDIR)
    return True
