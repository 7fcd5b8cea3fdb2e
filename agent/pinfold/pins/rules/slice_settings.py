"""Finds the settings that a service loses by moving into its pin's slice. `slice_copies` says how to restore them.

With `IPAddressDeny=any` on system.slice, a service in pinfold.slice has no firewall until that slice has the setting too.
Every setting counts, except for a few harmless ones, so that those of a later systemd count too.
Sources: systemd.resource-control(5), systemd.slice(5).

A service keeps a setting if the service, the pin's slice or pinfold.slice has the same value or a lower limit. CPU weights are
harmless, because a pin has its own CPU time. The slices of a stock Debian 12 or 13 need no copy. A pin that lacks a setting can
be resized, but cannot grow beyond a limit that it lacks.

For a container, `pinfold pin` only warns. `pinfold exec` makes no such check.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from pinfold.enforcement.rules.pin_limits import (
    CPU_QUOTA,
    MEMORY_HIGH,
    MEMORY_LIMIT,
    MEMORY_MAX,
    Limits,
    Size,
    lower_limits,
)

SYSTEM_SLICE = "system.slice"
# They describe or measure the slice itself, or divide the CPU time, which a pin allocates anew.
_HARMLESS = re.compile(
    r"Description|Documentation|Before|DefaultDependencies|StopWhenUnneeded|Slice|\w+Accounting|X-.*"
    r"|(Startup)?CPU(Weight|Shares)|CPUQuotaPeriodSec"
)
# Their CPUs are restricted to keep them off the pins, as by `pinfold host-services`.
_HOST_SLICES = (SYSTEM_SLICE, "user.slice", "machine.slice")
_SIZE_LIMITS = (CPU_QUOTA, MEMORY_MAX, MEMORY_HIGH, MEMORY_LIMIT)
_UNTIL_REBOOT = re.compile(r"/run/(?!systemd/generator)")  # generators write their files again at each boot


class Line(NamedTuple):
    """One `name=text` line of a unit's file or drop-in."""

    path: str
    section: str
    name: str
    text: str

    @property
    def family(self) -> str:
        return family_of(self.name)


@dataclass(frozen=True, slots=True)
class Unit:
    """A slice or a service.

    lines: in the order in which systemd applies them.
    values: what systemd has made of the lines, by name; without the settings that have their default.
    """

    name: str
    lines: Sequence[Line] = ()
    values: Mapping[str, object] = frozendict()

    def select(self, family: str) -> SettingGroup:
        """Return the unit's settings of one family."""
        values = {name: value for name, value in self.values.items() if family_of(name) == family}
        lines = [*select_effective_lines(self.lines, name) for name in values]
        return SettingGroup(self.name, family, lines, values)


@dataclass(frozen=True, slots=True)
class SettingGroup:
    """The settings of one family on one unit."""

    unit: str
    family: str
    lines: Sequence[Line]
    values: Mapping[str, object]

    @property
    def maximum(self) -> int | None:
        """The value of an upper limit, for which a lower one will do; None for any other setting."""
        value = self.values.get(self.family)
        is_limit = self.family.endswith(("Max", "High")) or self.family in _SIZE_LIMITS
        return value if is_limit and isinstance(value, int) else None

    @property
    def size_limit(self) -> Limits:
        """The limit, if it is one on CPU time or memory."""
        if self.maximum is None or self.family not in _SIZE_LIMITS:
            return {}
        return {self.family: self.maximum // 1000 if self.family == CPU_QUOTA else self.maximum}

    @property
    def survives_reboot(self) -> bool:
        return not all(_UNTIL_REBOOT.match(line.path) for line in self.lines)

    def is_kept_by(self, unit: Unit) -> bool:
        """Return whether another unit has the same settings or a lower limit, and keeps them as long."""
        other = unit.select(self.family)
        if self.survives_reboot and not other.survives_reboot:
            return False
        if self.maximum is not None and other.maximum is not None:
            return other.maximum <= self.maximum
        return other.values == self.values


@dataclass(frozen=True, slots=True)
class Move:
    """The move of a workload into the slice of its pin.

    left: the slices that it leaves, outermost first.
    parents: the slices above the pin's, outermost first.
    service: None for a container.
    total: the allocations of all pins, including this one.
    """

    left: Sequence[Unit]
    parents: Sequence[Unit]
    own_slice: Unit
    service: Unit | None
    size: Size
    total: Size

    @property
    def destinations(self) -> list[Unit]:
        """The units that can get a copy of a setting."""
        return [self.parents[-1], self.own_slice, *filter(None, [self.service])]


def family_of(name: str) -> str:
    """Return the common part of the names that only have a meaning together, such as DevicePolicy and DeviceAllow."""
    return re.sub(r"(Allow|Deny|Policy)$", "", name)


def select_effective_lines(lines: Iterable[Line], name: str) -> list[Line]:
    """Return the lines of a setting that has a value. An empty assignment cancels the earlier ones."""
    found: list[Line] = []
    is_reset = False
    for line in (each for each in lines if each.name == name):
        if line.text:
            found = [line] if is_reset else [*found, line]
        is_reset = not line.text
    return found


def matters(slice_name: str, name: str) -> bool:
    """Return whether a service that leaves this slice has to keep the setting with this name."""
    if slice_name in _HOST_SLICES and name.endswith("AllowedCPUs"):
        return False
    return not _HARMLESS.fullmatch(name)


def list_inherited(move: Move) -> list[SettingGroup]:
    """Return what the workload inherits without its pin, from the outermost slice on."""
    found: list[SettingGroup] = []
    for unit in move.left:
        families = dict.fromkeys(family_of(name) for name in unit.values if matters(unit.name, name))
        found += map(unit.select, families)
    return found


def find_lost(move: Move) -> list[SettingGroup]:
    """Return what the workload inherits without its pin, but not with it."""
    return [group for group in list_inherited(move) if not _is_kept(move, group)]


def _is_kept(move: Move, group: SettingGroup) -> bool:
    if any(map(group.is_kept_by, (*move.parents, *filter(None, [move.service])))):
        return True
    if not group.size_limit:
        return group.is_kept_by(move.own_slice)
    # The limits of the pin's slice are its allocation. That cannot stand for a limit on all of the host's services.
    is_allocated = group.family == CPU_QUOTA or move.size.memory_bytes > 0
    return group.unit != SYSTEM_SLICE and is_allocated and not lower_limits(group.size_limit, move.size)


def grows_beyond_limit(lost: Iterable[SettingGroup], before: Size, after: Size) -> bool:
    """Return whether a resize takes a pin beyond a limit that it does not keep, or further beyond."""
    grown = Size(
        after.cpu_millis if after.cpu_millis > before.cpu_millis else 0,
        after.memory_bytes if after.memory_bytes > before.memory_bytes else 0,
    )
    return any(lower_limits(group.size_limit, grown) for group in lost)


def format_settings(groups: Iterable[SettingGroup]) -> str:
    """Name settings and their slices, as in "TasksMax=50 of system.slice"."""
    by_unit: dict[str, list[str]] = {}
    for group in groups:
        by_unit.setdefault(group.unit, []).extend(f"{line.name}={line.text}" for line in group.lines)
    return " and ".join(f"{', '.join(texts)} of {unit}" for unit, texts in by_unit.items())
