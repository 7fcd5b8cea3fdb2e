"""Runs the event loop of all local servers in a background thread, without periodic wakeups."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self

from pinfold.support.servers.connections import ConnectionBudget

# For `sys.setswitchinterval`. Scrapes and pages use the CPU for milliseconds. With Python's default, each system call of an
# urgent thread, such as one that pins a container, could meanwhile wait 5 ms for the interpreter.
SWITCH_SECONDS = 0.0002


class ServingLoop:
    """An event loop that runs in its own thread, for synchronous callers. Use as a context manager.

    budget: limits the connections of every server on this loop.
    """

    def __init__(self, budget: ConnectionBudget | None = None) -> None:
        self.budget = budget or ConnectionBudget()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="serving", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.run_until_complete(self._loop.shutdown_default_executor())
        self._loop.close()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result, re-raising its exception."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule `function` on the loop without waiting for it."""
        self._loop.call_soon_threadsafe(function)
