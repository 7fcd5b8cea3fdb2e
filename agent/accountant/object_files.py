"""Kubernetes objects in YAML or JSON files and directories. Files are read again when they have changed."""

from __future__ import annotations

import json
import re
import stat
from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, chain, islice
from pathlib import Path
from typing import BinaryIO, TypeVar

from agent.errors import BadInputError
from agent.formats.documents import (
    DocumentError,
    InvisibleCharacterError,
    check_json_keys,
    decode_text,
    invisible_json_error,
    read_yaml_objects,
    split_documents,
)
from agent.formats.kubectl_yaml import is_kubectl_list, read_kubectl_list

SUFFIXES = (".yaml", ".yml", ".json")
MAX_FILE_BYTES = 2 << 30  # the pods of the largest clusters, 150,000, are 1.2 GB as JSON
MAX_FILES = 10_000  # of a directory

_Signature = tuple[int, int, int, int]
_Taken = TypeVar("_Taken")


class ObjectFileError(BadInputError):
    """A file that cannot be read, or is neither YAML nor JSON: names file and line."""


def read_objects(text: str, name: str) -> Iterator[object]:
    """The objects of a text: JSON, one text or several after each other, where it begins like it; else YAML.

    Those of a List come one by one, so that a whole cluster needs the memory of its text and of one object. Raises
    ObjectFileError, perhaps after the first objects.
    """
    text = _LOGS.sub(lambda found: "\n" * found[0].count("\n"), text) if _LOG_BEGINS in text else text
    broken, known = "", False
    if text.lstrip()[:1] in ("{", "["):
        try:
            check_json_keys(text)
            for value in _read_json(text):
                yield value
                known = True
        except InvisibleCharacterError as error:
            raise ObjectFileError(f"{name}:{error.line}: {error.why}") from error
        except (ValueError, RecursionError) as error:
            if isinstance(error, json.JSONDecodeError) and (cause := invisible_json_error(error)) is not None:
                raise ObjectFileError(f"{name}:{cause.line}: {cause.why}") from error
            broken = str(error)  # YAML may begin with a brace too
            if known:
                raise ObjectFileError(f"{name}: not JSON: {broken}", hint="the file may have been cut off") from error
        else:
            return
    try:
        if is_kubectl_list(text):
            yield from read_kubectl_list(text)
            return
        for first, part in split_documents(text):
            yield from read_yaml_objects(part, first)
    except DocumentError as error:
        if broken and not isinstance(error, InvisibleCharacterError):
            raise ObjectFileError(f"{name}: not JSON: {broken}; as YAML, line {error.line}: {error.why}") from error
        raise ObjectFileError(f"{name}:{error.line}: {error.why}") from error


# `kubectl cluster-info dump` writes the logs of pods between its objects
_LOG_BEGINS = "==== START logs for "
_LOGS = re.compile(r"^==== START logs for .*?^==== END logs for [^\n]*$", re.DOTALL | re.MULTILINE)


def _read_json(text: str) -> Iterator[object]:
    """All JSON values of a text, as `kubectl -o json` or `jq .items[]` write them. Raises ValueError."""
    decoder, position = json.JSONDecoder(), 0
    while (found := _CONTENT.search(text, position)) is not None:
        if text[found.start()] == "{":
            position = yield from _read_object(decoder, text, found.start())
        else:
            value, position = decoder.raw_decode(text, found.start())
            yield value


def _read_object(decoder: json.JSONDecoder, text: str, position: int) -> Generator[object, None, int]:
    """A JSON object, after the elements of its `items` that say what they are; returns where it ends."""
    members: dict[str, object] = {}
    mark, position = _mark(text, position + 1)
    while mark != "}":
        key, position = decoder.raw_decode(text, position - 1)
        colon, position = _mark(text, position)
        if mark != '"' or colon != ":":
            raise json.JSONDecodeError("Expecting a key and ':'", text, position - 1)
        begins, position = _mark(text, position)
        if key == "items" and begins == "[":
            members[key], position = yield from _read_items(decoder, text, position)
        else:
            members[key], position = decoder.raw_decode(text, position - 1)
        mark, position = _mark(text, position)
        if mark == ",":
            mark, position = _mark(text, position)
        elif mark != "}":
            raise json.JSONDecodeError("Expecting ',' delimiter", text, position - 1)
    yield members
    return position


