"""Manages the agent's current allocations, configuration and mode. A change takes effect only after it is saved to disk."""

import errno
import logging
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.mode import Mode, ModeFile
from pinfold.checkpoints.recovery import RecoveryNote
from pinfold.checkpoints.repair.apply import (
    plan_repair,
    plan_safe_steps,
    record_reboot,
    release_abandoned_pins,
    with_all_steps,
    with_safe_steps,
)
from pinfold.checkpoints.repair.plan import RepairPlan, RepairStep
from pinfold.checkpoints.store import NewerStateFileError, StateStore, StateWriteError, needs_saving
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.occupancy import BoundPod
from pinfold.model.state import PodProblem, PodRecord, State
from pinfold.occupancy.rules.report import bound_pods
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.host_units.avoidance import allocates_new_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.resize.state import Actuation
from pinfold.reconcile.adoption import Running, recover
from pinfold.reconcile.beside_kubelet import find_unsaved_resizes
from pinfold.reconcile.decide import decide, settle, start_container
from pinfold.reconcile.decision_log.rounds import DecisionRound
from pinfold.reconcile.devices.assigned import AlignmentCache, are_devices_known, find_unpinned_cpus
from pinfold.reconcile.devices.claim_admission import list_device_choices
from pinfold.reconcile.handler_errors import contain_hint_errors
from pinfold.reconcile.observation import Decision, Observation, RejectedPod
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BackgroundCall, BoundedCalls

_log = logging.getLogger("pinfold")
_SLOW_WRITE_SECONDS = 10.0  # a state write that takes longer than this is reported as an error
_WRITE_CALL = "state"
_MAX_ROUNDS = 16  # that wait for the decision log; a few iterations may precede its next write


@dataclass(frozen=True)
class Snapshot:
    """The allocation state, configuration and mode that are in effect. Immutable, so any thread may read it."""

    state: State
    rules: NodeRules
    mode: Mode
    stopped: frozenset[str] = frozenset()  # see `EnforcementTarget`; it is observed, and not saved
    unsaved: Mapping[str, PodRecord] = frozendict()  # likewise
    initializing: frozenset[str] = frozenset()  # likewise

    @cached_property
    def enforcement_target(self) -> EnforcementTarget:
        """The desired state of the cgroups."""
        return EnforcementTarget(
            self.state,
            self.rules.managers.machine,
            released=self.mode is Mode.RELEASED,
            strict_pod_quota=self.rules.options.strict_pod_quota,
            cfs_quota=self.rules.options.cfs_quota,
            hugepages_are_memory=self.rules.options.hugepages_are_memory,
            lift_quotas=self.rules.managers.gates.disable_cpu_quota_with_exclusive_cpus,
            allocatable_cpu_millis=self.rules.node.allocatable["cpu"].milli_value(),
            tolerance_bytes=self.rules.tolerance_bytes,
            stopped=self.stopped,
            unsaved=self.unsaved,
            initializing=self.initializing,
            partitions=self.rules.managers.config.partitions,
        )

    def describe_node_for_pin(self) -> AdmissionNode:
        """Return the node as a pin finds it. A pin requests no hugepages."""
        seen = Observation(paused=self.mode is not Mode.RUNNING)
        return seen.describe_node(self.rules.managers, self.rules.node, self.state)


type _OnCommit = Callable[[], tuple[Decision, ...]]


@dataclass(frozen=True, slots=True)
class _PendingWrite:
    """A state change that is still being written to disk."""

    snapshot: Snapshot
    on_commit: _OnCommit
    call: BackgroundCall[None]


