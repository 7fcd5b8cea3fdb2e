"""The values of the occupancy report, which tells schedulers and accountants what a node's pods use."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.occupancy import BoundPod, GPUMemory, PendingPod
from pinfold.model.pod import ContainerKind, QOSClass, ResourceList
from pinfold.model.state import Epoch, PodPhase, ResizeState, Shortfall


@dataclass(frozen=True, slots=True)
class Terms:
    """The desired, allocated, actual and effective requests of a pod or container."""

    desired: ResourceList = frozendict()
    allocated: ResourceList = frozendict()
    actual: ResourceList = frozendict()
    effective: ResourceList = frozendict()


@dataclass(frozen=True, slots=True)
class Held:
    """The CPUs and memory that are allocated exclusively in one NUMA zone."""

    cpus: CPUSet = field(default_factory=CPUSet)
    memory: Mapping[str, int] = frozendict()  # resource type -> bytes


type Holdings = Mapping[int, Held]  # NUMA node -> allocation; nodes without one are omitted


@dataclass(frozen=True, slots=True)
class ContainerOccupancy:
    """One container's entry in the occupancy report."""

    name: str
    kind: ContainerKind
    terms: Terms
    held: Holdings  # its exclusive allocation, including an exclusive slice of the pod-level CPUs


@dataclass(frozen=True, slots=True)
class ResizeReport:
    """The state of a pod's resize in the occupancy report."""

    state: ResizeState = ResizeState.NONE
    reason: str = ""  # a one-word reason
    message: str = ""
    shortfall: tuple[Shortfall, ...] = ()  # the resources that a deferred or infeasible resize lacks


@dataclass(frozen=True, slots=True)
class PodShortage:
    """The exclusive CPUs and pinned memory that a pod was granted, but does not have."""

    reason: str  # one of `pinfold.occupancy.rules.shortage.REASONS`
    missing: tuple[Shortfall, ...]  # never empty; the amounts include what is free but not allocated yet


@dataclass(frozen=True, slots=True, kw_only=True)
class PodOccupancy:
    """One pod's entry in the occupancy report."""

    uid: str
    namespace: str
    name: str
    qos: QOSClass
    phase: PodPhase
    priority: int | None
    queue: str
    pod_group: str
    preemptible: bool | None  # None if the node cannot determine it
    terms: Terms
    resize: ResizeReport
    held: Holdings  # the pod-level allocation, or else the sum of the containers' allocations
    containers: tuple[ContainerOccupancy, ...]
    # unplaced, degraded: the message of that problem, or "" if the pod does not have it
    unplaced: str = ""
    degraded: str = ""
    # gpu_hundredths, requested_gpu_hundredths: the effective and the desired GPUs, as KAI counts them
    gpu_hundredths: int = 0
    requested_gpu_hundredths: int = 0
    gpu_memory: GPUMemory | None = None  # GPUs requested by memory; not included in the two counts above
    shortage: PodShortage | None = None
    needs_mark: bool = False  # not encoded; see `PendingPod`
    # The remaining fields are only for the pod's annotations.
    devices: Mapping[int, Mapping[str, int]] = frozendict()  # NUMA node -> resource -> local devices
    # the pinned bytes by memory group and resource; None if the pod cannot have any, or they are not decided yet
    memory_groups: Mapping[NodeMask, Mapping[str, int]] | None = None
    is_static: bool = False  # the API server has only a mirror pod, with another UID


@dataclass(frozen=True, slots=True)
class Amounts:
    """The capacity and usage of one resource in one NUMA zone, in CPUs or bytes."""

    capacity: int
    allocatable: int
    held: int  # allocated exclusively
    free: int  # the unallocated part of `allocatable`
    available: int | None = None  # the most that one pod can be allocated now; None means `free`


@dataclass(frozen=True, slots=True)
class Zone:
    """One NUMA node in the occupancy report."""

    node: int
    resources: Mapping[str, Amounts]  # "cpu" and the memory types
    # cpus, reserved, exclusive: the IDs of all, reserved and exclusively allocated CPUs
    cpus: CPUSet
    reserved: CPUSet
    exclusive: CPUSet
    distances: Mapping[int, int]  # NUMA node -> ACPI distance, including this node
    devices: Mapping[str, Amounts] = frozendict()  # local device counts by device plugin resource


@dataclass(frozen=True, slots=True)
class NodePolicies:
    """The names of the node's resource manager policies, as written in the kubelet configuration."""

    cpu: str
    memory: str
    topology: str
    scope: str


class Pinning(Enum):
    """Whether a new pod can be allocated exclusive CPUs or NUMA-local memory."""

    ON = "on"
    PAUSED = "paused"  # temporarily disabled
    OFF = "off"  # the node was released, or pinfold only observes


@dataclass(frozen=True, slots=True)
class StatusAnnotations:
    """The status annotations that `kubectl pinfold` reads (`pinfold.occupancy.annotations`)."""

    node: Mapping[str, str]  # the annotations of the NodeResourceTopology object
    pods: Mapping[str, str | None]  # UID -> value of STATUS_ANNOTATION


@dataclass(frozen=True, slots=True)
class Occupancy:
    """A node occupancy report: the resources that the node's pods use.

    The pair (epoch, generation) is the report's version, which increases whenever the content changes.
    """

    node: str
    boot_id: str
    epoch: Epoch
    generation: int
    time_seconds: float  # the Unix time at which the report was created
    policies: NodePolicies
    capacity: ResourceList
    allocatable: ResourceList
    reserved: ResourceList
    totals: ResourceList  # the sum of all pods' effective requests
    zones: tuple[Zone, ...]
    pods: Mapping[str, PodOccupancy]
    bound: tuple[BoundPod, ...] | None = None  # None if the bound pods are unknown
    status: StatusAnnotations | None = None  # only for the API server; it changes without a new generation
    pending: Mapping[str, PendingPod] = frozendict()  # by UID, in queue order
    pinning: Pinning = Pinning.ON  # not encoded; the policies and zones reflect it

    @property
    def stamp(self) -> tuple[Epoch, int]:
        """The report's version, as an (epoch, generation) pair. Later reports of a node have higher versions."""
        return self.epoch, self.generation
