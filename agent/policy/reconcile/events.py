"""Kubernetes Events about pods beside a kubelet: they run with less than they requested or held, or have all of it again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from agent.model.derived import changed_keys
from agent.model.pod import Pod
from agent.model.state import PodPhase, PodProblem, PodRecord, State
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.devices import DEVICES_ELSEWHERE, is_awaiting


@dataclass(frozen=True, slots=True)
class PodEvent:
    """One Event about a pod."""

    pod: Pod
    reason: str  # in CamelCase, as Events have it
    message: str
    warning: bool


@dataclass(frozen=True, slots=True)
class _Told:
    """The reasons that were told of one pod, by kind of mark, since it has had such a mark."""

    unplaced: frozenset[str] = frozenset()
    degraded: frozenset[str] = frozenset()

    def and_now(self, unplaced: PodProblem | None, degraded: PodProblem | None) -> _Told:
        return _Told(
            self.unplaced | {unplaced.reason} if unplaced else frozenset(),
            self.degraded | {degraded.reason} if degraded else frozenset(),
        )


_NOTHING = _Told()


class PodEvents:
    """Which Events are due, from one state to the next: each reason once until the pod has everything again or is gone.

    Reasons take turns while other pods come and go.

    state: the agent's first; the previous process has reported what it says.
    repeat_unplaced: report its unplaced pods again, because that process may have had Events disabled or lost them.
    """

    def __init__(self, state: State, *, repeat_unplaced: bool = False) -> None:
        self._told: dict[str, _Told] = {}
        self._pods: Mapping[str, PodRecord] = {}
        self._created: frozenset[str] = frozenset()
        self._repeat: list[str] = []
        self.update(state)
        self._repeat = [uid for uid, told in self._told.items() if told.unplaced and repeat_unplaced]

    def update(self, state: State, created: frozenset[str] = frozenset()) -> list[PodEvent]:
        """Return the Events that are due; none about pods that the API server does not have.

        created: UIDs of pods for which the runtime has begun to create a container.
        """
        due = dict.fromkeys((*changed_keys(self._pods, state.pods), *(created - self._created), *self._repeat))
        repeat, self._repeat, self._pods, self._created = self._repeat, [], state.pods, created
        events: list[PodEvent] = []
        for uid in due:
            told, record = self._told.pop(uid, _NOTHING), state.pods.get(uid)
            if record is not None and admitted_by_kubelet(record.source):
                unplaced = _unplaced(record, accepted=uid in created or bool(told.unplaced))
                if unplaced is not None and uid in repeat:
                    told = _Told(degraded=told.degraded)
                events += _of_pod(told, record, unplaced)
                self._told[uid] = told.and_now(unplaced, record.degraded)
        return events


def _of_pod(told: _Told, record: PodRecord, unplaced: PodProblem | None) -> Iterator[PodEvent]:
    pod, degraded = record.pod, record.degraded
    yield from _change(pod, told.unplaced, unplaced, "Unplaced", "Placed", "has what it asked for now")
    reason = degraded.reason if degraded else ""
    yield from _change(pod, told.degraded, degraded, reason, "Restored", "has all of its CPUs and memory again")


def _unplaced(record: PodRecord, *, accepted: bool) -> PodProblem | None:
    """A short wait for devices is no Event, nor is a pod that the kubelet may still reject."""
    uncertain = record.phase is PodPhase.ADMITTED and not accepted
    return None if uncertain or is_awaiting(record.unplaced) else record.unplaced


def _change(
    pod: Pod, told: frozenset[str], now: PodProblem | None, bad: str, good: str, text: str
) -> Iterator[PodEvent]:
    if now is not None and now.reason not in told:
        yield PodEvent(pod, bad, now.message, True)
    elif now is None and told:
        yield PodEvent(pod, good, text, False)


def device_events(
    before: Mapping[str, PodProblem], after: Mapping[str, PodProblem], state: State
) -> Iterator[PodEvent]:
    """Pods whose devices are found to be on other NUMA nodes than their CPUs, or no longer are. before, after: UID -> why."""
    for uid, record in state.pods.items():
        if admitted_by_kubelet(record.source):
            text = "its devices are on the NUMA nodes of its CPUs"
            told = frozenset({before[uid].reason}) if uid in before else frozenset()
            yield from _change(record.pod, told, after.get(uid), DEVICES_ELSEWHERE, "DevicesNear", text)
