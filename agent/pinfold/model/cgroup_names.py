"""Cgroup names of pods and containers, for both cgroup drivers, containerd, CRI-O and `pinfold exec`.

This module only handles text; `pinfold.enforcement.cgroups.kubepods` checks which cgroups exist. Every name is validated
before it becomes part of a path, because pods and manifests are untrusted input.
Source: kubelet cm/cgroup_manager_linux.go and cm/pod_container_manager_linux.go; containerd and CRI-O for container
cgroups.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from pathlib import PurePosixPath

from pinfold.errors import BadInputError
from pinfold.model.pod import QOSClass

CRUN_SUBGROUP = "container"  # crun(1), run.oci.systemd.subgroup: the default on cgroup v2


class CgroupNameError(BadInputError):
    """A UID, container name or id that cannot be part of a cgroup path."""


@dataclass(frozen=True, slots=True)
class ContainerCgroup:
    """The key that identifies a container's cgroup.

    A restarted container has a new cgroup and container ID, but keeps the allocation of its pod UID and name.
    """

    pod: str  # UID
    container: str
    instance: str = ""  # the runtime's container id, if there is a runtime; two instances may exist during a restart
    # whether this is crun's child cgroup `container`, which has the tasks and a copy of the settings
    inner: bool = False

    def __str__(self) -> str:
        name = f" {self.container}" if self.container else ""  # the container name is unknown if no agent is running
        inner = f"/{CRUN_SUBGROUP}" if self.inner else ""
        return f"pod {self.pod} container{name}" + (f" ({self.instance[:12]}{inner})" if self.instance else "")


@dataclass(frozen=True, slots=True)
class PodCgroup:
    """The parent cgroup of a pod's containers, identified by pod UID."""

    pod: str

    def __str__(self) -> str:
        return f"pod {self.pod}"


@dataclass(frozen=True, slots=True)
class QOSCgroup:
    """The parent cgroup of all pods of a QoS class. Guaranteed pods have none, and are directly under kubepods."""

    qos: QOSClass

    def __str__(self) -> str:
        return f"QoS cgroup {self.qos.lower()}"


type CgroupKey = ContainerCgroup | PodCgroup | QOSCgroup


class Driver(StrEnum):
    """The kubelet's `cgroupDriver`."""

    CGROUPFS = "cgroupfs"
    SYSTEMD = "systemd"


_UID = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}", re.ASCII)
# RFC 1123, as the API server requires for container names
_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?", re.ASCII)
_COMPONENT = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}", re.ASCII)

_POD_CGROUPFS = re.compile(r"pod([A-Za-z0-9][A-Za-z0-9._-]{0,127})", re.ASCII)
_POD_SYSTEMD = re.compile(r"[A-Za-z0-9._-]+-pod([A-Za-z0-9][A-Za-z0-9._]{0,127})\.slice", re.ASCII)
_RUNTIME_PREFIXES = ("cri-containerd-", "", "crio-", "docker-")
_CONTAINER_PART = re.compile(rf"(?:{'|'.join(_RUNTIME_PREFIXES)})([0-9a-f]{{64}})(?:\.scope)?", re.ASCII)
_QOS_PARTS = frozendict(burstable=QOSClass.BURSTABLE, besteffort=QOSClass.BEST_EFFORT)


def checked_uid(uid: str) -> str:
    """Return the UID if it is a valid path component. Raises CgroupNameError otherwise."""
    if not _UID.fullmatch(uid):
        raise CgroupNameError(
            f"pod UID {uid[:140]!r} is not a valid cgroup name",
            hint="use at most 128 letters, digits, '-', '_' and '.', starting with a letter or digit",
        )
    return uid


def checked_container_name(name: str) -> str:
    """Return the container name if the API server would accept it. Raises CgroupNameError otherwise."""
    if not _LABEL.fullmatch(name):
        raise CgroupNameError(
            f"container name {name[:70]!r} is not a valid cgroup name",
            hint="use at most 63 lower-case letters, digits and '-' (RFC 1123 label)",
        )
    return name


def exec_cgroup(parent: PurePosixPath, uid: str, container: str | None = None) -> PurePosixPath:
    """Return the cgroup path that `pinfold exec` uses: <parent>/<uid>/<container>, or <parent>/<uid> for the pod."""
    pod = parent / checked_uid(uid)
    return pod if container is None else pod / checked_container_name(container)


def _build_cgroup_path(driver: Driver, components: Sequence[str]) -> PurePosixPath:
    if driver is Driver.SYSTEMD:
        return nested_slices(components)
    return PurePosixPath(*_validate_path_components(components))


def nested_slices(components: Sequence[str]) -> PurePosixPath:
    """Return the path of nested systemd slices: a.slice/a-b.slice for ["a", "b"]. Raises CgroupNameError."""
    escaped = [
        part.replace("-", "_") for part in _validate_path_components(components)
    ]  # '-' separates a slice from its parent
    return PurePosixPath(*("-".join(escaped[: end + 1]) + ".slice" for end in range(len(escaped))))


