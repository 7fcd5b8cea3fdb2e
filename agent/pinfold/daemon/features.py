"""The interface between the reconcile loop and its optional features, and the containment of their errors."""

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter

from pinfold.checkpoints.store import StateWriteError
from pinfold.daemon.decide.state import Snapshot
from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.problems import Problem, describe_failure
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.reconcile.handler_errors import SuspendedHandler
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.status.node_view import NodeView
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True, kw_only=True)
class Query:
    """What a client is about to be shown."""

    shows_running_pods: bool = True  # False for a dry run of new pods
    explains: bool = False


class Feature:
    """An optional part of the agent. It overrides the hooks that it needs, and the loop's thread calls them."""

    name: str  # for messages
    delays_pods = True  # whether a pod can wait because it fails

    @property
    def handlers(self) -> Handlers:
        """Its admission handlers, which are suspended while `observe` fails."""
        return ()

    def refresh(self, query: Query | None) -> bool:
        """Look for what changes without notice, before a query or (with None) a resync. Return whether to reconcile now."""
        return False

    def is_busy(self) -> bool:
        """Return whether work is in progress, for which the loop must reconcile several times a second."""
        return False

    def has_changed(self, has_waiting_pods: bool) -> bool:
        """Return whether the loop must reconcile although no pod has changed."""
        return False

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        """Add to the inputs of a decision. The pods of `listing` are not in `seen.wanted` yet."""
        return seen

    def suspend(self, seen: Observation) -> Observation:
        """Replace an `observe` that has failed: add safe inputs, without reading anything."""
        return seen

    def before_allocation(self) -> None:
        """Read what steers the choice of exclusive CPUs. A decision is about to allocate some."""

    def after_cgroup_writes(self, snapshot: Snapshot, tasks: Mapping[ContainerCgroup, ContainerTaskLocation]) -> None:
        """Act on a pass over the cgroups, which has found these `tasks`. Passes continue while no decision can be made."""

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        """Act on the decision about `seen`, which is saved and enforced."""

    def check_containers(self, snapshot: Snapshot) -> None:
        """Follow the containers at the end of a reconciliation, whether or not it has made a decision."""

    def sample(self, snapshot: Snapshot, now_seconds: float) -> None:
        """Read counters at the end of a resync, at this monotonic time."""

    def add_to_view(self, view: NodeView) -> NodeView:
        """Add to what the status and the reports show. PodResources is already published."""
        return view

    def after_publish(self, view: NodeView) -> None:
        """Act on the published view, which is the same object until it changes."""

    def problems(self) -> Sequence[Problem]:
        """Return the problems to list in the status."""
        return ()


class Features:
    """Calls a hook of all features in order. An exception is a problem until that hook succeeds; the agent stays ready."""

    def __init__(self, features: Sequence[Feature] = ()) -> None:
        self.all = features
        self._failures: dict[tuple[str, str], Exception] = {}  # by the names of the feature and the hook
        self._handlers = {feature.name: feature.handlers for feature in features}  # the last known ones

    @property
    def handlers(self) -> Handlers:
        """The handlers for a decision. Those of a feature whose inputs are unknown only make its pods wait."""
        handlers = []
        for feature in self.all:
            current = self.call(feature.name, "handlers", attrgetter("handlers"), feature)
            if current is not None:
                self._handlers[feature.name] = current
            error = self._failures.get((feature.name, "handlers")) or self._failures.get((feature.name, "observe"))
            known = self._handlers[feature.name]
            handlers += [handler if error is None else SuspendedHandler(handler, error) for handler in known]
        return handlers

    def record_decision_failures(self, failures: Mapping[str, Exception]) -> None:
        """Report the admission handlers and placement hints that have failed in a decision, by name, and no others."""
        for name, hook in list(self._failures):
            if hook == "decision" and name not in failures:
                self._record_recovery(name, hook)
        for name, error in failures.items():
            self._record_failure(name, "decision", error)

    def refresh(self, query: Query | None) -> bool:
        answers = [self.call(feature.name, "refresh", feature.refresh, query) for feature in self.all]
        return any(answers)

    def is_busy(self) -> bool:
        return any(self.call(feature.name, "is_busy", feature.is_busy) for feature in self.all)

    def needs_iteration(self, has_waiting_pods: bool) -> bool:
        has_failed = bool(self._failures)  # read first, so that a recovery is published too
        changes = [
            self.call(feature.name, "has_changed", feature.has_changed, has_waiting_pods) for feature in self.all
        ]
        return has_failed or any(changes) or self.is_busy()

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        for feature in self.all:
            if (feature.name, "before_allocation") in self._failures:  # the next allocation may be days away
                self.call(feature.name, "before_allocation", feature.before_allocation)
            observed = self.call(feature.name, "observe", feature.observe, snapshot, seen, listing)
            with suppress(Exception):  # the feature is already reported, and its handlers are suspended
                seen = observed or feature.suspend(seen)
        return seen

    def before_allocation(self) -> None:
        for feature in self.all:
            self.call(feature.name, "before_allocation", feature.before_allocation)

    def after_cgroup_writes(self, snapshot: Snapshot, tasks: Mapping[ContainerCgroup, ContainerTaskLocation]) -> None:
        for feature in self.all:
            self.call(feature.name, "after_cgroup_writes", feature.after_cgroup_writes, snapshot, tasks)

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        for feature in self.all:
            self.call(feature.name, "after_decision", feature.after_decision, snapshot, seen)

    def check_containers(self, snapshot: Snapshot) -> None:
        for feature in self.all:
            self.call(feature.name, "check_containers", feature.check_containers, snapshot)

    def sample(self, snapshot: Snapshot, now_seconds: float) -> None:
        for feature in self.all:
            self.call(feature.name, "sample", feature.sample, snapshot, now_seconds)

    def add_to_view(self, view: NodeView) -> NodeView:
        for feature in self.all:
            view = self.call(feature.name, "add_to_view", feature.add_to_view, view) or view
        return view

    def after_publish(self, view: NodeView) -> None:
        for feature in self.all:
            self.call(feature.name, "after_publish", feature.after_publish, view)

    def problems(self) -> list[Problem]:
        problems: list[Problem] = []
        for feature in self.all:
            problems += self.call(feature.name, "problems", feature.problems) or ()
        delaying = {feature.name for feature in self.all if feature.delays_pods}
        failures = []
        for (name, _), error in self._failures.items():
            effect = "pods that need this feature may wait" if name in delaying else ""
            failures.append(describe_failure(name, error, effect))
        return [*dict.fromkeys(failures), *problems]

    def call[*Args, T](self, name: str, hook: str, method: Callable[[*Args], T], *args: *Args) -> T | None:
        """Return the result of a hook, or None if it fails. A part with a single step uses this without a `Feature`."""
        try:
            result = method(*args)
        except StateWriteError:
            raise  # the disk has failed, not the feature
        except Exception as error:  # noqa: BLE001 - a bug in one feature must not affect the other pods
            self._record_failure(name, hook, error)
            return None
        self._record_recovery(name, hook)
        return result

    def _record_recovery(self, name: str, hook: str) -> None:
        if self._failures.pop((name, hook), None) is not None:
            log_event(_log, logging.INFO, "feature recovered", feature=name)

    def _record_failure(self, name: str, hook: str, error: Exception) -> None:
        if (name, hook) not in self._failures and error not in self._failures.values():
            if isinstance(error, AgentError):
                log_event(_log, logging.ERROR, "a feature failed", feature=name, error=error, hint=error.hint)
            else:
                _log.error("a feature failed", exc_info=error, extra={"facts": {"feature": name}})
        self._failures[name, hook] = error
