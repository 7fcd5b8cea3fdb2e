"""The output formats of the commands: `-o text`, `wide`, `json`, `yaml` and `name`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

_F = TypeVar("_F", bound=Callable[..., Any])


def add_output_option(*more: str) -> Callable[[_F], _F]:
    """Return a decorator that adds the option `-o` to a command, as the parameter `output`.

    more: the formats that the command supports in addition to text, json and yaml.
    """
    forms = ["text", *more, "json", "yaml"]
    return click.option("-o", "--output", type=click.Choice(forms), default="text", help="Output format.")


def print_result(output: str, value: object, lines: Iterable[str]) -> None:
    """Print a result in the selected output format.

    value: the result for the JSON and YAML formats.
    lines: the result for the text, wide and name formats.
    """
    text = serialize_json_or_yaml(output, value) if output in ("json", "yaml") else "\n".join(lines)
    if text:
        click.echo(text)


def serialize_json_or_yaml(output: str, value: object) -> str:
    """Serialize a value as JSON or YAML."""
    if output == "json":
        return json.dumps(value, indent=2)
    import yaml

    return str(yaml.safe_dump(json.loads(json.dumps(value)), sort_keys=False)).rstrip()
