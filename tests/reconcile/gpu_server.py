"""A node with GPUs and NICs, on which a test creates, resizes and repairs pods."""

from dataclasses import replace

from pinfold.checkpoints.repair.apply import plan_repair
from pinfold.checkpoints.repair.plan import Change
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import nodes_of
from pinfold.policies.managers import policy_in_force, start
from pinfold.reconcile.devices.assigned import find_unpinned_cpus
from pinfold.reconcile.devices.claim_admission import list_device_choices
from tests.harness.claims import DRIVER
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.kubelet_node import GPU, Node, assert_replays
from tests.reconcile.resizing import EXCLUSIVE

NIC = "example.com/nic"
EIGHT = [0, 0, 0, 0, 1, 1, 1, 1]
TWO_NODES = regular(192, sockets=2, numa=2, smt=2)
EIGHT_NODES = regular(256, sockets=2, numa=8, smt=2)
SMALL = "cpu=2 memory=1Gi"


class Server:
    """A node on which a device plugin, or claims, provide the GPUs. Its first core is reserved."""

    def __init__(self, topology=TWO_NODES, policy="best-effort", *, claims=False, **config):
        reserved = str(topology.whole_cores_of(CPUSet.of([0])))
        self.node = Node(node(topology, reserved, topology_policy=policy, feature_gates=EXCLUSIVE, **config))
        every = tuple(1 << numa for numa in topology.numa_masks)
        self.devices = NodeDevices({}, {GPU: tuple(sorted(4 * every)), NIC: every}, claims={})
        self.has_claims, self.pods = claims, {}

    def put(self, name, cpus, gpus=(), nics=(), *, prefer="", others=(), resources=None):
        """Create or resize a pod, and return its CPUs by NUMA node."""
        own = {NIC: tuple(1 << numa for numa in nics)} if nics else {}
        if gpus and self.has_claims:
            claimed = (ClaimedDevice(DRIVER, str(index), numa, ("app",)) for index, numa in enumerate(gpus))
            self.devices.claims[name] = PodClaims(tuple(claimed))
        elif gpus:
            own[GPU] = tuple(1 << numa for numa in gpus)
        if own:
            self.devices.pods[name] = {"app": own}
        pod = named(name, *others, guaranteed(str(cpus)), resources=resources)
        self.pods[name] = replace(pod, annotations={CPU_PREFERENCES: prefer} if prefer else {})
        self.node.reconcile(self.devices, *self.pods.values())
        assert_replays(self.node)
        return self.split(self.state.grants, name)

    def delete(self, name):
        del self.pods[name]
        self.node.reconcile(self.devices, *self.pods.values())

    def put_pair(self, other, cpus, total=0):
        """Create or resize pod a, whose first container has `other` CPUs. With a total, it has pod-level resources."""
        size = f"cpu={total} memory=4Gi"
        return self.put(
            "a", cpus, others=[guaranteed(other, name="other")], resources=sized(size, size) if total else None
        )

    def repair(self, cpus):
        """Return the allocations that a repair would give after the cores of these CPUs were reserved."""
        old = self.node.managers
        lost = old.machine.topology.whole_cores_of(cpus) | old.config.reserved_cpus
        managers = start(old.machine, replace(old.config, reserved_cpus=lost))
        unpinned = find_unpinned_cpus(self.state, self.devices)
        choices = {uid: list_device_choices(managers, pod, self.devices, unpinned) for uid, pod in self.pods.items()}
        change = Change(policy_in_force(old, old.config), policy_in_force(managers, managers.config))
        repaired = plan_repair(managers, self.state.grants, self.state.pods, change, choices).whole
        assert not repaired.cpu.held & lost
        return repaired

    @property
    def state(self):
        return self.node.plan.state

    def split(self, grants, name):
        cpus = grants.cpu.entries.get(name, {}).get("app", CPUSet()).mask
        masks = self.node.managers.machine.topology.numa_masks
        return {numa: (cpus & mask).bit_count() for numa, mask in masks.items() if cpus & mask}

    def memory_nodes(self, name):
        return set(CPUSet(nodes_of(self.state.grants.memory.entries[name]["app"])))

    def mark(self, name):
        marks = self.node.plan.misaligned
        return marks[name].message if name in marks else ""
