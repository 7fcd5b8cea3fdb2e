"""Reads a YAML mapping from a file, with the line number of every key."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.text.safe_text import visible
from pinfold.support.file_sizes import FileTooLargeError, check_file_size
from pinfold.support.parsing.documents import DocumentError, Lines, read_document

MAX_BYTES = 1024 * 1024
MAX_VALUES = 10_000  # a complete KubeletConfiguration has a few hundred values


class ConfigError(BadInputError):
    """The configuration is invalid or unreadable. Each of its faults is one line of the message."""

    hint = "see `pinfold docs configuration` for all keys and their values"
    is_multiline = True

    def __init__(self, *faults: str, hint: str | None = None) -> None:
        super().__init__("\n".join(map(visible, faults)), hint=hint)


def read_yaml(path: Path, *, as_kubelet: bool = False) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the YAML mapping in a file, and the line number of each dotted key.

    as_kubelet: be as lenient as the kubelet: the last duplicate key wins, only the first document is read, and JSON
        may be indented with tabs.

    Raises ConfigError with the file name and line.
    """
    values, lines = read_yaml_lines(path, as_kubelet=as_kubelet)
    return values, {key: each.key_line or each.line for key, each in lines.items()}


def read_yaml_lines(path: Path, *, as_kubelet: bool = False) -> tuple[dict[str, Any], dict[str, Lines]]:
    """Like `read_yaml`, but return the `Lines` of each dotted key."""
    name = visible(str(path))
    try:
        check_file_size(path, MAX_BYTES)
        with path.open("rb") as stream:
            data = stream.read(MAX_BYTES + 1)
    except FileTooLargeError as error:
        raise ConfigError(f"{path}: {error.strerror}", hint="check that this is a configuration file") from error
    except OSError as error:
        raise ConfigError(f"{name}: {error.strerror}", hint="check the path and its permissions") from error
    try:
        document = read_document(data, MAX_BYTES, MAX_VALUES, as_go=as_kubelet)
    except DocumentError as error:
        raise ConfigError(f"{name}:{error.line}: {error.why}") from error
    value = document.value
    if value is None:
        return {}, {}
    if not isinstance(value, dict):
        raise ConfigError(
            f"{name}: expected a mapping (KEY: VALUE), found {'a list' if isinstance(value, list) else 'a scalar'}"
        )
    return value, dict(_list_key_lines(document.lines, ""))


def _list_key_lines(lines: Lines, prefix: str) -> Iterator[tuple[str, Lines]]:
    for key, inner in lines.members.items():
        yield f"{prefix}{key}", inner
        yield from _list_key_lines(inner, f"{prefix}{key}.")
