"""One reconciliation: computes the node's next state from the desired pods and the running containers.

`decide` returns the next state and the decisions made, for logs, Events and metrics. `settle` and `start_container`
record the results of cgroup writes and container starts.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import replace
from functools import cache, partial
from operator import methodcaller

from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.checkpoints.repair.replacement import fewest_to_release
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import FirstGrant, PodPhase, PodRecord, Resize, ResizeState, State
from pinfold.policies.grants import container_started, init_containers_ended
from pinfold.policies.managers import Managers
from pinfold.policies.marks import awaits_replacement
from pinfold.policies.memorymanager.overflow import list_unpinned
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.state import Actuation, in_progress, settled
from pinfold.reconcile import resize_events
from pinfold.reconcile.devices.assigned import AlignmentCache, misaligned
from pinfold.reconcile.handler_errors import SuspendedHandler, contain_errors
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import (
    WAITING,
    Decision,
    DecisionKind,
    Observation,
    Plan,
    ReconciliationScope,
    RejectedPod,
)
from pinfold.reconcile.pin_changes import with_pins
from pinfold.reconcile.steps import admissions, known_pods, lost_allocations, reconciliation, resizes
from pinfold.reconcile.steps.container_starts import record_starts
from pinfold.reconcile.steps.reconciliation import Handlers, Reconciliation
from pinfold.reconcile.wanted_pods import with_uids

_MAX_NAME_PREFIX = 236  # with its suffix, the name of a deleted pod has at most Kubernetes' 253 characters


def decide(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    refused: Mapping[str, RejectedPod],
    *,
    retry: bool = False,
    amounts: PodAmounts | None = None,
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES,
    handlers: Handlers = (),
    alignments: AlignmentCache | None = None,
) -> Plan:
    """Compute the node's next state. If nothing needs to change, the plan has the same state and no decisions.

    refused: the previously rejected pods. They are retried if resources were released, or if `retry` is true.
    retry: whether something outside the state, such as the configuration or the machine, may have changed.
    amounts: a cache of the pods' requests. Pass the same cache to every call, so that only new pods are computed.
    tolerance_bytes: by how much a NUMA node's allocations may exceed its memory (`state.memoryTolerance`).
    handlers: those of the optional features. If one fails, its pods wait, and the plan has the error.
    alignments: a cache for `Plan.misaligned`, to pass like `amounts`.
    """
    requests = amounts or PodAmounts()

    def plan_without(handlers: Handlers, *released: str) -> Plan:
        inputs = _without_pods(seen, released) if released else seen
        run = Reconciliation(managers, node, state, inputs, state, requests, tolerance_bytes=tolerance_bytes)
        run.handlers = [copy(handler) for handler in handlers]
        run.rejected = refused
        plan = _run_steps(run, retry=retry or bool(released))
        running = {uid for uid, _ in seen.alive - inputs.alive} if released else set()
        return _keep_running_pods(plan, [state.pods[uid] for uid in sorted(running) if uid in state.pods])

    def make_plan(handlers: Handlers) -> Plan:
        if seen.releasable:
            return _release_only_if_needed(seen, cache(partial(plan_without, handlers)))
        return plan_without(handlers)

    plan, used = contain_errors(with_pins(handlers), make_plan)
    for handler in used:
        if isinstance(handler, SuspendedHandler):
            plan = replace(plan, failures={**plan.failures, handler.name: handler.error})
    return replace(plan, misaligned=misaligned(managers, plan.state, seen.devices, alignments))


def _run_steps(run: Reconciliation, *, retry: bool) -> Plan:
    """Serve running pods, then unplaced pods, then new pods. What one step releases is available to the next."""
    before = run.state
    scope = ReconciliationScope.of(run.managers, before, run.seen)
    run.uids = scope.uids
    record_starts(run)

    known = with_uids(before, scope.wanted)  # new pods do not need a UID yet
    known_pods.follow_known(run, known)
    known_pods.release_unknown(run, known)
    # a pod that replaces a just-terminated one of the same name gets a new UID
    waiting = {name: rejection.pod for name, rejection in run.rejected.items() if rejection.pod.uid not in before.pods}
    run.wanted = with_uids(run.state, scope.wanted, run.seen.fresh_uids, waiting)
    ask(run.handlers, lambda handler: handler.after_releases(run))

    serve_running_pods(run, retry=retry)

    grants = run.state.grants
    may_have_room = retry or run.released or run.resized
    admissions.place(run, retry=may_have_room)
    admissions.admit_new(run, run.wanted, run.rejected, retry=may_have_room)
    while run.state.grants != grants:
        grants = run.state.grants
        admissions.retry_after_allocations(run)

    if run.state.pods.keys() != before.pods.keys():
        record_starts(run)  # a new pod may already run
    reconciliation.update_marks(run)
    after = before if run.state == before else replace(run.state, generation=before.generation + 1)
    return Plan(after, run.refused, tuple(run.decisions))


def serve_running_pods(run: Reconciliation, *, retry: bool) -> None:
    """Give the free room to the pods that have lost a part of their allocation, and to the resizes."""
    lost_allocations.replace_lost(run, retry=retry or run.released or run.resized)
    grants = run.state.grants
    for handler, desired in run.postponed:
        ask([handler], methodcaller("change", run, desired))
    resizes.try_resizes(run, retry=retry)
    while run.state.grants != grants:  # a resize and a pod that moves can each make room for the other
        grants = run.state.grants
        lost_allocations.replace_lost(run, retry=True)
        if run.state.grants != grants:
            resizes.try_resizes(run, retry=retry)


def _release_only_if_needed(seen: Observation, plan_without: Callable[..., Plan]) -> Plan:
    """Return the plan that serves the most waiting pods by releasing the fewest abandoned or force-deleted pods.

    plan_without: returns the plan in which the pods with the given UIDs are gone.
    """
    candidates = seen.releasable

    def count_waiting_pods(released: Sequence[str]) -> int:
        plan = plan_without(*released)
        count = 0
        for rejection in plan.refused.values():
            # The predecessor for which a pod waits may be one of the candidates.
            if rejection.pod.uid not in candidates and (rejection.claims_room or rejection.reason == WAITING):
                count += 1
        for uid, record in plan.state.pods.items():
            if uid in seen.abandoned:  # without its CPUs, it would keep the node from becoming ready
                count += awaits_replacement(record)
            elif uid not in candidates:
                count += _lacks_room(record)
        return count

    if not count_waiting_pods(()):
        return plan_without()
    # An abandoned pod still has its manifest, so the next reconciliation admits or rejects it like a new pod.
    return plan_without(*fewest_to_release(candidates, count_waiting_pods))


def _lacks_room(record: PodRecord) -> bool:
    return awaits_replacement(record) or record.unplaced is not None or record.resize.state is ResizeState.DEFERRED


def _without_pods(seen: Observation, uids: Sequence[str]) -> Observation:
    """Return the inputs in which these pods are not desired, and those that were deleted by force have stopped."""
    wanted = [desired for desired in seen.wanted if desired.pod.uid not in uids]
    stopped = {(uid, container) for uid, container in seen.alive if uid in uids and uid in seen.deleted}
    return replace(seen, wanted=wanted, alive=seen.alive - stopped)


def _keep_running_pods(plan: Plan, released: Sequence[PodRecord]) -> Plan:
    """Return the plan with a record, but no allocation, for each released pod that still needs something until it has stopped.

    A pod that had exclusive CPUs needs its CFS quota back. And pages cannot be taken from a running pod, so `find_overflows`
    counts its memory limits. The record gets another name, which a StatefulSet's next pod does not have.

    released: the previous records of the pods that were deleted by force and still run.
    """
    memory = plan.state.grants.memory
    kept = {}
    for record in released:
        pod = record.pod
        if record.has_never_started:
            continue
        names = [container.name for container in pod.containers]
        first = FirstGrant()
        if record.first.cpus or record.first.pod_cpus is not None or record.may_have_lost_cpus:
            first = replace(first, cpus=dict.fromkeys(names, CPUSet()))
        if len(memory.machine) > 1 and list_unpinned(memory, pod):
            first = replace(first, memory=dict.fromkeys(names, ()))  # so it gets all NUMA nodes
        if first == FirstGrant():
            continue
        kept[pod.uid] = PodRecord(
            replace(pod, name=f"{pod.name[:_MAX_NAME_PREFIX]}.deleted-{pod.uid[:8]}"),
            PodPhase.TERMINATING,
            record.admitted_seconds,
            record.source,
            first=first,
            resize=Resize(ResizeState.IN_PROGRESS, actual=record.resize.actual) if record.resize.actual else Resize(),
            was_resized=record.was_resized,
            is_force_deleted=True,
        )
    if not kept:
        return plan
    return replace(plan, state=replace(plan.state, pods={**plan.state.pods, **kept}))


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
        before = pods[uid].resize
        after = settled(pods[uid], done)
        pods[uid] = after
        if after.resize.actual is None:
            text = resize_events.completed(after.pod, before.generation)
            decisions.append(Decision(DecisionKind.RESIZE_COMPLETED, after.pod, message=text, before=before.actual))
        elif after.resize.error != before.error:
            text = resize_events.failed(after.pod, before.generation, after.resize.error)
            decisions.append(
                Decision(
                    DecisionKind.RESIZE_ERROR, after.pod, message=text, before=before.actual, cause=after.resize.error
                )
            )
    if pods == state.pods:
        return Plan(state)
    return Plan(replace(state, pods=pods, generation=state.generation + 1), decisions=tuple(decisions))
