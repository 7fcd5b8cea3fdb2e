"""Records decisions and their results in the log, the metrics, the decision log and Kubernetes Events.

The agent's own errors are in `pinfold.daemon.problems`.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence, Set
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import EnforcementResult
from pinfold.daemon.initial_state import APPLY, describe_pending_repairs, log_repair_steps
from pinfold.daemon.problems import ProblemReporter
from pinfold.daemon.publish.decision_log import DecisionLog
from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.enforcement.cgroups.errors import CgroupBusyError, CgroupTimeoutError, PartitionError
from pinfold.enforcement.rules.drift import KUBELET
from pinfold.enforcement.rules.resize_writes import DriftReview, review_drift
from pinfold.errors import AgentError
from pinfold.explain.rules.findings import PodFacts
from pinfold.model.cgroup_names import CgroupKey
from pinfold.model.state import PodRecord, State
from pinfold.model.text.plurals import format_count
from pinfold.model.text.verdicts import format_cause
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.rejection_hints import refer_to_explain
from pinfold.policies.differences import RESIZE_REASONS, Reason
from pinfold.policies.memorymanager.hugepages import HUGEPAGES_IN_USE
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.start_cpus import describe_displacement, list_displaced
from pinfold.reconcile.decision_log.rounds import DecisionRound
from pinfold.reconcile.events import PodEvent, split_events
from pinfold.reconcile.observation import Decision, DecisionKind
from pinfold.reconcile.resize_events import describe_size_changes
from pinfold.status.counts import ResizeMetrics, count_decision
from pinfold.status.series import Counters
from pinfold.support.log import ForPrograms, log_event
from pinfold.support.process.bounded_calls import BoundedCalls

_log = logging.getLogger("pinfold")
_DRIFT_HINTS = frozendict(
    systemd="this is harmless if it is rare: `systemctl daemon-reload` resets the cpusets that systemd has not stored, "
    "as on cgroup v1, with enforcement.systemd: none, or after a request to systemd timed out",
    unknown="if this repeats, run `pinfold doctor` to find the other program, such as a CPU manager or a tuning daemon",
)
_LOG_WRITE = "decision log"
_WAIT_REASONS = ("Unplaced", *RESIZE_REASONS, Reason.MISALIGNED)  # of the Events that an eviction can follow
WARNINGS = (
    DecisionKind.REFUSED,
    DecisionKind.UNPLACED,
    DecisionKind.UNCHECKED,
    DecisionKind.RESIZE_DEFERRED,
    DecisionKind.RESIZE_INFEASIBLE,
    DecisionKind.RESIZE_ERROR,
)


class EventRecorder:
    """Records the reconcile loop's decisions and enforcement results. Used only by the loop.

    decision_log: the log that `pinfold replay` reads; None if disabled.
    emit_event: writes a Kubernetes Event.
    """

    def __init__(
        self,
        state_manager: StateManager,
        counters: Counters,
        problems: ProblemReporter,
        decision_log: DecisionLog | None,
        emit_event: Callable[[PodEvent], None],
        calls: BoundedCalls,
    ) -> None:
        self._state_manager = state_manager
        self._counters = counters
        self._problems = problems
        self._decision_log = decision_log
        self._emit_event = emit_event
        self._calls = calls
        self._resizes = ResizeMetrics(counters)
        self._transient: Set[CgroupKey] = frozenset()  # cgroups with a possibly transient error in the last enforcement
        self._events = PodEvents(state_manager.managers, state_manager.state, repeat_unplaced=True)
        self._announced = state_manager.state  # the last state for which Events were written
        self._displaced: Set[tuple[str, str]] = frozenset()  # a restarted agent reports them again
        self._drift = DriftReview()

    def record_decisions(self, previous_state: State, decisions: tuple[Decision, ...], duration_seconds: float) -> None:
        """Record the decisions of one state change in the log and the metrics.

        duration_seconds: the time taken to make and save the decisions.
        """
        if self._state_manager.state is not previous_state:
            self._counters.observe("pinfold_decision_duration_seconds", duration_seconds)
        self._record_admission_durations(decisions, duration_seconds)
        self.log_decisions(decisions)

    def log_decisions(self, decisions: Iterable[Decision]) -> None:
        """Log each decision and count it in the metrics."""
        for decision in decisions:
            count_decision(self._counters, decision, self._state_manager.managers, self._state_manager.state.grants)
            self._resizes.record_decision(decision, time.monotonic())
            self._log_decision(decision)

    def emit_pod_events(
        self,
        facts: PodFacts,
        created_pod_uids: frozenset[str],
        describe_replacement: Callable[[PodRecord], str],
    ) -> None:
        """Write Events for the findings that began or ended, and the pods that were split, since the last call.

        created_pod_uids: the pods for which the runtime has begun to create a container.
        describe_replacement: returns what replaces a pod that waits for its allocation.
        """
        state = self._state_manager.state
        for event in self._events.update(self._state_manager.managers, state, facts, created_pod_uids):
            message = event.message
            if event.reason in _WAIT_REASONS and (replacement := describe_replacement(state.pods[event.pod.uid])):
                message += f"; {replacement}"
            if event.reason in RESIZE_REASONS:
                message += f" ({refer_to_explain(event.pod.namespaced_name)})"
            self._emit_event(replace(event, message=message))
        before, self._announced = self._announced, state
        for event in split_events(self._state_manager.managers, before, state, self._state_manager.devices):
            self._emit_event(event)

    def report_displaced(self, listed: Iterable[DesiredPod]) -> None:
        """Warn once about each container that has none of its first CPUs, unless the kubelet is restarting it anyway."""
        state = self._state_manager.state.without_deleted_pods()
        displaced = set(list_displaced(self._state_manager.managers, state))
        if displaced - self._displaced:
            restarting = {desired.pod.uid for desired in listed if desired.awaits_restart}
            displaced = {key for key in displaced if key in self._displaced or key[0] not in restarting}
        for uid, name in sorted(displaced - self._displaced):
            record = state.pods[uid]
            message = describe_displacement(record, name)
            log_event(_log, logging.WARNING, "first CPUs lost", pod=record.pod.namespaced_name, message=message)
            if admitted_by_kubelet(record.source):
                self._emit_event(PodEvent(record.pod, "FirstCPUsLost", message, True))
        self._displaced = displaced

    def record_state_repairs(self) -> None:
        """Log the automatic state repairs. If other repairs need an administrator's confirmation, fail the readiness check."""
        log_repair_steps(self._state_manager.drain_repairs())
        waiting = describe_pending_repairs(self._state_manager.repair)
        if waiting:
            self._problems.report("repair", AgentError(waiting, hint=APPLY))
        else:
            self._problems.clear("repair")

    def record_drift(self, result: EnforcementResult) -> tuple[str, ...]:
        """Record the reverted cgroup drift (changes by other programs) in the log and the metrics.

        Return one line per change for the status page.
        """
        self._drift = review_drift(self._drift, result.drift, self._state_manager.state.pods, time.monotonic())
        lines = []
        for drift in self._drift.to_report:
            if drift.writer != KUBELET:  # a resize is not drift
                self._counters.add("pinfold_drift_repairs_total", writer=drift.writer)
            facts = {"cgroup": drift.key, "setting": drift.setting, "writer": drift.writer}
            # the kernel removes offline CPUs from cpusets
            level = logging.INFO if drift.writer in (KUBELET, "kernel") else logging.WARNING
            log_event(_log, level, "drift repaired", **facts, hint=_DRIFT_HINTS.get(drift.writer))
            when = datetime.now(UTC).isoformat(timespec="seconds")
            lines.append(f"{when} {drift.key}: {drift.setting} was changed by {drift.writer}")
        return tuple(lines)

    @property
    def awaits_resize(self) -> bool:
        """Whether a cgroup has changed as in a resize that no pod source has reported yet."""
        return bool(self._drift.undecided)

    def record_enforcement(
        self, result: EnforcementResult, parent_cpuset_error: AgentError | None, warnings: Iterable[str]
    ) -> None:
        """Update the `enforcement` health check from the result of an enforcement pass.

        parent_cpuset_error: the error to report if a parent cgroup's cpuset lacks some of the machine's CPUs.
        warnings: messages about cgroup settings that other programs may revert. They do not affect readiness.
        """
        self._problems.log_once("units", "; ".join(warnings), "may not stay in force")
        self._counters.observe("pinfold_isolation_gap_seconds", result.gap_seconds)
        # transient faults (a container has just started, or memory is migrating) are errors only if they persist
        transient = {
            key for key, fault in result.faults.items() if isinstance(fault, CgroupBusyError | CgroupTimeoutError)
        }
        faults = {key: fault for key, fault in result.faults.items() if key not in transient - self._transient}
        self._transient = transient
        # a conflict with another program's cpuset partition is reported in the container's verdict instead
        faults = {key: fault for key, fault in faults.items() if not isinstance(fault, PartitionError)}
        if faults:
            key, fault = next(iter(faults.items()))
            count = format_count(len(faults), "cgroup differs", "cgroups differ")
            text = f"{count} from the desired state: {key}: {fault}"
            self._problems.report("enforcement", fault, text, kind=type(fault).__name__)
        elif result.starved:
            count = format_count(len(result.starved), "cgroup keeps its", "cgroups keep their")
            what = f"the shared pool is empty: {count} previous CPUs (first: {result.starved[0]})"
            hint = "delete a pod with exclusive CPUs, or reserve fewer CPUs; to prevent this, set node.minSharedCPUs: 1"
            self._problems.report("enforcement", AgentError(what, hint=hint))
        elif parent_cpuset_error is not None:
            self._problems.report("enforcement", parent_cpuset_error)
        else:
            self._problems.clear("enforcement")

    def _record_admission_durations(self, decisions: tuple[Decision, ...], total_seconds: float) -> None:
        """Record the admission latency of each pod.

        The kubelet's histogram has one sample per pod, so the iteration's duration is divided evenly among the pods.
        """
        pods = sum(decision.event in (DecisionKind.ADMITTED, DecisionKind.REFUSED) for decision in decisions)
        for _ in range(pods):
            self._counters.observe("kubelet_topology_manager_admission_duration_ms", 1000 * total_seconds / pods)

    def write_decision_log(self, rounds: Sequence[DecisionRound]) -> bool:
        """Save the decisions for `pinfold replay`, and return whether the warning about that has changed.

        A failed write only causes a warning, and a slow one while it lasts.
        """
        manager, log = self._state_manager, self._decision_log
        if log is None or (not rounds and _LOG_WRITE in self._calls.running_call_names()):
            return False
        try:
            if rounds:
                self._calls.run(_LOG_WRITE, partial(log.record, rounds))
            problem = log.problem
        except TimeoutError as error:
            problem = f"{manager.directory}: {error.strerror}"
        before = self._problems.warnings.get("decisions")
        self._problems.warn("decisions", problem, "decisions are not recorded")
        return self._problems.warnings.get("decisions") != before

    def _log_decision(self, decision: Decision) -> None:
        pod = decision.pod
        allocated = self._state_manager.state.grants.cpu
        cpus = ""
        if decision.event is DecisionKind.ADMITTED:
            cpus = " ".join(f"{name}:{cpus}" for name, cpus in allocated.entries.get(pod.uid, {}).items())
        elif decision.event in (DecisionKind.RESIZE_STARTED, DecisionKind.RESIZE_COMPLETED):
            cpus = str(allocated.held_by(pod.uid))
        sizes, cause = {}, decision.message
        if decision.before is not None:
            sizes, cause = describe_size_changes(decision.before, pod), decision.cause
        log_event(
            _log,
            logging.WARNING if decision.event in WARNINGS or decision.reason == HUGEPAGES_IN_USE else logging.INFO,
            str(decision.event),
            pod=pod.namespaced_name,
            uid=ForPrograms(pod.uid),
            **sizes,
            cpus=cpus,
            reason=decision.reason,
            message=ForPrograms(decision.message, format_cause(cause), is_json=decision.before is not None),
            hint=decision.hint,
        )
