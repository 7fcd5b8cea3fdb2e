"""Decides whether a Kubernetes pod is evicted (`decide_eviction`), and describes what is wrong with its allocation.

`pinfold.reconcile.eviction_timers` has the timers. The API server enforces disruption budgets.

Running replicas take turns of 20 seconds, or of a shorter `intervalSeconds`, so that two agents do not evict together. Each
replica adds up to one turn to the wait, and so does each replacement that is created meanwhile. A pod can miss its turn while
another replica is down, or when the workload is scaled. Turns need the same length on all nodes. The difference between two
nodes' clocks, plus the API server's time to apply an eviction, must be less than a quarter of a turn.

The replicas are the pods of one controller, or of all ReplicaSets of one Deployment. A running pod stays while another is
missing, not ready or terminating, or if they cannot be listed. Kubernetes applies no disruption budget to a pending pod.
"""

from dataclasses import dataclass
from enum import Enum, auto
from math import inf

from pinfold.explain.rules.eviction_backoff import History, find_pause
from pinfold.explain.rules.resize_remedies import RemedyFinder
from pinfold.model.state import PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.differences import RESIZE_REASONS, is_split
from pinfold.policies.marks import to_affinities, with_new_allocation
from pinfold.policies.pods.replicas import ReplicaListing, find_disruption, find_turn
from pinfold.reconcile.eviction_timers import Defect, EvictionRule, find_defect, kept

_NOT_EVICTED = "pinfold does not evict the pod"
_WITHOUT_RESIZES = f"{_NOT_EVICTED}: recreate it yourself, or set enforcement.eviction.resizes"
# A turn lasts `intervalSeconds`, within these limits. Its end is a margin for a slow request and for clocks that differ.
_SHORTEST_TURN_SECONDS, _LONGEST_TURN_SECONDS = 2.0, 20.0


class Action(Enum):
    """What to do once the pod's timer has expired."""

    KEEP = auto()  # decide again later, and at `at_seconds` at the latest
    LIST = auto()  # list the pod's replicas at `at_seconds`, and decide again
    EVICT = auto()  # send the Eviction before `at_seconds`


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of `decide_eviction`."""

    action: Action
    message: str  # for the pod's owner: what will happen, or why nothing does; "" if nothing is expected
    at_seconds: float = inf  # Unix time


def decide_eviction(
    rule: EvictionRule,
    trials: RemedyFinder,
    desired: DesiredPod,
    history: History,
    listing: ReplicaListing | None,
    now_seconds: float,
) -> Verdict:
    """Decide about a pod of `trials.state`, as if its timer had expired.

    listing: the pod's replicas, if they have just been listed.
    now_seconds: Unix time.
    """
    record = trials.state.pods[desired.pod.uid]
    defect, mark = find_defect(trials.managers, trials.state, record), record.unplaced or record.degraded

    # The pod has a defect that the settings cover, and is of a kind that may be evicted.
    if defect is None or mark is None:
        return _keep("it lacks nothing") if record.degraded_reason in RESIZE_REASONS else Verdict(Action.KEEP, "")
    if exemption := kept(desired.pod, desired.controller, mark):
        return _keep(exemption)
    if defect is not Defect.UNPLACED and not rule.resizes:
        return Verdict(Action.KEEP, _WITHOUT_RESIZES if defect is Defect.OUTGROWN else "")
    if trials.is_paused:
        return Verdict(Action.KEEP, f"{_NOT_EVICTED} while the agent is paused")

    # Its replacement could be free of the defect. That of a pod that has never started may have another size.
    has_run = not record.has_never_started
    if has_run and not _is_replacement_sound(trials, record, on_empty_node=True):
        return _keep("this node could not pin its size even if it were empty: request another size")
    if has_run and rule.needs_room and not _is_replacement_sound(trials, record, on_empty_node=False):
        return Verdict(Action.KEEP, f"{_NOT_EVICTED} until this node can pin its replacement")

    # An eviction that has not helped is repeated ever more rarely.
    pause = find_pause(history, record, rule.after_seconds)
    if pause > rule.after_seconds and now_seconds < record.admitted_seconds + pause:
        message = f"{_NOT_EVICTED} until it is {pause:.0f} s old, because evicting its predecessor has not helped"
        return Verdict(Action.KEEP, message, record.admitted_seconds + pause)

    eviction = f"pinfold evicts the pod after {rule.after_seconds:g} s, so that its controller replaces it"
    if not has_run:
        return Verdict(Action.EVICT, eviction)

    # All other replicas are up.
    eviction += ", but only while all other replicas of its workload are ready, and when it is the pod's turn"
    if listing is None:
        return Verdict(Action.LIST, eviction, now_seconds)
    if disruption := find_disruption(listing):
        return Verdict(Action.KEEP, f"{_NOT_EVICTED} yet, because {disruption}")
    if len(listing.replicas) == 1:
        return Verdict(Action.EVICT, eviction)

    # No other agent evicts one of them now: the listing and the eviction both fall into this pod's turn.
    turn_seconds = min(max(rule.interval_seconds, _SHORTEST_TURN_SECONDS), _LONGEST_TURN_SECONDS)
    if listing.duration_seconds >= turn_seconds / 2:
        cause = (
            f"the API server needs {turn_seconds / 2:g} s or more to list its replicas, which is too long for its turn"
        )
        return Verdict(Action.KEEP, f"{_NOT_EVICTED} yet, because {cause}")
    start = find_turn(listing, turn_seconds, now_seconds)
    if listing.started_seconds < start:
        return Verdict(Action.LIST, eviction, start)
    return Verdict(Action.EVICT, eviction, start + 0.75 * turn_seconds)


def _keep(cause: str) -> Verdict:
    return Verdict(Action.KEEP, f"{_NOT_EVICTED}, because {cause}")


def _is_replacement_sound(trials: RemedyFinder, record: PodRecord, *, on_empty_node: bool) -> bool:
    """Return whether a replacement would get its allocation, and not be split."""
    uid = record.pod.uid
    result = trials.try_empty_node(uid) if on_empty_node else trials.try_replacement(uid)
    if result is None:
        return False
    new = PodRecord(record.resize.desired or record.pod, source=record.source)
    new = with_new_allocation(trials.managers, result.grants, new, to_affinities(result.affinities))
    return not is_split(trials.managers, result.grants, new)


def describe_defect(defect: Defect, record: PodRecord, waited_seconds: float) -> str:
    """Return the message of the Event for an eviction."""
    if defect is Defect.UNPLACED and record.unplaced is not None:
        return f"unplaced on this node for {waited_seconds:.0f} s: {record.unplaced.message}"
    return "the pod is split across NUMA nodes" if defect is Defect.SPLIT else "the new size cannot be pinned in place"


def describe_replacement_without_eviction(record: PodRecord) -> str:
    """Return what replaces a pod that waits for its allocation, if eviction is off; "" for any other pod."""
    if record.degraded_reason in RESIZE_REASONS or (record.unplaced and record.was_resized):
        return _WITHOUT_RESIZES
    return f"{_NOT_EVICTED}: recreate it yourself, or set enforcement.eviction" if record.unplaced else ""
