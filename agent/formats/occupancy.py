"""What pods occupy, for schedulers and accountants (docs/concepts/reports.md): node reports as JSON, and each pod's annotation.

An accountant reads the same bytes (`agent.queues.accounting.node_report`, which skips what queues do not need). Lists of CPUs
are in kernel form, resource lists are Kubernetes' own, amounts of zones plain numbers: CPUs and bytes.

To add a field to the report: `agent/model/occupancy.py` has it, `agent/policy/occupancy.py` fills it, this file writes it.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from agent.formats.json_text import compact, member
from agent.model.cpuset import NodeMask, node_ids
from agent.model.derived import Derived, changed_keys
from agent.model.occupancy import (
    Amounts,
    ContainerOccupancy,
    Holdings,
    Occupancy,
    PodOccupancy,
    ResizeReport,
    Terms,
    Zone,
)
from agent.model.pod import ResourceList
from agent.model.quantity import Quantity
from agent.model.state import Shortfall

SCHEMA = 1
OBSERVED = "kai.scheduler/numa-placement-observed"  # the annotation of `encode_placement`


def zone_name(node: int) -> str:
    """A NUMA node as NodeResourceTopology and the placement annotation call it."""
    return f"node-{node}"


class OccupancyEncoder:
    """Writes full reports of one node. Keeps the text of every pod, since most do not change from one to the next."""

    def __init__(self) -> None:
        self._texts: Derived[str, str] = Derived()

    def encode(self, report: Occupancy) -> str:
        """The full report on one line."""
        texts = self._texts.update(lambda uid: member(uid, encode_pod(report.pods[uid])), report.pods)
        pods = ",".join(texts.values())
        return f'{compact(_head(report))[:-1]},"pods":{{{pods}}},"gone":[]}}'


def encode_occupancy(report: Occupancy) -> str:
    """One full report, on one line."""
    return OccupancyEncoder().encode(report)


def encode_changes(base: Occupancy, report: Occupancy) -> str:
    """What is different since `base`, an earlier report of the same node: to be applied to that one only."""
    uids = [uid for uid in changed_keys(base.pods, report.pods) if base.pods.get(uid) != report.pods.get(uid)]
    changed = {uid: encode_pod(report.pods[uid]) for uid in uids if uid in report.pods}
    gone = [uid for uid in uids if uid not in report.pods]
    stamp = {"base": {"epoch": str(base.epoch), "generation": base.generation}}
    return compact({**_head(report), **stamp, "pods": changed, "gone": gone})


def _head(report: Occupancy) -> dict[str, Any]:
    return {
        "schema": SCHEMA,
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
        "capacity": _resources(report.capacity),
        "allocatable": _resources(report.allocatable),
        "reserved": _resources(report.reserved),
        "totals": _resources(report.totals),
        "zones": [_zone(zone) for zone in report.zones],
    }


def _resources(resources: ResourceList) -> dict[str, str]:
    return {name: str(amount) for name, amount in sorted(resources.items())}


def _zone(zone: Zone) -> dict[str, Any]:
    return {
        "name": zone_name(zone.node),
        "cpus": str(zone.cpus),
        "reservedCpus": str(zone.reserved),
        "exclusiveCpus": str(zone.exclusive),
        "distances": {zone_name(node): distance for node, distance in zone.distances.items()},
        "resources": {name: _zone_amounts(amounts) for name, amounts in zone.resources.items()},
        **({"devices": {name: _zone_amounts(each) for name, each in zone.devices.items()}} if zone.devices else {}),
    }


def _zone_amounts(amounts: Amounts) -> dict[str, int]:
    return {
        "capacity": amounts.capacity,
        "allocatable": amounts.allocatable,
        "held": amounts.held,
        "free": amounts.free,
        "available": amounts.free if amounts.available is None else amounts.available,
    }


def encode_pod(pod: PodOccupancy) -> dict[str, Any]:
    """One pod's entry."""
    return {
        "namespace": pod.namespace,
        "name": pod.name,
        "qos": str(pod.qos),
        "phase": str(pod.phase),
        **({} if pod.priority is None else {"priority": pod.priority}),
        "queue": pod.queue,
        "podGroup": pod.pod_group,
        **({} if pod.preemptible is None else {"preemptible": pod.preemptible}),
        **_terms(pod.terms),
        **_gpus(pod),
        "resize": _resize(pod.resize),
        "held": _held(pod.held),
        **{name: text for name, text in (("unplaced", pod.unplaced), ("degraded", pod.degraded)) if text},
        "containers": [_container(container) for container in pod.containers],
    }


def _container(container: ContainerOccupancy) -> dict[str, Any]:
    return {
        "name": container.name,
        "kind": str(container.kind),
        **_terms(container.terms),
        "held": _held(container.held),
    }


def _terms(terms: Terms) -> dict[str, Any]:
    return {
        "requested": _resources(terms.desired),
        "allocated": _resources(terms.allocated),
        "actual": _resources(terms.actual),
        "effective": _resources(terms.effective),
    }


def _gpus(pod: PodOccupancy) -> dict[str, Any]:
    """Devices as KAI counts them, for pods that have any."""
    found: dict[str, Any] = {}
    if pod.gpu_hundredths or pod.requested_gpu_hundredths or pod.gpu_memory is not None:
        found = {"gpus": pod.gpu_hundredths / 100, "requestedGpus": pod.requested_gpu_hundredths / 100}
    if pod.gpu_memory is not None:
        found["gpuMemory"] = pod.gpu_memory._asdict()
    return found


def _resize(resize: ResizeReport) -> dict[str, Any]:
    return {
        "state": str(resize.state),
        **{name: text for name, text in (("reason", resize.reason), ("message", resize.message)) if text},
        **({"shortfall": [_shortfall(lack) for lack in resize.shortfall]} if resize.shortfall else {}),
    }


def _shortfall(lack: Shortfall) -> Mapping[str, Any]:
    unit = {"milliCpus": lack.amount} if lack.resource == "cpu" else {"amount": lack.amount}
    return {"resource": lack.resource, **unit, "zones": _zone_names(lack.nodes)}


def _zone_names(nodes: NodeMask) -> list[str]:
    return [zone_name(node) for node in node_ids(nodes)]


def _held(held: Holdings) -> dict[str, Any]:
    return {
        zone_name(node): {"cpus": str(each.cpus), "memory": dict(sorted(each.memory.items()))}
        for node, each in held.items()
    }


def encode_placement(held: Holdings) -> str | None:
    """The annotation `kai.scheduler/numa-placement-observed` of a pod that holds this; None where it must not have one.

    As KAI-Scheduler's exporter writes it, since string equality decides whether that one would write again: a compact JSON
    array of zones in the order of their names, amounts with sorted keys and canonical decimal quantities.
    """
    zones = []
    for name, node in sorted((zone_name(node), node) for node in held):
        amounts = {kind: size for kind, size in held[node].memory.items() if size}
        if held[node].cpus:
            amounts["cpu"] = len(held[node].cpus)
        if amounts:
            listed = {kind: str(Quantity.of(amount)) for kind, amount in sorted(amounts.items())}
            zones.append({"zone": name, "amount": listed})
    return compact(zones) if zones else None
