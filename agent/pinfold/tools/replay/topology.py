"""Replays `topology` records, which derive the kubelet's CPU topology from the CPU list that Linux reports."""

from collections.abc import Mapping
from typing import Any

from pinfold.reconcile.decision_log.node import JSONObject, decode_machine
from pinfold.tools.replay.runner import Context


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay a `topology` record, and return the CPU topology as the kubelet would discover it.

    The replay runner also saves this topology, so that later records can refer to it by ID.
    """
    topology = decode_machine(record_input).topology
    return {
        "num_cpus": topology.num_cpus,
        "num_cores": len(topology.core_masks),
        "num_sockets": len(topology.socket_masks),
        "num_numa_nodes": len(topology.numa_masks),
        "num_uncore_caches": len(topology.uncore_masks),
        "cpus_per_core": topology.cpus_per_core,
        "cpus_per_socket": topology.cpus_per_socket,
        "cpus_per_uncore": topology.cpus_per_uncore,
        "cpu": {
            str(cpu.id): {"core": cpu.core, "socket": cpu.socket, "numa": cpu.numa, "uncore": cpu.uncore}
            for cpu in topology.cpus
        },
    }
