"""The output formats of the commands: `-o text`, `wide`, `json`, `yaml` and `name`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

_F = TypeVar("_F", bound=Callable[..., Any])


def add_output_option(*extra_formats: str) -> Callable[[_F], _F]:
    """Return a decorator that adds the option `-o` to a command, as the parameter `output`.

    extra_formats: the formats that the command supports in addition to text, json and yaml.
    """
    forms = ["text", *extra_formats, "json", "yaml"]
    return click.option("-o", "--output", type=click.Choice(forms), default="text", help="Output format.")


def print_result(output_format: str, value: object, lines: Iterable[str]) -> None:
    """Print a result in the selected output format.

    value: the result for the JSON and YAML formats.
    lines: the result for the text, wide and name formats.
    """
    text = serialize_json_or_yaml(output_format, value) if output_format in ("json", "yaml") else "\n".join(lines)
    if text:
        click.echo(text)


def serialize_json_or_yaml(output_format: str, value: object) -> str:
    """Serialize a value as JSON or YAML."""
    if output_format == "json":
        return json.dumps(value, indent=2)
    import yaml

    return str(yaml.safe_dump(json.loads(json.dumps(value)), sort_keys=False)).rstrip()
