"""Keeps a `PodPlacer` up to date from the API server, and makes the extender's writes: bindings, wake-ups and Events.

After a pod with resource claims is bound, its node gets no pinned pod until it has reported the allocation. A pod whose claim is
not reserved for it is not bound. The claim of an extended resource cannot be checked until the pod's status names it.
"""

import json
import logging
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from itertools import chain, islice
from math import inf
from typing import Any
from urllib.parse import quote
from weakref import WeakValueDictionary

from pinfold.daemon.observe.claim_readers import API as RESOURCE_API
from pinfold.daemon.publish.event_writer import EventWriter
from pinfold.errors import AgentError, BadInputError
from pinfold.occupancy.formats.node_resource_topology import API_VERSION, KIND, PLURAL
from pinfold.parts.scheduler.rules.pending import (
    UnscheduledPod,
    build_not_pinned_event,
    decode_pending_pod,
    decode_selected_node,
)
from pinfold.parts.scheduler.rules.placement import BINDING_VOLUMES, PodPlacer
from pinfold.pods.formats.pods import describe
from pinfold.pods.formats.resource_claims import decode_claim_references, is_reserved_for
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.list_watch import ListLimits, Object
from pinfold.support.kube.objects import MAX_OBJECT_BYTES, decode_json, get_metadata_string, uid_of
from pinfold.support.kube.supervised_watch import SupervisedWatch
from pinfold.support.log import log_event
from pinfold.support.process.worker import RetryLoop

WAKE_ANNOTATION = "pinfold.dev/room-found"
OUTDATED_SECONDS = 30.0  # without contact to the API server
_LIMITS = ListLimits(page=500, page_bytes=256 << 20, pages=100_000)
_MAX_BACKOFF_SECONDS = 5.0
_EXPIRY_SECONDS = 1.0
_BIND_WAIT_SECONDS = 0.5
_CLAIM_SECONDS = 0.1  # between two reads of a claim
_CHOICE_WAIT_SECONDS = 2.0  # the scheduler looks at the claims of a pod once a second
_IDLE_RETRY_SECONDS = 0.05
_QUIET_SECONDS = 0.2  # a burst of releases is over after this time without one
_BURST_SECONDS = 1.0  # the longest wait for that
_BURST_SHARE = 0.2  # of its time, the scheduler spends at most this much on those waits
_log = logging.getLogger("pinfold")


class NotSyncedError(AgentError):
    """The extender's view of the cluster is incomplete or outdated."""

    hint = "check the extender's log, its RBAC rules, and that the NodeResourceTopology CRD is installed"


class NoRoomError(AgentError):
    """The node that the scheduler chose cannot pin the pod any more."""


class ClaimNotReservedError(AgentError):
    """The scheduler has not written a pod's ResourceClaim, so the pod would never start on its node."""


def _find_problem(watch: SupervisedWatch) -> str:
    """Return why the objects of a watch may be incomplete or outdated; "" if they are current."""
    if watch.is_stalled():
        cause = watch.problem or "its watch has stalled"
    elif watch.source.synced_at == -inf or watch.source.seconds_since_contact() >= OUTDATED_SECONDS:
        cause = watch.problem or "the API server does not respond"
    else:
        return ""
    return f"the extender has no current list of {watch.kind} objects: {cause} (see its log)"


def _read_first_page(documents: Iterator[Any]) -> Iterator[Any]:
    """Read a list's first page before any of it is applied. A sync ends there with an error, and older events follow."""
    return chain(list(islice(documents, _LIMITS.page + 1)), documents)


