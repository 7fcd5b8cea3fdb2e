"""Evicts Kubernetes pods that lack their exclusive resources, one at a time. Eviction is disabled by default.

This module keeps the time and sends the requests. The rules are in `pinfold.explain.rules.eviction_decision`.

Evictions are `intervalSeconds` apart, and start with the lowest priority. For a running pod, the interval begins when the last
evicted one has terminated, so that its replacement can take its room first. A refusal delays only its own pod, twice as long each
time, up to 64 intervals. An eviction with an unknown result counts as made.

The timers are reset when the agent restarts, and while it is paused, is not ready, or cannot read a source. Each node counts
only its own evictions, so a replacement on a node that has evicted none of its predecessors waits only `afterSeconds`.
"""

import logging
import queue
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from typing import Protocol

from pinfold.checkpoints.files import FileOps
from pinfold.config.resolve.sources import resolve_apiserver_connection
from pinfold.config.schema import Config, EvictionSection
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import Snapshot, StateManager
from pinfold.daemon.evictions.evictor import EvictionOutcome, EvictionResult, Evictor
from pinfold.daemon.evictions.history import EvictionHistoryError, load_history, save_history
from pinfold.daemon.features import Feature
from pinfold.explain.rules.eviction_backoff import History, add_eviction, without_old_series
from pinfold.explain.rules.eviction_decision import Action, Verdict, decide_eviction, describe_defect
from pinfold.explain.rules.resize_remedies import RemedyFinder
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.replicas import ReplicaListing, Workload, identify_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.events import PodEvent
from pinfold.reconcile.eviction_timers import EvictionRule, find_defect, next_eviction, waiting_since
from pinfold.reconcile.observation import Observation, RejectedPod
from pinfold.status.node_view import NodeView
from pinfold.status.series import Counters
from pinfold.support.kube.client import HTTPClient
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")
_MAX_DOUBLINGS = 6  # caps the exponential backoff for a pod whose eviction failed
_CONFIRMATION_SECONDS = 60.0  # a pod that terminates this soon after an unknown result was evicted
_MAX_TERMINATION_SECONDS = 3600.0  # for which an evicted pod delays the eviction of other running pods


class EvictionClient(Protocol):
    """The API server, as `Evictor` reaches it. Each result goes to `EvictionScheduler.submit_result`."""

    def list_replicas(self, pod: Pod, workload: Workload, delay_seconds: float) -> None: ...

    def evict(self, pod: Pod, deadline_seconds: float) -> None: ...


@dataclass(slots=True)
class _Attempts:
    """What has been tried for a pod whose timer has expired."""

    not_before: float = -inf  # monotonic; infinite while a request is under way
    requests: int = 0  # Evictions
    listing: ReplicaListing | None = None  # the last one
    is_listing_new: bool = False  # only a new one can allow an eviction
    refusal: str = ""  # why the last Eviction has failed
    announced: str = ""  # the last Event about why the pod stays


@dataclass(frozen=True, slots=True)
class _Request:
    """An Eviction, and what follows if it is made."""

    event: PodEvent
    history: History
    has_run: bool
    answered: float = inf  # monotonic


@dataclass(frozen=True, slots=True)
class _Inputs:
    """Those of the last `update`."""

    state: State
    seen: Observation
    rules: NodeRules
    rejected: tuple[RejectedPod, ...]

    def find_pod(self, uid: str) -> DesiredPod | None:
        listed = (each for each in self.seen.wanted if each.pod.uid == uid and admitted_by_kubelet(each.source))
        return next(listed, None) if uid in self.state.pods else None


