"""YAML and JSON documents of a text file as plain values with their line numbers, bounded in size and depth.

A file is split first, so that a broken document does not take the others with it. Values mean what they mean to Kubernetes:
YAML 1.1 as go-yaml reads it (sigs.k8s.io/yaml), where `yes` is a boolean, 010 is eight and a date is a string. Only plain
data: no tags that construct objects. A key given twice is an error, as one of the two would be lost without a word. So is an
invisible character in a key or in indentation (`agent.formats.invisible`).
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from math import isfinite
from typing import TypeAlias

import yaml

from agent.errors import BadInputError
from agent.formats.invisible import (
    code_point,
    first_invisible,
    invisible_before_value,
    invisible_in_json_key,
    invisible_indentation,
)

MAX_BYTES = 512 * 1024  # real pod files have a few KiB; reading this much takes about a second
MAX_DEPTH = 60  # core/v1 needs about 15
MAX_NODES = 100_000  # values in one document, YAML aliases unfolded
MAX_NUMBER = 64  # characters; a longer number stays text

Value: TypeAlias = bool | int | float | str | Sequence["Value"] | Mapping[str, "Value"] | None

# Windows PowerShell writes UTF-16; its mark is the beginning of that of UTF-32, which comes first
_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_BREAKS = "\n\r\x85\u2028\u2029"  # what ends a line in YAML 1.1
_MARKER = re.compile(rf"(?:\A|(?<=[{_BREAKS}]))(?:---|\.\.\.)(?=\s|\Z)")  # there YAML lets nothing else begin so
_CONTENT = re.compile(
    rf"(?:\A|(?<=[{_BREAKS}]))(?!%)[^\S{_BREAKS}]*[^\s#]"
)  # a line that is no blank, comment or directive


class DocumentError(BadInputError):
    """A text that cannot be read. `line` counts from 1 in the whole file."""

    def __init__(self, line: int, why: str) -> None:
        super().__init__(why)
        self.line = line
        self.why = why


class InvisibleCharacterError(DocumentError):
    """An invisible character that changes the structure of a document."""

    def __init__(self, line: int, character: str) -> None:
        super().__init__(
            line,
            f"invisible character {code_point(character)} in a key or in indentation; retype the line with plain spaces",
        )


class DuplicateKeyError(DocumentError):
    """A key that a YAML mapping has twice."""


@dataclass(slots=True)
class Lines:
    """Where a value and its members stand in the file."""

    line: int
    members: dict[str, Lines] = field(default_factory=dict)

    def find(self, path: str) -> int:
        """The line of a field such as "spec.containers[0].name", or of the nearest thing around it that is there."""
        found = self
        for bracketed, name in re.findall(r"\[([^\]]*)\]|([^.\[]+)", path):
            if (bracketed or name) not in found.members:
                break
            found = found.members[bracketed or name]
        return found.line

    def below(self, *keys: str) -> Lines:
        """Return the lines of a nested member; if it is absent, those of an empty value in the nearest line."""
        found = self
        for key in keys:
            found = found.members.get(key, Lines(found.line))
        return found


@dataclass(frozen=True, slots=True)
class Document:
    """One document and its places."""

    value: Value
    lines: Lines


def decode_text(data: bytes | bytearray, max_bytes: int = MAX_BYTES) -> str:
    """The text of a file in UTF-8, or in UTF-16 as Windows writes it. Raises DocumentError for what is too long or no text."""
    if len(data) > max_bytes:
        raise DocumentError(1, f"has more than {_size(max_bytes)}; give its objects in several files")
    encoding = next((name for mark, name in _MARKS if data.startswith(mark)), _unmarked(data))
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise DocumentError(line, f"not {encoding.upper()} text: {_foreign(data, error)}") from error
    if "\0" in text:
        line = _line_breaks(text[: text.index("\0")]) + 1
        raise DocumentError(line, "NUL characters, as a crash or a full disk leaves them; write the file again")
    return text


def _unmarked(data: bytes | bytearray) -> str:
    """The encoding of a text without a mark: its first character is one of ASCII, so UTF-16 has a NUL beside it."""
    match [each == 0 for each in data[:4]]:
        case [False, True, False, True]:
            return "utf-16-le"
        case [True, False, True, False]:
            return "utf-16-be"
        case _:
            return "utf-8"


def _foreign(data: bytes | bytearray, error: UnicodeDecodeError) -> str:
    if error.end == len(data) and error.reason in ("unexpected end of data", "truncated data"):
        return "it ends in the middle of a character; the file may have been cut off"
    letter = data[error.start : error.start + 1].decode("cp1252", "replace")
    meant = f"a byte that is {letter!r} in Windows-1252; " if letter.isprintable() and letter != "\ufffd" else ""
    return f"{meant}save the file as UTF-8"


def _size(count: int) -> str:
    """A bound in the largest unit in which it is whole."""
    unit, amount = next(((unit, count >> bits) for unit, bits in _UNITS if count % (1 << bits) == 0), ("bytes", count))
    return f"{amount} {unit}"


_UNITS = (("GiB", 30), ("MiB", 20), ("KiB", 10))


def read_document(data: bytes, max_bytes: int = MAX_BYTES, most: int = MAX_NODES, *, as_go: bool = False) -> Document:
    """The one document of a file, None where the file is empty. Raises DocumentError.

    as_go: as Go's readers do, take the first of several documents, the last of keys that are given twice, and keys with
    invisible characters.
    """
    found = list(islice(split_documents(decode_text(data, max_bytes)), 2))
    if not found:
        return Document(None, Lines(1))
    if len(found) > 1 and not as_go:
        raise DocumentError(found[1][0], "a second document begins here, and one is expected")
    first_line, text = found[0]
    if not text.lstrip().startswith("{"):
        return read_yaml(text, first_line, most, twice=as_go, invisible=as_go)
    try:  # JSON is YAML, but for tabs between its values and some escapes; only YAML's reader knows places
        return read_yaml(text.replace("\t", " "), first_line, most, twice=as_go, invisible=as_go)
    except DocumentError as error:
        try:
            return read_json(text, first_line, most)
        except DocumentError:
            raise error from None


def read_value(text: str, first_line: int = 1, most: int = MAX_NODES, *, twice: bool = False) -> Document:
    """Read one document, in JSON where it begins like it, else in YAML. Raises DocumentError.

    twice: allow duplicate keys in YAML; the last one wins.
    """
    if not text.lstrip().startswith(("{", "[")):
        return read_yaml(text, first_line, most, twice=twice)
    try:  # JSON proper: some of its escapes mean nothing to YAML
        return read_json(text, first_line, most)
    except InvisibleCharacterError:
        raise
    except DocumentError as not_json:
        try:  # JSON's look, YAML's rules: {metadata: {name: web}}
            return read_yaml(text, first_line, most, twice=twice)
        except DocumentError as not_yaml:
            raise (not_json if _QUOTED.match(text) else not_yaml) from None


_QUOTED = re.compile(r'\s*[{\[]\s*["{\[]')  # begins as only JSON usually does


def split_documents(text: str) -> Iterator[tuple[int, str]]:
    """The documents of a file that have content, each with the number of its first line."""
    begin, line = 0, 1
    for marker in _MARKER.finditer(text):
        part = text[begin : marker.start()]
        if _CONTENT.search(part):
            yield line, part
        line += _line_breaks(part)
        begin = marker.end()  # content may follow on the marker's line
    part = text[begin:]
    if _CONTENT.search(part):
        yield line, part


def _line_breaks(text: str) -> int:
    return sum(map(text.count, _BREAKS)) - text.count("\r\n")


_NULLS = {"", "~", "null", "Null", "NULL"}
_BOOLEANS = {
    spelling: meaning
    for meaning, words in ((True, ("y", "yes", "true", "on")), (False, ("n", "no", "false", "off")))
    for word in words
    for spelling in (word, word.capitalize(), word.upper())
}
_INTEGER = re.compile(r"[-+]?(0b[01]+|0o?[0-7]+|0x[0-9a-fA-F]+|0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NUMBER_BEGINS = "+-.0123456789"


def resolve(text: str) -> bool | int | float | str | None:
    """The value of a scalar without quotes. There are no infinities: a number out of range stays text."""
    if text in _NULLS:
        return None
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    if len(text) > MAX_NUMBER or text[0] not in _NUMBER_BEGINS:
        return text
    plain = text.replace("_", "")
    if _INTEGER.fullmatch(plain):
        digits = plain.lstrip("+-")
        octal = len(digits) > 1 and digits[0] == "0" and digits[1].isdigit()
        number = int(digits, 8) if octal else int(digits, 0)
        return -number if plain[0] == "-" else number
    if _FLOAT.fullmatch(plain) and isfinite(real := float(plain)):
        return real
    return text


_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_TAG = "tag:yaml.org,2002:"
_TEXT_TAGS = {"!", _TAG + "str"}
_ALLOWED_TAGS = {_TAG + name for name in ("int", "float", "bool", "null", "map", "seq")} | _TEXT_TAGS


def read_yaml(
    text: str, first_line: int = 1, most: int = MAX_NODES, *, twice: bool = False, invisible: bool = False
) -> Document:
    """Read one YAML document of at most so many values. Raises DocumentError naming the line.

    twice: allow duplicate keys; the last one wins.
    invisible: allow invisible characters in keys and indentation.
    """
    builder = _Builder(first_line, most, twice=twice)
    for _ in _built(text, builder, invisible=invisible):
        pass
    return builder.document()


def read_yaml_objects(text: str, first_line: int = 1, most: int = MAX_NODES) -> Iterator[Value]:
    """The objects of one YAML document, those of a List one by one: kubectl writes a whole cluster as one List.

    Memory holds one object at a time, of at most so many values. What is left of the List comes last, with the elements that
    do not say what they are. Raises DocumentError, which may come after the first objects.
    """
    builder = _Builder(first_line, most, apart=True)
    yield from _built(text, builder)
    yield builder.document().value


def _built(text: str, builder: _Builder, *, invisible: bool = False) -> Iterator[Value]:
    """Give the parser's events to the builder, and out what it has set apart. Raises DocumentError."""
    first_line = builder.first_line
    check = _InvisibleCheck(text, first_line) if not invisible and first_invisible(text) else None
    try:
        for event in yaml.parse(text, Loader=_LOADER):
            if check is not None:
                check.event(event, is_key=builder.expects_key)
            builder.take(event)
            if builder.ready:
                yield from builder.ready
                builder.ready.clear()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        if check is not None and mark is not None:
            check.syntax_error(mark.line)
        line = first_line if mark is None else first_line + min(mark.line, _line_breaks(text.rstrip()))
        raise DocumentError(line, f"not YAML: {_cause(text, mark) or error.problem or 'broken'}") from error
    except yaml.YAMLError as error:
        raise DocumentError(first_line, f"not YAML: {str(error).splitlines()[0]}") from error
    except InvisibleCharacterError:
        raise
    except DocumentError as error:
        if "{{" in "".join(text.splitlines()[error.line - first_line : error.line - first_line + 1]):
            raise DocumentError(error.line, "{{ }} belongs to a template that is not filled in yet") from error
        raise


