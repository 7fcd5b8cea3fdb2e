"""A test node that is reconciled repeatedly, as the agent does it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation, Plan, RejectedPod
from tests.harness.nodes import cpus_of, named, node
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular

ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "pods")})


@dataclass
class Node:
    """A node with eight CPUs (CPU 0 reserved), and the state after its last reconciliation."""

    managers: Managers = field(default_factory=lambda: node(regular(8)))
    room: NodeCapacity = ROOM
    refused: Mapping[str, RejectedPod] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.state = State(Epoch(0, "0" * 16), grants=fresh(self.managers))

    def reconcile(self, *pods: Pod | DesiredPod, retry: bool = False, **seen: Any) -> str:
        """Reconcile once, and format the decisions like "admitted a, refused b".

        seen: additional fields of the observation.
        """
        wanted = [pod if isinstance(pod, DesiredPod) else DesiredPod(pod) for pod in pods]
        plan = decide(self.managers, self.room, self.state, Observation(wanted, **seen), self.refused, retry=retry)
        return self.adopt(plan)

    def adopt(self, plan: Plan) -> str:
        self.state, self.refused = plan.state, plan.refused
        return ", ".join(f"{decision.event} {decision.pod.name}" for decision in plan.decisions)

    @property
    def cpus(self) -> str:
        return cpus_of(self.state.grants)


A, B, C = (named(name, guaranteed(count)) for name, count in (("a", "2"), ("b", "4"), ("c", "3")))


def pod_without_uid(name: str, cpus: str = "2") -> Pod:
    """Return a pod whose manifest has no UID."""
    return replace(named(name, guaranteed(cpus)), uid="")
