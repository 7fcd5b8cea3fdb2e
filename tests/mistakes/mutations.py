"""Generates the mistakes that a user can make in a YAML document, one at a time."""

from __future__ import annotations

import copy
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

Path = tuple[str | int, ...]


@dataclass(frozen=True)
class Mutation:
    """A document with one change."""

    kind: str  # such as "key typo" or "quoted number"
    path: Path  # of the changed field in the original document
    written: object  # the key or value that the user has written instead; None if the field is omitted
    document: Any

    @property
    def label(self) -> str:
        return f"{'.'.join(map(str, self.path))}: {self.kind}: {self.written!r}"


def mutate(document: Any, seed: int = 0) -> Iterator[Mutation]:
    """Yield the variants of a parsed document. The seed selects the typing errors."""
    chance = random.Random(seed)
    for path, value in walk(document):
        *outer, key = path
        for kind, written in wrong_values(value, chance):
            yield Mutation(kind, path, written, _edited(document, path, path, written))
        if not isinstance(key, str):
            continue
        parent = value_at(document, tuple(outer))
        yield Mutation("omitted", path, None, _edited(document, path, None, None))
        for kind, written in misspellings(key, chance):
            if written not in parent:
                yield Mutation(f"key {kind}", path, written, _edited(document, path, (*outer, written), value))
        if outer and isinstance(outer[-1], str) and key not in value_at(document, tuple(outer[:-1])):
            yield Mutation("moved out", path, key, _edited(document, path, (*outer[:-1], key), value))
        siblings = [
            name for name, inner in parent.items() if isinstance(inner, dict) and name != key and key not in inner
        ]
        if siblings:
            yield Mutation(
                "moved in", path, key, _edited(document, path, (*outer, chance.choice(siblings), key), value)
            )


def walk(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path and value of every field and list element."""
    members = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in members:
        yield (*path, key), inner
        yield from walk(inner, (*path, key))


def value_at(document: Any, path: Path) -> Any:
    for key in path:
        document = document[key]
    return document


def misspellings(word: str, chance: random.Random) -> Iterator[tuple[str, str]]:
    """Yield the kind and the result of each way to misspell a word."""
    position = chance.randrange(max(len(word) - 1, 1))
    before, rest = word[:position], word[position:]
    typos = (before + rest[1:], before + rest[:1] + rest, before + rest[1:2] + rest[:1] + rest[2:])
    separated = "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in word[1:]).replace("-", "_")
    variants = {
        "typo": chance.choice(typos),
        "case": chance.choice([word[:1].swapcase() + word[1:], word.upper(), word.lower()]),
        "separator": word[:1] + separated,
        "plural": word.removesuffix("s") if word.endswith("s") else f"{word}s",
    }
    return ((kind, written) for kind, written in variants.items() if written and written != word)


def wrong_values(value: Any, chance: random.Random) -> Iterator[tuple[str, Any]]:
    """Yield the kind and the result of each way to write a value wrongly."""
    if isinstance(value, bool):
        yield "quoted boolean", str(value).lower()
    elif isinstance(value, int | float):
        yield "quoted number", str(value)
        yield "quantity", f"{abs(value)}{chance.choice(['m', 'Gi', 'M'])}"
        yield "negative", -abs(value) - 1
        if value >= 1000:
            yield "larger unit", value // 1000
    elif isinstance(value, str):
        yield from ((f"value {kind}", written) for kind, written in misspellings(value, chance))
    elif isinstance(value, dict):
        yield "list for an object", [value]
        yield "number for an object", 4
    elif isinstance(value, list) and value:
        yield "element for a list", value[0]


def _edited(document: Any, old: Path, new: Path | None, value: Any) -> Any:
    """Return a copy in which the field at `old` is replaced by `value` at `new`."""
    edited = copy.deepcopy(document)
    if new != old:
        del value_at(edited, old[:-1])[old[-1]]
    if new is not None:
        value_at(edited, new[:-1])[new[-1]] = value
    return edited
