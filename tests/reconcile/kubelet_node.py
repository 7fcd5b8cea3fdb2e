"""A test node that is reconciled beside a kubelet with devices."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import DeviceNodes, NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.decision_log.rounds import DecisionRound
from pinfold.reconcile.devices.assigned import AlignmentCache
from pinfold.reconcile.observation import DecisionKind, Observation, Plan
from tests.harness.nodes import node
from tests.harness.pods import amounts
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.tools.replay.recordings import differences, to_records

CAPACITY = NodeCapacity(amounts("cpu=8 memory=64Gi pods=110"), amounts("cpu=7 memory=64Gi pods=110"))

GPU = "example.com/gpu"
BOTH: DeviceNodes = {GPU: (0b01, 0b10)}
ASKS = f"cpu=2 memory=1Gi {GPU}=1"


@dataclass
class Node:
    """A node with sixteen CPUs on two NUMA nodes, reconciled repeatedly."""

    managers: Managers = field(default_factory=lambda: node(regular(16, numa=2), topology_policy="single-numa-node"))
    plan: Plan = field(default_factory=lambda: Plan(State(EPOCH)))
    alignments: AlignmentCache = field(default_factory=AlignmentCache)
    last_round: DecisionRound | None = None

    def __post_init__(self) -> None:
        self.plan = Plan(replace(State(EPOCH), grants=fresh(self.managers)))

    def reconcile(
        self, devices: NodeDevices, *pods: Pod, now: float = 100.0, source: str = "kubelet"
    ) -> list[DecisionKind]:
        seen = Observation([DesiredPod(pod, source) for pod in pods], now_seconds=now, devices=devices)
        before = self.plan.state
        self.plan = decide(self.managers, CAPACITY, before, seen, {}, alignments=self.alignments)
        self.last_round = DecisionRound(self.managers, CAPACITY, DEFAULT_TOLERANCE_BYTES, before, {}, seen, self.plan)
        return [each.event for each in self.plan.decisions]

    @property
    def cpus(self) -> CPUSet:
        return self.plan.state.grants.cpu.entries.get("a", {}).get("app", CPUSet())


def assert_replays(here):
    """Check that the node's last reconciliation replays from its record."""
    assert differences(to_records([here.last_round])) == []
