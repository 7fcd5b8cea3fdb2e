"""Asks the API server to evict pods (policy/v1 Eviction), one at a time from a thread of its own.

The API server judges disruption budgets. A precondition on the UID makes it safe to ask again after an answer that was lost:
another pod of the same name is never meant. Source: Kubernetes API, policy/v1 Eviction, and `pods/eviction` of core/v1.
"""

from __future__ import annotations

import json
import queue
from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum

from agent.errors import AgentError
from agent.kube.client import Server, StatusError
from agent.model.pod import Pod
from agent.worker import Worker

_MAX_ANSWER = 64 << 10
_RIGHTS = "give the account what examples/kubernetes/rbac-eviction.yaml has"


class EvictionOutcome(StrEnum):
    """What became of an eviction."""

    EVICTED = "evicted"  # the pod is being deleted
    GONE = "gone"  # there is no such pod any more
    REFUSED = "refused"  # not now: a disruption budget, or the server has too much to do
    FAILED = "failed"  # not known, or not allowed


@dataclass(frozen=True, slots=True)
class Evicted:
    """The API server's answer about one pod."""

    pod: Pod
    outcome: EvictionOutcome
    message: str = ""  # why the pod was not evicted
    hint: str = ""
    retry_after: float | None = None  # seconds that the server asks to wait, None where it does not say


class Evictor:
    """ended: called with every answer, in the evictor's thread."""

    def __init__(self, server: Server, ended: Callable[[Evicted], None]) -> None:
        self._server = server
        self._ended = ended
        self._asked: queue.SimpleQueue[Pod | None] = queue.SimpleQueue()
        self.worker = Worker("evictions", self._run, self._wake)

    def evict(self, pod: Pod) -> None:
        """Queue the eviction of a pod; returns at once."""
        self._asked.put(pod)

    def _wake(self) -> None:
        self._asked.put(None)
        self._server.abort()

    def _run(self) -> None:
        while not self.worker.stopping.is_set():
            pod = self._asked.get()
            if pod is None:
                continue
            try:
                answer = self._ask(pod)
            except Exception as error:  # the caller evicts no other pod until it has a result
                self._ended(Evicted(pod, EvictionOutcome.FAILED, f"internal error: {type(error).__name__}: {error}"))
                raise
            if not self.worker.stopping.is_set():
                self._ended(answer)

    def _ask(self, pod: Pod) -> Evicted:
        path = f"/api/v1/namespaces/{pod.namespace}/pods/{pod.name}/eviction"
        try:
            self._server.send("POST", path, _encode(pod), "application/json", limit=_MAX_ANSWER)
        except StatusError as error:
            return _said_no(pod, error)
        except AgentError as error:
            return Evicted(pod, EvictionOutcome.FAILED, str(error), error.hint)
        return Evicted(pod, EvictionOutcome.EVICTED)


def _said_no(pod: Pod, error: StatusError) -> Evicted:
    match error.status:
        case 404:
            return Evicted(pod, EvictionOutcome.GONE, str(error))
        case 409 | 429:  # 409: another pod has the name by now, or another writer changes this one
            return Evicted(pod, EvictionOutcome.REFUSED, str(error), retry_after=error.retry_after)
        case 403:
            return Evicted(pod, EvictionOutcome.FAILED, str(error), _RIGHTS)
        case _:
            return Evicted(pod, EvictionOutcome.FAILED, str(error), error.hint, error.retry_after)


def _encode(pod: Pod) -> bytes:
    return json.dumps(
        {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod.name, "namespace": pod.namespace},
            "deleteOptions": {"preconditions": {"uid": pod.uid}},
        }
    ).encode()
