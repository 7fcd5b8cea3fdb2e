"""The node as one value: every fact that an admission depends on, apart from the pod and its devices."""

from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Self

from pinfold.model.derived import without_keys
from pinfold.model.state import Grants, PodPhase, State
from pinfold.policies.grants import fresh, remove_all
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages, with_returned_hugepages
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.source_kinds import admitted_by_kubelet


@dataclass(frozen=True, slots=True, kw_only=True)
class AdmissionNode:
    """What `admit_pod` knows about a node. A trial on another node is a `replace` of this value.

    No field has a default, because a caller that omitted one would get a plausible but wrong verdict.
    """

    managers: Managers
    capacity: NodeCapacity | None  # None if a kubelet checks that the pod is valid and fits
    state: State
    hugepages: FreeHugepages | None  # None if they are not checked
    is_paused: bool  # whether the agent makes no new exclusive allocations
    is_standalone: bool  # whether the pod comes from a manifest of this host, and not through a kubelet

    def for_source(self, source: str) -> AdmissionNode:
        """Return the node as a pod that this source has listed finds it."""
        if admitted_by_kubelet(source):
            return replace(self, capacity=None, is_standalone=False)
        return self if self.is_standalone else replace(self, is_standalone=True)

    def without(self, uids: Collection[str], grants: Grants | None = None) -> Self:
        """Return the node after these pods have exited. Those that have run are assumed to return all their hugepages.

        grants: the allocations without theirs, if the caller has them already.
        """
        state, hugepages = self.state, self.hugepages
        for uid in uids:
            if hugepages is None or (record := state.pods.get(uid)) is None:
                continue
            if record.starts or record.phase is not PodPhase.ADMITTED:
                hugepages = with_returned_hugepages(hugepages, state.grants, record.pod)
        if grants is None:
            grants = remove_all(self.managers, state.grants, uids)
        left = replace(state, grants=grants, pods=without_keys(state.pods, uids))
        return replace(self, state=left, hugepages=hugepages)

    def without_any_pod(self) -> Self:
        """Return the node after all of its pods have exited."""
        return self.without(self.state.pods.keys(), fresh(self.managers))
