"""Fractional GPUs on a node. Free fractions of different GPUs cannot be combined to satisfy a larger request.

Fractions are bin-packed: a pod uses the fullest shared GPU on which it fits, or else an idle GPU.
Source: KAI-Scheduler pkg/scheduler/gpu_sharing, plugins/gpupack.
"""

from collections.abc import Mapping, Sequence
from math import floor

type Parts = Mapping[str, float]  # the used fraction of each shared device

NOISE = 1e-6  # tolerance, because float sums of hundredths are not exact


def unshared(free: float, parts: Parts) -> float:
    """Return the number of a node's GPUs that are completely idle.

    free: the node's total free GPUs, including fractions.
    """
    return free - sum(1 - used for used in parts.values())


def fits(gpus: float, devices: int, free: float, parts: Parts) -> bool:
    """Return whether a node can satisfy a request for whole or fractional GPUs.

    gpus: the total amount of GPU that the pod requests.
    devices: the number of shared GPUs across which that amount is split equally, or 0 for whole GPUs.
    free: the node's total free GPUs, including fractions.
    """
    idle = unshared(free, parts)
    if not devices:
        return gpus <= idle + NOISE
    part = gpus / devices
    return sum(part <= 1 - used + NOISE for used in parts.values()) + max(0, floor(idle + NOISE)) >= devices


def take(gpus: float, devices: int, parts: Parts, known: Sequence[str]) -> tuple[Parts, tuple[str, ...]]:
    """Allocate fractions of a node's GPUs to a pod.

    known: the GPU devices that are already assigned to the pod, if any.

    Returns the used fraction of each shared GPU after the allocation, and the devices chosen for the pod.
    """
    part, left = gpus / devices, dict(parts)
    free = sorted((1 - used, device) for device, used in parts.items() if part <= 1 - used + NOISE)
    chosen = [*known, *(device for _, device in free if device not in known)][:devices]
    number = 0
    while len(chosen) < devices:
        if (name := f"#{number}") not in parts and name not in chosen:
            chosen.append(name)
        number += 1
    for device in chosen:
        left[device] = left.get(device, 0.0) + part
    return left, tuple(chosen)


def give_back(gpus: float, parts: Parts, devices: Sequence[str]) -> Parts:
    """Release a pod's GPU fractions, and return the used fraction of each GPU that is still shared."""
    left = dict(parts)
    for device in devices:
        left[device] = left.get(device, 0.0) - gpus / len(devices)
        if left[device] <= NOISE:
            del left[device]
    return left
