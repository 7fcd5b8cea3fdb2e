"""Encodes the node occupancy report and the pod placement annotations for schedulers and accountants.

See docs/guides/occupancy.md. The accountant decodes reports in `pinfold.parts.queues.accounting.node_report`. CPU lists use
the kernel's format, resource lists use Kubernetes quantities, and zone amounts are plain numbers of CPUs or bytes.

To add a field to the report, declare it in `../rules/values.py`, set it in
`../rules/report.py`, and
encode it here.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from pinfold.model.cpuset import NodeMask, node_ids
from pinfold.model.derived import IncrementalCache, find_changed_keys
from pinfold.model.occupancy import PendingPod
from pinfold.model.pod import ResourceList
from pinfold.model.quantity import Quantity, QuantityFormat
from pinfold.model.queue import PriorityClass
from pinfold.model.state import Shortfall
from pinfold.occupancy.rules.values import (
    Amounts,
    ContainerOccupancy,
    Held,
    Holdings,
    Occupancy,
    PodOccupancy,
    PodShortage,
    ResizeReport,
    Terms,
    Zone,
)
from pinfold.policies.pods.priority_classes import PriorityClasses
from pinfold.reconcile.queue_gate import Answer, QueueVerdict
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact, encode_member

SCHEMA = 1
PENDING_SCHEMA = 2  # adds `pending`. A report without waiting pods has schema 1, as the manual promises.
OBSERVED = "kai.scheduler/numa-placement-observed"  # the annotation whose value `encode_placement` returns
MEMORY_GROUPS = "kai.scheduler/numa-memory-groups-observed"


def zone_name(node: int) -> str:
    """Return the zone name of a NUMA node, as used in NodeResourceTopology and the placement annotation."""
    return f"node-{node}"


class OccupancyEncoder:
    """An encoder for a node's full occupancy reports. It caches each pod's JSON text, because most pods do not change."""

    def __init__(self) -> None:
        self._texts: IncrementalCache[str, str] = IncrementalCache()

    def encode(self, report: Occupancy) -> str:
        """Encode the full report as one line of JSON."""
        texts = self._texts.update(lambda uid: encode_member(uid, encode_pod(report.pods[uid])), report.pods)
        pods = ",".join(texts.values())
        return f'{compact(_encode_node_fields(report))[:-1]},"pods":{{{pods}}},"gone":[]}}'


def encode_occupancy(report: Occupancy) -> str:
    """Encode a full occupancy report as one line of JSON."""
    return OccupancyEncoder().encode(report)


def encode_changes(base: Occupancy, report: Occupancy) -> str:
    """Encode a delta report: the changes since `base`, an earlier report of the same node.

    The delta can be applied only to `base`.
    """
    uids = [uid for uid in find_changed_keys(base.pods, report.pods) if base.pods.get(uid) != report.pods.get(uid)]
    changed = {uid: encode_pod(report.pods[uid]) for uid in uids if uid in report.pods}
    gone = [uid for uid in uids if uid not in report.pods]
    stamp = {"base": {"epoch": str(base.epoch), "generation": base.generation}}
    return compact({**_encode_node_fields(report), **stamp, "pods": changed, "gone": gone})


def _encode_node_fields(report: Occupancy) -> dict[str, Any]:
    return {
        "schema": PENDING_SCHEMA if report.pending else SCHEMA,
        "node": report.node,
        "bootId": report.boot_id,
        "epoch": str(report.epoch),
        "generation": report.generation,
        "time": datetime.fromtimestamp(report.time_seconds, UTC).isoformat(timespec="microseconds"),
        "policies": {
            "cpuManagerPolicy": report.policies.cpu,
            "memoryManagerPolicy": report.policies.memory,
            "topologyManagerPolicy": report.policies.topology,
            "topologyManagerScope": report.policies.scope,
        },
        "capacity": _encode_resources(report.capacity),
        "allocatable": _encode_resources(report.allocatable),
        "reserved": _encode_resources(report.reserved),
        "totals": _encode_resources(report.totals),
        "zones": [_encode_zone(zone) for zone in report.zones],
        **({"pending": [_encode_pending_pod(*each) for each in report.pending.items()]} if report.pending else {}),
    }


def _encode_pending_pod(uid: str, pod: PendingPod) -> dict[str, Any]:
    gpus = pod.gpu_hundredths / 100
    return {
        "uid": uid,
        "namespace": pod.namespace,
        "name": pod.name,
        **({} if pod.priority is None else {"priority": pod.priority}),
        "queue": pod.queue,
        "podGroup": pod.pod_group,
        **({} if pod.preemptible is None else {"preemptible": pod.preemptible}),
        "requested": _encode_resources(pod.requested),
        "effective": _encode_resources(pod.effective),
        **({"gpus": gpus if pod.effective else 0.0, "requestedGpus": gpus} if gpus else {}),
        "reason": pod.reason,
        "message": pod.message,
        "awaitsQueue": pod.awaits_queue,
    }


def encode_priority_classes(classes: PriorityClasses) -> dict[str, Any]:
    """Encode the classes in an accountant's response to a full report."""
    return {name: {"value": known.value, "globalDefault": known.global_default} for name, known in classes.items()}


