"""A worker that is shown a machine with two NUMA nodes, GPUs and SR-IOV functions.

The kubelet and the agent make their real decisions for that machine, but the kernel has other CPUs, so nothing is enforced.
"""

import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from pinfold.daemon.control.client import ControlClient
from pinfold.model.cpuset import CPUSet
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub
from tests.e2e.cluster import AGENT, Cluster
from tests.e2e.node import POLLING, Node
from tests.e2e.workloads import pod
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

MACHINE = REPOSITORY / "fixtures/sysfs/two-socket-smt"
NUMA_CPUS = (CPUSet.parse("0-7,16-23"), CPUSet.parse("8-15,24-31"))
RESERVED = "0,16"
GPU, VF, TOKENS = "example.com/gpu", "example.com/vf", "pinfold.dev/exclusive-cpus"
DEVICES_PER_NUMA_NODE = {GPU: 4, VF: 8}
DAEMONSET = "daemonset/pinfold-pool-numa"
SIMULATED = {  # the configuration that an agent needs on the worker
    "reservedSystemCPUs": RESERVED,
    "node": {"root": "/run/pinfold/machine"},
    "enforcement": {"backend": "none", "unplaced": "share"},
}


class NUMANode:
    """The worker, and what its kubelet and its agent report."""

    def __init__(self, cluster: Cluster, node: Node) -> None:
        self.cluster, self.node, self.name = cluster, node, node.name

    def allocatable(self) -> dict[str, str]:
        return self.cluster.read(f"/api/v1/nodes/{self.name}")["status"]["allocatable"]

    def wait_for_devices(self) -> None:
        """Wait until the test plugins have registered with the kubelet."""
        expected = {name: 2 * count for name, count in DEVICES_PER_NUMA_NODE.items()}
        wait_until(lambda: expected.items() <= self.healthy_devices().items(), self.healthy_devices, **POLLING)

    def healthy_devices(self) -> dict[str, int]:
        """Return the number of devices that the kubelet can assign, by resource; {} while it is down."""
        try:
            found = self._call("GetAllocatableResources", v1.AllocatableResourcesRequest()).devices
        except grpc.RpcError:
            return {}
        names = [each.resource_name for each in found for _ in each.device_ids]
        return {name: names.count(name) for name in names}

    def free_tokens(self) -> list[int]:
        """Return how many unassigned CPU tokens the kubelet sees on each NUMA node."""
        containers = [each for pod in self.kubelet_pods().values() for each in pod.containers]
        held = [each for container in containers for each in container.devices if each.resource_name == TOKENS]
        assigned = {name for each in held for name in each.device_ids}
        nodes = [
            node.ID
            for each in self._call("GetAllocatableResources", v1.AllocatableResourcesRequest()).devices
            if each.resource_name == TOKENS and assigned.isdisjoint(each.device_ids)
            for node in each.topology.nodes
        ]
        return [nodes.count(node) for node in range(len(NUMA_CPUS))]

    def free_cpus(self) -> list[int]:
        """Return how many CPUs the agent can allocate on each NUMA node."""
        containers = [each for pod in self.agent_pods().values() for each in pod["containers"]]
        held = [each["cpus"] for each in containers if each["isolation"] != "host"]
        taken = CPUSet.parse(",".join([RESERVED, *held]))
        return [len(each - taken) for each in NUMA_CPUS]

    def kubelet_pods(self) -> dict[str, v1.PodResources]:
        return {each.name: each for each in self._call("List", v1.ListPodResourcesRequest()).pod_resources}

    def served_pods(self) -> dict[str, v1.PodResources]:
        """Return the pods in the agent's PodResources API."""
        found = self._call("List", v1.ListPodResourcesRequest(), self._agent_socket("pod-resources/kubelet.sock"))
        return {each.name: each for each in found.pod_resources}

    def _agent_socket(self, name: str) -> Path:
        return self.node.path(f"/run/pinfold/{name}")

    def _call(self, method: str, request, socket: Path | None = None):
        address = f"unix:{socket or self.node.directory / 'var/lib/kubelet/pod-resources/kubelet.sock'}"
        with grpc.insecure_channel(address, (("grpc.use_local_subchannel_pool", 1),)) as channel:
            return getattr(PodResourcesListerStub(channel), method)(request, timeout=30)

    def status(self):
        """Return the status of the worker's agent."""
        return ControlClient(self._agent_socket("control.sock"), any_version=True).call("status", {})

    def agent_pods(self):
        return {each["name"]: each for each in self.status()["pods"]}

    def pinfold(self, *arguments, **options) -> str:
        """Run a command in the agent's pod."""
        return self.cluster.kubectl(
            "-n", "kube-system", "exec", "-i", DAEMONSET, "--", "pinfold", *arguments, **options
        )

    def install(self, *, plugin: bool = False, **config) -> None:
        """Run the chart's agent on the worker, in a pool with these additional configuration keys."""
        self.cluster.upgrade({"devicePlugin": {"enabled": plugin}, "pools": {"numa": {"config": SIMULATED | config}}})
        self.cluster.kubectl("label", "--overwrite", "node", self.name, "pinfold/enabled=true", "pinfold/pool=numa")
        self.wait_for_agent()
        if plugin:
            wait_until(lambda: self.healthy_devices().get(TOKENS), "the kubelet's tokens", **POLLING)
            wait_until(lambda: self.allocatable().get(TOKENS, "0") != "0", "the Node's tokens", **POLLING)

    def wait_for_agent(self) -> None:
        self.cluster.wait("jsonpath={.status.desiredNumberScheduled}=1", "-n", "kube-system", DAEMONSET)
        self.cluster.kubectl("-n", "kube-system", "rollout", "status", DAEMONSET)
        wait_for_value(lambda: self.node.metric("pinfold_ready"), 1, **POLLING)

    @contextmanager
    def agent_down(self) -> Iterator[None]:
        """Remove the agent's pod, but not that of the device plugin."""
        patch = ("-n", "kube-system", "patch", DAEMONSET, "--field-manager=helm", "-p")
        selector = '{"spec": {"template": {"spec": {"nodeSelector": {"no-such-label": %s}}}}}'
        self.cluster.kubectl(*patch, selector % '"true"')
        try:
            self.cluster.wait("delete", "pod", *AGENT, f"--field-selector=spec.nodeName={self.name}")
            yield
        finally:
            self.cluster.kubectl(*patch, selector % "null")
            self.wait_for_agent()

    def restart_kubelet(self) -> None:
        self.node.node("stop", "kubelet")
        self.node.node("start", "kubelet")
        self.wait_for_devices()

    def pod(self, name: str, cpus: int, devices: dict[str, int], *, runs: bool = False):
        """Return a Guaranteed pod that is bound to the worker.

        runs: if false, a missing volume keeps the admitted pod from starting. That is faster, and a kubelet with the static
            policy could not start it on the shown CPUs.
        """
        manifest = pod(name, {"limits": {"cpu": str(cpus), "memory": "64Mi", **devices}}, nodeName=self.name)
        if not runs:
            manifest["spec"]["volumes"] = [{"name": "missing", "hostPath": {"path": "/missing", "type": "Directory"}}]
            manifest["spec"]["containers"][0]["volumeMounts"] = [{"name": "missing", "mountPath": "/missing"}]
        return manifest


