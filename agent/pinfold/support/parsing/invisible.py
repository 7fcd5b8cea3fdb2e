"""Finds invisible characters in the keys and indentation of YAML and JSON.

Text pasted from a web page or chat often contains such characters, and YAML treats them as letters. For example, a
no-break space before `limits:` creates a different key at a different depth, without a parser error. They are allowed
in values, comments and block scalars.
"""

import re
import unicodedata

# The space separators (Zs) other than U+0020, the braille blank, and Unicode's Default_Ignorable_Code_Point.
_INVISIBLE_CLASS = (
    r"[\u00a0\u00ad\u034f\u061c\u115f\u1160\u1680\u17b4\u17b5\u180b-\u180f\u2000-\u200f\u202a-\u202f\u205f-\u206f\u2800"
    r"\u3000\u3164\ufe00-\ufe0f\ufeff\uffa0\U0001d173-\U0001d17a\U000e0000-\U000e0fff]"
)
_INVISIBLE = re.compile(f"({_INVISIBLE_CLASS})")
_INDENTATION = re.compile(rf"[ \t]*({_INVISIBLE_CLASS})")
_SEPARATOR = re.compile(rf"[ \t]*(?:-|[\w./-]+:)?({_INVISIBLE_CLASS})")
_BEFORE_VALUE = re.compile(rf"""[ \t]*(?:- *)?(?:[\w./"'-]+: *)?({_INVISIBLE_CLASS})""")
_REST_OF_STRING = re.compile(rf'({_INVISIBLE_CLASS})(?:[^"\\\n]|\\.)*+"?(\s*:)?')


def find_invisible_character(text: str) -> str:
    """Return the first invisible character in the text, or "" if there is none."""
    return "" if text.isascii() else _get_matched_character(_INVISIBLE.search(text))


def find_invisible_in_indentation(line: str, *, check_separator: bool = False) -> str:
    """Return the invisible character in a line's indentation, or "" if there is none.

    check_separator: whether to also check the space after the line's first `-` or `key:`.
    """
    return _get_matched_character((_SEPARATOR if check_separator else _INDENTATION).match(line))


def find_invisible_before_value(line: str) -> str:
    """Return the first invisible character that precedes the value in a YAML line, or "" if there is none."""
    return _get_matched_character(_BEFORE_VALUE.match(line))


def find_invisible_in_json_key(text: str) -> int | None:
    """Return the position of the first invisible character in a key of a JSON text."""
    matches = () if text.isascii() else _REST_OF_STRING.finditer(text)
    return next((each.start() for each in matches if each[2]), None)


def format_code_point(character: str) -> str:
    """Format a character's code point and name: "U+00A0 (no-break space)"."""
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'unassigned').lower()})"


def _get_matched_character(match: re.Match[str] | None) -> str:
    return "" if match is None else match[1]
