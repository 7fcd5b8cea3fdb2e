"""Reclaim on a standalone host: which pods to evict for a waiting pod of another queue.

The queues' rules say who may be evicted (`ReclaimingGate`), and the node's own admission says whether that helps
(queueing/victims.py). One reclaim runs at a time. Its victims are released together, once all have stopped, and the reclaimer is
admitted in the same reconciliation (`finish_reclaim`), so it finds the room that was simulated here.

KAI-Scheduler's rules can loop: a victim may be allowed to evict its reclaimer. A reclaimer is therefore no victim until
a manifest or a queue changes. Without new input, each pod reclaims at most once, and so evictions come to an end.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from agent.model.eviction import DEFAULT_GRACE_SECONDS, Eviction
from agent.model.pod import Pod
from agent.model.state import PodPhase, State
from agent.policy.managers import Managers
from agent.policy.node_fit import NodeCapacity
from agent.policy.reconcile.observation import DesiredPod, Observation
from agent.policy.reconcile.queue_gate import ReclaimingGate, Victim
from agent.policy.reconcile.queueing.eviction_phases import hash_inputs
from agent.policy.reconcile.queueing.overtaking import line_up
from agent.policy.reconcile.queueing.trial import Trial
from agent.policy.reconcile.queueing.victims import VictimFinder
from agent.policy.reconcile.steps import Reconciliation, try_admit


def decide_evictions(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    queues: ReclaimingGate,
    waiting: Sequence[Pod],
) -> tuple[Eviction, ...]:
    """Return the victims for the first waiting pod, in queue order, for which a reclaim is allowed and makes room.

    waiting: the pods that claim room (`Refused.claims_room`).
    """
    if not waiting or seen.paused or any(eviction.is_in_progress(state) for eviction in seen.evictions):
        return ()
    trial = Trial(managers, node, replace(seen, queues=queues, reclaim=queues))
    finder = VictimFinder(trial, queues, state, waiting)
    for pod, lines in line_up(trial, queues, state, waiting):
        if lines.describe_known_hold(pod):
            continue
        if victims := finder.find(pod, partial(lines.describe_violated_hold, state, pod)).victims:
            return _describe_evictions(state, seen, queues, pod, victims)
    return ()


def _describe_evictions(
    state: State, seen: Observation, queues: ReclaimingGate, reclaimer: Pod, victims: Sequence[Victim]
) -> tuple[Eviction, ...]:
    grace = {desired.pod.namespaced_name: desired.grace_seconds for desired in seen.wanted}
    inputs = hash_inputs(seen, queues)
    reclaimer_queue = queues.check(state, reclaimer).queue
    evictions = []
    for victim in victims:
        record = state.pods[victim.uid]
        evictions.append(
            Eviction(
                pod=record.pod.namespaced_name,
                queue=victim.queue,
                uid=victim.uid,
                admitted_seconds=record.admitted_seconds,
                reclaimer=reclaimer.namespaced_name,
                reclaimer_queue=reclaimer_queue,
                rule=victim.rule,
                message=victim.message,
                decided_seconds=seen.now_seconds,
                inputs=inputs,
                grace_seconds=grace.get(record.pod.namespaced_name, DEFAULT_GRACE_SECONDS),
            )
        )
    return tuple(evictions)


def finish_reclaim(run: Reconciliation, wanted: Sequence[DesiredPod]) -> Sequence[DesiredPod]:
    """Release the victims of a reclaim once all of them have stopped, and give their room to the reclaimer at once.

    Return the desired pods that `admit_new` must still consider. A released victim is among them, like a new pod.
    """
    evictions = [each for each in run.seen.evictions if each.is_in_progress(run.state)]
    if not evictions:
        return wanted
    victims, name = run.victims, evictions[0].reclaimer
    has_name = any(record.pod.namespaced_name == name for record in run.state.pods.values())
    reclaimer = next((each for each in wanted if each.pod.namespaced_name == name and not has_name), None)
    is_stopped = all(each.signalled_seconds for each in evictions) and not any(
        uid in victims for uid, _ in run.seen.alive
    )
    if not is_stopped or run.seen.paused or (reclaimer is None and "manifests" in run.seen.silent_sources):
        for each in evictions:
            if (record := run.state.pods[each.uid]).phase is not PodPhase.TERMINATING:
                run.put(replace(record, phase=PodPhase.TERMINATING))
        run.reclaimer = None if reclaimer is None else reclaimer.pod
        return [each for each in wanted if each.pod.uid not in victims]
    for uid in victims:
        run.release(run.state.pods[uid])
    if reclaimer is not None and reclaimer.pod.uid not in run.state.pods:
        _release_abandoned_pins(run, reclaimer.pod)
        try_admit(run, reclaimer)
    return [each for each in wanted if each is not reclaimer]


def _release_abandoned_pins(run: Reconciliation, reclaimer: Pod) -> None:
    """Release the abandoned pins whose room the reclaimer needs. The search for victims has counted it as free."""
    needed = [uid for uid in run.seen.abandoned if uid in run.state.pods]
    if not needed or not run.fits_without(run.state, reclaimer, ()):
        return
    trial = replace(run.trial, seen=replace(run.seen, abandoned=()))
    for uid in tuple(needed):
        others = [other for other in needed if other != uid]
        if trial.fits(trial.release(run.state, others), reclaimer):
            needed = others
    for uid in needed:
        run.release(run.state.pods[uid])
