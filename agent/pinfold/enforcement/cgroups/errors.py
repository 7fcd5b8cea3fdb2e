"""Translates the kernel's cgroup errors into typed exceptions with hints.

The meaning of an errno depends on the operation and the cgroup version. The tables were checked against Linux 6.18
(v1) and 6.1 (v2). Sources: the kernel's cgroup-v1/cpusets.rst, cgroup-v2.rst and kernel/cgroup/cpuset.c.
"""

import errno
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from pathlib import Path

from pinfold.errors import AgentError
from pinfold.support.process.own_pod import hint_for_deployment


class CgroupAction(StrEnum):
    """A cgroup operation. Each value is the wording used for that operation in error messages."""

    READ = "read"
    CPUS = "set the CPUs of"
    MEMS = "set the memory nodes of"
    QUOTA = "set the CPU quota of"
    SHARES = "set the CPU weight of"
    MEMORY = "set the memory limit of"
    RECLAIM = "reclaim the memory of"
    ATTACH = "move a process into"
    CREATE = "create"
    REMOVE = "remove"
    CONTROL = "enable controllers in"


class CgroupError(AgentError):
    """The kernel rejected a cgroup operation, or accepted a write that did not take effect.

    path: the affected file or directory.
    errno: the kernel's error number; 0 if a write was accepted but is not in effect.
    """

    hint = "check the kernel log (dmesg); the agent retries in the next reconcile period"

    def __init__(self, path: Path | str, message: str, *, number: int = 0, hint: str | None = None) -> None:
        super().__init__(f"{path}: {message}", hint=hint)
        self.path = Path(path)
        self.errno = number


class CgroupGoneError(CgroupError):
    """The cgroup no longer exists, because its container or pod has terminated."""

    hint = "no action is needed: the container has terminated"


class OutsideParentError(CgroupError):
    """A cgroup's cpuset is not a subset of its parent's cpuset."""

    hint = (
        "add these CPUs to the parent cgroup, or set enforcement.parent to a cgroup that has them; "
        "cgroup v1 does not add a CPU back after it was offline"
    )


class CgroupBusyError(CgroupError):
    """A cgroup operation failed because the cgroup is in use: it has tasks or child cgroups, or a child's cpuset is larger."""


class CpusetLockedError(CgroupBusyError):
    """A cgroup has neither CPUs nor memory nodes, and its children have both. Before Linux 5.17, it can then get neither."""

    hint = "restart the processes in its child cgroups, or upgrade to Linux 5.17 or later"


class EmptyCpusetError(CgroupError):
    """An operation failed because it would leave tasks in a cpuset that has no CPUs or no memory nodes."""

    hint = "set cpuset.cpus and cpuset.mems before adding tasks, and do not clear them while the cgroup has tasks"


class OutOfRangeError(CgroupError):
    """A value is outside the range that the machine or the kernel supports."""


class InvalidSettingError(CgroupError):
    """The kernel rejected a value as invalid."""


class CgroupPermissionError(CgroupError):
    """The agent is not permitted to write to the cgroup."""

    hint = "run the agent as root with a writable cgroup file system; in a container, mount /sys/fs/cgroup read-write"


class NoControllerError(CgroupError):
    """A required cgroup controller is not mounted (cgroup v1), or is not enabled in the parent cgroup (cgroup v2)."""

    hint = (
        "enable the controller in cgroup.subtree_control of every parent cgroup (under systemd, set Delegate=yes), "
        "or enable it on the kernel command line"
    )


class CgroupLimitError(CgroupError):
    """The limit on the number or depth of cgroups has been reached."""

    hint = "raise cgroup.max.descendants and cgroup.max.depth of the parents, or remove cgroups that are no longer used"


class CgroupTimeoutError(CgroupError):
    """A cgroup write timed out, but may still take effect."""

    hint = "migrating or reclaiming memory can be slow; if this persists, check the kernel log (dmesg) for hung tasks"


