"""A reader for Kubernetes objects in YAML or JSON files and directories, with change detection."""

import json
import re
import stat
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import BinaryIO

from pinfold.errors import BadInputError
from pinfold.model.text.byte_sizes import format_size
from pinfold.support.file_sizes import FileTooLargeError, check_file_size
from pinfold.support.file_types import is_dir
from pinfold.support.parsing.documents import (
    DocumentError,
    InvisibleCharacterError,
    check_json_keys,
    decode_text,
    detect_invisible_character_error,
    read_yaml_objects,
    split_documents,
)

SUFFIXES = (".yaml", ".yml", ".json")
MAX_FILE_BYTES = 2 << 30  # the pods of the largest clusters, 150,000, are 1.2 GB as JSON
MAX_FILES = 10_000  # per directory

type _Signature = tuple[int, int, int, int]


class ObjectFileError(BadInputError):
    """A file is unreadable, or is neither YAML nor JSON. The message names the file and line."""

    hint = "correct the file; separate YAML objects with a line of ---"


def read_objects(text: str, file_name: str) -> Iterator[object]:
    """Yield the objects in a JSON or YAML text.

    Text that starts with a brace or bracket is parsed as a sequence of JSON values, with YAML as the fallback, unless
    it has YAML's document separator. The items of a List are yielded one at a time, so only the text and one object
    are held in memory.

    Raises ObjectFileError, possibly after some objects were yielded.
    """
    text = _LOGS.sub(lambda found: "\n" * found[0].count("\n"), text) if _LOG_BEGINS in text else text
    broken, known = "", False
    if text.lstrip()[:1] in ("{", "[") and "\n---" not in text:
        try:
            check_json_keys(text)
            for value in _parse_json_values(text):
                yield value
                known = True
        except InvisibleCharacterError as error:
            raise ObjectFileError(f"{file_name}:{error.line}: {error.why}") from error
        except (ValueError, RecursionError) as error:
            if (
                isinstance(error, json.JSONDecodeError)
                and (cause := detect_invisible_character_error(error)) is not None
            ):
                raise ObjectFileError(f"{file_name}:{cause.line}: {cause.why}") from error
            broken = str(error)  # YAML may begin with a brace too
            if known:
                raise ObjectFileError(f"{file_name}: not JSON: {broken}", hint="the file may be truncated") from error
        else:
            return
    try:
        for first, part in split_documents(text):
            yield from read_yaml_objects(part, first)
    except DocumentError as error:
        if broken and not isinstance(error, InvisibleCharacterError):
            raise ObjectFileError(
                f"{file_name}: not JSON: {broken}; as YAML, line {error.line}: {error.why}"
            ) from error
        raise ObjectFileError(f"{file_name}:{error.line}: {error.why}") from error


# `kubectl cluster-info dump` writes the logs of pods between its objects
_LOG_BEGINS = "==== START logs for "
_LOGS = re.compile(r"^==== START logs for .*?^==== END logs for [^\n]*$", re.DOTALL | re.MULTILINE)


def _parse_json_values(text: str) -> Iterator[object]:
    """Yield all JSON values in a text, as `kubectl -o json` or `jq .items[]` write them. Raises ValueError."""
    decoder, position = json.JSONDecoder(), 0
    while (found := _CONTENT.search(text, position)) is not None:
        if text[found.start()] == "{":
            position = yield from _parse_json_object(decoder, text, found.start())
        else:
            value, position = decoder.raw_decode(text, found.start())
            yield value


def _parse_json_object(decoder: json.JSONDecoder, text: str, position: int) -> Generator[object, None, int]:
    """Parse one JSON object incrementally, and return the offset after it.

    Yields each element of `items` that has a `kind`, followed by the rest of the object.
    """
    members: dict[str, object] = {}
    mark, position = _next_token(text, position + 1)
    while mark != "}":
        key, position = decoder.raw_decode(text, position - 1)
        colon, position = _next_token(text, position)
        if mark != '"' or colon != ":":
            raise json.JSONDecodeError("Expecting a key and ':'", text, position - 1)
        begins, position = _next_token(text, position)
        if key == "items" and begins == "[":
            members[key], position = yield from _parse_list_items(decoder, text, position)
        else:
            members[key], position = decoder.raw_decode(text, position - 1)
        mark, position = _next_token(text, position)
        if mark == ",":
            mark, position = _next_token(text, position)
        elif mark != "}":
            raise json.JSONDecodeError("Expecting ',' delimiter", text, position - 1)
    yield members
    return position


