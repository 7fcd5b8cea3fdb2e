"""Decodes and encodes JSON exactly like Go's encoding/json (v1: decode.go, encode.go, scanner.go).

Decoding follows Go's rules:
- Keys match case-insensitively. The last duplicate wins, but duplicate maps and structs are merged.
- null leaves a string, number or struct unchanged, and sets a map, slice or pointer to nil.
- Invalid UTF-8 and lone surrogates become U+FFFD.
- Integers must be written as integers.

Nesting is limited by Python's recursion limit, which is far above the depth of any real file.
"""

import json
import re
from collections.abc import Iterable
from typing import Any

from pinfold.checkpoints.formats.kubelet.go_types import (
    GoCPUSet,
    GoField,
    GoFields,
    GoInteger,
    GoMap,
    GoPointer,
    GoSlice,
    GoString,
    GoStruct,
    GoType,
    zero,
)
from pinfold.errors import BadInputError

_SURROGATE = re.compile("[\ud800-\udfff]")
_INTEGER = re.compile(r"[+-]?[0-9]+", re.ASCII)
_HTML = frozendict({"<": "\\u003c", ">": "\\u003e", "&": "\\u0026", "\u2028": "\\u2028", "\u2029": "\\u2029"})
_ESCAPED = re.compile("[<>&\u2028\u2029]")
# the non-ASCII letters that Go case-folds to ASCII: the long s and the Kelvin sign
_FOLDED = str.maketrans({"\u017f": "s", "\u212a": "k"})


class GoJSONError(BadInputError):
    """The text is not a single JSON value, or does not match the expected Go type."""


class Number(str):
    """A JSON number, stored as its original text."""

    __slots__ = ()


class Members(tuple[tuple[str, Any], ...]):
    """The members of a JSON object in order, including duplicates."""

    __slots__ = ()


def parse(data: bytes) -> Members:
    """Parse a file that contains exactly one JSON object. Raises GoJSONError otherwise."""
    if not data.strip():
        raise GoJSONError("the file is empty")
    text = data.decode("utf-8", "surrogateescape")  # one escape per invalid byte, as Go emits one U+FFFD per byte
    try:
        parsed = json.loads(
            text,
            object_pairs_hook=Members,
            parse_int=Number,
            parse_float=Number,
            parse_constant=_reject_non_finite_number,
        )
    except (ValueError, RecursionError) as error:
        raise GoJSONError(f"invalid JSON: {error}") from error
    if not isinstance(parsed, Members):
        raise GoJSONError("not a JSON object")
    return parsed


def _reject_non_finite_number(literal: str) -> None:
    raise ValueError(f"{literal} is not JSON")


def has_key(members: Members, name: str) -> bool:
    """Return whether the object has this field, matching names case-insensitively as Go does."""
    return any(_fold_case(key) == name.lower() for key, _ in members)


def _fold_case(key: str) -> str:
    return key.translate(_FOLDED).lower() if key.isascii() or key.translate(_FOLDED).isascii() else key


def decode(kind: GoStruct, members: Members, into: GoFields) -> GoFields:
    """Decode a JSON object into a Go struct, ignoring unknown fields.

    into: the struct's initial value; the kubelet's constructors create maps before decoding.

    Raises GoJSONError for the first field that has the wrong type.
    """
    return _decode_struct(kind, members, into, "")


def _decode_struct(go_type: GoStruct, members: Members, initial: GoFields, path: str) -> GoFields:
    by_name = {field.json.lower(): field for field in go_type.fields}
    value = dict(initial)
    for key, item in members:
        field = _find_field(by_name, key)
        if field is not None:
            value[field.json] = _decode_value(field.type, item, value[field.json], f"{path}.{field.json}".lstrip("."))
    return value


def _find_field(fields_by_name: dict[str, GoField], key: str) -> GoField | None:
    return fields_by_name.get(_fold_case(key))


def _decode_value(go_type: GoType, json_value: Any, initial: Any, path: str) -> Any:
    if json_value is None:
        return None if isinstance(go_type, GoMap | GoSlice | GoPointer) else initial
    match go_type:
        case GoString() | GoCPUSet() if type(json_value) is str:
            return as_text(json_value)
        case GoInteger() if isinstance(json_value, Number):
            return _decode_integer(go_type, json_value, path)
        case GoSlice() if type(json_value) is list:
            before = initial or []
            return [
                _decode_value(
                    go_type.item, each, before[index] if index < len(before) else zero(go_type.item), f"{path}[{index}]"
                )
                for index, each in enumerate(json_value)
            ]
        case GoMap() if isinstance(json_value, Members):
            return {**(initial or {}), **_decode_map(go_type, json_value, path)}
        case GoPointer() if isinstance(json_value, Members):
            return _decode_struct(go_type.target, json_value, initial or zero(go_type.target), path)
        case GoStruct() if isinstance(json_value, Members):
            return _decode_struct(go_type, json_value, initial, path)
        case _:
            raise GoJSONError(f"{path} has the wrong JSON type")


def _decode_map(go_type: GoMap, members: Members, path: str) -> dict[Any, Any]:
    found: dict[Any, Any] = {}
    for key, item in members:
        name: str | int = as_text(key)
        if go_type.int_keys:
            if not _INTEGER.fullmatch(key) or len(key) > 20 or int(key) not in range(-(1 << 63), 1 << 63):
                raise GoJSONError(f"{path}: the key {key[:30]!r} is not an integer")
            name = int(key)
        found[name] = _decode_value(go_type.value, item, zero(go_type.value), f"{path}.{name}")
    return found


def _decode_integer(go_type: GoInteger, number: Number, path: str) -> int:
    sign_allowed = go_type.signed or not number.startswith("-")
    if _INTEGER.fullmatch(number) and len(number) <= 20 and sign_allowed and (value := int(number)) in go_type.range:
        return value
    raise GoJSONError(f"{path}: the number {number[:30]} does not fit into {go_type.name}")


def as_text(item: str) -> str:
    """Replace lone surrogates with U+FFFD, as Go does when it decodes a string."""
    return item if item.isascii() else _SURROGATE.sub("\ufffd", item)


def encode(kind: GoType, value: Any) -> str:
    """Encode a value as Go's compact JSON: fields in order, map keys sorted as strings, HTML characters escaped."""
    match kind:
        case GoStruct():
            return _encode_object(
                (field.json, encode(field.type, value[field.json]))
                for field in kind.fields
                if value[field.json] or not field.omit_empty
            )
        case _ if value is None:
            return "null"
        case GoPointer():
            return encode(kind.target, value)
        case GoMap():
            texts = sorted((str(key), item) for key, item in value.items())
            return _encode_object((key, encode(kind.value, item)) for key, item in texts)
        case GoSlice():
            return f"[{','.join(encode(kind.item, item) for item in value)}]"
        case GoInteger():
            return str(value)
        case _:
            return quote(value)


def _encode_object(members: Iterable[tuple[str, str]]) -> str:
    return "{%s}" % ",".join(f"{quote(name)}:{text}" for name, text in members)  # noqa: UP031 - braces in braces


def quote(text: str) -> str:
    """Encode a string as JSON, with Go's escaping."""
    return _ESCAPED.sub(lambda match: _HTML[match[0]], json.dumps(as_text(text), ensure_ascii=False))
