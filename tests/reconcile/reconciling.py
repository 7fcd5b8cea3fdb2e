"""A test node that is reconciled repeatedly, as the agent does it."""

from dataclasses import replace
from typing import Any

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import cpus_of, named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular
from tests.reconcile.deciding import DecidingNode

ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "pods")})


class Node(DecidingNode):
    """A node with eight CPUs (CPU 0 reserved), and the state after its last reconciliation."""

    def __init__(self, managers: Managers | None = None, room: NodeCapacity = ROOM) -> None:
        super().__init__(managers or node(regular(8)), room)

    def reconcile(self, *pods: Pod | DesiredPod, retry: bool = False, **seen: Any) -> str:
        """Reconcile once, and format the decisions like "admitted a, refused b".

        seen: additional fields of the observation.
        """
        wanted = [pod if isinstance(pod, DesiredPod) else DesiredPod(pod) for pod in pods]
        decisions = self.decide(Observation(wanted, **seen), retry=retry)
        return ", ".join(f"{decision.event} {decision.pod.name}" for decision in decisions)

    @property
    def cpus(self) -> str:
        return cpus_of(self.state.grants)


A, B, C = (named(name, guaranteed(count)) for name, count in (("a", "2"), ("b", "4"), ("c", "3")))


def pod_without_uid(name: str, cpus: str = "2") -> Pod:
    """Return a pod whose manifest has no UID."""
    return replace(named(name, guaranteed(cpus)), uid="")
