"""Passes the newest occupancy report from the reconcile loop to a delivery thread."""

import threading

from pinfold.occupancy.rules.values import Occupancy


class ReportMailbox:
    """A one-slot mailbox for reports: a newer report replaces an undelivered one, so no backlog builds up.

    Any thread may call `submit`, `wake` and `stop`; only the delivery thread calls the other methods.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._newest: Occupancy | None = None
        self._stopping = self._is_urgent = self._is_woken = False

    def submit(self, report: Occupancy, *, is_urgent: bool = False) -> None:
        """Set the report to deliver next, replacing any undelivered one. Never blocks.

        is_urgent: end a backoff.
        """
        with self._changed:
            self._newest, self._is_urgent = report, self._is_urgent or is_urgent
            self._changed.notify()

    def wake(self) -> None:
        """End the wait for a new report, as its timeout would."""
        with self._changed:
            self._is_woken = True
            self._changed.notify()

    def stop(self) -> None:
        """Wake the delivery thread and make it stop."""
        with self._changed:
            self._stopping = True
            self._changed.notify()

    def wait_for_report(
        self, last_delivered: Occupancy | None, *, backoff_seconds: float = 0.0, timeout_seconds: float | None = None
    ) -> Occupancy | None:
        """Wait for a new report or a timeout, and return the newest report; None after `stop`.

        last_delivered: any report other than this one counts as new.
        backoff_seconds: if nonzero, wait this long even if a new report arrives, unless it is urgent.
        timeout_seconds: the maximum wait for a new report; None to wait indefinitely.
        """

        def has_news() -> bool:
            return self._newest is not last_delivered or (self._is_woken and self._newest is not None)

        with self._changed:
            if backoff_seconds:
                self._changed.wait_for(lambda: self._stopping or self._is_urgent, backoff_seconds)
            else:
                self._changed.wait_for(lambda: self._stopping or has_news(), timeout_seconds)
            self._is_urgent = self._is_woken = False
            return None if self._stopping else self._newest

    @property
    def latest_report(self) -> Occupancy | None:
        """The newest report; None before the first one."""
        with self._changed:
            return self._newest

    def sleep_unless_stopped(self, seconds: float) -> None:
        """Sleep for `seconds`, or until `stop` is called."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopping, max(seconds, 0.0))