def decode_priority_classes(classes: object) -> PriorityClasses:
    """Decode the output of `encode_priority_classes`; None stands for no classes. Raises FieldError."""
    return {
        name: PriorityClass(name, fields["value"].integer() or 0, bool(fields.get("globalDefault").boolean()))
        for name, fields in Field(classes).entries()
    }


def encode_queue_answers(verdicts: Mapping[str, QueueVerdict]) -> list[dict[str, Any]]:
    """Encode an accountant's verdicts, by UID, on the pods of a report that await their queue."""
    return [
        {
            "uid": uid,
            "allowed": each.allowed,
            "queue": each.queue,
            "message": each.message,
            "hint": each.hint,
            "unchecked": each.is_unchecked,
        }
        for uid, each in verdicts.items()
    ]


def decode_queue_answers(answers: object) -> dict[str, QueueVerdict]:
    """Decode the output of `encode_queue_answers`; None stands for no answers. Raises FieldError."""
    return {
        each["uid"].text(): QueueVerdict(
            Answer.ALLOWED if each["allowed"].boolean() else Answer.REJECTED,
            each.get("queue").text(),
            each.get("message").text(),
            each.get("hint").text(),
            is_unchecked=bool(each.get("unchecked").boolean()),
        )
        for each in Field(answers).elements()
    }


def _encode_resources(resources: ResourceList) -> dict[str, str]:
    return {name: str(amount) for name, amount in sorted(resources.items())}


def _encode_zone(zone: Zone) -> dict[str, Any]:
    return {
        "name": zone_name(zone.node),
        "cpus": str(zone.cpus),
        "reservedCpus": str(zone.reserved),
        "exclusiveCpus": str(zone.exclusive),
        "distances": {zone_name(node): distance for node, distance in zone.distances.items()},
        "resources": {name: _encode_zone_amounts(amounts) for name, amounts in zone.resources.items()},
        **(
            {"devices": {name: _encode_zone_amounts(each) for name, each in zone.devices.items()}}
            if zone.devices
            else {}
        ),
    }


def _encode_zone_amounts(amounts: Amounts) -> dict[str, int]:
    return {
        "capacity": amounts.capacity,
        "allocatable": amounts.allocatable,
        "held": amounts.held,
        "free": amounts.free,
        "available": amounts.free if amounts.available is None else amounts.available,
    }


def encode_pod(pod: PodOccupancy) -> dict[str, Any]:
    """Encode one pod's entry in the occupancy report."""
    return {
        "namespace": pod.namespace,
        "name": pod.name,
        "qos": str(pod.qos),
        "phase": str(pod.phase),
        **({} if pod.priority is None else {"priority": pod.priority}),
        "queue": pod.queue,
        "podGroup": pod.pod_group,
        **({} if pod.preemptible is None else {"preemptible": pod.preemptible}),
        **_encode_requests(pod.terms),
        **_encode_gpus(pod),
        "resize": _encode_resize(pod.resize),
        "held": _encode_allocations(pod.held),
        **{name: text for name, text in (("unplaced", pod.unplaced), ("degraded", pod.degraded)) if text},
        **({} if pod.shortage is None else {"shortage": _encode_shortage(pod.shortage)}),
        "containers": [_encode_container(container) for container in pod.containers],
    }


def _encode_container(container: ContainerOccupancy) -> dict[str, Any]:
    return {
        "name": container.name,
        "kind": str(container.kind),
        **_encode_requests(container.terms),
        "held": _encode_allocations(container.held),
    }