def _read_items(
    decoder: json.JSONDecoder, text: str, position: int
) -> Generator[object, None, tuple[list[object], int]]:
    """The elements of a list: those with a kind are given out, the others returned, with the place where the list ends."""
    others: list[object] = []
    mark, position = _mark(text, position)
    while mark != "]":
        value, position = decoder.raw_decode(text, position - 1)
        if isinstance(value, dict) and "kind" in value:
            yield value
        else:
            others.append(value)
        mark, position = _mark(text, position)
        if mark == ",":
            mark, position = _mark(text, position)
        elif mark != "]":
            raise json.JSONDecodeError("Expecting ',' delimiter", text, position - 1)
    return others, position


def _mark(text: str, position: int) -> tuple[str, int]:
    """The next character that is no blank, and the position behind it."""
    found = _CONTENT.search(text, position)
    if found is None:
        raise json.JSONDecodeError("Expecting more", text, len(text))
    return found[0], found.end()


_CONTENT = re.compile(r"[^ \t\r\n\x1e]")  # the last one stands between JSON texts (RFC 7464)


class Places:
    """The lines where a text has objects of these names, and keys in them.

    Only for messages: it looks for the names, and is right for objects as kubectl and people write them. The text is gone
    through once, however many objects have something wrong.
    """

    def __init__(self, text: str, names: Container[str]) -> None:
        self._text = text
        self._named: dict[str, list[int]] = {}
        for found in _NAMED.finditer(text):
            if found[1] in names:
                self._named.setdefault(found[1], []).append(found.start())
        blocks = (text.count("\n", begin, begin + _BLOCK) for begin in range(0, len(text), _BLOCK))
        self._lines_before = list(accumulate(blocks, initial=0))

    def line(self, kind: str, name: str, key: str = "") -> int | None:
        """The line of an object, or of the key in it; None where it is not found."""
        first: int | None = None
        for position in self._named.get(name, ()):
            before = _KINDS.findall(self._text, max(0, position - _NEAR), position)
            if first is None or (before and before[-1] == kind):
                first = position
            if before and before[-1] == kind:
                break
        if first is not None and key:
            keys = re.compile(rf"""\b{re.escape(key)}["']?\s*:""")
            if key in ("apiVersion", "kind"):  # which stand before the name
                places = [each.start() for each in keys.finditer(self._text, max(0, first - _NEAR), first)]
            else:
                places = [each.start() for each in islice(keys.finditer(self._text, first), 1)]
            first = places[-1] if places else first
        return None if first is None else self._line_at(first)

    def _line_at(self, position: int) -> int:
        block = position // _BLOCK
        return self._lines_before[block] + self._text.count("\n", block * _BLOCK, position) + 1


_NAMED = re.compile(r"""\bname["']?\s*:\s*["']?([^"'\s,}]+)["']?\s*(?=[,}\r\n#]|$)""", re.MULTILINE)
_KINDS = re.compile(r"""\bkind["']?\s*:\s*["']?(\w+)""")
_BLOCK = 1 << 16  # characters whose line ends are counted together
_NEAR = 20_000  # characters between an object's kind and its name, with annotations in between


def read_text(stream: BinaryIO, name: str) -> str:
    """The text of an open file. Raises ObjectFileError."""
    data = bytearray()
    while len(data) <= MAX_FILE_BYTES and (part := stream.read(_PART_BYTES)):
        data += part
    if len(data) > MAX_FILE_BYTES:
        hint = "give the objects in several files, one for each namespace, say"
        raise ObjectFileError(f"{name}: has more than {MAX_FILE_BYTES >> 30} GiB", hint=hint)
    try:
        return decode_text(data, MAX_FILE_BYTES)
    except DocumentError as error:
        raise ObjectFileError(f"{name}:{error.line}: {error.why}") from error


