"""Reads a pod's GPU request and preemptibility as KAI-Scheduler does.

GPUs are requested as whole devices, fractions, GPU memory or MIG slices. Fractions and GPU memory are requested with
annotations, which take precedence over resource requests. The GPUs of resource claims (DRA) are added to either.
The preemptibility label takes precedence over the priority class. The PodGroup takes precedence over both
(`pinfold.parts.queues.rules.workloads`).
Source: KAI-Scheduler 0.18, pod grouper.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from pinfold.model.occupancy import GPUMemory
from pinfold.model.pod import Pod, ResourceList
from pinfold.model.quantity import Quantity, QuantityError
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility

FRACTION = "gpu-fraction"  # a fraction of one device, between 0 and 1
MEMORY_MIB = "gpu-memory"  # the memory on one device, in MiB
DEVICES = "gpu-fraction-num-devices"  # the number of devices that the fraction or memory applies to
DRA_GPUS = "resource.k8s.io/gpu"  # our name for the GPUs of a node's ResourceSlices
PREEMPTIBILITY_LABEL = "kai.scheduler/preemptibility"
PRIORITY_CLASS_LABEL = "priorityClassName"  # KAI's label for overriding the priority class of a workload's pods
NON_PREEMPTIBLE_PRIORITY = 100  # workloads with at least this priority are non-preemptible by default
_CONTAINER_MEMORY = re.compile(r"nvidia\.com/container\..+\.gpu-memory\.(request|limit)")  # a quantity
_MAX_MIB = 10**18  # the most that a node report accepts
_MIG = re.compile(r"nvidia\.com/mig-([0-9]{1,3})g\.[0-9]{1,5}gb(\+.*)?")
_WHOLE_GPU = re.compile(r"[^/]+/gpu")  # nvidia.com/gpu, amd.com/gpu
_NUMBER = re.compile(r"[0-9]{1,18}")
_DECIMAL = re.compile(r"[0-9]{0,18}\.?[0-9]{1,18}([eE][-+]?[0-9]{1,3})?")


@dataclass(frozen=True, slots=True)
class GPURequest:
    """The GPUs that a pod requests."""

    devices: int = 0  # `portion` or `memory_mib` applies to each
    portion: float = 0.0
    memory_mib: int = 0
    mig_slices: int = 0  # counted one by one
    problems: tuple[str, ...] = field(default=())  # invalid annotations, which are ignored
    claimed: int = 0  # whole GPUs from resource claims

    def hundredths(self, device_memory_mib: int | None) -> int:
        """Return the request in hundredths of a GPU, the unit that KAI-Scheduler uses.

        A request for GPU memory is rounded up to whole hundredths per device.
        Such a request counts as 0 until the pod's node, and thus its GPU size, is known.

        device_memory_mib: the memory of one GPU on the pod's node (label nvidia.com/gpu.memory).
        """
        by_memory = self.memory
        if by_memory is not None:
            return 100 * (self.mig_slices + self.claimed) + by_memory.hundredths(device_memory_mib)
        return 100 * (self.mig_slices + self.claimed) + self.devices * whole(self.portion * 100)

    @property
    def memory(self) -> GPUMemory | None:
        """The GPU memory request, if there is one."""
        return GPUMemory(self.devices, self.memory_mib) if self.memory_mib else None


_NO_GPUS = GPURequest()


def whole(amount: float) -> int:
    """Round a positive amount to the nearest integer. Halves round up as in Go, not to even as with Python's `round`."""
    below = int(amount)
    return below + (amount - below >= 0.5)


