"""Evicts pods that are still unplaced (without their exclusive resources), or cannot grow in place, after a timeout.

Pods are evicted one at a time, with an Event for each. Eviction is disabled by default.
"""

from __future__ import annotations

import logging
import queue
import time
from collections.abc import Callable, Hashable, Mapping
from contextlib import ExitStack

from agent.config.schema import Config
from agent.daemon.decide.state import Snapshot
from agent.daemon.features import Feature
from agent.kube.client import HTTPClient
from agent.kube.evictor import EvictionOutcome, EvictionResult, Evictor
from agent.log import log_event
from agent.model.pod import Pod
from agent.model.state import State
from agent.policy.managers import Managers
from agent.policy.reconcile.events import PodEvent
from agent.policy.reconcile.eviction import (
    EvictionRule,
    find_outgrown_pods,
    identify_resize,
    next_eviction,
    waiting_since,
)
from agent.policy.reconcile.observation import Observation
from agent.serve.series import Counters
from agent.setup.sources import resolve_apiserver_connection

_log = logging.getLogger("pinfold")
_MAX_REMEMBERED_RESIZES = 1000
_MAX_DOUBLINGS = 6  # caps the exponential backoff for a pod whose eviction failed


class EvictionScheduler(Feature):
    """Schedules the eviction of unplaced pods. The reconcile loop calls `update`; any thread may call `submit_result`.

    evict: starts an eviction without blocking.
    emit_event: writes a Kubernetes Event.
    clock: returns monotonic time in seconds.
    """

    name = "evictions"

    def __init__(
        self,
        rule: EvictionRule,
        evict: Callable[[Pod], None],
        counters: Counters,
        emit_event: Callable[[PodEvent], None],
        clock: Callable[[], float] = time.monotonic,
        is_ready: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_ready = is_ready
        self._rule = rule
        self._evict = evict
        self._counters = counters
        self._emit_event = emit_event
        self._clock = clock
        self._results: queue.SimpleQueue[EvictionResult] = queue.SimpleQueue()
        self._since: Mapping[str, float] = {}
        self._failures: dict[str, int] = {}
        self._not_before: dict[str, float] = {}
        self._due = clock()
        self._in_flight: PodEvent | None = None  # written if the current eviction succeeds
        self._evicted_seconds: dict[Hashable, float] = {}  # see `find_outgrown_pods`

    def submit_result(self, result: EvictionResult) -> None:
        """Queue the result of an eviction for the next `update` call to process."""
        self._results.put(result)

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        self.update(snapshot.state, seen, ready=self._is_ready(), managers=snapshot.rules.managers)

    def update(self, state: State, observation: Observation, *, ready: bool, managers: Managers | None = None) -> None:
        """Process the results of finished evictions. If the agent is ready, evict the next pod whose timeout has expired."""
        now = self._clock()
        while not self._results.empty():
            self._record_result(self._results.get(), now)
        outgrown: set[str] = set()
        if self._rule.resizes and managers is not None:
            outgrown = find_outgrown_pods(managers, state, self._evicted_seconds)
        self._since = waiting_since(self._since, state, observation, ready=ready, now=now, outgrown=outgrown)
        for uid in self._failures.keys() - state.pods.keys():
            del self._failures[uid], self._not_before[uid]
        if self._in_flight is not None or now < self._due:
            return
        pod = next_eviction(state, observation, self._since, self._not_before, now, self._rule.after_seconds, outgrown)
        if pod is None:
            return
        record = state.pods[pod.uid]
        if record.unplaced is not None:
            message = f"unplaced on this node for {now - self._since[pod.uid]:.0f} s: {record.unplaced.message}"
            self._in_flight = PodEvent(pod, "EvictedUnplaced", message, warning=True)
        else:
            message = "the new size can never be pinned in place, so the pod must be recreated with that size"
            self._in_flight = PodEvent(pod, "EvictedForResize", message, warning=True)
            self._evicted_seconds.setdefault(identify_resize(record.pod), observation.now_seconds)
            if len(self._evicted_seconds) > _MAX_REMEMBERED_RESIZES:
                del self._evicted_seconds[next(iter(self._evicted_seconds))]
        self._due = now + self._rule.interval_seconds
        log_event(_log, logging.WARNING, "evicting", pod=pod.namespaced_name, uid=pod.uid, message=message)
        self._evict(pod)

    def _record_result(self, result: EvictionResult, now: float) -> None:
        event = self._in_flight
        pod = result.pod if event is None else event.pod
        self._in_flight = None
        self._counters.add("pinfold_evictions_total", outcome=str(result.outcome))
        again = self._back_off(pod, result, now)
        level = logging.INFO if result.outcome in (EvictionOutcome.EVICTED, EvictionOutcome.GONE) else logging.WARNING
        log_event(
            _log,
            level,
            f"eviction {result.outcome}",
            pod=pod.namespaced_name,
            uid=pod.uid,
            message=result.message,
            hint=result.hint,
            again_in_seconds=f"{again:.0f}",
        )
        if result.outcome is EvictionOutcome.EVICTED and event is not None:
            self._emit_event(event)

    def _back_off(self, pod: Pod, result: EvictionResult, now: float) -> float:
        """Schedule the next attempt to evict this pod, and return the backoff in seconds.

        The backoff applies after every attempt, including a successful one. A general failure, such as an API server
        error, also delays the eviction of all other pods.
        """
        failures = self._failures[pod.uid] = self._failures.get(pod.uid, 0) + 1
        doubled = self._rule.interval_seconds * float(1 << min(failures, _MAX_DOUBLINGS))
        wait = max(doubled, result.retry_after or 0.0)
        self._not_before[pod.uid] = now + wait
        if result.outcome is EvictionOutcome.FAILED:
            self._due = max(self._due, now + wait)
        return wait


def start_evictions(
    config: Config,
    counters: Counters,
    emit_event: Callable[[PodEvent], None],
    wake_loop: Callable[[], None],
    is_ready: Callable[[], bool],
    stack: ExitStack,
) -> EvictionScheduler:
    """Start the eviction worker. Raises ConfigError if no API server is configured.

    wake_loop: called when an eviction request has finished.
    """
    section = config.enforcement.eviction
    assert section is not None

    def on_result(result: EvictionResult) -> None:
        evictions.submit_result(result)
        wake_loop()

    evictor = Evictor(HTTPClient(resolve_apiserver_connection(config)), on_result)
    rule = EvictionRule(section.afterSeconds, section.intervalSeconds, section.resizes)
    evictions = EvictionScheduler(rule, evictor.evict, counters, emit_event, is_ready=is_ready)
    evictor.worker.start()
    stack.callback(evictor.worker.stop)
    return evictions
