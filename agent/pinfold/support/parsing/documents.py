"""Parses YAML and JSON files into plain values with line numbers, with limits on size and depth.

A file is split into documents first, so that an invalid document does not affect the others. Scalars are resolved
as in Kubernetes: YAML 1.1 as go-yaml parses it (sigs.k8s.io/yaml), where `yes` is a boolean, 010 is eight and a
date is a string. As there, a merge key (`<<`) replaces the keys before it. Tags that construct objects are rejected.
A duplicate key is an error, because one of the values would be lost silently. So is an invisible character in a key or
in indentation (`pinfold.support.parsing.invisible`).
"""

import json
import re
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import islice
from math import isfinite
from typing import Any

import yaml

from pinfold.errors import BadInputError
from pinfold.model.text.byte_sizes import format_size
from pinfold.support.parsing.invisible import (
    find_invisible_before_value,
    find_invisible_character,
    find_invisible_in_indentation,
    find_invisible_in_json_key,
    format_code_point,
)

MAX_BYTES = 512 * 1024  # real pod files are a few KiB; parsing this much takes about a second
MAX_DEPTH = 60  # core/v1 needs about 15
MAX_NODES = 100_000  # values per document, after expanding YAML aliases
MAX_NUMBER = 64  # characters; a longer number is parsed as a string
# What YAML aliases may add to a document, as a multiple of its length. go-yaml has the same limit ("excessive aliasing").
MAX_EXPANSION = 100
_LARGE_EXPANSION = 10  # the multiple beyond `_SMALL_DOCUMENT`, so that a few megabytes cannot fill a gigabyte
_SMALL_DOCUMENT = 1 << 20  # characters
_VALUE_CHARACTERS = 16  # what a value counts as, in addition to the characters of its strings

type Value = bool | int | float | str | Sequence[Value] | Mapping[str, Value] | None

_LINE_BREAKS = "\n\r\x85\u2028\u2029"  # the line breaks of YAML 1.1
# A document marker; YAML allows no other line to start like this. The search is fastest with the literal text first.
_DOCUMENT_MARKER = re.compile(rf"(?:---|\.\.\.)(?<![^{_LINE_BREAKS}]...)(?=\s|\Z)")
_CONTENT_LINE = re.compile(
    rf"(?:\A|(?<=[{_LINE_BREAKS}]))(?!%)[^\S{_LINE_BREAKS}]*[^\s#]"
)  # a line that is not blank, a comment or a directive


class DocumentError(BadInputError):
    """A document that cannot be parsed. `line` is the 1-based line number in the file."""

    def __init__(self, line: int, why: str) -> None:
        super().__init__(why)
        self.line = line
        self.why = why


class InvisibleCharacterError(DocumentError):
    """An error for an invisible character that changes the structure of a document."""

    def __init__(self, line: int, character: str) -> None:
        super().__init__(
            line,
            f"invisible character {format_code_point(character)} in a key or in indentation; retype the line with plain spaces",
        )


class DuplicateKeyError(DocumentError):
    """A duplicate key in a YAML mapping."""