class _InvisibleCheck:
    """Raises InvisibleCharacterError for the first invisible character in a key or in indentation."""

    def __init__(self, text: str, first_line: int) -> None:
        self._lines = re.split(f"\r\n|[{_BREAKS}]", text)
        self._first_line = first_line
        self._parsed = 0  # the lines before this one cannot have caused a syntax error
        for number, line in enumerate(self._lines):
            if line.startswith("\ufeff"):  # libyaml drops it, but counts it as indentation
                self._reject(number, line[0])

    def event(self, event: yaml.Event, *, is_key: bool) -> None:
        """Check a scalar. Only one without quotes can have taken in the indentation of a line."""
        if not isinstance(event, yaml.ScalarEvent) or event.start_mark is None or event.end_mark is None:
            return
        start, end = event.start_mark.line, event.end_mark.line
        self._parsed = end if event.style else start
        if not (character := first_invisible(event.value)):
            return
        if is_key:
            self._reject(start, character)
        if event.style:
            return
        if end > start and all(map(first_invisible, self._lines[start][event.start_mark.column :].rstrip(" "))):
            self._reject(start, character)  # after `key: `, it turns the block below into text
        for number in range(start, end + 1):
            self._reject(number, invisible_indentation(self._lines[number], separator=number == start))

    def syntax_error(self, line: int) -> None:
        """Check the lines between the last scalar and a syntax error, which such a character has probably caused."""
        for number, text in enumerate(self._lines[self._parsed : line + 1], self._parsed):
            self._reject(number, invisible_before_value(text))

    def _reject(self, number: int, character: str) -> None:
        if character:
            raise InvisibleCharacterError(self._first_line + number, character)


