"""Names and properties of the systemd units whose cgroups pinfold sets.

`pinfold exec` uses one slice per pod and one scope per container. A property is stored in a drop-in of the unit, so
it survives a daemon-reload, unlike a value written to a cgroup file.
Sources: org.freedesktop.systemd1(5) for the properties and their types, systemd.unit(5) and systemd.slice(5) for names.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import PurePosixPath

from pinfold.model.cgroup_names import CgroupNameError, checked_container_name, checked_uid, nested_slices
from pinfold.model.cgroup_settings import CFS_PERIOD_US, NO_LIMIT, Settings, weight_of
from pinfold.model.cpuset import CPUSet

type Property = tuple[str, tuple[str, bytes | int]]  # name, (D-Bus type, value)
OLDEST_VERSION = 244  # the first systemd version with AllowedCPUs and AllowedMemoryNodes
NO_SETS: tuple[Property, ...] = (
    ("AllowedMemoryNodes", ("ay", b"")),
    ("AllowedCPUs", ("ay", b"")),
)  # empty sets inherit from the parent
NO_SET_ASSIGNMENTS: Mapping[str, str] = frozendict({name: f"{name}=" for name, _ in NO_SETS})
MAX_UNIT_NAME = 255  # characters
_INFINITY = (1 << 64) - 1
# CPUQuota= is persisted in whole percents: finer values are lost on the next daemon-reload
_PERCENT_US = CFS_PERIOD_US // 100
# cpu.weight comes first, because the kernel rejects a weight for an idle cgroup
_MANAGED_FILES = (
    *("cpu.weight", "cpu.idle", "cpu.max", "cpuset.cpus", "cpuset.mems", "io.weight", "io.bfq.weight", "pids.max"),
    *(
        f"memory.{name}"
        for name in ("min", "low", "high", "max", "swap.max", "zswap.max", "zswap.writeback", "oom.group")
    ),
)
_UNIT = re.compile(r"[A-Za-z0-9:_.\\-]+\.(?:slice|scope)", re.ASCII)
_POD_SLICE = re.compile(r"(?P<root>.+)-pod(?P<uid>[^-]+)\.slice", re.ASCII)
_DASH = r"\x2d"  # systemd-escape(1): a '-' would separate the slice from its parent


def unit_of(group: PurePosixPath) -> str | None:
    """Return the name of the systemd unit that owns this cgroup; None if the cgroup is not a systemd slice or scope."""
    if not group.parts or not _UNIT.fullmatch(group.name) or len(group.name) > MAX_UNIT_NAME:
        return None
    return group.name if all(part.endswith(".slice") for part in group.parts[:-1]) else None


def needs_stop_guard(unit: str) -> bool:
    """Return whether the pattern 'pinfold*', with which administrators mean the agent, matches this slice or scope."""
    return unit.startswith("pinfold") and unit.endswith((".slice", ".scope"))


def properties_of(settings: Settings) -> tuple[Property, ...]:
    """Convert cgroup settings to systemd unit properties. A quota is rounded up to a whole percent, as runc does."""
    found: list[Property] = []
    if settings.mems is not None:
        found.append(("AllowedMemoryNodes", ("ay", id_bytes(CPUSet(settings.mems)))))
    if settings.cpus is not None:
        found.append(("AllowedCPUs", ("ay", id_bytes(settings.cpus))))
    if settings.memory_bytes is not None:
        found.append(("MemoryMax", ("t", _INFINITY if settings.memory_bytes == NO_LIMIT else settings.memory_bytes)))
    if settings.shares is not None:
        found.append(("CPUWeight", ("t", weight_of(settings.shares))))
    if settings.quota_us is not None:
        found.append(("CPUQuotaPerSecUSec", ("t", _quota_per_second(settings.quota_us))))
    return tuple(found)


def assignments_of(settings: Settings) -> dict[str, str]:
    """Convert a cpuset and a quota to the lines of a unit file, by the name of the setting."""
    found = {}
    for name, ids in (("AllowedMemoryNodes", CPUSet(settings.mems or 0)), ("AllowedCPUs", settings.cpus)):
        if ids:
            found[name] = f"{name}=\n{name}={ids}"  # without the empty assignment, systemd would merge the sets
    if settings.quota_us is not None:
        percents = "" if settings.quota_us == NO_LIMIT else f"{-(-settings.quota_us // _PERCENT_US)}%"
        found["CPUQuota"] = f"CPUQuota={percents}"
    return found


def other_managed_files(changing: Settings) -> list[str]:
    """Return the cgroup files that systemd rewrites with any property, except those of the settings that are changing."""
    values = {
        "cpuset.cpus": changing.cpus,
        "cpuset.mems": changing.mems,
        "cpu.max": changing.quota_us,
        "cpu.weight": changing.shares,
        "memory.max": changing.memory_bytes,
    }
    return [name for name in _MANAGED_FILES if values.get(name) is None]


def files_to_restore(before: Mapping[str, str], after: Mapping[str, str], *, has_other_writer: bool) -> dict[str, str]:
    """Return the previous content of each cgroup file that systemd has reset.

    has_other_writer: another program has just set properties too, so a new value may be intended. Only a quota that
        was merely rounded is then restored.
    """
    changed = {name: text for name, text in before.items() if after.get(name, text) != text}
    if has_other_writer:
        return {name: text for name, text in changed.items() if name == "cpu.max" and _is_rounded(text, after[name])}
    return changed


def _is_rounded(exact_cpu_max: str, cpu_max: str) -> bool:
    (exact, period), (quota, new_period) = exact_cpu_max.split(), cpu_max.split()
    if period != new_period or not (exact + quota).isdecimal():
        return False
    return int(quota) * 100 % int(period) == 0 and abs(int(quota) - int(exact)) * 100 < int(period)


def cpuset_reset_properties(settings: Settings, *, keep_cpus: bool) -> tuple[Property, ...]:
    """Return the systemd properties that reset the cpuset settings that `settings` leaves unset.

    The properties are AllowedCPUs and AllowedMemoryNodes.

    keep_cpus: if true, AllowedCPUs is never reset.
    """
    lacks = {"AllowedMemoryNodes": settings.mems is None, "AllowedCPUs": settings.cpus is None and not keep_cpus}
    return tuple(each for each in NO_SETS if lacks[each[0]])


def whole_percents(settings: Settings) -> Settings:
    """Return the settings without the CFS quota if systemd cannot store it exactly. systemd stores whole percents only."""
    exact = settings.quota_us in (None, NO_LIMIT) or (settings.quota_us or 0) % _PERCENT_US == 0
    return settings if exact else replace(settings, quota_us=None)


def id_bytes(ids: CPUSet) -> bytes:
    """Encode CPU or memory node IDs as the little-endian bitmask that systemd expects.

    Raises ValueError if the set is empty, because the unit would then inherit its parent's cpuset.
    """
    if not ids:
        raise ValueError("cannot send an empty cpuset: the systemd unit would inherit its parent's cpuset")
    return ids.mask.to_bytes((ids.mask.bit_length() + 7) // 8, "little")


def _quota_per_second(quota_us: int) -> int:
    if quota_us == NO_LIMIT:
        return _INFINITY
    return -(-quota_us // _PERCENT_US) * _PERCENT_US * (1_000_000 // CFS_PERIOD_US)


def exec_slice(parent: PurePosixPath) -> PurePosixPath:
    """Return the parent slice of all `pinfold exec` pods: pinfold.slice if `enforcement.parent` is "pinfold"."""
    return nested_slices([part.removesuffix(".slice") for part in parent.parts])


@lru_cache(maxsize=512)  # more than most nodes have pods; entries of deleted pods stay until they are evicted
def pod_slice(root: PurePosixPath, uid: str) -> PurePosixPath:
    """Return the path of a pod's slice under the slice `root`. Raises CgroupNameError if the UID is invalid or too long."""
    name = f"{root.name.removesuffix('.slice')}-pod{checked_uid(uid).replace('-', _DASH)}.slice"
    if len(name) > MAX_UNIT_NAME:
        raise CgroupNameError(
            f"pod UID {uid!r} is too long for a systemd unit name",
            hint="use a UID with fewer '-' characters, or a UUID",
        )
    return root / name


