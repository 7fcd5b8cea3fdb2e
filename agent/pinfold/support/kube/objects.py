"""Decodes the JSON of Kubernetes objects in server responses."""

import json
import re
import threading
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext

from pinfold.support.kube.access import AccessError
from pinfold.support.parsing.json_text import STRING, has_more_values, repeated

MAX_OBJECT_BYTES = 20 << 20  # the API server limits an object to 3 MiB, and writes `<` as six bytes
MAX_VALUES = 1_600_000  # a value takes at least two bytes of those 3 MiB, and up to 200 bytes of memory
WRONG_SERVER_HINT = "check that the URL points to the correct server"
_MAX_TEXT = 8192  # maximum length of a metadata field; a continue token has a few hundred characters
LARGE_BYTES = 1 << 20
_large_object = threading.Lock()

# An array without nested arrays. The key cannot occur inside a string, where its quotes would be escaped.
_MANAGED_FIELDS = re.compile(rb'"managedFields": ?\[[^"\[\]]*+%s\]' % repeated(rb'%s[^"\[\]]*+' % STRING))


def without_managed_fields(data: bytes) -> bytes:
    """Return a JSON text with every `managedFields` array emptied.

    Decoding their hundreds of small objects would be most of the cost of a list.
    """
    return _MANAGED_FIELDS.sub(b'"managedFields":[]', data)


def room_to_decode(data: bytes) -> AbstractContextManager[object]:
    """Return a context in which to decode and use an object. It admits one large object of the process at a time.

    The pod sources receive the same pod at the same time, and a decoded object can take 40 times its size.
    """
    return _large_object if len(data) > LARGE_BYTES else nullcontext()


def decode_object(data: bytes, error_prefix: str) -> object:
    """Decode an item of a list, or a watch event, without its managed fields.

    Raises AccessError if the data is invalid or has too many values.
    """
    data = without_managed_fields(data)
    if has_more_values(data, MAX_VALUES):
        raise AccessError(f"{error_prefix}: an object has more than {MAX_VALUES} values", hint=WRONG_SERVER_HINT)
    return _parse(data, error_prefix)


def decode_json(data: bytes, error_prefix: str) -> Mapping[str, object]:
    """Decode a JSON object. Raises AccessError if the data is invalid or not an object."""
    return require_object(_parse(data, error_prefix), error_prefix)


def require_object(value: object, error_prefix: str) -> Mapping[str, object]:
    """Return a decoded JSON value. Raises AccessError if it is not an object."""
    if not isinstance(value, dict):
        raise AccessError(f"{error_prefix}: not a JSON object")
    return value


def _parse(data: bytes, error_prefix: str) -> object:
    try:
        return json.loads(data)
    except (ValueError, RecursionError) as error:
        raise AccessError(f"{error_prefix}: not JSON: {str(error)[:100]}") from error


def uid_of(obj: object) -> str:
    """Return an object's metadata.uid; empty if it is missing."""
    return get_metadata_string(obj, "uid")


def get_metadata_string(obj: object, key: str) -> str:
    """Return a string field of an object's metadata; empty if it is missing or implausibly long."""
    metadata = obj.get("metadata") if isinstance(obj, dict) else None
    found = metadata.get(key) if isinstance(metadata, dict) else None
    return found if isinstance(found, str) and len(found) <= _MAX_TEXT else ""
