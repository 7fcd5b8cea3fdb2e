"""Flattens a JSON Schema into one row per key, for the tables of configuration keys and report fields."""

import json
from collections.abc import Iterator
from typing import NamedTuple

from release.reference.config_schema import Schema
from release.reference.markdown import code_list

_BOUNDS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}


class Row(NamedTuple):
    """One key of a document."""

    key: str  # the full dotted path
    type: str
    required: bool
    schema: Schema


def rows(root: Schema, section: Schema | None = None, prefix: str = "") -> Iterator[Row]:
    """Yield every key below `section`, depth first. `[]` stands for a list item, and an upper-case word for a map key."""
    section = section or root
    for name, field in section["properties"].items():
        yield Row(prefix + name, _type(root, field), name in section.get("required", ()), field)
        for step, inner in _nested_objects(root, field):
            yield from rows(root, inner, f"{prefix}{name}{step}.")


def literal(value: object) -> str:
    """Format a value as it is written in YAML, with quotes only if they are needed."""
    if isinstance(value, str) and value and not value.replace(".", "").isdigit():
        return value
    return json.dumps(int(value) if isinstance(value, float) and value.is_integer() else value)


def _resolve(root: Schema, field: Schema) -> Schema:
    resolved: Schema = root["$defs"][field["$ref"].rpartition("/")[2]] if "$ref" in field else field
    return resolved


def _map_values(field: Schema) -> Schema | None:
    values = [*field.get("patternProperties", {}).values(), field.get("additionalProperties")]
    return next((each for each in values if isinstance(each, dict)), None)


def _nested_objects(root: Schema, field: Schema) -> Iterator[tuple[str, Schema]]:
    """Yield the objects with fixed keys that a field can contain, each with the path step that leads to it."""
    field = _resolve(root, field)
    if "properties" in field:
        yield "", field
    for option in field.get("anyOf", ()):
        yield from _nested_objects(root, option)
    placeholder = field.get("propertyNames", {}).get("title", "NAME")
    for step, inner in (("[]", field.get("items")), (f".{placeholder}", _map_values(field))):
        if inner is not None:
            yield from ((step + rest, found) for rest, found in _nested_objects(root, inner))


def _type(root: Schema, field: Schema) -> str:
    field = _resolve(root, field)
    if "anyOf" in field:
        return " or ".join(_type(root, each) for each in field["anyOf"] if each.get("type") != "null")
    if "enum" in field:
        return code_list(literal(each) for each in field["enum"] if each != "")
    if "items" in field:
        return f"list of {_type(root, field['items'])}"
    if (values := _map_values(field)) is not None:
        return f"map of {_type(root, values)}"
    bounds = ", ".join(f"{sign} {literal(field[name])}" for name, sign in _BOUNDS.items() if name in field)
    return f"{field['type']} ({bounds})" if bounds else str(field["type"])
