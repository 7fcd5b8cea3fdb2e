"""Publishes the node's state to the local servers and report targets. Outputs are rebuilt only when the state changes."""

import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from pinfold.checkpoints.kubelet_copies import KubeletFiles
from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.problems import ProblemReporter
from pinfold.daemon.publish.published_state import ModeFilter
from pinfold.daemon.publish.reporter import Reporter
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import BoundPod
from pinfold.model.problems import Problem
from pinfold.model.state import State
from pinfold.occupancy.delivery.epoch import ReportEpoch
from pinfold.occupancy.rules.values import Pinning
from pinfold.podresources.encoding import Answers, AnswersEncoder
from pinfold.podresources.values import PassedDevices
from pinfold.podresources.view import PodResourcesViewBuilder, Shape
from pinfold.policies.managers import Managers
from pinfold.status.node_view import NodeSnapshots, NodeView
from pinfold.support.process.bounded_calls import BackgroundCall, BoundedCalls
from pinfold.support.servers.health import HealthCheckResult, HealthChecks
lazy from pinfold.checkpoints.formats.kubelet.handover import NEWEST, add_isolated_cpus_to_shared_pool, export
lazy from pinfold.podresources.upstream import UpstreamPoller

_DRIFT_LINES = 20
_NO_DEVICES = PassedDevices()


class Publisher:
    """Publishes the node's current state to the local servers and report targets. Used only by the reconcile loop.

    publish_responses: receives the PodResources responses after every change.
    upstream: the PodResources server that provides the device data.
    observe_only: whether the agent is observe-only because the kubelet's own CPU or Memory Manager is enabled.
    unix_clock: returns Unix time in seconds, from which the reports' epoch is derived.
    """

    def __init__(
        self,
        state_manager: StateManager,
        health_checks: HealthChecks,
        snapshots: NodeSnapshots,
        publish_responses: Callable[[Answers], None],
        *,
        shape: Shape = Shape.V1_37,
        upstream: UpstreamPoller | None = None,
        reporter: Reporter | None = None,
        observe_only: bool = False,
        unix_clock: Callable[[], float] = time.time,
    ) -> None:
        self._state_manager = state_manager
        self._health_checks = health_checks
        self.snapshots = snapshots
        self._publish_responses = publish_responses
        self._views = PodResourcesViewBuilder(shape)
        self._upstream = upstream
        self._reporter = reporter
        self.observe_only = observe_only
        self._mode_filter = ModeFilter(observe_only=observe_only)
        self._epoch = ReportEpoch(
            state_manager.directory, state_manager.file_ops, state_manager.state.epoch, unix_clock()
        )
        self._calls = state_manager.calls or BoundedCalls()
        self._generation = 0
        # the report inputs of the current generation
        self._stamped: tuple[NodeView, tuple[BoundPod, ...]] | None = None
        self._since = time.monotonic()
        self._drift: deque[str] = deque(maxlen=_DRIFT_LINES)
        self._response_inputs: tuple[State, Managers, PassedDevices] | None = None
        self._encoder = AnswersEncoder()
        self.answers = Answers()

    def record_iteration_start(self, started_at: float) -> None:
        """Record when a reconcile iteration began (monotonic time). Report delivery latency is measured from this time."""
        self._since = started_at

    def record_reverted_drift(self, description: str) -> None:
        """Record that a cgroup change made by another program was reverted."""
        self._drift.append(description)

    def publish(self, view: NodeView, problems: tuple[Problem, ...], *, has_pending_changes: bool) -> None:
        """Complete a view of the node, and publish it to the local servers and report targets.

        has_pending_changes: whether a configuration, topology or mode change is not applied yet.
        """
        state_manager = self._state_manager
        pinning = self._get_pinning_status(has_pending_changes=has_pending_changes)
        view = replace(view, problems=problems, drift=tuple(self._drift), pinning=pinning)
        view = view.with_failed_checks(self._health_checks.problems())
        view = self._mode_filter.filter_view(self._with_report_stamp(view, state_manager.bound))
        try:
            if self._reporter is not None:
                self._reporter.update(view, state_manager.bound, self._since)
        finally:
            self.snapshots.publish(view)

    def _with_report_stamp(self, view: NodeView, bound_pods: tuple[BoundPod, ...]) -> NodeView:
        """Return a copy of the node view that includes the version (epoch and generation) of its occupancy report.

        The generation increases whenever an input of the report changes.
        """
        if self._stamped is None or not view.has_same_report_as(self._stamped[0]) or bound_pods is not self._stamped[1]:
            self._stamped = view, bound_pods
            self._generation += 1
            if not self._epoch.saved and self._state_manager.frozen is None:
                with suppress(OSError):  # retried with the next report; disk failures are reported by the state writes
                    self._calls.run("report epoch", self._epoch.save)
        return replace(view, report_stamp=(self._epoch.epoch, self._generation))

    def _get_pinning_status(self, *, has_pending_changes: bool) -> Pinning:
        """Return the node's pinning status: on, paused or off. The status is also paused while allocations cannot be saved."""
        manager = self._state_manager
        if manager.mode is Mode.RELEASED or self.observe_only:
            return Pinning.OFF
        stuck = has_pending_changes or manager.write_error is not None or manager.frozen is not None
        return Pinning.PAUSED if manager.mode is Mode.PAUSED or stuck else Pinning.ON

    def publish_podresources(self, state: State, managers: Managers) -> None:
        """Give the PodResources servers their responses, if these have changed."""
        state = self._mode_filter.filter_state(state, managers, is_released=self._state_manager.mode is Mode.RELEASED)
        devices = self._upstream.devices() if self._upstream is not None else _NO_DEVICES
        before = self._response_inputs
        if before is not None and before[0] is state and before[1] is managers and before[2] is devices:
            return
        allocatable = managers.cpu.allocatable if managers.cpu is not None else CPUSet()
        self.answers = self._encoder.encode(self._views.build_view(state.without_deleted_pods(), allocatable, devices))
        self._response_inputs = (state, managers, devices)
        self._publish_responses(self.answers)


class KubeletCheckpointWriter:
    """Writes the state in the kubelet's checkpoint formats after every change, for programs that read those files.

    A failed write does not cause a pod to be rejected. Used only by the reconcile loop.

    files: writes the checkpoint files; None if they are disabled.
    """

    def __init__(
        self,
        state_manager: StateManager,
        files: KubeletFiles | None,
        health_checks: HealthChecks,
        problems: ProblemReporter,
        calls: BoundedCalls,
    ) -> None:
        self._state_manager = state_manager
        self._files = files
        self._health_checks = health_checks
        self._problems = problems
        self._calls = calls
        self._last: tuple[State, BackgroundCall[str]] | None = None  # a write that succeeded or is in progress

    def write(self) -> None:
        """Write the current allocations to checkpoint files in the kubelet's format.

        A write that times out continues in the background, and a later call checks its result.
        """
        files, state = self._files, self._state_manager.state
        if files is None or (self._last is not None and not self._last[1].result.done()):
            return

        try:
            if self._last is None or self._last[0] is not state:
                contents = export(add_isolated_cpus_to_shared_pool(state), NEWEST).files
                self._last = state, self._calls.start_call("kubelet files", lambda: files.write(contents))
            if problem := self._calls.wait(self._last[1]):
                self._last = None
        except TimeoutError as error:
            problem = f"{self._state_manager.directory}: {error.strerror}"
        self._health_checks.set("kubeletFiles", HealthCheckResult(True, problem))
        self._problems.warn("kubeletFiles", problem, "the kubelet's files are not up to date")
