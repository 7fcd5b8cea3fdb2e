"""Sends an agent's snapshot to `pinfold explain`, which then does the work in its own process."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from pinfold.checkpoints.formats import state as state_format
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.pods.formats.resource_lists import decode_resources, encode_resources
from pinfold.pods.formats.stored_pods import decode_stored_pod, encode_stored_pod
from pinfold.policies.managers import start
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decision_log.node import JSONObject, decode_config, decode_machine
from pinfold.reconcile.decision_log.records import (
    decode_device_nodes,
    encode_config,
    encode_device_nodes,
    topology_record,
)
from pinfold.reconcile.observation import RejectedPod
from pinfold.support.parsing.fields import Field


def encode_snapshot(node: NodeSnapshot) -> dict[str, Any]:
    """Encode a snapshot as JSON values. The format is internal: only the same version of pinfold decodes it."""
    machine, devices, hugepages = node.managers.machine, node.devices, node.hugepages
    return {
        "machine": topology_record(machine)["input"],
        "memoryBytes": machine.memory_bytes,
        "isolated": str(machine.isolated),
        "config": encode_config(node.managers.config),
        "removesPodQuotas": node.managers.config.removes_pod_quotas,
        "capacity": encode_resources(node.capacity.capacity),
        "allocatable": encode_resources(node.capacity.allocatable),
        "hasKubelet": node.capacity.has_kubelet,
        "state": state_format.encode(node.state).decode(),
        "hugepages": hugepages
        and [hugepages.rule, [[key, dict(each)] for key, each in hugepages.free.items()], sorted(hugepages.running)],
        "paused": node.is_paused,
        "standalone": node.is_standalone,
        "queueLabel": node.queue_label,
        "rejected": [[encode_stored_pod(entry.pod), entry.reason, entry.message] for entry in node.rejected],
        "devices": {
            "pods": {
                uid: {name: encode_device_nodes(held) for name, held in each.items()}
                for uid, each in devices.pods.items()
            },
            "allocatable": None if devices.allocatable is None else encode_device_nodes(devices.allocatable),
            "asked": None if devices.asked is None else sorted(devices.asked),
            "tokens": {uid: sorted(ids) for uid, ids in devices.tokens.items()},
            "claimable": encode_device_nodes(devices.claimable),
            "claims": {uid: [claims.devices, sorted(claims.resources)] for uid, claims in devices.claims.items()},
            "plain": {name: getattr(devices, name) for name in _PLAIN_DEVICE_FIELDS},
        },
    }


_PLAIN_DEVICE_FIELDS = ("answering", "wait_seconds", "error", "has_tokens", "kubelet_policy", "kubelet_scope")


def _decode_claims(devices: Iterable[tuple[str, str, int | None, list[str]]], resources: Iterable[str]) -> PodClaims:
    claimed = (ClaimedDevice(driver, name, node, tuple(containers)) for driver, name, node, containers in devices)
    return PodClaims(tuple(claimed), frozenset(resources))


def decode_snapshot(fields: JSONObject) -> NodeSnapshot:
    """Decode the output of `encode_snapshot`. Only the agent can explain a pod in a queue, or one with `near=`."""
    root, devices, hugepages = Field(fields), fields["devices"], fields["hugepages"]
    machine = replace(
        decode_machine(fields["machine"]),
        memory_bytes=fields["memoryBytes"],
        isolated=CPUSet.parse(fields["isolated"]),
    )
    config = replace(
        decode_config(fields["config"]),
        feature_gates=fields["config"]["feature_gates"],
        removes_pod_quotas=fields["removesPodQuotas"],
    )
    amounts = decode_resources(root["capacity"]), decode_resources(root["allocatable"])
    return NodeSnapshot(
        managers=start(machine, config),
        capacity=NodeCapacity(*amounts, has_kubelet=fields["hasKubelet"]),
        state=state_format.decode(fields["state"].encode()),
        hugepages=hugepages
        and FreeHugepages(FreeHugepagesRule(hugepages[0]), dict(hugepages[1]), frozenset(hugepages[2])),
        is_paused=fields["paused"],
        is_standalone=fields["standalone"],
        devices=NodeDevices(
            pods={uid: each.mapping(decode_device_nodes) for uid, each in root["devices"]["pods"].entries()},
            allocatable=None
            if devices["allocatable"] is None
            else decode_device_nodes(devices["allocatable"], "devices"),
            asked=None if devices["asked"] is None else frozenset(devices["asked"]),
            tokens={uid: frozenset(ids) for uid, ids in devices["tokens"].items()},
            claimable=decode_device_nodes(devices["claimable"], "claimable"),
            claims={uid: _decode_claims(*fields) for uid, fields in devices["claims"].items()},
            **devices["plain"],
        ),
        queue_label=fields["queueLabel"],
        rejected=tuple(RejectedPod(decode_stored_pod(pod), *why) for pod, *why in fields["rejected"]),
        queues=None,
        locate_device=lambda desired: desired,
    )
