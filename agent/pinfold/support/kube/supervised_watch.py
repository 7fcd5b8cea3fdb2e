"""Runs a `ListWatch` in its own thread for a server that must know whether its view of the cluster is current."""

import logging
import time
from collections.abc import Callable, Iterator

from pinfold.errors import AgentError
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.list_watch import ListLimits, ListWatch, Object, WatchTimeouts
from pinfold.support.process.worker import RetryLoop

# A stalled watch is found within 20 s. If it has not recovered 5 s later, its objects are outdated.
TIMEOUTS = WatchTimeouts(watch_seconds=8, late_seconds=4)
RECOVERY_SECONDS = 5.0
NOT_LISTED = "not listed yet"
_log = logging.getLogger("pinfold")


class SupervisedWatch:
    """Watches one kind of object in the thread `worker`, retries after a failure, and logs each new failure.

    on_list, on_event, on_contact, on_sync: as for `ListWatch`.
    hint: what to log with a failure.
    on_failure: called with each error. If it returns True, it has handled the error, which is then not a problem.
    """

    def __init__(
        self,
        connection: ConnectionSettings,
        kind: str,
        path: str,
        limits: ListLimits,
        on_list: Callable[[Iterator[object]], None],
        on_event: Callable[[str, Object], None],
        *,
        hint: str,
        max_backoff_seconds: float,
        on_contact: Callable[[], None] = lambda: None,
        on_sync: Callable[[], None] = lambda: None,
        on_failure: Callable[[Exception], bool] = lambda error: False,
    ) -> None:
        self.kind = kind
        self.problem = NOT_LISTED  # the last error; "" after a response
        self._hint, self._on_contact, self._on_failure = hint, on_contact, on_failure
        server, url = HTTPClient(connection), f"{connection.url.rstrip('/')}{path}"
        self.source = ListWatch(
            server, url, path, f"{kind}List", limits, on_list, on_event, self._record_contact, None, TIMEOUTS, on_sync
        )
        self._loop = RetryLoop(
            f"watch {kind}",
            self.source.list_and_watch,
            self._record_failure,
            server.abort,
            max_backoff_seconds=max_backoff_seconds,
            eager=True,
        )
        self.worker = self._loop.worker

    def is_stalled(self) -> bool:
        """Return whether the watch has stalled, and a new connection has not helped."""
        return time.monotonic() - self.source.stalled_at > RECOVERY_SECONDS

    def request_sync(self) -> None:
        """Catch up with the API server on a new connection."""
        self.source.request_sync()
        self._loop.run_now()

    def _record_contact(self) -> None:
        self._loop.record_response()
        self._on_contact()
        if self.problem not in ("", NOT_LISTED):
            _log.info("watch recovered", extra={"facts": {"kind": self.kind}})
        self.problem = ""

    def _record_failure(self, error: Exception) -> None:
        if self._on_failure(error):
            return
        if str(error) != self.problem:
            defect = None if isinstance(error, AgentError) else error
            facts = {"kind": self.kind, "error": error, "hint": self._hint}
            _log.error("watch failed", exc_info=defect, extra={"facts": facts})
        self.problem = str(error) or type(error).__name__
