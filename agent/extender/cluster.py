"""Keeps a `Placement` up to date from the API server, and makes the extender's two writes: bindings and wake-ups."""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from math import inf
from typing import Any
from weakref import WeakValueDictionary

from agent.errors import AgentError, BadInputError
from agent.fleet.placement import PendingPod, Placement, decode_pending_pod
from agent.formats.node_resource_topology import API_VERSION, KIND, PLURAL
from agent.formats.pods import describe
from agent.kube.access import AccessError, ConnectionSettings
from agent.kube.client import HTTPClient, StatusError
from agent.kube.list_watch import ListLimits, ListWatch, Object
from agent.kube.objects import MAX_OBJECT_BYTES, decode_json, get_metadata_string, uid_of
from agent.log import log_event
from agent.worker import RetryLoop

WAKE_ANNOTATION = "pinfold.dev/room-found"
OUTDATED_SECONDS = 30.0  # without contact to the API server
_LIMITS = ListLimits(page=500, page_bytes=256 << 20, pages=100_000)
_MAX_BACKOFF_SECONDS = 5.0
_EXPIRY_SECONDS = 1.0
_BIND_WAIT_SECONDS = 0.1
_QUIET_SECONDS = 0.2  # a burst of releases is over after this time without one
_BURST_SECONDS = 1.0  # the longest wait for that
_BURST_SHARE = 0.2  # of its time, the scheduler spends at most this much on those waits
_log = logging.getLogger("pinfold")


class NotSyncedError(AgentError):
    """The extender's view of the cluster is incomplete or outdated."""

    hint = "check the extender's log, its RBAC rules, and that the NodeResourceTopology CRD is installed"


class NoRoomError(AgentError):
    """The node that the scheduler chose cannot pin the pod any more."""


class _Watch:
    """One kind of object, watched in its own thread."""

    def __init__(
        self,
        settings: ConnectionSettings,
        path: str,
        kind: str,
        on_list: Callable[[Iterator[Any]], None],
        on_event: Callable[[str, Object], None],
    ) -> None:
        server, self._kind, self._error = HTTPClient(settings), kind, ""
        self.source = ListWatch(server, path, path, f"{kind}List", _LIMITS, on_list, on_event, self._on_contact)
        self.loop = RetryLoop(
            f"watch {kind}", self.source.list_and_watch, self._on_error, server.abort, None, _MAX_BACKOFF_SECONDS
        )

    def _on_contact(self) -> None:
        self._error = ""
        self.loop.record_response()

    def _on_error(self, error: Exception) -> None:
        if str(error) != self._error:
            facts = {"kind": self._kind, "error": error, "hint": NotSyncedError.hint}
            _log.error(
                "watch failed", exc_info=None if isinstance(error, AgentError) else error, extra={"facts": facts}
            )
        self._error = str(error)

    @property
    def problem(self) -> str:
        if self.source.synced_at > -inf and self.source.seconds_since_contact() < OUTDATED_SECONDS:
            return ""
        return f"the extender has no current list of {self._kind} objects" + (self._error and f": {self._error}")


