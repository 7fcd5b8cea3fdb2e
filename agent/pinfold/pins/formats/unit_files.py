"""Decodes the CPU settings in systemd's unit files, and merges them as systemd does.

Sources: systemd.unit(5) for drop-ins, templates and aliases; systemd.exec(5);
systemd.resource-control(5); systemd-system.conf(5).
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from pinfold.model.cpuset import MAX_CPUS, CPUListError, CPUSet, union
from pinfold.policies.host_units.conflicts import AFFINITY, ALLOWED_CPUS, Confinement
from pinfold.support.parsing.systemd_syntax import Assignment, decode_environment, decode_lines, split_words

WITH_COMMANDS = (".service", ".socket", ".mount", ".swap")  # the unit types that have CPUAffinity=
WITH_CGROUP = (*WITH_COMMANDS, ".slice", ".scope")
_NUMA_MASK, _SLICE = "NUMAMask", "Slice"
_KEYS = (AFFINITY, ALLOWED_CPUS, _NUMA_MASK, _SLICE)
_COMMANDS = ("ExecCondition", "ExecStartPre", "ExecStart", "ExecStartPost")
_START_KEYS = (*_COMMANDS, "Environment", "EnvironmentFile", "WorkingDirectory")
_ANY_KEY = re.compile(rf"^\s*(?:{'|'.join(_KEYS)})\b", re.MULTILINE)


class DropIn(NamedTuple):
    """One file in a `.d` directory. `rank` is the position of that directory's parent in the search path."""

    rank: int
    name: str
    assignments: tuple[Assignment, ...]


@dataclass(slots=True)
class UnitFiles:
    """The unit files of a machine, reduced to the lines that decide where a unit runs."""

    fragments: dict[str, tuple[Assignment, ...] | None] = field(default_factory=dict)  # None if the unit is masked
    aliases: dict[str, str] = field(default_factory=dict)  # alias -> unit
    drop_ins: dict[str, list[DropIn]] = field(default_factory=dict)  # by the directory's name without ".d"
    instances: set[str] = field(default_factory=set)  # the enabled instances of templates
    manager: list[Assignment] = field(default_factory=list)  # system.conf and its drop-ins, in order


class ServiceStart(NamedTuple):
    """The commands that start a service, and their surroundings."""

    cgroup: str
    commands: list[list[str]]
    environment: dict[str, str]  # with the working directory as PWD
    environment_files: list[str]


def decode_assignments(text: str, *, with_commands: bool = False) -> tuple[Assignment, ...]:
    """Return the lines of a unit file that decide where the unit runs.

    with_commands: also return those that `list_service_starts` needs.
    """
    keys = (*_KEYS, *_START_KEYS) if with_commands else _KEYS
    if not with_commands and not _ANY_KEY.search(text):
        return ()
    return tuple(each for each in decode_lines(text) if each.key in keys)


def find_unit_settings(files: UnitFiles, cgroups: Collection[str], nodes: Mapping[int, CPUSet]) -> list[Confinement]:
    """Return the `CPUAffinity=` and `AllowedCPUs=` of all units and templates, and the manager's `CPUAffinity=`.

    cgroups: the existing cgroups. They show the running instances, and the units that still run in a previous slice.
    nodes: the CPUs of each NUMA node, for `CPUAffinity=numa`.
    """
    default = _merge_lists(each.value for each in files.manager if each[:2] == ("Manager", AFFINITY))
    found = [Confinement("", AFFINITY, default)] if default else []
    # systemd prefixes a cgroup's name with "_" if it could be mistaken for a controller's file.
    running = {path.rpartition("/")[2].removeprefix("_"): path for path in cgroups}
    aliases = _group_aliases(files)
    names = {*files.fragments, *files.drop_ins, *files.instances, *running}
    if not any(_has_settings(drop_in.assignments) for drop_ins in files.drop_ins.values() for drop_in in drop_ins):
        # As on most hosts. A start waits for this function, so the units without relevant lines are skipped.
        names = {name for name in names if _has_settings(files.fragments.get(name)) or "@" in name}
    for name in sorted(names):
        if name.endswith(WITH_CGROUP) and name != "-.slice" and (lines := _merge_files(files, name, aliases)):
            values = {
                key: [expand_specifiers(each.value, name, "*") for each in lines if each.key == key] for key in _KEYS
            }
            affinity = _merge_affinity(values, nodes) if name.endswith(WITH_COMMANDS) else CPUSet()
            slices = [each for each in values[_SLICE] if each.endswith(".slice")]
            for key, cpus in ((AFFINITY, affinity), (ALLOWED_CPUS, _merge_lists(values[ALLOWED_CPUS]))):
                if cpus:
                    paths = {unit_cgroup(name, slices[-1] if slices else ""), running.get(name, "")} - {""}
                    found += [Confinement(path, key, cpus) for path in sorted(paths)]
    return found


def list_service_starts(files: UnitFiles, is_relevant: Callable[[str], bool]) -> Iterator[ServiceStart]:
    """Yield the services, templates and enabled instances that have a relevant command line."""
    aliases = _group_aliases(files)
    for name in sorted({*files.fragments, *files.drop_ins, *files.instances}):
        lines = _merge_files(files, name, aliases) if name.endswith(".service") else []
        if not any(is_relevant(each.value) for each in lines if each.key in _COMMANDS):
            continue
        values: dict[str, list[str]] = {key: [] for key in (*_START_KEYS, _SLICE)}
        for _, key, value in lines:
            if key in values:
                values[key] = [*values[key], expand_specifiers(value, name, "*")] if value else []
        environment = decode_environment(values["Environment"])
        if directories := values["WorkingDirectory"]:
            environment["PWD"] = directories[-1].removeprefix("-")
        yield ServiceStart(
            unit_cgroup(name, "".join(values[_SLICE][-1:])),
            [_split_command(line) for key in _COMMANDS for line in values[key]],
            environment,
            [each.removeprefix("-") for each in values["EnvironmentFile"]],
        )