def _parse_list_items(
    decoder: json.JSONDecoder, text: str, position: int
) -> Generator[object, None, tuple[list[object], int]]:
    """Parse a JSON list incrementally, yielding each element that has a `kind`.

    Returns the remaining elements and the offset after the list.
    """
    others: list[object] = []
    mark, position = _next_token(text, position)
    while mark != "]":
        value, position = decoder.raw_decode(text, position - 1)
        if isinstance(value, dict) and "kind" in value:
            yield value
        else:
            others.append(value)
        mark, position = _next_token(text, position)
        if mark == ",":
            mark, position = _next_token(text, position)
        elif mark != "]":
            raise json.JSONDecodeError("Expecting ',' delimiter", text, position - 1)
    return others, position


def _next_token(text: str, position: int) -> tuple[str, int]:
    """Return the next non-whitespace character and the offset after it."""
    found = _CONTENT.search(text, position)
    if found is None:
        raise json.JSONDecodeError("Unexpected end of input", text, len(text))
    return found[0], found.end()


_CONTENT = re.compile(r"[^ \t\r\n\x1e]")  # \x1e separates JSON texts (RFC 7464)


class LineIndex:
    """An index of the line numbers of objects and their keys in a manifest, for use in error messages.

    Objects are found by a text search for their names, which is accurate for kubectl output and typical handwritten
    manifests. The text is scanned once, regardless of the number of invalid objects.
    """

    def __init__(self, text: str, object_names: Container[str]) -> None:
        self._text = text
        self._named: dict[str, list[int]] = {}
        for found in _NAMED.finditer(text):
            if found[1] in object_names:
                self._named.setdefault(found[1], []).append(found.start())
        blocks = (text.count("\n", begin, begin + _BLOCK) for begin in range(0, len(text), _BLOCK))
        self._lines_before = list(accumulate(blocks, initial=0))

    def find_object_line(self, kind: str, name: str, key: str = "") -> int | None:
        """Return the line number of an object, or of `key` within it, or None if it is not found."""
        first: int | None = None
        for position in self._named.get(name, ()):
            before = _KINDS.findall(self._text, max(0, position - _NEAR), position)
            if first is None or (before and before[-1] == kind):
                first = position
            if before and before[-1] == kind:
                break
        if first is not None and key:
            keys = re.compile(rf"""\b{re.escape(key)}["']?\s*:""")
            if key in ("apiVersion", "kind"):  # these keys precede the name
                places = [each.start() for each in keys.finditer(self._text, max(0, first - _NEAR), first)]
            else:
                places = [each.start() for each in islice(keys.finditer(self._text, first), 1)]
            first = places[-1] if places else first
        return None if first is None else self._line_number_at(first)

    def _line_number_at(self, position: int) -> int:
        block = position // _BLOCK
        return self._lines_before[block] + self._text.count("\n", block * _BLOCK, position) + 1


_NAMED = re.compile(r"""\bname["']?\s*:\s*["']?([^"'\s,}]+)["']?\s*(?=[,}\r\n#]|$)""", re.MULTILINE)
_KINDS = re.compile(r"""\bkind["']?\s*:\s*["']?(\w+)""")
_BLOCK = 1 << 16  # characters per block of the line index
_NEAR = 20_000  # maximum characters between an object's kind and its name, allowing for annotations