@dataclass(slots=True)
class Lines:
    """The source line numbers of a parsed YAML or JSON value and of its nested values."""

    line: int
    members: dict[str, Lines] = field(default_factory=dict)
    is_blank: bool = False  # no value is written, as in `key:`
    key_line: int = 0  # for a YAML mapping or list, the line of its key, which can be above `line`; otherwise 0

    def find(self, path: str) -> int:
        """Return the line number of a field such as "spec.containers[0].name".

        If the field is absent, return the line number of its nearest ancestor.
        """
        found = self
        for bracketed, name in re.findall(r"\[([^\]]*)\]|([^.\[]+)", path):
            if (bracketed or name) not in found.members:
                break
            found = found.members[bracketed or name]
        return found.line

    def get_nested(self, *keys: str) -> Lines:
        """Return the line numbers of the value at this key path. If it is absent, use the line of its nearest ancestor."""
        found = self
        for key in keys:
            found = found.members.get(key, Lines(found.line))
        return found


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed document with its line numbers."""

    value: Value
    lines: Lines


def decode_text(data: bytes | bytearray, max_bytes: int = MAX_BYTES) -> str:
    """Decode a file in any Unicode encoding, such as the one that Windows PowerShell writes.

    Raises DocumentError if the file is too large or is not text.
    """
    if len(data) > max_bytes:
        raise DocumentError(1, f"file is larger than {format_size(max_bytes)}; split it into several files")
    encoding = json.detect_encoding(data) if any(data[:4]) else "utf-8"  # a crash can leave a file of NUL bytes
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        why = f"not {encoding.upper()} text: {error.reason}; save the whole file as UTF-8"
        raise DocumentError(line, why) from error
    if "\0" in text:
        line = _count_line_breaks(text[: text.index("\0")]) + 1
        raise DocumentError(
            line, "file contains NUL characters, possibly from a crash or a full disk; recreate the file"
        )
    return text


def read_document(
    data: bytes, max_bytes: int = MAX_BYTES, max_values: int = MAX_NODES, *, as_go: bool = False
) -> Document:
    """Parse a file that contains one document. The document's value is None if the file is empty.

    max_values: the maximum number of values in the document.
    as_go: whether to be as lenient as Go's parsers. If so, extra documents are ignored, the last duplicate key wins,
        and keys may contain invisible characters.

    Raises DocumentError if the file is invalid.
    """
    found = list(islice(split_documents(decode_text(data, max_bytes)), 2))
    if not found:
        return Document(None, Lines(1))
    if len(found) > 1 and not as_go:
        raise DocumentError(found[1][0], "unexpected second document; the file must contain only one")
    first_line, text = found[0]
    if not text.lstrip().startswith("{"):
        return read_yaml(text, first_line, max_values, allow_duplicate_keys=as_go, allow_invisible_characters=as_go)
    # Try YAML first, because only its parser reports line numbers. JSON is valid YAML except for tabs and some escapes.
    try:
        return read_yaml(
            text.replace("\t", " "),
            first_line,
            max_values,
            allow_duplicate_keys=as_go,
            allow_invisible_characters=as_go,
        )
    except DocumentError as error:
        try:
            return read_json(text, first_line, max_values)
        except DocumentError:
            raise error from None


def read_value(
    text: str, first_line: int = 1, max_values: int = MAX_NODES, *, allow_duplicate_keys: bool = False
) -> Document:
    """Parse one document: as JSON if it starts with a brace or bracket, otherwise as YAML.

    max_values: the maximum number of values in the document.
    allow_duplicate_keys: whether to accept duplicate keys in YAML, in which case the last value is used.

    Raises DocumentError if the document is invalid.
    """
    if not text.lstrip().startswith(("{", "[")):
        return read_yaml(text, first_line, max_values, allow_duplicate_keys=allow_duplicate_keys)
    try:  # JSON first: some of its escapes are invalid in YAML
        return read_json(text, first_line, max_values)
    except InvisibleCharacterError:
        raise
    except DocumentError as not_json:
        try:  # YAML flow style, such as {metadata: {name: web}}
            return read_yaml(text, first_line, max_values, allow_duplicate_keys=allow_duplicate_keys)
        except DocumentError as not_yaml:
            raise (not_json if _JSON_START.match(text) else not_yaml) from None


_JSON_START = re.compile(r'\s*[{\[]\s*["{\[]')  # the text starts like JSON rather than YAML


def split_documents(text: str) -> Iterator[tuple[int, str]]:
    """Yield the first line number and the text of each non-empty document in a file."""
    begin, line = 0, 1
    for marker in _DOCUMENT_MARKER.finditer(text):
        part = text[begin : marker.start()]
        if _CONTENT_LINE.search(part):
            yield line, part
        line += _count_line_breaks(part)
        begin = marker.end()  # content may follow on the marker's line
    part = text[begin:]
    if _CONTENT_LINE.search(part):
        yield line, part


def _count_line_breaks(text: str) -> int:
    return sum(map(text.count, _LINE_BREAKS)) - text.count("\r\n")


_NULLS = {"", "~", "null", "Null", "NULL"}
_BOOLEANS = frozendict(
    {
        spelling: meaning
        for meaning, words in ((True, ("y", "yes", "true", "on")), (False, ("n", "no", "false", "off")))
        for word in words
        for spelling in (word, word.capitalize(), word.upper())
    }
)
_INTEGER = re.compile(r"[-+]?(0b[01]+|0o?[0-7]+|0x[0-9a-fA-F]+|0|[1-9][0-9]*)")
_FLOAT = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_NUMBER_START = "+-.0123456789"


def resolve(text: str) -> bool | int | float | str | None:
    """Convert an unquoted YAML scalar to a null, boolean, number or string. Numbers that overflow remain strings."""
    if text in _NULLS:
        return None
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    if len(text) > MAX_NUMBER or text[0] not in _NUMBER_START:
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


_TAG = "tag:yaml.org,2002:"
_TEXT_TAGS = {"!", _TAG + "str"}
_ALLOWED_TAGS = {_TAG + name for name in ("int", "float", "bool", "null", "map", "seq")} | _TEXT_TAGS


def read_yaml(
    text: str,
    first_line: int = 1,
    max_values: int = MAX_NODES,
    *,
    allow_duplicate_keys: bool = False,
    allow_invisible_characters: bool = False,
) -> Document:
    """Parse one YAML document.

    max_values: the maximum number of values in the document, after expanding aliases.
    allow_duplicate_keys: whether to allow duplicate keys, in which case the last value is used.
    allow_invisible_characters: whether to allow invisible characters in keys and indentation.

    Raises DocumentError, with the line number, if the document is invalid.
    """
    reader = _YamlReader(text, first_line, max_values, allow_duplicate_keys, allow_invisible_characters)
    try:
        return reader.read_document()
    except DocumentError:
        if allow_invisible_characters:  # the document is invalid anyway, and such a character may be the cause
            read_yaml(text, first_line, max_values, allow_duplicate_keys=allow_duplicate_keys)
        raise


def read_yaml_objects(text: str, first_line: int = 1, max_values: int = MAX_NODES) -> Iterator[Value]:
    """Yield the objects of one YAML document, streaming the items of a Kubernetes List.

    Streaming saves memory, because kubectl exports a whole cluster as one List. The enclosing List is yielded last.
    Items without a `kind` are not streamed and stay in the List.

    max_values: the maximum number of values per object.

    Raises DocumentError, possibly after some objects have been yielded.
    """
    return _YamlReader(text, first_line, max_values).read_objects()


class _InvisibleCharacterCheck:
    """A check that raises InvisibleCharacterError for the first invisible character in a key or in indentation."""

    def __init__(self, text: str, first_line: int) -> None:
        self._lines = re.split(f"\r\n|[{_LINE_BREAKS}]", text)
        self._first_line = first_line
        self._parsed = 0  # earlier lines cannot be the cause of a syntax error
        for number, line in enumerate(self._lines):
            if line.startswith("\ufeff"):  # libyaml drops a byte order mark, but counts it as indentation
                self._raise_if_invisible(number, line[0])

    def check_event(self, event: yaml.ScalarEvent, *, is_key: bool) -> None:
        """Raise InvisibleCharacterError if a YAML scalar has an invisible character in a key or in indentation.

        Indentation is checked only for plain (unquoted) scalars, because only they can absorb a misindented line.
        """
        if event.start_mark is None or event.end_mark is None:
            return
        start, end = event.start_mark.line, event.end_mark.line
        self._parsed = end if event.style else start
        if not (character := find_invisible_character(event.value)):
            return
        if is_key:
            self._raise_if_invisible(start, character)
        if event.style:
            return
        if end > start and all(
            map(find_invisible_character, self._lines[start][event.start_mark.column :].rstrip(" "))
        ):
            # an invisible character after `key: ` turns the nested block into a string
            self._raise_if_invisible(start, character)
        for number in range(start, end + 1):
            self._raise_if_invisible(
                number, find_invisible_in_indentation(self._lines[number], check_separator=number == start)
            )

    def check_syntax_error_cause(self, error_line: int) -> None:
        """Raise InvisibleCharacterError if a YAML syntax error was caused by an invisible character in the unparsed lines."""
        for number, text in enumerate(self._lines[self._parsed : error_line + 1], self._parsed):
            self._raise_if_invisible(number, find_invisible_before_value(text))

    def _raise_if_invisible(self, line_index: int, character: str) -> None:
        if character:
            raise InvisibleCharacterError(self._first_line + line_index, character)


def _guess_syntax_error_cause(text: str, mark: yaml.Mark | None) -> str:
    """Return the likely cause of a YAML syntax error, such as a tab or a curly quote, or "" if none is found."""
    lines = text.splitlines()[: mark.line + 1] if mark is not None else []
    if not lines or mark is None:
        return ""
    if lines[-1][mark.column : mark.column + 1] == "\t":
        return "found a tab; indent with spaces"
    if lines[-1].lstrip().startswith("```"):
        return "found a Markdown code fence (three backquotes); remove that line"
    for number, line in enumerate(lines, 1):
        if any(sign in line for sign in "“”„‘’‚"):
            return f"found a curly quote in line {number} of the document; use a straight quote"
    return "" if text[mark.index :].strip() else "unexpected end of input; the file may be truncated"


class _YamlReader:
    """Builds one document from libyaml's events. An export has millions of them, so a line number is computed only on demand.

    A method fills in the `lines` of the value that it reads, unless they are None. `depth` counts the collections around a value.
    """

    def __init__(
        self,
        text: str,
        first_line: int,
        max_values: int,
        allow_duplicate_keys: bool = False,
        allow_invisible_characters: bool = False,
    ) -> None:
        self._text = text
        self._first_line = first_line
        self._max_values = self._values_left = max_values
        self._allow_duplicate_keys = allow_duplicate_keys
        self._parser = yaml.CSafeLoader(text)
        self._next_event: Callable[[], Any] = self._parser.get_event
        self._anchors: dict[str, tuple[Value, Lines | None]] = {}
        small = min(len(text), _SMALL_DOCUMENT)
        self._expansion_left = MAX_EXPANSION * small + _LARGE_EXPANSION * (len(text) - small)
        needs_check = not allow_invisible_characters and find_invisible_character(text)
        self._check = _InvisibleCharacterCheck(text, first_line) if needs_check else None

    def read_document(self) -> Document:
        with self._reading_root() as event:
            lines = self._start_lines(event)
            return Document(self._read_value(event, 0, lines), lines)

    def read_objects(self) -> Iterator[Value]:
        """Yield each of the `items` that has a `kind`, and then the rest of the document."""
        with self._reading_root() as event:
            if type(event) is yaml.MappingStartEvent:
                self._check_tag(event)
                members, merged_keys = dict[str, Value](), set[str]()
                while self._read_members(members, merged_keys, 1, None, stops_at_items=True):
                    members["items"] = yield from self._read_list_items()
                root: Value = members
            else:
                root = self._read_value(event, 0, None)
        yield root

    def _read_list_items(self) -> Generator[Value, None, list[Value]]:
        """Yield the items that have a `kind`, and return the others. The limit on values applies to each item."""
        self._check_tag(self._next_event())
        others, left_for_list = [], self._values_left
        while type(event := self._next_event()) is not yaml.SequenceEndEvent:
            self._values_left = self._max_values
            item = self._read_value(event, 2, None)
            if isinstance(item, dict) and "kind" in item:
                yield item
            else:
                others.append(item)
        self._values_left = left_for_list
        return others

    @contextmanager
    def _reading_root(self) -> Iterator[yaml.Event]:
        """Yield the first event of the only document, and turn the parser's errors into DocumentError."""
        text, first_line = self._text, self._first_line
        try:
            self._next_event()  # the start of the stream
            if type(self._next_event()) is not yaml.DocumentStartEvent:
                raise DocumentError(first_line, "expected one document, found none")
            yield self._next_event()
            self._next_event()  # the end of the document
            if type(self._next_event()) is not yaml.StreamEndEvent:
                raise DocumentError(first_line, "expected one document, found several")
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark
            if self._check is not None and mark is not None:
                self._check.check_syntax_error_cause(mark.line)
            line = first_line if mark is None else first_line + min(mark.line, _count_line_breaks(text.rstrip()))
            cause = _guess_syntax_error_cause(text, mark) or error.problem or "syntax error"
            raise DocumentError(line, f"invalid YAML: {cause}") from error
        except yaml.YAMLError as error:
            raise DocumentError(first_line, f"invalid YAML: {str(error).splitlines()[0]}") from error
        except InvisibleCharacterError:
            raise
        except DocumentError as error:
            if "{{" in "".join(text.splitlines()[error.line - first_line : error.line - first_line + 1]):
                raise DocumentError(error.line, "found template syntax {{ }}; render the template first") from error
            raise

    def _read_value(self, event: Any, depth: int, lines: Lines | None) -> Value:
        """Read the value that begins with this event."""
        kind = type(event)
        if kind is yaml.AliasEvent:
            return self._expand_alias(event, depth, lines)
        self._values_left -= 1
        if self._values_left < 0 or depth >= MAX_DEPTH:
            raise self._make_limit_error(event)
        if (tag := event.tag) is not None:
            self._check_tag(event)
        value: Value
        if kind is yaml.ScalarEvent:
            if self._check is not None:
                self._check.check_event(event, is_key=False)
            is_plain = event.implicit[0] if tag is None else tag not in _TEXT_TAGS
            value = resolve(event.value) if is_plain else event.value
            if lines is not None:
                lines.is_blank = value is None and not event.value
        elif kind is yaml.MappingStartEvent:
            value = {}
            self._read_members(value, set(), depth + 1, lines)
        else:
            value = self._read_list(depth + 1, lines)
        if event.anchor is not None:
            self._anchors[event.anchor] = value, lines
        return value

    def _read_list(self, depth: int, lines: Lines | None) -> list[Value]:
        items: list[Value] = []
        item_lines = None
        while type(event := self._next_event()) is not yaml.SequenceEndEvent:
            if lines is not None:
                item_lines = lines.members[str(len(items))] = self._start_lines(event)
            items.append(self._read_value(event, depth, item_lines))
        return items

    def _read_members(
        self,
        members: dict[str, Value],
        merged_keys: set[str],
        depth: int,
        lines: Lines | None,
        stops_at_items: bool = False,
    ) -> bool:
        """Add the rest of a mapping to `members`, and return whether it has stopped before a list named `items` instead.

        merged_keys: those in `members` that only a `<<` has set.
        """
        next_event, value_lines = self._next_event, None
        while type(key_event := next_event()) is yaml.ScalarEvent:
            key = key_event.value
            if self._check is not None:
                self._check.check_event(key_event, is_key=True)
            is_merge = key == "<<" and (key_event.implicit[0] or key_event.tag == _TAG + "merge")  # yq writes that tag
            if key in members and not (is_merge or self._allow_duplicate_keys):
                if key not in merged_keys:
                    first = None if lines is None else lines.members.get(key)
                    where = "" if first is None else f", first defined in line {first.line}"
                    raise DuplicateKeyError(self._find_line(key_event), f"duplicate key {key[:80]!r}{where}")
                merged_keys.remove(key)
            if stops_at_items and key == "items" and self._parser.check_event(yaml.SequenceStartEvent):
                return True
            event = next_event()
            if lines is not None:
                value_lines = self._start_lines(event, key_event)
            value = self._read_value(event, depth, value_lines)
            if is_merge:
                _merge_mappings(members, merged_keys, lines, value, self._find_line(event))
            else:
                members[key] = value
                if lines is not None and value_lines is not None:
                    lines.members[key] = value_lines
        if type(key_event) is not yaml.MappingEndEvent:
            raise DocumentError(self._find_line(key_event), "a key must be a string")
        return False

    def _expand_alias(self, event: yaml.AliasEvent, depth: int, lines: Lines | None) -> Value:
        """Return the value of an alias. It is not copied, but it counts like a copy, because its readers visit each one."""
        if event.anchor not in self._anchors:
            raise DocumentError(self._find_line(event), f"alias *{event.anchor} is undefined or recursive")
        value, anchor_lines = self._anchors[event.anchor]
        for level_depth, level in enumerate(_iter_levels(value), depth):
            self._values_left -= len(level)
            if self._values_left < 0 or level_depth >= MAX_DEPTH:
                raise self._make_limit_error(event)
            self._expansion_left -= sum(map(_count_characters, level))
            if self._expansion_left < 0:
                why = "aliases expand the document to many times its size; write out the repeated values"
                raise DocumentError(self._find_line(event), why)
        if lines is not None and anchor_lines is not None:
            lines.line, lines.key_line = anchor_lines.line, anchor_lines.key_line
            lines.members, lines.is_blank = anchor_lines.members, anchor_lines.is_blank
        return value

    def _make_limit_error(self, event: yaml.Event) -> DocumentError:
        if self._values_left < 0:
            return DocumentError(self._find_line(event), f"the document expands to more than {self._max_values} values")
        return DocumentError(self._find_line(event), f"nested more than {MAX_DEPTH} levels deep")

    def _check_tag(self, event: yaml.ScalarEvent | yaml.CollectionStartEvent) -> None:
        if event.tag is not None and event.tag not in _ALLOWED_TAGS:
            raise DocumentError(self._find_line(event), f"the tag {event.tag[:80]!r} is not allowed")

    def _start_lines(self, event: yaml.Event, key_event: yaml.Event | None = None) -> Lines:
        lines = Lines(self._find_line(event))
        if key_event is not None and isinstance(event, yaml.CollectionStartEvent):
            lines.key_line = self._find_line(key_event)
        return lines

    def _find_line(self, event: yaml.Event) -> int:
        return self._first_line if event.start_mark is None else self._first_line + event.start_mark.line


