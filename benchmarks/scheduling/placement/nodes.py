"""Simulated nodes. Each runs the agent's reconciliation and publishes its report; a simulated kubelet starts and ends pods."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from benchmarks.scheduling.placement.control_plane import APPLY, MERGE, PODS, TOPOLOGIES, ControlPlane
from pinfold.model.cpuset import CPUSet
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.occupancy.annotations.publish import StatusBuilder
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, Heartbeat, encode_heartbeat
from pinfold.occupancy.formats.node_resource_topology import encode_node_resource_topology
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, Managers, start
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.list_watch import ListLimits, ListWatch
from pinfold.support.process.worker import RetryLoop
from pinfold.topology.discovery import policy_machine
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.waiting import wait_until

MACHINE = Path(__file__).resolve().parents[3] / "fixtures/sysfs/two-socket-smt"
_TERMINATION_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings of all nodes. Each has 14 + 16 assignable CPUs on two NUMA nodes, and the memory policy Static."""

    policy: str = "single-numa-node"
    scope: str = "pod"
    report_seconds: float = 0.1  # from a decision to its report

    def start_managers(self) -> Managers:
        config = ManagerConfig(
            cpu_policy="static",
            reserved_cpus=CPUSet.parse("0,16"),
            memory_policy="Static",
            reserved_memory={0: {"memory": 2 << 30}},
            topology_policy=self.policy,
            topology_scope=self.scope,
            feature_gates={"PodLevelResourceManagers": True},
        )
        return start(policy_machine(read_topology(MACHINE)), config)


class SimulatedAgent:
    """The decisions and the report of one node."""

    def __init__(self, name: str, managers: Managers) -> None:
        self.name, self.managers, self.is_paused = name, managers, False
        self.state, self.wanted = State(Epoch(1, "0" * 16), grants=fresh(managers)), dict[str, DesiredPod]()
        memory = sum(each["memory"] for each in managers.machine.numa_memory.values()) - (2 << 30)
        self.resources = {"cpu": "30", "memory": str(memory), "pods": "110"}
        amounts = {resource: Quantity.parse(amount) for resource, amount in self.resources.items()}
        self._capacity = NodeCapacity(amounts, amounts, has_kubelet=True)
        self._occupancy, self._status = OccupancyMaker(NodeIdentity(name)), StatusBuilder(in_pod=False)

    def reconcile(self) -> None:
        """Decide on the pods in `wanted`."""
        seen = Observation(list(self.wanted.values()), now_seconds=time.time())
        self.state = decide(self.managers, self._capacity, self.state, seen, {}).state

    def build_report(self) -> dict[str, Any]:
        """Return the node's NodeResourceTopology object."""
        report = self._occupancy.report(self.state, self.managers, self._capacity, time.time())
        status = AgentRuntimeStatus(paused=self.is_paused)
        report = replace(
            report, status=self._status.build_annotations(self.state, self.managers, status, report.totals)
        )
        document = encode_node_resource_topology(report)
        document["metadata"]["annotations"][HEARTBEAT] = encode_heartbeat(Heartbeat(time.time(), 3600))
        return document