def _cause(text: str, mark: yaml.Mark | None) -> str:
    """What people cannot see, or copy along with a text; "" where it is something else."""
    lines = text.splitlines()[: mark.line + 1] if mark is not None else []
    if not lines or mark is None:
        return ""
    if lines[-1][mark.column : mark.column + 1] == "\t":
        return "a tab; indent with spaces"
    if lines[-1].lstrip().startswith("```"):
        return "a line of three backquotes, which a chat or README puts around code"
    for number, line in enumerate(lines, 1):
        if any(sign in line for sign in "“”„‘’‚"):
            return f"a curly quote in line {number} of the document; use a plain one"
    return "" if text[mark.index :].strip() else "it ends in the middle; the file may have been cut off"


@dataclass(slots=True)
class _Part:
    """A finished value: its places, how many values it unfolds to, how deep it is."""

    value: Value
    lines: Lines
    size: int = 1
    depth: int = 1


@dataclass(slots=True)
class _Open:
    """A mapping or list that is being read."""

    anchor: str | None
    lines: Lines
    is_mapping: bool
    mapping: dict[str, Value] = field(default_factory=dict)
    items: list[Value] = field(default_factory=list)
    merged: list[_Part] = field(default_factory=list)  # values of `<<`
    key: str | None = None  # waiting for its value
    key_merges: bool = False
    size: int = 1
    depth: int = 1


