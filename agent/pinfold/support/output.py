"""The output of the commands: the formats of `-o`, and the only functions that print.

Every line is escaped here, so a name cannot send escape sequences or forge a line. On a terminal, it is also wrapped at
words. `pinfold.support.display.terminal_text` has the types for lines with colors, and for lines that must stay whole.
"""

import json
import os
import sys
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Any, BinaryIO

import click
lazy import yaml

from pinfold.support.display.terminal_text import MIN_WIDTH, labelled, unwrapped, wrap_line
from pinfold.support.progress import hide_progress, stop_progress

_DEFAULT_WIDTH = 80  # for a terminal that reports no size, such as a serial console


def add_output_option[F: Callable[..., Any]](*extra_formats: str) -> Callable[[F], F]:
    """Return a decorator that adds the option `-o` to a command, as the parameter `output`.

    extra_formats: the formats that the command supports in addition to text, json and yaml.
    """
    forms = ["text", *extra_formats, "json", "yaml"]
    return click.option("-o", "--output", type=click.Choice(forms), default="text", help="Output format.")


def terminal_width(output_format: str = "text", *, err: bool = False) -> int | None:
    """Return the columns that output must fit in: $COLUMNS or the terminal's width. Return None for a pipe or `-o wide`.

    err: measure standard error instead of standard output.
    """
    stream = sys.stderr if err else sys.stdout
    try:
        columns = os.get_terminal_size(stream.fileno()).columns
    except AttributeError, OSError, ValueError:  # not a terminal, or closed
        return None
    wanted = os.environ.get("COLUMNS", "")
    columns = int(wanted) if wanted.isdecimal() and len(wanted) < 6 else columns
    return None if output_format == "wide" else max(columns or _DEFAULT_WIDTH, MIN_WIDTH)


def print_lines(lines: Iterable[str], *, err: bool = False) -> None:
    """Print lines of text. A newline within one of them is escaped.

    err: print to standard error.
    """
    width = terminal_width(err=err)
    if wrapped := [*wrap_line(line, width) for line in lines]:
        with hide_progress(err=err):
            click.echo("\n".join(wrapped), err=err)


def print_line(line: str = "", *, err: bool = False) -> None:
    """Print one line of text, as `print_lines` does."""
    print_lines([line], err=err)


def print_document(document: str | bytes, *, end_line: bool = True, err: bool = False) -> None:
    """Print text unchanged that is already safe, such as JSON, YAML, SVG, or a file of pinfold itself.

    end_line: add a newline if the text does not end with one.
    err: print to standard error.
    """
    has_newline = document[-1:] in ("\n", b"\n")
    with hide_progress(err=err, ends_line=end_line or has_newline):
        click.echo(document, nl=end_line and not has_newline, err=err)


def open_standard_input() -> BinaryIO:
    """Return standard input. If the user types it, no progress is drawn over that text."""
    if sys.stdin.isatty():
        stop_progress()
    return sys.stdin.buffer


def format_hint(hint: str) -> str:
    """Return the line that follows "pinfold: error:" or "pinfold: warning:"."""
    return labelled("         hint:  ", hint)


def join_paragraphs(paragraphs: Iterable[Iterable[str]]) -> list[str]:
    """Return the lines of all paragraphs, with an empty line between them."""
    return [*("", *paragraph) for paragraph in paragraphs][1:]


def print_result(output_format: str, value: object, lines: Iterable[str]) -> None:
    """Print a result in the selected output format.

    value: the result for the JSON and YAML formats.
    lines: the result for the text, wide and name formats.
    """
    if output_format in ("json", "yaml"):
        print_document(serialize_json_or_yaml(output_format, value))
    else:
        print_lines(map(unwrapped, lines) if output_format == "name" else lines)


def serialize_json_or_yaml(output_format: str, value: object) -> str:
    """Serialize a value as JSON or YAML."""
    if output_format == "json":
        return json.dumps(value, indent=2)
    events = _list_yaml_events(json.loads(json.dumps(value)))
    try:
        return str(yaml.emit(events, Dumper=yaml.CSafeDumper)).rstrip()
    except UnicodeEncodeError:  # libyaml cannot write a lone surrogate, as in a file name that is not UTF-8
        return str(yaml.emit(events, Dumper=yaml.SafeDumper)).rstrip()


def _list_yaml_events(document: object) -> list[yaml.Event]:
    """Return the events of `yaml.safe_dump` for a JSON value, in a fraction of its time: equal events are one object."""
    representer, resolver = yaml.representer.SafeRepresenter(), yaml.resolver.Resolver()
    events: list[yaml.Event] = [yaml.StreamStartEvent(), yaml.DocumentStartEvent()]
    mapping_start, mapping_end = yaml.MappingStartEvent(None, None, True), yaml.MappingEndEvent()
    sequence_start, sequence_end = yaml.SequenceStartEvent(None, None, True), yaml.SequenceEndEvent()

    @lru_cache(maxsize=None, typed=True)
    def make_scalar_event(scalar: object) -> yaml.Event:
        node = representer.represent_data(scalar)
        may_be_plain = resolver.resolve(yaml.ScalarNode, node.value, (True, False)) == node.tag
        return yaml.ScalarEvent(None, node.tag, (may_be_plain, isinstance(scalar, str)), node.value)

    def add(value: object) -> None:
        if isinstance(value, dict):
            events.append(mapping_start)
            for key, member in value.items():
                events.append(make_scalar_event(key))
                add(member)
            events.append(mapping_end)
        elif isinstance(value, list):
            events.append(sequence_start)
            for item in value:
                add(item)
            events.append(sequence_end)
        else:
            events.append(make_scalar_event(value))

    add(document)
    return [*events, yaml.DocumentEndEvent(), yaml.StreamEndEvent()]
