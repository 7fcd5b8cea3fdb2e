"""Queue results as JSON, for `-o json` and the query API. Field names follow KAI's objects where possible.

Amounts are in the scheduler's units (millicores, bytes, devices); -1 is unlimited.
"""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from operator import itemgetter
from typing import Any

from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.accounting.view import AccountantView
from pinfold.parts.queues.rules.capacity import BoundViolation
from pinfold.parts.queues.rules.derivation import QueueStep
from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.rules.reclaim_decision import TakeBack
from pinfold.parts.queues.rules.resize_admission import NOTHING, CPUMemory, ResizeAnswer
from pinfold.parts.queues.simulator.cycle import JobAnswer, SimulatedEvent
from pinfold.parts.queues.simulator.ignored import IgnoredConstraint
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.reasons import Precedence
from pinfold.parts.queues.simulator.reclaim_search import ReclaimProposal, VictimPiece
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.simulator.simulation import SimulationOutcome
from pinfold.parts.queues.simulator.snapshot import Snapshot
from pinfold.parts.queues.simulator.turns import Work
from pinfold.parts.queues.values import RESOURCES, ZERO, QueueShare, ResourceQuantities


def number(amount: float) -> float:
    """Return an amount as an int if it is a whole number."""
    return int(amount) if amount.is_integer() else amount


def quantities(amounts: ResourceQuantities) -> dict[str, float]:
    """Encode amounts as a JSON object keyed by resource name."""
    return {resource.value: number(amount) for resource, amount in zip(RESOURCES, amounts, strict=True)}


def encode_step(step: QueueStep) -> dict[str, Any]:
    """Encode one step of a decision's explanation: the rule, its queue and its values."""
    return {
        "rule": step.rule.name,
        "says": str(step.rule),
        "queue": step.queue,
        "holds": step.holds,
        **({"resource": step.resource.value} if step.resource is not None else {}),
        **({"amounts": {label: number(amount) for label, amount in step.amounts}} if step.amounts else {}),
        **({"values": dict(step.values)} if step.values else {}),
    }


def _encode_share(share: QueueShare) -> dict[str, Any]:
    """Encode a queue with its allocation, quota, limit and fair share."""
    queue = share.queue
    return {
        "name": queue.name,
        "displayName": queue.display_name,
        "parentQueue": queue.parent,
        "priority": queue.priority,
        "allocated": quantities(share.allocated),
        "allocatedNonPreemptible": quantities(share.allocated_non_preemptible),
        "requested": quantities(share.request),
        "quota": quantities(queue.deserved),
        "limit": quantities(queue.limit),
        "overQuotaWeight": quantities(queue.over_quota_weight),
        "fairShare": quantities(share.fair_share),
    }


def _encode_violation(violation: BoundViolation) -> dict[str, Any]:
    """Encode a limit or quota that a queue exceeds."""
    return {
        "queue": violation.queue,
        "resource": violation.resource.value,
        "boundKind": violation.bound_kind.value,
        "held": number(violation.held),
        "bound": number(violation.bound),
    }


def encode_part(part: Part) -> dict[str, Any]:
    """Encode the shard that a result applies to. The shard's name is "" if the cluster has no shards."""
    return {"shard": part.name, "otherShards": list(part.others)}


def encode_snapshot(snapshot: Snapshot, found: list[BoundViolation]) -> dict[str, Any]:
    """Encode the result of `pinfold queues status`."""
    return {
        "total": quantities(snapshot.total),
        "fromStatus": snapshot.from_status,
        "queues": [_encode_share(share) for share in snapshot.shares.values()],
        "violations": [_encode_violation(each) for each in found],
        "unknownQueues": {
            name: {"pods": totals.pods, "allocated": quantities(totals.allocated.quantities())}
            for name, totals in snapshot.unknown.items()
        },
        "problems": [str(problem) for problem in snapshot.problems],
        "remarks": list(snapshot.remarks),
    }


def encode_resize(answer: ResizeAnswer) -> dict[str, Any]:
    """Encode the result of `pinfold queues check-resize`."""
    rejection = answer.rejection
    return {
        "allowed": answer.allowed,
        "reason": answer.reason.name,
        "message": answer.message,
        "delta": {name: str(amount) for name, amount in answer.delta.items()},
        "podAllocated": answer.pod_allocated,
        **({"preemptible": answer.preemptible} if answer.preemptible is not None else {}),
        **({"podGroup": answer.group.name, "queue": answer.group.queue} if answer.group is not None else {}),
        **(
            {
                "rejection": {
                    "queue": rejection.queue,
                    "resource": rejection.resource.value,
                    "boundKind": rejection.bound_kind.value,
                    "mode": rejection.mode.value,
                    "allocatedKind": rejection.allocated_kind,
                    "allocated": rejection.allocated,
                    "reserved": rejection.reserved,
                    "delta": rejection.delta,
                    "bound": number(rejection.bound),
                    "room": rejection.room,
                }
            }
            if rejection is not None
            else {}
        ),
        "steps": [encode_step(step) for step in answer.steps],
    }


