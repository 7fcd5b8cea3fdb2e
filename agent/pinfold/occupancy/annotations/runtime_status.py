"""What a running agent knows about itself and its pods, beyond its saved state."""

from dataclasses import dataclass

from pinfold.explain.rules.findings import PodFacts
from pinfold.model.problems import Problem
from pinfold.occupancy.rules.values import Pinning
from pinfold.policies.memorymanager.hugepages import FreeHugepages


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentRuntimeStatus(PodFacts):
    """The one list of these facts. The reconcile loop fills it in, as part of `pinfold.status.node_view.NodeView`."""

    ready: bool = True
    paused: bool = False
    released: bool = False
    problems: tuple[Problem, ...] = ()  # one sentence each
    hugepages: FreeHugepages | None = None  # the kernel's free counts, if a shortage rejects pods
    pinning: Pinning = Pinning.ON

    @property
    def admits_no_pod(self) -> bool:
        """Whether the agent is paused, or cannot save allocations."""
        return self.paused or self.pinning is Pinning.PAUSED

    @property
    def not_enforced_reason(self) -> str:
        return self.verification.not_enforced_reason(paused=self.admits_no_pod, released=self.released)