def _encode_requests(requests: Terms) -> dict[str, Any]:
    return {
        "requested": _encode_resources(requests.desired),
        "allocated": _encode_resources(requests.allocated),
        "actual": _encode_resources(requests.actual),
        "effective": _encode_resources(requests.effective),
    }


def _encode_gpus(pod: PodOccupancy) -> dict[str, Any]:
    """Encode a pod's GPUs as KAI-Scheduler counts them. The result is empty for a pod without GPUs."""
    found: dict[str, Any] = {}
    if pod.gpu_hundredths or pod.requested_gpu_hundredths or pod.gpu_memory is not None:
        found = {"gpus": pod.gpu_hundredths / 100, "requestedGpus": pod.requested_gpu_hundredths / 100}
    if pod.gpu_memory is not None:
        found["gpuMemory"] = pod.gpu_memory._asdict()
    return found


def _encode_resize(resize: ResizeReport) -> dict[str, Any]:
    return {
        "state": str(resize.state),
        **{name: text for name, text in (("reason", resize.reason), ("message", resize.message)) if text},
        **({"shortfall": [_encode_resource_shortfall(lack) for lack in resize.shortfall]} if resize.shortfall else {}),
    }


def _encode_shortage(shortage: PodShortage) -> dict[str, Any]:
    return {"reason": shortage.reason, "missing": list(map(_encode_resource_shortfall, shortage.missing))}


def _encode_resource_shortfall(shortfall: Shortfall) -> Mapping[str, Any]:
    unit = {"milliCpus": shortfall.amount} if shortfall.resource == "cpu" else {"amount": shortfall.amount}
    return {"resource": shortfall.resource, **unit, "zones": _format_zone_names(shortfall.nodes)}


def _format_zone_names(nodes: NodeMask) -> list[str]:
    return [zone_name(node) for node in node_ids(nodes)]


def _encode_allocations(allocations: Holdings) -> dict[str, Any]:
    return {
        zone_name(node): {"cpus": str(each.cpus), "memory": dict(sorted(each.memory.items()))}
        for node, each in allocations.items()
    }


def encode_placement(held: Holdings, devices: Mapping[int, Mapping[str, int]] | None = None) -> str | None:
    """Return the value of the `kai.scheduler/numa-placement-observed` annotation, or None if the pod holds nothing.

    The value is a compact JSON array of zones sorted by name, with sorted keys and canonical decimal quantities. It must
    match the output of KAI-Scheduler's exporter exactly, or the exporter rewrites the annotation.

    devices: the number of the pod's devices, by NUMA node and resource.
    """
    zones, devices = [], devices or {}
    for name, node in sorted((zone_name(node), node) for node in {*held, *devices}):
        own = held.get(node, Held())
        amounts = {**devices.get(node, {}), **own.memory, "cpu": len(own.cpus)}
        if listed := {kind: str(Quantity.of(amount)) for kind, amount in sorted(amounts.items()) if amount}:
            zones.append({"zone": name, "amount": listed})
    return compact(zones) if zones else None


def encode_kai_annotations(report: Occupancy, uid: str) -> tuple[str | None, str | None]:
    """Return a pod's values of OBSERVED and MEMORY_GROUPS; None for no annotation.

    Without a value, KAI-Scheduler's `numa` plugin uses what it predicted when it bound the pod. Without either, it takes a
    Guaranteed pod's memory groups as unknown, and binds no other Guaranteed pod to the node.
    Source: KAI-Scheduler's pkg/scheduler/plugins/numa, seed_placements.go and memory_seed.go.
    """
    pod = report.pods[uid]
    placement = encode_placement(pod.held, pod.devices)
    if pod.memory_groups is None:
        return placement, None
    if placement is None and pod.pod_group and not pod.unplaced:
        # The prediction is outdated after a resize to a fractional CPU request. The plugin ignores an empty array.
        placement = compact([{"zone": zone_name(report.zones[0].node), "amount": {}}])
    groups = [
        {
            "memoryNodes": _format_zone_names(nodes),
            "amount": {kind: str(Quantity.of(size, QuantityFormat.BINARY_SI)) for kind, size in sorted(sizes.items())},
        }
        for nodes, sizes in sorted(pod.memory_groups.items(), key=lambda group: _format_zone_names(group[0]))
    ]
    return placement, compact(groups)
