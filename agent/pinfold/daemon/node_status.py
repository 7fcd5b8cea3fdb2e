"""Checks the node after each iteration, and builds the view of it that the servers and the reports show."""

import time
from collections.abc import Callable, Mapping, Sequence

from pinfold.checkpoints.mode import Mode
from pinfold.checkpoints.store import detect_storage_problem
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.enforce.verification_tracker import ContainerVerifier
from pinfold.daemon.features import Features
from pinfold.daemon.gate.late_starts import UnpinnedStartTracker
from pinfold.daemon.loop_io import LoopInputs, LoopOutputs
from pinfold.daemon.observe.observer import InputCollector
from pinfold.daemon.problems import ProblemReporter
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.derived import reuse_equal_values
from pinfold.model.problems import Problem, ProblemKind
from pinfold.policies.managers import isolcpus_warning
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.start_waits import find_held_pods
from pinfold.status.node_view import NodeView
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.query_work import pause_or_stop


class NodeStatus:
    """What the agent knows about the node besides its state. Used only by the reconcile loop."""

    def __init__(
        self,
        state_manager: StateManager,
        enforcement: Enforcement,
        inputs: LoopInputs,
        outputs: LoopOutputs,
        observer: InputCollector,
        features: Features,
        problems: ProblemReporter,
        calls: BoundedCalls,
    ) -> None:
        self._state_manager = state_manager
        self._enforcement = enforcement
        self._inputs = inputs
        self._outputs = outputs
        self._observer = observer
        self._features = features
        self._problems = problems
        self._calls = calls
        self._late = UnpinnedStartTracker(
            state_manager,
            inputs.gate,
            inputs.sources.find_pod,
            problems,
            calls,
            outputs.announce,
            enforcement.threads,
            outputs.restart,
        )
        self._late_starts: Mapping[str, tuple[str, ...]] = {}
        self._verifier = ContainerVerifier(enforcement)
        self._recovery_problem: Problem | None = None
        self.seen = Observation()  # the inputs of the last decision
        self.follows_pods = False  # whether that decision was saved, and knew the pods of all sources
        self.stall = ""  # why the agent decides on no pod now
        self.mispinned = 0  # cgroups that differed from the state after the last enforcement
        self._waiting = WaitingPods(
            state_manager.managers,
            state_manager.node_capacity,
            state_manager.state,
            self.seen,
            before_trial=pause_or_stop,
        )

    def check_containers(self, *, resync: bool, all_sources_synced: bool) -> None:
        """Find the containers that lack their allocation, or started without it. A resync also samples their counters."""
        snapshot = self._state_manager.snapshot
        with self._problems.catching_errors("decision"):
            self._verifier.update(snapshot, self._observer.unreachable)
            running = self._enforcement.running_containers
            self._late.update(self._enforcement.found_unpinned, running, all_sources_synced=all_sources_synced)
        self._features.check_containers(snapshot)
        if resync:
            self._features.sample(snapshot, time.monotonic())

    def check_sockets(self) -> None:
        """Recreate the socket files that were removed, and retry the ports that were in use."""
        try:
            error = self._calls.run("sockets", self._outputs.recreate_sockets)
        except TimeoutError:
            return  # old clients are slow to disconnect; the call continues
        self._problems.warn("sockets", error, "a socket cannot be made again", ProblemKind.OTHER)

    def check_storage(self) -> None:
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
                manager.mark_unsaved()
        except TimeoutError as error:
            problem = f"{directory}: {error.strerror}"
        self._problems.warn("storage", problem, "the next decision can probably not be saved")

    def build_view(self) -> NodeView:
        """Return the current view with the features' additions, but without problems."""
        manager = self._state_manager
        handlers = self._features.handlers
        node = manager.managers, manager.node_capacity, manager.state
        waiting = WaitingPods(*node, self.seen, manager.rejected, handlers, pause_or_stop)
        self._waiting = self._waiting.follow(waiting)
        target = manager.snapshot.enforcement_target
        gate = self._inputs.gate
        self._late_starts = reuse_equal_values(self._late_starts, self._late.containers_by_pod())
        view = NodeView(
            state=manager.state,
            managers=manager.managers,
            capacity=manager.node_capacity,
            rejected=manager.rejected,
            waiting=self._waiting,
            queue_label=manager.rules.options.queue_label,
            read_hugepages=manager.rules.options.free_hugepages,
            has_manifests=manager.rules.options.manifests is not None,
            root=manager.rules.options.root,
            paused=manager.mode is not Mode.RUNNING,
            released=manager.mode is Mode.RELEASED,
            devices=manager.devices,
            misaligned=manager.misaligned,
            follows_pods=self.follows_pods,
            stall=self.stall,
            mispinned=self.mispinned,
            late_starts=self._late_starts,
            held=find_held_pods(manager.state, () if gate is None else gate.reported.held),
            verification=self._verifier.verification,
            limit_sharers={} if self._enforcement.hierarchy is None else target.limit_sharers,
            hugepages=self._features.call("free hugepages", "view", manager.rules.options.reported_hugepages),
        )
        return self._features.add_to_view(view)

    def list_problems(self) -> tuple[Problem, ...]:
        """Return the problems that do not affect readiness, one sentence each. A part that fails hides only its own."""
        sources: dict[str, Callable[[], Sequence[Problem]]] = {
            "pod sources": self._observer.problems,
            "cgroups": self._enforcement.problems,
            "rejected edits": self._waiting.list_rejected_edits,
            "isolcpus check": self._check_isolcpus,
            **self._outputs.problem_sources,
        }
        if self._outputs.host is not None:
            sources["host isolation"] = self._outputs.host.problems
        problems = [self._recovery_problem, *sorted(self._problems.warnings.values())]
        if self._inputs.gate is not None:
            problems.append(self._inputs.gate.problem)
        for name, list_problems in sources.items():
            problems += self._features.call(name, "problems", list_problems) or ()
        problems += self._features.problems()  # last, because they include the failures above
        return tuple(self._observer.add_manifest_files(problem) for problem in problems if problem)

    def _check_isolcpus(self) -> list[Problem]:
        warning = isolcpus_warning(self._state_manager.managers)
        return [warning] if warning else []
