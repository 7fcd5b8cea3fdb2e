"""The workloads of a cluster under an autoscaler, their replicas, and what the API server says about them."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any

from benchmarks.month.pods import Kind, Pod, Size

_CONTROLLERS = {Kind.DATABASE: "StatefulSet", Kind.BATCH: "Job", Kind.CRON: "Job", Kind.DAEMON: "DaemonSet"}


class Budget(Enum):
    """The PodDisruptionBudgets of a workload."""

    NONE = auto()
    ONE_UNAVAILABLE = auto()
    OVERLAPPING = auto()  # two select its pods, so the API server answers every eviction of a running pod with 500


@dataclass(eq=False)
class Application:
    """A Deployment, a StatefulSet, a Job, or the part of a DaemonSet on one node."""

    name: str
    kind: Kind
    count: int  # `spec.replicas`
    template: Mapping[str, Size]
    sizes: Mapping[str, Size]  # as recommended now
    first: Size  # around which the recommendations vary
    used_share: float
    chance: random.Random  # its own, so that an eviction does not change the recommendations for other workloads
    budget: Budget = Budget.NONE
    starts_small: bool = False  # a new pod has the template's size, as without the autoscaler's admission controller
    revision: int = 0
    replicas: list[Replica] = field(default_factory=list)
    ending: list[Pod] = field(default_factory=list)
    evicted_at: list[float] = field(default_factory=list)  # when the agents have evicted its running pods
    is_updating: bool = False  # the autoscaler looks at it every minute

    @property
    def controller(self) -> str:
        return _CONTROLLERS.get(self.kind, "ReplicaSet")

    @property
    def running(self) -> int:
        return sum(replica.is_up for replica in self.replicas)

    def build_pod(self, replica: Replica, number: int) -> Pod:
        """Return a new pod, with the name and the labels that its controller gives it."""
        owner, name, labels = self.name, f"{self.name}-{number}", {"app": self.name}
        if self.controller == "StatefulSet":
            name = f"{self.name}-{replica.ordinal}"
        elif self.controller == "ReplicaSet":
            labels["pod-template-hash"] = f"r{replica.revision}"
            owner = f"{self.name}-r{replica.revision}"
            name = f"{owner}-{number}"
        metadata = {"labels": labels, "ownerReferences": [{"kind": self.controller, "name": owner, "controller": True}]}
        sizes = self.template if self.starts_small else self.sizes
        return Pod(f"{self.name}-{number}", self.kind, sizes, self.used_share, name=name, metadata=metadata)

    def list_pods(self) -> list[dict[str, Any]]:
        """Return its Pod objects. A replica whose replacement has not been created has none."""
        pods = [replica.pod for replica in self.replicas if replica.pod is not None]
        return [pod.encode() for pod in (*pods, *self.ending)]

    def answer_eviction(self, pod: Pod) -> int:
        """Return the HTTP status of an Eviction. No budget applies to a pending pod."""
        if not pod.is_running or self.budget is Budget.NONE:
            return 201
        if self.budget is Budget.OVERLAPPING:
            return 500
        return 201 if self.running >= self.count else 429


@dataclass(eq=False)
class Replica:
    """A replica of a workload, which outlives its pods."""

    application: Application
    ordinal: int
    revision: int
    down_since: float  # only meaningful while it is not up
    node: int | None = None  # where its last pod was sent; None for a node that is not simulated
    pod: Pod | None = None
    is_scheduled: bool = False  # False while its pod waits for room in the totals of `node`
    replaces: Replica | None = None  # in a Deployment's rollout: the replica that ends once this one runs

    @property
    def is_up(self) -> bool:
        return self.pod is not None and self.pod.is_running
