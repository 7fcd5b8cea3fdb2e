"""The pinning states of a pod, as its annotation and `kubectl pinfold pods` name them."""

from enum import StrEnum


class PodState(StrEnum):
    """The pinning status of a pod. Only PINNED and DEGRADED mean that the agent has verified the pod's cgroups."""

    PINNED = "Pinned"
    DEGRADED = "Degraded"  # pinned, but to fewer resources than it requests
    UNVERIFIED = "Unverified"  # has an allocation, but the agent cannot verify it
    NOT_APPLIED = "NotApplied"  # the cgroup settings differ from the allocation
    UNPLACED = "Unplaced"  # the node has too few free resources for the pod
    NOT_PINNED = "NotPinned"  # requests exclusive CPUs, but its node does not allocate any
    SHARED = "Shared"  # requests no exclusive resources
    PENDING = "Pending"
    FINISHED = "Finished"
    UNKNOWN = "Unknown"
