"""A test node that is reconciled beside a kubelet with devices."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import DeviceNodes, NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.decision_log.records import decision_record, topology_record
from pinfold.reconcile.devices.assigned import AlignmentCache
from pinfold.reconcile.observation import DecisionKind, Observation, Plan
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answers
from tests.harness.nodes import node
from tests.harness.pods import amounts
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular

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

    def __post_init__(self) -> None:
        self.plan = Plan(replace(State(EPOCH), grants=fresh(self.managers)))

    def reconcile(
        self, devices: NodeDevices, *pods: Pod, now: float = 100.0, source: str = "kubelet"
    ) -> list[DecisionKind]:
        seen = Observation([DesiredPod(pod, source) for pod in pods], now_seconds=now, devices=devices)
        self.plan = decide(self.managers, CAPACITY, self.plan.state, seen, {}, alignments=self.alignments)
        return [each.event for each in self.plan.decisions]

    @property
    def cpus(self) -> CPUSet:
        return self.plan.state.grants.cpu.entries.get("a", {}).get("app", CPUSet())


def assert_replays(here, before):
    machine = topology_record(here.managers.machine)
    plan = here.plan
    record = decision_record("r", machine["id"], here.managers.config, CAPACITY, before, plan.state, plan.decisions)
    for source, line in answers(map(json.dumps, (machine, record)), Context()):
        assert not check(source, line, Tally(), "0.18")