def encode_order(found: Iterable[Precedence]) -> list[dict[str, Any]]:
    """Encode the result of `pinfold queues status --order`."""
    return [
        {
            "parentQueue": each.parent,
            "first": each.first,
            "second": each.second,
            "criterion": each.order.rule.value,
            "values": [each.order.left, each.order.right],
        }
        for each in found
    ]


def encode_answer(answer: JobAnswer) -> dict[str, Any]:
    """Encode the result of `pinfold queues reclaim`."""
    job, event = answer.job, answer.event
    request = summed(pod.amounts for pod in Work(job).next_pods())
    document: dict[str, Any] = {
        "job": job.name,
        "queue": job.queue,
        "request": quantities(request),
        "lacking": quantities(ZERO),
        "canReclaim": {"allowed": False, "steps": []},
        "candidates": {},
        "steps": [],
        "takeBacks": [],
    }
    if answer.proposal is not None:
        document = encode_proposal(job.name, answer.proposal)
    return {
        **document,
        "possible": event is not None,
        "victims": [_encode_victim(piece) for piece in answer.victims],
        "action": "" if event is None else event.kind.value,
        "reason": answer.reason,
        "refused": {kind.value: why for kind, why in answer.refused.items()},
        "pods": [] if event is None else list(event.pods),
        "nodes": [] if event is None else list(event.nodes),
        "ignoredConstraints": _encode_ignored_constraints(answer.ignored),
    }


def _encode_ignored_constraints(ignored: Iterable[IgnoredConstraint]) -> list[dict[str, Any]]:
    return [{"constraint": each.constraint.name, "jobs": list(each.jobs), "message": str(each)} for each in ignored]


def _encode_victim(victim: VictimPiece) -> dict[str, Any]:
    return {"job": victim.job.name, "queue": victim.job.queue, "resources": quantities(victim.resources)}


def encode_proposal(job: str, proposal: ReclaimProposal) -> dict[str, Any]:
    """Encode the proposed reclaim for a job: candidate queues, victims and the rules applied."""
    decision = proposal.decision
    return {
        "job": job,
        "queue": proposal.reclaimer.queue,
        "request": quantities(proposal.reclaimer.resources),
        "possible": proposal.possible,
        "lacking": quantities(proposal.lacking),
        "canReclaim": {"allowed": decision.gate.allowed, "steps": [encode_step(step) for step in decision.gate.steps]},
        "candidates": {
            name: {"allowed": verdict.allowed, "steps": [encode_step(step) for step in verdict.steps]}
            for name, verdict in proposal.candidates.items()
        },
        "victims": [_encode_victim(piece) for piece in proposal.pieces],
        "steps": [encode_step(step) for step in decision.steps],
        "takeBacks": [_encode_reversible_reclaim(each) for each in decision.take_backs],
    }


def _encode_reversible_reclaim(found: TakeBack) -> dict[str, Any]:
    """Encode a reversible reclaim, in which the evicted jobs could immediately reclaim the resources again."""
    return {
        "kind": found.kind.value,
        "queue": found.queue,
        "resources": quantities(found.resources),
        "releasedBy": [strategy.value for strategy in found.released_by],
        "by": [strategy.value for strategy in found.by],
    }


def _encode_event(event: SimulatedEvent) -> dict[str, Any]:
    """Encode a simulation event, such as the start of a job."""
    return {
        "round": event.round,
        "kind": event.kind.value,
        "job": event.job,
        "queue": event.queue,
        "victims": list(event.victims),
        "strategies": [strategy.value for strategy in event.strategies],
        "takeBacks": [_encode_reversible_reclaim(each) for each in event.take_backs],
        "pods": list(event.pods),
        "nodes": list(event.nodes),
    }


def encode_outcome(outcome: SimulationOutcome, take_backs: Mapping[str, int]) -> dict[str, Any]:
    """Encode the result of `pinfold queues simulate`."""
    return {
        "rounds": outcome.rounds,
        "looped": outcome.looped,
        "takeBacks": dict(take_backs),
        "events": [_encode_event(event) for event in outcome.events],
        "waiting": {job.name: quantities(job.pending) for job in outcome.jobs if job.waiting and job.queue},
        "reasons": dict(outcome.reasons),
        "ignoredConstraints": _encode_ignored_constraints(outcome.ignored),
        "queues": [_encode_share(share) for share in outcome.shares.values()],
    }


