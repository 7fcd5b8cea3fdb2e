"""Writes core/v1 Events about pods from a background thread, at most a few per second.

Events are best effort. If the queue is full, the oldest are dropped, and an Event that the API server rejects is not retried.
"""

import json
import random
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable
from datetime import UTC, datetime

from pinfold.errors import AgentError
from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.text.safe_text import visible
from pinfold.reconcile.events import PodEvent
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.process.worker import Worker, backoff_seconds

COMPONENT = "pinfold"
MAX_WAITING = 200
MAX_MESSAGE = 1024  # bytes; the API server's limit
INTERVAL_SECONDS = 0.2
PROBLEM_SECONDS = 600.0  # a failed Event stays a problem this long, unless a later one is written
_MAX_ANSWER = 64 << 10


class EventWriter:
    """Writes Events from its own thread, `worker`.

    node_name: the source host of the Events.
    on_result: called with the error after a failed write, and with None after a successful one.
    """

    def __init__(
        self,
        server: HTTPClient,
        node_name: str,
        on_result: Callable[[AgentError | None], None] = lambda error: None,
        interval_seconds: float = INTERVAL_SECONDS,
    ) -> None:
        self._server = server
        self._node = node_name
        self._on_result = on_result
        self._interval = interval_seconds
        self._rng = random.Random()
        self._waiting: deque[tuple[PodEvent, float]] = deque(maxlen=MAX_WAITING)
        self._queued = threading.Event()
        self._failure: tuple[AgentError, float] | None = None  # of the last write, with its monotonic time
        self.worker = Worker("events", self._run, self._interrupt_worker)

    def enqueue(self, event: PodEvent) -> None:
        """Queue an Event without blocking."""
        self._waiting.append((event, time.time()))
        self._queued.set()

    def problems(self) -> tuple[Problem, ...]:
        """Return why the last Event was not written. That expires, because the next Event may be days away."""
        failure = self._failure
        if failure is None or time.monotonic() - failure[1] > PROBLEM_SECONDS:
            return ()
        return (Problem(f"an Event was not written: {failure[0]}", ProblemKind.REPORTS, remedy=failure[0].hint),)

    def _interrupt_worker(self) -> None:
        """Interrupt the worker for shutdown. Queued Events are dropped."""
        self._queued.set()
        self._server.abort()

    def _run(self) -> None:
        failures = 0
        stopping = self.worker.stopping
        while not stopping.is_set():
            if not self._waiting:
                self._queued.wait()
                self._queued.clear()
                continue
            event, when = self._waiting[0]
            try:
                self._write(event, when)
                failures = 0
                self._failure = None
                self._on_result(None)
            except AgentError as error:
                if stopping.is_set():
                    return
                self._failure = None if _is_namespace_deleted(error) else (error, time.monotonic())
                self._on_result(error)
                if not isinstance(error, StatusError) or error.status in (401, 429) or error.status >= 500:
                    failures += 1
                    stopping.wait(backoff_seconds(failures, self._rng, getattr(error, "retry_after", None)))
                    continue
            except Exception:
                self._remove_from_queue(event, when)  # otherwise the restarted worker would crash on it again
                raise
            self._remove_from_queue(event, when)
            stopping.wait(self._interval)

    def _remove_from_queue(self, event: PodEvent, timestamp: float) -> None:
        if self._waiting and self._waiting[0] == (event, timestamp):  # otherwise it was dropped as the oldest
            self._waiting.popleft()

    def _write(self, event: PodEvent, timestamp: float) -> None:
        namespace = event.pod.namespace
        body = json.dumps(self._encode(event, timestamp)).encode()
        self._server.send("POST", f"/api/v1/namespaces/{namespace}/events", body, "application/json", limit=_MAX_ANSWER)

    def _encode(self, event: PodEvent, timestamp: float) -> dict[str, object]:
        stamp = datetime.fromtimestamp(timestamp, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        pod = event.pod
        # A message can quote a webhook or a proxy, and is shown on terminals.
        message = visible(event.message).encode()[:MAX_MESSAGE].decode(errors="ignore")
        return {
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": {"name": f"{pod.name[:230]}.{secrets.token_hex(8)}", "namespace": pod.namespace},
            "involvedObject": {
                "apiVersion": "v1",
                "kind": "Pod",
                "name": pod.name,
                "namespace": pod.namespace,
                "uid": pod.uid,
            },
            "type": "Warning" if event.warning else "Normal",
            "reason": event.reason,
            "message": message,
            "source": {"component": COMPONENT, "host": self._node},
            "reportingComponent": COMPONENT,
            "reportingInstance": self._node,
            "firstTimestamp": stamp,
            "lastTimestamp": stamp,
            "count": 1,
        }


def _is_namespace_deleted(error: AgentError) -> bool:
    """Return whether the Event's namespace is gone or terminating. The API server reports the latter as 403."""
    return isinstance(error, StatusError) and (error.status == 404 or "is being terminated" in str(error))