class StateManager:
    """Owns the current `Snapshot` and saves it to the state files.

    Other threads may only read `snapshot`, and call `describe_save_delay`.

    If a write fails or times out, the method raises StateWriteError and the snapshot is unchanged. A timeout does not
    cancel the write, and further commits fail until `complete_write` finds that the write has finished.

    record_write_duration: receives the duration of every write, in seconds.
    stored: whether the state file contains exactly `state`.
    frozen: set if a newer pinfold version wrote the state file. This error is then raised instead of making decisions,
        and the file is never written.
    calls: applies a timeout to each write; None to write in the calling thread.
    """

    def __init__(
        self,
        store: StateStore,
        rules: NodeRules,
        state: State,
        record_write_duration: Callable[[float], None] = lambda seconds: None,
        *,
        stored: bool = False,
        frozen: NewerStateFileError | None = None,
        calls: BoundedCalls | None = None,
    ) -> None:
        self._store = store
        self._mode_file = ModeFile(self.directory / file_names.MODE, store.files)
        self._record_write_duration = record_write_duration
        self.calls = calls
        self.frozen = frozen
        self.recovery = RecoveryNote(self.directory, store.files)
        self.snapshot = Snapshot(state, rules, self._mode_file.mode)
        self.saved_mode: Mode | None = self.mode  # None if the content of the mode file is uncertain
        self.rejected: Mapping[str, RejectedPod] = {}
        self.failures: Mapping[str, Exception] = {}  # the admission handlers that the last decision has suspended
        self.failed_hints: Mapping[str, Exception] = {}  # the placement hints that the last allocation had to ignore
        self.misaligned: Mapping[str, PodProblem] = {}  # pods whose devices and CPUs are not NUMA-aligned, by UID
        self.bound: tuple[BoundPod, ...] = ()  # pods that an API server has bound to this node, as last observed
        self.devices = NO_DEVICES  # as last observed
        self.write_error: StateWriteError | None = None  # the error of the last write
        # the repair plan, whose waiting steps need an administrator's confirmation
        self.repair = RepairPlan((), state.grants, state.grants)
        self._stored = stored
        self._repaired: tuple[RepairStep, ...] = ()
        self._rounds: deque[DecisionRound] = deque(maxlen=_MAX_ROUNDS)
        self._is_repaired = False  # whether the loaded state has been adapted to the current rules
        self._amounts = PodAmounts()
        self._alignments = AlignmentCache()
        self._decided: Snapshot | None = None  # the result of the last decision
        self._hugepages: FreeHugepages | None = None  # as the last decision saw them
        self._write: _PendingWrite | None = None

    @property
    def state(self) -> State:
        return self.snapshot.state

    @property
    def rules(self) -> NodeRules:
        return self.snapshot.rules

    @property
    def mode(self) -> Mode:
        return self.snapshot.mode

    @property
    def managers(self) -> Managers:
        return self.rules.managers

    @property
    def node_capacity(self) -> NodeCapacity:
        return self.rules.node

    @property
    def directory(self) -> Path:
        """The state directory."""
        return self._store.path.parent

    @property
    def file_ops(self) -> FileOps:
        """The object that performs file operations in the state directory."""
        return self._store.files

    @property
    def needs_reconcile(self) -> bool:
        """Whether allocations must be reconciled again even if no pod has changed."""
        return self.snapshot is not self._decided or not self._stored

    @property
    def needs_save(self) -> bool:
        """Whether the state must be saved because the state file may be out of date."""
        return not self._stored and self.frozen is None

    @property
    def is_write_in_progress(self) -> bool:
        """Whether a slow state write is still in progress. False once it has taken long enough to be reported as an error."""
        return self._write is not None and self._write.call.elapsed_seconds < _SLOW_WRITE_SECONDS

    def describe_save_delay(self) -> str:
        """Return why a new state is not saved now; "" if the last write has succeeded, and none is in progress."""
        if (error := self.write_error) is not None:
            return str(error)
        if self.calls is not None and _WRITE_CALL in self.calls.running_call_names():
            return f"{self.directory}: the disk has not finished a write of the state"
        return ""

    def reconcile(
        self,
        observation: Observation,
        running: Running | None = None,
        handlers: Handlers = (),
        before_allocation: Callable[[], None] = lambda: None,
    ) -> tuple[Decision, ...]:
        """Make the allocation decisions for the observed pods, and save the result.

        running: the cpusets of the running containers. Containers that are missing from the state are adopted with these
            cpusets. None once adoption is complete.
        before_allocation: called once if the decisions allocate exclusive CPUs. If it calls `replace_preferences`, they are
            made again.
        """
        self._check_state_writable()
        state, repair = (self.state, self.repair) if self._is_repaired else self._apply_safe_repairs(self.rules)
        steps = () if self._is_repaired else repair.steps
        retry = self.snapshot is not self._decided  # any other commit may have freed resources for rejected pods
        if observation.hugepages is not None and observation.hugepages.rule is FreeHugepagesRule.REFUSE:
            retry = retry or observation.hugepages != self._hugepages
        fitted = state.grants
        make_plan = partial(self._adopt_and_decide, state, observation, running, handlers, retry=retry)
        made, failed_hints = contain_hint_errors(self.managers, make_plan)
        plan = made.plan
        after = plan.state
        if repair.waiting and after.grants != fitted:  # a pod that awaits a repair may have terminated
            repair = _plan_safe_steps(self.rules, after)
            after = with_safe_steps(after, repair, self.rules.policy_change_since(after))
            steps += repair.steps
        is_allocating = allocates_new_cpus(self.state.grants.cpu, after.grants.cpu)
        if is_allocating:
            rules = self.rules
            before_allocation()
            if self.rules is not rules:
                return self.reconcile(observation, running, handlers)
        if after is not self.state:
            after = replace(after, generation=self.state.generation + 1)

        def on_commit() -> tuple[Decision, ...]:
            self._record_repairs(repair, steps)
            self.rejected, self.misaligned, self.devices = plan.refused, plan.misaligned, observation.devices
            self.failures = plan.failures
            if failed_hints or is_allocating:
                self.failed_hints = failed_hints
            bound = bound_pods(observation.wanted)
            self.bound = self.bound if bound == self.bound else bound
            self._decided = self.snapshot
            self._hugepages = observation.hugepages
            return self._keep_round(made)

        return self._commit_state(after, self.rules, on_commit, observation.wanted)

    def _adopt_and_decide(
        self,
        state: State,
        observation: Observation,
        running: Running | None,
        handlers: Handlers,
        managers: Managers,
        *,
        retry: bool,
    ) -> DecisionRound:
        adopted: tuple[Decision, ...] = ()
        if running is not None:
            state, adopted = recover(managers, self.node_capacity, state, observation, running, self.rejected, handlers)
        retry = retry or bool(adopted or self.failures)  # a suspended handler's pods may have missed a release
        plan = decide(
            managers,
            self.node_capacity,
            state,
            observation,
            self.rejected,
            retry=retry,
            handlers=handlers,
            amounts=self._amounts,
            alignments=self._alignments,
            tolerance_bytes=self.rules.tolerance_bytes,
        )
        inputs = managers, self.node_capacity, self.rules.tolerance_bytes, state, self.rejected, observation
        return DecisionRound(*inputs, plan, retry, handlers, adopted)

    def _keep_round(self, made: DecisionRound) -> tuple[Decision, ...]:
        """Keep a committed round for the decision log, and return its decisions."""
        if made.has_decided:
            self._rounds.append(made)
        return (*made.adoptions, *made.plan.decisions)

    def drain_rounds(self) -> tuple[DecisionRound, ...]:
        """Return the rounds that have decided something since the last call."""
        rounds = tuple(self._rounds)
        self._rounds.clear()
        return rounds

    def follow_unsaved_resizes(self, observation: Observation) -> None:
        """Note the sizes that no decision has saved, so that the kubelet's quotas stay. The next decision replaces them."""
        unsaved = find_unsaved_resizes(self.state, observation.wanted)
        if unsaved != self.snapshot.unsaved:
            self.snapshot = replace(self.snapshot, unsaved=unsaved)

    def save_resize_results(self, results: Actuation) -> tuple[Decision, ...]:
        """Save the outcome of completed and failed resizes in the state."""
        if self.frozen is not None:
            return ()
        plan = settle(self.state, results)
        if plan.state is self.state:
            return ()
        inputs = self.managers, self.node_capacity, self.rules.tolerance_bytes, self.state, self.rejected, results
        made = DecisionRound(*inputs, replace(plan, refused=self.rejected))
        return self._commit_state(plan.state, self.rules, partial(self._keep_round, made))

    def record_container_start(self, uid: str, container: str) -> None:
        """Record a container start in the state. If this method raises, the caller must not start the container."""
        self._check_state_writable()
        self._commit_state(start_container(self.state, uid, container, self.managers), self.rules, lambda: ())

    def apply_rules(self, rules: NodeRules) -> None:
        """Save and apply a new configuration or topology, including any automatic state repairs that it requires.

        Running pods keep their allocations.
        """
        state, repair = self._apply_safe_repairs(rules)

        def on_commit() -> tuple[Decision, ...]:
            self._record_repairs(repair, repair.steps)
            return ()

        self._commit_state(state if self.frozen is None else self.state, rules, on_commit)

    def replace_preferences(self, rules: NodeRules) -> bool:
        """Use rules that differ only in which free CPUs they prefer, and so need no repair and no write.

        Return False, and change nothing, while a write is pending.
        """
        if self._write is None:
            self.snapshot = replace(self.snapshot, rules=rules)
        return self._write is None

    def apply_mode(self, mode: Mode) -> None:
        """Save and apply a mode (running, paused or released)."""

        def write() -> None:
            try:
                self._mode_file.write(mode)
            except OSError as error:
                raise StateWriteError(self._mode_file.path, "save the mode", error) from error

        def on_commit() -> tuple[Decision, ...]:
            self.saved_mode = mode
            return ()

        self._check_no_pending_write()
        self.saved_mode = None  # a write can fail after it has replaced the file
        self._commit(replace(self.snapshot, mode=mode), self._mode_file.path, write, on_commit)

    def plan_repair(self, abandoned: Sequence[str] = ()) -> RepairPlan:
        """Return the repair steps that would make the state valid for the current configuration and topology.

        abandoned: see `Observation`.
        """
        return self._plan_whole_repair(abandoned)[1]

    def _plan_whole_repair(self, abandoned: Sequence[str]) -> tuple[State, RepairPlan]:
        """Return the state without the abandoned pins whose CPUs are needed, and the repair plan for that state."""
        change = self.rules.policy_change_since(self.state)
        state, steps = release_abandoned_pins(self.managers, self.state, change, abandoned)
        repair = _plan_repair(self.rules, state, self.devices)
        return state, replace(repair, steps=(*steps, *repair.steps))

    def apply_repair(self, abandoned: Sequence[str] = ()) -> RepairPlan:
        """Apply and save all repair steps, including those that need an administrator's confirmation, and return them."""
        self._check_state_writable()
        state, repair = self._plan_whole_repair(abandoned)

        def on_commit() -> tuple[Decision, ...]:
            self.repair = _plan_safe_steps(self.rules, self.state)
            for step in repair.applied().steps:
                log_event(_log, logging.WARNING, "repair applied", rule=step.rule, what=step.text)
            return ()

        self._commit_state(
            with_all_steps(state, repair, self.rules.policy_change_since(self.state)), self.rules, on_commit
        )
        return repair.applied()

    def drain_repairs(self) -> tuple[RepairStep, ...]:
        """Return the automatic repair steps that were applied since the last call."""
        steps, self._repaired = self._repaired, ()
        return steps

    def is_file_lost(self) -> bool:
        """Return whether the state must be saved again, and note any damage. It may block, and so runs in another thread."""
        now = datetime.now(UTC)
        if why := self._store.find_damage(now):
            self.recovery.add(f"was damaged ({why})", "the running agent, without a loss", now)
        return self._store.is_damaged or needs_saving(self._store.path)

    def mark_unsaved(self) -> None:
        """Make the next iteration rewrite the state and mode files, which may have been removed."""
        self._stored = False
        if self.mode is not Mode.RUNNING:
            self.saved_mode = None

    def complete_write(self) -> tuple[tuple[Decision, ...], float] | None:
        """Commit a pending state change if its disk write, which had timed out, has now finished.

        Return the decisions of that change and the write duration in seconds, or None if no write is pending.
        Raises StateWriteError if the write has failed or is still in progress.
        """
        write = self._write
        if write is None or not write.call.result.done():
            self._check_no_pending_write()
            return None
        self._write = None
        try:
            write.call.result.result()
        except StateWriteError as error:
            self._record_write_failure(error)
            raise
        return self._finish_commit(
            write.snapshot, write.on_commit, write.call.elapsed_seconds
        ), write.call.elapsed_seconds

    def _apply_safe_repairs(self, rules: NodeRules) -> tuple[State, RepairPlan]:
        """Plan a state repair and apply only its automatic steps. Return the resulting state and the full plan."""
        state = self.state
        if rules.has_rebooted_since(state):
            state = record_reboot(rules.managers, state, rules.policy_change_since(state))
        repair = _plan_safe_steps(rules, state)
        after = with_safe_steps(replace(state, boot_id=rules.boot_id), repair, rules.policy_change_since(state))
        if after == self.state:
            return self.state, repair
        return replace(after, generation=self.state.generation + 1), repair

    def _record_repairs(self, repair: RepairPlan, steps: tuple[RepairStep, ...]) -> None:
        self.repair, self._is_repaired = repair, True
        self._repaired += tuple(step for step in steps if step.safe)

    def _commit_state(
        self, state: State, rules: NodeRules, on_commit: _OnCommit, listed: Sequence[DesiredPod] | None = None
    ) -> tuple[Decision, ...]:
        self._check_no_pending_write()
        snapshot = replace(self.snapshot, state=state, rules=rules)
        if listed is not None:  # a decision, which has followed all pods
            stopped, initializing = set(), set()
            for desired in listed:
                if desired.pod.terminating and not desired.running:
                    stopped.add(desired.pod.uid)
                if desired.is_initializing and desired.pod.uid in state.grants.cpu.entries:
                    initializing.add(desired.pod.uid)
            snapshot = replace(snapshot, stopped=frozenset(stopped), initializing=frozenset(initializing), unsaved={})
        if state is self.state and not self.needs_save:
            return self._commit(snapshot, self._store.path, None, on_commit)

        def on_saved() -> tuple[Decision, ...]:
            self._stored = True
            return on_commit()

        self._stored = False
        return self._commit(snapshot, self._store.path, partial(self._store.save, state), on_saved)

    def _commit(
        self, snapshot: Snapshot, path: Path, write: Callable[[], None] | None, on_commit: _OnCommit
    ) -> tuple[Decision, ...]:
        """Save a change to disk, make `snapshot` the current snapshot, and return the result of `on_commit`.

        If the write times out, this method raises and the commit finishes later. Callers must therefore put every side
        effect in `snapshot` or `on_commit`, not in code after the call.

        write: saves the change to `path`; None if no file changes.
        """
        if write is None:
            return self._finish_commit(snapshot, on_commit, None)
        started = time.perf_counter()
        try:
            if self.calls is None:
                write()
            else:
                call = self.calls.start_call(_WRITE_CALL, write)
                try:
                    self.calls.wait(call)
                except TimeoutError:
                    self._write = _PendingWrite(snapshot, on_commit, call)
                    raise
        except TimeoutError as error:
            self.write_error = StateWriteError(path, "write the new state", error)
            raise self.write_error from error
        except StateWriteError as error:
            self._record_write_failure(error)
            raise
        return self._finish_commit(snapshot, on_commit, time.perf_counter() - started)

    def _finish_commit(
        self, snapshot: Snapshot, on_commit: _OnCommit, write_seconds: float | None
    ) -> tuple[Decision, ...]:
        if write_seconds is not None:
            self._record_write_duration(write_seconds)
        self.snapshot, self.write_error = snapshot, None
        return on_commit()

    def _record_write_failure(self, error: StateWriteError) -> None:
        self.write_error = error
        if error.errno == errno.ENOENT:  # the directory was removed, so rewrite the state and mode files
            self.mark_unsaved()

    def _check_no_pending_write(self) -> None:
        if self._write is not None:
            assert self.write_error is not None
            raise self.write_error.with_traceback(None)

    def _check_state_writable(self) -> None:
        if self.frozen is not None:
            raise self.frozen.with_traceback(None)  # otherwise the traceback would grow with every iteration


def _plan_safe_steps(rules: NodeRules, state: State) -> RepairPlan:
    return plan_safe_steps(rules.managers, state.grants, state.pods, rules.policy_change_since(state))


def _plan_repair(rules: NodeRules, state: State, devices: NodeDevices) -> RepairPlan:
    choices = {}
    unpinned = find_unpinned_cpus(state, devices)
    for uid, record in state.pods.items():
        if are_devices_known(rules.managers, record.pod, devices):
            choices[uid] = list_device_choices(rules.managers, record.pod, devices, unpinned)
    return plan_repair(rules.managers, state.grants, state.pods, rules.policy_change_since(state), choices)
