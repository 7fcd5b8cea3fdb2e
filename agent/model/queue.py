"""Queues as KAI-Scheduler knows them: quota, limit and weight, what is charged to them, and their pod groups.

Amounts are in the scheduler's units: CPU in millicores, memory in bytes, GPU in devices (fractions allowed), all floats
as upstream. Objects as written (memory in megabytes) are `agent.formats.queue_objects`; rules are `agent.queues`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from agent.model.pod import ResourceList, Taint

UNLIMITED = -1.0  # in `deserved` and `limit`; exactly this number, other negative ones are numbers

MAX_AMOUNT = 2.0**63  # what a Kubernetes quantity can hold; from there on a number in a queue is a mistake
DEFAULT_QUEUE_PRIORITY = 100
QUEUE_LABEL = "kai.scheduler/queue"  # of a pod; the default of upstream's configurable key
POD_GROUP_ANNOTATION = "pod-group-name"  # of a pod


class ResourceName(StrEnum):
    """The three resources that queues account for."""

    CPU = "cpu"
    MEMORY = "memory"
    GPU = "gpu"


RESOURCES = tuple(ResourceName)  # iterating over an Enum class is slow; this is asked for all the time


class ResourceQuantities(NamedTuple):
    """One amount per resource, in the order of RESOURCES: millicores, bytes, devices."""

    cpu: float = 0.0
    memory: float = 0.0
    gpu: float = 0.0


ZERO = ResourceQuantities()


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """`Queue.status` as KAI's queue controller writes it: Kubernetes amounts (CPUs, bytes), children included."""

    allocated: ResourceList = field(default_factory=dict)
    allocated_non_preemptible: ResourceList = field(default_factory=dict)
    requested: ResourceList = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Queue:
    """A queue."""

    name: str
    parent: str = ""  # "" at the top
    priority: int = DEFAULT_QUEUE_PRIORITY  # higher is more important
    created: int = 0  # seconds since the epoch
    deserved: ResourceQuantities = ZERO  # the quota
    limit: ResourceQuantities = ZERO
    over_quota_weight: ResourceQuantities = ZERO
    # False where the object has no `spec.resources`; such a queue has quota and limit 0 for the scheduler, but the
    # resize check skips it
    has_resources: bool = True
    display_name: str = ""
    status: QueueStatus = field(default_factory=QueueStatus)
    # seconds that a job runs at least, before jobs of its own queue or of others take its resources; None: as the parent
    preempt_min_runtime: float | None = None
    reclaim_min_runtime: float | None = None
    unset_limits: frozenset[ResourceName] = (
        frozenset()
    )  # resources whose limit the object does not set, which counts as 0
    labels: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class QueueShare:
    """A queue with what is charged to it and what it is due (upstream's QueueAttributes). Descendants are included."""

    queue: Queue
    allocated: ResourceQuantities = ZERO
    allocated_non_preemptible: ResourceQuantities = ZERO
    request: ResourceQuantities = ZERO  # allocated and pending together
    usage: ResourceQuantities = ZERO  # historical use as a fraction of the cluster's capacity
    fair_share: ResourceQuantities = ZERO

    @property
    def parent(self) -> str:
        """The queue's parent, "" at the top."""
        return self.queue.parent


QueueShares = Mapping[str, QueueShare]  # by queue name


class Preemptibility(StrEnum):
    """`PodGroup.spec.preemptibility`; UNSET leaves it to the priority."""

    PREEMPTIBLE = "preemptible"
    NON_PREEMPTIBLE = "non-preemptible"
    SEMI_PREEMPTIBLE = "semi-preemptible"  # the first `minMember` pods are not preemptible, the others are
    UNSET = ""


class Constraint(StrEnum):
    """A scheduling constraint that the scheduler simulation reports but does not check."""

    RESOURCE_CLAIMS = "resource claims"
    POD_AFFINITY = "pod affinity"
    POD_ANTI_AFFINITY = "pod anti-affinity"
    PREFERRED_AFFINITY = "preferred affinity"
    NODE_FIELDS = "node affinity by matchFields"
    TOPOLOGY_SPREAD = "topology spread constraints"
    VOLUMES = "persistent volumes"
    HOST_PORTS = "host ports"
    CONFIG_MAPS = "required ConfigMaps"
    RUNTIME_CLASS = "RuntimeClass"
    NODE_PLACEMENT = "node selection and topology"  # checked unless the cluster counts as one node
    SETTINGS = "scheduler settings"  # of a SchedulingShard, not of a pod


@dataclass(frozen=True, slots=True)
class Subgroup:
    """A part of a pod group. Pods belong to those that have no part below them."""

    name: str
    parent: str = ""  # "" is the group itself
    min_member: int | None = None  # pods that it needs; None: as the scheduler takes it
    min_subgroups: int | None = None  # parts that it needs; None: all
    min_non_preemptible: int | None = None  # pods or parts that are not preemptible where the group is semi-preemptible
    topology: str = ""  # its topology; "": the group's
    topology_level: str = ""  # the level of it in which all of its pods need one domain: a node label, or its alias
    preferred_level: str = ""  # the same, as far as there is room


@dataclass(frozen=True, slots=True)
class Topology:
    """Levels in which nodes are near each other, the widest first: a node label, and another name for it ("": none)."""

    name: str
    levels: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class PodGroup:
    """A gang of pods: the unit that belongs to a queue."""

    namespace: str
    name: str
    queue: str = ""  # "" where the object names none
    priority_class: str = ""
    preemptibility: Preemptibility = Preemptibility.UNSET
    min_member: int = 1  # 0: no gang
    created: int = 0  # seconds since the epoch
    backed_off: str = ""  # the node pool where the scheduler tries it no more until its pods change
    delayed_until: float = 0.0  # Unix time before which it takes nothing from other jobs
    started: float | None = None  # Unix time of its last start
    topology: str = ""
    topology_level: str = ""  # as of a subgroup
    subgroups: tuple[Subgroup, ...] = ()
    min_subgroups: int | None = None  # parts that it needs; None: all
    min_non_preemptible: int | None = (
        None  # pods or parts that are never taken of a semi-preemptible one; None: the minimum
    )
    stale_since: float | None = None  # Unix time since which fewer pods run than it needs
    stale_seconds: float | None = None  # how long that may be so before it is evicted; negative: for ever
    labels: Mapping[str, str] = field(default_factory=dict)
    preferred_level: str = ""  # as of a subgroup


@dataclass(frozen=True, slots=True)
class PriorityClass:
    """scheduling.k8s.io/v1 PriorityClass, as far as preemptibility needs it."""

    name: str
    value: int
    global_default: bool = False


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """A node as far as queues need it: what it has to divide, and the memory of each of its GPUs (None: unknown)."""

    name: str
    allocatable: ResourceList = field(default_factory=dict)
    gpu_memory_mib: int | None = None
    not_ready: str = ""  # why no pod is placed there, and queues do not divide it
    labels: Mapping[str, str] = field(default_factory=dict)
    taints: tuple[Taint, ...] = ()