class NotEffectiveError(CgroupError):
    """The kernel accepted a cpuset on cgroup v2, but the cgroup's effective cpuset is different."""

    hint = "check that these CPUs are online and listed in cpuset.cpus.effective of every parent cgroup"


class PartitionError(NotEffectiveError):
    """A cgroup's cpuset is not in effect, because another program has created a cpuset partition that overrides it."""

    hint = "recreate the pod, or remove the partition; CRI-O creates one for pods annotated with cpu-load-balancing.crio.io"


class RuntimeCallError(CgroupError):
    """The container runtime is unreachable, or rejected a request."""

    hint = "check that the container runtime is running and that " + hint_for_deployment(
        on_host="enforcement.runtimeEndpoint points to its socket",
        in_pod="the chart value distribution or paths.runtimeSocket selects its socket",
    )


class RuntimeUnavailableError(RuntimeCallError):
    """The container runtime is down, or has not answered in time."""


type _Meaning = tuple[type[CgroupError], str, str | None]

# (cgroup version or 0 for both, action or None for any, errno) -> (error class, message, hint or None for the class's
# hint)
_MEANINGS: Mapping[tuple[int, CgroupAction | None, int], _Meaning] = frozendict(
    {
        (0, None, errno.ENOENT): (CgroupGoneError, "the cgroup no longer exists", None),
        (0, None, errno.ENODEV): (CgroupGoneError, "the cgroup no longer exists", None),
        (0, None, errno.EPERM): (CgroupPermissionError, "not permitted", None),
        (0, None, errno.EACCES): (CgroupPermissionError, "not permitted", None),
        (0, None, errno.EROFS): (CgroupPermissionError, "the cgroup file system is mounted read-only", None),
        (0, None, errno.ETIMEDOUT): (CgroupTimeoutError, "timed out waiting for the kernel", None),
        (1, CgroupAction.CPUS, errno.EACCES): (
            OutsideParentError,
            "not a subset of the parent cgroup's cpuset",
            None,
        ),
        (1, CgroupAction.MEMS, errno.EACCES): (
            OutsideParentError,
            "not a subset of the parent cgroup's cpuset",
            None,
        ),
        (0, CgroupAction.CPUS, errno.EBUSY): (
            CgroupBusyError,
            "a child cgroup has a larger cpuset",
            "shrink the child cgroups first",
        ),
        (0, CgroupAction.MEMS, errno.EBUSY): (
            CgroupBusyError,
            "a child cgroup has a larger cpuset",
            "shrink the child cgroups first",
        ),
        (1, CgroupAction.MEMORY, errno.EBUSY): (
            CgroupBusyError,
            "memory usage exceeds the new limit and cannot be reclaimed",
            "raise the container's memory limit, or wait until its memory usage drops",
        ),
        (0, CgroupAction.REMOVE, errno.EBUSY): (
            CgroupBusyError,
            "the cgroup still contains tasks or child cgroups",
            "stop the cgroup's processes first",
        ),
        (2, CgroupAction.ATTACH, errno.EBUSY): (
            CgroupBusyError,
            "a cgroup with controllers enabled for its children cannot contain processes",
            "move the process into a leaf cgroup instead",
        ),
        (2, CgroupAction.CONTROL, errno.EBUSY): (
            CgroupBusyError,
            "the cgroup contains processes, which cgroup v2 allows only in leaf cgroups",
            "set enforcement.parent to a cgroup without processes (under systemd, a delegated slice)",
        ),
        (2, CgroupAction.ATTACH, errno.EOPNOTSUPP): (
            CgroupBusyError,
            "the cgroup or one of its ancestors is threaded",
            "use a cgroup whose cgroup.type is domain",
        ),
        (0, CgroupAction.ATTACH, errno.ENOSPC): (
            EmptyCpusetError,
            "the cgroup has no CPUs or no memory nodes yet",
            None,
        ),
        (0, CgroupAction.CPUS, errno.ENOSPC): (
            EmptyCpusetError,
            "a cgroup with tasks must have at least one CPU",
            None,
        ),
        (0, CgroupAction.MEMS, errno.ENOSPC): (
            EmptyCpusetError,
            "a cgroup with tasks must have at least one memory node",
            None,
        ),
        (0, CgroupAction.CREATE, errno.ENOSPC): (
            CgroupLimitError,
            "the limit on the number or depth of cgroups has been reached",
            None,
        ),
        (0, CgroupAction.CREATE, errno.EAGAIN): (
            CgroupLimitError,
            "the limit on the number or depth of cgroups has been reached",
            None,
        ),
        (0, CgroupAction.CPUS, errno.ERANGE): (
            OutOfRangeError,
            "a CPU does not exist on this machine",
            (
                "check that the CPUs are listed in /sys/devices/system/cpu/possible; "
                "run `pinfold checkpoint verify` to check whether the saved state is from another machine"
            ),
        ),
        (0, CgroupAction.MEMS, errno.ERANGE): (
            OutOfRangeError,
            "a memory node does not exist on this machine",
            "check that the NUMA nodes are listed in /sys/devices/system/node/possible",
        ),
        (0, CgroupAction.SHARES, errno.ERANGE): (
            OutOfRangeError,
            "the value is out of range",
            "cpu.weight must be between 1 and 10000",
        ),
        (0, CgroupAction.CPUS, errno.EINVAL): (
            InvalidSettingError,
            "none of these CPUs is usable",
            "check that the CPUs are listed in /sys/devices/system/cpu/online; cgroup v1 rejects offline CPUs",
        ),
        (0, CgroupAction.MEMS, errno.EINVAL): (
            InvalidSettingError,
            "a memory node is offline",
            "check that the NUMA nodes are listed in /sys/devices/system/node/has_memory",
        ),
        (1, CgroupAction.QUOTA, errno.EINVAL): (
            InvalidSettingError,
            "the quota is below 1000 µs or exceeds the parent cgroup's quota",
            "raise or remove the parent's cpu.cfs_quota_us first",
        ),
        (2, CgroupAction.QUOTA, errno.EINVAL): (
            InvalidSettingError,
            "the quota is below 1000 µs or malformed",
            "set a CPU limit of 10m or more",
        ),
        (2, CgroupAction.CONTROL, errno.EINVAL): (
            NoControllerError,
            "a controller is not available in this cgroup",
            None,
        ),
        (2, CgroupAction.CONTROL, errno.ENOENT): (
            NoControllerError,
            "a controller is not available in this hierarchy",
            None,
        ),
        (0, None, errno.EINVAL): (InvalidSettingError, "the kernel rejected the value", None),
    }
)


def run_all_writes(writes: Iterable[Callable[[], None]]) -> None:
    """Run every write, even if some fail, and then raise the first CgroupError."""
    failures: list[CgroupError] = []
    for write in writes:
        try:
            write()
        except CgroupError as error:
            failures.append(error)
    if failures:
        raise failures[0]


def translate_os_error(
    version: int, action: CgroupAction, path: Path | str, error: OSError, value: str = ""
) -> CgroupError:
    """Convert an OSError into the matching CgroupError.

    version: the cgroup version.
    value: the value that was being written.
    """
    number = error.errno or 0
    for key in ((version, action, number), (0, action, number), (version, None, number), (0, None, number)):
        if key in _MEANINGS:
            kind, meaning, hint = _MEANINGS[key]
            break
    else:
        kind, meaning, hint = CgroupError, error.strerror or str(error), None
    tried = f"cannot {action} the cgroup" if action is not CgroupAction.READ else "cannot read"
    shown = f" ({value!r})" if value else ""
    return kind(path, f"{tried}{shown}: {meaning} ({errno.errorcode.get(number, number)})", number=number, hint=hint)
