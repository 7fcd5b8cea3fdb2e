"""One reconciliation: computes the node's next state from the desired pods and the running containers.

`decide` returns the next state and the decisions made, for logs, Events and metrics. `settle` and `start_container`
record the results of cgroup writes and container starts.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache

from agent.model.state import PodPhase, PodRecord, ResizeState, State
from agent.policy.grants import container_started, init_containers_ended
from agent.policy.managers import Managers
from agent.policy.marks import awaits_replacement
from agent.policy.node_fit import NodeCapacity, PodAmounts
from agent.policy.reconcile import resize_events
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.desired import with_uids
from agent.policy.reconcile.devices import misaligned
from agent.policy.reconcile.observation import (
    WAITING,
    Decision,
    DecisionKind,
    Observation,
    Plan,
    ReconciliationScope,
    Refused,
)
from agent.policy.reconcile.pin_changes import change_pins
from agent.policy.reconcile.reclaim import finish_reclaim
from agent.policy.reconcile.steps import (
    Reconciliation,
    admit_new,
    follow_known,
    place,
    place_after_allocations,
    release_unknown,
    replace_lost,
    try_resizes,
    update_marks,
)
from agent.policy.repair.plan import DEFAULT_TOLERANCE_BYTES
from agent.policy.repair.replacement import fewest_to_release
from agent.policy.resize.state import Actuation, in_progress, settled


def decide(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    refused: Mapping[str, Refused],
    *,
    retry: bool = False,
    amounts: PodAmounts | None = None,
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES,
) -> Plan:
    """Compute the node's next state. If nothing needs to change, the plan has the same state and no decisions.

    refused: the previously rejected pods. They are retried if resources were released, or if `retry` is true.
    retry: whether something outside the state, such as the configuration or the machine, may have changed.
    amounts: a cache of the pods' requests. Pass the same cache to every call, so that only new pods are computed.
    tolerance_bytes: by how much a NUMA node's allocations may exceed its memory (`state.memoryTolerance`).
    """
    requests = amounts or PodAmounts()
    if not (candidates := (*seen.abandoned, *seen.deleted)):
        return _decide(managers, node, state, seen, refused, requests, tolerance_bytes, retry=retry)

    @cache
    def plan_without(*uids: str) -> Plan:
        wanted = [each for each in seen.wanted if each.pod.uid not in uids]
        alive = frozenset(each for each in seen.alive if each[0] not in uids or each[0] not in seen.deleted)
        rest = replace(seen, wanted=wanted, alive=alive) if uids else seen
        return _decide(managers, node, state, rest, refused, requests, tolerance_bytes, retry=retry or bool(uids))

    def count_waiting_pods(released: Sequence[str]) -> int:
        plan = plan_without(*released)
        # The predecessor for which a pod waits may be one of the candidates.
        rejected = (each.pod.uid for each in plan.refused.values() if each.claims_room or each.reason == WAITING)
        short = (uid for uid, record in plan.state.pods.items() if _lacks_room(record))
        waiting = [uid for uid in (*rejected, *short) if uid not in candidates]
        # A pin that has lost both its unit and its CPUs would keep the node from becoming ready.
        return len(waiting) + sum(
            awaits_replacement(plan.state.pods[uid]) for uid in seen.abandoned if uid in plan.state.pods
        )

    if not count_waiting_pods(()):
        return plan_without()
    # A released pin still has its manifest, so the next reconciliation admits or rejects it like a new pod.
    return plan_without(*fewest_to_release(candidates, count_waiting_pods))


def _lacks_room(record: PodRecord) -> bool:
    return awaits_replacement(record) or record.unplaced is not None or record.resize.state is ResizeState.DEFERRED


def _decide(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    rejected: Mapping[str, Refused],
    amounts: PodAmounts,
    tolerance_bytes: int,
    *,
    retry: bool,
) -> Plan:
    scope = seen.scope
    if scope is None or not scope.is_valid_for_inputs(managers, state, seen.wanted):
        scope = ReconciliationScope.for_all_pods(managers, state, seen.wanted)
    run = Reconciliation(
        managers, node, state, seen, state, amounts, uids=scope.uids, rejected=rejected, tolerance_bytes=tolerance_bytes
    )
    waiting = {key: each.pod for key, each in rejected.items() if each.pod.uid not in state.pods}
    known = with_uids(state, scope.wanted)  # new pods do not need a UID yet
    follow_known(run, known)
    release_unknown(run, known)
    # a pod that replaces a just-terminated one of the same name gets a new UID
    wanted = finish_reclaim(run, with_uids(run.state, scope.wanted, seen.fresh_uids, waiting))
    replace_lost(run, retry=retry or run.released or run.resized)
    grants = run.state.grants
    change_pins(run)
    try_resizes(run, retry=retry)
    while run.state.grants != grants:  # a resize and a pod that moves can each make room for the other
        grants = run.state.grants
        replace_lost(run, retry=True)
        if run.state.grants != grants:
            try_resizes(run, retry=retry)
    free = retry or run.released or run.resized
    place(run, retry=free)
    admit_new(run, wanted, rejected, retry=free)
    while run.state.grants != grants and managers.topology.name.is_strict:
        grants = run.state.grants
        place_after_allocations(run)
    update_marks(run)
    after = replace(run.state, generation=state.generation + 1) if run.state != state else state
    return Plan(after, run.refused, tuple(run.decisions), misaligned(managers, after, seen.devices))


def start_container(state: State, uid: str, container: str, managers: Managers | None = None) -> State:
    """Return the state after a container starts: mark the pod as running, and release finished init containers' resources.

    managers: the node's resource managers. Pass None when replaying a kubelet's recorded decisions, to release init
        container resources as the kubelet does.
    """
    record = state.pods[uid]
    if managers is None:
        grants = container_started(state.grants, record.pod, container)
    else:
        grants = init_containers_ended(managers, state.grants, record.pod, container)
    phase = PodPhase.RUNNING if record.phase is PodPhase.ADMITTED else record.phase
    if grants == state.grants and phase is record.phase:
        return state
    pods = {**state.pods, uid: replace(record, phase=phase)}
    return replace(state, grants=grants, pods=pods, generation=state.generation + 1)


def settle(state: State, done: Actuation) -> Plan:
    """Update the state after the cgroup writes: complete the applied resizes, and record errors for the failed ones."""
    if not (resizing := in_progress(state)):
        return Plan(state)
    pods = dict(state.pods)
    decisions = []
    for uid in sorted(resizing):
        if admitted_by_kubelet(pods[uid].source):
            continue  # the pod's status reports when its resize is complete
        before, after = pods[uid].resize, settled(pods[uid], done)
        pods[uid] = after
        if after.resize.actual is None:
            text = resize_events.completed(after.pod, before.generation)
            decisions.append(Decision(DecisionKind.RESIZE_COMPLETED, after.pod, message=text))
        elif after.resize.error != before.error:
            text = resize_events.failed(after.pod, before.generation, after.resize.error)
            decisions.append(Decision(DecisionKind.RESIZE_ERROR, after.pod, message=text))
    if pods == state.pods:
        return Plan(state)
    return Plan(replace(state, pods=pods, generation=state.generation + 1), decisions=tuple(decisions))
