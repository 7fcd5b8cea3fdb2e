"""The parts of the occupancy report that the pod sources and the reconciliation supply, and the names of its annotations."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from pinfold.model.pod import ResourceList


class GPUMemory(NamedTuple):
    """A request for GPU memory: the number of GPUs, and the memory needed on each in MiB."""

    devices: int
    mebibytes: int

    def hundredths(self, device_memory_mib: int | None) -> int:
        """Return the request in hundredths of a GPU, rounded up per device.

        device_memory_mib: the memory of one of the node's GPUs. If it is unknown, the result is 0.
        """
        return self.devices * -(-self.mebibytes * 100 // device_memory_mib) if device_memory_mib else 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingPod:
    """A manifest pod in a queue that waits for admission, or for its queue to allow a resize."""

    namespace: str
    name: str
    queue: str
    pod_group: str
    preemptible: bool | None
    priority: int | None
    effective: ResourceList  # what the queue has already allowed; empty before admission
    requested: ResourceList
    gpu_hundredths: int = 0
    reason: str = ""
    message: str = ""
    awaits_queue: bool = False  # only its queue keeps it waiting, so a separate accountant must decide
    # Not encoded. The agent evicts, so the pod is preemptible only if its label or its PodGroup says so.
    needs_mark: bool = False


class BoundPod(NamedTuple):
    """A pod that the API server has bound to this node, with or without an exclusive allocation."""

    namespace: str
    name: str
    phase: str  # status.phase: Pending, Running, Succeeded or Failed


@dataclass(frozen=True, slots=True)
class CheckedPod:
    """What the verdicts on a Kubernetes pod apply to. They say nothing about a later spec, or a restarted container."""

    generation: int  # the spec's, if the kubelet had applied that before the cgroups were read; otherwise lower
    container_ids: Mapping[str, str]  # by name


STATUS_ANNOTATION = "pinfold.dev/status"  # set on pods and on NodeResourceTopology objects
NOT_PINNED_ANNOTATION = "pinfold.dev/not-pinned"  # set on pods with `reports.kubernetes.unplacedAnnotations`
SHORTAGE_ANNOTATION = "pinfold.dev/shortage"  # likewise
ADMISSION = "pinfold.dev/admission"  # set on NodeResourceTopology objects
ALLOCATION_DETAILS = "pinfold.dev/allocation-details"  # likewise
