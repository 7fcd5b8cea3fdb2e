"""Simulated Kubernetes nodes. The agent's real decision and reporting code produces the objects that the plugin reads."""

from dataclasses import replace
from hashlib import sha256
from typing import Any

from pinfold.daemon.publish.published_state import ModeFilter
from pinfold.daemon.publish.reporter import Reporter
from pinfold.enforcement.rules.verification import APPLIED, NodeVerification
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.occupancy import STATUS_ANNOTATION, CheckedPod
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import State
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.cluster.nodes import Fleet, FleetNode, decode_published_topology, index_agent_pods_by_node
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, Heartbeat, encode_heartbeat
from pinfold.occupancy.formats.node_resource_topology import encode_node_resource_topology
from pinfold.occupancy.rules.report import NodeIdentity
from pinfold.occupancy.rules.values import Occupancy, Pinning
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.pods import encode_pod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.status.node_view import NodeView
from pinfold.status.series import Counters
from tests.harness.nodes import node
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import capacity

NOW = 1_800_000_000.0
SELECTOR = "app.kubernetes.io/name=pinfold"


def small(**config: Any) -> Managers:
    """Return a machine with CPUs 0-3 and 4-7 on two NUMA nodes of 64 GiB each. CPU 0 and 1 GiB are reserved."""
    return node(regular(8, numa=2), **{"memory_policy": "Static", "topology_policy": "single-numa-node", **config})


def list_container_ids(pod: Pod) -> dict[str, str]:
    return {each.name: sha256(f"{pod.uid}/{each.name}".encode()).hexdigest() for each in pod.containers}


class Worker:
    """A simulated node. All its containers are running and verified, unless overridden through `show`."""

    def __init__(
        self,
        managers: Managers | None = None,
        *pods: Pod,
        name: str = "n1",
        in_pod: bool = True,
        namespace: str = "kube-system",
        devices: NodeDevices = NO_DEVICES,
    ) -> None:
        self.name, self.managers, self.devices = name, managers or small(), devices
        self.state = State(EPOCH, grants=fresh(self.managers))
        self.pods: dict[str, Pod] = {}
        self.reports: list[Occupancy] = []
        self.capacity = capacity(f"cpu={self.managers.machine.topology.num_cpus - 1} memory=100Gi")
        self._filter = ModeFilter(observe_only=False)
        self._reporter = Reporter(
            NodeIdentity(name),
            (_Sink(self.reports),),
            Counters(),
            status_builder=StatusBuilder(in_pod=in_pod, namespace=namespace * in_pod),
        )
        self.run(*pods)

    def run(self, *pods: Pod) -> None:
        """Bind more pods to the node."""
        self.pods |= {pod.name: pod for pod in pods}
        observation = Observation(
            [DesiredPod(pod, source="apiserver") for pod in self.pods.values()], devices=self.devices
        )
        state = decide(self.managers, self.capacity, self.state, observation, {}).state
        self.state = replace(state, generation=self.state.generation + 1)
        self.show()

    def show(self, **view: Any) -> None:
        """Publish the agent's state, with these fields of its status overridden."""
        applied = {pod.uid: {each.name: APPLIED for each in pod.containers} for pod in self.pods.values()}
        checked = {pod.uid: CheckedPod(pod.generation, list_container_ids(pod)) for pod in self.pods.values()}
        verification = NodeVerification(applied, checked=checked)
        stamp = self.state.epoch, 10 * self.state.generation + list(Pinning).index(view.get("pinning", Pinning.ON))
        view = {"verification": verification, "report_stamp": stamp, "devices": self.devices, **view}
        shown = NodeView(state=self.state, managers=self.managers, capacity=self.capacity, **view)
        self._reporter.update(self._filter.filter_view(shown), (), 0.0)

    def topology(self, heartbeat: Heartbeat | None = None, *, status: bool = True) -> dict[str, Any]:
        """Return the NodeResourceTopology object.

        status: the value of `reports.kubernetes.status`.
        """
        if not status:
            return encode_node_resource_topology(replace(self.reports[-1], status=None))
        document = encode_node_resource_topology(self.reports[-1])
        document["metadata"]["annotations"][HEARTBEAT] = encode_heartbeat(heartbeat or Heartbeat(NOW, 60))
        return document

    def pod(self, name: str) -> dict[str, Any]:
        """Return a Pod object as the API server would serve it."""
        document: dict[str, Any] = encode_pod(replace(self.pods[name], node_name=self.name))
        status = self.reports[-1].status
        assert status is not None
        if text := status.pods.get(self.pods[name].uid):
            document["metadata"]["annotations"] = {STATUS_ANNOTATION: text}
        return document

    def running_pod(self, name: str) -> dict[str, Any]:
        """Return the Pod object with the status of a kubelet that has applied its spec, and has run its init containers."""
        pod, document = self.pods[name], self.pod(name)
        conditions = [{"type": each, "status": "True"} for each in ("Ready", "ContainersReady")]
        status = {"phase": "Running", "observedGeneration": pod.generation, "conditions": conditions}
        for container, found in zip(pod.containers, list_container_ids(pod).values(), strict=True):
            state = {"terminated": {"exitCode": 0}} if container.kind is ContainerKind.INIT else {"running": {}}
            key = "containerStatuses" if container.kind is ContainerKind.APP else "initContainerStatuses"
            entry = {"name": container.name, "containerID": f"containerd://{found}", "state": state}
            status.setdefault(key, []).append(entry)
        return document | {"status": status}

    def node(
        self, labels: dict[str, str] | None = None, allocatable: dict[str, str] | None = None, **spec: Any
    ) -> dict[str, Any]:
        """Return the Node object."""
        amounts = {name: str(amount) for name, amount in self.capacity.allocatable.items()} | (allocatable or {})
        return {
            "metadata": {"name": self.name, "labels": labels or {}},
            "spec": spec,
            "status": {"allocatable": amounts},
        }

    def node_view(self, topology: dict[str, Any] | None = None) -> FleetNode:
        """Return the plugin's view of the node, with a healthy agent pod."""
        return node_view(topology or self.topology(), [agent_pod(self.name)], self.name)


class _Sink:
    name = "kubernetes"

    def __init__(self, reports: list[Occupancy]) -> None:
        self._reports = reports

    def deliver(self, report: Occupancy, observed_at: float) -> bool:
        self._reports.append(report)
        return True


def agent_pod(
    node_name: str = "n1", *, ready: bool = True, waiting: str = "", phase: str = "Running"
) -> dict[str, Any]:
    return {
        "metadata": {"name": f"pinfold-{node_name}", "namespace": "kube-system", "labels": dict([SELECTOR.split("=")])},
        "spec": {"nodeName": node_name, "containers": [{"name": "pinfold"}]},
        "status": {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(ready and not waiting)}],
            "containerStatuses": [
                {"name": "pinfold", "state": {"waiting": {"reason": waiting}} if waiting else {"running": {}}}
            ],
        },
    }


def node_view(topology: dict[str, Any] | None, pods: list[dict[str, Any]] | None, name: str = "n1") -> FleetNode:
    """Return the plugin's view of a node from its topology object and the agent pods (None if listing them is forbidden)."""
    published = {} if topology is None else {name: decode_published_topology(topology)}
    return Fleet(published, None if pods is None else index_agent_pods_by_node(pods), SELECTOR, NOW).get_node(name)
