"""Replays recorded queue decisions: fair share, queue order, reclaim, queue capacity and resize admission."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from pinfold.parts.queues.display.encode import number
from pinfold.parts.queues.display.encode import quantities as by_resource
from pinfold.parts.queues.formats.queue_objects import decode_pod_group, decode_priority_class, decode_queue
from pinfold.parts.queues.rules.capacity import (
    CapacityAnswer,
    Task,
    job_over_capacity,
    non_preemptible_over_quota,
    requested_by,
)
from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.order import Contender, compare
from pinfold.parts.queues.rules.reclaim import Reclaimer, Victims, can_reclaim, keeps_victim, level_queues, reclaimable
from pinfold.parts.queues.rules.resize_admission import Rejection, ResizeOptions, decide_resize
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.values import (
    DEFAULT_QUEUE_PRIORITY,
    RESOURCES,
    Queue,
    QueueShare,
    QueueShares,
    ResourceQuantities,
)
from pinfold.pods.formats.pods import decode_pod
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.tools.replay.runner import Context


def _decode_quantities(record: Mapping[str, Any] | None) -> ResourceQuantities:
    """Decode `{cpu, memory, gpu}`. An absent resource is 0."""
    record = record or {}
    return ResourceQuantities(*(float(record.get(resource) or 0) for resource in RESOURCES))


def _decode_queue_share(record: JSONObject) -> QueueShare:
    """Decode a recorded queue and its per-resource amounts. An absent amount is 0."""

    def decode_resource_amounts(field_name: str) -> ResourceQuantities:
        return ResourceQuantities(*(float((record.get(resource) or {}).get(field_name, 0)) for resource in RESOURCES))

    queue = Queue(
        name=record["name"],
        parent=record.get("parent") or "",
        priority=DEFAULT_QUEUE_PRIORITY if record.get("priority") is None else record["priority"],
        created=record.get("created") or 0,
        deserved=decode_resource_amounts("deserved"),
        limit=decode_resource_amounts("limit"),
        over_quota_weight=decode_resource_amounts("overQuotaWeight"),
    )
    return QueueShare(
        queue,
        allocated=decode_resource_amounts("allocated"),
        allocated_non_preemptible=decode_resource_amounts("allocatedNonPreemptible"),
        request=decode_resource_amounts("request"),
        usage=decode_resource_amounts("usage"),
        fair_share=decode_resource_amounts("fairShare"),
    )


def _decode_queue_shares(records: Iterable[JSONObject]) -> dict[str, QueueShare]:
    """Decode recorded queues into a map by name."""
    return {record["name"]: _decode_queue_share(record) for record in records}


def fair_share(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `fair_share` record. As in KAI-Scheduler, queues that are not connected to the hierarchy are omitted."""
    shares = _decode_queue_shares(record_input["queues"])
    tree, _ = build(share.queue for share in shares.values())
    options = QueueOptions(k_value=record_input.get("kValue", 1.0), profile=Profile.parse(context.profile))
    answer = divide_cluster(tree, shares, _decode_quantities(record_input["total"]), options)
    return {"fairShare": {name: by_resource(share) for name, share in answer.shares.items()}}