class _Builder:
    """Takes the parser's events one by one and puts the value together without recursion.

    What aliases unfold to counts against the bounds. apart: the elements of a top-level `items` that have a kind go into `ready`
    instead, and no places are kept.
    """

    def __init__(self, first_line: int, most: int, *, apart: bool = False, twice: bool = False) -> None:
        self.first_line = first_line
        self.ready: list[Value] = []
        self._most = most
        self._apart = apart
        self._twice = twice
        self._open: list[_Open] = []
        self._anchors: dict[str, _Part] = {}
        self._roots: list[_Part] = []

    @property
    def expects_key(self) -> bool:
        return bool(self._open) and self._open[-1].is_mapping and self._open[-1].key is None

    def document(self) -> Document:
        if len(self._roots) != 1:
            raise DocumentError(self.first_line, f"{len(self._roots)} documents where one is expected")
        return Document(self._roots[0].value, self._roots[0].lines)

    def take(self, event: yaml.Event) -> None:
        line = self.first_line if event.start_mark is None else self.first_line + event.start_mark.line
        if isinstance(event, yaml.ScalarEvent):
            if self.expects_key:
                _open_key(self._open[-1], event, line, self._twice)
            else:
                self._attach(_Part(_scalar(event, line), Lines(line)), event.anchor, line)
        elif isinstance(event, yaml.CollectionStartEvent):
            _refuse_tag(event, line)
            if self.expects_key:
                raise DocumentError(line, "a key must be a string")
            if len(self._open) >= MAX_DEPTH:
                raise DocumentError(line, f"nested more than {MAX_DEPTH} deep")
            self._open.append(_Open(event.anchor, Lines(line), isinstance(event, yaml.MappingStartEvent)))
        elif isinstance(event, yaml.CollectionEndEvent):
            done = self._open.pop()
            self._attach(_finish(done, line), done.anchor, line)
        elif isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise DocumentError(line, f"alias *{event.anchor} of something that is not there, or contains it")
            self._attach(self._anchors[event.anchor], None, line)

    def _attach(self, part: _Part, anchor: str | None, line: int) -> None:
        if anchor is not None:
            self._anchors[anchor] = part
        if not self._open:
            self._roots.append(part)
            return
        parent = self._open[-1]
        if self._apart and len(self._open) == 2 and self._open[0].key == "items" and _has_kind(part.value):
            self.ready.append(part.value)
            return
        parent.size += part.size
        if parent.depth <= part.depth:
            parent.depth = part.depth + 1
        if parent.size > self._most:
            raise DocumentError(line, f"unfolds to more than {self._most} values")
        if len(self._open) + part.depth > MAX_DEPTH:
            raise DocumentError(line, f"nested more than {MAX_DEPTH} deep")
        if not parent.is_mapping:
            if not self._apart:
                parent.lines.members[str(len(parent.items))] = part.lines
            parent.items.append(part.value)
        elif parent.key_merges:
            parent.merged.append(part)
            parent.key, parent.key_merges = None, False
        elif parent.key is not None:
            if not self._apart:
                parent.lines.members[parent.key] = part.lines
            parent.mapping[parent.key] = part.value
            parent.key = None


