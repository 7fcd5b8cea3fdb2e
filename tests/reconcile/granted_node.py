"""A node whose pods come from a kubelet, which has already granted their sizes."""

from dataclasses import replace

from pinfold.daemon.publish.pod_events import PodEvents
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.model.devices import NodeDevices
from pinfold.model.state import PodProblem, Resize
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import cpus_of, named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.deciding import DecidingNode
from tests.reconcile.resizing import capacity

GPU = "example.com/gpu"


class Node(DecidingNode):
    """A node with CPUs 0-3 on NUMA node 0 and 4-7 on NUMA node 1. CPU 0 is reserved."""

    def __init__(self, policy="single-numa-node", topology=None, **config):
        managers = node(topology or regular(8, numa=2), topology_policy=policy, memory_gib=8, **config)
        super().__init__(managers, capacity("cpu=64"))
        self.pods, self.gpus, self.now = {}, {}, 0.0
        self._events, self.events = PodEvents(self.managers, self.state), []
        self.instances = {}

    def put(self, name, cpus, memory="1Gi", *others, resources=None, resize=Resize()):  # noqa: B008
        pod = named(name, *others, guaranteed(cpus, memory), resources=resources)
        self.pods[name] = DesiredPod(pod, "kubelet", running="app", resize=resize)
        self.reconcile()

    def start(self, name, instance="1", container="app"):
        self.instances = {**self.instances, (name, container): (instance,)}
        self.reconcile()

    def delete(self, name):
        del self.pods[name]
        self.reconcile()

    def reconcile(self, **seen):
        self.now += 1
        devices = NodeDevices({name: {"app": {GPU: masks}} for name, masks in self.gpus.items()}, {})
        devices = replace(devices, allocatable={GPU: (1, 2)} if self.gpus else {})
        seen = Observation(
            list(self.pods.values()), now_seconds=self.now, devices=devices, instances=self.instances, **seen
        )
        self.decide(seen, retry=True)
        self.events += [(each.reason, each.warning) for each in self._events.update(self.managers, self.state)]

    @property
    def cpus(self):
        return cpus_of(self.state.grants)

    def mark(self, name):
        record = self.state.pods[name]
        return (record.degraded or record.unplaced or PodProblem("", "")).reason

    def cgroup(self, key):
        pods = {uid: record.pod for uid, record in self.state.pods.items()}
        settings = intent(key, self.state.grants, pods, CgroupOptions()).settings
        return str(settings.cpus), settings.quota_us
