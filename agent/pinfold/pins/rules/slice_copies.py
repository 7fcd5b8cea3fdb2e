"""Builds the shell command that gives a pinned workload the settings that it has lost (`slice_settings`).

A setting of system.slice applied to all services, so its copy goes to the slice of all pins. Any other goes to the pin's
own slice. The command writes files, because `systemctl set-property` accepts only some settings.

`CPUQuota=`, `MemoryMax=` and `MemoryHigh=` of another slice need no copy if the pin's size is within them. A pin cannot keep a
limit below its size, `AllowedCPUs=`, `AllowedMemoryNodes=` or `DisableControllers=`, so the command takes the service out of
such a slice. A copy stays after `pinfold unpin`, and after its original is removed.

The copy is the drop-in `zz-inherited.conf`. A limit and its copy count separately: with `MemoryMax=8G` on both slices, all
services together can use 16 GiB. To keep the total, the administrator must divide it between the two.
"""

import re
import shlex
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath

from pinfold.enforcement.rules.pin_limits import lower_limits
from pinfold.pins.rules.slice_settings import (
    SYSTEM_SLICE,
    Line,
    Move,
    SettingGroup,
    Unit,
    format_settings,
    list_inherited,
)

_ROOT_SLICE = "-.slice"
_CONFLICTS_WITH_PINS = re.compile(r"(Startup)?Allowed(CPUs|MemoryNodes)|DisableControllers")
_DROP_IN = "zz-inherited.conf"  # it applies after the administrator's drop-ins, and before that of `pinfold pin`

type _Copies = Mapping[str, Sequence[SettingGroup]]  # by the unit that gets them
# by each of `Move.destinations`: that unit and those in it, if they are active
type _Running = Mapping[str, Sequence[str]]


def advise_on_loss(move: Move, lost: Sequence[SettingGroup], running: _Running) -> str:
    """Return a remedy with one command after which nothing is lost. It also says what else the command does."""
    copies, impossible = _plan_copies(move, lost)
    clauses, new_slice = [], ""
    purpose = f"to copy {'the rest' if impossible else 'that'} to {' and '.join(copies)}"
    if impossible:
        names = " and ".join(dict.fromkeys(f"{name}=" for group in impossible for name in group.values))
        clauses.append(f"a pin of {move.size} cannot keep {names}, so change the slice or the pin")
    if impossible and move.service is not None:
        slices, outermost = [_ROOT_SLICE, *(unit.name for unit in move.left)], impossible[0].unit
        new_slice = slices[slices.index(outermost) - 1]
        purpose = f"to take the service out of {outermost} instead, even while it is not pinned"
    if copies or new_slice:
        clauses.append(f"{purpose}, run `{_format_command(move, copies, new_slice, running)}`")
    replaced = [unit.select(group.family) for unit in move.destinations for group in copies.get(unit.name, ())]
    if replaced := [group for group in replaced if not _is_copy(group)]:
        clauses.append(f"that replaces {format_settings(replaced)}")
    if move.parents[-1].name in copies:
        clauses.append(f"a copy on {move.parents[-1].name} applies to all pins and to `pinfold exec`")
    if any(group.family in group.values for groups in copies.values() for group in groups):  # not only lists of access
        clauses.append("a limit and its copy count separately, so they add up")
    return "; ".join(clauses)


def _plan_copies(move: Move, lost: Sequence[SettingGroup]) -> tuple[_Copies, list[SettingGroup]]:
    """Return the copies to make, and the settings that cannot be copied."""
    copies: dict[str, list[SettingGroup]] = {}
    impossible = []
    for group in lost:
        if (unit := _choose_destination(move, group, copies)) is None:
            impossible.append(group)
        else:
            copies.setdefault(unit.name, []).append(group)
    return copies, impossible


def _choose_destination(move: Move, group: SettingGroup, copies: _Copies) -> Unit | None:
    if _CONFLICTS_WITH_PINS.fullmatch(group.family) or lower_limits(group.size_limit, move.size):
        return None
    if group.unit == SYSTEM_SLICE and not lower_limits(group.size_limit, move.total):
        return move.parents[-1]
    if group.size_limit:
        return move.service  # the agent sets these limits on the pin's slice
    # Two lists on one unit would allow what either allows, so the lists of nested slices need a unit each.
    on_slice = [each for each in list_inherited(move) if each.is_kept_by(move.own_slice)]
    on_slice += copies.get(move.own_slice.name, ())
    if group.maximum is not None or all(each.family != group.family for each in on_slice):
        return move.own_slice
    if move.service is None or any(each.family == group.family for each in copies.get(move.service.name, ())):
        return None
    return move.service if _is_copy(move.service.select(group.family)) else None


def _is_copy(group: SettingGroup) -> bool:
    """Return whether a group has no line but those that an earlier command has written."""
    return all(line.path.endswith(_DROP_IN) for line in group.lines)


def _format_command(move: Move, copies: _Copies, new_slice: str, running: _Running) -> str:
    commands = []
    outdated: list[str] = []
    for unit in move.destinations:
        groups = list(copies.get(unit.name, ()))
        # The kernel applies a slice's settings to its units, except for the address lists, which each unit has for itself.
        if any(group.family == "IPAddress" or unit is move.service for group in groups):
            outdated += running[unit.name]
        elif groups:
            outdated += [name for name in running[unit.name] if name == unit.name]
        if new_slice and unit is move.service:
            groups.append(SettingGroup(unit.name, "Slice", [Line("", "Service", "Slice", new_slice)], {}))
        if groups:
            commands.append(_format_write(unit, groups, is_own_slice=unit is move.own_slice))
    commands.append("systemctl daemon-reload")
    if outdated:  # after a reload, systemd 257 updates a unit's cgroup only once one of that unit's properties is set
        names = shlex.join(dict.fromkeys(outdated))
        commands.append(f'for u in {names}; do systemctl set-property --runtime "$u" TasksAccounting=yes; done')
    return " && ".join(commands)


def _format_write(unit: Unit, groups: Sequence[SettingGroup], *, is_own_slice: bool) -> str:
    """Return a command that rewrites the unit's file of copies. That survives a reboot if one of the originals does."""
    families = {group.family for group in groups}
    # `systemctl revert` of the pin's slice spares only this directory.
    name = f"{'system.attached' if is_own_slice else 'system'}/{unit.name}.d/{_DROP_IN}"
    persistent, runtime = f"/etc/systemd/{name}", f"/run/systemd/{name}"
    earlier = [line for line in unit.lines if line.path in (persistent, runtime)]
    is_persistent = any(group.survives_reboot for group in groups) or any(line.path == persistent for line in earlier)
    path = PurePosixPath(persistent if is_persistent else runtime)
    lines = [line for line in earlier if line.family not in families]
    replaced = {line.name: line for line in unit.lines if line.family in families and line not in earlier}
    lines += [line._replace(text="") for line in replaced.values() if line.name != "Slice"]  # lists would be merged
    for group in sorted(groups, key=lambda group: group.maximum or 0, reverse=True):  # the last limit counts
        lines += group.lines
    words = _format_sections(lines, unit.name.rpartition(".")[2].capitalize())
    return f"mkdir -p {shlex.quote(str(path.parent))} && printf '%s\\n' {shlex.join(words)} > {shlex.quote(str(path))}"


def _format_sections(lines: Sequence[Line], own_section: str) -> list[str]:
    sections: dict[str, list[str]] = {}
    for line in lines:
        sections.setdefault("Unit" if line.section == "Unit" else own_section, []).append(f"{line.name}={line.text}")
    return [*(f"[{section}]", *texts) for section, texts in sections.items()]
