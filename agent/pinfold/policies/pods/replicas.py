"""The replicas of a workload: which pods they are, whether all are up, and whose turn it is to be evicted."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

HASH_LABEL = "pod-template-hash"  # a Deployment names the ReplicaSet of each revision NAME-HASH


class Workload(NamedTuple):
    """The controller of a pod and its replicas, in the pod's namespace."""

    kind: str
    name: str


def identify_workload(controller: str, name: str, labels: Mapping[str, str]) -> Workload:
    """Return the workload of a pod, given its controller. The ReplicaSets of one Deployment are one workload."""
    if controller == "ReplicaSet" and HASH_LABEL in labels and name.endswith(suffix := f"-{labels[HASH_LABEL]}"):
        return Workload("Deployment", name.removesuffix(suffix))
    return Workload(controller, name)


@dataclass(frozen=True, slots=True)
class Replica:
    """A pod of a workload, on any node."""

    uid: str
    name: str
    is_ready: bool = True
    is_terminating: bool = False
    creation_timestamp: str = ""  # RFC 3339 in UTC, which sorts as text


@dataclass(frozen=True, slots=True)
class ReplicaListing:
    """What the API server has said about the workload of one pod."""

    uid: str  # of that pod
    started_seconds: float = 0.0  # the Unix time before the first request
    replicas: tuple[Replica, ...] = ()  # including that pod
    desired: int = 0  # the controller's `spec.replicas`; 0 if it is unknown
    error: str = ""  # why the replicas are unknown
    duration_seconds: float = 0.0  # of all requests


def find_disruption(listing: ReplicaListing) -> str:
    """Return why the workload may not be able to do without the pod; "" if all its other replicas are up."""
    if listing.error:
        return f"the replicas of its workload cannot be listed: {listing.error}"
    for replica in listing.replicas:
        if replica.is_terminating:
            return f"the replica {replica.name} is terminating"
        if not replica.is_ready and replica.uid != listing.uid:
            return f"the replica {replica.name} is not ready"
    if all(replica.uid != listing.uid for replica in listing.replicas):
        return "the API server does not list the pod among the replicas of its workload"
    if len(listing.replicas) < listing.desired:
        return f"its workload has only {len(listing.replicas)} of {listing.desired} replicas"
    return ""


def find_turn(listing: ReplicaListing, turn_seconds: float, now_seconds: float) -> float:
    """Return the Unix time at which the pod's turn starts: the current one if it is less than half over, or else the next.

    The turns follow the clock and not a timer, so that no two agents share one, whenever their timers have started.

    The newest replica is first, so a replacement delays the pod by one turn at most. In any other order, it could advance
    the pod's turn to a time that has passed when the agent lists the replicas again, and the pod would lose a whole round.
    """
    replicas = sorted(listing.replicas, key=lambda replica: (replica.creation_timestamp, replica.uid), reverse=True)
    rank = [replica.uid for replica in replicas].index(listing.uid)
    round_seconds = turn_seconds * len(listing.replicas)
    start = (now_seconds - rank * turn_seconds) // round_seconds * round_seconds + rank * turn_seconds
    return start if now_seconds < start + turn_seconds / 2 else start + round_seconds
