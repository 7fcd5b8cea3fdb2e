"""Reading the configuration: defaults < kubeletConfig < file < drop-ins < flags, each value with its origin.

Unknown keys and wrong types are refused by name, file and line. One frozen object comes out, built once.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from agent.config.kubelet.distributions import DEFAULT_ROOT
from agent.config.kubelet.merged import read_kubelet_config
from agent.config.kubelet.start import kubelet_start
from agent.config.schema import Config, Section
from agent.config.yaml_file import ConfigError, read_yaml

__all__ = ["ConfigError", "LoadedConfig", "load", "locate"]
DEFAULT_PATH = Path("/etc/pinfold/config.yaml")


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """The configuration and where each value came from: dotted key -> "FILE:LINE", "flag" or "default".

    own: the keys that pinfold's files and flags set, not a kubelet's.
    """

    config: Config
    origins: Mapping[str, str] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()  # files and keys that have no effect, probably by mistake
    own: frozenset[str] = frozenset()

    def origin(self, key: str) -> str:
        """Where this key's value came from; a section's default where nothing set it."""
        while key:
            if key in self.origins:
                return self.origins[key]
            key = key.rpartition(".")[0]
        return "default"


def load(path: Path | None = None, flags: Mapping[str, Any] | None = None) -> LoadedConfig:
    """Read the configuration.

    path: the file; None = /etc/pinfold/config.yaml where it exists. Drop-ins are `config.d/*.yaml` beside it, in name order.
    flags: dotted key -> value, stronger than any file. Raises ConfigError.
    """
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    warnings: list[str] = []
    for file in _files(path):
        document, lines = read_yaml(file)
        if not document:
            warnings.append(f"{file}: is empty, so all its settings have their defaults")
        if document.get("kind") == "KubeletConfiguration":
            raise ConfigError(f"{file}: is a kubelet's configuration", hint=f"name it with kubeletConfig: {file}")
        origins = {key: where for key, where in origins.items() if not _replaced(key, document)}
        origins |= {key: f"{file}:{line}" for key, line in lines.items()}
        values = _overlay(values, document)
    given = {**values, **(flags or {})}
    own = frozenset(key.split(".")[0] for key in given)
    kubelet_file, kubelet_directory = (
        Path(each) if isinstance(each := given.get(key), str) else None for key in ("kubeletConfig", "kubeletConfigDir")
    )
    if kubelet_file is not None or kubelet_directory is not None:
        start = kubelet_start(*_kubelet_paths(values, flags or {}))
        below = read_kubelet_config(kubelet_file, kubelet_directory, start)
        values, origins = {**below.values, **values}, {**_of_keys(below.origins, below.values), **origins}
        warnings += below.warnings
    for key, value in (flags or {}).items():
        _set(values, key, value)
        origins[key] = "flag"
    try:
        return LoadedConfig(Config.model_validate(values), origins, tuple(warnings), own)
    except ValidationError as error:
        raise ConfigError(_explain(error, origins), hint=_meant(error)) from error


def _of_keys(origins: Mapping[str, str], values: Mapping[str, Any]) -> dict[str, str]:
    return {key: where for key, where in origins.items() if key.partition(".")[0] in values}


def _kubelet_paths(values: Mapping[str, Any], flags: Mapping[str, Any]) -> tuple[Path, Path]:
    """`node.root`, and the kubelet's directory there, before the values are checked."""
    section = values.get("node")
    node = {name: section.get(name) if isinstance(section, Mapping) else None for name in ("root", "kubeletRoot")}
    root, own = (flags.get(f"node.{name}", text) or "" for name, text in node.items())
    below = Path(str(root or "/"))
    return below, below / str(own or DEFAULT_ROOT).lstrip("/")


def _files(path: Path | None) -> Iterator[Path]:
    main = path if path is not None else DEFAULT_PATH
    drop_ins = main.parent / "config.d"
    try:
        if path is not None or main.exists():
            yield main
        if drop_ins.is_dir():  # not glob(), which treats an unreadable directory as empty
            yield from sorted(each for each in drop_ins.iterdir() if each.name.endswith(".yaml"))
    except OSError as error:
        raise ConfigError(f"{error.filename}: {error.strerror}", hint="check the path and its permissions") from error


def _replaced(key: str, document: Mapping[str, Any]) -> bool:
    """Whether this document gives another value to the key, or to the map or list that it is part of."""
    found: Any = document
    for step in _whole_value(key):
        if not isinstance(found, Mapping):
            return True
        if step not in found:
            return False
        found = found[step]
    return True


def _set(values: dict[str, Any], key: str, value: Any) -> None:
    steps, _ = locate(key)
    for number, step in enumerate(steps[:-1], 1):
        if values.get(step) is None:
            values[step] = {}
        if not isinstance(values[step], dict):
            raise ConfigError(f"flag: {key}: {'.'.join(steps[:number])} holds no keys (given: {_shown(values[step])})")
        values[step] = values = dict(values[step])
    values[steps[-1]] = value