class EvictionScheduler(Feature):
    """Runs the timers. The reconcile loop calls `update`; any thread may call `submit_result` and `describe`.

    emit_event: writes a Kubernetes Event.
    clock: returns monotonic time in seconds.
    get_rejected: returns the manifest pods that wait for admission.
    history, save: the evictions before this start, and what saves them before the client's next request, without blocking.
    """

    name = "evictions"

    def __init__(
        self,
        rule: EvictionRule,
        client: EvictionClient,
        counters: Counters,
        emit_event: Callable[[PodEvent], None],
        clock: Callable[[], float] = time.monotonic,
        is_ready: Callable[[], bool] = lambda: True,
        get_rejected: Callable[[], Mapping[str, RejectedPod]] = dict,
        history: History | None = None,
        save: Callable[[History], None] = lambda history: None,
    ) -> None:
        self._rule = rule
        self._client = client
        self._counters = counters
        self._emit_event = emit_event
        self._clock = clock
        self._is_ready = is_ready
        self._get_rejected = get_rejected
        self._history = history or {}
        self._save = save
        self._results: queue.SimpleQueue[EvictionResult | ReplicaListing] = queue.SimpleQueue()
        self._inputs: _Inputs | None = None
        self._since: Mapping[str, float] = {}  # when each timer has started, by UID
        self._attempts: dict[str, _Attempts] = {}  # by UID
        self._due = clock()  # the earliest time of the next eviction
        self._in_flight: _Request | None = None
        self._unconfirmed: dict[str, _Request] = {}  # by UID: the Evictions with an unknown result
        self._leaving: tuple[str, float] | None = None  # the UID of the last evicted pod that ran, and the time
        self._running_due = clock()  # the same as `_due`, for a pod that has run
        self._is_busy = False

    def submit_result(self, result: EvictionResult | ReplicaListing) -> None:
        """Queue the result of a request for the next `update` call to process."""
        self._results.put(result)

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        self.update(snapshot.state, seen, ready=self._is_ready(), rules=snapshot.rules)

    def is_busy(self) -> bool:
        return self._is_busy

    def has_changed(self, has_waiting_pods: bool) -> bool:
        return not self._results.empty()

    def add_to_view(self, view: NodeView) -> NodeView:
        return replace(view, describe_eviction=self.describe)

    def describe(self, uid: str) -> str:
        """Return whether and when a pod is evicted, for its Event and for `explain`; "" if nothing is expected."""
        inputs, attempts = self._inputs, self._attempts.get(uid, _Attempts())
        if inputs is None or (desired := inputs.find_pod(uid)) is None or desired.pod.terminating:
            return ""
        verdict = self._decide(inputs, desired, attempts.listing)
        if verdict.action is not Action.KEEP and attempts.refusal:
            return f"{verdict.message}; {attempts.refusal}"
        return verdict.message

    def update(self, state: State, seen: Observation, *, ready: bool, rules: NodeRules) -> None:
        """Process the results of requests. If the agent is ready, decide about the next pod whose timer has expired."""
        now, rule = self._clock(), self._rule
        self._is_busy = False
        self._inputs = inputs = _Inputs(state, seen, rules, tuple(self._get_rejected().values()))
        while not self._results.empty():
            self._record_result(self._results.get(), now)
        self._confirm_unknown_results(state, now)
        self._follow_leaving_pod(state, now)
        self._history = without_old_series(self._history, seen.now_seconds, rule.after_seconds)
        degraded = [uid for uid, record in state.pods.items() if record.degraded and rule.resizes]
        defective = {uid for uid in degraded if find_defect(rules.managers, state, state.pods[uid])}
        self._since = waiting_since(self._since, state, seen, ready=ready, now=now, defective=defective)
        self._attempts = {uid: self._attempts.get(uid, _Attempts()) for uid in self._since}
        not_before = {}
        for uid, attempts in self._attempts.items():
            due = self._due if state.pods[uid].has_never_started else max(self._due, self._running_due)
            not_before[uid] = inf if self._in_flight else max(attempts.not_before, due)
            if now < max(not_before[uid], self._since[uid] + rule.after_seconds):
                attempts.is_listing_new = False  # it will be outdated by then
        pod = next_eviction(state, seen, self._since, not_before, now, rule.after_seconds, defective)
        if pod is not None and (desired := inputs.find_pod(pod.uid)) is not None:
            self._act(inputs, desired, now)
            # Starting containers wait for the loop, so the next trial belongs to the next iteration.
            self._is_busy = True

    def _decide(self, inputs: _Inputs, desired: DesiredPod, listing: ReplicaListing | None) -> Verdict:
        rules, seen = inputs.rules, inputs.seen
        trials = RemedyFinder(
            seen.describe_node(rules.managers, rules.node, inputs.state), seen.devices, inputs.rejected
        )
        return decide_eviction(self._rule, trials, desired, self._history, listing, seen.now_seconds)

    def _act(self, inputs: _Inputs, desired: DesiredPod, now: float) -> None:
        pod, rule = desired.pod, self._rule
        attempts, waited_seconds = self._attempts[pod.uid], now - self._since[pod.uid]
        verdict = self._decide(inputs, desired, attempts.listing if attempts.is_listing_new else None)
        delay_seconds = verdict.at_seconds - inputs.seen.now_seconds
        attempts.is_listing_new, attempts.not_before = False, inf
        if verdict.action is Action.KEEP:
            # The delay doubles, because the pod is overdue by all earlier ones.
            backoff = min(max(waited_seconds - rule.after_seconds, rule.interval_seconds), rule.after_seconds)
            attempts.not_before = now + min(backoff, delay_seconds)
            self._announce(pod, attempts, "NotEvicted", verdict.message)
        elif verdict.action is Action.LIST:
            workload = identify_workload(desired.controller, desired.controller_name, pod.labels)
            self._client.list_replicas(pod, workload, delay_seconds)
        else:
            record = inputs.state.pods[pod.uid]
            defect = find_defect(inputs.rules.managers, inputs.state, record)
            assert defect is not None
            event = PodEvent(record.pod, defect, describe_defect(defect, record, waited_seconds), warning=True)
            history = add_eviction(self._history, inputs.state, record, inputs.seen.now_seconds)
            self._in_flight = _Request(event, history, not record.has_never_started)
            log_event(_log, logging.WARNING, "evicting", pod=pod.namespaced_name, uid=pod.uid, message=event.message)
            self._save(history)  # first, because the agent may end before the response arrives
            self._client.evict(pod, verdict.at_seconds)

    def _announce(self, pod: Pod, attempts: _Attempts, reason: str, message: str) -> None:
        if message != attempts.announced:
            attempts.announced = message
            log_event(_log, logging.WARNING, "not evicted", pod=pod.namespaced_name, uid=pod.uid, message=message)
            self._emit_event(PodEvent(pod, reason, message, warning=True))

    def _record_result(self, result: EvictionResult | ReplicaListing, now: float) -> None:
        if isinstance(result, ReplicaListing):
            if attempts := self._attempts.get(result.uid):
                attempts.listing, attempts.is_listing_new, attempts.not_before = result, True, now
            return
        assert self._in_flight is not None
        request, self._in_flight = replace(self._in_flight, answered=now), None
        pod, outcome, attempts = result.pod, result.outcome, self._attempts.get(result.pod.uid, _Attempts())
        self._counters.add("pinfold_evictions_total", outcome=str(outcome))
        attempts.requests += 1
        again = max(
            self._rule.interval_seconds * (1 << min(attempts.requests, _MAX_DOUBLINGS)), result.retry_after or 0
        )
        attempts.not_before = now + again
        level = logging.INFO if outcome in (EvictionOutcome.EVICTED, EvictionOutcome.GONE) else logging.WARNING
        facts = {"message": result.message, "hint": result.hint, "again_in_seconds": f"{again:.0f}"}
        log_event(_log, level, f"eviction {outcome}", pod=pod.namespaced_name, uid=pod.uid, **facts)
        if outcome in (EvictionOutcome.EVICTED, EvictionOutcome.FAILED):
            self._due, self._history = now + self._rule.interval_seconds, request.history
        else:
            self._save(self._history)
        if outcome is EvictionOutcome.EVICTED:
            self._confirm(request, now)
        elif outcome is EvictionOutcome.FAILED:
            self._unconfirmed[pod.uid] = request
        if outcome in (EvictionOutcome.REJECTED, EvictionOutcome.FAILED):
            what = "was refused" if outcome is EvictionOutcome.REJECTED else "was not confirmed"
            attempts.refusal = f"the eviction {what}, and pinfold tries again if the pod stays: {result.message}"
            self._announce(pod, attempts, "EvictionFailed", attempts.refusal)

    def _confirm(self, request: _Request, now: float) -> None:
        self._unconfirmed.pop(request.event.pod.uid, None)
        self._emit_event(request.event)
        if request.has_run:
            self._leaving = request.event.pod.uid, now

    def _confirm_unknown_results(self, state: State, now: float) -> None:
        for uid, request in list(self._unconfirmed.items()):
            if now >= request.answered + _CONFIRMATION_SECONDS:
                del self._unconfirmed[uid]
            elif uid not in state.pods or state.pods[uid].phase is PodPhase.TERMINATING:
                self._confirm(request, now)

    def _follow_leaving_pod(self, state: State, now: float) -> None:
        """Give the last pod's replacement time to arrive, so that its room is not counted twice."""
        if self._leaving is not None:
            uid, since = self._leaving
            self._running_due = now + self._rule.interval_seconds
            if uid not in state.pods or now > since + _MAX_TERMINATION_SECONDS:
                self._leaving = None


