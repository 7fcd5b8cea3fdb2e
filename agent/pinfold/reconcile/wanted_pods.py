"""Decides which admitted pods are still desired by their sources, and which must terminate."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.fingerprints import changes_in_place
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.state import same_sizes

MISSING_SECONDS = 20.0
MISSING_ANSWERS = 3
_NO_PODS: Mapping[str, Pod] = frozendict()


def ending(
    state: State,
    wanted: Sequence[DesiredPod],
    silent_sources: frozenset[str] = frozenset(),
    *,
    uids: Iterable[str] | None = None,
) -> frozenset[str]:
    """Return the UIDs of deleted or replaced pods, whose allocations are released once their containers stop.

    The result also includes pods that have an allocation but no record, unless a pod source reports them.

    uids: the UIDs of the pods to check; by default all admitted pods. Set this if `wanted` is only a subset of the pods.
    """
    by_uid = speakers(state, with_uids(state, wanted))
    known = (
        uid
        for uid in (state.pods if uids is None else uids)
        if state.pods[uid].source not in silent_sources and not goes_on(state.pods[uid], by_uid.get(uid))
    )
    return frozenset((*known, *(uid for uid in without_record(state) if uid not in by_uid)))


def without_record(state: State) -> list[str]:
    """Return the UIDs that have an allocation but no pod record."""
    return list(dict.fromkeys(uid for held in state.grants.allocation_maps for uid in held if uid not in state.pods))


def with_uids(
    state: State,
    wanted: Sequence[DesiredPod],
    fresh_uids: Sequence[str] = (),
    waiting: Mapping[str, Pod] = _NO_PODS,
) -> list[DesiredPod]:
    """Return the desired pods with a UID filled in for each.

    A pod keeps its own UID if it has one. Otherwise it gets the UID that was saved for its manifest or, failing that,
    the next UID in `fresh_uids`. If `fresh_uids` is exhausted, the UID stays empty.

    waiting: the previously rejected pods, by "namespace/name". Each keeps the UID under which it was rejected.
    """
    fresh = iter(fresh_uids)
    remembered = dict(waiting)
    result = []
    for each in wanted:
        if not each.pod.uid:
            key = each.pod.namespaced_name
            uid = state.manifest_uids.get(key)
            if not uid and (same := _continue_waiting(remembered.pop(key, None), each.pod)) is not None:
                each = replace(each, pod=same)
            elif uid := uid or next(fresh, ""):
                each = replace(each, pod=replace(each.pod, uid=uid))
        result.append(each)
    return result


def _continue_waiting(previous: Pod | None, pod: Pod) -> Pod | None:
    """Return the pod with the UID under which it was rejected; None if it was not, or asks for something else now."""
    if previous is None or not previous.uid:
        return None
    pod = replace(pod, uid=previous.uid)
    if pod == previous:
        return previous  # results for a waiting pod are cached by its identity
    return pod if pod.as_asked == previous.as_asked else None


def speakers(state: State, wanted: Iterable[DesiredPod]) -> dict[str, DesiredPod]:
    """Index the desired pods by UID. If several share a UID, the one that matches the admitted pod is used."""
    found: dict[str, DesiredPod] = {}
    for each in wanted:
        record = state.pods.get(each.pod.uid)
        before = found.get(each.pod.uid)
        if (
            before is None
            or record is None
            or _is_same_pod_as_record(record, each)
            or not _is_same_pod_as_record(record, before)
        ):
            found[each.pod.uid] = each
    return found


def _is_same_pod_as_record(record: PodRecord, desired: DesiredPod) -> bool:
    return record.pod.namespaced_name == desired.pod.namespaced_name and goes_on(record, desired)


def goes_on(record: PodRecord, wanted: DesiredPod | None) -> bool:
    """Return whether an admitted pod continues to run, rather than being deleted or replaced.

    wanted: the pod as its source lists it now; None if it is no longer listed.
    """
    if wanted is None or wanted.terminal:
        return False
    if admitted_by_kubelet(wanted.source):
        return True
    # a host service's slice may never become empty, so a replacement pod would wait forever
    if is_host_workload(record.pod.uid):
        return record.pod.namespaced_name == wanted.pod.namespaced_name
    if not record.fingerprint:  # the pod was imported, or saved by a version without fingerprints
        return record.phase is not PodPhase.TERMINATING
    # A restored manifest cancels the termination. One with other sizes does not, because a resize to them may be infeasible.
    if record.phase is PodPhase.TERMINATING and not any(
        same_sizes(pod, wanted.pod) for pod in (record.pod, record.resize.desired or record.pod)
    ):
        return False
    return changes_in_place(record, wanted)


class MissingPods:
    """Tracks the pods that are missing from the kubelet's pod list, to decide when they can be considered gone.

    This is needed only with `enforcement.backend: none`, where pinfold cannot check cgroups for running containers.

    Just after startup, a kubelet lists no pods, or only static ones. A missing pod therefore counts as alive for a
    grace period of MISSING_ANSWERS consecutive responses and at least MISSING_SECONDS. There is no grace period if
    the pod's containers had already terminated, or if a replacement pod is listed.
    """

    def __init__(self) -> None:
        self._missing: Mapping[str, _MissingPodRecord] = {}
        self._ended: frozenset[str] = frozenset()

    def alive(
        self, state: State, wanted: Iterable[DesiredPod], ending: Iterable[str], heard: Mapping[str, float], now: float
    ) -> frozenset[str]:
        """Return the UIDs of pods that are missing from the kubelet's list but may still be running.

        ending: the UIDs of pods that appear to be deleted or replaced, excluding deletions that a source has reported.
        heard: the time of each pod source's last response.
        now: the current time on a monotonic clock.
        """
        listed = {each.pod.uid: each for each in wanted if admitted_by_kubelet(each.source)}
        ended = (uid for uid, each in listed.items() if each.terminal or (each.pod.terminating and not each.running))
        self._ended = frozenset((*ended, *(uid for uid in self._ended if uid in state.pods and uid not in listed)))
        names = {each.pod.namespaced_name for each in listed.values()}
        self._missing = {
            uid: self._missing.get(uid, _MissingPodRecord(now)).count_response_without_pod(
                heard.get(record.source, now)
            )
            for uid in ending
            if (record := state.pods.get(uid)) is not None and admitted_by_kubelet(record.source)
            if uid not in listed and uid not in self._ended and record.pod.namespaced_name not in names
        }
        return frozenset(uid for uid, missing in self._missing.items() if not missing.is_grace_period_over(now))


@dataclass(frozen=True, slots=True)
class _MissingPodRecord:
    since: float
    responses: int = 0
    heard: float | None = None  # the time of the last response without the pod

    def count_response_without_pod(self, response_time: float) -> _MissingPodRecord:
        return self if response_time == self.heard else _MissingPodRecord(self.since, self.responses + 1, response_time)

    def is_grace_period_over(self, now: float) -> bool:
        return self.responses >= MISSING_ANSWERS and now >= self.since + MISSING_SECONDS
