"""Gets the most out of the few examples that a property test has without `--exhaustive`."""

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
from hypothesis import given, is_hypothesis_test, settings
from hypothesis import strategies as st
from hypothesis.internal import charmap
from hypothesis.internal.conjecture import providers
from hypothesis.internal.conjecture.engine import ConjectureRunner
from hypothesis.internal.entropy import deterministic_PRNG
from hypothesis.internal.intervalsets import IntervalSet

Property = Callable[[Any], None]
ENCODABLE = {"ascii": ((0, 0x7F),), "utf-8": ((0, 0xD7FF), (0xE000, 0x10FFFF))}  # ranges of code points


def is_property(item: pytest.Item) -> bool:
    """Return whether a test draws its examples with Hypothesis. One that only calls such a function needs the mark."""
    return bool(item.get_closest_marker("hypothesis")) or is_hypothesis_test(getattr(item, "obj", None))


def register_generator() -> None:
    """Let Hypothesis create its random generator. After `gc.freeze`, it would find no reference to it, and warn."""
    with deterministic_PRNG():
        pass


def skip_preparations(patch: pytest.MonkeyPatch) -> None:
    """Save the seconds that Hypothesis spends in a new clone before its first example. It has no setting for this.

    It would search all imported modules for constants to use as examples, and try to encode every code point.
    """
    no_constants, search_codec = providers.Constants(), charmap.intervals_from_codec

    def look_up_codec(name: str) -> tuple[IntervalSet, IntervalSet]:
        return (IntervalSet(ENCODABLE[name]), IntervalSet([])) if name in ENCODABLE else search_codec(name)

    patch.setattr(providers, "_get_local_constants", lambda: no_constants)
    patch.setattr(charmap, "intervals_from_codec", look_up_codec)


def draw_independently(patch: pytest.MonkeyPatch) -> None:
    """Keep Hypothesis from following each example with up to six near copies. It has no setting for this.

    With the copies, 60 examples of a pod or a machine are fewer than 20 different ones.
    """
    patch.setattr(ConjectureRunner, "generate_mutations_from", lambda runner, data: None)


def given_shared(strategy: st.SearchStrategy[Any]) -> Callable[[Property], Callable[[], None]]:
    """Return a decorator like `given(strategy)`, whose tests share one set of seeded examples. They must not change them.

    Use it if drawing an example costs more than checking it. With `--exhaustive`, each test draws its own examples,
    and a failing one is shrunk.
    """
    if not settings().derandomize:
        return given(strategy)

    @cache
    def draw_examples() -> list[Any]:
        examples = []

        @settings(max_examples=2 * settings().max_examples)
        @given(strategy)
        def collect(example: Any) -> None:
            examples.append(example)

        collect()
        return examples

    def decorate(check: Property) -> Callable[[], None]:
        @pytest.mark.hypothesis
        def test() -> None:
            for example in draw_examples():
                check(example)

        return test

    return decorate
