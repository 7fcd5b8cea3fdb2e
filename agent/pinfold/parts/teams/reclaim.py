"""Carries out reclaim: saves each decision, then stops its victims, and starts their units again at their return.

`pinfold.parts.teams.rules.reclaim` decides, and the reconciliation releases the victims. Each step compares the saved evictions
with the state, so an agent that is killed at any point continues where it was. Only SIGTERM, or the request to start the
units, can then be sent twice. No unit is stopped before its name is saved.

No pin is evicted while systemd does not answer, or takes too long to list the units (`stopping._PLAN_SECONDS`). A trigger or a
container that starts during an eviction is stopped within _CHECK_SECONDS. A `systemctl start` that has failed meanwhile is not
repeated at the return. A finished eviction is shown for an hour.

The units return when the pod is admitted again and its allocation is applied, even if `queues.reclaim` was turned off. They
also return when the pin's manifest is deleted, and with `pinfold unpin`, `pinfold release --apply` or the removal of pinfold.
After a release, `pinfold pause --off` stops them again if the pod still waits. If the file `evictions` is damaged or deleted
while the agent is down, the service can start, and the administrator must start its units.
"""

import logging
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import Snapshot, StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature, Query
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.model.eviction import Eviction, EvictionPhase, StopEffect
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, ProblemKind
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.parts.teams.evictions_file import EvictionsFile, EvictionsFileError
from pinfold.parts.teams.rules.candidates import describe_harm, index_pods
from pinfold.parts.teams.rules.eviction_phases import follow_evictions
from pinfold.parts.teams.rules.handler import QueueHandler
from pinfold.parts.teams.rules.reclaim import decide_evictions
from pinfold.parts.teams.rules.trial import QueueInputs, Trial, find_waiting_pods
from pinfold.parts.teams.rules.unit_graph import StopPlan, hand_over
from pinfold.parts.teams.start_inhibitors import StartInhibitors
from pinfold.parts.teams.stopping import WorkloadStopper
from pinfold.policies.pods.host_workloads import (
    is_host_workload,
    manifest_name,
    may_be_evicted,
    systemd_service_for_pod,
)
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.status.node_view import NodeView
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
lazy from pinfold.parts.queues.host.gate import HostQueues

_CHECK_SECONDS = 10.0  # how often to ask systemd about the units of waiting victims, and about obstacles
_SLOW_SECONDS = 2.0  # after a longer reading of the units, queries and checks use its result for a while
_REST_FACTOR = 4  # that while, in multiples of the reading's duration
_DISK_HINT = "check the free space and the permissions of the state directory"
_OVERDUE_SECONDS = 120.0  # after the grace period, a stop is a problem; systemd's default timeout is 90 s
_log = logging.getLogger("pinfold")


