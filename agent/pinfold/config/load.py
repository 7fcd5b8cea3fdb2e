"""Loads the configuration and records the origin of each value.

Precedence: defaults < kubeletConfig < file < drop-ins < flags. Unknown keys and invalid types are rejected with
the key, file and line. The result is immutable.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import ValidationError
from pydantic_core import ErrorDetails

from pinfold.config.files import find_config_files
from pinfold.config.kubelet.distributions import DEFAULT_ROOT
from pinfold.config.kubelet.merged import read_kubelet_config
from pinfold.config.kubelet.start import find_kubelet
from pinfold.config.schema import Config, CrossSectionError, Section
from pinfold.config.yaml_file import ConfigError, read_yaml_lines
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.text.safe_text import visible

__all__ = ["ConfigError", "LoadedConfig", "load", "resolve_dotted_key"]
DEFAULT_PATH = Path("/etc/pinfold/config.yaml")


@dataclass(frozen=True, slots=True)
class LoadedConfig:
    """The configuration, with the origin of each value.

    origins: dotted key -> "FILE:LINE", "flag" or "default".
    own: the top-level keys set by pinfold's own files and flags, as opposed to the kubelet config.
    inherited: the dotted keys, down to map entries, whose values come from the kubelet config.
    unread_files: files that look like configuration, but are not read because of their names.
    blank_sections: the optional sections that are off because their key has no value, as in `nri:`.
    path: the main file, which may not exist.
    files: the files that were read, in order of increasing precedence.
    overridden: one sentence for each value that a later file replaces with another one, or removes.
    """

    config: Config
    origins: Mapping[str, str] = frozendict()
    warnings: tuple[str, ...] = ()  # files and keys that have no effect, probably by mistake
    own: frozenset[str] = frozenset()
    inherited: frozenset[str] = frozenset()
    unread_files: tuple[Path, ...] = ()
    blank_sections: tuple[str, ...] = ()
    path: Path = DEFAULT_PATH
    files: tuple[Path, ...] = ()
    overridden: tuple[str, ...] = ()

    def find_key_origin(self, key: str) -> str:
        """Return where a key was set: "FILE:LINE", "flag" or "default".

        A key with no recorded origin has that of a key inside it, or else that of its nearest parent key.
        """
        if origin := _find_own_origin(self.origins, key):
            return origin
        while key:
            if key in self.origins:
                return self.origins[key]
            key = key.rpartition(".")[0]
        return "default"

    def locate(self, error: AgentError) -> AgentError:
        """Begin an error's message with the origin of the first of its `config_keys` that is set, and return the error."""
        for key in error.config_keys:
            if (origin := self.find_key_origin(key)) != "default":
                error.args = (f"{visible(origin)}: {key}: {str(error).removeprefix(key).lstrip(': ')}",)
                break
        return error

    @contextmanager
    def locating_errors(self) -> Iterator[None]:
        """Apply `locate` to an error of the block."""
        try:
            yield
        except AgentError as error:
            self.locate(error)
            raise


