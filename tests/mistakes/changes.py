"""Generates the mistakes that a user can make in a word, a YAML document or a command line, one at a time."""

import copy
import os
import random
import re
import string
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

SEED = os.environ.get("PINFOLD_MISTAKES_SEED", "")
_SEPARATORS = {"-": ("_", ".", ""), "_": ("-",), ".": ("_", "-", "/"), "/": (".", "-", "_"), ",": (" ",), "=": (":",)}
_PREFIXES = ("pinfold", "pinfold.dev", "pinfold.io", "kai.scheduler", "kai.io", "scheduler.kai", "runai")
_OTHER_MAP = {"labels": "annotations", "annotations": "labels"}


@dataclass(frozen=True)
class Mistake:
    """An input with one change.

    kind: such as "key typo", "value quoted" or "wrong level".
    place: the dotted path of the correct key or value. `[]` stands for any list index.
    words: first what was written instead. A message names the input if it has one of them.
    build: returns the changed input. Most mistakes are not in the sample, so this happens on demand.
    """

    kind: str
    place: str
    words: tuple[str, ...]
    build: Callable[[], Any]

    @cached_property
    def document(self) -> Any:
        return self.build()

    def __str__(self):
        return f"{self.place}: {self.kind}: {self.words[0]}"


def seeded(subject: str) -> random.Random:
    """Return a generator for one subject, so that a new input does not change the mistakes in the others."""
    return random.Random(f"{SEED} {subject}")


def misspell(word: str, rng: random.Random) -> Iterator[tuple[str, str]]:
    """Yield the kind and the result of each change to a word. A change never turns a number into another number."""
    changes = {}
    letters = [index for index, character in enumerate(word) if character.isalpha()]
    if letters:
        changes["typo"] = [_mistype(word, rng.choice(letters), how, rng) for how in range(5)]
        index = rng.choice(letters)
        one_swapped = word[:index] + word[index].swapcase() + word[index + 1 :]
        changes["case"] = [one_swapped, word[0].swapcase() + word[1:], word.upper(), word.lower(), word.title()]
        changes["plural"] = [word.removesuffix("s") if word.endswith("s") else f"{word}s"]
    else:
        changes["typo"] = [f"{word[:-1]}O"]
    changes["separator"] = _change_separators(word)
    seen = {"", word}
    for kind, results in changes.items():
        for result in results:
            if result not in seen:
                seen.add(result)
                yield kind, result


def _mistype(word: str, index: int, how: int, rng: random.Random) -> str:
    """Omit, double, replace or add a letter, or swap it with the next one."""
    before, letter, after = word[:index], word[index], word[index + 1 :]
    other = rng.choice(string.ascii_lowercase)
    endings = (after, letter * 2 + after, other + after, letter + other + after, after[:1] + letter + after[1:])
    return before + endings[how]


def _change_separators(word: str) -> list[str]:
    name = word.lstrip("-/")
    start = word.removesuffix(name) if name else word
    results = [
        re.sub("(?<=[a-z])[A-Z](?=[a-z])", lambda match: f"_{match[0].lower()}", name),
        re.sub("-([a-z])", lambda match: match[1].upper(), name),
    ]
    for separator, others in _SEPARATORS.items():
        head, found, tail = name.rpartition(separator)
        if found and not (head[-1:].isdecimal() and tail[:1].isdecimal() and separator == "-"):
            results += [head + other + tail for other in others]
        elif found:  # a range, which is another number without its separator
            results.append(f"{head}_{tail}")
    return [start + result for result in results]


def misspell_label(key: str, rng: random.Random) -> Iterator[tuple[str, str]]:
    """Like `misspell`, and with the prefixes that a user may expect for the key of a label or an annotation."""
    yield from misspell(key, rng)
    name = key.rpartition("/")[2]
    if "." not in name:
        yield from (("prefix", f"{prefix}/{name}") for prefix in _PREFIXES if f"{prefix}/{name}" != key)


def change_value(value: Any, rng: random.Random) -> Iterator[tuple[str, Any]]:
    """Yield the kind and the result of each change to a value."""
    if isinstance(value, bool):
        yield "quoted", str(value).lower()
        yield "typo", str(value).lower()[:-1]
    elif isinstance(value, int | float):
        yield "quoted", str(value)
        yield from (("quantity", f"{abs(value)}{suffix}") for suffix in ("Gi", "M", "m"))
        yield "negative", -abs(value) - 1
        yield from misspell(str(value), rng)
        if value >= 1000:
            yield "unit", value // 1000
    elif isinstance(value, str) and value:
        yield from misspell(value, rng)
        if value.isdecimal():
            yield "unquoted", int(value)
            yield "quantity", f"{value}Gi"
        if re.fullmatch(r"[0-9]+[KMG]i", value):
            yield "unit", value[:-2]
            yield "unit", value[:-1].lower()
        if value.startswith("/") or value.endswith(".yaml"):
            yield "missing file", f"{value}.missing"
        elif re.fullmatch(r"[A-Za-z][-\w]*", value):
            yield "unknown name", "nonexistent"
    elif isinstance(value, dict):
        yield "type", [value]
        yield "type", 4
    elif isinstance(value, list) and value:
        yield "type", value[0]


