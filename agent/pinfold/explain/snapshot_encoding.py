"""Sends an agent's snapshot to `pinfold explain`, which then does the work in its own process."""

from typing import Any

from pinfold.checkpoints.formats import state as state_format
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.explain.rules.suspension import RELEASED
from pinfold.pods.formats.stored_pods import decode_stored_pod, encode_stored_pod
from pinfold.reconcile.decision_log import records
from pinfold.reconcile.decision_log.node import JSONObject, decode_machine, decode_node
from pinfold.reconcile.observation import RejectedPod


def encode_snapshot(node: NodeSnapshot) -> dict[str, Any]:
    """Encode a snapshot as JSON values. The format is internal: only the same version of pinfold decodes it."""
    return {
        "machine": records.topology_record(node.managers.machine)["input"],
        **records.encode_node(node.managers, node.capacity),
        "state": state_format.encode(node.state).decode(),
        "hugepages": records.encode_hugepages(node.hugepages),
        "paused": node.is_paused,
        "standalone": node.is_standalone,
        "released": node.suspension is RELEASED,
        "stall": node.stall,
        "queueLabel": node.queue_label,
        "rejected": [[encode_stored_pod(entry.pod), entry.reason, entry.message] for entry in node.rejected],
        "releasable": node.releasable,
        "devices": records.encode_node_devices(node.devices),
    }


def decode_snapshot(fields: JSONObject) -> NodeSnapshot:
    """Decode the output of `encode_snapshot`. Only the agent can explain a pod in a queue, or one with `near=`."""
    managers, capacity = decode_node(decode_machine(fields["machine"]), fields)
    return NodeSnapshot(
        managers=managers,
        capacity=capacity,
        state=state_format.decode(fields["state"].encode()),
        hugepages=records.decode_hugepages(fields["hugepages"]),
        is_paused=fields["paused"],
        is_standalone=fields["standalone"],
        suspension=RELEASED if fields["released"] else None,
        stall=fields["stall"],
        devices=records.decode_node_devices(fields["devices"]),
        queue_label=fields["queueLabel"],
        rejected=tuple(RejectedPod(decode_stored_pod(pod), *why) for pod, *why in fields["rejected"]),
        releasable=tuple(fields["releasable"]),
        queues=None,
        locate_device=lambda desired: desired,
    )