def load(
    path: Path | None = None, flags: Mapping[str, Any] | None = None, *, substitute: Path | None = None
) -> LoadedConfig:
    """Load the configuration.

    path: the main file; by default /etc/pinfold/config.yaml, if it exists. The drop-ins `config.d/*.yaml` next to it
        are applied in lexical order.
    flags: dotted key -> value; these override all files.
    substitute: a file to read instead of the main file. The drop-ins next to the main file still apply.

    Raises ConfigError if a file is unreadable or a value is invalid.
    """
    values: dict[str, Any] = {}
    origins: dict[str, str] = {}
    warnings: list[str] = []
    blanks: dict[str, str] = {}
    inherited: set[str] = set()
    overridden: list[str] = []
    files = find_config_files(path, DEFAULT_PATH, substitute)
    for file in files.read:
        document, lines = read_yaml_lines(file)
        if not document:
            warnings.append(f"{file}: file is empty, so the defaults apply")
        if document.get("kind") == "KubeletConfiguration":
            hint = f"set kubeletConfig: {file} in pinfold's configuration"
            raise ConfigError(f"{file}: this is a kubelet config, not a pinfold configuration", hint=hint)
        merged = _merge_sections(values, document)
        overridden += (
            f"{origins[key]}: {key} has no effect, because {file} overrides it"
            for key in _find_replaced_keys(values, merged)
            if key in origins
        )
        origins = {key: where for key, where in origins.items() if not _is_overridden(key, document)}
        origins |= {key: f"{file}:{each.key_line or each.line}" for key, each in lines.items()}
        blanks |= {key: origins[key] for key, each in lines.items() if each.is_blank}
        values = merged
    given = {**values, **(flags or {})}
    own = frozenset(key.split(".")[0] for key in given)
    kubelet_file, kubelet_directory = (
        Path(each) if isinstance(each := given.get(key), str) else None for key in ("kubeletConfig", "kubeletConfigDir")
    )
    if kubelet_file is not None or kubelet_directory is not None:
        start = find_kubelet(*_resolve_host_and_kubelet_roots(values, flags or {}))
        below = read_kubelet_config(kubelet_file, kubelet_directory, start)
        inherited.update(_list_dotted_keys({key: each for key, each in below.values.items() if key not in values}))
        values, origins = (
            {**below.values, **values},
            {**_filter_origins_to_present_keys(below.origins, below.values), **origins},
        )
        warnings += below.warnings
    for key, value in (flags or {}).items():
        _set_dotted_key(values, key, value)
        origins = {each: where for each, where in origins.items() if not each.startswith(f"{key}.")} | {key: "flag"}
        inherited.difference_update(_list_dotted_keys({key: value}))
    try:
        config = Config.model_validate(values)
    except ValidationError as error:
        raise ConfigError(*_format_errors(error, origins), hint=_suggest_key_spelling(error)) from error
    blank_sections = tuple(_find_blank_sections(config, origins, blanks))
    return LoadedConfig(
        config,
        origins,
        tuple(warnings),
        own,
        frozenset(inherited),
        files.unread,
        blank_sections,
        path or DEFAULT_PATH,
        files.read,
        tuple(overridden),
    )


def _find_own_origin(origins: Mapping[str, str], key: str) -> str:
    """Return the origin of a key, or else of a key inside it, or "". The flag `a.b=1` creates `a`, but records only `a.b`."""
    inner = (origin for each, origin in origins.items() if each.startswith(f"{key}."))
    return origins.get(key) or next(inner, "")


def _find_error_origin(origins: Mapping[str, str], key: str) -> str:
    """Return the origin of an invalid key. For a missing key, return that of the section which lacks it."""
    while key:
        if origin := _find_own_origin(origins, key):
            return origin
        key = key.rpartition(".")[0]
    return "default"


