"""Derives a JSON Schema of the status from the types in `pinfold.model.status_keys`."""

from types import NoneType, UnionType
from typing import Annotated, Any, Literal, NotRequired, Union, get_args, get_origin, is_typeddict

from pinfold.model.status_keys import INTERNAL, Status
from release.reference.config_schema import Schema

_JSON_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}


def status_schema() -> Schema:
    """Return the schema of `pinfold status -o json`. Raises ValueError if a key has no description."""
    return _convert(Status)


def _convert(hint: Any) -> Schema:
    origin, arguments = get_origin(hint), get_args(hint)
    if is_typeddict(hint):
        return _convert_object(hint)
    if origin is list:
        return {"type": "array", "items": _convert(arguments[0])}
    if origin is dict:
        return {"type": "object", "additionalProperties": _convert(arguments[1])}
    if origin is Literal:
        return {"enum": list(arguments)}
    if origin in (Union, UnionType):
        return {"anyOf": [_convert(each) for each in arguments]}
    return {"type": _JSON_TYPES[hint]}


def _convert_object(typed_dict: Any) -> Schema:
    properties = {}
    hints = typed_dict.__annotations__
    for key in sorted(hints, key=lambda key: key not in typed_dict.__required_keys__):
        hint = hints[key]
        if get_origin(hint) is NotRequired:
            (hint,) = get_args(hint)
        if get_origin(hint) is not Annotated:
            raise ValueError(f"{typed_dict.__name__}: the key {key} has no description; add one with Annotated")
        value, description = get_args(hint)
        if description != INTERNAL:
            properties[key] = {"description": description, **_convert(value)}
    required = [key for key in properties if key in typed_dict.__required_keys__]
    return {"type": "object", "properties": properties, "required": required}
