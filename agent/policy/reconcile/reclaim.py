"""Reclaim on a standalone host: which pods to evict for a waiting pod of another queue.

The queues' rules say who may be evicted (`ReclaimingGate`), and the node's own admission says whether that helps. One reclaim
runs at a time. Its victims are released together, once all have stopped, and the reclaimer is admitted in the same
reconciliation (`finish_reclaim`), so it finds the room that was simulated here.

KAI-Scheduler's rules can loop: a victim may be allowed to evict its reclaimer. A reclaimer is therefore no victim until
a manifest or a queue changes. Without new input, each pod reclaims at most once, and so evictions come to an end.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial

from agent.model.cpuset import union_of
from agent.model.eviction import DEFAULT_GRACE_SECONDS, Eviction
from agent.model.pod import Pod
from agent.model.state import PodPhase, State, nodes_of
from agent.policy.managers import Managers
from agent.policy.memorymanager.tables import charged_blocks
from agent.policy.node_fit import NodeCapacity, PodAmounts
from agent.policy.pods.host_workloads import is_host_workload
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.eviction_phases import hash_inputs
from agent.policy.reconcile.observation import DesiredPod, Observation
from agent.policy.reconcile.queue_gate import ReclaimingGate, Victim
from agent.policy.reconcile.steps import Reconciliation, try_admit


def decide_evictions(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    queues: ReclaimingGate,
    waiting: Sequence[Pod],
) -> tuple[Eviction, ...]:
    """Return the victims for the first waiting pod, in queue order, for which a reclaim is allowed and makes room."""
    if not waiting or seen.paused or any(each.is_in_progress(state) for each in seen.evictions):
        return ()
    inputs = hash_inputs(seen, queues)
    protected = {each.reclaimer for each in seen.evictions if each.inputs == inputs}
    grace = {each.pod.namespaced_name: each.grace_seconds for each in seen.wanted}
    tried: list[Pod] = []
    for pod in queues.find_reclaimers(node, state, waiting):
        if (shape := replace(pod, uid="", name="")) in tried:
            continue
        tried.append(shape)
        if victims := find_victims(managers, node, state, seen, queues, waiting, pod, protected):
            return tuple(
                Eviction(
                    pod=record.pod.namespaced_name,
                    queue=victim.queue,
                    uid=victim.uid,
                    admitted_seconds=record.admitted_seconds,
                    reclaimer=pod.namespaced_name,
                    reclaimer_queue=queues.check(state, pod).queue,
                    rule=victim.rule,
                    message=victim.message,
                    decided_seconds=seen.now_seconds,
                    inputs=inputs,
                    grace_seconds=grace.get(record.pod.namespaced_name, DEFAULT_GRACE_SECONDS),
                )
                for victim in victims
                for record in (state.pods[victim.uid],)
            )
    return ()


def find_victims(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    queues: ReclaimingGate,
    waiting: Sequence[Pod],
    reclaimer: Pod,
    protected: Collection[str] = (),
) -> Sequence[Victim]:
    """Return the pods to evict for one waiting pod; nothing if it fits, or will once a kubelet's terminating pods have stopped.

    protected: the names of the pods that are no victims.
    """
    run = Reconciliation(managers, node, state, replace(seen, queues=queues), state, PodAmounts())
    ours = {uid: record for uid, record in state.pods.items() if not admitted_by_kubelet(record.source)}
    ending = [uid for uid, each in state.pods.items() if each.phase is PodPhase.TERMINATING and uid not in ours]
    fits_without = partial(run.fits_without, state, reclaimer)
    masks = managers.machine.topology.numa_masks
    candidates = {
        uid: nodes_of(charged_blocks(state.grants.memory, uid))
        | union_of(1 << each for each, mask in masks.items() if mask & state.grants.cpu.held_by(uid).mask)
        for uid, record in ours.items()
        if record.pod.namespaced_name not in protected and record.source not in seen.silent_sources
        # The processes of a deleted manifest keep their CPUs until they end. An unpinned service is left alone.
        if record.phase is not PodPhase.TERMINATING or not is_host_workload(uid)
    }
    victims = queues.find_victims(node, state, waiting, reclaimer, candidates, fits_without)
    # The pod may even fit now, if a decrease was applied after it was last rejected.
    return () if victims and fits_without(ending) else victims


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
        try_admit(run, reclaimer)
    return [each for each in wanted if each is not reclaimer]
