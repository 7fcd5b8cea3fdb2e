"""Lists as `kubectl get -o yaml` writes them, read line by line: several times faster than YAML in general.

kubectl writes a small part of YAML: blocks, one scalar a line, quotes without escapes, and literal texts. An object with anything
else in it goes to the general reader (`agent.formats.documents`), which also names what is wrong.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from functools import lru_cache

from agent.formats.documents import Value, read_yaml, resolve
from agent.formats.invisible import invisible_in_json_key

_NO_BEGINNING = frozenset("&*!|>%@`\"'{}[],#?:")  # of a plain scalar


class _OtherYamlError(Exception):
    """A text that is not of kubectl's form."""


def is_kubectl_list(text: str) -> bool:
    """Whether a text looks like one List that kubectl wrote."""
    begins = text.startswith("apiVersion:") and "\nitems:\n- " in text[:1000] and "\r" not in text[:1000]
    return begins and "\n---" not in text and "\n..." not in text


_OBJECT_ENDS = re.compile(r"\n(?=[^ \n])")


def read_kubectl_list(text: str, first_line: int = 1) -> Iterator[Value]:
    """The objects of a List, and what is left of it. Raises DocumentError, perhaps after the first objects."""
    start = at = text.index("\nitems:\n") + len("\nitems:\n")
    line, unnamed = first_line + text.count("\n", 0, start), list[Value]()
    while text.startswith("- ", at):
        end = found.start() if (found := _OBJECT_ENDS.search(text, at)) else len(text)
        lines = text[at:end].split("\n")
        item = _item(lines, line)
        if isinstance(item, dict) and "kind" in item:
            yield item
        else:
            unnamed.append(item)
        line, at = line + text.count("\n", at, end) + 1, end + 1
    skipped = "\n" * text.count("\n", start - 1, at)  # keeps the line numbers
    left = read_yaml(text[: start - len("items:\n")] + skipped + text[at:], first_line).value
    yield {**left, "items": unnamed} if isinstance(left, dict) else left


def _item(lines: list[str], first_line: int) -> Value:
    if lines[0].startswith("- {") and not any(lines[1:]) and invisible_in_json_key(lines[0]) is None:
        try:
            found: Value = json.loads(lines[0][2:])  # JSON is YAML too
        except (ValueError, RecursionError):
            pass
        else:
            return found
    try:
        value, end = _block(["  " + lines[0][2:], *lines[1:]], 0, 2)  # the lines stay as they are, for the other reader
        if any(lines[end:]):
            raise _OtherYamlError
    except _OtherYamlError:
        other = read_yaml("\n".join(lines), first_line).value
        return other[0] if isinstance(other, list) and len(other) == 1 else other
    return value


def _block(lines: list[str], at: int, indent: int) -> tuple[Value, int]:
    """The mapping that begins in a line, and the line after it."""
    found: dict[str, Value] = {}
    prefix, count = " " * indent, len(lines)
    while at < count:
        line = lines[at]
        if not line.startswith(prefix):
            break
        if line[indent : indent + 1] == " ":
            raise _OtherYamlError  # a scalar of several lines
        if line.startswith("- ", indent):
            break
        key, colon, text = line[indent:].partition(": ")
        at += 1
        if text in _OPEN:
            value, at = _open(text, lines, at, indent)
        elif colon:
            value = _scalar(text)
        elif key.endswith(":"):
            key = key[:-1]
            value, at = _below(lines, at, indent)
        else:
            raise _OtherYamlError
        if key in found:
            raise _OtherYamlError
        found[_key(key)] = value
    return found, at


_OPEN = ("|", "|-", "{}", "[]")  # values that are no scalar of one line


def _open(text: str, lines: list[str], at: int, indent: int) -> tuple[Value, int]:
    if text[0] == "|":
        return _literal(lines, at, indent, clip=text == "|")
    return ({} if text == "{}" else []), at


@lru_cache(10_000)
def _key(text: str) -> str:
    if (
        not text
        or text[0] in _NO_BEGINNING
        or " " in text
        or text == "<<"
        or not (text.isascii() and text.isprintable())
    ):
        raise _OtherYamlError
    return text


def _below(lines: list[str], at: int, indent: int) -> tuple[Value, int]:
    """What belongs to a key: a list at the same depth, or a mapping two deeper."""
    if at == len(lines):
        return None, at
    line = lines[at]
    if line.startswith("- ", indent) and line[:indent].isspace():
        return _list(lines, at, indent)
    if line.startswith(" " * (indent + 2)) and line[indent + 2 : indent + 3] not in (" ", ""):
        if line.startswith("- ", indent + 2):
            return _list(lines, at, indent + 2)
        return _block(lines, at, indent + 2)
    if line.startswith(" " * (indent + 1)):
        raise _OtherYamlError
    return None, at


def _list(lines: list[str], at: int, indent: int) -> tuple[Value, int]:
    items: list[Value] = []
    while at < len(lines) and lines[at].startswith("- ", indent) and not lines[at][:indent].strip(" "):
        text = lines[at][indent + 2 :]
        if text.startswith(("- ", " ", "|")):
            raise _OtherYamlError
        if text[:1] not in _NO_BEGINNING and (": " in text or text.endswith(":")):
            lines[at] = " " * (indent + 2) + text
            value, at = _block(lines, at, indent + 2)
        elif text in _OPEN:
            value, at = _open(text, lines, at + 1, indent)
        else:
            value, at = _scalar(text), at + 1
        items.append(value)
    return items, at


def _literal(lines: list[str], at: int, indent: int, *, clip: bool) -> tuple[Value, int]:
    """A text of several lines. clip: it ends with one line break."""
    end = at
    while end < len(lines) and (not lines[end].strip(" ") or lines[end].startswith(" " * (indent + 1))):
        end += 1
    inside = lines[at:end]
    first = next((line for line in inside if line.strip(" ")), "")
    depth = len(first) - len(first.lstrip(" "))
    if (
        not first
        or first is not inside[0]
        or any(line.strip(" ") and not line.startswith(" " * depth) for line in inside)
    ):
        raise _OtherYamlError
    return "\n".join(line[depth:] for line in inside).rstrip("\n") + ("\n" if clip else ""), end


@lru_cache(50_000)  # most are the same in many objects
def _scalar(text: str) -> Value:
    if not text:
        return None
    if not text.isprintable():
        raise _OtherYamlError
    quote, inside = text[0], text[1:-1]
    if quote == "'" and len(text) > 1 and text[-1] == "'" and "'" not in inside.replace("''", ""):
        return inside.replace("''", "'")
    if quote == '"' and len(text) > 1 and text[-1] == '"' and '"' not in inside and "\\" not in inside:
        return inside
    if (
        quote in _NO_BEGINNING
        or text.startswith("- ")
        or text == "-"
        or ": " in text
        or " #" in text
        or text[-1] in ": "
    ):
        raise _OtherYamlError
    return resolve(text)