def start_device_plugin(node: Node, *resources: str) -> str:
    """Start `tests.e2e.device_plugin` with these arguments, and return its PID on the node."""
    plugin = shlex.join([sys.executable, "-m", "tests.e2e.device_plugin", *resources])
    log = node.directory / "log/device-plugin.log"
    return node.run("sh", "-c", f"setsid {plugin} > {log} 2>&1 < /dev/null & echo $!", cwd=REPOSITORY).strip()


def start_simulated_devices(node: Node) -> None:
    start_device_plugin(node, *(f"{name}={count},{count}" for name, count in DEVICES_PER_NUMA_NODE.items()))


@contextmanager
def bare_numa_worker(cluster: Cluster, kubelet: str, name: str) -> Iterator[NUMANode]:
    """Temporarily add the worker, and leave the chart as it is."""
    with cluster.worker(name, f'reservedSystemCPUs: "{RESERVED}"\n{kubelet}', MACHINE) as worker:
        start_simulated_devices(worker)
        numa = NUMANode(cluster, worker)
        numa.wait_for_devices()
        yield numa


@contextmanager
def numa_worker(cluster: Cluster, kubelet: str = "", name: str = "node3") -> Iterator[NUMANode]:
    """Temporarily add the worker, without an agent. Afterwards, the chart has its default values.

    kubelet: lines to add to the kubelet's configuration.
    """
    with bare_numa_worker(cluster, kubelet, name) as numa:
        try:
            yield numa
        finally:
            cluster.upgrade({})
    cluster.wait_for_agent()
