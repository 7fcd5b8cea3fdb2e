"""One reconciliation: from what the sources want and what runs to the next state of the whole node.

`decide` returns the next state with what happened, for logs, events and metrics. `settle` and `start_container` enter
what the kernel and a runtime have done.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from agent.model.state import PodPhase, State
from agent.policy.admission.node_fit import NodeCapacity, PodAmounts
from agent.policy.grants import container_started, init_containers_ended
from agent.policy.managers import Managers
from agent.policy.reconcile import resize_events
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.desired import with_uids
from agent.policy.reconcile.devices import misaligned
from agent.policy.reconcile.observation import Decision, DecisionKind, Observation, Plan, Refused, Scope
from agent.policy.reconcile.steps import Reconciliation, admit_new, follow_known, place, release_unknown, try_resizes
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
) -> Plan:
    """The next state. Unchanged input gives an unchanged state (same generation) and no decisions.

    refused: what was refused last time; tried again where something became free, or with `retry`.
    retry: something may have changed that the state does not show by itself (the configuration, the machine).
    amounts: kept from one call to the next, so that only new pods are added up.
    """
    scope = seen.scope
    if scope is None or not scope.is_for(managers, state, seen.wanted):
        scope = Scope.whole(managers, state, seen.wanted)
    run = Reconciliation(managers, node, state, seen, state, amounts or PodAmounts(), uids=scope.uids)
    waiting = {key: each.pod for key, each in refused.items() if each.pod.uid not in state.pods}
    known = with_uids(state, scope.wanted)  # those who are yet to come need none here
    follow_known(run, known)
    release_unknown(run, known)
    # a pod that has just ended gives its name a new uid
    wanted = with_uids(run.state, scope.wanted, seen.fresh_uids, waiting)
    try_resizes(run, retry=retry)
    free = retry or run.released or run.resized
    place(run, retry=free)
    admit_new(run, wanted, refused, retry=free)
    after = replace(run.state, generation=state.generation + 1) if run.state != state else state
    return Plan(after, run.refused, tuple(run.decisions), misaligned(managers, after, seen.devices))


def start_container(state: State, uid: str, container: str, managers: Managers | None = None) -> State:
    """The state once this container starts: earlier init containers have ended, the pod runs.

    managers: None for a start as a kubelet's recorded decisions have it.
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
    """The state once the kernel was told: resizes that are in force end, those that cannot be put in force say why."""
    if not (resizing := in_progress(state)):
        return Plan(state)
    pods = dict(state.pods)
    decisions = []
    for uid in sorted(resizing):
        if admitted_by_kubelet(pods[uid].source):
            continue  # the pod's status says when its sizes are in force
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
