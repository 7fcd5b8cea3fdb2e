"""Reads one YAML file of keys and values, with the line of every key."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from agent.errors import BadInputError
from agent.formats.documents import DocumentError, Lines, read_document

MAX_BYTES = 1024 * 1024
MAX_VALUES = 10_000  # a whole KubeletConfiguration has some hundred


class ConfigError(BadInputError):
    """The configuration cannot be used."""

    hint = "see docs/reference/configuration.md, which has every key and its values"


def read_yaml(path: Path, *, as_kubelet: bool = False) -> tuple[dict[str, Any], dict[str, int]]:
    """One YAML mapping and the line of every key in it (dotted). Raises ConfigError naming file and line.

    as_kubelet: take what a kubelet takes as well: of keys that are given twice the last one, of several documents the first one,
    and JSON that is indented with tabs.
    """
    try:
        with path.open("rb") as stream:
            data = stream.read(MAX_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}", hint="check the path and its permissions") from error
    try:
        document = read_document(data, MAX_BYTES, MAX_VALUES, as_go=as_kubelet)
    except DocumentError as error:
        raise ConfigError(f"{path}:{error.line}: {error.why}") from error
    value = document.value
    if value is None:
        return {}, {}
    if not isinstance(value, dict):
        raise ConfigError(
            f"{path}: expected keys and values (KEY: VALUE), found {'a list' if isinstance(value, list) else 'text'}"
        )
    return value, dict(_lines(document.lines, ""))


def _lines(places: Lines, prefix: str) -> Iterator[tuple[str, int]]:
    for key, inner in places.members.items():
        yield f"{prefix}{key}", inner.line
        yield from _lines(inner, f"{prefix}{key}.")
