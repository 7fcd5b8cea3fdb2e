"""Background threads that are restarted or retried after a failure, with exponential backoff."""

import logging
import random
import threading
import time
from collections.abc import Callable
from math import inf

STOP_SECONDS = 2.0
FIRST_WAIT_SECONDS = 0.5
LONGEST_WAIT_SECONDS = 60.0
STEADY_SECONDS = 1.0  # a server that has responded for this long counts as healthy
_EAGER_PAUSE_SECONDS = 0.2  # the minimum backoff, which `run_now` does not shorten
RECOVERY_SECONDS = 10.0  # a restarted worker that has run for this long counts as healthy

_log = logging.getLogger("pinfold")


class Worker(threading.Thread):
    """A background thread that is restarted if it crashes, and can be stopped while it is blocked.

    A crash is logged and listed by `failing_workers` until the worker has recovered.

    work: the thread's body; it returns once `stopping` is set, and is called again with backoff if it raises.
    wake: interrupts a blocking call in `work`; may be called more than once.
    """

    def __init__(self, name: str, work: Callable[[], None], wake: Callable[[], None] = lambda: None) -> None:
        super().__init__(name=name, daemon=True)
        self.stopping = threading.Event()
        self._work = work
        self._wake = wake
        self._crash = ("", -inf)  # the last error, and when the worker counts as healthy again

    @property
    def crash_error(self) -> str:
        """The error message of the last crash; empty if the worker has recovered."""
        error, until = self._crash
        return error if time.monotonic() < until else ""

    def run(self) -> None:
        crashes = 0
        while True:
            try:
                self._work()
            except Exception as error:  # noqa: BLE001 - any bug; it is logged and fails a health check
                crashes = crashes + 1 if self.crash_error else 0
                wait = backoff_seconds(crashes)
                self.record_crash(error, wait)
                if not self.stopping.wait(wait):
                    continue
            return

    def record_crash(self, error: Exception, retry_seconds: float) -> None:
        """Log an unexpected error and mark the worker as failing.

        If the `work` function catches an error and retries on its own, it should call this method.
        """
        text = f"{type(error).__name__}: {error}"
        self._crash = text, time.monotonic() + retry_seconds + RECOVERY_SECONDS
        facts = {"worker": self.name, "error": text, "retry_seconds": f"{retry_seconds:.1f}"}
        hint = "the thread restarts automatically; please report this bug with the log"
        _log.error("worker crashed", exc_info=error, extra={"facts": facts | {"hint": hint}})

    def stop(self, timeout_seconds: float | None = None) -> None:
        """Stop the thread and wait for it. If it is still blocked after the timeout, it runs until the process exits."""
        self.stopping.set()
        end = time.monotonic() + (STOP_SECONDS if timeout_seconds is None else timeout_seconds)
        while self.is_alive() and time.monotonic() < end:
            self._wake()
            self.join(0.05)


def failing_workers() -> list[str]:
    """Return a description of each worker in this process that has crashed and not yet recovered."""
    workers = (each for each in threading.enumerate() if isinstance(each, Worker))
    return [f"{each.name} crashed: {problem}" for each in workers if (problem := each.crash_error)]


class RetryLoop:
    """A loop that calls `work` repeatedly in a background thread, with backoff after errors.

    work: returns the seconds until its next call.
    on_error: called with every error.
    eager: let `run_now` interrupt a backoff. Use this only for node-local servers, where there is no thundering herd.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], float],
        on_error: Callable[[Exception], None],
        wake: Callable[[], None],
        rng: random.Random | None = None,
        max_backoff_seconds: float = LONGEST_WAIT_SECONDS,
        *,
        eager: bool = False,
    ) -> None:
        self._max_backoff_seconds = max_backoff_seconds
        self._eager = eager
        self._work = work
        self._on_error = on_error
        self._rng = rng or random.Random()
        self._healthy_since = inf  # in this call of `work`
        self._last_reset = -inf
        self._wake = wake
        self._due = threading.Event()
        self.worker = Worker(name, self._run, self._interrupt)

    def record_response(self) -> None:
        """Record a successful response from the server, so that the backoff can be reset."""
        self._healthy_since = min(self._healthy_since, time.monotonic())

    def run_now(self) -> None:
        """Start the loop's next iteration immediately. A backoff after an error is cut short only if `eager` is set."""
        self._due.set()

    def _interrupt(self) -> None:
        self._due.set()
        self._wake()

    def _run(self) -> None:
        failures = 0
        stopping = self.worker.stopping
        while not stopping.is_set():
            self._healthy_since, pause = inf, 0.0
            try:
                wait, failures = self._work(), 0
            except Exception as error:  # noqa: BLE001 - a bug must not stop the thread unnoticed; `on_error` reports it
                if stopping.is_set():
                    return
                self._on_error(error)
                if self._should_reset_backoff():
                    failures = 0
                retry_after = getattr(error, "retry_after", None)
                wait = backoff_seconds(failures, self._rng, retry_after, self._max_backoff_seconds)
                pause = min(wait, _EAGER_PAUSE_SECONDS) if self._eager and not retry_after else wait
                failures += 1
            if not stopping.wait(pause):
                self._due.wait(wait - pause)
            self._due.clear()

    def _should_reset_backoff(self) -> bool:
        """Return whether the server was healthy for long enough to reset the backoff.

        A single success resets the backoff at most once a minute, to avoid a tight retry loop against a flapping server.
        """
        now = time.monotonic()
        if now - self._healthy_since >= STEADY_SECONDS:
            return True
        if self._healthy_since < inf and now - self._last_reset >= LONGEST_WAIT_SECONDS:
            self._last_reset = now
            return True
        return False


def backoff_seconds(
    failures: int,
    rng: random.Random | None = None,
    retry_after: float | None = None,
    max_backoff_seconds: float = LONGEST_WAIT_SECONDS,
    initial_backoff_seconds: float | None = None,
) -> float:
    """Return the retry delay in seconds: exponential backoff, with jitter so that nodes do not retry at the same time.

    failures: the consecutive failures before this one.
    retry_after: the minimum delay that the server requested.
    """
    longest = min((initial_backoff_seconds or FIRST_WAIT_SECONDS) * (1 << min(failures, 10)), max_backoff_seconds)
    return max(longest * (rng or random).uniform(0.5, 1.0), retry_after or 0.0)