def build_eviction_rule(section: EvictionSection) -> EvictionRule:
    """Return the rule for the settings of `enforcement.eviction`."""
    return EvictionRule(section.afterSeconds, section.intervalSeconds, bool(section.resizes), section.resizes is True)


def start_evictions(
    config: Config,
    state_manager: StateManager,
    counters: Counters,
    emit_event: Callable[[PodEvent], None],
    wake_loop: Callable[[], None],
    is_ready: Callable[[], bool],
    stack: ExitStack,
) -> EvictionScheduler:
    """Start the eviction worker. Raises ConfigError if no API server is configured.

    wake_loop: called when a request has finished.
    """
    section, directory = config.enforcement.eviction, state_manager.directory
    assert section is not None

    def on_result(result: EvictionResult | ReplicaListing) -> None:
        evictions.submit_result(result)
        wake_loop()

    def save(history: History) -> None:
        try:
            save_history(directory, FileOps(), history)
        except EvictionHistoryError as error:
            log_event(_log, logging.WARNING, str(error), hint=error.hint)

    history = None
    try:
        history = load_history(directory, FileOps())
    except EvictionHistoryError as error:
        log_event(_log, logging.WARNING, str(error), hint=error.hint)
    evictor = Evictor(HTTPClient(resolve_apiserver_connection(config)), on_result)
    evictions = EvictionScheduler(
        build_eviction_rule(section),
        evictor,
        counters,
        emit_event,
        is_ready=is_ready,
        get_rejected=lambda: state_manager.rejected,
        history=history,
        save=lambda history: evictor.call(partial(save, history)),
    )
    evictor.worker.start()
    stack.callback(evictor.worker.stop)
    return evictions
