"""The hooks through which an optional feature takes part in a reconciliation, like the kubelet's admission handlers."""

from collections.abc import Callable, Iterable

from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.reconcile.observation import RejectedPod
lazy from pinfold.policies.resize.decide import ResizeResult


class AdmissionHandler[Run]:  # always `Reconciliation` in steps/reconciliation.py, whose module imports this one
    """Pure hooks, in the order of their calls. A hook that returns None leaves the decision to the next handler.

    Handlers decide only on manifest pods, because a kubelet's admission is final. Each reconciliation uses its own
    shallow copy of a handler, which can therefore keep its working state in attributes.
    """

    name: str
    # The pods with one of these labels, annotations or UID prefixes wait while a hook fails.
    metadata_keys: tuple[str, ...] = ()
    uid_prefixes: tuple[str, ...] = ()

    def amend(self, desired: DesiredPod, record: PodRecord | None) -> DesiredPod | None:
        """Return a manifest with defaults filled in. `record` is that of the running pod with its name."""

    def check_replacement(self, state: State, pod: Pod) -> RejectedPod | None:
        """Return why an edited manifest, which fits the node, must not recreate the running pod with its UID."""

    def list_stopping(self, state: State) -> list[str] | None:
        """Return the UIDs of the desired pods that are being stopped. `Observation.alive` must cover them."""

    def takes_over(self, run: Run, record: PodRecord, desired: DesiredPod | None) -> bool:
        """Return True to skip the usual update of an admitted pod, or its termination if `desired` is None."""
        return False

    def after_releases(self, run: Run) -> None:
        """Use the room of the terminated pods, before any other pod can take it."""

    def change(self, run: Run, desired: DesiredPod) -> None:
        """Apply an edit that this handler has added to `run.postponed`, ahead of the resizes."""

    def blocks_change(self, run: Run, desired: DesiredPod, changed: Run | None) -> bool:
        """Reject a postponed edit in `run` and return True, or allow it. `changed` is its result, if it fits."""
        return False

    def check_resize(self, run: Run, record: PodRecord, result: ResizeResult) -> ResizeResult | None:
        """Return a result that overrides the node's. One in the state PENDING leaves the resize undecided."""

    def order(self, run: Run, wanted: Iterable[DesiredPod]) -> Iterable[DesiredPod]:
        """Yield the desired pods in the order of admission. Each pod is decided before the next one is requested."""
        return wanted

    def renew(self, run: Run, rejection: RejectedPod) -> RejectedPod | None:
        """Return a handler's earlier rejection if it still applies. Otherwise the pod is tried again."""

    def blocks_admission(self, run: Run, record: PodRecord, result: AdmissionResult) -> bool:
        """Reject a new pod in `run` and return True, or let the node's result stand."""
        return False

    def finish(self, run: Run) -> None:
        """Complete `run.refused`, after the last admission."""

    def advise(self, run: Run) -> None:
        """Update the messages and hints in `run.refused` for display. This run decides nothing."""

    def is_provisional(self, state: State, rejection: RejectedPod) -> bool:
        """Return whether work in progress may soon end a rejection, so that a client should wait for it."""
        return False


class HandlerError(Exception):
    """A hook has raised `error`. If one hook has called another, `name` is the handler of the inner one."""

    def __init__(self, name: str, error: Exception) -> None:
        if isinstance(error, HandlerError):
            name = error.name
            error = error.error
        super().__init__(f"internal error in {name}: {type(error).__name__}: {error}")
        self.name: str = name
        self.error: Exception = error


def ask[Run, T](
    handlers: Iterable[AdmissionHandler[Run]], hook: Callable[[AdmissionHandler[Run]], T | None]
) -> T | None:
    """Call a hook of each handler until one answers, and return that answer. Raises HandlerError."""
    for handler in handlers:
        try:
            if answer := hook(handler):
                return answer
        except Exception as error:
            raise HandlerError(handler.name, error) from error
    return None


def in_order_of[Run](handler: AdmissionHandler[Run], run: Run, wanted: Iterable[DesiredPod]) -> Iterable[DesiredPod]:
    """Yield the pods in a handler's order. Raises HandlerError."""
    try:
        yield from handler.order(run, wanted)
    except Exception as error:
        raise HandlerError(handler.name, error) from error
