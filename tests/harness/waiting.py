"""The one way in which tests wait. Standard library only: scripts inside test machines import it too."""

import time
from collections.abc import Callable

TIMEOUT_SECONDS = 30.0  # an upper bound for a busy machine; a passing test never waits this long


def wait_until[T](
    condition: Callable[[], T],
    describe: Callable[[], object] | str = "",
    *,
    timeout: float = TIMEOUT_SECONDS,
    interval: float = 0.01,
) -> T:
    """Poll `condition` and return its first true result. Raises AssertionError after `timeout` seconds.

    describe: text for the failure, or a function that returns it.
    """
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {timeout:g} s: {describe() if callable(describe) else describe}")
        time.sleep(interval)
    return result


def wait_for_value(
    read: Callable[[], object], expected: object, *, timeout: float = TIMEOUT_SECONDS, interval: float = 0.01
) -> None:
    """Poll `read` until it returns `expected`. The failure shows both values."""
    wait_until(lambda: read() == expected, lambda: f"{read()!r} != {expected!r}", timeout=timeout, interval=interval)