def _has_kind(value: Value) -> bool:
    return isinstance(value, Mapping) and "kind" in value


def _open_key(parent: _Open, event: yaml.ScalarEvent, line: int, twice: bool) -> None:
    key = event.value
    parent.key = key
    parent.key_merges = key == "<<" and event.implicit[0]
    if not twice and (key in parent.mapping or (parent.key_merges and parent.merged)):
        first = parent.lines.members.get(key)
        where = f", first in line {first.line}" if first is not None else ""
        raise DuplicateKeyError(line, f"the key {key[:80]!r} is given twice{where}")


def _finish(done: _Open, line: int) -> _Part:
    if not done.is_mapping:
        return _Part(done.items, done.lines, done.size, done.depth)
    for part in done.merged:  # own keys win, then the first mapping that has the key
        sources = [part.value] if isinstance(part.value, Mapping) else part.value
        if not isinstance(sources, list) or not all(isinstance(each, Mapping) for each in sources):
            raise DocumentError(line, "<< merges mappings only")
        for source in sources:
            if isinstance(source, Mapping):
                done.mapping = {**source, **done.mapping}
    return _Part(done.mapping, done.lines, done.size, done.depth)


def _refuse_tag(event: yaml.ScalarEvent | yaml.CollectionStartEvent, line: int) -> None:
    if event.tag is not None and event.tag not in _ALLOWED_TAGS:
        raise DocumentError(line, f"the tag {event.tag[:80]!r} is not allowed")


def _scalar(event: yaml.ScalarEvent, line: int) -> Value:
    if event.tag is None:
        return resolve(event.value) if event.implicit[0] else event.value
    _refuse_tag(event, line)
    return event.value if event.tag in _TEXT_TAGS else resolve(event.value)


def read_json(text: str, first_line: int = 1, most: int = MAX_NODES) -> Document:
    """Read one JSON object or list. `lines` knows the first line only.

    Raises DocumentError naming a line where it is broken, too large or nested too deep.
    """
    try:
        value: Value = json.loads(
            text, object_pairs_hook=_members_once, parse_int=resolve, parse_float=resolve, parse_constant=str
        )
    except json.JSONDecodeError as error:
        if (invisible := invisible_json_error(error, first_line)) is not None:
            raise invisible from error
        raise DocumentError(first_line + error.lineno - 1, f"not JSON: {error.msg}") from error
    except RecursionError as error:
        raise DocumentError(first_line, f"nested more than {MAX_DEPTH} deep") from error
    except _GivenTwiceError as error:
        raise DocumentError(first_line, f"the key {error.key[:80]!r} is given twice") from error
    check_json_keys(text, first_line)
    _check_size(value, first_line, most)
    return Document(value, Lines(first_line))


def invisible_json_error(error: json.JSONDecodeError, first_line: int = 1) -> InvisibleCharacterError | None:
    """Return the cause of a JSON syntax error if it is an invisible character."""
    character = first_invisible(error.doc[error.pos : error.pos + 1])
    return InvisibleCharacterError(first_line + error.lineno - 1, character) if character else None


def check_json_keys(text: str, first_line: int = 1) -> None:
    """Raise InvisibleCharacterError if a key of this JSON text has an invisible character."""
    if (position := invisible_in_json_key(text)) is not None:
        raise InvisibleCharacterError(first_line + text.count("\n", 0, position), text[position])


class _GivenTwiceError(Exception):
    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key


def _members_once(pairs: list[tuple[str, Value]]) -> dict[str, Value]:
    members: dict[str, Value] = {}
    for key, value in pairs:
        if key in members:
            raise _GivenTwiceError(key)
        members[key] = value
    return members


def _check_size(value: Value, line: int, most: int) -> None:
    level, seen = [value], 0
    for _ in range(MAX_DEPTH):
        seen += len(level)
        if seen > most:
            raise DocumentError(line, f"has more than {most} values")
        level = [member for each in level for member in _members(each)]
        if not level:
            return
    raise DocumentError(line, f"nested more than {MAX_DEPTH} deep")


def _members(value: Value) -> Iterable[Value]:
    if isinstance(value, Mapping):
        return value.values()
    return value if isinstance(value, list) else ()
