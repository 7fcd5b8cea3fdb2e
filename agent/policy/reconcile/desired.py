"""Which of the pods that are here the sources still want: these keep their place, the others have to end."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from agent.model.pod import Pod
from agent.model.state import PodPhase, PodRecord, State
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.observation import DesiredPod

MISSING_SECONDS = 20.0
MISSING_ANSWERS = 3
_NO_PODS: Mapping[str, Pod] = {}


def ending(
    state: State,
    wanted: Sequence[DesiredPod],
    silent_sources: frozenset[str] = frozenset(),
    *,
    uids: Iterable[str] | None = None,
) -> frozenset[str]:
    """UIDs of the pods that no source wants any more, or not like this: they go once their containers have stopped.

    Grants without a record of their pod are among them as long as no source names the pod.
    uids: the records to look at, if `wanted` is that of a `Scope`.
    """
    by_uid = speakers(state, with_uids(state, wanted))
    known = (
        uid
        for uid in (state.pods if uids is None else uids)
        if state.pods[uid].source not in silent_sources and not goes_on(state.pods[uid], by_uid.get(uid))
    )
    return frozenset((*known, *(uid for uid in without_record(state) if uid not in by_uid)))


def without_record(state: State) -> list[str]:
    """UIDs that hold something and of which nothing else is known."""
    return list(dict.fromkeys(uid for held in state.grants.by_pod for uid in held if uid not in state.pods))


def with_uids(
    state: State,
    wanted: Sequence[DesiredPod],
    fresh_uids: Sequence[str] = (),
    waiting: Mapping[str, Pod] = _NO_PODS,
) -> list[DesiredPod]:
    """The wanted pods, each with a UID: its own, the one remembered for its manifest, or a fresh one ("": none is left).

    waiting: by "namespace/name", pods that were refused: they keep the UID of that refusal.
    """
    fresh = iter(fresh_uids)
    remembered = dict(waiting)
    result = []
    for each in wanted:
        if not each.pod.uid:
            key = each.pod.namespaced_name
            uid = state.manifest_uids.get(key) or _same_uid(remembered.pop(key, None), each.pod) or next(fresh, "")
            each = replace(each, pod=replace(each.pod, uid=uid))
        result.append(each)
    return result


def _same_uid(before: Pod | None, pod: Pod) -> str:
    if before is not None and before.as_asked == replace(pod, uid=before.uid).as_asked:
        return before.uid
    return ""


def speakers(state: State, wanted: Iterable[DesiredPod]) -> dict[str, DesiredPod]:
    """The wanted pod for each UID. Where two pods have one UID, or two files one name, a pod that is here keeps its place."""
    found: dict[str, DesiredPod] = {}
    for each in wanted:
        record = state.pods.get(each.pod.uid)
        before = found.get(each.pod.uid)
        if before is None or record is None or _is_of(record, each) or not _is_of(record, before):
            found[each.pod.uid] = each
    return found


def _is_of(record: PodRecord, wanted: DesiredPod) -> bool:
    return record.pod.namespaced_name == wanted.pod.namespaced_name and goes_on(record, wanted)


def goes_on(record: PodRecord, wanted: DesiredPod | None) -> bool:
    """Whether a pod that is here stays, with what its source wants now; None where it wants it no more."""
    if wanted is None or wanted.terminal:
        return False
    if admitted_by_kubelet(wanted.source):
        return True
    if is_host_workload(record.pod.uid):  # its slice may never be empty, so a successor would wait forever
        return record.pod.namespaced_name == wanted.pod.namespaced_name
    if record.phase is PodPhase.TERMINATING:
        return False
    return record.fingerprint in ("", wanted.fingerprint)  # "": imported, or written before fingerprints were kept


class MissingPods:
    """Pods of a kubelet that its list leaves out, on a node where pinfold sees no containers (`enforcement.backend: none`).

    A kubelet that has just started lists no pods for a moment, or only static ones. So a pod counts as alive until
    MISSING_ANSWERS answers in a row have left it out, over MISSING_SECONDS at least, unless its last status said that its
    containers had ended, or its successor is here.
    """

    def __init__(self) -> None:
        self._missing: Mapping[str, _Missing] = {}
        self._ended: frozenset[str] = frozenset()

    def alive(
        self, state: State, wanted: Iterable[DesiredPod], ending: Iterable[str], heard: Mapping[str, float], now: float
    ) -> frozenset[str]:
        """UIDs of the missing pods that may still run. now: any clock that never goes back.

        ending: as the function `ending` has them, without those of which a source has said that they are gone.
        heard: by source, the time of its last answer.
        """
        listed = {each.pod.uid: each for each in wanted if admitted_by_kubelet(each.source)}
        ended = (uid for uid, each in listed.items() if each.terminal or (each.pod.terminating and not each.running))
        self._ended = frozenset((*ended, *(uid for uid in self._ended if uid in state.pods and uid not in listed)))
        names = {each.pod.namespaced_name for each in listed.values()}
        self._missing = {
            uid: self._missing.get(uid, _Missing(now)).after(heard.get(record.source, now))
            for uid in ending
            if (record := state.pods.get(uid)) is not None and admitted_by_kubelet(record.source)
            if uid not in listed and uid not in self._ended and record.pod.namespaced_name not in names
        }
        return frozenset(uid for uid, missing in self._missing.items() if not missing.is_proof(now))


@dataclass(frozen=True, slots=True)
class _Missing:
    since: float
    answers: int = 0
    heard: float | None = None  # time of the last answer that left the pod out

    def after(self, heard: float) -> _Missing:
        return self if heard == self.heard else _Missing(self.since, self.answers + 1, heard)

    def is_proof(self, now: float) -> bool:
        return self.answers >= MISSING_ANSWERS and now >= self.since + MISSING_SECONDS