class HostReclaim(Feature):
    """The evictions of this host. Used only by the reconcile loop, except for reading `evictions`.

    access: the queues, whose handler gets the evictions. Without `queues.reclaim`, earlier evictions are still finished.
    """

    name = "reclaim"

    def __init__(
        self,
        state_manager: StateManager,
        enforcement: Enforcement,
        counters: Counters,
        access: QueueAccess | None,
        stopper: WorkloadStopper | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._access = access
        self._get_queues = access.read_for_reclaim if access is not None else lambda: None
        if access is not None:
            access.add_evictions = self._add_evictions
        self._clock = clock
        self._rest_end = -math.inf
        self._queues: HostQueues | None = None  # of the current update
        self._manager = state_manager
        self._enforcement = enforcement
        self._counters = counters
        self._stopper = stopper or WorkloadStopper(enforcement.hierarchy, enforcement.exec_cgroups, enforcement.slices)
        self._file = EvictionsFile(state_manager.directory, state_manager.file_ops)
        self._calls = state_manager.calls or BoundedCalls()
        self._errors: tuple[Problem, ...] = ()
        self._load_errors: tuple[Problem, ...] = ()
        self._checked_seconds = -math.inf  # when systemd was last asked without a change to carry out
        self._is_queried = False
        self.stop_effects: Mapping[str, StopEffect] = {}  # as last read
        self.evictions: tuple[Eviction, ...] = ()
        try:
            self.evictions = self._file.load()
        except EvictionsFileError as error:
            self._load_errors = (Problem.from_error(error, ProblemKind.STATE, [self._file.path]),)
            log_event(_log, logging.ERROR, "evictions not loaded", error=error, hint=error.hint)
        self._saved: tuple[Eviction, ...] | None = self.evictions  # None if the file's content is uncertain
        victims = [eviction.uid for eviction in self.evictions]
        self._inhibitors = StartInhibitors(state_manager.directory, state_manager.file_ops, self._calls, victims)

    def is_busy(self) -> bool:
        is_stopping = any(eviction.phase is EvictionPhase.STOPPING for eviction in self.evictions)
        return is_stopping or self._is_queried or bool(self._errors)

    def problems(self) -> tuple[Problem, ...]:
        """Return a message for each step that has failed."""
        return (*self._load_errors, *self._inhibitors.problems(), *self._errors)

    def refresh(self, query: Query | None) -> bool:
        """Read what a query shows about units. `explain` shows the effects of stops even if no pod waits."""
        if query is not None and not self._is_resting:
            if (query.explains or self._manager.rejected) and self._get_queues() is not None:
                self._read_stop_effects()
            self._is_queried = any(eviction.saved_units for eviction in self.evictions)
        return self.is_busy()

    @property
    def handlers(self) -> Handlers:
        label = self._manager.rules.options.queue_label
        return [QueueHandler(self._add_evictions(QueueInputs()), (label,))] if self._access is None else ()

    def add_to_view(self, view: NodeView) -> NodeView:
        return replace(view, evictions=self.evictions, stop_effects=self.stop_effects)

    def _add_evictions(self, queues: QueueInputs) -> QueueInputs:
        return replace(queues, evictions=self.evictions, stop_effects=self.stop_effects)

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        """Begin the next reclaim, stop its victims, and start those that may return."""
        manager = self._manager
        errors: list[Problem] = []
        waiting = find_waiting_pods(manager.state, manager.rejected)
        if not waiting and not self.evictions and not self._errors and not self._inhibitors.may_exist:
            return
        is_recent = 0 <= seen.now_seconds - self._checked_seconds < _CHECK_SECONDS
        # A query's own reading may have begun a rest. Frequent queries would then postpone the check forever.
        is_check_due = self._is_queried or not (is_recent or self._is_resting)
        self._is_queried = False
        if is_check_due:
            self._checked_seconds = seen.now_seconds
            if self.evictions and not self._file.path.exists():
                self._saved = None
        self._queues = self._get_queues()
        queues = QueueInputs(reclaim=self._queues)
        self.evictions = follow_evictions(manager.state, seen, self._add_evictions(queues))
        if self._queues is not None:
            self._decide(seen, queues, waiting, errors, is_check_due=is_check_due)
        inhibited = self._find_inhibited(seen, errors)
        try:
            self._inhibitors.set(inhibited)
        except OSError as error:
            message = f"{manager.directory}: {error.strerror}; evicted services cannot be held or let go"
            errors.append(Problem(message, files=[manager.directory], remedy=_DISK_HINT))
        with self._resting_if_slow():
            self._stop_victims(inhibited, seen.now_seconds, errors, is_check_due=is_check_due)
        self._give_back(inhibited, errors)
        self.evictions = follow_evictions(manager.state, seen, self._add_evictions(queues))
        self._save(self.evictions, errors)
        for problem in set(errors).difference(self._errors):
            log_event(_log, logging.ERROR, "reclaim", problem=problem)
        self._errors = tuple(dict.fromkeys(errors))

    @property
    def _is_resting(self) -> bool:
        return self._clock() < self._rest_end

    @contextmanager
    def _resting_if_slow(self) -> Iterator[None]:
        """Keep the checks of very many units from taking up most of the loop's time."""
        start = self._clock()
        yield
        duration = self._clock() - start
        if duration > _SLOW_SECONDS:
            self._rest_end = max(self._rest_end, self._clock()) + _REST_FACTOR * duration

    # --- the decision ---

    def _decide(
        self,
        seen: Observation,
        queues: QueueInputs,
        waiting: Sequence[Pod],
        errors: list[Problem],
        *,
        is_check_due: bool,
    ) -> None:
        """Begin the next reclaim. systemd is asked only if there are victims, or if its last answer may prevent them."""
        manager = self._manager
        known = self.stop_effects

        def decide() -> Sequence[Eviction]:
            trial = Trial(manager.managers, manager.node_capacity, seen, self._add_evictions(queues), manager.rejected)
            return decide_evictions(trial, manager.state, waiting)

        new = decide()
        has_obstacles = any(effect.obstacle or effect.pins for effect in known.values())
        if not new and not (waiting and has_obstacles and is_check_due):
            return
        plans = self._read_stop_effects()
        if self.stop_effects != known:
            new = decide()
        begun = []
        for eviction in new:
            plan = plans.get(eviction.uid, StopPlan())
            named = replace(eviction, message=plan.effect.add_to(eviction.message))
            begun.append(_with_plan(named, manager.state.pods[eviction.uid].pod, plan, is_first=True))
        if begun and self._save((*self.evictions, *begun), errors):
            self.evictions += tuple(begun)

    def _read_stop_effects(self) -> Mapping[str, StopPlan]:
        """Update `stop_effects`, and return the plans that they come from."""
        admitted = (record.pod for record in self._manager.state.pods.values())
        pods = [pod for pod in admitted if is_host_workload(pod.uid) and may_be_evicted(pod)]
        with self._resting_if_slow():
            try:
                plans = self._stopper.plan_stops(pods, self._list_pins())
            except CgroupError as error:
                effect = StopEffect(obstacle=f"the units that depend on it are unknown: {error}")
                plans = {pod.uid: StopPlan(effect) for pod in pods}
        self.stop_effects = {uid: plan.effect for uid, plan in plans.items() if plan.effect != StopEffect()}
        return plans

    def _list_pins(self) -> list[Pod]:
        admitted = [record.pod for record in self._manager.state.pods.values()]
        waiting = [rejection.pod for rejection in self._manager.rejected.values()]
        return [pod for pod in (*admitted, *waiting) if is_host_workload(pod.uid)]

    # --- the stop ---

    def _check_stop(self, eviction: Eviction, plan: StopPlan) -> str:
        """Repeat the decision's check for the pins that would stop now. Return the harm, or ""."""
        admitted = (record.pod for record in self._manager.state.pods.values())
        pods = index_pods(admitted, (rejection.pod for rejection in self._manager.rejected.values()))
        return describe_harm(replace(plan.effect, pins=plan.stopped_pins), pods, self._queues, eviction.reclaimer)

    def _find_inhibited(self, seen: Observation, errors: list[Problem]) -> dict[str, Pod | None]:
        """Return the evicted pins that may not run, by UID. The pod is None if its manifest cannot be read."""
        state = self._manager.state
        wanted = {desired.pod.uid: desired.pod for desired in seen.wanted}
        inhibited: dict[str, Pod | None] = {}
        for eviction in self.evictions:
            uid = eviction.uid
            if eviction.phase is EvictionPhase.FINISHED or not is_host_workload(uid) or self._is_released:
                continue
            if uid not in state.pods:
                if uid in wanted or "manifests" in seen.silent_sources or self._has_manifest(eviction):
                    inhibited[uid] = wanted.get(uid)
            elif eviction.is_in_progress(state) or not self._is_applied(eviction, errors):
                inhibited[uid] = state.pods[uid].pod
        return inhibited

    @property
    def _is_released(self) -> bool:
        return self._manager.mode is Mode.RELEASED

    def _has_manifest(self, eviction: Eviction) -> bool:
        """Return whether the pin's manifest exists. One that an edit has broken does not end the eviction."""
        directory = self._manager.rules.options.manifests
        return directory is not None and os.path.lexists(directory / manifest_name(eviction.pod.partition("/")[2]))

    def _is_applied(self, eviction: Eviction, errors: list[Problem]) -> bool:
        try:
            if not self._enforcement.plan_writes(self._manager.snapshot.enforcement_target, [eviction.uid]):
                return True
            why = "its allocation is not applied yet"
        except CgroupError as error:
            why = str(error)
        errors.append(
            Problem(
                f"cannot start evicted pod {eviction.pod}: {why}", pods=[eviction.pod], remedy="see the other problems"
            )
        )
        return False

    def _stop_victims(
        self, inhibited: Mapping[str, Pod | None], now: float, errors: list[Problem], *, is_check_due: bool
    ) -> None:
        for index, eviction in enumerate(self.evictions):
            try:
                if eviction.is_in_progress(self._manager.state):
                    self._stop_victim(index, now, errors)
                elif eviction.phase is EvictionPhase.WAITING and eviction.uid in inhibited:
                    self._keep_stopped(index, inhibited, errors, is_check_due=is_check_due)
            except CgroupError as error:
                errors.append(
                    Problem(f"cannot stop evicted pod {eviction.pod}: {error}", pods=[eviction.pod], remedy=error.hint)
                )

    def _stop_victim(self, index: int, now: float, errors: list[Problem]) -> None:
        eviction = self.evictions[index]
        pod = self._manager.state.pods[eviction.uid].pod
        if is_host_workload(pod.uid) and self._is_released:
            return
        if eviction.signalled_seconds and not self._stopper.has_running_units(pod):
            grace_end = eviction.signalled_seconds + eviction.grace_seconds
            if now >= grace_end:
                self._stopper.kill(pod)
            if now >= grace_end + _OVERDUE_SECONDS and self._stopper.has_processes(pod):
                hint = "find the unit with `systemctl list-jobs`, and end it with `systemctl kill --signal=KILL`"
                errors.append(
                    Problem(
                        f"evicted pod {eviction.pod} has not stopped, so no reclaim can proceed",
                        pods=[eviction.pod],
                        remedy=hint,
                    )
                )
            return
        plan = self._stopper.plan_stop(pod, self._list_pins())
        if harm := self._check_stop(eviction, plan):  # the units have changed since the decision
            log_event(_log, logging.WARNING, "eviction cancelled", pod=eviction.pod, reason=harm)
            self._replace(index, phase=EvictionPhase.WAITING)
        elif self._stop(index, pod, plan, errors) and not eviction.signalled_seconds:
            self._counters.add("pinfold_reclaim_evictions_total", rule=eviction.rule)
            facts = {"pod": eviction.pod, "queue": eviction.queue, "reclaimer": eviction.reclaimer}
            log_event(_log, logging.WARNING, "evicted", **facts, rule=eviction.rule, message=eviction.message)
            self._replace(index, signalled_seconds=now)

    def _keep_stopped(
        self, index: int, inhibited: Mapping[str, Pod | None], errors: list[Problem], *, is_check_due: bool
    ) -> None:
        """Stop what was started despite the inhibitor: a trigger, a container, or a service whose drop-in is older."""
        eviction = self.evictions[index]
        pod = inhibited[eviction.uid]
        if pod is None or pod.uid in self._manager.state.pods:
            return
        has_processes = self._stopper.has_processes(pod)
        if not has_processes and not is_check_due:
            return
        plan = self._stopper.plan_stop(pod, self._list_pins())
        if has_processes and eviction.service in plan.requests:
            self._inhibitors.report_breach(pod.uid, eviction.service)
        if plan.requests and (harm := self._check_stop(eviction, plan)):
            errors.append(
                Problem(
                    f"evicted pod {eviction.pod} runs, and cannot be stopped: {harm}",
                    pods=[eviction.pod],
                    remedy="stop or unpin it yourself",
                )
            )
        elif (plan.requests or has_processes) and self._stop(index, pod, plan, errors):
            hint = "wait for its admission, or unpin it"
            log_event(_log, logging.WARNING, "evicted workload stopped again", pod=eviction.pod, hint=hint)
        eviction = self.evictions[index].with_units(plan.limited)
        if is_check_due and eviction.saved_units:
            self._stopper.clear_failures(saved.name for saved in eviction.saved_units)
            cancelled = self._stopper.plan_start([eviction], {}).cancelled
            units = tuple(replace(saved, is_cancelled=saved.name in cancelled) for saved in eviction.saved_units)
            self._replace(index, units=units)

    def _stop(self, index: int, pod: Pod, plan: StopPlan, errors: list[Problem]) -> bool:
        """Save the units that a plan adds, and then stop the pod. Return False if they cannot be saved."""
        before = self.evictions
        after = (*before[:index], _with_plan(before[index], pod, plan, is_first=False), *before[index + 1 :])
        if after != before and not self._save(after, errors):
            return False
        self.evictions = after
        self._stopper.terminate(pod, plan)
        return True

    def _replace(self, index: int, **changes: Any) -> None:
        evictions = list(self.evictions)
        evictions[index] = replace(evictions[index], **changes)
        self.evictions = tuple(evictions)

    # --- the return ---

    def _give_back(self, inhibited: Mapping[str, Pod | None], errors: list[Problem]) -> None:
        """Start the units of the victims that are admitted again, unpinned or released."""
        returned = [
            eviction
            for eviction in self.evictions
            if eviction.saved_units and eviction.uid not in inhibited and not self._inhibitors.has_link(eviction.uid)
        ]
        if not returned:
            return
        services = {uid: systemd_service_for_pod(pod) for uid, pod in inhibited.items() if pod is not None}
        try:
            plan = self._stopper.plan_start(returned, {uid: name for uid, name in services.items() if name})
            self._stopper.start(plan)
        except CgroupError as error:
            errors += [
                Problem(f"cannot start evicted pod {eviction.pod}: {error}", pods=[eviction.pod], remedy=error.hint)
                for eviction in returned
            ]
            return
        self.evictions = hand_over(self.evictions, returned, plan)
        log_event(
            _log,
            logging.INFO,
            "evicted service started",
            pod=", ".join(eviction.pod for eviction in returned),
            service=", ".join(plan.starts),
            cancelled=", ".join(plan.cancelled) or None,
            deferred=", ".join(dict(plan.deferred)) or None,
        )

    def _save(self, evictions: tuple[Eviction, ...], errors: list[Problem]) -> bool:
        if evictions != self._saved:
            self._saved = None
            try:
                self._calls.run("evictions", partial(self._file.save, evictions))
            except OSError as error:
                message = f"{self._file.path}: {error.strerror}; no pod is evicted until the file can be written"
                errors.append(Problem(message, files=[self._file.path], remedy=_DISK_HINT))
                return False
            self._saved = evictions
        return True


def _with_plan(eviction: Eviction, pod: Pod, plan: StopPlan, *, is_first: bool) -> Eviction:
    """Return the eviction with the units of a stop. Only the first plan shows the units as they were before."""
    if is_first or (plan.stopped and not eviction.saved_units):
        eviction = replace(eviction, clients=plan.clients).with_units((*plan.stopped, *plan.exposed), plan.idle)
    elif plan.stopped:
        eviction = eviction.with_units(plan.stopped)
    service = systemd_service_for_pod(pod)
    return replace(eviction, service=service) if any(unit.name == service for unit in eviction.units) else eviction