def _find_replaced_keys(before: Mapping[str, Any], after: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted key of each value in `before` that is missing or different in `after`."""
    for key, value in before.items():
        if isinstance(value, Mapping) and isinstance(after.get(key), Mapping):
            yield from _find_replaced_keys(value, after[key], f"{prefix}{key}.")
        elif key not in after or after[key] != value:
            yield f"{prefix}{key}"


def _filter_origins_to_present_keys(origins: Mapping[str, str], values: Mapping[str, Any]) -> dict[str, str]:
    return {key: where for key, where in origins.items() if key.partition(".")[0] in values}


def _resolve_host_and_kubelet_roots(values: Mapping[str, Any], flags: Mapping[str, Any]) -> tuple[Path, Path]:
    """Return the host root (`node.root`) and the kubelet's root directory, read from the unvalidated configuration."""
    section = values.get("node")
    node = {name: section.get(name) if isinstance(section, Mapping) else None for name in ("root", "kubeletRoot")}
    root, own = (flags.get(f"node.{name}", text) or "" for name, text in node.items())
    below = Path(str(root or "/"))
    return below, below / str(own or DEFAULT_ROOT).lstrip("/")


def _find_blank_sections(config: Config, origins: Mapping[str, str], blanks: Mapping[str, str]) -> Iterator[str]:
    """Yield the optional sections that are off because their key has no value.

    blanks: the origin of each dotted key that was written without a value.
    """
    for key, origin in blanks.items():
        value: Any = config
        schema: Any = None
        for step in key.split("."):
            field = type(value).model_fields.get(step) if isinstance(value, Section) else None
            schema, value = field and _unwrap_type_annotation(field.annotation), getattr(value, step, None)
        if _is_section(schema) and value is None and origins.get(key) == origin:
            yield key


def _list_dotted_keys(value: object, prefix: str = "") -> Iterator[str]:
    """Yield the dotted key of every nested value. The key of a list item is its index."""
    members = value.items() if isinstance(value, Mapping) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in members:
        yield f"{prefix}{key}"
        yield from _list_dotted_keys(inner, f"{prefix}{key}.")


def _is_overridden(key: str, document: Mapping[str, Any]) -> bool:
    """Return whether the document overrides the key, either directly or by replacing its parent map or list."""
    found: Any = document
    for step in _find_enclosing_collection_path(key):
        if not isinstance(found, Mapping):
            return True
        if step not in found:
            return False
        found = found[step]
    return True


def _set_dotted_key(values: dict[str, Any], key: str, value: Any) -> None:
    steps, _ = resolve_dotted_key(key)
    for number, step in enumerate(steps[:-1], 1):
        if values.get(step) is None:
            values[step] = {}
        if not isinstance(values[step], dict):
            raise ConfigError(
                f"flag: {key}: {'.'.join(steps[:number])} is not a mapping (given: {_truncate_repr(values[step])})"
            )
        values[step] = values = dict(values[step])
    values[steps[-1]] = value


def _format_errors(error: ValidationError, origins: Mapping[str, str]) -> list[str]:
    """Format the validation errors, each with its origin and key."""
    faults = []
    for fault in error.errors(include_url=False):
        key = _format_error_key(fault)
        what = _MESSAGES.get(fault["type"], fault["msg"].removeprefix("Input "))
        if isinstance(cause := (fault.get("ctx") or {}).get("error"), ValueError):
            what = str(cause)
        what = _advise_on_switch(fault) or _advise_on_cpu_list(fault) or _advise_on_number(fault) or what
        is_blank = fault["input"] is None and fault["type"] not in _ERRORS_WITHOUT_VALUE
        if is_blank:
            what = f"the value is missing; {_EXPECTED_TYPES.get(fault['type'], what)}"
        if isinstance(cause, CrossSectionError):
            key, what = cause.key, cause.why
        where = _find_error_origin(origins, key)
        # omit the value if it is a whole section, which would be too long
        given = (
            ""
            if is_blank or isinstance(fault["input"], Mapping) or fault["type"] in _ERRORS_WITHOUT_VALUE
            else f" (given: {_format_value_as_written(fault['input'], where)})"
        )
        faults.append(f"{where}: {key}: {what}{given}")
    return faults


def _advise_on_switch(fault: ErrorDetails) -> str:
    """Return how to turn a section on, if the error is a wrong attempt such as `nri: true`; otherwise ""."""
    path = [str(step) for step in fault["loc"]]
    if fault["type"] == "extra_forbidden" and path[-1] in ("enabled", "enable", "disabled"):
        path.pop()
    elif fault["type"] != "model_type" or not isinstance(fault["input"], bool):
        return ""
    schema: Any = Config
    is_optional = False
    for step in path:
        if not _is_section(schema) or step not in schema.model_fields:
            return ""
        annotation = schema.model_fields[step].annotation
        schema, is_optional = _unwrap_type_annotation(annotation), NoneType in get_args(annotation)
    mistake = _MESSAGES[fault["type"]]
    if is_optional:
        return f"{mistake}; write `{path[-1]}: {{}}` to turn the section on, or `{path[-1]}: null` to turn it off"
    if fault["type"] == "model_type" and "enabled" in schema.model_fields:
        return f"{mistake}; write `{path[-1]}: {{enabled: true}}` to turn the section on"
    return ""


def _advise_on_cpu_list(fault: ErrorDetails) -> str:
    """Return the correct form of reserved CPUs that are a YAML list, or have other separators; otherwise ""."""
    value = fault["input"]
    if fault["loc"] != ("reservedSystemCPUs",) or not isinstance(value, list | str):
        return ""
    text = ",".join(map(str, value)) if isinstance(value, list) else value
    corrected = ",".join(re.findall(r"[^\s,;\[\]]+", text))
    try:
        CPUSet.parse(corrected)
    except AgentError:
        return 'expected one string, such as "0-3,8"' if isinstance(value, list) else ""
    return f'expected one string with commas and no spaces; write "{corrected}"'


def _advise_on_number(fault: ErrorDetails) -> str:
    """Return what is expected in place of a text such as `10s`, which is no number even without quotes; otherwise ""."""
    value = fault["input"]
    if fault["type"] not in ("int_type", "float_type") or (isinstance(value, str) and _NUMBER.fullmatch(value)):
        return ""
    expected = _EXPECTED_TYPES[fault["type"]]
    if str(fault["loc"][-1]).endswith("Seconds"):
        return f"expected a {'whole ' if fault['type'] == 'int_type' else ''}number of seconds"
    return expected


def _suggest_key_spelling(error: ValidationError) -> str | None:
    """Return a hint that suggests the valid spelling of unknown keys, or None if no valid key is similar."""
    unknown = [
        _format_error_key(fault)
        for fault in error.errors(include_url=False)
        if fault["type"] == "extra_forbidden" and not _advise_on_switch(fault)
    ]
    if "config" in unknown:
        return "these look like Helm values; only the content of `config` belongs in pinfold's configuration"
    if dotted := next((key for key in unknown if "." in key and _find_most_similar_key(key) == key), ""):
        section, _, name = dotted.rpartition(".")
        return f"use nested YAML keys: write `{section}:`, then `{name}:` indented on the next line"
    for key in unknown:
        if (places := _find_keys_named(key.rpartition(".")[2])) and not _find_most_similar_key(key, cutoff=0.9):
            return f"check the indentation: did you mean {' or '.join(places)}?"
    meant = [found for key in unknown if (found := _find_most_similar_key(key))]
    return f"did you mean {', '.join(meant)}? see `pinfold docs configuration` for all keys" if meant else None


def _format_error_key(error_details: ErrorDetails) -> str:
    return ".".join(str(part) for part in error_details["loc"])


_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_ERRORS_WITHOUT_VALUE = ("extra_forbidden", "missing")
_EXPECTED_TYPES = frozendict(
    string_type="expected a string",
    int_type="expected an integer",
    float_type="expected a number",
    bool_type="expected true or false",
    list_type="expected a list",
    model_type="expected a mapping (KEY: VALUE)",
    dict_type="expected a mapping (KEY: VALUE)",
)
_QUOTING = frozendict(
    string_type="; put the value in quotes",
    int_type=", without quotes",
    float_type=", without quotes",
    bool_type=", without quotes",
)
_MESSAGES = frozendict(
    {name: text + _QUOTING.get(name, "") for name, text in _EXPECTED_TYPES.items()}, extra_forbidden="unknown key"
)


def _format_value_as_written(value: object, origin: str) -> str:
    """Return a value as it is spelled in its file, for example 0660 instead of the parsed 432."""
    file, _, line = origin.rpartition(":")
    if isinstance(value, int) and not isinstance(value, bool) and file:
        with suppress(OSError, ValueError, IndexError):
            words = re.findall(r"\b0o?[0-7]+\b", Path(file).read_text(encoding="utf-8").splitlines()[int(line) - 1])
            return next((word for word in words if int(word.removeprefix("0o"), 8) == value), _truncate_repr(value))
    return _truncate_repr(value)


def _truncate_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:77] + "..."


