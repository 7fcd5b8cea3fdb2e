"""The syntax of systemd's unit files and environment files. What the settings mean is up to the callers.

Sources: systemd.syntax(7), and `EnvironmentFile=` in systemd.exec(5).
"""

import re
import shlex
from collections.abc import Iterable
from typing import NamedTuple

_LINE_END = re.compile(r"\r\n|[\r\n]")
_QUOTED = re.compile(r"""[ \t]*(?:'(?P<single>[^']*)'?|"(?P<double>[^"\\]*(?:\\.[^"\\]*)*)"?)""", re.DOTALL)
# A value begins with any number of quoted parts. After an unquoted character, quotes are ordinary characters.
_VARIABLE = re.compile(
    rf"^[ \t]*(?P<name>\w+)[ \t]*=(?P<quoted>(?:{_QUOTED.pattern})*)[ \t]*(?P<rest>[^\\\n]*(?:\\.[^\\\n]*)*)",
    re.MULTILINE | re.DOTALL,
)


class Assignment(NamedTuple):
    """One `key=value` line of a unit file."""

    section: str
    key: str
    value: str


def decode_lines(text: str) -> list[Assignment]:
    """Return all assignments in a unit file. As in systemd, invalid lines are ignored."""
    found, section, continued = [], "", ""
    for part in (*_LINE_END.split(text.removeprefix("\ufeff")), ""):
        if part.lstrip().startswith(("#", ";")):
            continue
        if (len(part) - len(part.rstrip("\\"))) % 2:
            continued += f"{part[:-1]} "
            continue
        line, continued = (continued + part).strip(), ""
        key, equals, value = (each.strip() for each in line.partition("="))
        if line.startswith("[") and line.endswith("]"):
            section = line[1:-1]
        elif equals and key:
            found.append(Assignment(section, key, value))
    return found


def split_words(value: str) -> list[str]:
    """Split a command line or a list. Of the C escapes, only that of a space is decoded, which k0s writes."""
    try:
        words = shlex.split(value.replace(r"\x20", r"\\x20"))
    except ValueError:  # an unbalanced quote, which systemd rejects too
        return []
    return [re.sub(r"\\+x20", " ", word) for word in words]


def decode_environment(values: Iterable[str]) -> dict[str, str]:
    """Return the variables of a unit's `Environment=` lines."""
    words = (word.partition("=") for value in values for word in split_words(value))
    return {name: value for name, equals, value in words if equals}


def decode_environment_file(text: str) -> dict[str, str]:
    """Return the variables of an `EnvironmentFile=`. A quote, or a backslash at the end of a line, continues a value."""
    variables = {}
    for found in _VARIABLE.finditer(_LINE_END.sub("\n", text)):
        value = ""
        for part in _QUOTED.finditer(found["quoted"]):
            value += part["single"] or re.sub(r'\\(?:\n|(["\\`$]))', r"\1", part["double"] or "")
        variables[found["name"]] = value + re.sub(r"\\(?:\n|(.))", r"\1", found["rest"]).rstrip(" \t")
    return variables
