"""Trial admissions of a manifest pod on a node from which some pods are gone."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pinfold.model.derived import without_keys
from pinfold.model.eviction import Eviction, StopEffect
from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, State
from pinfold.parts.teams.rules.membership import QueueGate
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.grants import remove_all
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.reconcile.observation import Observation, RejectedPod
from pinfold.reconcile.steps.reconciliation import Reconciliation
lazy from pinfold.parts.queues.host.gate import HostQueues

# A dataclass would load a lazy name in the annotation of a field, but does not evaluate an alias.
type _Queues = HostQueues


@dataclass(frozen=True, slots=True)
class QueueInputs:
    """The queues and the evictions at one moment."""

    gate: QueueGate | None = None  # None if no accountant limits the manifest pods
    reclaim: _Queues | None = None  # the queues, if `queues.reclaim` is set
    evictions: Sequence[Eviction] = ()  # the saved reclaim decisions, oldest first
    stop_effects: Mapping[str, StopEffect] = frozendict()  # by the UID of an admitted pin

    def list_stopping(self, state: State) -> list[Eviction]:
        """Return the evictions whose victims still have their allocations."""
        return [eviction for eviction in self.evictions if eviction.is_in_progress(state)]


@dataclass(frozen=True, slots=True)
class Trial:
    """The inputs of an admission other than the state. Not thread-safe."""

    managers: Managers
    node: NodeCapacity
    seen: Observation
    queues: QueueInputs
    rejected: Mapping[str, RejectedPod] = frozendict()  # by the last reconciliation, in queue order
    amounts: PodAmounts = field(default_factory=PodAmounts)

    @classmethod
    def of(cls, run: Reconciliation, queues: QueueInputs) -> Trial:
        return cls(run.managers, run.node, run.seen, queues, run.rejected, run.amounts)

    def release(self, state: State, uids: Collection[str]) -> State:
        """Return the state without these pods, and without the abandoned pins, which give way to any waiting pod."""
        gone = [uid for uid in {*uids, *self.seen.abandoned} if uid in state.pods]
        if not gone:
            return state
        return replace(state, pods=without_keys(state.pods, gone), grants=remove_all(self.managers, state.grants, gone))

    def admit(self, state: State, pod: Pod) -> State | None:
        """Return the state with the pod, whatever its queue says and even during a pause; None if the node has no room."""
        node = replace(self.seen.describe_node(self.managers, self.node, state), is_paused=False)
        verdict = admit_pod(node, pod, amounts=self.amounts)
        if not verdict.admitted:
            return None
        return replace(state, grants=verdict.grants, pods={**state.pods, pod.uid: PodRecord(pod)})

    def fits(self, state: State, pod: Pod) -> bool:
        """Return whether the node has room for the pod, and its queues have checked and allowed it."""
        if self.admit(state, pod) is None:
            return False
        if self.queues.gate is None:
            return True
        verdict = self.queues.gate.check(state, pod)
        return verdict.allowed and not verdict.is_unchecked


def find_waiting_pods(state: State, rejected: Mapping[str, RejectedPod]) -> list[Pod]:
    """Return the rejected pods that could be admitted if there were room."""
    return [wait.pod for wait in rejected.values() if wait.pod.uid not in state.pods and wait.claims_room]
