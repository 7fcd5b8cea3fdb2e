"""Follows the kubelet's version and the workload partitions in the agent's Node, from a background thread.

The Node is polled, because a watch would need the permission to list all Nodes. Both change only when the kubelet
starts, so the polls are frequent after that, and then become rare.

The agent notices an upgrade of the kubelet within two minutes.
"""

import logging
import time
from collections.abc import Callable
from urllib.parse import quote

from pinfold.errors import AgentError
from pinfold.model.versions import select_rules_version
from pinfold.policies.pods.partitions import find_partitions
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.objects import MAX_OBJECT_BYTES, decode_object
from pinfold.support.log import log_event
from pinfold.support.parsing.fields import Field
from pinfold.support.process.worker import RetryLoop

_SHORTEST_POLL_SECONDS = 1.0
_LONGEST_POLL_SECONDS = 120.0
_QUERY = frozendict(resourceVersion="0", timeout="10s")  # from the cache, and a busy server may give up early
_HINT = "the agent retries, and keeps its rules meanwhile; if it may not get its Node, allow that or set kubeletVersion"
_log = logging.getLogger("pinfold")


class NodeVersionPoller:
    """Reads a Node's version in the thread `worker`.

    on_version: called in that thread with each valid version that was read, such as "v1.37.2+k3s1".
    on_partitions: called in that thread with the Node's workload partitions.
    """

    def __init__(
        self,
        server: HTTPClient,
        node: str,
        on_version: Callable[[str], None],
        on_partitions: Callable[[frozenset[str]], None],
    ) -> None:
        self._server = server
        self._path = f"/api/v1/nodes/{quote(node)}"
        self._on_version = on_version
        self._on_partitions = on_partitions
        self._refreshed_at = time.monotonic()
        self._has_logged_failure = False
        self._loop = RetryLoop(
            "node-version", self._poll, self._record_failure, server.abort, max_backoff_seconds=_LONGEST_POLL_SECONDS
        )
        self.worker = self._loop.worker

    def refresh(self) -> None:
        """Poll frequently again, because the kubelet may have restarted. Thread-safe."""
        self._refreshed_at = time.monotonic()
        self._loop.run_now()

    def _poll(self) -> float:
        try:
            response = self._server.get(self._path, _QUERY, limit=MAX_OBJECT_BYTES)
        finally:
            self._server.disconnect()  # rare polls do not justify one more open connection for each node
        node = Field(decode_object(response, self._path))
        self._on_partitions(find_partitions(name for name, _ in node.get("status").get("allocatable").entries()))
        version = node.get("status").get("nodeInfo").get("kubeletVersion").text()
        if not select_rules_version(version):
            raise AccessError(f"{self._path}: {version[:64]!r} is not a kubelet version")
        self._has_logged_failure = False
        self._on_version(version)
        quiet_seconds = time.monotonic() - self._refreshed_at
        return min(max(quiet_seconds / 2, _SHORTEST_POLL_SECONDS), _LONGEST_POLL_SECONDS)

    def _record_failure(self, error: Exception) -> None:
        if not isinstance(error, AgentError):
            self.worker.record_crash(error, _LONGEST_POLL_SECONDS)
        elif not self._has_logged_failure:
            self._has_logged_failure = True
            log_event(_log, logging.WARNING, "cannot read the kubelet's version", error=error, hint=_HINT)