def container_scope(root: PurePosixPath, uid: str, container: str) -> PurePosixPath:
    """Return the cgroup path of a container's systemd scope.

    The scope's name joins the pod UID and the container name with a dot. It is unique, because a container name cannot
    contain a dot.
    """
    prefix = root.name.removesuffix(".slice")
    return pod_slice(root, uid) / f"{prefix}-{uid}.{checked_container_name(container)}.scope"


def uid_of_slice(root: PurePosixPath, name: str) -> str:
    """Extract the pod UID from a systemd slice name. Raises CgroupNameError if the slice does not belong to a pod."""
    found = _POD_SLICE.fullmatch(name)
    uid = found["uid"].replace(_DASH, "-") if found else ""
    if not uid or pod_slice(root, uid).name != name:
        raise CgroupNameError(f"{name[:140]!r} is not a pod's slice")
    return uid


def container_of_scope(root: PurePosixPath, uid: str, name: str) -> str:
    """Extract the container name from a systemd scope name. Raises CgroupNameError if the scope is not in this pod."""
    container = name.removesuffix(".scope").rpartition(".")[2]
    if container_scope(root, uid, container).name != name:
        raise CgroupNameError(f"{name[:140]!r} is not a scope of pod {uid}")
    return container


# A runtime whose cgroup driver differs from the kubelet's puts containers outside kubepods, with "kubepods" in their names.
# With cgroupsPerQOS: false there is no kubepods at all.
_POD_CGROUP = re.compile(r"kubepods|^k8s\.io$|^(cri-containerd|crio)-[0-9a-f]{64}")
_CONTAINER_UNIT = re.compile(r"(cri-containerd|crio)-[0-9a-f]{64}")


def is_workload_cgroup(group: PurePosixPath, workloads: Collection[PurePosixPath]) -> bool:
    """Return whether this cgroup contains only pods' processes."""
    return group in workloads or _POD_CGROUP.search(group.name) is not None


def is_pod_unit(name: str, workloads: Iterable[PurePosixPath] = ()) -> bool:
    """Return whether this is the name of a pod's slice or scope, or of its drop-in directory."""
    if not name.endswith((".slice", ".scope", ".slice.d", ".scope.d")):
        return False
    if "kubepods" in name or _CONTAINER_UNIT.match(name):
        return True
    return any(group.suffix == ".slice" and name.startswith((f"{group.stem}-", group.name)) for group in workloads)