class SimulatedNodes:
    """The nodes of a control plane, and what has happened to the pods."""

    def __init__(self, plane: ControlPlane, count: int, settings: NodeSettings, pool: ThreadPoolExecutor) -> None:
        self._plane, self._settings, self._pool, managers = plane, settings, pool, settings.start_managers()
        self.agents = {name: SimulatedAgent(name, managers) for name in (f"node-{each:02}" for each in range(count))}
        self.lock, self.last_change = threading.RLock(), 0.0
        self.pods: dict[str, Any] = {}  # by name
        self.bound, self.rejected, self.overlooked = set[str](), set[str](), set[str]()  # UIDs
        self._ending, self._unpublished = set[str](), set[str]()
        self._writes: list[Future[None]] = []
        self._publishing = {name: threading.Lock() for name in self.agents}

    def register(self) -> None:
        """Create the Nodes and their first reports."""
        for name, agent in self.agents.items():
            ready = [{"type": "Ready", "status": "True"}]
            status = {"capacity": agent.resources, "allocatable": agent.resources, "conditions": ready}
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            self._plane.call("POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
            self.publish(name)

    def publish(self, name: str) -> None:
        """Write a node's report now."""
        with self._publishing[name]:
            with self.lock:
                self._unpublished.discard(name)
                document = self.agents[name].build_report()
            self._plane.call("PATCH", f"{TOPOLOGIES}/{name}", document, APPLY, fieldManager="pinfold")

    def _later(self, seconds: float, write: Callable[[], object]) -> None:
        def run() -> None:
            time.sleep(seconds)
            with suppress(StatusError):  # the pod is gone
                write()
            self.last_change = time.monotonic()

        self._writes.append(self._pool.submit(run))

    def on_pod(self, change: str, document: Any) -> None:
        """Apply a watch event, as the node's kubelet and agent would."""
        with self.lock:
            uid, name = document["metadata"]["uid"], document["metadata"]["name"]
            self.pods[name], self.last_change = document, time.monotonic()
            if change == "DELETED":
                del self.pods[name]
            if (agent := self.agents.get(document["spec"].get("nodeName"))) is None:
                return
            agent.wanted[uid] = DesiredPod(pod := decode_node_pod(document).pod, "apiserver")
            if change == "DELETED":
                del agent.wanted[uid]
            elif pod.terminating and uid not in self._ending:
                self._ending.add(uid)
                deletion = {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}}
                self._later(_TERMINATION_SECONDS, lambda: self._plane.call("DELETE", f"{PODS}/{name}", deletion))
            agent.reconcile()
            if uid not in self.bound and uid in agent.wanted:
                self.bound.add(uid)
                if agent.state.pods[uid].unplaced:
                    self.rejected.add(uid)
                self._later(
                    0,
                    lambda: self._plane.call("PATCH", f"{PODS}/{name}/status", {"status": {"phase": "Running"}}, MERGE),
                )
            if agent.name not in self._unpublished:
                self._unpublished.add(agent.name)
                self._later(self._settings.report_seconds, lambda: self.publish(agent.name))

    def wait_until_quiet(self, scheduler: str) -> None:
        """Wait until nothing has changed for a second, and the scheduler has nothing to retry."""

        def is_quiet() -> bool:
            with self.lock:
                self._writes = [
                    each for each in self._writes if not each.done() or each.result()
                ]  # raises their errors
                if self._writes or time.monotonic() - self.last_change < 1:
                    return False
            return not self._plane.count_pods_to_retry(scheduler)

        self.last_change = time.monotonic()
        wait_until(is_quiet, "a quiet cluster", timeout=180, interval=0.2)

    def inspect(self) -> float:
        """Record the pending pods that a node could pin. Return the percentage of the exclusive CPUs that are allocated."""
        with self.lock:
            agents = self.agents.values()
            for pod in (decode_node_pod(each).pod for each in self.pods.values() if "nodeName" not in each["spec"]):
                if any(admit(each.managers, each.state.grants, pod).admitted for each in agents):
                    self.overlooked.add(pod.uid)
            return 100 * sum(len(each.state.grants.cpu.held) for each in agents) / (30 * len(agents))


@contextmanager
def simulated_nodes(plane: ControlPlane, count: int, settings: NodeSettings) -> Iterator[SimulatedNodes]:
    """Add nodes to an empty control plane. Afterwards, it is empty again."""
    server, errors = HTTPClient(plane.access), list[Exception]()
    try:
        with ThreadPoolExecutor(128) as pool:
            nodes = SimulatedNodes(plane, count, settings, pool)

            def on_list(pods: Iterator[object]) -> None:
                for each in pods:
                    nodes.on_pod("ADDED", each)

            watch = ListWatch(
                server, PODS, PODS, "PodList", ListLimits(500, 1 << 26, 9), on_list, nodes.on_pod, lambda: None
            )
            loop = RetryLoop("pods", watch.list_and_watch, errors.append, server.abort)
            nodes.register()
            loop.worker.start()
            try:
                yield nodes
            finally:
                loop.worker.stop()
    finally:
        for path in (PODS, "/api/v1/nodes", TOPOLOGIES):
            plane.call("DELETE", path, {"gracePeriodSeconds": 0})
    if errors:
        raise errors[0]


def pod_manifest(
    name: str, scheduler: str, *cpus: int, gib_per_cpu: int = 2, is_pod_level: bool = False, **spec: object
) -> Any:
    """Return a Guaranteed pod with one container for each of `cpus`, or with their sum as pod-level resources."""

    def resources(count: int) -> dict[str, object]:
        return {"resources": {"limits": {"cpu": str(count), "memory": f"{count * gib_per_cpu}Gi"}}}

    containers = [
        {"name": f"c{index}", "image": "none", **({} if is_pod_level else resources(count))}
        for index, count in enumerate(cpus)
    ]
    own = resources(sum(cpus)) if is_pod_level else {}
    return {"metadata": {"name": name}, "spec": {"schedulerName": scheduler, "containers": containers, **own, **spec}}