def read_text(stream: BinaryIO, file_name: str) -> str:
    """Read and decode an open file. Raises ObjectFileError if it is too large or not valid text."""
    data = bytearray()
    try:
        check_file_size(stream, MAX_FILE_BYTES)
        while part := stream.read(_PART_BYTES):
            data += part
            if len(data) > MAX_FILE_BYTES:
                raise FileTooLargeError(MAX_FILE_BYTES)
            if _NUL_IN_ANY_ENCODING in part:  # `decode_text` rejects the file, which may be endless
                break
        return decode_text(data, MAX_FILE_BYTES)
    except MemoryError as error:
        size = format_size(len(data) // _PART_BYTES * _PART_BYTES)
        data.clear()
        hint = "check that the input ends; if it does, split it into several files, or raise the memory limit"
        raise ObjectFileError(f"{file_name}: is too large: out of memory after {size}", hint=hint) from error
    except FileTooLargeError as error:
        hint = "split the objects into several files, for example one per namespace"
        raise ObjectFileError(f"{file_name}: is larger than {format_size(MAX_FILE_BYTES)}", hint=hint) from error
    except DocumentError as error:
        raise ObjectFileError(f"{file_name}:{error.line}: {error.why}") from error


_PART_BYTES = 1 << 20
_NUL_IN_ANY_ENCODING = bytes(8)


@dataclass(slots=True)
class ObjectFiles:
    """A set of files and directories that contain Kubernetes objects.

    In a directory, only .yaml, .yml and .json files that are not hidden are read.

    deep: whether to read subdirectories recursively.
    """

    paths: Sequence[Path]
    deep: bool = False
    _signatures: dict[Path, _Signature] = field(default_factory=dict)
    _last_polled: dict[Path, _Signature] = field(default_factory=dict)
    _non_empty: set[Path] = field(default_factory=set)  # files that had documents at the last read
    _failed: bool = False  # whether the last read failed

    def has_changed(self) -> bool:
        """Return whether the files changed since the last `read`.

        A file that is written in place may be incomplete, so a change is reported only after two consecutive polls get the
        same `stat` result. A file that was replaced by a rename is reported immediately.
        """
        try:
            found = self._stat_files()
        except ObjectFileError:
            return True
        last_polled, self._last_polled = self._last_polled, found
        if found == self._signatures:
            return self._failed
        if not self._signatures:
            return True
        return all(
            each == last_polled.get(path) or self._is_unchanged_or_replaced(path, each) for path, each in found.items()
        )

    def _is_unchanged_or_replaced(self, path: Path, signature: _Signature) -> bool:
        """Return whether a previously read file is unchanged or was replaced atomically."""
        read = self._signatures.get(path)
        return read is not None and (read == signature or read[0] != signature[0])

    def read(self) -> list[object]:
        """Return the documents of all files.

        Raises ObjectFileError if a file is unreadable or has become empty. In that case, no file is marked as read. An
        emptied file is an error because its writer may have just truncated it or run out of disk space.
        """
        return [*documents for _, documents in self.decode_each_file(list)]

    def decode_each_file[Result](self, decode: Callable[[Iterable[object]], Result]) -> Sequence[tuple[Path, Result]]:
        """Read all files, call `decode` on the objects of each file, and return the (path, result) pairs.

        Raises the same errors as `read`.
        """
        self._failed = True
        signatures = self._stat_files()
        found: list[tuple[Path, Result]] = []
        non_empty: set[Path] = set()
        for path in signatures:
            try:
                with path.open("rb") as stream:
                    text = read_text(stream, str(path))
            except OSError as error:
                raise _file_read_error(path, error) from error
            objects = (each for each in read_objects(text, str(path)) if each is not None)
            first = list(islice(objects, 1))
            taken = decode(chain(first, objects))
            if first:
                non_empty.add(path)
            elif path in self._non_empty:
                hint = 'to remove all its objects, write {"kind": "List", "items": []}, or delete the file from its directory'
                raise ObjectFileError(f"{path}: is empty, but previously contained objects", hint=hint)
            found.append((path, taken))
        self._signatures, self._non_empty, self._failed = signatures, non_empty, False
        return found

    def _stat_files(self) -> dict[Path, _Signature]:
        found: dict[Path, _Signature] = {}
        for path in self._list_files():
            try:
                facts = path.stat()
            except OSError as error:
                raise _file_read_error(path, error) from error
            # skip FIFOs and devices in directories: they would block
            if stat.S_ISREG(facts.st_mode) or path in self.paths:
                found[path] = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
        return found

    def _list_files(self) -> Iterator[Path]:
        for path in self.paths:
            try:
                yield from self._list_directory(path) if path.is_dir() else (path,)
            except OSError as error:
                raise _file_read_error(path, error) from error

    def _list_directory(self, directory: Path) -> Iterator[Path]:
        try:
            inside = [each for each in sorted(directory.iterdir()) if not each.name.startswith(".")]
        except OSError as error:
            raise _file_read_error(directory, error) from error
        files = [each for each in inside if each.suffix in SUFFIXES and not each.is_dir()]
        if len(files) > MAX_FILES:
            hint = "combine several objects into one file"
            raise ObjectFileError(f"{directory}: has {len(files)} files; the limit is {MAX_FILES}", hint=hint)
        yield from files
        if self.deep:
            for each in inside:
                if is_dir(each) and not each.is_symlink():
                    yield from self._list_directory(each)


def _file_read_error(path: Path, error: OSError) -> ObjectFileError:
    return ObjectFileError(f"{path}: {error.strerror}", hint="check the path and its permissions")