def moment(seconds: float) -> str:
    """Format a Unix time as RFC 3339."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def encode_view(view: AccountantView) -> dict[str, Any]:
    """Encode an accountant's queue status, with its missing and stale nodes."""
    document = encode_snapshot(view.snapshot, list(view.violations))
    for share in document["queues"]:
        share |= _encode_reserved_and_stale_amounts(view, share["name"])
    taken = view.capture
    return {
        "time": moment(taken.taken),
        "complete": taken.complete,
        "missingNodes": sorted(taken.missing),
        "staleNodes": sorted(taken.stale_since),
        "statusDiffers": {name: moment(since) for name, since in taken.status_differs.items()},
        **document,
    }


def _encode_reserved_and_stale_amounts(view: AccountantView, queue_name: str) -> dict[str, Any]:
    found: dict[str, Any] = {"reserved": _encode_cpu_memory(view.reserved.get(queue_name, NOTHING))}
    if queue_name in view.stale:
        found["stale"] = quantities(view.stale[queue_name].allocated.quantities())
    return found


def _encode_cpu_memory(amounts: CPUMemory) -> dict[str, int]:
    return {RESOURCES[0].value: amounts.cpu_millis, RESOURCES[1].value: amounts.memory_bytes}


def encode_queue(view: AccountantView, name: str, jobs: Iterable[Job]) -> dict[str, Any]:
    """Encode one queue with its ancestors, children, fair share derivation, reservations and jobs."""
    path = [each.name for each in view.tree.path(name)]
    return {
        "time": moment(view.capture.taken),
        "queue": {**_encode_share(view.shares[name]), **_encode_reserved_and_stale_amounts(view, name)},
        "path": [
            {**_encode_share(view.shares[each]), **_encode_reserved_and_stale_amounts(view, each)} for each in path
        ],
        "children": list(view.tree.children.get(name, ())),
        "fairShare": [encode_step(step) for step in view.fair.derivation(view.tree, name)],
        "violations": [_encode_violation(each) for each in view.violations if each.queue in path],
        "reservations": [
            encode_reservation(uid, each)
            for uid, each in view.capture.ledger.coming().items()
            if name in [above.name for above in view.tree.path(each.queue)]
        ],
        "jobs": [_encode_job(job) for job in jobs if job.queue == name],
    }


def _encode_job(job: Job) -> dict[str, Any]:
    """Encode a job: a pod group or an ungrouped pod."""
    return {
        "name": job.name,
        "queue": job.queue,
        "preemptible": job.preemptible,
        "pending": quantities(job.pending),
        "running": [quantities(each) for each in job.running],
    }


def encode_fair_shares(view: AccountantView) -> dict[str, Any]:
    """Encode the fair share of every queue."""
    return {
        "time": moment(view.capture.taken),
        "total": quantities(view.total),
        "fairShare": {name: quantities(share.fair_share) for name, share in view.shares.items()},
    }


def encode_reservations(view: AccountantView) -> dict[str, Any]:
    """Encode the reservations for admitted resizes that no node has reported yet."""
    return {
        "time": moment(view.capture.taken),
        "reservations": [encode_reservation(uid, each) for uid, each in view.capture.ledger.coming().items()],
        "byQueue": {name: _encode_cpu_memory(amounts) for name, amounts in view.reserved.items()},
    }


def encode_reservation(uid: str, reservation: Reservation) -> dict[str, Any]:
    """Encode one reservation. The key `held` is the amount that is still reserved."""
    return {
        "uid": uid,
        "pod": reservation.pod,
        "queue": reservation.queue,
        "preemptible": reservation.preemptible,
        "target": _encode_cpu_memory(reservation.target),
        "held": _encode_cpu_memory(reservation.held),
        "expires": moment(reservation.expires),
    }


def encode_nodes(view: AccountantView) -> dict[str, Any]:
    """Encode the accounting status of all nodes: each node's data source, and the nodes that have no data."""
    taken = view.capture
    return {
        "time": moment(taken.taken),
        "complete": taken.complete,
        "nodes": {
            name: {
                "source": "api" if stamp is None else "report",
                **({} if stamp is None else {"epoch": str(stamp[0]), "generation": stamp[1]}),
                **({"staleSince": moment(taken.stale_since[name])} if name in taken.stale_since else {}),
            }
            for name, stamp in sorted(taken.nodes.items(), key=itemgetter(0))
        },
        "missing": sorted(taken.missing),
        "disagreements": [
            {"node": node, "uid": uid, "since": moment(since)}
            for node, pods in taken.disagreements.items()
            for uid, since in pods.items()
        ],
    }
