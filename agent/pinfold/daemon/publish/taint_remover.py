"""Removes the startup taint from the agent's Node, from a background thread.

The Node is polled, because a watch would need the permission to list all Nodes. The polls never end, and are frequent at first:
a provisioner that copies its taints to a new Node can add the taint again after the agent has removed it.
"""

import logging
import random
import time
from collections.abc import Callable
from http import HTTPStatus
from math import inf
from urllib.parse import quote

from pinfold.errors import AgentError
from pinfold.model.problems import Problem
from pinfold.occupancy.delivery.options import MANAGER, encode_body
from pinfold.reconcile.startup_taint import STARTUP_TAINT
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.objects import MAX_OBJECT_BYTES, WRONG_SERVER_HINT, decode_object
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.process.worker import RetryLoop

_SHORTEST_POLL_SECONDS = 1.0
_LONGEST_POLL_SECONDS = 30.0
_TICK_SECONDS = 0.2  # how often a tainted node's agent checks its own readiness, without a request
_DENIED_HINT = (
    "allow the agent to patch nodes, within the policy pinfold-own-node; the chart does so if reports.kubernetes is set"
)
_RETRY_HINT = "the agent retries; see `pinfold docs kubernetes`"
_log = logging.getLogger("pinfold")


def poll_seconds(uptime_seconds: float) -> float:
    """Return the longest time between two reads of the Node."""
    return min(max(uptime_seconds / 4, _SHORTEST_POLL_SECONDS), _LONGEST_POLL_SECONDS)


class StartupTaintRemover:
    """Removes every taint with the startup taint's key, in the thread `worker`. Any thread may read the public attributes.

    get_reason: returns why the taint must stay; None if it can be removed.
    on_change: called when `problem` has changed.
    """

    def __init__(
        self, server: HTTPClient, node: str, get_reason: Callable[[], Problem | None], on_change: Callable[[], None]
    ) -> None:
        self._server = server
        self._node = node
        self._path = f"/api/v1/nodes/{quote(node)}"
        self._get_reason = get_reason
        self._on_change = on_change
        self._started_at = time.monotonic()
        self._read_at = -inf  # when the next read is due
        self._has_logged_failure = False
        self.is_tainted = False
        """Whether the Node had the taint when it was last read."""
        self.problem: Problem | None = None
        """Why the Node still has the taint; None if it has none."""
        self.worker = RetryLoop(
            "startup-taint", self._step, self._record_failure, server.abort, max_backoff_seconds=_LONGEST_POLL_SECONDS
        ).worker

    def _step(self) -> float:
        """Read the Node if that is due, and remove its taint if possible. Return the seconds until the next step."""
        if time.monotonic() >= self._read_at or (self.is_tainted and not self._get_reason()):
            self._read_and_remove()
            self._has_logged_failure = False
            now = time.monotonic()
            self._read_at = now + poll_seconds(now - self._started_at) * random.uniform(0.8, 1.0)
        if not self.is_tainted:
            self._report(None)
            return max(self._read_at - time.monotonic(), 0.0)
        if reason := self._get_reason():
            self._report(reason)
        return _TICK_SECONDS

    def _read_and_remove(self) -> None:
        try:
            # The API server's cache may be behind, which is good enough to notice a taint.
            query = {} if self.is_tainted else {"resourceVersion": "0"}
            version, others = self._decode(self._server.get(self._path, query, limit=MAX_OBJECT_BYTES))
            if self.is_tainted and not self._get_reason():
                self._replace_taints(version, others)
        except StatusError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            self.is_tainted = False  # the kubelet has not registered the Node yet

    def _replace_taints(self, version: str, taints: list[object]) -> None:
        # A patch replaces the whole list. The version keeps it from undoing another program's change.
        patch = encode_body({"metadata": {"resourceVersion": version}, "spec": {"taints": taints}})
        kind, query = "application/merge-patch+json", {"fieldManager": MANAGER}
        self._decode(self._server.send("PATCH", self._path, patch, kind, query, limit=MAX_OBJECT_BYTES))
        if self.is_tainted:
            raise AccessError(f"{self._path}: an admission controller has restored the taint")
        _log.info("startup taint removed", extra={"facts": {"node": self._node}})

    def _decode(self, response: bytes) -> tuple[str, list[object]]:
        """Record whether a Node has the taint. Return its resourceVersion and its other taints."""
        node = Field(decode_object(response, self._path))
        try:
            version = node["metadata"]["resourceVersion"].text()
            taints = list(node.get("spec").get("taints").elements())
            others: list[object] = [each.value for each in taints if each["key"].text() != STARTUP_TAINT]
        except FieldError as error:
            raise AccessError(f"{self._path}: {error}", hint=WRONG_SERVER_HINT) from error
        self.is_tainted = len(others) < len(taints)
        return version, others

    def _record_failure(self, error: Exception) -> None:
        if not isinstance(error, AgentError):
            self.worker.record_crash(error, _LONGEST_POLL_SECONDS)
        elif self.is_tainted:
            is_denied = isinstance(error, StatusError) and error.status == HTTPStatus.FORBIDDEN
            failure = Problem(f"it cannot be removed: {error}", remedy=_DENIED_HINT if is_denied else _RETRY_HINT)
            self._report(self._get_reason() or failure, logging.WARNING)
        elif not self._has_logged_failure:  # not a problem of the node, because most nodes never have the taint
            self._has_logged_failure = True
            _log.warning("cannot check for a startup taint", extra={"facts": {"error": error, "hint": error.hint}})

    def _report(self, reason: Problem | None, level: int = logging.INFO) -> None:
        problem = reason and Problem(
            f"the startup taint keeps new pods off the node, because {reason}", remedy=reason.remedy
        )
        if problem != self.problem:
            self.problem = problem
            self._on_change()
            if reason:
                _log.log(level, "the startup taint stays", extra={"facts": {"node": self._node, "why": reason}})
