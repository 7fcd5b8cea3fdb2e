"""GPUs of a node that pods share. A part of one is no help to a pod that wants a whole one, or a larger part.

Parts are packed: a pod goes to the shared device with the least room that is enough, else to an idle one.
Source: KAI-Scheduler pkg/scheduler/gpu_sharing, plugins/gpupack.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import floor
from typing import TypeAlias

Parts: TypeAlias = Mapping[str, float]  # by shared device, how much of it is used

NOISE = 1e-6  # sums of hundredths are not exact


def unshared(free: float, parts: Parts) -> float:
    """The GPUs of a node of which no part is used. free: GPUs in all."""
    return free - sum(1 - used for used in parts.values())


def fits(gpus: float, devices: int, free: float, parts: Parts) -> bool:
    """Whether a node has the GPUs. devices: that the pod wants equal parts of; 0: whole ones. free: GPUs in all."""
    idle = unshared(free, parts)
    if not devices:
        return gpus <= idle + NOISE
    part = gpus / devices
    return sum(part <= 1 - used + NOISE for used in parts.values()) + max(0, floor(idle + NOISE)) >= devices


def take(gpus: float, devices: int, parts: Parts, known: Sequence[str]) -> tuple[Parts, tuple[str, ...]]:
    """Use parts of devices, and say which. known: those that the pod has already, as far as it says so."""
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
    """Use them no more. A device that has nothing left on it is idle again."""
    left = dict(parts)
    for device in devices:
        left[device] = left.get(device, 0.0) - gpus / len(devices)
        if left[device] <= NOISE:
            del left[device]
    return left
