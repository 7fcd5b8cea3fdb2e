"""The reconcile loop of the agent.

An iteration (`Daemon._run_iteration`) commits changes of the configuration and the mode, and then has four steps: observe the
pods, decide and save their allocations, enforce them in the cgroups, and publish the result. Optional features take part
only through their hooks.

Every step is level-triggered: it compares desired and actual state, so a step that fails is repeated by a later iteration.
Only the loop's thread changes the state. Other threads send it requests and notifications through its inbox. One of them, the
start gate, also writes the cgroups of a starting container and of its pod, at any point of an iteration (INTERNALS.md, Threads).
"""

import contextlib
import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.control.client import FINISHED
from pinfold.daemon.control.server import PATIENT_CALLER, Caller
from pinfold.daemon.decide.desired import DesiredSettings
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature, Features
from pinfold.daemon.gate.starts import StartRequest, has_allocation_decision, is_placed
from pinfold.daemon.inbox import ChangedInput, ControlRequest, Inbox
from pinfold.daemon.initial_state import read_running_container_cpusets
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.node_status import NodeStatus
from pinfold.daemon.observe.devices import DeviceWatch
from pinfold.daemon.observe.interference import InterferenceMeter
from pinfold.daemon.observe.memory import MemoryWatch
from pinfold.daemon.observe.observer import InputCollector
from pinfold.daemon.pins.confined_units import UnitAvoidance
from pinfold.daemon.problems import ProblemReporter
from pinfold.daemon.publish.events import EventRecorder
from pinfold.daemon.publish.publisher import KubeletCheckpointWriter
from pinfold.daemon.requests.changes import ControlMethods, RejectedPodError
from pinfold.daemon.requests.queries import QUERIES, ControlQueries
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.rules.interference import NodeInterference
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.problems import Problem
from pinfold.model.state import PodRecord, State
from pinfold.podresources.encoding import Answers
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.reconcile.observation import Decision, Observation
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.own_weight import raise_own_cpu_weight
from pinfold.support.process.query_work import working_for
from pinfold.support.servers.health import HealthCheckResult, SourceHealth, check_workers

_LONGEST_WAIT_SECONDS = 10.0
_STALLED_SECONDS = 20.0  # the liveness probe fails if the loop is blocked for this long
_ERROR_PAUSE_SECONDS = 0.1  # an error that recurs must not make the loop spin
_RETRY_SECONDS = 1.0  # retry delay after a change could not be saved or applied
_BUSY_SECONDS = 0.25  # the interval of iterations while a feature has work in progress
_BATCH_SECONDS = 1.0  # a change of a shared pod is handled at once, unless the last iteration was less than this ago


