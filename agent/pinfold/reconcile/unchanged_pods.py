"""Finds the pods that a reconciliation can skip.

A pod is steady, and can be skipped, if its record matches its source and nothing is pending for it.
Skipping is only an optimization: `decide` returns the same plan with and without a `ReconciliationScope`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from pinfold.model.derived import IncrementalCache
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import has_standalone_surplus
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.reconcile.handlers import HandlerError
from pinfold.reconcile.observation import Observation, ReconciliationScope
from pinfold.reconcile.pin_changes import PINS
from pinfold.reconcile.steps.known_pods import follow_known
from pinfold.reconcile.steps.reconciliation import Reconciliation
from pinfold.reconcile.wanted_pods import goes_on, with_uids

_ANY_NODE = NodeCapacity({}, {})  # a placeholder: `follow_known` admits no pods, so node capacity is unused


class UnchangedPodTracker:
    """Tracks the pods that a reconciliation can skip. A pod is rechecked only if its record, allocation or spec changes."""

    def __init__(self) -> None:
        self._names: IncrementalCache[str, str] = IncrementalCache()  # UID -> "namespace/name" of a steady pod, else ""

    def select_pods_to_reconcile(
        self, managers: Managers, state: State, desired_pods: Sequence[DesiredPod]
    ) -> ReconciliationScope:
        """Return the pods that the next reconciliation must process: those that have changed or have pending work."""
        listed = {each.pod.uid or _manifest_uid_or_name(state.manifest_uids, each): each for each in desired_pods}

        def pod_name_if_unchanged(uid: str) -> str:
            record, each = state.pods[uid], listed.get(uid)
            steady = each is not None and _can_skip_pod(managers, state, record, each)
            return record.pod.namespaced_name if steady else ""

        names = self._names.update(
            pod_name_if_unchanged, state.pods, listed, *state.grants.allocation_maps, context=managers
        )
        uids = [uid for uid, name in names.items() if not name]
        rest = [each for uid, each in listed.items() if not names.get(uid)]
        taken = set(names.values())
        taken.discard("")
        others = (*(each.pod for each in rest), *(state.pods[uid].pod for uid in uids))
        if (
            len(listed) < len(desired_pods)
            or len(taken) + len(uids) < len(names)
            or any(pod.namespaced_name in taken for pod in others)
        ):
            return ReconciliationScope.for_all_pods(
                managers, state, desired_pods
            )  # pods that share a UID or a name affect each other
        return ReconciliationScope(managers, state, desired_pods, rest, uids)


def _manifest_uid_or_name(manifest_uids: Mapping[str, str], desired: DesiredPod) -> str:
    """Return the generated UID of a manifest pod, falling back to "namespace/name" before the pod is admitted."""
    name = desired.pod.namespaced_name
    return manifest_uids.get(name) or name


def _can_skip_pod(managers: Managers, state: State, record: PodRecord, desired: DesiredPod) -> bool:
    waits = record.unplaced or record.degraded or record.resize.desired or record.phase is PodPhase.TERMINATING
    same = (record.source, record.pod.namespaced_name) == (desired.source, desired.pod.namespaced_name)
    if waits or not same or not goes_on(record, desired):
        return False
    if has_standalone_surplus(managers, state.grants, record):
        return False  # its release depends on which containers run
    alone = replace(state, pods={record.pod.uid: record})
    trial = Reconciliation(managers, _ANY_NODE, alone, Observation(), alone, PodAmounts(), handlers=PINS)
    try:
        follow_known(trial, with_uids(state, [desired]))
    except HandlerError:
        return False  # the reconciliation contains and reports the error
    return trial.state is alone and not trial.postponed