def make_mistakes(document: Any, *, omissions: bool = False) -> Iterator[Mistake]:
    """Yield the document with each of its keys misspelt or on the wrong level, and with each of its values changed.

    omissions: also leave out each key. Where every key has a default, that is no mistake.
    """
    for path, value in _walk(document):
        *parents, key = path
        place = ".".join("[]" if isinstance(step, int) else step for step in path).replace(".[]", "[]")
        rng = seeded(place)
        name = next(step for step in reversed(path) if isinstance(step, str))
        edit = partial(partial, _edit, document, path)
        for kind, other in change_value(value, rng):
            written = type(other).__name__ if kind == "type" else str(other)
            yield Mistake(f"value {kind}", place, (written, name, *_list_new_parts(value, other)), edit(path, other))
        if isinstance(key, int):
            continue
        is_label = len(parents) > 1 and parents[-2] == "metadata" and parents[-1] in _OTHER_MAP
        for kind, other in (misspell_label if is_label else misspell)(key, rng):
            if other not in _get(document, parents):
                yield Mistake(f"key {kind}", place, (other,), edit((*parents, other), value))
        if is_label:
            target = (*parents[:-1], _OTHER_MAP[parents[-1]], key)
            yield Mistake("label for annotation", place, (key,), edit(target, value))
        for direction, target in _list_other_levels(document, path, rng):
            written = f"{target[-1]}.{key}" if direction == "in" else key
            yield Mistake(f"level {direction}", place, (written, key), edit((*target, key), value))
        if omissions:
            yield Mistake("omitted", place, (key,), edit(None, None))


def _list_other_levels(document, path, rng):
    """Yield the mappings that a key lands in with too little or too much indentation."""
    *parents, key = path
    outer = parents[:-2] if parents and isinstance(parents[-1], int) else parents[:-1]
    if parents and key not in _get(document, outer):
        yield "out", outer
    members = _get(document, parents).items()
    siblings = [name for name, inner in members if name != key and isinstance(inner, dict) and key not in inner]
    if siblings:
        yield "in", [*parents, rng.choice(siblings)]


def make_command_mistakes(arguments: list[str]) -> Iterator[Mistake]:
    """Yield the command line with each of its words changed, up to a `--`."""
    line = " ".join(arguments)
    own = arguments[: arguments.index("--")] if "--" in arguments else arguments
    for index, word in enumerate(own):
        if word == "-":
            continue
        is_option = word.startswith("-")
        rng = seeded(word)
        changes = list(misspell(word, rng) if is_option else change_value(word, rng))
        if word.startswith("--"):
            changes.append(("with one dash", word[1:]))
        elif re.fullmatch(r"(.*=)?[0-9]+", word):
            changes += [("quantity", f"{word}Gi"), ("unknown name", f"{word}999")]
        option = own[index - 1 : index] if index and own[index - 1].startswith("-") and not is_option else []
        for kind, other in changes:
            if kind == "unquoted":
                continue
            parts = _list_new_parts(word, other)
            containers = [part.partition(".")[0] for part in parts if "=" in word]
            changed = [*arguments[:index], other, *arguments[index + 1 :]]
            label = f"{'option' if is_option else 'value'} {kind}"
            if kind == "unknown name" and option:  # each option has its own check, so each gets a share of the sample
                label += f" for {option[0]}"
            yield Mistake(label, f"{line}: {word}", (other, *parts, *containers, *option), changed.copy)


def make_file_mistakes(path: str) -> Iterator[Mistake]:
    """Yield other paths for a file such as config.d/a.yaml, which is found by its directory and its extension."""
    directory, _, name = path.partition("/")
    stem, _, extension = name.rpartition(".")
    rng = seeded(path)
    paths = [("extension", f"{directory}/{stem}{end}") for end in ("", ".yml", ".txt", ".conf", ",yaml", ".yaml ")]
    paths += [(f"extension {kind}", f"{directory}/{stem}.{other}") for kind, other in misspell(extension, rng)]
    paths += [(f"directory {kind}", f"{other}/{name}") for kind, other in misspell(directory, rng)]
    paths += [("level", f"{other}{name}") for other in ("", "conf.d/", "config/", f"{directory}/more/")]
    for kind, other in paths:
        yield Mistake(kind, path, (other,), partial(str, other))


def _list_new_parts(value, changed):
    """Return the changed elements of a text such as "a,b=c", which a message may quote alone."""
    if not (isinstance(value, str) and isinstance(changed, str)):
        return []
    return [part for part in re.split(r"[=,]", changed) if part and part not in re.split(r"[=,]", value)]


def _walk(value, path=()):
    members = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for key, inner in members:
        yield (*path, key), inner
        yield from _walk(inner, (*path, key))


def _get(document, path):
    for step in path:
        document = document[step]
    return document


def _edit(document, old_path, new_path, value):
    """Return a copy in which the field at `old_path` is replaced by `value` at `new_path`, if that is not None."""
    document = copy.deepcopy(document)
    if old_path != new_path:
        del _get(document, old_path[:-1])[old_path[-1]]
    if new_path is not None:
        parent = document
        for step in new_path[:-1]:
            parent = parent.setdefault(step, {}) if isinstance(parent, dict) else parent[step]
        parent[new_path[-1]] = value
    return document
