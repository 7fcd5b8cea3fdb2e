"""Reads the CPU and memory limits of cgroups and systemd units, and finds out how to remove them.

`pinfold.enforcement.rules.pin_limits` compares them with an allocation.
"""

import re
import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupGoneError
from pinfold.enforcement.cgroups.files import MAX_DEPTH
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.systemd.client import SystemdBus, SystemdError, UnknownPropertyError
from pinfold.enforcement.rules.pin_limits import (
    CPU_QUOTA,
    MEMORY_HIGH,
    MEMORY_LIMIT,
    MEMORY_MAX,
    LimitedCgroup,
    Limits,
    format_reset,
)

_INFINITY = (1 << 64) - 1
# The cgroups of Podman's monitor, with and without --cgroups=split, and of a delegated unit's ExecStartPost= and the like.
_AUXILIARY = re.compile(r"libpod-conmon-.*|runtime|supervisor|\.control")


def read_cgroup_limits(hierarchy: Hierarchy, group: PurePosixPath) -> LimitedCgroup:
    """Read the limits of a cgroup, and of the cgroups below it that run its workload. Raises CgroupError."""
    is_leaf = len(group.parts) >= MAX_DEPTH or hierarchy.has_own_tasks(group)
    children = []
    for name in () if is_leaf else list_workload_cgroups(hierarchy, group):
        with suppress(CgroupGoneError):
            children.append(read_cgroup_limits(hierarchy, group / name))
    return LimitedCgroup(group.name, hierarchy.read_limits(group), children)


def list_workload_cgroups(hierarchy: Hierarchy, group: PurePosixPath) -> list[str]:
    """Return the child cgroups that have processes, except those that only supervise the others. Raises CgroupError."""
    found = []
    for name in hierarchy.children(group):
        with suppress(CgroupGoneError):
            if not _AUXILIARY.fullmatch(name) and hierarchy.list_pids(group / name):
                found.append(name)
    return found


def read_unit_limits(bus: SystemdBus, unit: str) -> Limits:
    """Return the limits that a service or slice is configured with. Raises SystemdError.

    systemd has already converted percentages of memory to bytes, and reports the quota per second, whatever its period.
    """
    interface, found = unit.rpartition(".")[2].capitalize(), {}
    for setting in (CPU_QUOTA, MEMORY_MAX, MEMORY_HIGH, MEMORY_LIMIT):
        with suppress(UnknownPropertyError):  # MemoryLimit= is obsolete
            value = bus.get_unit_property(unit, interface, "CPUQuotaPerSecUSec" if setting == CPU_QUOTA else setting)
            if value != _INFINITY:
                found[setting] = value // 1000 if setting == CPU_QUOTA else value
    return found


def describe_unit_remedy(
    bus: SystemdBus | None, unit: str, settings: Iterable[str], *, is_template: bool = False
) -> str:
    """Say how to remove these limits from a unit for good.

    `systemctl set-property` overrides the unit file and earlier drop-ins. A drop-in whose name sorts later, such as the
    override.conf of `systemctl edit`, would bring the limit back at the next daemon-reload, so it has to be edited.

    is_template: `unit` stands for all instances of its template, whose properties cannot be set.
    """
    paths: list[str] = []
    if bus is not None:
        with suppress(SystemdError):
            paths = [
                bus.get_unit_property(unit, "Unit", "FragmentPath"),
                *bus.get_unit_property(unit, "Unit", "DropInPaths"),
            ]
    texts = {path: _read_unit_file(path) for path in filter(None, paths)}
    steps, resets = [], []
    for setting in settings:
        sources = [path for path, text in texts.items() if re.search(rf"^\s*{setting}\s*=", text, re.MULTILINE)]
        edits = [path for path in sources if is_template or _overrides_set_property(path, setting)]
        steps += [f"remove {setting}= from {path}" for path in edits]
        if not is_template and (edits != sources or not sources):
            resets.append(format_reset(setting))
    if steps:
        steps.append("run `systemctl daemon-reload`")
    if resets:
        steps.append(f"run `systemctl set-property {shlex.quote(unit)} {' '.join(resets)}`")
    return ", then ".join(steps) or "remove the limit from the unit, then run `systemctl daemon-reload`"


def _overrides_set_property(path: str, setting: str) -> bool:
    return path.endswith(".conf") and PurePosixPath(path).name > f"50-{setting}.conf"


def _read_unit_file(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""  # removed since the last daemon-reload
