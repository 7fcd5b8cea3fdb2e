"""A test node that is reconciled beside a kubelet with devices."""

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import DeviceNodes, NodeDevices
from pinfold.model.pod import Pod
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import DecisionKind, Observation
from tests.harness.nodes import node
from tests.harness.pods import amounts
from tests.policies.cpu_machines import regular
from tests.reconcile.deciding import DecidingNode
from tests.tools.replay.recordings import differences, to_records

CAPACITY = NodeCapacity(amounts("cpu=8 memory=64Gi pods=110"), amounts("cpu=7 memory=64Gi pods=110"))

GPU = "example.com/gpu"
BOTH: DeviceNodes = {GPU: (0b01, 0b10)}
ASKS = f"cpu=2 memory=1Gi {GPU}=1"


class Node(DecidingNode):
    """A node with sixteen CPUs on two NUMA nodes, reconciled repeatedly."""

    def __init__(self, managers: Managers | None = None) -> None:
        super().__init__(managers or node(regular(16, numa=2), topology_policy="single-numa-node"), CAPACITY)

    def reconcile(
        self, devices: NodeDevices, *pods: Pod, now: float = 100.0, source: str = "kubelet"
    ) -> list[DecisionKind]:
        seen = Observation([DesiredPod(pod, source) for pod in pods], now_seconds=now, devices=devices)
        return [each.event for each in self.decide(seen)]

    @property
    def cpus(self) -> CPUSet:
        return self.plan.state.grants.cpu.entries.get("a", {}).get("app", CPUSet())


def assert_replays(here):
    """Check that the node's last reconciliation replays from its record."""
    assert differences(to_records([here.last_round])) == []
