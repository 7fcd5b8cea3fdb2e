"""Lists a pod's replicas, and evicts pods through the API server (policy/v1 Eviction), from a background thread.

The API server enforces PodDisruptionBudgets. A UID precondition makes it safe to retry after a lost response, because a new
pod with the same name never matches. Source: Kubernetes API, policy/v1 Eviction, and `pods/eviction` of core/v1.
"""

import json
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from math import inf
from urllib.parse import quote

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.pods.formats.workloads.replicas import decode_controller, decode_replicas
from pinfold.policies.pods.replicas import ReplicaListing, Workload
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.paged_list import list_items
from pinfold.support.process.worker import Worker

_MAX_ANSWER = 64 << 10
_MAX_CONTROLLER = 4 << 20
_LABELS = frozendict(
    {"app.kubernetes.io/managed-by": "pinfold"}
)  # the chart's admission policies require and select it
_RBAC_HINT = "unless a webhook protects the pod, grant the service account `create` on pods/eviction; see `pinfold docs security`"
_CONTROLLER_PATHS = frozendict(
    Deployment="/apis/apps/v1/namespaces/{}/deployments/{}",
    ReplicaSet="/apis/apps/v1/namespaces/{}/replicasets/{}",
    StatefulSet="/apis/apps/v1/namespaces/{}/statefulsets/{}",
    ReplicationController="/api/v1/namespaces/{}/replicationcontrollers/{}",
)


class EvictionOutcome(StrEnum):
    """The outcome of an eviction request."""

    EVICTED = "evicted"  # the pod is being deleted
    GONE = "gone"  # the pod no longer exists
    REJECTED = "refused"  # by a disruption budget, a webhook, RBAC, or an overloaded server
    FAILED = "failed"  # the result is unknown


@dataclass(frozen=True, slots=True)
class EvictionResult:
    """The result of an eviction request for one pod."""

    pod: Pod
    outcome: EvictionOutcome
    message: str = ""  # why the pod was not evicted
    hint: str = ""
    retry_after: float | None = None  # seconds from the Retry-After header; None if it is absent


class Evictor:
    """Sends requests from its own thread, `worker`. No method blocks.

    on_result: called in the worker thread with the result of each listing and of each eviction.
    """

    def __init__(self, server: HTTPClient, on_result: Callable[[EvictionResult | ReplicaListing], None]) -> None:
        self._server = server
        self._on_result = on_result
        self._pending: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self.worker = Worker("evictions", self._run, self._interrupt_worker)

    def call(self, function: Callable[[], None]) -> None:
        """Call a function in the worker thread, after the earlier requests."""
        self._pending.put(function)

    def list_replicas(self, pod: Pod, workload: Workload, delay_seconds: float) -> None:
        """List the pods of this pod's workload, after a delay."""
        failure = ReplicaListing(pod.uid, error="internal error")
        request = partial(self._answer, partial(self._request_replicas, pod, workload), failure)
        if delay_seconds <= 0:
            self.call(request)
            return
        timer = threading.Timer(delay_seconds, self.call, [request])
        timer.daemon = True
        timer.start()

    def evict(self, pod: Pod, deadline_seconds: float = inf) -> None:
        """Evict a pod, unless the request cannot be sent before this Unix time."""
        failure = EvictionResult(pod, EvictionOutcome.FAILED, "internal error")
        self.call(partial(self._answer, partial(self._request_eviction, pod, deadline_seconds), failure))

    def _interrupt_worker(self) -> None:
        self.call(lambda: None)
        self._server.abort()

    def _run(self) -> None:
        while not self.worker.stopping.is_set():
            self._pending.get()()

    def _answer(
        self, request: Callable[[], EvictionResult | ReplicaListing], result: EvictionResult | ReplicaListing
    ) -> None:
        """Report `result` if the request raises an exception, because the caller waits for one."""
        try:
            result = request()
        finally:
            if not self.worker.stopping.is_set():
                self._on_result(result)

    def _request_replicas(self, pod: Pod, workload: Workload) -> ReplicaListing:
        """The list has no resourceVersion, so it is not from a cache that may lack another agent's eviction."""
        started_seconds = time.time()
        try:
            desired, selector = self._read_controller(pod.namespace, workload)
            query = {"labelSelector": selector} if selector else {}
            pods = list_items(self._server, f"/api/v1/namespaces/{pod.namespace}/pods", query)
            replicas = decode_replicas(pods, workload)
        except AgentError as error:
            return ReplicaListing(pod.uid, started_seconds, error="; ".join(filter(None, (str(error), error.hint))))
        duration_seconds = time.time() - started_seconds
        return ReplicaListing(pod.uid, started_seconds, replicas, desired, duration_seconds=duration_seconds)

    def _read_controller(self, namespace: str, workload: Workload) -> tuple[int, str]:
        """Return the desired number of replicas and their label selector; 0 and "" if there is no such built-in object."""
        if workload.kind not in _CONTROLLER_PATHS:
            return 0, ""
        path = _CONTROLLER_PATHS[workload.kind].format(namespace, quote(workload.name, safe=""))
        try:
            return decode_controller(decode_json(self._server.get(path, limit=_MAX_CONTROLLER), path))
        except StatusError as error:
            if error.status == 404:  # such as the StatefulSet of another API group
                return 0, ""
            raise

    def _request_eviction(self, pod: Pod, deadline_seconds: float) -> EvictionResult:
        if time.time() > deadline_seconds:
            return EvictionResult(pod, EvictionOutcome.REJECTED, "the pod's turn ended during another request")
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/eviction"
        try:
            self._server.send("POST", path, _encode_eviction(pod), "application/json", limit=_MAX_ANSWER)
        except StatusError as error:
            hint = {403: _RBAC_HINT, 404: ""}.get(error.status, error.hint)
            return EvictionResult(pod, classify_status(error.status), str(error), hint, error.retry_after)
        except AgentError as error:
            return EvictionResult(pod, EvictionOutcome.FAILED, str(error), error.hint)
        return EvictionResult(pod, EvictionOutcome.EVICTED)


def classify_status(status: int) -> EvictionOutcome:
    """Return what the HTTP status of an Eviction means. After a server error, the pod may have been evicted."""
    if status < 300:
        return EvictionOutcome.EVICTED
    if status == 404:
        return EvictionOutcome.GONE
    return EvictionOutcome.REJECTED if status < 500 else EvictionOutcome.FAILED


def _encode_eviction(pod: Pod) -> bytes:
    return json.dumps(
        {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": pod.namespace, "labels": _LABELS},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
    ).encode()
