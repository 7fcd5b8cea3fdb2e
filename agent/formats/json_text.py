"""Compact JSON assembled from parts, so that encoders can reuse the text of what has not changed."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

compact = json.JSONEncoder(separators=(",", ":")).encode


class JSONText(str):
    """A value that is already encoded."""

    __slots__ = ()


def member(name: str, value: object) -> str:
    """Encode one member of an object. A JSONText value is inserted as it is."""
    return ":".join((compact(name), value if isinstance(value, JSONText) else compact(value)))


def join_members(members: Iterable[str]) -> JSONText:
    """Return the object of these encoded members."""
    return JSONText(f"{{{','.join(members)}}}")


def encode_object(members: Mapping[str, object]) -> JSONText:
    """Encode an object whose direct members may be JSONText."""
    return join_members(member(name, value) for name, value in members.items())
