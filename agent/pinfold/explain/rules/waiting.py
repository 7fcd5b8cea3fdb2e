"""Why each pod waits, as it is true now: the current rejection, and advice.

A reconciliation repeats an admission only if it may succeed, so the amounts in an older rejection can be out of date. They are
brought up to date here, when they are shown, and at most once for each state. Nothing here is saved or decides anything.
The searches for advice run in the reader's thread. They are bounded, because they compete with the loop for the interpreter.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import count

from pinfold.explain.rules.resize_remedies import RemedyFinder
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, describe_failure
from pinfold.model.state import PodRecord, ResizeState, State
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.beside_kubelet import unplaced
from pinfold.reconcile.handler_errors import contain_errors
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.manifest_edits import describe_rejected_edit
from pinfold.reconcile.observation import INVALID_PREFERENCE, Observation, RejectedPod
from pinfold.reconcile.pin_changes import with_pins
from pinfold.reconcile.queue_gate import AWAITING_QUEUE
from pinfold.reconcile.steps.admissions import place
from pinfold.reconcile.steps.reconciliation import Adviser, Handlers, Reconciliation
from pinfold.reconcile.steps.resizes import try_resizes
lazy from pinfold.explain.rules.advice import advised

_MAX_ADVISED_PODS = 8  # rejected pods, and as many unplaced ones. The others are referred to `explain`.
_MAX_REPEATED_RESIZES = 64  # the advised resizes times the waiting ones, all of which each trial repeats


@dataclass(frozen=True, eq=False)
class WaitingPods:
    """The waiting pods of one state. Thread-safe: a result may be computed twice, but is then the same.

    seen, rejected: the inputs of the last reconciliation, and the pods that it has rejected.
    """

    managers: Managers
    node: NodeCapacity
    state: State
    seen: Observation
    rejected: Mapping[str, RejectedPod] = frozendict()
    handlers: Handlers = ()
    # see `Managers`; a search that it ends is repeated by the next reader
    before_trial: Callable[[], None] = lambda: None
    # by name: a rejection and its current form without advice. It depends only on the node, so it outlives other changes.
    repeated: dict[str, tuple[RejectedPod, RejectedPod]] = field(default_factory=dict)
    failures: dict[str, Problem] = field(default_factory=dict, init=False)  # of the searches so far, by their text

    def follow(self, new: WaitingPods) -> WaitingPods:
        """Return `new` with the results that are still valid; this same object if nothing that it shows has changed."""
        is_same_node = new.managers is self.managers and new.node is self.node and new.state is self.state
        if not is_same_node or (new.seen.paused, new.seen.hugepages) != (self.seen.paused, self.seen.hugepages):
            return new
        names = ("devices", "releasable", "without_unit", "silent_sources")
        has_same_inputs = all(getattr(new.seen, name) == getattr(self.seen, name) for name in names)
        if has_same_inputs and new.rejected == self.rejected and (not new.rejected or new.handlers == self.handlers):
            return self
        return replace(new, repeated=self.repeated)

    @cached_property
    def advised(self) -> Mapping[str, RejectedPod]:
        """The rejections as they are now, with the advice of the node and of the handlers."""
        return contain_errors(with_pins(self.handlers), self._advise)[0]

    def _advise(self, handlers: Handlers) -> Mapping[str, RejectedPod]:
        run = replace(self.start_run(), adviser=self._make_adviser())
        for name, rejection in self.rejected.items():
            run.refused[name] = rejection if rejection.detail.is_from_handler else repeat_admission(run, rejection)
        ask(handlers, lambda handler: handler.advise(run))
        return run.refused

    @cached_property
    def shown_state(self) -> State:
        """The state with the current messages of the unplaced pods and of the resizes that wait."""
        return contain_errors(self.handlers, self._retry_admitted_pods)[0]

    @cached_property
    def advised_state(self) -> State:
        """The same, with advice in the messages of the unplaced pods."""
        run = replace(self.start_run(), adviser=self._make_adviser())
        pods = dict(self.shown_state.pods)
        marks = [(record, record.unplaced) for record in pods.values() if record.unplaced is not None]
        for record, mark in marks[:_MAX_ADVISED_PODS]:
            result = run.admit(record.pod, record.source)
            if result.reason == mark.reason:
                pods[record.pod.uid] = replace(record, unplaced=unplaced(result))
        return replace(self.shown_state, pods=pods)

    def _make_adviser(self) -> Adviser:
        """Return an adviser that searches for the first few pods."""
        searches = count()

        def advise(run: Reconciliation, pod: Pod, source: str, result: AdmissionResult) -> AdmissionResult | None:
            if next(searches) < _MAX_ADVISED_PODS:
                node = run.as_admission_node().for_source(source)
                with self._containing_errors():
                    return advised(node, pod, result, run.devices_of(pod), run.amounts)
            return None

        return advise

    @contextmanager
    def _containing_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a bug in a search must cost only its hint
            problem = describe_failure("a hint is missing", error)
            self.failures[problem] = problem

    def _retry_admitted_pods(self, handlers: Handlers) -> State:
        state = self.state
        if not (uids := [uid for uid, record in state.pods.items() if _may_be_outdated(record)]):
            return state
        pods, amounts = dict(state.pods), PodAmounts()
        for uid in uids:  # one by one, so that a pod that would fit now changes nothing for the others
            run = replace(self.start_run(), amounts=amounts, uids=[uid], handlers=handlers)
            try_resizes(run, retry=True)
            place(run, retry=True)
            if run.state.grants == state.grants and _describe_wait(run.state.pods[uid]) == _describe_wait(pods[uid]):
                pods[uid] = run.state.pods[uid]
        return replace(state, pods=pods)

    @cached_property
    def resize_hints(self) -> Mapping[str, str]:
        """What would end each waiting resize, by UID."""
        hints = {}
        with self._containing_errors():
            finder = RemedyFinder(self.start_run().as_admission_node(), self.seen.devices, self.rejected.values())
            for number, uid in enumerate(finder.waiting, 1):
                with self._containing_errors():
                    hints[uid] = finder.find(uid, may_search=number * len(finder.waiting) <= _MAX_REPEATED_RESIZES).hint
        return hints

    def list_rejected_edits(self) -> list[Problem]:
        """Describe each pod that does not follow its manifest, and will not without a change."""
        reasons = {
            name: (rejection.message, rejection.hint)
            for name, rejection in self.rejected.items()
            if rejection.pod.uid in self.state.pods
            if rejection.reason == INVALID_PREFERENCE or (rejection.claims_room and rejection.reason != AWAITING_QUEUE)
        }
        for uid, record in self.state.pods.items():
            if record.resize.state is ResizeState.INFEASIBLE and is_host_workload(uid):
                advice = "correct the manifest, or run `pinfold pin` with another size"
                reasons.setdefault(record.pod.namespaced_name, (record.resize.message, advice))
        return [describe_rejected_edit(name, *reason) for name, reason in reasons.items()]

    def start_run(self) -> Reconciliation:
        """Return a reconciliation of this state for trials."""
        state, managers = self.state, replace(self.managers, before_trial=self.before_trial)
        return Reconciliation(managers, self.node, state, self.seen, state, PodAmounts(), rejected=self.rejected)


def repeat_admission(run: Reconciliation, rejection: RejectedPod) -> RejectedPod:
    """Return the rejection that the node would give a waiting pod now; the same one if it is current or the pod fits."""
    is_current = rejection.detail.pods is run.state.pods and run.adviser is None
    if not rejection.claims_room or rejection.pod.uid in run.state.pods or is_current:
        return rejection
    result = run.admit(rejection.pod, "manifests")
    if result.admitted:
        return rejection
    return replace(rejection, reason=result.reason, message=result.message, hint=result.hint)


def _may_be_outdated(record: PodRecord) -> bool:
    """The loop itself retries a short allocation after every change of the allocations (`retry_after_allocations`)."""
    is_deferred = record.resize.state is ResizeState.DEFERRED and not admitted_by_kubelet(record.source)
    return is_deferred or record.unplaced is not None


def _describe_wait(record: PodRecord) -> tuple[bool, bool, bool]:
    """Return what an admitted pod waits for."""
    is_deferred = record.resize.state is ResizeState.DEFERRED
    return record.unplaced is not None, record.degraded is not None, is_deferred