def _merge_mappings(
    members: dict[str, Value], merged_keys: set[str], lines: Lines | None, value: Value, line: int
) -> None:
    """Apply a merge key as go-yaml does: it replaces the keys before it, and the first mapping of a list wins."""
    for source in reversed(value if isinstance(value, list) else [value]):
        if not isinstance(source, Mapping):
            raise DocumentError(line, "the merge key << can merge only mappings")
        merged_keys.update(key for key in source if key not in members)
        if lines is not None:
            lines.members.update({key: Lines(line) for key in source if key in lines.members})
        members.update(source)


def _count_characters(value: Value) -> int:
    """Return about how much a value adds to a document, without its nested values."""
    if isinstance(value, str):
        return _VALUE_CHARACTERS + len(value)
    return _VALUE_CHARACTERS + (sum(map(len, value)) if isinstance(value, dict) else 0)


def read_json(text: str, first_line: int = 1, max_values: int = MAX_NODES) -> Document:
    """Parse one JSON object or list. Line numbers are not tracked per field: every field maps to `first_line`.

    max_values: the maximum number of values in the document.

    Raises DocumentError, with a line number, if the text is invalid, too large or nested too deeply.
    """
    try:
        value: Value = json.loads(
            text,
            object_pairs_hook=_dict_without_duplicate_keys,
            parse_int=resolve,
            parse_float=resolve,
            parse_constant=str,
        )
    except json.JSONDecodeError as error:
        if (invisible := detect_invisible_character_error(error, first_line)) is not None:
            raise invisible from error
        raise DocumentError(first_line + error.lineno - 1, f"invalid JSON: {error.msg}") from error
    except RecursionError as error:
        raise DocumentError(first_line, f"nested more than {MAX_DEPTH} levels deep") from error
    except _DuplicateJSONKeyError as error:
        raise DocumentError(first_line, f"duplicate key {error.key[:80]!r}") from error
    check_json_keys(text, first_line)
    _check_size_and_depth(value, first_line, max_values)
    return Document(value, Lines(first_line))


