"""A line-based parser for the Lists that `kubectl get -o yaml` writes, several times faster than a full YAML parser.

kubectl uses a small subset of YAML: block collections, one scalar per line, quotes without escapes, and literal
blocks. Any other object falls back to the full parser (`agent.formats.parsing.documents`), which also reports errors.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import lru_cache

from agent.formats.parsing.documents import Value, read_yaml, resolve
from agent.formats.parsing.invisible import find_invisible_in_json_key

_INDICATORS = frozenset("&*!|>%@`\"'{}[],#?:")  # cannot start a plain scalar


class _UnsupportedYamlError(Exception):
    """The text uses YAML outside the subset that kubectl writes."""


def is_kubectl_list(text: str) -> bool:
    """Return whether the text looks like a single List written by kubectl."""
    begins = text.startswith("apiVersion:") and "\nitems:\n- " in text[:1000] and "\r" not in text[:1000]
    return begins and "\n---" not in text and "\n..." not in text


_ITEM_END = re.compile(r"\n(?=[^ \n])")


def read_kubectl_list(text: str, first_line: int = 1) -> Iterator[Value]:
    """Yield each item of a Kubernetes List, and then the List itself.

    An item without a `kind` is not yielded separately. It remains in the List's `items`.
    Raises DocumentError, possibly after some items have been yielded.
    """
    start = at = text.index("\nitems:\n") + len("\nitems:\n")
    line, unnamed = first_line + text.count("\n", 0, start), list[Value]()
    while text.startswith("- ", at):
        end = found.start() if (found := _ITEM_END.search(text, at)) else len(text)
        lines = text[at:end].split("\n")
        item = _parse_list_item(lines, line)
        if isinstance(item, dict) and "kind" in item:
            yield item
        else:
            unnamed.append(item)
        line, at = line + text.count("\n", at, end) + 1, end + 1
    skipped = "\n" * text.count("\n", start - 1, at)  # preserves the line numbers
    left = read_yaml(text[: start - len("items:\n")] + skipped + text[at:], first_line).value
    yield {**left, "items": unnamed} if isinstance(left, dict) else left


def _parse_list_item(lines: list[str], first_line: int) -> Value:
    if lines[0].startswith("- {") and not any(lines[1:]) and find_invisible_in_json_key(lines[0]) is None:
        try:
            found: Value = json.loads(lines[0][2:])  # flow-style YAML that is also valid JSON
        except (ValueError, RecursionError):
            pass
        else:
            return found
    try:
        # parse a copy: the fallback needs the original lines
        value, end = _parse_mapping(["  " + lines[0][2:], *lines[1:]], 0, 2)
        if any(lines[end:]):
            raise _UnsupportedYamlError
    except _UnsupportedYamlError:
        other = read_yaml("\n".join(lines), first_line).value
        return other[0] if isinstance(other, list) and len(other) == 1 else other
    return value


def _parse_mapping(lines: list[str], line_index: int, indent: int) -> tuple[Value, int]:
    """Parse the YAML mapping that starts at `line_index`. Return the mapping and the index of the line after it."""
    found: dict[str, Value] = {}
    prefix, count = " " * indent, len(lines)
    while line_index < count:
        line = lines[line_index]
        if not line.startswith(prefix):
            break
        if line[indent : indent + 1] == " ":
            raise _UnsupportedYamlError  # a multi-line scalar
        if line.startswith("- ", indent):
            break
        key, colon, text = line[indent:].partition(": ")
        line_index += 1
        if text in _NON_SCALAR_MARKERS:
            value, line_index = _parse_block_or_empty_collection(text, lines, line_index, indent)
        elif colon:
            value = _parse_scalar(text)
        elif key.endswith(":"):
            key = key[:-1]
            value, line_index = _parse_nested_value(lines, line_index, indent)
        else:
            raise _UnsupportedYamlError
        if key in found:
            raise _UnsupportedYamlError
        found[_parse_key(key)] = value
    return found, line_index


_NON_SCALAR_MARKERS = ("|", "|-", "{}", "[]")  # values other than single-line scalars


def _parse_block_or_empty_collection(marker: str, lines: list[str], line_index: int, indent: int) -> tuple[Value, int]:
    if marker[0] == "|":
        return _parse_literal_block(lines, line_index, indent, keep_final_newline=marker == "|")
    return ({} if marker == "{}" else []), line_index


@lru_cache(10_000)
def _parse_key(text: str) -> str:
    if not text or text[0] in _INDICATORS or " " in text or text == "<<" or not (text.isascii() and text.isprintable()):
        raise _UnsupportedYamlError
    return text


def _parse_nested_value(lines: list[str], line_index: int, indent: int) -> tuple[Value, int]:
    """Parse the nested value of a key: a list at the same indentation, or a collection indented by two more spaces."""
    if line_index == len(lines):
        return None, line_index
    line = lines[line_index]
    if line.startswith("- ", indent) and line[:indent].isspace():
        return _parse_list(lines, line_index, indent)
    if line.startswith(" " * (indent + 2)) and line[indent + 2 : indent + 3] not in (" ", ""):
        if line.startswith("- ", indent + 2):
            return _parse_list(lines, line_index, indent + 2)
        return _parse_mapping(lines, line_index, indent + 2)
    if line.startswith(" " * (indent + 1)):
        raise _UnsupportedYamlError
    return None, line_index


def _parse_list(lines: list[str], line_index: int, indent: int) -> tuple[Value, int]:
    items: list[Value] = []
    while (
        line_index < len(lines)
        and lines[line_index].startswith("- ", indent)
        and not lines[line_index][:indent].strip(" ")
    ):
        text = lines[line_index][indent + 2 :]
        if text.startswith(("- ", " ", "|")):
            raise _UnsupportedYamlError
        if text[:1] not in _INDICATORS and (": " in text or text.endswith(":")):
            lines[line_index] = " " * (indent + 2) + text
            value, line_index = _parse_mapping(lines, line_index, indent + 2)
        elif text in _NON_SCALAR_MARKERS:
            value, line_index = _parse_block_or_empty_collection(text, lines, line_index + 1, indent)
        else:
            value, line_index = _parse_scalar(text), line_index + 1
        items.append(value)
    return items, line_index


def _parse_literal_block(
    lines: list[str], line_index: int, indent: int, *, keep_final_newline: bool
) -> tuple[Value, int]:
    """Parse a YAML literal block scalar.

    keep_final_newline: whether the text ends with one line break (`|`) rather than none (`|-`).
    """
    end = line_index
    while end < len(lines) and (not lines[end].strip(" ") or lines[end].startswith(" " * (indent + 1))):
        end += 1
    inside = lines[line_index:end]
    first = next((line for line in inside if line.strip(" ")), "")
    depth = len(first) - len(first.lstrip(" "))
    if (
        not first
        or first is not inside[0]
        or any(line.strip(" ") and not line.startswith(" " * depth) for line in inside)
    ):
        raise _UnsupportedYamlError
    return "\n".join(line[depth:] for line in inside).rstrip("\n") + ("\n" if keep_final_newline else ""), end


@lru_cache(50_000)  # most scalars repeat across objects
def _parse_scalar(text: str) -> Value:
    if not text:
        return None
    if not text.isprintable():
        raise _UnsupportedYamlError
    quote, inside = text[0], text[1:-1]
    if quote == "'" and len(text) > 1 and text[-1] == "'" and "'" not in inside.replace("''", ""):
        return inside.replace("''", "'")
    if quote == '"' and len(text) > 1 and text[-1] == '"' and '"' not in inside and "\\" not in inside:
        return inside
    if quote in _INDICATORS or text.startswith("- ") or text == "-" or ": " in text or " #" in text or text[-1] in ": ":
        raise _UnsupportedYamlError
    return resolve(text)
