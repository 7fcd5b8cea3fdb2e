"""What a node's pods occupy, as one report for schedulers and accountants. Values only."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

from agent.model.cpuset import CPUSet
from agent.model.pod import ContainerKind, QOSClass, ResourceList
from agent.model.state import Epoch, PodPhase, ResizeState, Shortfall


@dataclass(frozen=True, slots=True)
class Terms:
    """Requests of a pod or container: as its source wants them, as admitted here, as in force, and what it counts for."""

    desired: ResourceList = field(default_factory=dict)
    allocated: ResourceList = field(default_factory=dict)
    actual: ResourceList = field(default_factory=dict)
    effective: ResourceList = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Held:
    """What is held exclusively in one NUMA zone."""

    cpus: CPUSet = field(default_factory=CPUSet)
    memory: Mapping[str, int] = field(default_factory=dict)  # resource type -> bytes


Holdings = Mapping[int, Held]  # NUMA node -> what is held there; nodes without anything are absent


@dataclass(frozen=True, slots=True)
class ContainerOccupancy:
    """One container."""

    name: str
    kind: ContainerKind
    terms: Terms
    held: Holdings  # for itself alone, its slice of the pod-level CPUs included


@dataclass(frozen=True, slots=True)
class ResizeReport:
    """How far the pod's resize is."""

    state: ResizeState = ResizeState.NONE
    reason: str = ""  # a word
    message: str = ""
    shortfall: tuple[Shortfall, ...] = ()  # what a deferred or infeasible one lacks


class GPUMemory(NamedTuple):
    """GPUs that are asked for by their memory: so many MiB of each of so many devices."""

    devices: int
    mebibytes: int

    def hundredths(self, device_memory_mib: int | None) -> int:
        """In hundredths of a device, rounded up for each. device_memory_mib: of one GPU of the node; 0 where it is not known."""
        return self.devices * -(-self.mebibytes * 100 // device_memory_mib) if device_memory_mib else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PodOccupancy:
    """One pod."""

    uid: str
    namespace: str
    name: str
    qos: QOSClass
    phase: PodPhase
    priority: int | None
    queue: str
    pod_group: str
    preemptible: bool | None  # None where the node cannot tell
    terms: Terms
    resize: ResizeReport
    held: Holdings  # the pod-level allocation, or what its containers hold together
    containers: tuple[ContainerOccupancy, ...]
    # unplaced, degraded: the messages, "" where the pod is neither
    unplaced: str = ""
    degraded: str = ""
    # gpu_hundredths, requested_gpu_hundredths: GPUs as KAI counts them, of the effective and the desired terms
    gpu_hundredths: int = 0
    requested_gpu_hundredths: int = 0
    gpu_memory: GPUMemory | None = None  # what is asked for by memory, in neither of them


@dataclass(frozen=True, slots=True)
class Amounts:
    """One resource of one NUMA zone, CPUs or bytes."""

    capacity: int
    allocatable: int
    held: int  # exclusively
    free: int  # of what is allocatable
    available: int | None = None  # what one pod can get there now; None: all that is free


@dataclass(frozen=True, slots=True)
class Zone:
    """One NUMA node."""

    node: int
    resources: Mapping[str, Amounts]  # "cpu" and the memory types
    # cpus, reserved, exclusive: the ids behind the CPU amounts
    cpus: CPUSet
    reserved: CPUSet
    exclusive: CPUSet
    distances: Mapping[int, int]  # other NUMA node -> ACPI distance, itself included
    devices: Mapping[str, Amounts] = field(
        default_factory=dict
    )  # how many of each resource of a device plugin are near it


@dataclass(frozen=True, slots=True)
class NodePolicies:
    """The resource managers in force, in the kubelet's spelling."""

    cpu: str
    memory: str
    topology: str
    scope: str


class Pinning(Enum):
    """Whether a new pod can get CPUs or NUMA memory of its own."""

    ON = "on"
    PAUSED = "paused"  # not now
    OFF = "off"  # pinfold pins nothing here: it was released, or only observes


class BoundPod(NamedTuple):
    """A pod that an API server has bound to this node, whether it holds anything or not."""

    namespace: str
    name: str
    phase: str  # of its status: Pending, Running, Succeeded, Failed


STATUS_ANNOTATION = "pinfold.dev/status"  # of a pod, and of a NodeResourceTopology object


@dataclass(frozen=True, slots=True)
class StatusAnnotations:
    """What `kubectl pinfold` reads (`agent.fleet`)."""

    node: Mapping[str, str]  # the annotations of the NodeResourceTopology object
    pods: Mapping[str, str | None]  # UID -> value of STATUS_ANNOTATION


@dataclass(frozen=True, slots=True)
class Occupancy:
    """A node occupancy report. (epoch, generation) is greater whenever the content differs."""

    node: str
    boot_id: str
    epoch: Epoch
    generation: int
    time_seconds: float  # Unix time at which it was made
    policies: NodePolicies
    capacity: ResourceList
    allocatable: ResourceList
    reserved: ResourceList
    totals: ResourceList  # the effective requests of all pods together
    zones: tuple[Zone, ...]
    pods: Mapping[str, PodOccupancy]
    bound: tuple[BoundPod, ...] | None = None  # None where the maker of the report does not know them
    status: StatusAnnotations | None = None  # only for the API server; it changes without a new generation

    @property
    def stamp(self) -> tuple[Epoch, int]:
        """What orders reports of one node."""
        return self.epoch, self.generation