def resolve_dotted_key(key: str) -> tuple[tuple[str, ...], bool]:
    """Return the path components of a dotted key, and whether the schema declares that key as a string.

    Map keys may contain dots: `evictionHard.memory.available` has two components. An unknown key is split at every dot.
    """
    steps: list[str] = []
    parts = key.split(".")
    schema: Any = Config
    while parts:
        if _is_section(schema) and parts[0] in schema.model_fields:
            schema = _unwrap_type_annotation(schema.model_fields[parts[0]].annotation)
            steps.append(parts.pop(0))
        elif get_origin(schema) is dict:
            schema = _unwrap_type_annotation(get_args(schema)[1])
            taken = 1 if _is_section(schema) else len(parts)
            steps.append(".".join(parts[:taken]))
            del parts[:taken]
        else:
            return (*steps, *parts), False
    return tuple(steps), _is_string_type(schema)


def _find_enclosing_collection_path(key: str) -> tuple[str, ...]:
    """Return the path of the map or list that contains a key, such as `systemReserved` for `systemReserved.cpu`.

    A later configuration file replaces the whole map or list instead of merging into it.
    """
    steps: list[str] = []
    schema: Any = Config
    for step in key.split("."):
        steps.append(step)
        field = schema.model_fields.get(step)
        schema = _unwrap_type_annotation(field.annotation) if field is not None else None
        if not _is_section(schema):
            break
    return tuple(steps)


