"""Evicts pods that are still unplaced (without their exclusive resources), or cannot grow in place, after a timeout.

Pods are evicted one at a time, with an Event for each. Eviction is disabled by default.
"""

from __future__ import annotations

import logging
import queue
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack

from agent.config.schema import Config, EvictionSection
from agent.daemon.decide.state import NodeRules, Snapshot
from agent.daemon.features import Feature
from agent.kube.client import HTTPClient
from agent.kube.evictor import EvictionOutcome, EvictionResult, Evictor
from agent.log import log_event
from agent.model.pod import Pod
from agent.model.state import PodRecord, State
from agent.policy.dry_run.remedies import RemedyFinder
from agent.policy.dry_run.replacement import decide_eviction, describe_replacement, is_too_large
from agent.policy.reconcile.events import PodEvent
from agent.policy.reconcile.eviction import (
    EvictionRule,
    Workload,
    find_outgrown_pods,
    identify_workload,
    next_eviction,
    waiting_since,
)
from agent.policy.reconcile.observation import Observation, Refused
from agent.serve.series import Counters
from agent.setup.sources import resolve_apiserver_connection

_log = logging.getLogger("pinfold")
_UNPLACED = "EvictedUnplaced"
_REPEAT_SECONDS = 3600.0  # after an eviction for a resize, the workload's newer pods are exempt for this long
_MAX_DOUBLINGS = 6  # caps the exponential backoff for a pod whose eviction failed


class EvictionScheduler(Feature):
    """Schedules the eviction of unplaced pods. The reconcile loop calls `update`; any thread may call `submit_result`.

    evict: starts an eviction without blocking.
    emit_event: writes a Kubernetes Event.
    clock: returns monotonic time in seconds.
    get_rejected: returns the manifest pods that wait for admission.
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
        get_rejected: Callable[[], Mapping[str, Refused]] = dict,
    ) -> None:
        self._get_rejected = get_rejected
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
        self._requested_seconds = 0.0  # the Unix time of the current eviction
        self._evicted_seconds: dict[Workload, float] = {}  # see `find_outgrown_pods`
        self._leaving: Pod | None = None  # it was evicted for a resize, and has not terminated yet
        self._resizes_due = clock()
        self._passed_over: set[str] = set()  # UIDs of the pods whose trials have failed, until all others are tried
        self._seen = Observation()  # the last one

    def submit_result(self, result: EvictionResult) -> None:
        """Queue the result of an eviction for the next `update` call to process."""
        self._results.put(result)

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        self.update(snapshot.state, seen, ready=self._is_ready(), rules=snapshot.rules)

    def is_busy(self) -> bool:
        return bool(self._passed_over)

    def update(self, state: State, observation: Observation, *, ready: bool, rules: NodeRules | None = None) -> None:
        """Process the results of finished evictions. If the agent is ready, evict the next pod whose timeout has expired."""
        now = self._clock()
        while not self._results.empty():
            self._record_result(self._results.get(), now)
        self._seen = observation
        self._follow_evicted_pods(state, now, observation.now_seconds)
        outgrown = self._find_outgrown_pods(state, rules)
        self._since = waiting_since(self._since, state, observation, ready=ready, now=now, outgrown=outgrown)
        for uid in self._failures.keys() - state.pods.keys():
            del self._failures[uid], self._not_before[uid]
        if self._in_flight is not None or now < self._due:
            return
        candidates = outgrown if now >= self._resizes_due else set()
        untried = {uid: since for uid, since in self._since.items() if uid not in self._passed_over}
        pod = next_eviction(state, observation, untried, self._not_before, now, self._rule.after_seconds, candidates)
        if pod is None:
            self._passed_over.clear()
            return
        self._in_flight = event = self._decide(state, rules, state.pods[pod.uid], now - self._since[pod.uid])
        if event is None:  # Starting containers wait for the loop, so the next trial belongs to the next iteration.
            self._since = {**self._since, pod.uid: now}
            self._passed_over.add(pod.uid)
            return
        self._passed_over.clear()
        self._requested_seconds = observation.now_seconds
        self._due = now + self._rule.interval_seconds
        log_event(_log, logging.WARNING, "evicting", pod=pod.namespaced_name, uid=pod.uid, message=event.message)
        self._evict(pod)

    def describe_replacement(self, state: State, rules: NodeRules, record: PodRecord) -> str:
        """Return whether and when a pod that waits is evicted, for its Event."""
        controller = next((each.controller for each in self._seen.wanted if each.pod.uid == record.pod.uid), None)
        if controller is None:
            return ""
        outgrown = self._find_outgrown_pods(state, rules)
        return describe_replacement(self._rule, self._start_trials(state, rules), record, controller, outgrown)

    def _find_outgrown_pods(self, state: State, rules: NodeRules | None) -> set[str]:
        if not self._rule.resizes or rules is None:
            return set()
        return find_outgrown_pods(rules.managers, state, self._evicted_seconds, with_split=not self._rule.needs_room)

    def _decide(self, state: State, rules: NodeRules | None, record: PodRecord, seconds: float) -> PodEvent | None:
        """Return the Event for the eviction of a pod that has waited this long; None if the pod stays."""
        trials = None if rules is None else self._start_trials(state, rules)
        if record.unplaced is None:
            return None if trials is None else decide_eviction(self._rule, trials, record)
        if trials is not None and is_too_large(self._rule, trials, record):
            return None
        message = f"unplaced on this node for {seconds:.0f} s: {record.unplaced.message}"
        return PodEvent(record.pod, _UNPLACED, message, warning=True)

    def _start_trials(self, state: State, rules: NodeRules) -> RemedyFinder:
        seen, rejected = self._seen, self._get_rejected().values()
        return RemedyFinder(rules.managers, rules.node, state, seen.devices, is_paused=seen.paused, rejected=rejected)

    def _follow_evicted_pods(self, state: State, now: float, unix_seconds: float) -> None:
        """Forget old evictions, and give the last pod's replacement time to arrive, so that its room is not counted twice."""
        for workload, seconds in list(self._evicted_seconds.items()):
            if unix_seconds >= seconds + _REPEAT_SECONDS:
                del self._evicted_seconds[workload]
        if self._leaving is not None:
            self._resizes_due = now + self._rule.interval_seconds
            is_overdue = identify_workload(self._leaving) not in self._evicted_seconds
            if is_overdue or self._leaving.uid not in state.pods:
                self._leaving = None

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
            if event.reason != _UNPLACED:
                self._evicted_seconds.setdefault(identify_workload(pod), self._requested_seconds)
                self._leaving = pod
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


def build_eviction_rule(section: EvictionSection) -> EvictionRule:
    """Return the rule for the settings of `enforcement.eviction`."""
    needs_room = section.resizes != "always"
    return EvictionRule(section.afterSeconds, section.intervalSeconds, bool(section.resizes), needs_room)


def start_evictions(
    config: Config,
    counters: Counters,
    emit_event: Callable[[PodEvent], None],
    wake_loop: Callable[[], None],
    is_ready: Callable[[], bool],
    get_rejected: Callable[[], Mapping[str, Refused]],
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
    rule = build_eviction_rule(section)
    evictions = EvictionScheduler(
        rule, evictor.evict, counters, emit_event, is_ready=is_ready, get_rejected=get_rejected
    )
    evictor.worker.start()
    stack.callback(evictor.worker.stop)
    return evictions