class LiveCluster:
    """The cluster as the extender sees it, from `start` until `stop`. Thread-safe.

    agent_namespace: the namespace of the agents' pods; "" for any.
    """

    def __init__(self, settings: ConnectionSettings, agent_namespace: str = "") -> None:
        self._settings, self._placement = settings, PodPlacer(agent_namespace)
        self._lock = threading.Lock()  # never held during I/O
        self._node_locks: WeakValueDictionary[str, threading.Semaphore] = WeakValueDictionary()
        self._local = threading.local()
        watch = partial(SupervisedWatch, settings, hint=NotSyncedError.hint, max_backoff_seconds=_MAX_BACKOFF_SECONDS)
        self._reports = watch(KIND, f"/apis/{API_VERSION}/{PLURAL}", _LIMITS, self._list_reports, self._on_report)
        self._pods = watch("Pod", "/api/v1/pods", _LIMITS, self._list_pods, self._on_pod)
        self._waker = RetryLoop("wake", self._wake_pods, self._on_wake_error, lambda: None, None, _MAX_BACKOFF_SECONDS)
        self._claims = RetryLoop(
            "claims", self._read_claims, self._on_claim_error, lambda: None, None, _MAX_BACKOFF_SECONDS
        )
        self._events = EventWriter(HTTPClient(settings), "", self._on_event_result)
        self._threads = (self._reports, self._pods, self._waker, self._claims, self._events)
        self._to_wake: UnscheduledPod | None = None
        self._expired_at = self._next_burst_wait = self._bind_due = self._choice_due = -inf
        self._unbound = ""  # the UID of the last pod that passed `filter`, until `bind` has checked it
        self._checked = threading.Condition(self._lock)

    def start(self) -> None:
        """Start the watches."""
        for each in self._threads:
            each.worker.start()

    def stop(self) -> None:
        """Stop the watches."""
        for each in self._threads:
            each.worker.stop()

    @property
    def problem(self) -> str:
        """Why no Guaranteed pod can be scheduled; "" if they can."""
        return _find_problem(self._reports) or _find_problem(self._pods)

    @contextmanager
    def locked(self) -> Iterator[PodPlacer]:
        """Give one thread at a time access to the placement, however current it is."""
        with self._lock:
            yield self._placement
            if self._placement.has_pods_to_check:
                self._waker.run_now()

    @contextmanager
    def synced(self) -> Iterator[PodPlacer]:
        """As `locked`, but raise NotSyncedError if the placement is incomplete or outdated."""
        if problem := self.problem:
            raise NotSyncedError(problem)
        with self.locked() as placement:
            yield placement

    def _list_reports(self, documents: Iterator[Any]) -> None:
        with self.locked() as placement:
            missing = placement.report_names
        for each in _read_first_page(documents):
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
        for each in _read_first_page(documents):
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

    def _get_server(self) -> HTTPClient:
        if not hasattr(self._local, "server"):
            self._local.server = HTTPClient(self._settings)
        server: HTTPClient = self._local.server
        return server

    def _send(self, method: str, namespace: str, name: str, subresource: str, body: object = None) -> bytes:
        server, path = self._get_server(), f"/api/v1/namespaces/{namespace}/pods/{name}{subresource}"
        if method == "GET":
            return server.get(path, limit=MAX_OBJECT_BYTES)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        return server.send(method, path, json.dumps(body).encode(), kind, limit=MAX_OBJECT_BYTES)

    def filter(self, pod: UnscheduledPod, names: Sequence[str]) -> tuple[list[str], dict[str, str]]:
        """Return the nodes that pass, and the reasons of those that fail. Raises NotSyncedError.

        The scheduler binds in the background, so this first waits a moment for the previous pod's binding. Otherwise the pods
        of a burst would all choose the same room.
        """
        if pod.has_waited:
            self._wait_for_releases()
        with self.synced() as placement:
            self._checked.wait_for(lambda: self._unbound in ("", pod.uid), self._bind_due - time.monotonic())
            is_idle = placement.is_idle_retry(pod, time.time())
            passed, failed = self._filter_after_choices(placement, pod, names)
            self._unbound = pod.uid if passed else ""
            self._bind_due = time.monotonic() + (_CLAIM_SECONDS if pod.claims else _BIND_WAIT_SECONDS)
            if passed and pod.claims:
                self._choice_due = time.monotonic() + _CHOICE_WAIT_SECONDS
                self._claims.run_now()
        if is_idle and not passed:  # an idle scheduler would retry the rejected pods without a pause
            time.sleep(_IDLE_RETRY_SECONDS)
        return passed, failed

    def _filter_after_choices(
        self, placement: PodPlacer, pod: UnscheduledPod, names: Sequence[str]
    ) -> tuple[list[str], dict[str, str]]:
        """Before a pod is rejected, and may preempt, wait to learn where the pods with volumes have gone."""
        while True:
            passed, failed = placement.filter(pod, names, time.time())
            seconds = self._choice_due - time.monotonic()
            if passed or seconds <= 0 or not placement.unconfirmed_pods or BINDING_VOLUMES not in failed.values():
                return passed, failed
            self._checked.wait(seconds)

    def _read_claims(self) -> float:
        """Find the nodes that the scheduler has chosen for pods whose volumes are being created."""
        with self.locked() as placement:
            pods = placement.unconfirmed_pods
        for pod in pods:
            if node := next(filter(None, (self._read_selected_node(pod.namespace, each) for each in pod.claims)), ""):
                with self.locked() as placement:
                    placement.confirm_choice(pod, node, time.time())
                    self._checked.notify_all()
        return _CLAIM_SECONDS * len(pods) or _EXPIRY_SECONDS

    def _read_selected_node(self, namespace: str, claim: str) -> str:
        path = f"/api/v1/namespaces/{quote(namespace, safe='')}/persistentvolumeclaims/{quote(claim, safe='')}"
        try:
            return decode_selected_node(decode_json(self._get_server().get(path, limit=MAX_OBJECT_BYTES), path))
        except StatusError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return ""

    def _on_claim_error(self, error: Exception) -> None:
        facts = {"error": error, "hint": "allow the extender to get persistentvolumeclaims"}
        _log.error(
            "cannot read a claim", exc_info=None if isinstance(error, AgentError) else error, extra={"facts": facts}
        )

    def _on_event_result(self, error: AgentError | None) -> None:
        if error is not None:
            log_event(_log, logging.WARNING, "cannot write an Event", error=error)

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
        Raises NoRoomError, ClaimNotReservedError, NotSyncedError, AccessError or BadInputError.
        """
        binding = {
            "metadata": {"name": name, "namespace": namespace, "uid": uid},
            "target": {"kind": "Node", "name": node},
        }
        document = decode_json(self._send("GET", namespace, name, ""), f"pod {namespace}/{name}")
        pod = decode_pending_pod(document)
        if claim := self._find_unreserved_claim(namespace, uid, document):
            with self.locked() as placement:
                placement.forget_choice(uid)
            raise ClaimNotReservedError(f"the ResourceClaim {claim} is not reserved, so the pod is scheduled again")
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
                if reason := placement.check(pod, node).reason:
                    placement.forget_choice(pod.uid)
                    raise NoRoomError(f"node {node} has changed, so the pod is scheduled again: {reason}")
                placement.assume_binding(pod, node, time.time())
                has_agent = placement.has_agent(node)
            try:
                self._send("POST", namespace, name, "/binding", binding)
            except StatusError as error:  # after any other error, the binding may exist
                if error.status < HTTPStatus.INTERNAL_SERVER_ERROR:
                    with self.locked() as placement:
                        placement.forget_binding(pod.uid)
                raise
        if pod.shape.has_claims:
            text = "the claimed devices cannot be foreseen, so the pod may be misaligned"
            log_event(_log, logging.INFO, text, pod=f"{namespace}/{name}", node=node)
        if not has_agent and not pod.may_share and pod.exclusive_cpus:
            self._events.enqueue(build_not_pinned_event(pod, node))

    def _find_unreserved_claim(self, namespace: str, uid: str, pod: Object) -> str:
        """Return the name of a ResourceClaim that the pod may not use, or "".

        A scheduler that is stopping takes its cancelled write to a claim for a success. Its own binding would be cancelled
        too, but its call to an extender is not.
        """
        names = {reference.claim for reference in decode_claim_references(pod) if reference.claim}
        for name in sorted(names):
            path = f"{RESOURCE_API}/namespaces/{namespace}/resourceclaims/{quote(name, safe='')}"
            try:
                claim = decode_json(self._get_server().get(path, limit=MAX_OBJECT_BYTES), path)
            except StatusError as error:
                if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                    raise
                hint = "allow the extender to get resourceclaims in resource.k8s.io/v1 (Kubernetes 1.34 or later)"
                log_event(_log, logging.WARNING, "claim not checked", error=error, hint=hint)
                continue
            if not is_reserved_for(claim, uid):
                return name
        return ""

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