def gpu_request(pod: Pod, requests: ResourceList) -> GPURequest:
    """Return a pod's GPU request.

    requests: the total resource requests of the pod's containers, either as specified or as in effect.
    """
    slices = sum(
        int(match[1]) * amount.value()
        for name, amount in requests.items()
        if (match := _MIG.fullmatch(name)) is not None
    )
    annotations, problems = pod.annotations, list[str]()
    devices = 1
    if DEVICES in annotations:
        devices = _parse_positive_int(annotations[DEVICES])
        if not devices:
            problems.append(f"annotation {DEVICES}: {annotations[DEVICES][:40]!r} is not a positive integer")
    if (key := _find_container_memory_key(annotations)) and devices:
        if memory := _parse_mebibytes(annotations[key]):
            return GPURequest(devices, memory_mib=memory, mig_slices=slices, claimed=pod.claimed_gpus)
        problems.append(f"annotation {key}: {annotations[key][:40]!r} is not a positive quantity")
    elif (text := annotations.get(FRACTION)) and devices:
        portion = float(text) if _DECIMAL.fullmatch(text) else 0.0
        if 0 < portion < 1:
            return GPURequest(devices, portion, mig_slices=slices, claimed=pod.claimed_gpus)
        problems.append(f"annotation {FRACTION}: {text[:40]!r} is not between 0 and 1")
    elif (text := annotations.get(MEMORY_MIB)) and devices:
        if memory := _parse_positive_int(text):
            return GPURequest(devices, memory_mib=memory, mig_slices=slices, claimed=pod.claimed_gpus)
        problems.append(f"annotation {MEMORY_MIB}: {text[:40]!r} is not a positive whole number of MiB")
    whole = sum(amount.value() for name, amount in requests.items() if _WHOLE_GPU.fullmatch(name))
    return GPURequest(
        whole, 1.0 if whole else 0.0, mig_slices=slices, claimed=pod.claimed_gpus, problems=tuple(problems)
    )


def is_queue_annotation(key: str) -> bool:
    """Return whether this annotation of a pod affects its queue or its charge."""
    return key == POD_GROUP_ANNOTATION or is_gpu_annotation(key)


def is_gpu_annotation(key: str) -> bool:
    """Return whether `gpu_request` reads this annotation."""
    return key in (FRACTION, MEMORY_MIB, DEVICES) or _CONTAINER_MEMORY.fullmatch(key) is not None


def shared_gpu_request(pod: Pod) -> GPURequest:
    """Return a pod's request for parts of GPUs. It has no devices if there is none."""
    return gpu_request(pod, {}) if any(map(is_gpu_annotation, pod.annotations)) else _NO_GPUS


def _find_container_memory_key(annotations: Mapping[str, str]) -> str:
    """Return the key of a container's GPU memory request, or else of its limit. KAI admits only one such container."""
    keys = filter(_CONTAINER_MEMORY.fullmatch, annotations)
    return min(keys, key=lambda key: (key.endswith(".limit"), key), default="")


def _parse_mebibytes(text: str) -> int:
    """Convert a positive quantity to MiB, rounded down but at least 1; return 0 for any other text."""
    try:
        size = Quantity.parse(text).value()
    except QuantityError:
        return 0
    return min(max(size >> 20, 1), _MAX_MIB) if size > 0 else 0


def is_gpu(name: str) -> bool:
    """Return whether a resource name denotes GPUs of any vendor, or MIG slices."""
    return _WHOLE_GPU.fullmatch(name) is not None or _MIG.fullmatch(name) is not None


def is_gpu_class(name: str) -> bool:
    """Return whether a DeviceClass or a DRA driver counts as one for GPUs."""
    return "gpu" in name.lower() and "/" not in name


def resource_gpus(resources: ResourceList) -> float:
    """Count the GPUs in a node's or a queue's resource list: devices of any vendor (possibly fractional) and MIG slices."""
    gpus = 0.0
    for name, amount in resources.items():
        if (match := _MIG.fullmatch(name)) is not None:
            gpus += int(match[1]) * float(amount.number)
        elif _WHOLE_GPU.fullmatch(name) or is_gpu_class(name):  # a Queue's status lists claims by their class
            gpus += float(amount.number)
    return gpus


def _parse_positive_int(text: str) -> int:
    """Parse a positive integer; return 0 for any other text."""
    return int(text) if _NUMBER.fullmatch(text) else 0


def labeled_preemptibility(pod: Pod) -> bool | None:
    """Return whether a manifest pod is preemptible on a host with `queues.reclaim`; None if its PodGroup must say so.

    A low priority is not enough there, and neither is a value that only resembles the right one.
    """
    if PREEMPTIBILITY_LABEL in pod.labels:
        return pod.labels[PREEMPTIBILITY_LABEL] == Preemptibility.PREEMPTIBLE
    return None if pod.annotations.get(POD_GROUP_ANNOTATION) else False


def pod_preemptibility(pod: Pod) -> bool | None:
    """Return whether a pod is preemptible, based on its label or priority. Return None if this depends on its PodGroup."""
    label = pod.labels.get(PREEMPTIBILITY_LABEL, "")
    if label in (Preemptibility.PREEMPTIBLE, Preemptibility.NON_PREEMPTIBLE):
        return label == Preemptibility.PREEMPTIBLE
    named = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
    if not named or named != pod.priority_class_name or pod.priority is None:
        return None
    return pod.priority < NON_PREEMPTIBLE_PRIORITY
