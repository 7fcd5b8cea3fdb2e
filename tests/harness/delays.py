"""Seeded delays in the fake servers, which provoke races. They are off unless PINFOLD_TEST_DELAY_SEED is set."""

import os
import random
import threading
import time

SEED_VARIABLE = "PINFOLD_TEST_DELAY_SEED"
SHORT_SECONDS = (0.001, 0.02)  # lets another thread run
LONG_SECONDS = (0.05, 0.15)  # longer than the polls of the tests
LONG_SHARE = 0.3
BUDGET_SECONDS = 10.0  # for each test, so that one with thousands of events ends before its timeout


class Delays:
    """The delays of one test. The same seed and test give the same sequence."""

    def __init__(self, seed: str, test: str) -> None:
        self._random = random.Random(f"{seed}/{test}")
        self._remaining_seconds = BUDGET_SECONDS
        self._lock = threading.Lock()

    def draw_seconds(self) -> float:
        """Return the next delay, which is 0 once the budget is spent."""
        with self._lock:
            bounds = LONG_SECONDS if self._random.random() < LONG_SHARE else SHORT_SECONDS
            seconds = min(self._random.uniform(*bounds), self._remaining_seconds)
            self._remaining_seconds -= seconds
        return seconds


_current: Delays | None = None


def selected_seed() -> str:
    """Return the seed, or "" if delays are off."""
    return os.environ.get(SEED_VARIABLE, "")


def restart(test: str) -> None:
    """Start the sequence of a test, so that its delays do not depend on the tests before it."""
    global _current  # noqa: PLW0603 - servers outlive a test, and their threads have no access to fixtures
    seed = selected_seed()
    _current = Delays(seed, test) if seed else None


def delay() -> None:
    """Sleep if delays are on. A fake server calls this before each response and event."""
    delays = _current
    if delays is not None:
        time.sleep(delays.draw_seconds())
