"""Works on JSON as text: assembles it from cached, pre-encoded parts, and measures it before it is decoded."""

import json
import re
from collections.abc import Iterable, Mapping

compact = json.JSONEncoder(separators=(",", ":")).encode
STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'  # a pattern for a JSON string


def repeated(pattern: bytes) -> bytes:
    """Return a pattern that repeats another one possessively, so that it needs no memory for backtracking."""
    return rb"(?:%s)*+" % pattern


class JSONText(str):
    """A string that contains already encoded JSON."""

    __slots__ = ()


def has_more_values(data: bytes, limit: int) -> bool:
    """Return whether a JSON text has more than `limit` values. An empty object or array counts as two."""
    if len(data) < limit or sum(map(data.count, (b",", b"[", b"{"))) < limit:
        return False
    # every value except the outermost follows one of these marks
    return re.match(rb"(?:%s[,\[{]){%d}+" % (repeated(rb'[^",\[{]++|' + STRING), limit), data) is not None


def encode_member(name: str, value: object) -> str:
    """Encode one name-value pair of a JSON object. A JSONText value is inserted verbatim."""
    return ":".join((compact(name), value if isinstance(value, JSONText) else compact(value)))


def join_object_members(members: Iterable[str]) -> JSONText:
    """Join already encoded name-value pairs into a JSON object."""
    return JSONText(f"{{{','.join(members)}}}")


def encode_object(members: Mapping[str, object]) -> JSONText:
    """Encode a mapping as a JSON object. Top-level JSONText values are inserted verbatim."""
    return join_object_members(encode_member(name, value) for name, value in members.items())
