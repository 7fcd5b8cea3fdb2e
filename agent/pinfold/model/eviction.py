"""The record of a pod that the agent evicts for a pod of another queue (`queues.reclaim`)."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum

from pinfold.model.state import State

DEFAULT_GRACE_SECONDS = 30  # Kubernetes' default for terminationGracePeriodSeconds
UNITS_PREFIX = "; it also stops "  # in `Eviction.message`, before the names of the other units
# why a saved unit, or one that stops with it, is not started
CANCEL_REASON = "a unit is disabled, masked or removed, or conflicts with a running one"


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

    def add_to(self, message: str) -> str:
        """Return the message of an eviction with the names of the other units."""
        return f"{message}{UNITS_PREFIX}{', '.join(self.units)}" if self.units else message

    def describe(self) -> list[str]:
        """Return the sentences that tell the owner of a preemptible pin what its eviction would do."""
        if self.obstacle:
            return [f"it cannot be evicted: {self.obstacle}"]
        lines = [f"an eviction also stops {', '.join(self.units)}, until the workload returns"] if self.units else []
        if self.pins:
            names = ", ".join(sorted(self.pins))
            lines.append(f"it is not evicted for a pin that depends on it, or if one is not preemptible: {names}")
        return lines


@dataclass(frozen=True, slots=True)
class SavedUnit:
    """A systemd unit that was active when a victim was stopped, and that is started when the victim returns."""

    name: str
    was_enabled: bool = False
    is_cancelled: bool = False  # as last seen, CANCEL_REASON applies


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
    units: tuple[SavedUnit, ...] = ()  # all units to start then; if empty, only `service`
    idle_units: tuple[str, ...] = ()  # the inactive units that these want, which stay inactive
    clients: tuple[SavedUnit, ...] = ()  # the running services that want them; started only if they have failed
    phase: EvictionPhase = EvictionPhase.STOPPING

    @property
    def saved_units(self) -> tuple[SavedUnit, ...]:
        """The units that must still be started."""
        if self.phase is EvictionPhase.FINISHED:
            return ()
        return self.units or ((SavedUnit(self.service),) if self.service else ())

    def with_units(self, units: Iterable[SavedUnit], idle_units: Iterable[str] = ()) -> Eviction:
        """Return a copy with more units to start. What is known about a unit is kept."""
        saved = {unit.name: unit for unit in self.saved_units}
        for unit in units:
            saved.setdefault(unit.name, unit)
        return replace(self, units=tuple(saved.values()), idle_units=tuple(sorted({*self.idle_units, *idle_units})))

    def is_in_progress(self, state: State) -> bool:
        """Return whether the victim still has the allocation that it must give up."""
        record = state.pods.get(self.uid) if self.phase is EvictionPhase.STOPPING else None
        return record is not None and record.admitted_seconds == self.admitted_seconds

    def __str__(self) -> str:
        return (
            f"{self.pod} of queue {self.queue} was evicted for {self.reclaimer} of queue {self.reclaimer_queue}: "
            f"{self.message}"
        )
