"""Contains the errors of admission handlers and placement hints. Decisions are pure, so a failed one is made again."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.decide import ResizeResult
from pinfold.policies.resize.state import same_sizes
from pinfold.reconcile.handlers import AdmissionHandler, HandlerError
from pinfold.reconcile.observation import HANDLER_FAILED, DecisionKind, RejectedPod
from pinfold.reconcile.steps.reconciliation import Handlers, Reconciliation

_HINT = "the agent retries automatically; please report this bug with the output of `pinfold gather`"


def contain_errors[T](handlers: Handlers, compute: Callable[[Handlers], T]) -> tuple[T, Handlers]:
    """Return the result of a pure function, and the handlers that it has used. Each one that raised is suspended."""
    handlers = list(handlers)
    while True:
        try:
            return compute(handlers), handlers
        except HandlerError as failure:
            for index, handler in enumerate(handlers):
                if handler.name == failure.name and not isinstance(handler, SuspendedHandler):
                    handlers[index] = SuspendedHandler(handler, failure.error)
                    break
            else:
                raise


def contain_hint_errors[T](managers: Managers, compute: Callable[[Managers], T]) -> tuple[T, dict[str, Exception]]:
    """Return the result of a pure function. If it succeeds only without a placement hint, also return that hint's error."""
    try:
        return compute(managers), {}
    except Exception as error:
        for hint in PlacementHint:
            with suppress(Exception):
                return compute(replace(managers, ignored_hint=hint)), {hint: error}
        raise


class SuspendedHandler(AdmissionHandler[Reconciliation]):
    """Stands in for a handler that has failed. Its pods can be deleted, but are not admitted, resized or edited."""

    def __init__(self, handler: AdmissionHandler[Reconciliation], error: Exception) -> None:
        self.name = handler.name
        self.error = error
        self._handler = handler

    def check_replacement(self, state: State, pod: Pod) -> RejectedPod | None:
        return self.build_rejection(pod) if self.owns(pod) else None

    def takes_over(self, run: Reconciliation, record: PodRecord, desired: DesiredPod | None) -> bool:
        if desired is None:
            return self._postpone_replacement(run, record)
        if not (self.owns(record.pod) or self.owns(desired.pod)):
            return False
        is_edited = desired.fingerprint != record.fingerprint or desired.pod.labels != record.pod.labels
        if is_edited or not same_sizes(record.pod, desired.pod):
            run.reject(self.build_rejection(desired.pod), DecisionKind.WAITING)
        return True

    def check_resize(self, run: Reconciliation, record: PodRecord, result: ResizeResult) -> ResizeResult | None:
        return ResizeResult(ResizeState.PENDING, run.state.grants) if self.owns(record.pod) else None

    def order(self, run: Reconciliation, wanted: Iterable[DesiredPod]) -> Iterator[DesiredPod]:
        for desired in wanted:
            if admitted_by_kubelet(desired.source) or desired.pod.uid in run.state.pods or not self.owns(desired.pod):
                yield desired
            elif desired.pod.namespaced_name not in run.refused:
                run.reject(self.build_rejection(desired.pod), DecisionKind.WAITING)

    def finish(self, run: Reconciliation) -> None:
        earlier = {name: run.refused[name] for name in run.rejected if name in run.refused}
        run.refused = earlier | run.refused  # no pod loses its place in line

    def advise(self, run: Reconciliation) -> None:
        for name, rejection in run.refused.items():
            if self.owns(rejection.pod) and rejection.reason != HANDLER_FAILED:
                failure = self.build_rejection(rejection.pod)
                run.refused[name] = replace(rejection, hint="; ".join(filter(None, (failure.message, failure.hint))))

    def _postpone_replacement(self, run: Reconciliation, record: PodRecord) -> bool:
        """Reject an edit that would recreate a running pod as one that must wait, and return whether there is one."""
        if record.phase is PodPhase.TERMINATING or admitted_by_kubelet(record.source):
            return False
        for desired in run.seen.wanted:
            is_edit = desired.source == record.source and desired.pod.namespaced_name == record.pod.namespaced_name
            if is_edit and not desired.terminal and self.owns(desired.pod):
                run.reject(self.build_rejection(replace(desired.pod, uid=record.pod.uid)), DecisionKind.WAITING)
                return True
        return False

    def owns(self, pod: Pod) -> bool:
        has_key = any(pod.labels.get(key) or pod.annotations.get(key) for key in self._handler.metadata_keys)
        return has_key or pod.uid.startswith(self._handler.uid_prefixes)

    def build_rejection(self, pod: Pod) -> RejectedPod:
        if isinstance(self.error, AgentError):
            return RejectedPod(pod, HANDLER_FAILED, f"{self.name}: {self.error}", self.error.hint)
        return RejectedPod(pod, HANDLER_FAILED, str(HandlerError(self.name, self.error)), _HINT)
