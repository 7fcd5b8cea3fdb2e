"""The record of a pod that the agent evicts for a pod of another queue (`queues.reclaim`)."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from agent.model.state import State

DEFAULT_GRACE_SECONDS = 30  # Kubernetes' default for terminationGracePeriodSeconds


class EvictionPhase(StrEnum):
    """How far an eviction has come."""

    STOPPING = "stopping"  # the victim still has its allocation
    WAITING = "waiting"  # the victim waits for admission, or its service is not started yet
    FINISHED = "finished"  # the victim was admitted again, or deleted


@dataclass(frozen=True, slots=True)
class StopEffect:
    """What else stops when a pinned workload is evicted, because systemd propagates the stop of its units."""

    units: tuple[str, ...] = ()  # the other active units that stop with it, or that trigger it
    pins: frozenset[str] = frozenset()  # "namespace/name" of the other pins, admitted or waiting, that the stop reaches
    obstacle: str = ""  # why it cannot be stopped at all, such as a unit that refuses a stop; "" if it can


@dataclass(frozen=True, slots=True, kw_only=True)
class Eviction:
    """One victim of a reclaim. Pods are named "namespace/name", and times are Unix seconds."""

    pod: str
    queue: str
    # uid, admitted_seconds: the admission that is ended. A victim can be admitted again with the same UID.
    uid: str
    admitted_seconds: float
    reclaimer: str
    reclaimer_queue: str
    rule: str  # the reclaim strategy that allowed the eviction, such as MaintainFairShare
    message: str  # that rule, with the amounts that it compared
    decided_seconds: float
    inputs: str  # a hash of the manifests and queues at that time
    grace_seconds: int = DEFAULT_GRACE_SECONDS
    signalled_seconds: float = 0.0  # when the victim was told to stop; 0 if it has not been yet
    service: str = ""  # the systemd service to start when the victim is admitted again
    phase: EvictionPhase = EvictionPhase.STOPPING

    def is_in_progress(self, state: State) -> bool:
        """Return whether the victim still has the allocation that it must give up."""
        record = state.pods.get(self.uid) if self.phase is EvictionPhase.STOPPING else None
        return record is not None and record.admitted_seconds == self.admitted_seconds

    def __str__(self) -> str:
        return (
            f"{self.pod} of queue {self.queue} was evicted for {self.reclaimer} of queue {self.reclaimer_queue}: "
            f"{self.message}"
        )