class LiveCluster:
    """The cluster as the extender sees it, from `start` until `stop`. Thread-safe.

    agent_namespace: the namespace of the agents' pods; "" for any.
    """

    def __init__(self, settings: ConnectionSettings, agent_namespace: str = "") -> None:
        self._settings, self._placement = settings, Placement(agent_namespace)
        self._lock = threading.Lock()  # never held during I/O
        self._node_locks: WeakValueDictionary[str, threading.Semaphore] = WeakValueDictionary()
        self._local = threading.local()
        self._reports = _Watch(settings, f"/apis/{API_VERSION}/{PLURAL}", KIND, self._list_reports, self._on_report)
        self._pods = _Watch(settings, "/api/v1/pods", "Pod", self._list_pods, self._on_pod)
        self._waker = RetryLoop("wake", self._wake_pods, self._on_wake_error, lambda: None, None, _MAX_BACKOFF_SECONDS)
        self._to_wake: PendingPod | None = None
        self._expired_at = self._next_burst_wait = -inf
        self._unbound = ""  # the UID of the last pod that passed `filter`, until `bind` has checked it
        self._checked = threading.Condition(self._lock)

    def start(self) -> None:
        """Start the watches."""
        for each in (self._reports.loop, self._pods.loop, self._waker):
            each.worker.start()

    def stop(self) -> None:
        """Stop the watches."""
        for each in (self._reports.loop, self._pods.loop, self._waker):
            each.worker.stop()

    @property
    def problem(self) -> str:
        """Why no Guaranteed pod can be scheduled; "" if they can."""
        return self._reports.problem or self._pods.problem

    @contextmanager
    def locked(self) -> Iterator[Placement]:
        """Give one thread at a time access to the placement, however current it is."""
        with self._lock:
            yield self._placement
            if self._placement.has_pods_to_check:
                self._waker.run_now()

    @contextmanager
    def synced(self) -> Iterator[Placement]:
        """As `locked`, but raise NotSyncedError if the placement is incomplete or outdated."""
        if problem := self.problem:
            raise NotSyncedError(problem)
        with self.locked() as placement:
            yield placement

    def _list_reports(self, documents: Iterator[Any]) -> None:
        with self.locked() as placement:
            missing = placement.report_names
        for each in documents:
            missing.discard(get_metadata_string(each, "name"))
            self._on_report("ADDED", each)
        with self.locked() as placement:
            for name in missing:
                placement.remove_report(name, time.time())

    def _on_report(self, change: str, document: Object) -> None:
        name, problem = get_metadata_string(document, "name"), ""
        with self.locked() as placement:
            if change == "DELETED":
                placement.remove_report(name, time.time())
            elif name:
                problem = placement.put_report(document, time.time())
        if problem:
            log_event(_log, logging.WARNING, "node excluded", node=name, problem=problem)

    def _list_pods(self, documents: Iterator[Any]) -> None:
        with self.locked() as placement:
            missing = placement.pod_uids
        for each in documents:
            missing.discard(uid_of(each))
            self._on_pod("ADDED", each)
        with self.locked() as placement:
            for uid in missing:
                placement.remove_pod(uid, time.time())

    def _on_pod(self, change: str, document: Object) -> None:
        is_initial = self._pods.source.synced_at == -inf
        try:
            with self.locked() as placement:
                placement.put_pod(document, time.time(), is_deleted=change == "DELETED", is_initial=is_initial)
        except BadInputError as error:  # the agent ignores such a pod too
            log_event(_log, logging.WARNING, "pod ignored", pod=describe(document), problem=error)

    def _send(self, method: str, namespace: str, name: str, subresource: str, body: object = None) -> bytes:
        if not hasattr(self._local, "server"):
            self._local.server = HTTPClient(self._settings)
        server: HTTPClient = self._local.server
        path = f"/api/v1/namespaces/{namespace}/pods/{name}{subresource}"
        if method == "GET":
            return server.get(path, limit=MAX_OBJECT_BYTES)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        return server.send(method, path, json.dumps(body).encode(), kind, limit=MAX_OBJECT_BYTES)

    def filter(self, pod: PendingPod, names: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the nodes that pass, and the reasons of those that fail. Raises NotSyncedError.

        The scheduler binds in the background, so this first waits a moment for the previous pod's binding. Otherwise the pods
        of a burst would all choose the same room.
        """
        if pod.has_waited:
            self._wait_for_releases()
        with self.synced() as placement:
            self._checked.wait_for(lambda: self._unbound in ("", pod.uid), _BIND_WAIT_SECONDS)
            passed, failed = placement.filter(pod, names, time.time())
            self._unbound = pod.uid if passed else ""
            return passed, failed

    def _wait_for_releases(self) -> None:
        """Wait while pods end in a burst. Otherwise small pods would take each piece of room before a large one can form."""
        if (began := time.monotonic()) < self._next_burst_wait:
            return
        while (
            time.monotonic() < began + _BURST_SECONDS
            and 0 <= time.time() - self._placement.released_at < _QUIET_SECONDS
        ):
            time.sleep(_QUIET_SECONDS / 4)
        self._next_burst_wait = began + (time.monotonic() - began) / _BURST_SHARE

    def bind(self, namespace: str, name: str, uid: str, node: str) -> None:
        """Check a pod again, because its node may have changed since `filter`, and bind it.
        Raises NoRoomError, NotSyncedError, AccessError or BadInputError.
        """
        binding = {
            "metadata": {"name": name, "namespace": namespace, "uid": uid},
            "target": {"kind": "Node", "name": node},
        }
        pod = decode_pending_pod(decode_json(self._send("GET", namespace, name, ""), f"pod {namespace}/{name}"))
        if pod is None:
            self._send("POST", namespace, name, "/binding", binding)
            return
        with self._lock:
            node_lock = self._node_locks.setdefault(node, threading.Semaphore())
        with node_lock:  # the agent must see the node's pods in the order in which they were checked
            with self.synced() as placement:
                if self._unbound == pod.uid:
                    self._unbound = ""
                    self._checked.notify_all()
                if not pod.may_share and (reason := placement.check(pod, node).reason):
                    raise NoRoomError(f"node {node} has changed, so the pod is scheduled again: {reason}")
                placement.assume_binding(pod, node, time.time())
            try:
                self._send("POST", namespace, name, "/binding", binding)
            except StatusError as error:  # after any other error, the binding may exist
                if error.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                    with self.locked() as placement:
                        placement.forget_binding(pod.uid)
                raise

    def _wake_pods(self) -> float:
        """Update one pending pod that has room now. The scheduler retries a pod when it changes, but not when a report does."""
        if self.problem:
            return _EXPIRY_SECONDS
        with self._lock:
            if time.monotonic() - self._expired_at >= _EXPIRY_SECONDS:
                self._expired_at = time.monotonic()
                self._placement.expire(time.time())
            pod = self._to_wake = self._to_wake or self._placement.pop_pod_with_room()
        if pod is None:
            return _EXPIRY_SECONDS
        # The scheduler's role may patch only the status, which accepts annotations too.
        patch = {"metadata": {"uid": pod.uid, "annotations": {WAKE_ANNOTATION: f"{time.time():.3f}"}}}
        try:
            self._send("PATCH", pod.namespace, pod.name, "/status", patch)
        except StatusError as error:
            if error.status >= HTTPStatus.INTERNAL_SERVER_ERROR or error.status == HTTPStatus.TOO_MANY_REQUESTS:
                raise
            if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                self._on_wake_error(error)
        self._to_wake = None
        return 0.0

    def _on_wake_error(self, error: Exception) -> None:
        facts = {"error": error, "hint": "the scheduler retries pending pods within five minutes"}
        _log.error(
            "cannot wake a pod", exc_info=None if isinstance(error, AccessError) else error, extra={"facts": facts}
        )
