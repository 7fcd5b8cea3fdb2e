"""Gets the most out of the few examples that a property test has without `--exhaustive`."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.internal.conjecture.engine import ConjectureRunner

Property = Callable[[Any], None]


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
        def test() -> None:
            for example in draw_examples():
                check(example)

        return test

    return decorate
