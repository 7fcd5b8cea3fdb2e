"""Reclaim on a standalone host: which pods to evict for a waiting pod of another queue.

The queues' rules say who may be evicted (parts/queues/host/), and the node's own admission says whether that helps
(candidates.py). One reclaim runs at a time. Its victims are released together, once all have stopped, and the reclaimer is
admitted in the same reconciliation (`finish_reclaim`), so it finds the room that was simulated here.

KAI-Scheduler's rules can loop: a victim may be allowed to evict its reclaimer. A reclaimer is therefore no victim until
a manifest or a queue changes. Without new input, each pod reclaims at most once, and so evictions come to an end.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from pinfold.model.eviction import DEFAULT_GRACE_SECONDS, Eviction
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, State
from pinfold.model.text.plurals import join_names
from pinfold.parts.teams.rules.candidates import VictimFinder
from pinfold.parts.teams.rules.eviction_phases import hash_inputs
from pinfold.parts.teams.rules.overtaking import WaitingLines, line_up
from pinfold.parts.teams.rules.trial import QueueInputs, Trial
from pinfold.reconcile.preview import WaitPreview
from pinfold.reconcile.queue_gate import Answer, Victim, is_queued
from pinfold.reconcile.steps.admissions import try_admit
from pinfold.reconcile.steps.reconciliation import Reconciliation

NO_RECLAIM = "nothing is evicted for the pod"


def decide_evictions(trial: Trial, state: State, waiting: Sequence[Pod]) -> tuple[Eviction, ...]:
    """Return the victims for the first waiting pod, in queue order, for which a reclaim is allowed and makes room.

    waiting: the pods that claim room (`RejectedPod.claims_room`).
    """
    queues = trial.queues.reclaim
    if queues is None or not waiting or trial.seen.paused or trial.queues.list_stopping(state):
        return ()
    trial = replace(trial, queues=replace(trial.queues, gate=queues))
    finder = VictimFinder(trial, queues, state, waiting)
    for pod, lines in line_up(trial, queues, state, waiting):
        if lines.describe_known_reservation(pod):
            continue
        if victims := finder.find(pod, partial(lines.describe_violated_reservation, state, pod)).victims:
            return _describe_evictions(trial, state, pod, queues.check(state, pod).queue, victims)
    return ()


def _describe_evictions(
    trial: Trial, state: State, reclaimer: Pod, reclaimer_queue: str, victims: Sequence[Victim]
) -> tuple[Eviction, ...]:
    grace = {desired.pod.namespaced_name: desired.grace_seconds for desired in trial.seen.wanted}
    inputs = hash_inputs(trial.seen, trial.queues)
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
                decided_seconds=trial.seen.now_seconds,
                inputs=inputs,
                grace_seconds=grace.get(record.pod.namespaced_name, DEFAULT_GRACE_SECONDS),
            )
        )
    return tuple(evictions)


def finish_reclaim(run: Reconciliation, queues: QueueInputs) -> Pod | None:
    """Release the victims of a reclaim once all of them have stopped, and give their room to the reclaimer at once.

    Return the reclaimer if it must still wait. A released victim stays in `run.wanted`, like a new pod.
    """
    if not (evictions := queues.list_stopping(run.state)):
        return None
    victims = [eviction.uid for eviction in evictions]
    name = evictions[0].reclaimer
    has_name = any(record.pod.namespaced_name == name for record in run.state.pods.values())
    reclaimer = next((desired for desired in run.wanted if desired.pod.namespaced_name == name and not has_name), None)
    is_signalled = all(eviction.signalled_seconds for eviction in evictions)
    is_stopped = is_signalled and not any(uid in victims for uid, _ in run.seen.alive)
    if not is_stopped or run.seen.paused or (reclaimer is None and "manifests" in run.seen.silent_sources):
        for uid in victims:
            if (record := run.state.pods[uid]).phase is not PodPhase.TERMINATING:
                run.put(replace(record, phase=PodPhase.TERMINATING))
        run.wanted = [desired for desired in run.wanted if desired.pod.uid not in victims]
        return None if reclaimer is None else reclaimer.pod
    for uid in victims:
        run.release(run.state.pods[uid])
    if reclaimer is not None and reclaimer.pod.uid not in run.state.pods:
        _release_abandoned_pins(run, Trial.of(run, queues), reclaimer.pod)
        try_admit(run, reclaimer)
    run.wanted = [desired for desired in run.wanted if desired is not reclaimer]
    return None


def _release_abandoned_pins(run: Reconciliation, trial: Trial, reclaimer: Pod) -> None:
    """Release the abandoned pins whose room the reclaimer needs. The search for victims has counted it as free."""
    needed = [uid for uid in run.seen.abandoned if uid in run.state.pods]
    if not needed or not trial.fits(trial.release(run.state, ()), reclaimer):
        return
    trial = replace(trial, seen=replace(run.seen, abandoned=()))
    for uid in tuple(needed):
        others = [other for other in needed if other != uid]
        if trial.fits(trial.release(run.state, others), reclaimer):
            needed = others
    for uid in needed:
        run.release(run.state.pods[uid])


def preview_waits(trial: Trial, state: State, waiting: Sequence[Pod], only: str = "") -> dict[str, WaitPreview]:
    """Return what would happen about each waiting pod by "namespace/name", or about the one named `only`."""
    queues = trial.queues
    if queues.gate is None:
        return {}
    finder = None if queues.reclaim is None else VictimFinder(trial, queues.reclaim, state, waiting)
    previews = {}
    for pod, lines in line_up(trial, queues.gate, state, waiting):
        if only in ("", pod.namespaced_name):
            previews[pod.namespaced_name] = _preview(trial, finder, lines, state, pod)
    return previews


def _preview(trial: Trial, finder: VictimFinder | None, lines: WaitingLines, state: State, pod: Pod) -> WaitPreview:
    gate = trial.queues.gate
    assert gate is not None
    stopping = trial.queues.list_stopping(state)
    if stopping and stopping[0].reclaimer == pod.namespaced_name:
        names = [eviction.pod for eviction in stopping]
        return WaitPreview(advice=f"wait: {join_names(names)} {'are' if names[1:] else 'is'} being evicted for the pod")
    admitted = trial.admit(state, pod)
    if admitted is not None and gate.check(state, pod).answer is not Answer.REJECTED:
        if (reservation := lines.find_violated_reservation(state, pod, admitted)) is None:
            return WaitPreview()
        return WaitPreview(held_back=reservation.message, advice=reservation.advise(pod))
    if finder is None:
        is_short = admitted is None and is_queued(pod, gate.label)
        return WaitPreview(obstacle=f"{NO_RECLAIM}: queues.reclaim is not set") if is_short else WaitPreview()
    if trial.seen.paused:
        return WaitPreview(obstacle=f"{NO_RECLAIM}: the node is paused")
    if stopping:
        return WaitPreview(obstacle=f"{NO_RECLAIM} until the reclaim for {stopping[0].reclaimer} has finished")
    choice = finder.find(pod, partial(lines.describe_violated_reservation, state, pod), explains=True)
    if not choice.victims:
        return WaitPreview(obstacle=f"{NO_RECLAIM}: {choice.obstacle}")
    names = [state.pods[victim.uid].pod.namespaced_name for victim in choice.victims]
    return WaitPreview(choice.victims, advice=f"a reclaim makes room for the pod by evicting {join_names(names)}")