_PART_BYTES = 1 << 20


@dataclass(slots=True)
class ObjectFiles:
    """Files, and directories whose files are taken (hidden ones and other suffixes are passed over).

    deep: also those of the directories inside of them.
    """

    paths: Sequence[Path]
    deep: bool = False
    _signatures: dict[Path, _Signature] = field(default_factory=dict)
    _looked: dict[Path, _Signature] = field(default_factory=dict)
    _held: set[Path] = field(default_factory=set)  # files that had documents at the last reading
    _failed: bool = False  # the last reading did

    def changed(self) -> bool:
        """Whether `read` would find something else than the last time.

        A file that is written in place may be read half: it counts once two readings find it unchanged. One that was renamed into
        its place is whole.
        """
        try:
            found = self._sign()
        except ObjectFileError:
            return True
        looked, self._looked = self._looked, found
        if found == self._signatures:
            return self._failed
        if not self._signatures:
            return True
        return all(each == looked.get(path) or self._is_new_file(path, each) for path, each in found.items())

    def _is_new_file(self, path: Path, signature: _Signature) -> bool:
        """Whether another file is in the place of one that was read, or the one that was read still is."""
        read = self._signatures.get(path)
        return read is not None and (read == signature or read[0] != signature[0])

    def read(self) -> list[object]:
        """The documents of all files. Raises ObjectFileError for the first that cannot be read; then nothing is taken.

        So it does for a file that had documents and is empty now: its writer has only begun, or had no room.
        """
        return [document for _, documents in self.read_each(list) for document in documents]

    def read_each(self, take: Callable[[Iterable[object]], _Taken]) -> Sequence[tuple[Path, _Taken]]:
        """As `read`, by file: what `take` makes of its objects, which it gets one by one."""
        self._failed = True
        signatures = self._sign()
        found: list[tuple[Path, _Taken]] = []
        held: set[Path] = set()
        for path in signatures:
            try:
                with path.open("rb") as stream:
                    text = read_text(stream, str(path))
            except OSError as error:
                raise _unreadable(path, error) from error
            objects = (each for each in read_objects(text, str(path)) if each is not None)
            first = list(islice(objects, 1))
            taken = take(chain(first, objects))
            if first:
                held.add(path)
            elif path in self._held:
                hint = 'if there are to be none, write {"kind": "List", "items": []}, or remove the file from its directory'
                raise ObjectFileError(f"{path}: is empty, and had objects before", hint=hint)
            found.append((path, taken))
        self._signatures, self._held, self._failed = signatures, held, False
        return found

    def _sign(self) -> dict[Path, _Signature]:
        found: dict[Path, _Signature] = {}
        for path in self._files():
            try:
                facts = path.stat()
            except OSError as error:
                raise _unreadable(path, error) from error
            if stat.S_ISREG(facts.st_mode) or path in self.paths:  # elsewhere a FIFO or a device would block
                found[path] = (facts.st_ino, facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns)
        return found

    def _files(self) -> Iterator[Path]:
        for path in self.paths:
            try:
                yield from self._inside(path) if path.is_dir() else (path,)
            except OSError as error:
                raise _unreadable(path, error) from error

    def _inside(self, directory: Path) -> Iterator[Path]:
        try:
            inside = [each for each in sorted(directory.iterdir()) if not each.name.startswith(".")]
        except OSError as error:
            raise _unreadable(directory, error) from error
        files = [each for each in inside if each.suffix in SUFFIXES and not each.is_dir()]
        if len(files) > MAX_FILES:
            hint = "put several objects into one file"
            raise ObjectFileError(f"{directory}: has {len(files)} files, at most {MAX_FILES} are read", hint=hint)
        yield from files
        if self.deep:
            for each in inside:
                if each.is_dir() and not each.is_symlink():
                    yield from self._inside(each)


def _unreadable(path: Path, error: OSError) -> ObjectFileError:
    return ObjectFileError(f"{path}: {error.strerror}", hint="check the path and its permissions")
