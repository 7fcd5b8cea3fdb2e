"""What KAI-Scheduler reads of a pod: the GPUs that it requests, and whether it may be preempted.

GPUs are whole devices, fractions, GPU memory or MIG slices. Fractions and memory are annotations and win over
resources. GPUs behind resource claims (DRA) are not counted: the claims are objects of their own. The label on
preemptibility wins over the priority class; the pod group has the last word (`agent.queues.rules.workloads`).
Source: KAI-Scheduler 0.18, pod grouper.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from agent.model.occupancy import GPUMemory
from agent.model.pod import Pod, ResourceList
from agent.model.queue import Preemptibility

FRACTION = "gpu-fraction"  # of one device, between 0 and 1
MEMORY_MIB = "gpu-memory"  # MiB of one device
DEVICES = "gpu-fraction-num-devices"  # how many devices the fraction or memory is taken of
PREEMPTIBILITY_LABEL = "kai.scheduler/preemptibility"
PRIORITY_CLASS_LABEL = "priorityClassName"  # KAI's way to give a workload another class than its pods have
NON_PREEMPTIBLE_PRIORITY = 100  # from here on work is not preemptible, unless it is said to be
_MIG = re.compile(r"nvidia\.com/mig-([0-9]{1,3})g\.[0-9]{1,5}gb(\+.*)?")
_WHOLE = re.compile(r"[^/]+/gpu")  # nvidia.com/gpu, amd.com/gpu
_NUMBER = re.compile(r"[0-9]{1,18}")
_DECIMAL = re.compile(r"[0-9]{0,18}\.?[0-9]{1,18}([eE][-+]?[0-9]{1,3})?")


@dataclass(frozen=True, slots=True)
class GPURequest:
    """The GPUs that a pod requests."""

    devices: int = 0  # each by `portion` or by `memory_mib`
    portion: float = 0.0
    memory_mib: int = 0
    mig_slices: int = 0  # counted one by one
    problems: tuple[str, ...] = field(default=())  # annotations that cannot be read; they count as absent

    def hundredths(self, device_memory_mib: int | None) -> int:
        """GPUs in hundredths, the grain in which upstream counts.

        device_memory_mib: memory of one GPU of the pod's node (label nvidia.com/gpu.memory). A memory request is
        rounded up to a hundredth of it per device, and is 0 while no node is known.
        """
        by_memory = self.memory
        if by_memory is not None:
            return 100 * self.mig_slices + by_memory.hundredths(device_memory_mib)
        return 100 * self.mig_slices + self.devices * whole(self.portion * 100)

    @property
    def memory(self) -> GPUMemory | None:
        """What is asked for by memory."""
        return GPUMemory(self.devices, self.memory_mib) if self.memory_mib else None


def whole(amount: float) -> int:
    """The nearest integer of a positive amount; halves go up, as in Go. Python's `round` takes them to the even neighbour."""
    below = int(amount)
    return below + (amount - below >= 0.5)


def gpu_request(pod: Pod, requests: ResourceList) -> GPURequest:
    """What a pod asks for. requests: its resources over all containers, at the moment that counts (spec or effective)."""
    slices = sum(
        int(match[1]) * amount.value()
        for name, amount in requests.items()
        if (match := _MIG.fullmatch(name)) is not None
    )
    annotations, problems = pod.annotations, list[str]()
    devices = 1
    if DEVICES in annotations:
        devices = _positive(annotations[DEVICES])
        if not devices:
            problems.append(f"annotation {DEVICES}: {annotations[DEVICES][:40]!r} is not a positive integer")
    if (text := annotations.get(FRACTION)) and devices:
        portion = float(text) if _DECIMAL.fullmatch(text) else 0.0
        if 0 < portion < 1:
            return GPURequest(devices, portion, mig_slices=slices)
        problems.append(f"annotation {FRACTION}: {text[:40]!r} is not between 0 and 1")
    elif (text := annotations.get(MEMORY_MIB)) and devices:
        if memory := _positive(text):
            return GPURequest(devices, memory_mib=memory, mig_slices=slices)
        problems.append(f"annotation {MEMORY_MIB}: {text[:40]!r} is not a positive integer of MiB")
    whole = sum(amount.value() for name, amount in requests.items() if _WHOLE.fullmatch(name))
    return GPURequest(whole, 1.0 if whole else 0.0, mig_slices=slices, problems=tuple(problems))


def is_gpu(name: str) -> bool:
    """Whether a resource is GPUs of any vendor, or MIG slices."""
    return _WHOLE.fullmatch(name) is not None or _MIG.fullmatch(name) is not None


def resource_gpus(resources: ResourceList) -> float:
    """GPUs in a resource list of a node or a queue's status: devices of any vendor, which may be fractions, and MIG
    slices.
    """
    gpus = 0.0
    for name, amount in resources.items():
        if (match := _MIG.fullmatch(name)) is not None:
            gpus += int(match[1]) * float(amount.number)
        elif _WHOLE.fullmatch(name):
            gpus += float(amount.number)
    return gpus


def _positive(text: str) -> int:
    """A positive integer, 0 for anything else."""
    return int(text) if _NUMBER.fullmatch(text) else 0


def pod_preemptibility(pod: Pod) -> bool | None:
    """None where only the pod group can tell: no label, and no priority class whose value the pod carries."""
    label = pod.labels.get(PREEMPTIBILITY_LABEL, "")
    if label in (Preemptibility.PREEMPTIBLE, Preemptibility.NON_PREEMPTIBLE):
        return label == Preemptibility.PREEMPTIBLE
    named = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
    if not named or named != pod.priority_class_name or pod.priority is None:
        return None
    return pod.priority < NON_PREEMPTIBLE_PRIORITY
