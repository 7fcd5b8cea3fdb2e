"""How far each saved eviction has come, and how long its record is kept. reclaim.py decides on new evictions."""

import hashlib
from dataclasses import replace

from pinfold.model.eviction import Eviction, EvictionPhase
from pinfold.model.state import State
from pinfold.parts.teams.rules.trial import QueueInputs
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.reconcile.observation import Observation

KEPT_SECONDS, MAX_KEPT = 3600.0, 100  # how long, and how many, finished evictions are shown


def follow_evictions(state: State, seen: Observation, queues: QueueInputs) -> tuple[Eviction, ...]:
    """Return the evictions with their current phases, and without old ones.

    An eviction whose units must still be started stays WAITING; the caller finishes it.
    """
    admitted = {record.pod.namespaced_name for record in state.pods.values()}
    wanted = {each.pod.namespaced_name for each in seen.wanted}

    def find_phase(each: Eviction) -> EvictionPhase:
        if each.phase is EvictionPhase.FINISHED or each.is_in_progress(state):
            return each.phase
        is_deleted = each.pod not in wanted and not seen.silent_sources
        has_ended = is_deleted or each.pod in admitted
        return EvictionPhase.FINISHED if has_ended and not each.saved_units else EvictionPhase.WAITING

    found = [replace(each, phase=find_phase(each)) for each in queues.evictions]
    finished = [each for each in found if each.phase is EvictionPhase.FINISHED]
    recent = [each for each in finished[-MAX_KEPT:] if seen.now_seconds < each.decided_seconds + KEPT_SECONDS]
    if len(recent) == len(finished):
        return tuple(found)
    inputs = hash_inputs(seen, queues)  # such a record still protects its reclaimer
    return tuple(
        each for each in found if each.phase is not EvictionPhase.FINISHED or each in recent or each.inputs == inputs
    )


def hash_inputs(seen: Observation, queues: QueueInputs) -> str:
    """Return a hash of the manifests and queues, for `Eviction.inputs`; "" unless `queues.reclaim` is set."""
    if queues.reclaim is None:
        return ""
    pods = sorted(
        (each.pod.namespaced_name, each.fingerprint, str(sorted(pod_requests(each.pod, SizingOptions()).items())))
        for each in seen.wanted
    )
    return hashlib.sha256(repr((pods, queues.reclaim.rules)).encode()).hexdigest()[:16]
