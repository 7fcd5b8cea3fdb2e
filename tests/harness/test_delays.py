"""The delays that provoke races."""

import pytest

from tests.harness.delays import BUDGET_SECONDS, Delays


def draw(seed, test, count):
    delays = Delays(seed, test)
    return [delays.draw_seconds() for _ in range(count)]


def test_delays_depend_only_on_the_seed_and_the_test():
    assert draw("1", "a", 5) == draw("1", "a", 5)
    assert draw("2", "a", 5) != draw("1", "a", 5) != draw("1", "b", 5)


def test_delays_of_one_test_are_bounded():
    assert sum(draw("1", "a", 10_000)) == pytest.approx(BUDGET_SECONDS)
