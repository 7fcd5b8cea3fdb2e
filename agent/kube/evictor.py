"""Evicts pods through the API server (policy/v1 Eviction), one at a time, from a background thread.

The API server enforces PodDisruptionBudgets. A UID precondition makes it safe to retry after a lost response, because a new
pod with the same name never matches. Source: Kubernetes API, policy/v1 Eviction, and `pods/eviction` of core/v1.
"""

from __future__ import annotations

import json
import queue
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from agent.errors import AgentError
from agent.kube.client import HTTPClient, StatusError
from agent.model.pod import Pod
from agent.process.worker import Worker

_MAX_ANSWER = 64 << 10
_LABELS = {"app.kubernetes.io/managed-by": "pinfold"}  # the chart's admission policies require and select it
_RBAC_HINT = "grant the service account `create` on pods/eviction; see `pinfold docs kubelet`"


class EvictionOutcome(StrEnum):
    """The outcome of an eviction request."""

    EVICTED = "evicted"  # the pod is being deleted
    GONE = "gone"  # the pod no longer exists
    REJECTED = "refused"  # temporarily, by a disruption budget, or an overloaded server
    FAILED = "failed"  # the result is unknown, or permission was denied


@dataclass(frozen=True, slots=True)
class EvictionResult:
    """The result of an eviction request for one pod."""

    pod: Pod
    outcome: EvictionOutcome
    message: str = ""  # why the pod was not evicted
    hint: str = ""
    retry_after: float | None = None  # seconds from the Retry-After header; None if it is absent


class Evictor:
    """Sends eviction requests from its own thread, `worker`.

    on_result: called in the worker thread with the result of each eviction.
    """

    def __init__(self, server: HTTPClient, on_result: Callable[[EvictionResult], None]) -> None:
        self._server = server
        self._on_result = on_result
        self._pending: queue.SimpleQueue[Pod | None] = queue.SimpleQueue()
        self.worker = Worker("evictions", self._run, self._interrupt_worker)

    def evict(self, pod: Pod) -> None:
        """Queue the eviction of a pod without blocking."""
        self._pending.put(pod)

    def _interrupt_worker(self) -> None:
        self._pending.put(None)
        self._server.abort()

    def _run(self) -> None:
        while not self.worker.stopping.is_set():
            pod = self._pending.get()
            if pod is None:
                continue
            try:
                result = self._request_eviction(pod)
            except Exception as error:  # the caller evicts no other pod until it has a result
                self._on_result(
                    EvictionResult(pod, EvictionOutcome.FAILED, f"internal error: {type(error).__name__}: {error}")
                )
                raise
            if not self.worker.stopping.is_set():
                self._on_result(result)

    def _request_eviction(self, pod: Pod) -> EvictionResult:
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/eviction"
        try:
            self._server.send("POST", path, _encode_eviction(pod), "application/json", limit=_MAX_ANSWER)
        except StatusError as error:
            return _error_to_eviction_result(pod, error)
        except AgentError as error:
            return EvictionResult(pod, EvictionOutcome.FAILED, str(error), error.hint)
        return EvictionResult(pod, EvictionOutcome.EVICTED)


def _error_to_eviction_result(pod: Pod, error: StatusError) -> EvictionResult:
    match error.status:
        case 404:
            return EvictionResult(pod, EvictionOutcome.GONE, str(error))
        case 409 | 429:  # 409: the name now belongs to another pod, or a concurrent update conflicted
            return EvictionResult(pod, EvictionOutcome.REJECTED, str(error), retry_after=error.retry_after)
        case 403:
            return EvictionResult(pod, EvictionOutcome.FAILED, str(error), _RBAC_HINT)
        case _:
            return EvictionResult(pod, EvictionOutcome.FAILED, str(error), error.hint, error.retry_after)


def _encode_eviction(pod: Pod) -> bytes:
    return json.dumps(
        {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": pod.namespace, "labels": _LABELS},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
    ).encode()
