"""Generates the mistakes that a user can make in a word or in a YAML document, one at a time."""

from __future__ import annotations

import copy
import random
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

_SEPARATORS = {"-": "_", "_": "-", ".": "_", "/": ".", ",": " ", "=": ":"}


@dataclass(frozen=True)
class Mistake:
    """A document with one change.

    place: the dotted path of the correct key or value. `[]` stands for any list index.
    words: what was written instead. A message names the input if it has one of them.
    """

    kind: str
    place: str
    words: tuple[str, ...]
    document: Any

    def __str__(self):
        return f"{self.place}: {self.kind}: {self.words[0]}"


def misspell(word: str, rng: random.Random) -> Iterator[tuple[str, str]]:
    """Yield the kind and the result of each change to a word. A change never turns a number into another number."""
    letters = [index for index, character in enumerate(word) if character.isalpha()]
    changed = []
    if letters:
        index = rng.choice(letters)
        changed.append(("missing letter", word[:index] + word[index + 1 :]))
        changed.append(("doubled letter", word[:index] + word[index] + word[index:]))
        index = rng.choice(letters)
        changed.append(("letter case", word[:index] + word[index].swapcase() + word[index + 1 :]))
        changed.append(("separator", re.sub("(?<=[a-z])[A-Z](?=[a-z])", lambda found: f"_{found[0].lower()}", word)))
    else:
        changed.append(("letter for a digit", f"{word[:-1]}O"))
    for separator, other in _SEPARATORS.items():
        head, found, tail = word.rpartition(separator)
        if found and head.strip("-"):
            changed.append(("separator", head + other + tail))
    yield from ((kind, result) for kind, result in changed if result and result != word)


def change_value(value: Any, rng: random.Random) -> Iterator[tuple[str, Any]]:
    """Yield the kind and the result of each change to a scalar."""
    if isinstance(value, bool):
        yield "quoted", str(value).lower()
        yield "missing letter", str(value).lower()[:-1]
    elif isinstance(value, int | float):
        yield "quoted", str(value)
        yield "quantity for a number", f"{value}Gi"
        yield from misspell(str(value), rng)
    elif isinstance(value, str) and value:
        yield from misspell(value, rng)
        if value.isdecimal():
            yield "unquoted", int(value)
            yield "quantity for a number", f"{value}Gi"
        if re.fullmatch(r"[0-9]+[KMG]i", value):
            yield "missing unit", value[:-2]
            yield "letter case", value[:-1].lower()
        if value.startswith("/"):
            yield "missing file", f"{value}.missing"


def make_mistakes(document: Any, seed: str) -> Iterator[Mistake]:
    """Yield the document with each of its keys misspelt or on the wrong level, and with each of its values changed."""
    for path in _list_paths(document):
        *parents, key = path
        place = ".".join("[]" if isinstance(step, int) else step for step in path).replace(".[]", "[]")
        rng = random.Random(f"{seed} {place}")  # a new key does not change the mistakes in the others
        value = _get(document, path)
        name = next(step for step in reversed(path) if isinstance(step, str))
        for kind, other in change_value(value, rng):
            yield Mistake(kind, place, (str(other), name), _edit(document, path, path, other))
        if isinstance(key, int):
            continue
        for kind, other in misspell(key, rng):
            yield Mistake(f"{kind} in the key", place, (other,), _edit(document, path, (*parents, other), value))
        outer = parents[:-2] if parents and isinstance(parents[-1], int) else parents[:-1]
        siblings = [
            other for other, inner in _get(document, parents).items() if other != key and isinstance(inner, dict)
        ]
        for target in (*([outer] if parents else []), *([*parents, sibling] for sibling in siblings[:1])):
            if key not in _get(document, target):
                yield Mistake("wrong level", place, (key,), _edit(document, path, (*target, key), value))


def _list_paths(value, path=()):
    members = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in members:
        yield (*path, key)
        yield from _list_paths(inner, (*path, key))


def _get(document, path):
    for step in path:
        document = document[step]
    return document


def _edit(document, old_path, new_path, value):
    document = copy.deepcopy(document)
    if old_path != new_path:
        del _get(document, old_path[:-1])[old_path[-1]]
    _get(document, new_path[:-1])[new_path[-1]] = value
    return document