def _split_command(line: str) -> list[str]:
    """Return a command's program and arguments. With the prefix "@", the second word is only the process's name."""
    command = line.lstrip("@-:+!|")
    words = split_words(command)
    return [*words[:1], *words[2:]] if "@" in line.removesuffix(command) else words


def _has_settings(lines: Iterable[Assignment] | None) -> bool:
    return any(each.key in _KEYS for each in lines or ())


def _group_aliases(files: UnitFiles) -> dict[str, list[str]]:
    aliases: dict[str, list[str]] = {}
    for alias, unit in files.aliases.items():
        aliases.setdefault(unit, []).append(alias)
    return aliases


def unit_cgroup(name: str, slice_name: str) -> str:
    """Return the path of a unit's cgroup.

    slice_name: the unit's `Slice=`; "" for the default.
    """
    if name.endswith(".slice"):
        words = name.removesuffix(".slice").split("-") if name != "-.slice" else []
        return "/".join(f"{'-'.join(words[:count])}.slice" for count in range(1, len(words) + 1))
    slice_name = slice_name or default_template_slice(name) or "system.slice"
    parent = "" if name == "init.scope" else unit_cgroup(slice_name, "")
    return f"{parent}/{name}".lstrip("/")


def default_template_slice(name: str) -> str:
    """Return the default slice of a unit that is instantiated from a template, or "" for any other unit.

    See "Default Dependencies" in systemd.service(5).
    """
    prefix, is_instance, _ = name.partition("@")
    escaped = re.sub(r"^\.|[\\-]", lambda found: f"\\x{ord(found[0]):02x}", prefix)
    return f"system-{escaped}.slice" if is_instance else ""


def _split_name(name: str) -> tuple[str, str, str]:
    """Return the prefix, the instance and the type of a unit."""
    stem, _, kind = name.rpartition(".")
    prefix, _, instance = stem.partition("@")
    return prefix, instance, kind


def template_of(name: str) -> str:
    """Return the template of an instance. Any other name is returned unchanged."""
    prefix, instance, kind = _split_name(name)
    return f"{prefix}@.{kind}" if instance else name


def _merge_files(files: UnitFiles, name: str, aliases: Mapping[str, list[str]]) -> list[Assignment]:
    """Return the lines of a unit's file and drop-ins, in the order in which they apply; none if it cannot be started."""
    template, (_, instance, kind) = template_of(name), _split_name(name)
    needs_file = kind != "slice" and name != "init.scope"
    fragment = files.fragments.get(name, files.fragments.get(template, None if needs_file else ()))
    if fragment is None:
        return []
    others = [each.replace("@.", f"@{instance}.") for each in aliases.get(template, ())] if instance else []
    chosen: dict[str, DropIn] = {}  # among files of the same name, the first one wins
    for directories in (*map(_drop_in_directories, (name, *aliases.get(name, ()), *others)), [kind]):
        candidates = (*files.drop_ins.get(directory, ()) for directory in directories)
        for each in sorted(candidates, key=lambda each: each.rank):
            chosen.setdefault(each.name, each)
    added = [*chosen[name].assignments for name in sorted(chosen)]
    return [each for each in (*fragment, *added) if each.section == kind.capitalize()]


def _drop_in_directories(name: str) -> Iterator[str]:
    """Yield the names whose drop-ins apply to a unit, the most specific first."""
    prefix, instance, kind = _split_name(name)
    yield from dict.fromkeys((name, template_of(name)))
    for end in range(len(prefix) - 2, 0, -1):
        if prefix[end] == "-":
            cut = prefix[: end + 1]
            yield from (f"{cut}@{instance}.{kind}", f"{cut}@.{kind}") if instance else ()
            yield f"{cut}.{kind}"


def expand_specifiers(value: str, name: str, other: str | None = None) -> str:
    """Replace the specifiers that are parts of the unit's name.

    other: replaces any other specifier, and a missing instance. None leaves them as they are.
    """
    if "%" not in value:
        return value
    prefix, instance, _ = _split_name(name)
    known = {"i": instance, "p": prefix, "j": prefix.rpartition("-")[2], "n": name.rpartition(".")[0]}
    return re.sub(r"%(.)", lambda found: known.get(found[1].lower()) or other or found[0], value)


def _merge_lists(values: Iterable[str]) -> CPUSet:
    """Merge the values of a setting that takes a list: each adds to the earlier ones, and an empty one resets them."""
    merged = CPUSet()
    for value in values:
        if (ids := _parse_list(value)) is not None:
            merged = merged | ids if value else CPUSet()
    return merged


def _parse_list(value: str) -> CPUSet | None:
    try:
        return CPUSet.parse(",".join(re.findall(r"[^\s,\"']+", value)))
    except CPUListError:
        return None


def _merge_affinity(values: Mapping[str, list[str]], nodes: Mapping[int, CPUSet]) -> CPUSet:
    """Return the CPUs of `CPUAffinity=`. The value `numa` replaces earlier lists, and a later list replaces it."""
    valid = [each for each in values[AFFINITY] if each == "numa" or _parse_list(each) is not None]
    if valid[-1:] != ["numa"]:
        return _merge_lists("" if each == "numa" else each for each in valid)
    mask = _merge_lists(f"0-{MAX_CPUS - 1}" if each == "all" else each for each in values[_NUMA_MASK])
    return union(cpus for node, cpus in nodes.items() if node in mask)