def queue_order(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `queue_order` record, which compares two queues.

    Return which queue comes first, the rule that decided the order, and the result with the two queues swapped.
    """
    left, right = (_decode_queue_to_compare(record_input[side]) for side in ("left", "right"))
    total = _decode_quantities(record_input["total"])
    off = QueueOptions(profile=Profile.parse(context.profile))
    return {
        "off": _compare_queues_both_ways(left, right, total, off),
        "on": _compare_queues_both_ways(left, right, total, replace(off, queue_priority_in_quota_reclaim=True)),
    }


def _decode_queue_to_compare(record: JSONObject) -> Contender:
    victims = tuple(map(_decode_quantities, record.get("victims") or ()))
    return Contender(_decode_queue_share(record["queue"]), _decode_quantities(record.get("job")), victims)


def _compare_queues_both_ways(
    left: Contender, right: Contender, total: ResourceQuantities, options: QueueOptions
) -> Mapping[str, Any]:
    order = compare(left, right, total, options)
    swapped = compare(right, left, total, options)
    return {
        "result": -1 if order.left_first else 1,
        "swapped": -1 if swapped.left_first else 1,
        "step": order.rule.value,
    }


def reclaim_scenario(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `reclaimable` record twice: with `queuePriorityInQuotaReclaim` disabled, and with it enabled."""
    shares = _decode_queue_shares(record_input["queues"])
    wanted = record_input["reclaimer"]
    reclaimer = Reclaimer(wanted["queue"], _decode_quantities(wanted["resources"]), wanted["preemptible"])
    victims = [
        Victims(group["queue"], tuple(map(_decode_quantities, group["resources"]))) for group in record_input["victims"]
    ]
    off = QueueOptions(
        saturation_multiplier=record_input.get("saturationMultiplier", 1.0), profile=Profile.parse(context.profile)
    )
    return {
        "canReclaimResources": can_reclaim(shares, reclaimer, off).allowed,
        "leveled": [_encode_reclaim_ancestor_queues(shares, reclaimer.queue, group.queue) for group in victims],
        "off": _evaluate_reclaim(shares, reclaimer, victims, off),
        "on": _evaluate_reclaim(shares, reclaimer, victims, replace(off, queue_priority_in_quota_reclaim=True)),
    }


def _encode_reclaim_ancestor_queues(
    shares: QueueShares, reclaimer_queue: str, victim_queue: str
) -> Mapping[str, str | None]:
    level = level_queues(shares, reclaimer_queue, victim_queue)
    return {
        "victim": victim_queue,
        "reclaimerSide": level.reclaimer_side.queue.name if level else None,
        "victimSide": level.victim_side.queue.name if level else None,
    }


def _evaluate_reclaim(
    shares: QueueShares, reclaimer: Reclaimer, victims: Sequence[Victims], options: QueueOptions
) -> Mapping[str, Any]:
    return {
        "filterVictim": {
            group.queue: keeps_victim(shares, reclaimer, group.queue, options).allowed for group in victims
        },
        "reclaimable": reclaimable(shares, reclaimer, victims, options).allowed,
    }


def capacity_policy(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `capacity_policy` record: check a job against its queue's limit and non-preemptible quota."""
    shares = _decode_queue_shares(record_input["queues"])
    job = record_input["job"]
    tasks = [
        Task(_decode_quantities(task), task.get("gpuMemoryMiB") or 0, task.get("gpuDevices") or 0)
        for task in job["tasks"]
    ]
    requested = requested_by(tasks, record_input.get("maxNodeGPUMemoryMiB"))
    options = QueueOptions(profile=Profile.parse(context.profile))
    preemptible = job["preemptible"]
    over_capacity = job_over_capacity(shares, job["queue"], requested, preemptible=preemptible, options=options)
    over_quota = non_preemptible_over_quota(shares, job["queue"], requested, preemptible=preemptible, options=options)
    return {
        "jobOverQueueCapacity": _encode_capacity_result(over_capacity),
        "nonPreemptibleOverQuota": _encode_capacity_result(over_quota),
    }


def _encode_capacity_result(result: CapacityAnswer) -> Mapping[str, Any]:
    if (step := result.failed) is None:
        return {"schedulable": True}
    return {
        "schedulable": False,
        "reason": result.reason,
        "queue": step.queue,
        "resource": step.resource.value if step.resource is not None else "",
        "message": result.message,
    }


def resize_admission(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `resize_admission` record. As in KAI-Scheduler, pod-level requests and other schedulers' pods are ignored."""
    options = record_input["options"]
    directory = Directory.of(
        map(decode_queue, record_input["queues"]),
        map(decode_pod_group, record_input["podGroups"]),
        map(decode_priority_class, record_input["priorityClasses"]),
    )
    answer = decide_resize(
        decode_pod(record_input["oldPod"]),
        decode_pod(record_input["newPod"]),
        directory,
        ResizeOptions(
            scheduler_name=options["schedulerName"],
            validate_quota=options["validateQuota"],
            block_upsize_on_bounded_queues=options["blockUpsizeOnBoundedQueues"],
            pod_level=False,
            other_schedulers=False,
        ),
    )
    output: dict[str, Any] = {
        "allowed": answer.allowed,
        "delta": {name: str(amount) for name, amount in answer.delta.items()},
        "podAllocated": answer.pod_allocated,
    }
    if answer.preemptible is not None:
        output["preemptible"] = answer.preemptible
    if answer.rejection is not None:
        output["message"] = answer.message
        output["rejection"] = _encode_rejection(answer.rejection)
    return output


def _encode_rejection(rejection: Rejection) -> Mapping[str, Any]:
    return {
        "queue": rejection.queue,
        "resource": rejection.resource.value,
        "boundKind": rejection.bound_kind.value,
        "mode": rejection.mode.value,
        "allocatedKind": rejection.allocated_kind,
        "allocated": rejection.allocated,
        "delta": rejection.delta,
        "bound": number(rejection.bound),
    }