def _find_keys_named(name: str, schema: Any = Config, prefix: str = "") -> list[str]:
    """Return the dotted keys of all sections that end in this name."""
    keys = []
    for key, field_info in schema.model_fields.items():
        if key == name:
            keys.append(prefix + key)
        if _is_section(inner := _unwrap_type_annotation(field_info.annotation)):
            keys += _find_keys_named(name, inner, f"{prefix}{key}.")
    return keys


def _find_most_similar_key(key: str, cutoff: float = 0.75) -> str:
    """Return the valid key of the same section that is most similar to this key, or "" if none is similar."""
    *sections, name = key.split(".")
    schema: Any = Config
    for step in sections:
        field = schema.model_fields.get(step)
        schema = _unwrap_type_annotation(field.annotation) if field is not None else None
        if not _is_section(schema):
            return ""
    known = {each.lower(): each for each in schema.model_fields}
    found = difflib.get_close_matches(name.lower(), known, n=1, cutoff=cutoff)
    return ".".join([*sections, known[found[0]]]) if found else ""


def _merge_sections(base: Mapping[str, Any], overrides: Mapping[str, Any], schema: Any = Config) -> dict[str, Any]:
    """Return a copy of the `base` configuration with `overrides` applied.

    Sections are merged by key; other values, including maps, are replaced.
    """
    result = dict(base)
    for key, value in overrides.items():
        field = schema.model_fields.get(key)
        inner = _unwrap_type_annotation(field.annotation) if field is not None else None
        here = result.get(key)
        if _is_section(inner) and isinstance(value, Mapping) and isinstance(here, Mapping):
            result[key] = _merge_sections(here, value, inner)
        else:
            result[key] = value
    return result


def _unwrap_type_annotation(annotation: Any) -> Any:
    """Return the underlying type of an annotation, without `| None` and constraints."""
    if get_origin(annotation) is Annotated:
        return _unwrap_type_annotation(get_args(annotation)[0])
    if get_origin(annotation) in (Union, UnionType):
        kinds = [each for each in get_args(annotation) if each is not NoneType]
        return _unwrap_type_annotation(kinds[0]) if len(kinds) == 1 else annotation
    return annotation


def _is_section(schema: Any) -> bool:
    return isinstance(schema, type) and issubclass(schema, Section)


def _is_string_type(schema: Any) -> bool:
    if get_origin(schema) is Literal:
        return all(isinstance(each, str) for each in get_args(schema))
    return schema is str
