"""Decodes the JSON of Kubernetes objects in server responses."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping

from agent.kube.access import AccessError

_MAX_TEXT = 8192  # maximum length of a metadata field; a continue token has a few hundred characters

# An array without nested arrays. The key cannot occur inside a string, where its quotes would be escaped.
_MANAGED_FIELDS = re.compile(rb'"managedFields": ?\[[^"\[\]]*+(?:"[^"\\]*+(?:\\.[^"\\]*+)*+"[^"\[\]]*+)*+\]')


def without_managed_fields(data: bytes) -> bytes:
    """Return a JSON text with every `managedFields` array emptied.

    Decoding their hundreds of small objects would be most of the cost of a list.
    """
    return _MANAGED_FIELDS.sub(b'"managedFields":[]', data)


def decode_json(data: bytes, error_prefix: str) -> Mapping[str, object]:
    """Decode a JSON object. Raises AccessError if the data is invalid or not an object."""
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise AccessError(f"{error_prefix}: not JSON: {str(error)[:100]}") from error
    if not isinstance(value, dict):
        raise AccessError(f"{error_prefix}: not a JSON object")
    return value


def uid_of(obj: object) -> str:
    """Return an object's metadata.uid; empty if it is missing."""
    return get_metadata_string(obj, "uid")


def get_metadata_string(obj: object, key: str) -> str:
    """Return a string field of an object's metadata; empty if it is missing or implausibly long."""
    metadata = obj.get("metadata") if isinstance(obj, dict) else None
    found = metadata.get(key) if isinstance(metadata, dict) else None
    return found if isinstance(found, str) and len(found) <= _MAX_TEXT else ""
