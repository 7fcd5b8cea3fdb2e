"""Assembles compact JSON from pre-encoded parts, so that encoders can cache the text of unchanged values."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

compact = json.JSONEncoder(separators=(",", ":")).encode


class JSONText(str):
    """A string that contains already encoded JSON."""

    __slots__ = ()


def encode_member(name: str, value: object) -> str:
    """Encode one name-value pair of a JSON object. A JSONText value is inserted verbatim."""
    return ":".join((compact(name), value if isinstance(value, JSONText) else compact(value)))


def join_object_members(members: Iterable[str]) -> JSONText:
    """Join already encoded name-value pairs into a JSON object."""
    return JSONText(f"{{{','.join(members)}}}")


def encode_object(members: Mapping[str, object]) -> JSONText:
    """Encode a mapping as a JSON object. Top-level JSONText values are inserted verbatim."""
    return join_object_members(encode_member(name, value) for name, value in members.items())
