"""What a running agent knows about itself and its pods, beyond its saved state."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from pinfold.enforcement.rules.verification import NodeVerification
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.problems import Problem
from pinfold.model.state import PodProblem
from pinfold.occupancy.rules.values import Pinning
from pinfold.policies.memorymanager.hugepages import FreeHugepages


@dataclass(frozen=True, slots=True)
class AgentRuntimeStatus:
    """The one list of these facts. The reconcile loop fills it in, as part of `pinfold.status.node_view.NodeView`."""

    ready: bool = True
    paused: bool = False
    released: bool = False
    problems: tuple[Problem, ...] = ()  # one sentence each
    verification: NodeVerification = field(default_factory=NodeVerification)
    misaligned: Mapping[str, PodProblem] = field(default_factory=dict)  # pods with misaligned devices, by UID
    late_starts: Mapping[str, tuple[str, ...]] = field(default_factory=dict)  # by UID: containers that started unpinned
    held: frozenset[str] = frozenset()  # UIDs of the unplaced pods whose containers are kept from starting
    hugepages: FreeHugepages | None = None  # the kernel's free counts, if a shortage rejects pods
    devices: NodeDevices = NO_DEVICES
    pinning: Pinning = Pinning.ON
    widened: Mapping[str, PodProblem] = field(
        default_factory=dict
    )  # by UID; see `pinfold.policies.memorymanager.widened`

    @property
    def admits_no_pod(self) -> bool:
        """Whether the agent is paused, or cannot save allocations."""
        return self.paused or self.pinning is Pinning.PAUSED

    @property
    def not_enforced_reason(self) -> str:
        return self.verification.not_enforced_reason(paused=self.admits_no_pod, released=self.released)