class Daemon:
    """The reconcile loop. Other threads may use only `inbox`, `call`, `health_checks`, `source_health` and `interference`."""

    def __init__(
        self,
        inbox: Inbox,
        state_manager: StateManager,
        enforcement: Enforcement,
        inputs: LoopInputs,
        outputs: LoopOutputs,
        features: Sequence[Feature] = (),
    ) -> None:
        health_checks = outputs.health_checks
        calls = state_manager.calls or BoundedCalls(on_late_completion=inbox.notify)
        problems = ProblemReporter(state_manager, health_checks, outputs.counters, outputs.service)
        self.inbox = inbox
        self.health_checks = health_checks
        self._state_manager = state_manager
        self._enforcement = enforcement
        self._inputs = inputs
        self._outputs = outputs
        self._gate = inputs.gate
        self._calls = calls
        self._problems = problems
        self._desired = DesiredSettings(state_manager, inputs.rules, problems, enforcement.check_kubepods_cpuset)
        self._meter = inputs.meter or InterferenceMeter(enforcement)
        features = [*features, self._meter, MemoryWatch(state_manager, enforcement, outputs.announce)]
        if inputs.units is not None:
            features.append(UnitAvoidance(inputs.units, state_manager, self._desired, calls))
        self._features = Features(features)
        self._devices = inputs.devices or DeviceWatch(state_manager)
        self._observer = InputCollector(
            state_manager,
            enforcement,
            inputs.sources,
            self._devices,
            health_checks,
            inputs.unix_clock,
            calls,
            get_runtime_containers=lambda: inputs.gate.reported.instances if inputs.gate is not None else {},
            is_runtime_connected=lambda: inputs.gate is not None and inputs.gate.is_connected,
            features=self._features,
        )
        if inputs.gate is not None and enforcement.kubelet is not None:
            enforcement.kubelet.list_announced = inputs.gate.list_reported_ids
        self._recorder = EventRecorder(
            state_manager, outputs.counters, problems, outputs.decision_log, outputs.announce, calls
        )
        self._kubelet_files = KubeletCheckpointWriter(
            state_manager, outputs.kubelet_files, health_checks, problems, calls
        )
        self._status = NodeStatus(
            state_manager, enforcement, inputs, outputs, self._observer, self._features, problems, calls
        )
        self._methods = ControlMethods(
            state_manager,
            self._desired,
            enforcement,
            health_checks,
            self._status,
            self._features,
            self._run_iteration,
            stop=inbox.stop,
            host=outputs.host,
        )
        self._queries = ControlQueries(inbox, inputs, outputs, lambda: state_manager.snapshot, self._meter)
        self._warnings: tuple[Problem, ...] = ()  # the problems that were last published
        self._has_adopted = False  # whether the containers that ran before the agent started have been adopted
        self._heartbeat = self._last_poll = self._last_resync = time.monotonic()

    # --- for other threads ---

    def call(self, method: str, params: Mapping[str, Any], caller: Caller = PATIENT_CALLER) -> Mapping[str, Any]:
        """Handle a control request, from its client's thread. Only a request that changes something runs in the loop."""
        if method in QUERIES:
            return self._queries.call(method, params, caller)
        if method == FINISHED:  # a command has exited, whether or not its client still waits
            caller = PATIENT_CALLER
        try:
            response = self.inbox.submit_and_wait(method, params, caller)
        except RejectedPodError as error:
            with working_for(caller.is_gone):
                raise error.with_advice() from None
        if method == "release" and response["applied"]:
            warnings = self._outputs.after_release(self._state_manager.snapshot.state)
            return {**response, "warnings": warnings} if warnings else response
        return response

    def source_health(self) -> Mapping[str, SourceHealth]:
        """Return the health of every pod source by name."""
        return self._observer.health()

    def interference(self) -> NodeInterference:
        """Return the latest measurements of interference on the exclusive CPUs."""
        return self._meter.interference

    def _check_liveness(self) -> HealthCheckResult:
        stalled_seconds = time.monotonic() - self._heartbeat
        if stalled_seconds < _STALLED_SECONDS:
            return HealthCheckResult(True)
        return HealthCheckResult(False, f"reconcile loop stalled for {stalled_seconds:.0f} s")

    # --- waiting for work ---

    def run_first_iteration(self) -> Answers:
        """Run the first reconcile iteration, before any client is served, and return the initial PodResources responses."""
        self._run_iteration(resync=True)
        self._write_decision_log()
        return self._outputs.publisher.answers

    def run(self) -> None:
        """Run the reconcile loop until a stop is requested. Containers keep their CPUs after that."""
        service = self._outputs.service
        self.health_checks.register_probe("loop", self._check_liveness, live=True)
        self.health_checks.register_probe("workers", check_workers)
        self._wait_for_nri_connection()
        self._problems.notify_started()
        while not self.inbox.stopping:
            with self._problems.step("iteration"):
                self.run_once(_LONGEST_WAIT_SECONDS)
                service.notify_watchdog()
            if "iteration" in self._problems.failed_steps:
                time.sleep(_ERROR_PAUSE_SECONDS)
        service.notify_stopping()
        self.inbox.reject_pending(AgentError("the agent is stopping", hint="retry after the agent has restarted"))
        with self._problems.catching_errors("enforcement"):
            if self._enforcement.loaded is not None:
                self._enforcement.loaded.load_all()

    def _wait_for_nri_connection(self) -> None:
        """Keep reconciling until NRI is connected or the startup timeout expires.

        systemd starts the kubelet once the agent reports readiness, so this wait also delays the kubelet.
        """
        if self._gate is None:
            return
        deadline = time.monotonic() + self._gate.options.startup_seconds
        while not self._gate.is_connected and not self.inbox.stopping and time.monotonic() < deadline:
            with self._problems.step("iteration"):
                self.run_once(deadline - time.monotonic())

    def run_once(self, timeout_seconds: float = 0.0) -> None:
        """Wait for a request, a change notification or the next periodic check, then handle it."""
        self._heartbeat = time.monotonic()
        next_check = min(self._next_poll_time(), self._next_resync_time())
        timeout_seconds = min(timeout_seconds, next_check - self._heartbeat)
        if self._outputs.service.watchdog_seconds is not None:
            timeout_seconds = min(timeout_seconds, self._outputs.service.watchdog_seconds / 3)
        request = self.inbox.next_request(max(timeout_seconds, 0.0))
        if isinstance(request, ControlRequest):
            self._handle_control_request(request)
        elif isinstance(request, StartRequest):
            self._handle_start_request(request)
        # A notification is handled only on its own wakeup, so that earlier requests are served first.
        is_notified = request is None and self.inbox.has_changes
        is_resync_due = time.monotonic() >= self._next_resync_time()
        if is_notified or is_resync_due or time.monotonic() >= self._next_poll_time():
            self._run_iteration(resync=is_resync_due)
        if is_resync_due:
            self._enforcement.threads.begin_period(self._enforcement.located)
        # These are no steps of an iteration, because a container's start waits for those.
        self._write_decision_log()
        target = self._state_manager.snapshot.enforcement_target
        self._features.call("threads", "check", self._enforcement.check_threads, target, self.inbox.is_empty)

    def _next_poll_time(self) -> float:
        """Return the monotonic time at which an iteration is due without any notification."""
        interval = self._state_manager.rules.options.poll_seconds
        if self._state_manager.needs_save or self._desired.pending_description:
            interval = min(interval, _RETRY_SECONDS)
        if self._features.is_busy():
            interval = min(interval, _BUSY_SECONDS)
        if self.inbox.has_batched_changes:
            interval = min(interval, _BATCH_SECONDS)
        return self._last_poll + interval

    def _next_resync_time(self) -> float:
        return self._last_resync + self._state_manager.rules.options.resync_seconds

    def _handle_control_request(self, request: ControlRequest) -> None:
        if not request.begin():  # its client has gone
            return
        try:
            response = self._methods.call(request.method, request.params)
        except Exception as error:  # noqa: BLE001 - the error is returned to the client, and the loop continues
            respond = partial(request.response.set_exception, error)
            if self._state_manager.write_error is not None:
                with self._problems.step("requests"):
                    self._problems.report_write_failure(self._state_manager.write_error)
        else:
            respond = partial(request.response.set_result, response)
            with self._problems.step("kubelet files"):
                self._kubelet_files.write()
        self._publish()  # first, so that the client's next query shows the effect
        respond()

    def _handle_start_request(self, request: StartRequest) -> None:
        """Decide on the pod of a new container, and apply the saved state to its cgroups, as far as the gate asks for that."""
        manager = self._state_manager
        key = request.container
        try:
            # Before a creation, an unplaced pod gets another chance.
            is_final = has_allocation_decision if request.check_cgroups else is_placed
            if request.decide and not is_final(manager.state, key.pod):
                self._run_iteration()
            is_undecided = request.decide and not has_allocation_decision(manager.state, key.pod)
            if is_undecided:
                self._observer.refresh_sources()
            # An unsaved state may lack a running pod, whose other containers would lose their CPUs before they are adopted.
            if request.check_cgroups and not (is_undecided and manager.needs_save):
                self._follow_added_cpus()
                with contextlib.suppress(CgroupError):  # the next pass reports it
                    self._enforcement.pin_container(manager.snapshot.enforcement_target, key.instance, key)
                if request.decide:
                    self._widen_neighbors(key)
        finally:
            request.handled.set_result(None)

    def _widen_neighbors(self, container: ContainerCgroup) -> None:
        """Count a pod whose memory is not confined as running. It could fill a NUMA node before its status says so."""
        with self._problems.catching_errors("decision"):
            before = self._state_manager.snapshot.enforcement_target
            if not self._has_adopted or not before.counts_once_started(container.pod, container.container):
                return
            self._state_manager.record_container_start(container.pod, container.container)
            if self._state_manager.snapshot.enforcement_target.overflows.keys() != before.overflows.keys():
                self._enforce(resync=False)
            self.inbox.notify()

    # --- one iteration ---

    def _run_iteration(self, *, resync: bool = False) -> None:
        """Commit changes of the configuration, topology and mode. Then reconcile the pods, unless nothing has changed.

        resync: also check the cgroups, sockets, state file and topology, which can change without a notification.
        """
        self._outputs.publisher.record_iteration_start(time.monotonic())
        with self._problems.step("notifications"):
            self._handle_change_notifications()
        if resync:
            self._features.refresh(None)
            with self._problems.step("machine"):
                self._desired.poll_machine()
                raise_own_cpu_weight()
        self._follow_added_cpus()
        may_decide = self._apply_pending_changes()
        listing = None
        with self._problems.step("manifest listing"):
            listing = self._observer.list_manifests()
        if resync or not may_decide or not self._is_up_to_date(listing):
            self._reconcile(listing, may_decide=may_decide, resync=resync)
        self._last_poll = time.monotonic()
        if resync:
            self._last_resync = self._last_poll

    def _reconcile(self, listing: ManifestListing | None, *, may_decide: bool, resync: bool) -> None:
        """Observe, decide, enforce and publish. Without a new decision, the saved state is still enforced and published.

        listing: the pods in the manifest directory; None if listing them has failed.
        """
        decisions = None
        if listing is not None:
            with self._problems.catching_errors("decision"):
                decisions = self._observe_and_decide(listing, may_decide=may_decide)
        has_decided = decisions is not None
        if not has_decided:
            with self._problems.catching_errors("decision"):
                self._state_manager.follow_unsaved_resizes(self._status.seen)
        self._status.follows_pods = has_decided and not self._observer.unreachable
        self._maintain_files(resync=resync, has_decided=has_decided)
        if has_decided or self._has_adopted:  # otherwise, containers that are not adopted yet would lose their CPUs
            self._enforce(resync=resync)
        if has_decided:
            self._features.after_decision(self._state_manager.snapshot, self._status.seen)
        self._status.check_containers(resync=resync, all_sources_synced=self._has_adopted)
        self._publish()
        if has_decided:
            self._observer.end_iteration(made_decisions=bool(decisions))

    def _observe_and_decide(self, listing: ManifestListing, *, may_decide: bool) -> tuple[Decision, ...] | None:
        """Observe even if no decision follows, so that restarted containers get their allocations.

        In a burst, more pods arrive while the first is allocated. They get a second round, so that the neighbors move only once.
        There is none beside manifests, because the host's queues review each decision about those in `after_decision`.
        """
        decisions: tuple[Decision, ...] = ()
        for _ in range(2):
            started = time.perf_counter()
            pool = self._state_manager.state.grants.cpu.default
            self._status.seen = self._observer.collect_inputs(listing)
            if not may_decide:
                return None
            decisions += self._decide(self._status.seen, started)
            has_pool_shrunk = not pool <= self._state_manager.state.grants.cpu.default
            if listing.pods or not has_pool_shrunk or not self.inbox.has_changes:
                break
        return decisions

    def _decide(self, seen: Observation, started: float) -> tuple[Decision, ...]:
        """Make the allocation decisions, save them and log them. Raises StateWriteError, and then changes nothing.

        started: the `time.perf_counter()` before the observation, for the metric of admission latency.
        """
        before = self._state_manager.snapshot
        to_adopt = None
        if not self._has_adopted:
            to_adopt = read_running_container_cpusets(self._enforcement)
            if self._gate is not None:
                self._gate.assume_added_cpus(to_adopt)
                self._follow_added_cpus()
        decisions = self._state_manager.reconcile(
            seen, to_adopt, self._observer.handlers, self._features.before_allocation
        )
        self._features.record_decision_failures({**self._state_manager.failures, **self._state_manager.failed_hints})
        if not seen.silent_sources:
            self._has_adopted = True
        self._problems.clear("decision")
        self._problems.clear("state")
        with self._problems.catching_errors("decision"):  # the decisions are saved, so they count in any case
            if not self._outputs.publisher.observe_only:  # a preview is neither logged nor counted, and needs no repair
                self._recorder.record_state_repairs()
                self._record_decisions(before.state, decisions, time.perf_counter() - started)
                self._recorder.report_displaced(seen.wanted)
                self._features.call("devices", "events", self._devices.report_misaligned)
            self._devices.follow_pods(seen.wanted)
        return decisions

    def _enforce(self, *, resync: bool) -> None:
        """Apply the saved state to the host and to the cgroups of changed pods. A resync checks the cgroups of all pods."""
        snapshot = self._state_manager.snapshot
        target = snapshot.enforcement_target
        if self._outputs.host is not None:
            self._features.call("host isolation", "update", self._outputs.host.update, snapshot)
        if resync:
            self._enforcement.invalidate_cache()
        elif not self._enforcement.needs_apply(target):
            return
        with self._problems.catching_errors("enforcement"):
            result = self._enforcement.apply(target, only_changes=True)
            parent_error = self._enforcement.own.parent_cpuset_error(target.machine.topology.all)
            for description in self._recorder.record_drift(result):
                self._outputs.publisher.record_reverted_drift(description)
            if result.drift and self._recorder.awaits_resize:
                self._observer.refresh_sources()
            self._status.mispinned = len(result.faults) + len(result.starved)
            warnings = self._features.call("cgroups", "problems", self._enforcement.problems)
            self._recorder.record_enforcement(result, parent_error, warnings or ())
            try:
                self._features.after_cgroup_writes(snapshot, self._enforcement.located.tasks)
                self._recorder.log_decisions(self._state_manager.save_resize_results(result.actuation))
            except StateWriteError:
                self._enforcement.invalidate_cache()  # only another pass finds these results again
                raise

    def _describe_replacement(self, record: PodRecord) -> str:
        return self._features.call("evictions", "events", self._outputs.describe_replacement, record) or ""

    def _publish(self) -> None:
        """Publish PodResources, which depends on no feature, and then the view for the status, the metrics and the reports."""
        publisher = self._outputs.publisher
        with self._problems.step("publish"):
            publisher.publish_podresources(self._state_manager.state, self._state_manager.managers)
            self._status.stall = str(self._desired.find_stall() or "")
            view = self._status.build_view()
            with self._problems.catching_errors("decision"):
                created = self._gate.reported.created if self._gate is not None else frozenset()
                self._recorder.emit_pod_events(view, created, self._describe_replacement)
            with self._problems.step("status"):
                self._problems.update_status()
                self._warnings = self._status.list_problems()
            publisher.publish(view, self._warnings, has_pending_changes=bool(self._desired.pending_description))
        with contextlib.suppress(LookupError):  # no view has been published yet
            self._features.after_publish(publisher.snapshots.read()[1])

    # --- the smaller steps ---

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
        """Finish a state write that has timed out, and commit the desired rules and mode. Return whether all are in effect."""
        is_applied = False
        with self._problems.catching_errors("decision"):
            before = self._state_manager.state
            if late_write := self._state_manager.complete_write():
                decisions, write_seconds = late_write
                self._record_decisions(before, decisions, write_seconds)
            self._desired.apply()
            is_applied = not self._desired.pending_description
        self._problems.report_pending_changes(self._desired.pending_description)
        return is_applied

    def _is_up_to_date(self, listing: ManifestListing | None) -> bool:
        """Return whether a reconciliation would have the same inputs as the last one, and so change nothing."""
        if listing is None or self._features.needs_iteration(self._observer.has_waiting_pods):
            return False
        target = self._state_manager.snapshot.enforcement_target
        return self._has_adopted and self._observer.is_unchanged(listing) and not self._enforcement.needs_apply(target)

    def _follow_added_cpus(self) -> None:
        """Keep the CPUs that other NRI plugins have added to containers in their cpusets."""
        if self._gate is not None:
            self._enforcement.set_added_cpus(self._gate.reported.added_cpus)

    def _record_decisions(self, before: State, decisions: tuple[Decision, ...], seconds: float) -> None:
        self._features.call("log of decisions", "record", self._recorder.record_decisions, before, decisions, seconds)

    def _write_decision_log(self) -> None:
        rounds = self._state_manager.drain_rounds()
        if self._outputs.publisher.observe_only:
            return
        if self._features.call("log of decisions", "write", self._recorder.write_decision_log, rounds):
            self.inbox.notify()  # the next iteration publishes the log's new condition

    def _maintain_files(self, *, resync: bool, has_decided: bool) -> None:
        """Copy the state to the kubelet's formats. A resync also looks for files that were removed or edited."""
        with self._problems.step("kubelet files"):
            self._kubelet_files.write()
        if resync:
            with self._problems.step("periodic checks"):
                self._status.check_sockets()
                self._features.call("configuration check", "read", self._inputs.check_config, self._calls)
                if has_decided:
                    self._status.check_storage()
