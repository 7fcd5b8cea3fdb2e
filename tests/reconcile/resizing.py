"""A test node whose pods are resized: the desired manifests, the results of cgroup writes, and the decisions."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from pinfold.model.pod import Container, Pod, PodCondition, ResourceRequirements
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import Actuation, conditions
from pinfold.reconcile.decide import settle
from pinfold.reconcile.observation import Decision, Observation
from pinfold.topology.machine import CPUTopology
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app
from tests.policies.cpu_machines import regular
from tests.reconcile.deciding import DecidingNode

EXCLUSIVE = {
    "InPlacePodVerticalScalingExclusiveCPUs": True,
    "InPlacePodVerticalScalingExclusiveMemory": True,
    "PodLevelResourceManagers": True,
    "CPUManagerPolicyAlphaOptions": True,
}


def capacity(allocatable: str) -> NodeCapacity:
    """Return a node with these allocatable amounts ("cpu=4 memory=8Gi") and a limit of 110 pods."""
    values = {"pods": Quantity.of(110), **amounts(allocatable)}
    return NodeCapacity(values, values)


class Node(DecidingNode):
    """A test node with pods by name. `reconcile` decides on the desired pods, and `kernel` simulates the cgroup writes."""

    def __init__(self, managers: Managers, node: NodeCapacity) -> None:
        super().__init__(managers, node)
        self.wanted: dict[str, Pod] = {}
        self.now = 0.0

    def want(self, *pods: Pod) -> list[Decision]:
        """Add these pods to the desired ones, or update them."""
        self.wanted |= {pod.name: pod for pod in pods}
        return self.reconcile()

    def end(self, name: str) -> list[Decision]:
        """Delete this pod, and stop its containers."""
        del self.wanted[name]
        return self.reconcile()

    def reconcile(self, *, retry: bool = False) -> list[Decision]:
        self.now += 1
        seen = Observation([DesiredPod(pod) for pod in self.wanted.values()], now_seconds=self.now)
        return self.decide(seen, retry=retry)

    def kernel(self, errors: Mapping[str, str] | None = None, unsettled: str = "") -> list[Decision]:
        """Simulate the cgroup writes: all sizes are applied, except those of the given pods."""
        plan = settle(self.state, Actuation(errors or {}, frozenset(unsettled.split())))
        self.state = plan.state
        return list(plan.decisions)

    def restart(self) -> list[Decision]:
        """Restart the agent from its saved state."""
        return self.reconcile(retry=True)

    def record(self, name: str) -> PodRecord:
        return self.state.pods[self.wanted[name].uid]

    def conditions(self, name: str) -> list[PodCondition]:
        return list(conditions(self.record(name).resize))

    def cpus(self, name: str, container: str = "app") -> str:
        return str(self.state.grants.cpu.entries[self.wanted[name].uid][container])


def exclusive_node(topology: CPUTopology, reserved: str = "0", **config: Any) -> Node:
    """Return a node that resizes exclusive CPUs and memory in place. The arguments are those of `tests.harness.nodes.node`."""
    managers = node(topology, reserved, feature_gates=EXCLUSIVE, **config)
    return Node(managers, capacity(f"cpu={topology.num_cpus - 1} memory=512Gi"))


def cpu(count: int, memory: str = "1Gi") -> str:
    """Return resource amounts in the format that `tests.harness.pods.amounts` parses."""
    return f"cpu={count} memory={memory}"


def sizes(pod: Pod, requests: str, limits: str | None = None, *, container: str = "app") -> Pod:
    """Return the pod with different sizes for one container."""
    resources = ResourceRequirements(amounts(requests), amounts(requests if limits is None else limits))
    changed: tuple[Container, ...] = tuple(
        replace(each, resources=resources) if each.name == container else each for each in pod.containers
    )
    return replace(pod, containers=changed)


def said(decisions: list[Decision]) -> list[str]:
    return [str(decision.event) for decision in decisions]


def two_containers(first: str, second: str) -> Pod:
    return named("p", app(first, name="a"), app(second, name="b"))


def deferred_swap(version: str) -> Node:
    """Return a node with 2 of 12 CPUs unallocated, on which a resize from 6 + 2 to 2 + 6 CPUs waits for memory."""
    host = Node(node(regular(16), kubelet_version=version), capacity("cpu=12 memory=8Gi"))
    host.want(two_containers("cpu=6 memory=1Gi", "cpu=2"), named("other", app("cpu=2 memory=4Gi")))
    assert "resize-deferred" in said(host.want(two_containers("cpu=2 memory=6Gi", "cpu=6")))
    return host