def _validate_path_components(components: Sequence[str]) -> Sequence[str]:
    for component in components:
        if not _COMPONENT.fullmatch(component):
            raise CgroupNameError(
                f"{component[:140]!r} cannot be part of a cgroup path",
                hint="use only letters, digits, '-', '_' and '.' in each path component of the kubelet's cgroupRoot and of "
                "enforcement.parent",
            )
    return components


def _split_cgroup_root(cgroup_root: str) -> list[str]:
    return [part.removesuffix(".slice") for part in cgroup_root.split("/") if part]


@dataclass(frozen=True, slots=True)
class KubepodsCgroup:
    """The parent cgroup of all pods of one kubelet.

    path: the cgroup's path, relative to the hierarchy root. It ends in ".slice" if the cgroup driver is systemd.
    """

    path: PurePosixPath

    @classmethod
    def from_cgroup_root(cls, driver: Driver, cgroup_root: str = "/") -> KubepodsCgroup:
        """Return the kubepods cgroup of a kubelet with this driver and `cgroupRoot`. Raises CgroupNameError."""
        return cls(_build_cgroup_path(driver, [*_split_cgroup_root(cgroup_root), "kubepods"]))

    def qos_cgroup_path(self, qos: QOSClass) -> PurePosixPath:
        """Return the parent cgroup for pods of a QoS class. For Guaranteed pods, this is kubepods itself."""
        return self.path if qos is QOSClass.GUARANTEED else _child_cgroup_path(self.path, qos.lower())

    def pod_cgroup_path(self, qos: QOSClass, uid: str) -> PurePosixPath:
        """Return the path of a pod's cgroup.

        uid: the pod's UID. For a static pod, this is the config hash that the kubelet's /pods reports.

        Raises CgroupNameError if the UID is invalid. With the systemd driver, a UID must not contain '_', because that driver
        encodes '-' as '_'.
        """
        if "_" in uid and self.path.suffix == ".slice":
            raise CgroupNameError(f"pod UID {uid[:140]!r}: '_' is not allowed with the systemd cgroup driver")
        return _child_cgroup_path(self.qos_cgroup_path(qos), f"pod{checked_uid(uid)}")


# a pod is looked up several times while it starts or stops, and pathlib costs more than the kernel
@lru_cache(maxsize=128)
def _child_cgroup_path(parent: PurePosixPath, name: str) -> PurePosixPath:
    return parent / (f"{parent.stem}-{name.replace('-', '_')}.slice" if parent.suffix == ".slice" else name)


@dataclass(frozen=True, slots=True)
class ParsedCgroup:
    """The QoS class, pod UID and container id parsed from a cgroup path under kubepods."""

    qos: QOSClass
    uid: str = ""  # "" if the path is above the pod level
    container_id: str = ""  # "" if the path is above the container level
    inner: bool = False  # below the container's cgroup: crun's `container`, or one that the workload created


@lru_cache(maxsize=1024)  # each change of the shared pool asks again for every cgroup that it writes
def parse_cgroup(path: PurePosixPath) -> ParsedCgroup | None:
    """Parse a cgroup path under kubepods, for either cgroup driver and any cgroupRoot.

    Returns None if the path is not a cgroup of the kubelet's pods. Also returns None for CRI-O's monitor
    (`crio-conmon-<id>`), which is not a container and is not pinned by pinfold.
    """
    parts = list(path.parts)
    start = next((at for at, part in enumerate(parts) if is_kubepods_name(part)), None)
    if start is None:
        return None
    systemd = parts[start].endswith(".slice")
    rest = parts[start + 1 :]
    first = rest[0] if rest else ""
    qos = _QOS_PARTS.get(first.removesuffix(".slice").rpartition("-")[2] if systemd else first, QOSClass.GUARANTEED)
    if qos is not QOSClass.GUARANTEED:
        rest = rest[1:]
    if not rest:
        return ParsedCgroup(qos)
    pod = (_POD_SYSTEMD if systemd else _POD_CGROUPFS).fullmatch(rest[0])
    if pod is None:
        return None
    uid = pod[1].replace("_", "-") if systemd else pod[1]
    if len(rest) == 1:
        return ParsedCgroup(qos, uid)
    container = _CONTAINER_PART.fullmatch(rest[1])
    return ParsedCgroup(qos, uid, container[1], inner=len(rest) > 2) if container else None


def list_container_cgroup_names(container_id: str) -> list[str]:
    """Return the names that the runtimes give to a container's cgroup; none if the ID is invalid."""
    names = [f"{prefix}{container_id}{suffix}" for prefix in _RUNTIME_PREFIXES for suffix in (".scope", "")]
    return [name for name in names if _CONTAINER_PART.fullmatch(name)]


def is_kubepods_name(path_component: str) -> bool:
    """Return whether this path component is the kubelet's `kubepods` cgroup, with either cgroup driver."""
    return (
        path_component == "kubepods" or path_component == "kubepods.slice" or path_component.endswith("-kubepods.slice")
    )
