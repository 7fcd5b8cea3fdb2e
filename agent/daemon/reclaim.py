"""Carries out reclaim: saves each decision, then stops its victims, and starts their services again once they are admitted.

`agent.policy.reconcile.reclaim` decides, and the reconciliation releases the victims. Each step compares the saved evictions
with the state, so an agent that is killed at any point continues where it was. Only SIGTERM can then be sent twice.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from agent.daemon.enforcement import Enforcement
from agent.daemon.state import StateManager
from agent.log import log_event
from agent.model.eviction import Eviction, EvictionPhase
from agent.node.cgroups.errors import CgroupError
from agent.node.cgroups.stopping import WorkloadStopper
from agent.node.state.evictions import EvictionsFile, EvictionsFileError
from agent.node.state.mode import Mode
from agent.policy.occupancy import find_waiting_pods
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.reconcile.eviction_phases import follow_evictions
from agent.policy.reconcile.observation import Observation
from agent.policy.reconcile.queue_gate import ReclaimingGate
from agent.policy.reconcile.reclaim import decide_evictions
from agent.process.bounded_calls import BoundedCalls
from agent.serve.series import Counters

_log = logging.getLogger("pinfold")


class HostReclaim:
    """The evictions of this host. Used only by the reconcile loop, except for reading `evictions`."""

    def __init__(
        self,
        state_manager: StateManager,
        enforcement: Enforcement,
        counters: Counters,
        stopper: WorkloadStopper | None = None,
    ) -> None:
        self._manager = state_manager
        self._enforcement = enforcement
        self._counters = counters
        self._stopper = stopper or WorkloadStopper(enforcement.hierarchy, enforcement.exec_cgroups, enforcement.slices)
        self._file = EvictionsFile(state_manager.directory, state_manager.file_ops)
        self._calls = state_manager.calls or BoundedCalls()
        self._errors: tuple[str, ...] = ()
        self._load_errors: tuple[str, ...] = ()
        self.evictions: tuple[Eviction, ...] = ()
        try:
            self.evictions = self._file.load()
        except EvictionsFileError as error:
            self._load_errors = (f"{error} ({error.hint})",)
            log_event(_log, logging.ERROR, "evictions not loaded", error=error, hint=error.hint)
        self._saved: tuple[Eviction, ...] | None = self.evictions  # None if the file's content is uncertain

    @property
    def is_busy(self) -> bool:
        """Whether a victim is stopping, or a step has failed. `update` must then be called again soon."""
        return bool(self._errors) or any(each.phase is EvictionPhase.STOPPING for each in self.evictions)

    def problems(self) -> tuple[str, ...]:
        """Return a message for each step that has failed."""
        return (*self._load_errors, *self._errors)

    def update(self, seen: Observation, get_queues: Callable[[], ReclaimingGate | None]) -> None:
        """Take the next steps, after the decisions on `seen` are saved and enforced.

        get_queues: returns the queues if `queues.reclaim` is set. Without it, earlier evictions are still finished.
        """
        manager, errors = self._manager, list[str]()
        waiting = find_waiting_pods(manager.state, manager.rejected)
        if not waiting and not self.evictions and not self._errors:
            return
        queues = get_queues()
        self.evictions = follow_evictions(manager.state, replace(seen, evictions=self.evictions), queues)
        if queues is not None:
            seen = replace(seen, evictions=self.evictions)
            new = decide_evictions(manager.managers, manager.node_capacity, manager.state, seen, queues, waiting)
            self._begin(new, errors)
        self.evictions = tuple(self._advance(each, seen, errors) for each in self.evictions)
        self._save(self.evictions, errors)
        for error in set(errors).difference(self._errors):
            log_event(_log, logging.ERROR, "reclaim", problem=error)
        self._errors = tuple(dict.fromkeys(errors))

    def _begin(self, new: Sequence[Eviction], errors: list[str]) -> None:
        pods = self._manager.state.pods
        try:
            new = [replace(each, service=self._stopper.find_running_service(pods[each.uid].pod)) for each in new]
        except CgroupError as error:
            errors.append(f"cannot evict for pod {new[0].reclaimer}: {error} ({error.hint})")
            return
        if new and self._save((*self.evictions, *new), errors):
            self.evictions += tuple(new)

    def _advance(self, eviction: Eviction, seen: Observation, errors: list[str]) -> Eviction:
        state = self._manager.state
        try:
            if eviction.is_in_progress(state):
                return self._stop_victim(eviction, seen.now_seconds)
            if eviction.phase is not EvictionPhase.WAITING:
                return eviction
            return self._start_service(eviction) if eviction.uid in state.pods else self._keep_stopped(eviction, seen)
        except CgroupError as error:
            errors.append(f"cannot stop or start evicted pod {eviction.pod}: {error} ({error.hint})")
            return eviction

    def _stop_victim(self, eviction: Eviction, now: float) -> Eviction:
        pod = self._manager.state.pods[eviction.uid].pod
        if eviction.signalled_seconds:
            self._stopper.continue_stopping(pod, is_overdue=now >= eviction.signalled_seconds + eviction.grace_seconds)
            return eviction
        self._stopper.terminate(pod)
        self._counters.add("pinfold_reclaim_evictions_total", rule=eviction.rule)
        facts = {"pod": eviction.pod, "queue": eviction.queue, "reclaimer": eviction.reclaimer, "rule": eviction.rule}
        log_event(_log, logging.WARNING, "evicted", **facts, message=eviction.message)
        return replace(eviction, signalled_seconds=now)

    def _keep_stopped(self, eviction: Eviction, seen: Observation) -> Eviction:
        """Stop a waiting pin that was started again, as at boot. Without an allocation, it runs on other pods' CPUs."""
        pod = next((each.pod for each in seen.wanted if each.pod.uid == eviction.uid), None)
        if pod is None or not is_host_workload(pod.uid) or self._manager.mode is Mode.RELEASED:
            return eviction
        if not self._stopper.has_processes(pod):
            return eviction
        service = self._stopper.find_running_service(pod)
        self._stopper.terminate(pod)
        log_event(
            _log,
            logging.WARNING,
            "evicted workload stopped again",
            pod=eviction.pod,
            hint="wait for its admission, or unpin it",
        )
        return replace(eviction, service=eviction.service or service)

    def _start_service(self, eviction: Eviction) -> Eviction:
        state = self._manager.state
        record = state.pods[eviction.uid]
        if not eviction.service or any(
            each.uid == eviction.uid and each.is_in_progress(state) for each in self.evictions
        ):
            return eviction
        if self._enforcement.plan_writes(self._manager.snapshot.enforcement_target, [eviction.uid]):
            raise CgroupError(eviction.service, "its allocation is not applied yet", hint="see the other problems")
        self._stopper.start_service(record.pod, eviction.service)
        log_event(_log, logging.INFO, "evicted service started", pod=eviction.pod, service=eviction.service)
        return replace(eviction, phase=EvictionPhase.FINISHED)

    def _save(self, evictions: tuple[Eviction, ...], errors: list[str]) -> bool:
        if evictions != self._saved:
            self._saved = None
            try:
                self._calls.run("evictions", partial(self._file.save, evictions))
            except OSError as error:
                errors.append(f"{self._file.path}: {error.strerror}; no pod is evicted until the file can be written")
                return False
            self._saved = evictions
        return True
