"""Reads the command and the environment of a kubelet's systemd unit (systemd.service(5), systemd.exec(5))."""

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pinfold.support.parsing.systemd_syntax import (
    decode_environment,
    decode_environment_file,
    decode_lines,
    split_words,
)

MAX_BYTES = 1 << 20
_UNIT_DIRECTORIES = (
    "etc/systemd/system",
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
)


@dataclass(frozen=True, slots=True)
class SystemdUnit:
    """A systemd service: its ExecStart= command with variables expanded, and its environment."""

    name: str
    command: tuple[str, ...]
    environment: Mapping[str, str]


def path_exists(path: Path) -> bool:
    """Return whether a path exists and is accessible. Unlike `Path.exists`, this never raises PermissionError."""
    return os.path.exists(path)  # noqa: PTH110


def find_units(root: Path, pattern: str) -> Iterator[SystemdUnit]:
    """Yield the services whose names match a glob pattern, sorted by name."""
    names: set[str] = set()
    for unit_dir in _UNIT_DIRECTORIES:
        with suppress(OSError):
            names.update(path.name for path in (root / unit_dir).glob(pattern))
    yield from filter(None, (read_unit(root, name) for name in sorted(names)))


def is_unit_enabled(root: Path, unit: str) -> bool:
    """Return whether the systemd unit is enabled, that is, wanted or required by a target."""
    links = (root / unit_dir for unit_dir in _UNIT_DIRECTORIES)
    wanted = (*path.glob(f"*.{kind}") for path in links for kind in ("wants", "requires"))
    return any(os.path.lexists(directory / unit) for directory in wanted)


def read_unit(root: Path, unit: str) -> SystemdUnit | None:
    """Return a service's command and environment, or None if the service does not exist or is masked."""
    values: dict[str, list[str]] = {"ExecStart": [], "Environment": [], "EnvironmentFile": []}
    for path in _list_unit_files(root, unit):
        for section, key, value in decode_lines(read_text(path)):
            if section == "Service" and key in values:
                values[key] = [*values[key], value] if value else []
    if not values["ExecStart"]:
        return None
    variables = decode_environment(values["Environment"])
    for name in values["EnvironmentFile"]:
        path = root / name.replace("%N", unit.removesuffix(".service")).lstrip("-/")
        variables |= decode_environment_file(read_text(path))
    words = [*_expand_variables(word, variables) for word in split_words(values["ExecStart"][0])]
    return SystemdUnit(unit, tuple(words), variables)


def _list_unit_files(root: Path, unit: str) -> Iterator[Path]:
    """Yield the unit file and its drop-ins, in the order in which systemd applies them."""
    unit_dirs = [root / unit_dir for unit_dir in _UNIT_DIRECTORIES]
    main = next((path for unit_dir in unit_dirs if path_exists(path := unit_dir / unit)), None)
    if main is None:
        return
    yield main
    drop_ins: dict[str, Path] = {}
    for unit_dir in unit_dirs:
        for path in (unit_dir / f"{unit}.d").glob("*.conf"):
            drop_ins.setdefault(path.name, path)
    yield from (drop_ins[name] for name in sorted(drop_ins))


def _expand_variables(word: str, variables: Mapping[str, str]) -> list[str]:
    """Expand variables as systemd does: a bare $NAME is split into words, and ${NAME} is substituted in place."""
    if alone := re.fullmatch(r"\$(\w+)", word):
        return split_words(variables.get(alone[1], ""))
    return [re.sub(r"\$\{(\w+)\}", lambda found: variables.get(found[1], ""), word)]


def read_text(path: Path) -> str:
    """Return up to MAX_BYTES of a file, or "" if the file cannot be read."""
    try:
        with path.open("rb") as stream:
            return stream.read(MAX_BYTES).decode(errors="replace")
    except OSError:
        return ""
