"""The reconcile loop of the agent.

An iteration applies configuration and mode changes, reads the pods, allocates resources, saves the state, writes and verifies
the cgroups, and publishes the result.

Every step is level-triggered: it compares desired and actual state, so a step that fails is repeated by a later iteration.
Only the loop's thread changes anything; the package's docstring lists the other threads.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from agent.daemon.control import ControlMethods
from agent.daemon.decide.desired import DesiredSettings, RulesSource
from agent.daemon.decide.state import StateManager
from agent.daemon.enforce.enforcement import Enforcement
from agent.daemon.enforce.host_isolation import HostIsolation
from agent.daemon.enforce.late_starts import UnpinnedStartTracker
from agent.daemon.enforce.sandboxes import SandboxUpdater
from agent.daemon.enforce.starts import PendingStarts, StartRequest
from agent.daemon.enforce.verification import ContainerVerifier
from agent.daemon.host_queues.access import QueueAccess
from agent.daemon.host_queues.reclaim import HostReclaim
from agent.daemon.inbox import ChangedInput, ControlRequest, Inbox
from agent.daemon.initial_state import read_running_container_cpusets
from agent.daemon.observe.confined_units import BEFORE_ALLOCATING_SECONDS, ConfinedUnits, asks_for_new_cpus
from agent.daemon.observe.cpu_demands import DemandMeter
from agent.daemon.observe.devices import DeviceWatch
from agent.daemon.observe.host_workloads import find_newly_running_pods
from agent.daemon.observe.interference import InterferenceMeter
from agent.daemon.observe.memory import MemoryWatch
from agent.daemon.observe.observer import InputCollector, PodSources
from agent.daemon.problems import ProblemReporter
from agent.daemon.publish.events import EventRecorder
from agent.daemon.publish.publisher import KubeletCheckpointWriter, Publisher
from agent.daemon.queries import QUERIES, ControlQueries
from agent.errors import AgentError
from agent.formats.served.podresources import Answers
from agent.kube.sources.manifests import ManifestListing
from agent.model.eviction import Eviction, StopEffect
from agent.model.problems import Problem, ProblemKind
from agent.node.cgroups.errors import CgroupError
from agent.node.service_manager import ServiceManager
from agent.node.state.decision_log import DecisionLog
from agent.node.state.kubelet_files import KubeletFiles
from agent.node.state.mode import Mode
from agent.node.state.store import NewerStateFileError, StateWriteError, detect_storage_problem
from agent.policy.cgroups.interference import NodeInterference
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.dry_run.waiting import WaitingPods
from agent.policy.managers import isolcpus_warning
from agent.policy.occupancy import find_pending_pods
from agent.policy.pods.host_workloads import CONTAINER
from agent.policy.reconcile.events import PodEvent
from agent.policy.reconcile.observation import Decision, Observation
from agent.process.bounded_calls import BoundedCalls
from agent.process.own_weight import raise_own_cpu_weight
from agent.serve.control import PATIENT_CALLER, Caller
from agent.serve.control_client import FINISHED
from agent.serve.health import HealthCheckResult, HealthChecks, SourceHealth, check_workers
from agent.serve.node_view import NodeView
from agent.serve.series import Counters

if TYPE_CHECKING:
    from agent.daemon.enforce.gate import StartGate
    from agent.daemon.enforce.unplaced_pods import EvictionScheduler

_LONGEST_WAIT_SECONDS = 10.0
_STALLED_SECONDS = 20.0
_ERROR_PAUSE_SECONDS = 0.1  # an error that recurs must not make the loop spin
_RETRY_SECONDS = 1.0  # retry delay after a change could not be saved or applied
_RECLAIM_SECONDS = 0.25  # how often to check whether evicted pods have stopped
_BATCH_SECONDS = 1.0  # a change of a shared pod is handled at once, unless the last iteration was less than this ago


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopInputs:
    """The inputs of the reconcile loop. A field is None if that input is not configured."""

    sources: PodSources
    rules: RulesSource | None = None
    check_config: Callable[[BoundedCalls], None] = lambda calls: None  # looks for edits that are not applied
    devices: DeviceWatch | None = None
    gate: StartGate | None = None
    units: ConfinedUnits | None = None
    meter: InterferenceMeter | None = None  # by default, measures the local machine
    queues: QueueAccess = field(default_factory=QueueAccess)
    unix_clock: Callable[[], float] = time.time


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopOutputs:
    """The outputs of the reconcile loop other than the state file and the cgroups. None means not configured."""

    publisher: Publisher
    health_checks: HealthChecks
    counters: Counters
    service: ServiceManager = field(default_factory=lambda: ServiceManager.from_variables({}, os.getpid()))
    kubelet_files: KubeletFiles | None = None
    decision_log: DecisionLog | None = None
    announce: Callable[[PodEvent], None] = lambda event: None  # writes a Kubernetes Event
    evictions: EvictionScheduler | None = None
    reclaim: HostReclaim | None = None
    host: HostIsolation | None = None
    sandboxes: SandboxUpdater | None = None
    restart: Callable[[ContainerCgroup], None] | None = None  # stops a container that started unpinned
    recreate_sockets: Callable[[], str] = lambda: ""  # recreates removed socket files; returns the error, if any
    server_problems: Callable[[], Sequence[str]] = tuple  # those that do not affect readiness
    page: str = ""  # the URL of the status page


class Daemon:
    """The reconcile loop. Other threads may use only `inbox`, `call`, `health_checks`, `source_health` and `interference`."""

    def __init__(
        self,
        inbox: Inbox,
        state_manager: StateManager,
        enforcement: Enforcement,
        inputs: LoopInputs,
        outputs: LoopOutputs,
    ) -> None:
        self.inbox = inbox
        self.health_checks = health_checks = outputs.health_checks
        self._state_manager = state_manager
        self._enforcement = enforcement
        self._outputs = outputs
        self._check_config = inputs.check_config
        self._gate = gate = inputs.gate
        self._units = inputs.units
        self._queues = inputs.queues
        self._seen = Observation()  # the inputs of the last decision
        self._waiting = WaitingPods(
            state_manager.managers, state_manager.node_capacity, state_manager.state, self._seen
        )
        self._devices = inputs.devices or DeviceWatch(state_manager)
        self._calls = calls = state_manager.calls or BoundedCalls(on_late_completion=inbox.notify)
        self._problems = problems = ProblemReporter(state_manager, health_checks, outputs.counters, outputs.service)
        self._desired = DesiredSettings(state_manager, inputs.rules, problems, enforcement.check_kubepods_cpuset)
        self._recorder = EventRecorder(
            state_manager, outputs.counters, problems, outputs.decision_log, outputs.announce, calls
        )
        self._mirror = KubeletCheckpointWriter(state_manager, outputs.kubelet_files, health_checks, problems, calls)
        self._observer = InputCollector(
            state_manager,
            enforcement,
            inputs.sources,
            self._devices,
            health_checks,
            inputs.unix_clock,
            calls,
            get_runtime_containers=lambda: gate.instances if gate is not None else {},
            get_queues=inputs.queues.read,
            queue_label=inputs.queues.label,
        )
        self._starts = PendingStarts(state_manager, enforcement, outputs.host)
        self._late = UnpinnedStartTracker(
            state_manager, gate, inputs.sources.find_pod, problems, calls, outputs.announce, outputs.restart
        )
        self._verifier = ContainerVerifier(enforcement)
        self._meter = inputs.meter or InterferenceMeter(enforcement)
        self._memory = MemoryWatch(enforcement)
        self._demands = DemandMeter(enforcement)
        self._methods = ControlMethods(
            state_manager,
            self._desired,
            enforcement,
            health_checks,
            self._problem_messages,
            self._run_iteration,
            stop=inbox.stop,
            host=outputs.host,
            read_host_units=self._read_host_units,
            pins=self._observer.pins,
            get_evictions=self._get_evictions,
            refresh_evictions=self._refresh_evictions,
            queue_label=inputs.queues.label,
            has_accountant=inputs.queues.has_accountant,
            get_waiting=self._follow_waiting_pods,
        )
        self._queries = ControlQueries(
            inbox,
            outputs.publisher.snapshots,
            lambda: state_manager.snapshot,
            health_checks,
            self._meter,
            outputs.host,
            inputs.units,
            outputs.page,
            inputs.queues,
            gate,
        )
        self._warnings: tuple[str, ...] = ()
        self._recovery_problem = ""
        self._failed_steps: set[str] = set()
        self._recovered = False  # whether the containers that ran before the agent started have been adopted
        self._follows_pods = False
        self._mispinned = 0  # cgroups that differed from the state after the last enforcement
        self._heartbeat = self._last_poll = self._last_resync = time.monotonic()

    def call(self, method: str, params: Mapping[str, Any], caller: Caller = PATIENT_CALLER) -> Mapping[str, Any]:
        """Handle a control request, from its client's thread. Only a request that changes something runs in the loop."""
        if method in QUERIES:
            return self._queries.call(method, params, caller)
        # a command has exited, whether or not its client still waits
        return self.inbox.submit_and_wait(method, params, PATIENT_CALLER if method == FINISHED else caller)

    def source_health(self) -> Mapping[str, SourceHealth]:
        """Return the health of every pod source by name."""
        return self._observer.health()

    def interference(self) -> NodeInterference:
        """Return the latest measurements of interference on the exclusive CPUs."""
        return self._meter.interference

    def run_first_iteration(self) -> Answers:
        """Run the first reconcile iteration, before any client is served, and return the initial PodResources responses."""
        self._run_iteration(resync=True)
        return self._outputs.publisher.answers

    def run(self) -> None:
        """Run the reconcile loop until a stop is requested. Stopping does not unpin any container."""
        service = self._outputs.service
        self.health_checks.register_probe("loop", self._check_liveness, live=True)
        self.health_checks.register_probe("workers", check_workers)
        self._wait_for_nri_connection()
        self._problems.notify_started()
        while not self.inbox.stopping:
            with self._step("iteration"):
                self.run_once(_LONGEST_WAIT_SECONDS)
                service.notify_watchdog()
            if "iteration" in self._failed_steps:
                time.sleep(_ERROR_PAUSE_SECONDS)
        service.notify_stopping()
        self.inbox.reject_queued(AgentError("the agent is stopping", hint="retry after the agent has restarted"))

    def _wait_for_nri_connection(self) -> None:
        """Keep reconciling until NRI is connected or the startup timeout expires.

        systemd starts the kubelet once the agent reports readiness, so this wait also delays the kubelet.
        """
        if self._gate is not None:
            end = time.monotonic() + self._gate.options.startup_seconds
            while not (self._gate.is_connected or self.inbox.stopping) and (left := end - time.monotonic()) > 0:
                with self._step("iteration"):
                    self.run_once(left)

    def run_once(self, timeout_seconds: float = 0.0) -> None:
        """Wait for a request, a change notification or the next periodic check, then handle it."""
        self._heartbeat = time.monotonic()
        if (watchdog := self._outputs.service.watchdog_seconds) is not None:
            timeout_seconds = min(timeout_seconds, watchdog / 3)
        request = self.inbox.next_request(
            min(max(min(self._poll_and_resync_deadlines()) - self._heartbeat, 0.0), timeout_seconds)
        )
        if isinstance(request, ControlRequest):
            self._handle_control_request(request)
        elif isinstance(request, StartRequest):
            self._handle_start_request(request)
        poll, resync = (time.monotonic() >= deadline for deadline in self._poll_and_resync_deadlines())
        # handle change flags only on their own wakeup, so that earlier requests are served first
        if poll or resync or (request is None and self.inbox.has_changes):
            self._run_iteration(resync=resync)
        self._starts.respond_to_start_requests()

    def _poll_and_resync_deadlines(self) -> tuple[float, float]:
        """Return the monotonic times of the next source poll and the next full resync."""
        options = self._state_manager.rules.options
        poll = options.poll_seconds
        if self._state_manager.needs_save or self._desired.pending_description:
            poll = min(poll, _RETRY_SECONDS)
        if self._outputs.reclaim is not None and self._outputs.reclaim.is_busy:
            poll = min(poll, _RECLAIM_SECONDS)
        if self.inbox.has_batched_changes:
            poll = min(poll, _BATCH_SECONDS)
        return self._last_poll + poll, self._last_resync + options.resync_seconds

    def _check_liveness(self) -> HealthCheckResult:
        stalled = time.monotonic() - self._heartbeat
        return (
            HealthCheckResult(True)
            if stalled < _STALLED_SECONDS
            else HealthCheckResult(False, f"reconcile loop stalled for {stalled:.0f} s")
        )

    def _handle_control_request(self, request: ControlRequest) -> None:
        if not request.begin():
            return
        try:
            response = self._methods.call(request.method, request.params)
        except Exception as error:  # noqa: BLE001 - the error is returned to the client, and the loop continues
            respond = partial(request.response.set_exception, error)
            if self._state_manager.write_error is not None:
                with self._step("requests"):
                    self._problems.report_write_failure(self._state_manager.write_error)
        else:
            respond = partial(request.response.set_result, response)
            with self._step("kubelet files"):
                self._mirror.write()
        self._publish()  # first, so that the client's next query shows the effect
        respond()

    def _handle_start_request(self, request: StartRequest) -> None:
        """Pin a container that is waiting to start. If its pod has no allocation yet, run a reconcile iteration first."""
        self._follow_added_cpus()
        self._starts.add(request)
        if request.pin and self._starts.respond_to_start_requests():
            return
        self._run_iteration()
        if not self._starts.respond_to_start_requests():
            self._observer.refresh_sources()

    def _run_iteration(self, *, resync: bool = False) -> None:
        """Run one reconcile iteration.

        resync: also check the cgroups, sockets, state file and topology, which can change without a notification.
        """
        self._outputs.publisher.record_iteration_start(time.monotonic())
        with self._step("notifications"):
            self._handle_change_notifications()
        if resync:
            with self._step("machine"):
                self._observer.pins.invalidate()
                self._desired.poll_machine()
                raise_own_cpu_weight()
        self._follow_added_cpus()
        converged, listing = self._apply_pending_changes(), self._list_manifests()
        if listing is None or resync or not converged or not self._can_skip_iteration(listing):
            decisions = None if listing is None else self._decide_allocations(listing, config_applied=converged)
            self._follows_pods = decisions is not None and not self._observer.unreachable
            with self._step("kubelet files"):
                self._mirror.write()
            if resync:
                with self._step("periodic checks"):
                    self._check_sockets()
                    self._check_config(self._calls)
                    if decisions is not None:
                        self._check_storage()
            # skip enforcement until running containers are adopted, or they would be unpinned
            if self._recovered or decisions is not None:
                self._enforce_cgroups(resync=resync)
            if decisions is not None and self._outputs.reclaim is not None:
                with self._step("reclaim"):
                    self._outputs.reclaim.update(self._observe_result(), self._queues.read_for_reclaim)
            self._update_container_statuses(resync=resync)
            self._publish()
            if decisions is not None:
                self._observer.end_iteration(made_decisions=bool(decisions))
        self._last_poll = time.monotonic()
        if resync:
            self._last_resync = self._last_poll

    def _follow_added_cpus(self) -> None:
        if self._gate is not None:
            self._enforcement.set_added_cpus(self._gate.added_cpus)

    def _list_manifests(self) -> ManifestListing | None:
        with self._step("manifest listing"):
            return self._observer.list_manifests()
        return None  # type: ignore[unreachable] # after an error

    def _handle_change_notifications(self) -> None:
        changed = self.inbox.take_changes()
        if changed:
            self._observer.invalidate()
        if ChangedInput.CGROUPS in changed:
            self._enforcement.invalidate_cache()
        if ChangedInput.MACHINE in changed:
            self._desired.invalidate_machine()
        if ChangedInput.CONFIGURATION in changed:
            with contextlib.suppress(AgentError):  # the error is already reported, and a signal needs no response
                self._desired.reload()

    def _apply_pending_changes(self) -> bool:
        """Finish any timed-out state write, then apply pending configuration and mode changes.

        Return True if no change is still pending, so that pods can be admitted.
        """
        converged = False
        with self._catch_and_report_errors():
            before = self._state_manager.state
            if (late := self._state_manager.complete_write()) is not None:
                self._recorder.record_decisions(before, *late)
            self._desired.apply()
            converged = not self._desired.pending_description
        self._problems.report_pending_changes(self._desired.pending_description)
        return converged

    def _can_skip_iteration(self, listing: ManifestListing) -> bool:
        enforced = not self._enforcement.needs_apply(self._state_manager.snapshot.enforcement_target)
        is_reclaiming = self._outputs.reclaim is not None and self._outputs.reclaim.is_busy
        return self._recovered and enforced and not is_reclaiming and self._observer.is_unchanged(listing)

    def _get_evictions(self) -> tuple[Eviction, ...]:
        return () if self._outputs.reclaim is None else self._outputs.reclaim.evictions

    def _get_stop_effects(self) -> Mapping[str, StopEffect]:
        return {} if self._outputs.reclaim is None else self._outputs.reclaim.stop_effects

    def _observe_result(self) -> Observation:
        """Return the inputs of the last decision, with its rejected pods and the current evictions."""
        return replace(
            self._seen,
            rejected=self._state_manager.rejected,
            evictions=self._get_evictions(),
            stop_effects=self._get_stop_effects(),
        )

    def _follow_waiting_pods(self) -> WaitingPods:
        manager = self._state_manager
        seen = self._observe_result()
        self._waiting = self._waiting.follow(manager.managers, manager.node_capacity, manager.state, seen)
        return self._waiting

    def _refresh_evictions(self, for_explain: bool) -> None:
        if (reclaim := self._outputs.reclaim) is not None:
            reclaim.refresh(may_evict=self._queues.read_for_reclaim() is not None, for_explain=for_explain)
            if reclaim.is_busy:
                self._run_iteration()

    def _decide_allocations(self, listing: ManifestListing, *, config_applied: bool) -> tuple[Decision, ...] | None:
        """Collect the inputs, make the allocation decisions and save them. On failure, report the cause and return None."""
        before, started = self._state_manager.state, time.perf_counter()
        decisions = None
        with self._catch_and_report_errors():
            # also while changes are pending, to pin restarted containers
            seen = self._observer.collect_inputs(listing, self._get_evictions())
            if seen.queues is not None:
                seen = replace(seen, reclaim=self._queues.read_for_reclaim(), stop_effects=self._get_stop_effects())
            self._seen = seen
            if not config_applied:
                return None
            allocates = asks_for_new_cpus(self._state_manager.snapshot, seen)
            self._read_host_units(BEFORE_ALLOCATING_SECONDS if allocates else None)
            running = None if self._recovered else read_running_container_cpusets(self._enforcement)
            if running is not None and self._gate is not None:
                self._gate.assume_added_cpus(running)
                self._follow_added_cpus()
            decisions = self._state_manager.reconcile(seen, running)
            self._recovered = self._recovered or not seen.silent_sources
            self._problems.clear("decision")
            self._problems.clear("state")
            self._recorder.record_state_repairs()
            self._recorder.record_decisions(before, decisions, time.perf_counter() - started)
            if self._queues.review is not None:
                self._queues.review.update(seen.queues, listing, reclaims=seen.reclaim is not None)
            self._devices.follow_pods(seen.wanted)
            self._devices.report_misaligned(self._outputs.announce)
            if self._outputs.evictions is not None:
                self._outputs.evictions.update(
                    self._state_manager.state,
                    seen,
                    ready=self.health_checks.is_ready(),
                    managers=self._state_manager.managers,
                )
        return decisions

    def _read_host_units(self, max_age_seconds: float | None) -> None:
        if self._units is not None:
            self._desired.avoid(self._units.read(self._calls, max_age_seconds))

    @contextlib.contextmanager
    def _catch_and_report_errors(self, check_name: str = "decision") -> Iterator[None]:
        """Catch an error in a reconcile step and report it as a failed health check.

        check_name: the name of the check that fails on an unexpected exception.
        """
        try:
            yield
        except StateWriteError as error:
            self._problems.report_write_failure(error)
        except NewerStateFileError as error:
            self._problems.report("state", error)
        except CgroupError as error:
            self._problems.report("enforcement", error)
        except Exception as error:  # noqa: BLE001 - a bug must not cause a crash loop: allocations are kept and served
            self._problems.report_internal_error(check_name, error)

    @contextlib.contextmanager
    def _step(self, name: str) -> Iterator[None]:
        """Run a step whose errors are all unexpected. One fails the health check `name` until the step succeeds."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a bug must not cause a crash loop, nor keep other steps from running
            self._failed_steps.add(name)
            with contextlib.suppress(Exception):  # the check is set before the service manager is told
                self._problems.report_internal_error(name, error)
        else:
            if name in self._failed_steps:
                self._failed_steps.remove(name)
                self._problems.clear(name)

    def _enforce_cgroups(self, *, resync: bool) -> None:
        target = self._state_manager.snapshot.enforcement_target
        if self._outputs.host is not None:
            with self._step("host isolation"):
                self._outputs.host.update(self._state_manager.snapshot)
        if resync:
            with self._step("CPU demands"):
                self._demands.sample(target, time.monotonic())
            self._enforcement.invalidate_cache()
        elif not self._enforcement.needs_apply(target):
            return
        with self._catch_and_report_errors("enforcement"):
            done = self._enforcement.apply(target, only_changes=True)
            if self._gate is not None:
                self._gate.postponed = self._enforcement.postponed
            if self._outputs.sandboxes is not None:
                self._outputs.sandboxes.update(target, self._enforcement.located.tasks)
            narrow = self._enforcement.parent_cpuset_error(target.machine.topology.all)
            for line in self._recorder.record_drift(done):
                self._outputs.publisher.record_reverted_drift(line)
            self._mispinned = len(done.faults) + len(done.starved)
            self._recorder.record_enforcement(done, narrow, self._enforcement.problems())
            try:
                self._recorder.log_decisions(self._state_manager.save_resize_results(done.actuation))
                for uid in find_newly_running_pods(target.state, self._enforcement):
                    self._state_manager.record_container_start(uid, CONTAINER)
            except StateWriteError:
                self._enforcement.invalidate_cache()  # only another pass finds these results again
                raise

    def _update_container_statuses(self, *, resync: bool) -> None:
        with self._catch_and_report_errors():
            self._verifier.update(self._state_manager.snapshot, self._observer.unreachable)
            self._recorder.emit_pod_events(self._gate.created if self._gate is not None else frozenset())
            running = self._enforcement.running_containers
            self._late.update(self._enforcement.found_unpinned, running, all_sources_synced=self._recovered)
            self._meter.update(self._state_manager.snapshot.enforcement_target, sample=resync)
        if resync:
            with self._step("memory"):
                self._memory.sample(self._state_manager.snapshot, time.monotonic())

    def _publish(self) -> None:
        manager = self._state_manager
        with self._step("status"):
            self._problems.update_status()
            self._warnings = self._problem_messages()
        with self._step("publish"):
            waiting = self._follow_waiting_pods()
            view = NodeView(
                state=manager.state,
                managers=manager.managers,
                capacity=manager.node_capacity,
                rejected=manager.rejected,
                waiting=waiting,
                problems=self._warnings,
                queue_label=self._observer.queue_label,
                paused=manager.mode is not Mode.RUNNING,
                released=manager.mode is Mode.RELEASED,
                devices=manager.devices,
                misaligned=manager.misaligned,
                follows_pods=self._follows_pods,
                mispinned=self._mispinned,
                late_starts=self._late.containers_by_pod(),
                verification=self._verifier.verification,
                cpu_demands=self._demands.list_shown(manager.snapshot.enforcement_target),
                missing_memory=self._memory.missing_bytes,
                hugepages=manager.rules.options.reported_hugepages(),
                pending=self._queues.select_pending(
                    find_pending_pods(
                        manager.state,
                        waiting.update_messages(self._queues.label),
                        self._queues.label,
                        manager.managers.resize_rule,
                        asks_accountant=self._queues.is_remote,
                        reclaims=self._seen.reclaim is not None,
                    )
                ),
                evictions=self._get_evictions(),
                stop_effects=self._get_stop_effects(),
                preview_queues=self._queues.preview,
            )
            self._outputs.publisher.publish(view, has_pending_changes=bool(self._desired.pending_description))

    def _check_sockets(self) -> None:
        try:
            error = self._calls.run("sockets", self._outputs.recreate_sockets)
        except TimeoutError:
            return  # old clients are slow to disconnect; the call continues
        self._problems.warn("sockets", error, "a socket cannot be made again", ProblemKind.OTHER)

    def _check_storage(self) -> None:
        """Check that the state directory is writable, and schedule a rewrite of missing files.

        An idle agent never writes its state, so a storage problem would otherwise go unnoticed until a write fails.
        """
        manager = self._state_manager
        directory = manager.directory
        try:
            problem, is_lost, self._recovery_problem = self._calls.run(
                "storage", lambda: (detect_storage_problem(directory), manager.is_file_lost(), manager.recovery.check())
            )
            if is_lost:
                self._state_manager.mark_unsaved()
        except TimeoutError as error:
            problem = f"{directory}: {error.strerror}"
        self._problems.warn("storage", problem, "the next decision can probably not be saved")

    def _problem_messages(self) -> tuple[str, ...]:
        """Return the problems that do not affect readiness, one sentence each."""
        snapshot = self._state_manager.snapshot
        outputs = self._outputs
        problems = [self._recovery_problem, *sorted(self._problems.warnings.values())]
        for part in (self._observer, self._enforcement, outputs.host, outputs.reclaim, outputs.sandboxes):
            if part is not None:
                problems += part.problems()
        if self._units is not None:
            problems += self._units.problems(snapshot)
        problems += self._follow_waiting_pods().list_rejected_edits()
        problems += self._memory.problems(snapshot)
        if self._gate is not None:
            problems.append(self._gate.problem)
        problems += outputs.server_problems()
        problems.append(isolcpus_warning(self._state_manager.managers))
        return tuple(self._observer.add_manifest_files(Problem.of(problem)) for problem in problems if problem)
