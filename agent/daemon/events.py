"""Tells people what was decided and what became of it: the log, the counters, the decision log, Events.

What is wrong with the agent is `agent.daemon.problems`; what servers answer is `agent.daemon.publish`.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Set
from datetime import UTC, datetime
from functools import partial

from agent.bounded_calls import BoundedCalls
from agent.daemon.enforcement import Enforced
from agent.daemon.first_state import APPLY, log_steps, waiting_text
from agent.daemon.problems import Problems
from agent.daemon.state import StateManager
from agent.errors import AgentError
from agent.log import say
from agent.model.state import State
from agent.node.cgroups.errors import CgroupBusyError, CgroupLateError
from agent.node.state.decision_log import DecisionLog
from agent.policy.cgroups.names import CgroupKey
from agent.policy.memorymanager.hugepages import HUGEPAGES_IN_USE
from agent.policy.reconcile.events import PodEvent, PodEvents
from agent.policy.reconcile.observation import Decision, DecisionKind
from agent.serve.counts import ResizeCounts, count_decision
from agent.serve.series import Counters

_log = logging.getLogger("pinfold")
WARNINGS = (
    DecisionKind.REFUSED,
    DecisionKind.UNPLACED,
    DecisionKind.RESIZE_DEFERRED,
    DecisionKind.RESIZE_INFEASIBLE,
    DecisionKind.RESIZE_ERROR,
)


class EventRecorder:
    """Called by the daemon's loop alone. announce: tells Kubernetes of a pod. decision_log: None where none is kept."""

    def __init__(
        self,
        state_manager: StateManager,
        counters: Counters,
        problems: Problems,
        decision_log: DecisionLog | None,
        announce: Callable[[PodEvent], None],
        calls: BoundedCalls,
    ) -> None:
        self._state_manager = state_manager
        self._counters = counters
        self._problems = problems
        self._decision_log = decision_log
        self._announce = announce
        self._calls = calls
        self._resizes = ResizeCounts(counters)
        self._announced = state_manager.state
        self._passing: Set[CgroupKey] = frozenset()  # cgroups with a fault that may pass, at the last look
        self._events = PodEvents(state_manager.state)

    def record_decisions(self, before: State, decisions: tuple[Decision, ...], seconds: float) -> None:
        """Record what one turn has decided. before: the state that it began with. seconds: what it took."""
        if self._state_manager.state is not before:
            self._counters.observe("pinfold_decision_duration_seconds", seconds)
        self._time_admissions(decisions, seconds)
        self.log_decisions(decisions)
        self._record(before, decisions)
        self._announce_marks()

    def log_decisions(self, decisions: Iterable[Decision]) -> None:
        """Count decisions, and log each."""
        for decision in decisions:
            count_decision(self._counters, decision, self._state_manager.managers, self._state_manager.state.grants)
            self._resizes.count(decision, time.monotonic())
            self._log_decision(decision)

    def record_repair(self) -> None:
        """Steps that were made by themselves, and those that an operator must confirm."""
        log_steps(self._state_manager.take_repaired())
        waiting = waiting_text(self._state_manager.repair)
        if waiting:
            self._problems.report("repair", AgentError(waiting, hint=APPLY))
        else:
            self._problems.clear("repair")

    def record_drift(self, done: Enforced) -> tuple[str, ...]:
        """What others had changed and was put right: logged and counted, and as a line each for the page."""
        lines = []
        for drift in done.drift:
            self._counters.add("pinfold_drift_repairs_total", writer=drift.writer)
            facts = {"cgroup": drift.key, "setting": drift.setting, "writer": drift.writer}
            # a kubelet writes quotas back on every resize, and the kernel takes CPUs away that go offline: both are ordinary
            level = logging.INFO if drift.writer in ("kubelet", "kernel") else logging.WARNING
            say(_log, level, "drift repaired", **facts)
            when = datetime.now(UTC).isoformat(timespec="seconds")
            lines.append(f"{when} {drift.key}: {drift.setting} had been changed by {drift.writer}")
        return tuple(lines)

    def record_enforcement(self, done: Enforced, narrow: AgentError | None, not_kept: Iterable[str]) -> None:
        """Whether the cgroups are as they should be.

        narrow: why containers cannot get all CPUs of the machine. not_kept: what is in force and may be undone by others; the
        agent stays ready.
        """
        self._problems.warn("units", "; ".join(not_kept), "may not stay in force")
        self._counters.observe("pinfold_isolation_gap_seconds", done.gap_seconds)
        # a container has just started inside, or much memory moves: no fault unless it is still so at the next look
        passing = {key for key, fault in done.faults.items() if isinstance(fault, CgroupBusyError | CgroupLateError)}
        faults = {key: fault for key, fault in done.faults.items() if key not in passing - self._passing}
        self._passing = passing
        if faults:
            key, fault = next(iter(faults.items()))
            text = f"{len(faults)} cgroups are not as they should be: {key}: {fault}"
            self._problems.report("enforcement", fault, text, kind=type(fault).__name__)
        elif done.starved:
            what = f"the shared pool is empty: {len(done.starved)} cgroups keep what they had, {done.starved[0]} first"
            self._problems.report("enforcement", AgentError(what, hint="end an exclusive pod, or reserve fewer CPUs"))
        elif narrow is not None:
            self._problems.report("enforcement", narrow)
        else:
            self._problems.clear("enforcement")

    def _time_admissions(self, decisions: tuple[Decision, ...], seconds: float) -> None:
        """The kubelet's histogram counts pods; one turn's time is shared among the pods that it decided about."""
        judged = sum(decision.event in (DecisionKind.ADMITTED, DecisionKind.REFUSED) for decision in decisions)
        for _ in range(judged):
            self._counters.observe("kubelet_topology_manager_admission_duration_ms", 1000 * seconds / judged)

    def _record(self, before: State, decisions: tuple[Decision, ...]) -> None:
        """Keep the decisions for `pinfold replay`. A write that fails changes nothing else."""
        state_manager, log = self._state_manager, self._decision_log
        if log is None or not decisions:
            return
        record = partial(log.record, before, state_manager.state, decisions, state_manager.managers, state_manager.node)
        try:
            self._calls.run("decision log", record)
            problem = log.problem
        except TimeoutError as error:
            problem = f"{state_manager.directory}: {error.strerror}"
        self._problems.warn("decisions", problem, "decisions are not recorded")

    def _announce_marks(self) -> None:
        """Pods that run with less than before, or with all again, since the last time."""
        before, self._announced = self._announced, self._state_manager.state
        if before is not self._state_manager.state:
            for event in self._events.update(self._state_manager.state):
                self._announce(event)

    def _log_decision(self, decision: Decision) -> None:
        pod = decision.pod
        entries = self._state_manager.state.grants.cpu.entries.get(pod.uid, {})
        cpus = (
            " ".join(f"{name}:{cpus}" for name, cpus in entries.items())
            if decision.event is DecisionKind.ADMITTED
            else ""
        )
        say(
            _log,
            logging.WARNING if decision.event in WARNINGS or decision.reason == HUGEPAGES_IN_USE else logging.INFO,
            str(decision.event),
            pod=pod.namespaced_name,
            uid=pod.uid,
            cpus=cpus,
            reason=decision.reason,
            message=decision.message,
            hint=decision.hint,
        )
