"""Parses YAML and JSON files into plain values with line numbers, with limits on size and depth.

A file is split into documents first, so that an invalid document does not affect the others. Scalars are resolved
as in Kubernetes: YAML 1.1 as go-yaml parses it (sigs.k8s.io/yaml), where `yes` is a boolean, 010 is eight and a
date is a string. As there, a merge key (`<<`) replaces the keys before it. Tags that construct objects are rejected.
A duplicate key is an error, because one of the values would be lost silently. So is an invisible character in a key or
in indentation (`pinfold.support.parsing.invisible`).
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from math import isfinite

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

type Value = bool | int | float | str | Sequence[Value] | Mapping[str, Value] | None

_LINE_BREAKS = "\n\r\x85\u2028\u2029"  # the line breaks of YAML 1.1
# a document marker; YAML allows no other line to start like this
_DOCUMENT_MARKER = re.compile(rf"(?:\A|(?<=[{_LINE_BREAKS}]))(?:---|\.\.\.)(?=\s|\Z)")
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
    builder = _YamlValueBuilder(first_line, max_values, allow_duplicate_keys=allow_duplicate_keys)
    try:
        for _ in _parse_yaml_events(text, builder, allow_invisible_characters=allow_invisible_characters):
            pass
    except DocumentError:
        if allow_invisible_characters:  # the document is invalid anyway, and such a character may be the cause
            read_yaml(text, first_line, max_values, allow_duplicate_keys=allow_duplicate_keys)
        raise
    return builder.build_document()


def read_yaml_objects(text: str, first_line: int = 1, max_values: int = MAX_NODES) -> Iterator[Value]:
    """Yield the objects of one YAML document, streaming the items of a Kubernetes List.

    Streaming saves memory, because kubectl exports a whole cluster as one List. The enclosing List is yielded last.
    Items without a `kind` are not streamed and stay in the List.

    max_values: the maximum number of values per object.

    Raises DocumentError, possibly after some objects have been yielded.
    """
    builder = _YamlValueBuilder(first_line, max_values, stream_items=True)
    yield from _parse_yaml_events(text, builder)
    yield builder.build_document().value


def _parse_yaml_events(
    text: str, builder: _YamlValueBuilder, *, allow_invisible_characters: bool = False
) -> Iterator[Value]:
    """Feed YAML parser events to `builder`, yielding each Kubernetes List item once it is complete. Raises DocumentError."""
    first_line = builder.first_line
    check = (
        _InvisibleCharacterCheck(text, first_line)
        if not allow_invisible_characters and find_invisible_character(text)
        else None
    )
    try:
        for event in yaml.parse(text, Loader=yaml.CSafeLoader):
            if check is not None:
                check.check_event(event, is_key=builder.expects_key)
            builder.add_event(event)
            if builder.ready:
                yield from builder.ready
                builder.ready.clear()
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        if check is not None and mark is not None:
            check.check_syntax_error_cause(mark.line)
        line = first_line if mark is None else first_line + min(mark.line, _count_line_breaks(text.rstrip()))
        raise DocumentError(
            line, f"invalid YAML: {_guess_syntax_error_cause(text, mark) or error.problem or 'syntax error'}"
        ) from error
    except yaml.YAMLError as error:
        raise DocumentError(first_line, f"invalid YAML: {str(error).splitlines()[0]}") from error
    except InvisibleCharacterError:
        raise
    except DocumentError as error:
        if "{{" in "".join(text.splitlines()[error.line - first_line : error.line - first_line + 1]):
            raise DocumentError(error.line, "found template syntax {{ }}; render the template first") from error
        raise


class _InvisibleCharacterCheck:
    """A check that raises InvisibleCharacterError for the first invisible character in a key or in indentation."""

    def __init__(self, text: str, first_line: int) -> None:
        self._lines = re.split(f"\r\n|[{_LINE_BREAKS}]", text)
        self._first_line = first_line
        self._parsed = 0  # earlier lines cannot be the cause of a syntax error
        for number, line in enumerate(self._lines):
            if line.startswith("\ufeff"):  # libyaml drops a byte order mark, but counts it as indentation
                self._raise_if_invisible(number, line[0])

    def check_event(self, event: yaml.Event, *, is_key: bool) -> None:
        """Raise InvisibleCharacterError if a YAML scalar has an invisible character in a key or in indentation.

        Indentation is checked only for plain (unquoted) scalars, because only they can absorb a misindented line.
        """
        if not isinstance(event, yaml.ScalarEvent) or event.start_mark is None or event.end_mark is None:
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


@dataclass(slots=True)
class _ParsedValue:
    """A fully parsed value with its line numbers, its size after alias expansion, and its depth."""

    value: Value
    lines: Lines
    size: int = 1
    depth: int = 1


@dataclass(slots=True)
class _UnfinishedCollection:
    """A mapping or list that is still being parsed."""

    anchor: str | None
    lines: Lines
    is_mapping: bool
    mapping: dict[str, Value] = field(default_factory=dict)
    items: list[Value] = field(default_factory=list)
    merged_keys: set[str] = field(default_factory=set)  # those in `mapping` that only a `<<` has set
    key: str | None = None  # the key whose value comes next
    key_line: int = 0
    key_merges: bool = False
    size: int = 1
    depth: int = 1


class _YamlValueBuilder:
    """A non-recursive builder that assembles a value from YAML parser events.

    Values that are expanded from YAML aliases count towards the size and depth limits.

    stream_items: whether to stream the items of a Kubernetes List. If so, each finished item that has a `kind` is appended
        to `ready`, and line numbers are not recorded.
    """

    def __init__(
        self, first_line: int, max_values: int, *, stream_items: bool = False, allow_duplicate_keys: bool = False
    ) -> None:
        self.first_line = first_line
        self.ready: list[Value] = []
        self._max_values = max_values
        self._stream_items = stream_items
        self._allow_duplicates = allow_duplicate_keys
        self._open: list[_UnfinishedCollection] = []
        self._anchors: dict[str, _ParsedValue] = {}
        self._roots: list[_ParsedValue] = []

    @property
    def expects_key(self) -> bool:
        return bool(self._open) and self._open[-1].is_mapping and self._open[-1].key is None

    def build_document(self) -> Document:
        if len(self._roots) != 1:
            raise DocumentError(self.first_line, f"expected one document, found {len(self._roots)}")
        return Document(self._roots[0].value, self._roots[0].lines)

    def add_event(self, event: yaml.Event) -> None:
        line = self.first_line if event.start_mark is None else self.first_line + event.start_mark.line
        if isinstance(event, yaml.ScalarEvent):
            if self.expects_key:
                _set_current_mapping_key(self._open[-1], event, line, self._allow_duplicates)
            else:
                value = _resolve_scalar_event(event, line)
                lines = Lines(line, {}, value is None and not event.value)
                self._add_to_parent(_ParsedValue(value, lines), event.anchor, line)
        elif isinstance(event, yaml.CollectionStartEvent):
            _check_yaml_tag(event, line)
            if self.expects_key:
                raise DocumentError(line, "a key must be a string")
            if len(self._open) >= MAX_DEPTH:
                raise DocumentError(line, f"nested more than {MAX_DEPTH} levels deep")
            lines = Lines(line, key_line=self._open[-1].key_line if self._open else 0)
            self._open.append(_UnfinishedCollection(event.anchor, lines, isinstance(event, yaml.MappingStartEvent)))
        elif isinstance(event, yaml.CollectionEndEvent):
            done = self._open.pop()
            value = done.mapping if done.is_mapping else done.items
            self._add_to_parent(_ParsedValue(value, done.lines, done.size, done.depth), done.anchor, line)
        elif isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise DocumentError(line, f"alias *{event.anchor} is undefined or recursive")
            self._add_to_parent(self._anchors[event.anchor], None, line)

    def _add_to_parent(self, child: _ParsedValue, anchor: str | None, line: int) -> None:
        if anchor is not None:
            self._anchors[anchor] = child
        if not self._open:
            self._roots.append(child)
            return
        parent = self._open[-1]
        is_item = self._stream_items and len(self._open) == 2 and self._open[0].key == "items" and not parent.is_mapping
        if is_item and isinstance(child.value, Mapping):  # the limit applies to each object, not to the List
            (self.ready if "kind" in child.value else parent.items).append(child.value)
            return
        parent.size += child.size
        if parent.depth <= child.depth:
            parent.depth = child.depth + 1
        if parent.size > self._max_values:
            raise DocumentError(line, f"the document expands to more than {self._max_values} values")
        if len(self._open) + child.depth > MAX_DEPTH:
            raise DocumentError(line, f"nested more than {MAX_DEPTH} levels deep")
        if not parent.is_mapping:
            if not self._stream_items:
                parent.lines.members[str(len(parent.items))] = child.lines
            parent.items.append(child.value)
        elif parent.key_merges:
            _merge_mappings(parent, child.value, line)
            parent.key, parent.key_merges = None, False
        elif parent.key is not None:
            if not self._stream_items:
                parent.lines.members[parent.key] = child.lines
            parent.mapping[parent.key] = child.value
            parent.key = None


def _set_current_mapping_key(
    parent: _UnfinishedCollection, event: yaml.ScalarEvent, line: int, allow_duplicate_keys: bool
) -> None:
    key = event.value
    parent.key, parent.key_line = key, line
    parent.key_merges = key == "<<" and (event.implicit[0] or event.tag == _TAG + "merge")  # yq writes that tag
    if key in parent.merged_keys:
        parent.merged_keys.remove(key)
    elif not allow_duplicate_keys and not parent.key_merges and key in parent.mapping:
        first = parent.lines.members.get(key)
        where = f", first defined in line {first.line}" if first is not None else ""
        raise DuplicateKeyError(line, f"duplicate key {key[:80]!r}{where}")


def _merge_mappings(parent: _UnfinishedCollection, value: Value, line: int) -> None:
    """Apply a merge key as go-yaml does: it replaces the keys before it, and the first mapping of a list wins."""
    for source in reversed(value if isinstance(value, list) else [value]):
        if not isinstance(source, Mapping):
            raise DocumentError(line, "the merge key << can merge only mappings")
        parent.merged_keys |= source.keys() - parent.mapping.keys()
        for key in source.keys() & parent.lines.members.keys():
            parent.lines.members[key] = Lines(line)
        parent.mapping.update(source)


def _check_yaml_tag(event: yaml.ScalarEvent | yaml.CollectionStartEvent, line: int) -> None:
    if event.tag is not None and event.tag not in _ALLOWED_TAGS:
        raise DocumentError(line, f"the tag {event.tag[:80]!r} is not allowed")


def _resolve_scalar_event(event: yaml.ScalarEvent, line: int) -> Value:
    if event.tag is None:
        return resolve(event.value) if event.implicit[0] else event.value
    _check_yaml_tag(event, line)
    return event.value if event.tag in _TEXT_TAGS else resolve(event.value)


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
    level, seen = [value], 0
    for _ in range(MAX_DEPTH):
        seen += len(level)
        if seen > max_values:
            raise DocumentError(line, f"the document has more than {max_values} values")
        level = [*_get_child_values(each) for each in level]
        if not level:
            return
    raise DocumentError(line, f"nested more than {MAX_DEPTH} levels deep")


def _get_child_values(value: Value) -> Iterable[Value]:
    if isinstance(value, Mapping):
        return value.values()
    return value if isinstance(value, list) else ()
