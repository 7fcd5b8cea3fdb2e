"""Decides whether a kubelet's pod list is complete enough to prove that a pod is gone.

After a reboot, no containers are running, and the kubelet's pod list starts empty. Static pods appear first. The other
pods appear only once the API server responds, which can take minutes. The kubelet adds them one by one, oldest first
(kubelet.go, HandlePodAdditions). The kubelet's own resource managers also keep stale entries until all pod sources are
ready (cpu_manager.go, removeStaleState).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import inf

from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.source_kinds import admitted_by_kubelet, source_traits
from pinfold.reconcile.beside_kubelet import is_static_pod
from pinfold.reconcile.wanted_pods import without_record

SETTLE_SECONDS = 5.0  # a list that has not grown for this long is considered complete


@dataclass(frozen=True, slots=True)
class UnconfirmedPods:
    """The saved pods that no pod source has reported since the agent started or their source became unreachable."""

    uids: frozenset[str] = frozenset()  # these keep their allocations although they may be missing from the list
    listed: frozenset[str] = frozenset()  # the pod UIDs in the most recent pod list
    grew_at: float = inf  # when a pod was last added to the pod list

    @classmethod
    def from_initial_state(cls, state: State) -> UnconfirmedPods:
        """Return the unconfirmed pods at agent startup, when no source has reported any saved kubelet-managed pod yet."""
        of_kubelet = (uid for uid, each in state.pods.items() if admitted_by_kubelet(each.source))
        return cls(frozenset((*without_record(state), *of_kubelet)))

    def apply_pod_list(
        self,
        state: State,
        desired_pods: Sequence[DesiredPod],
        unreachable_sources: frozenset[str],
        last_response_times: Mapping[str, float],
        now: float,
    ) -> UnconfirmedPods:
        """Process the latest pod lists, and return the pods whose existence is still unconfirmed.

        desired_pods: the pods that the sources list, excluding pods from manifests.
        last_response_times: the time of each configured source's last response, on the same clock as `now`.
        """
        uids = self.uids
        if unreachable_sources:
            uids |= {uid for uid, record in state.pods.items() if record.source in unreachable_sources}
        if not uids or not last_response_times:
            return UnconfirmedPods()
        pods = [each for each in desired_pods if each.source not in unreachable_sources]
        listed = frozenset(each.pod.uid for each in pods)
        grew_at = self.grew_at if listed <= self.listed else now
        watches = {name for name in last_response_times if source_traits(name).is_watch}
        settled = any(at - grew_at >= SETTLE_SECONDS for name, at in last_response_times.items() if name not in watches)
        from_api = any(name not in unreachable_sources for name in watches)
        of_kubelet = [each.pod for each in pods if not source_traits(each.source).is_watch]

        def is_pod_deleted(uid: str) -> bool:
            record = state.pods.get(uid)
            pod = record.pod if record is not None else Pod(uid, uid)
            if record is not None and record.phase is PodPhase.TERMINATING:
                return True
            if from_api and (not is_static_pod(pod) or len(last_response_times) == 1):
                return True
            return _is_deletion_confirmed_by_list(of_kubelet, pod, state, list_is_stable=settled)

        missing = uids & {*state.pods, *state.grants.holders} - listed
        return UnconfirmedPods(frozenset(uid for uid in missing if not is_pod_deleted(uid)), listed, grew_at)


def _is_deletion_confirmed_by_list(listed_pods: Sequence[Pod], pod: Pod, state: State, *, list_is_stable: bool) -> bool:
    """Return whether the kubelet's pod list is complete enough to prove that `pod` no longer exists."""
    from_api = [each for each in listed_pods if not is_static_pod(each)]
    if is_static_pod(pod):  # the kubelet reads static pods before it contacts the API server
        replaced = any(each.namespaced_name == pod.namespaced_name for each in listed_pods)
        return bool(from_api) or replaced or (list_is_stable and bool(listed_pods))
    created = pod.creation_timestamp
    return any(
        list_is_stable
        or each.creation_timestamp > created
        or (each.creation_timestamp == created and each.uid not in state.pods)
        for each in from_api
    )