def detect_invisible_character_error(
    error: json.JSONDecodeError, first_line: int = 1
) -> InvisibleCharacterError | None:
    """Return an InvisibleCharacterError if an invisible character caused this JSON syntax error, otherwise None."""
    character = find_invisible_character(error.doc[error.pos : error.pos + 1])
    return InvisibleCharacterError(first_line + error.lineno - 1, character) if character else None


def check_json_keys(text: str, first_line: int = 1) -> None:
    """Raise InvisibleCharacterError if a key of this JSON text has an invisible character."""
    if (position := find_invisible_in_json_key(text)) is not None:
        raise InvisibleCharacterError(first_line + text.count("\n", 0, position), text[position])


class _DuplicateJSONKeyError(Exception):
    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key


def _dict_without_duplicate_keys(pairs: list[tuple[str, Value]]) -> dict[str, Value]:
    members: dict[str, Value] = {}
    for key, value in pairs:
        if key in members:
            raise _DuplicateJSONKeyError(key)
        members[key] = value
    return members


def _check_size_and_depth(value: Value, line: int, max_values: int) -> None:
    seen = 0
    for depth, level in enumerate(_iter_levels(value)):
        if depth >= MAX_DEPTH:
            raise DocumentError(line, f"nested more than {MAX_DEPTH} levels deep")
        seen += len(level)
        if seen > max_values:
            raise DocumentError(line, f"the document has more than {max_values} values")


def _iter_levels(value: Value) -> Iterator[list[Value]]:
    """Yield a list with the value, then one with its children, and so on."""
    level = [value]
    while level:
        yield level
        level = [
            *(each.values() if isinstance(each, dict) else each) for each in level if isinstance(each, (dict, list))
        ]