def _explain(error: ValidationError, origins: Mapping[str, str]) -> str:
    """Every fault with its key and line, the first one first."""
    faults = []
    for fault in error.errors(include_url=False):
        key = _dotted(fault)
        what = _WHAT.get(fault["type"], fault["msg"].removeprefix("Input "))
        if isinstance(cause := (fault.get("ctx") or {}).get("error"), ValueError):
            what = str(cause)
        if not key:  # of several sections together; what is said begins with the key then
            key, _, what = what.partition(": ")
        where = LoadedConfig(Config(), origins).origin(key)
        # a section whose keys contradict each other is in the file, and too long to be repeated
        given = (
            ""
            if isinstance(fault["input"], Mapping) or fault["type"] in _SAYS_ALL
            else f" (given: {_written(fault['input'], where)})"
        )
        faults.append(f"{where}: {key}: {what}{given}")
    return "\n".join(faults)


def _meant(error: ValidationError) -> str | None:
    """What to do about unknown keys that are nearly known."""
    unknown = [_dotted(fault) for fault in error.errors(include_url=False) if fault["type"] == "extra_forbidden"]
    if dotted := next((key for key in unknown if "." in key and _nearest(key) == key), ""):
        section, _, name = dotted.rpartition(".")
        return f"write {section}: and below it, indented, {name}:"
    meant = [found for key in unknown if (found := _nearest(key))]
    return f"did you mean {', '.join(meant)}? docs/reference/configuration.md has every key" if meant else None


def _dotted(fault: ErrorDetails) -> str:
    return ".".join(str(part) for part in fault["loc"])


_SAYS_ALL = ("extra_forbidden", "missing")
_WHAT = {
    "extra_forbidden": "unknown key",
    "string_type": "expected text; write it in quotes",
    "int_type": "expected a whole number, without quotes",
    "float_type": "expected a number, without quotes",
    "bool_type": "expected true or false, without quotes",
    "list_type": "expected a list",
    "model_type": "expected keys and values below it",
    "dict_type": "expected keys and values below it",
}


def _written(value: object, where: str) -> str:
    """A value as its file has it: 0660 is 432 by the time it is read."""
    file, _, line = where.rpartition(":")
    if isinstance(value, int) and not isinstance(value, bool) and file:
        with suppress(OSError, ValueError, IndexError):
            words = re.findall(r"\b0o?[0-7]+\b", Path(file).read_text(encoding="utf-8").splitlines()[int(line) - 1])
            return next((word for word in words if int(word.removeprefix("0o"), 8) == value), _shown(value))
    return _shown(value)


def _shown(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def locate(key: str) -> tuple[tuple[str, ...], bool]:
    """The steps to a key's value, and whether it holds text.

    Keys of free maps may have dots: `evictionHard.memory.available` is two steps. An unknown key is split at every dot.
    """
    steps: list[str] = []
    parts = key.split(".")
    schema: Any = Config
    while parts:
        if _is_section(schema) and parts[0] in schema.model_fields:
            schema = _plain(schema.model_fields[parts[0]].annotation)
            steps.append(parts.pop(0))
        elif get_origin(schema) is dict:
            schema = _plain(get_args(schema)[1])
            taken = 1 if _is_section(schema) else len(parts)
            steps.append(".".join(parts[:taken]))
            del parts[:taken]
        else:
            return (*steps, *parts), False
    return tuple(steps), _is_text(schema)


def _whole_value(key: str) -> tuple[str, ...]:
    """The steps to the value that a file replaces whole and this key is part of: `systemReserved` of `systemReserved.cpu`."""
    steps: list[str] = []
    schema: Any = Config
    for step in key.split("."):
        steps.append(step)
        field = schema.model_fields.get(step)
        schema = _plain(field.annotation) if field is not None else None
        if not _is_section(schema):
            break
    return tuple(steps)


def _nearest(key: str) -> str:
    """The key that an unknown one was probably meant to be, of the same section; "" where none is like it."""
    *sections, name = key.split(".")
    schema: Any = Config
    for step in sections:
        field = schema.model_fields.get(step)
        schema = _plain(field.annotation) if field is not None else None
        if not _is_section(schema):
            return ""
    known = {each.lower(): each for each in schema.model_fields}
    found = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.75)
    return ".".join([*sections, known[found[0]]]) if found else ""


def _overlay(below: Mapping[str, Any], above: Mapping[str, Any], schema: Any = Config) -> dict[str, Any]:
    """One file over another: sections key by key, everything else whole (a map such as systemReserved is one value)."""
    result = dict(below)
    for key, value in above.items():
        field = schema.model_fields.get(key)
        inner = _plain(field.annotation) if field is not None else None
        here = result.get(key)
        if _is_section(inner) and isinstance(value, Mapping) and isinstance(here, Mapping):
            result[key] = _overlay(here, value, inner)
        else:
            result[key] = value
    return result


def _plain(annotation: Any) -> Any:
    """The type itself, without `| None` and without its constraints."""
    if get_origin(annotation) is Annotated:
        return _plain(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        kinds = [each for each in get_args(annotation) if each is not NoneType]
        return _plain(kinds[0]) if len(kinds) == 1 else annotation
    return annotation


def _is_section(schema: Any) -> bool:
    return isinstance(schema, type) and issubclass(schema, Section)


def _is_text(schema: Any) -> bool:
    if get_origin(schema) is Literal:
        return all(isinstance(each, str) for each in get_args(schema))
    return schema is str
