"""Trial admissions of a manifest pod on a node from which some pods are gone."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from agent.model.derived import without_keys
from agent.model.pod import Pod
from agent.model.state import PodRecord, State
from agent.policy.admission.pod import admit_pod
from agent.policy.grants import remove_all
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity, PodAmounts
from agent.policy.reconcile.observation import Observation


@dataclass(frozen=True, slots=True)
class Trial:
    """The inputs of an admission other than the state. Not thread-safe."""

    managers: Managers
    node: NodeCapacity
    seen: Observation
    amounts: PodAmounts = field(default_factory=PodAmounts)

    def release(self, state: State, uids: Collection[str]) -> State:
        """Return the state without these pods, and without the abandoned pins, which give way to any waiting pod."""
        gone = [uid for uid in {*uids, *self.seen.abandoned} if uid in state.pods]
        if not gone:
            return state
        return replace(state, pods=without_keys(state.pods, gone), grants=remove_all(self.managers, state.grants, gone))

    def admit(self, state: State, pod: Pod) -> State | None:
        """Return the state with the pod, whatever its queue says; None if the node has no room."""
        verdict = admit_pod(self.managers, self.node, state, pod, self.seen.hugepages, None, self.amounts)
        if not verdict.admitted:
            return None
        return replace(state, grants=verdict.grants, pods={**state.pods, pod.uid: PodRecord(pod)})

    def fits(self, state: State, pod: Pod) -> bool:
        """Return whether the node has room for the pod, and its queues have checked and allowed it."""
        if self.admit(state, pod) is None:
            return False
        if self.seen.queues is None:
            return True
        verdict = self.seen.queues.check(state, pod)
        return bool(verdict.allowed) and not verdict.is_unchecked
