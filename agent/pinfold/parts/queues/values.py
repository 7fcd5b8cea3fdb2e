"""KAI-Scheduler's queues as values: quotas, limits, weights, allocations and pod groups.

Amounts are floats in the scheduler's units, as upstream: CPU in millicores, memory in bytes, and GPUs in devices
(fractions allowed). `formats/queue_objects.py` decodes the objects.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from pinfold.model.pod import ResourceList, Taint
from pinfold.model.queue import Preemptibility
from pinfold.model.versions import ResizeRule

UNLIMITED = -1.0  # for `deserved` and `limit`; other negative values have no special meaning
MAX_AMOUNT = 2.0**63  # the limit of a Kubernetes quantity; queue amounts must be below it
DEFAULT_QUEUE_PRIORITY = 100


class ResourceName(StrEnum):
    """The three resources that queues account for."""

    CPU = "cpu"
    MEMORY = "memory"
    GPU = "gpu"


RESOURCES = tuple(ResourceName)  # cached, because iterating over an Enum class is slow


class ResourceQuantities(NamedTuple):
    """An amount of each queue resource: CPU in millicores, memory in bytes and GPUs in devices, in the order of RESOURCES."""

    cpu: float = 0.0
    memory: float = 0.0
    gpu: float = 0.0


ZERO = ResourceQuantities()


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """A Queue's status as written by KAI's queue controller. Amounts are in CPUs and bytes, and include child queues."""

    allocated: ResourceList = frozendict()
    allocated_non_preemptible: ResourceList = frozendict()
    requested: ResourceList = frozendict()


@dataclass(frozen=True, slots=True)
class Queue:
    """A KAI-Scheduler Queue."""

    name: str
    parent: str = ""  # "" for a top-level queue
    priority: int = DEFAULT_QUEUE_PRIORITY  # higher is more important
    created: int = 0  # seconds since the epoch
    deserved: ResourceQuantities = ZERO  # the quota
    limit: ResourceQuantities = ZERO
    over_quota_weight: ResourceQuantities = ZERO
    # False if the object has no `spec.resources`. The scheduler then uses a quota and limit of 0, but the resize check
    # skips the queue.
    has_resources: bool = True
    display_name: str = ""
    status: QueueStatus = field(default_factory=QueueStatus)
    # the minimum seconds that a job runs before it can be preempted or reclaimed; None inherits from the parent
    preempt_min_runtime: float | None = None
    reclaim_min_runtime: float | None = None
    unset_limits: frozenset[ResourceName] = frozenset()  # resources whose limit is omitted, and therefore 0
    labels: Mapping[str, str] = frozendict()


@dataclass(frozen=True, slots=True)
class QueueShare:
    """A queue with its allocation, request and fair share, including descendants (KAI's QueueAttributes)."""

    queue: Queue
    allocated: ResourceQuantities = ZERO
    allocated_non_preemptible: ResourceQuantities = ZERO
    request: ResourceQuantities = ZERO  # allocated plus pending
    usage: ResourceQuantities = ZERO  # historical use as a fraction of the cluster's capacity
    fair_share: ResourceQuantities = ZERO

    @property
    def parent(self) -> str:
        """The name of the parent queue, or "" for a top-level queue."""
        return self.queue.parent


type QueueShares = Mapping[str, QueueShare]  # by queue name


class UncheckedConstraint(StrEnum):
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
    BACKGROUND_PODS = "background pods"  # KAI-Scheduler's plugin `backgroundpods`, since 0.18
    NODE_PLACEMENT = "node selection and topology"  # checked unless the cluster counts as one node
    SETTINGS = "scheduler settings"  # of a SchedulingShard, not of a pod


@dataclass(frozen=True, slots=True)
class Subgroup:
    """A subgroup of a pod group. Pods belong only to leaf subgroups."""

    name: str
    parent: str = ""  # "" for a top-level subgroup
    min_member: int | None = None  # the minimum number of pods; None uses the scheduler's default
    min_subgroups: int | None = None  # the minimum number of child subgroups; None means all
    min_non_preemptible: int | None = None  # the non-preemptible pods or subgroups of a semi-preemptible group
    topology: str = ""  # the Topology name; "" inherits from the pod group
    topology_level: str = ""  # the required level (node label or alias): all pods must share one domain
    preferred_level: str = ""  # the preferred level, used if the pods fit


@dataclass(frozen=True, slots=True)
class Topology:
    """A KAI-Scheduler Topology object.

    levels: (node label, alias) pairs from the widest level to the narrowest. The alias is "" if unset.
    """

    name: str
    levels: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class PodGroup:
    """A KAI-Scheduler PodGroup: a gang of pods that is submitted to a queue."""

    namespace: str
    name: str
    queue: str = ""  # "" if not set
    priority_class: str = ""
    preemptibility: Preemptibility = Preemptibility.UNSET
    min_member: int = 1  # 0 disables gang scheduling
    created: int = 0  # seconds since the epoch
    backed_off: str = ""  # the node pool in which scheduling is not retried until the pods change
    delayed_until: float = 0.0  # the Unix time before which it may not evict other jobs
    started: float | None = None  # Unix time of its last start
    topology: str = ""
    topology_level: str = ""  # see `Subgroup`
    subgroups: tuple[Subgroup, ...] = ()
    min_subgroups: int | None = None  # the minimum number of subgroups; None means all
    # the non-preemptible pods or subgroups of a semi-preemptible group; None means the group's minimum
    min_non_preemptible: int | None = None
    stale_since: float | None = None  # the Unix time since which fewer than the minimum pods are running
    stale_seconds: float | None = None  # the grace period before a stale group is evicted; negative means never
    labels: Mapping[str, str] = frozendict()
    preferred_level: str = ""  # see `Subgroup`


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """The fields of a Node that queues use. `gpu_memory_mib` is the memory of each GPU, or None if unknown."""

    name: str
    allocatable: ResourceList = frozendict()
    gpu_memory_mib: int | None = None
    not_ready: str = ""  # why the node is unschedulable and excluded from cluster capacity
    labels: Mapping[str, str] = frozendict()
    taints: tuple[Taint, ...] = ()
    resize_rule: ResizeRule = ResizeRule.PER_CONTAINER  # that of its kubelet's version
