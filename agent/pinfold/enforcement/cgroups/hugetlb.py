"""Reads the hugepages that a cgroup uses and how they are charged, and restores its hugetlb limits.

Where hugepages also count against the memory limit, pinfold adds them to the limit of a manifest pod. The kubelet sets the
limit of a Kubernetes pod.

Sources: the kernel's cgroup-v1/hugetlb.rst, and the mount options in cgroup-v2.rst.
"""

import re
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupAction, CgroupError, translate_os_error
from pinfold.enforcement.cgroups.files import KernelCgroupFiles
from pinfold.model.cpuset import MAX_NODES
lazy from pinfold.enforcement.cgroups.hierarchy import Hierarchy

_FILES = KernelCgroupFiles()
_UNKNOWN_NODE = MAX_NODES


def are_hugepages_charged_as_memory(root: Path) -> bool:
    """Return whether hugepages count against `memory.max`. systemd arranges that from version 259, on Linux 6.6 and later.

    root: the directory with proc/.
    """
    options: dict[str, set[str]] = {"cgroup": set(), "cgroup2": set()}
    with suppress(OSError):  # a captured machine
        for line in (root / "proc/self/mountinfo").read_text(errors="replace").split("\n"):
            fields = line.partition(" - ")[2].split(" ")  # the type, the source and the options of the file system
            if fields[0] in options:
                options[fields[0]].update(fields[-1].split(","))
    return "memory_hugetlb_accounting" in options["cgroup2"] and "memory" not in options["cgroup"]


def _file_prefix(hierarchy: Hierarchy, group: PurePosixPath, resource: str) -> str:
    """Return a path such as ".../hugetlb.2MB" for "hugepages-2Mi"."""
    mount = Path(str(hierarchy.directory("cpuset", PurePosixPath())))
    if hierarchy.version == 1:
        mount = mount.with_name("hugetlb")
    size = resource.removeprefix("hugepages-").replace("i", "B")
    return f"{mount / group}/hugetlb.{size}"


def read_hugepage_usage(hierarchy: Hierarchy, group: PurePosixPath, resource: str) -> dict[int, int] | None:
    """Return the bytes that a cgroup uses, by NUMA node if the kernel tells (since Linux 5.17); None if they are unknown."""
    prefix = _file_prefix(hierarchy, group, resource)
    with suppress(OSError):  # on cgroup v1, the last line includes the descendants
        return {int(node): int(size) for node, size in re.findall(r"N(\d+)=(\d+)", _FILES.read(f"{prefix}.numa_stat"))}
    with suppress(OSError):
        return {
            _UNKNOWN_NODE: int(_FILES.read(f"{prefix}.{'current' if hierarchy.version == 2 else 'usage_in_bytes'}"))
        }
    with suppress(OSError, CgroupError):  # pinfold's own cgroups do not have the controller
        statuses = "\n".join(_FILES.read(f"/proc/{pid}/status") for pid in hierarchy.list_pids(group))
        return {_UNKNOWN_NODE: sum(map(int, re.findall(r"HugetlbPages:\s+(\d+) kB", statuses))) << 10}
    return None


def restore_hugetlb_limit(hierarchy: Hierarchy, group: PurePosixPath, resource: str, limit_bytes: int) -> None:
    """Write a pod's limits for faults and for reservations, where they are zero. Raises CgroupError.

    Before 1.38, the kubelet sets them to zero in every resize (kubernetes/kubernetes#141991).
    """
    prefix = _file_prefix(hierarchy, group, resource)
    name = "max" if hierarchy.version == 2 else "limit_in_bytes"
    for path in (f"{prefix}.rsvd.{name}", f"{prefix}.{name}"):
        try:
            if _FILES.read(path) == "0":
                _FILES.write(path, str(limit_bytes))
        except FileNotFoundError:  # the pod has ended, or the kernel lacks the controller
            continue
        except OSError as error:
            raise translate_os_error(hierarchy.version, CgroupAction.MEMORY, path, error, str(limit_bytes)) from error
