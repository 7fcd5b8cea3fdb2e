"""The checks with which `pinfold pin` rejects a pin that its workload could not use.

A pin is not allocated hugepages, but those that a running workload has mapped must fit its new NUMA nodes. A stopped service is
not checked for that.
"""

from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.commands.pin.clients import (
    HostClients,
)
from pinfold.commands.pin.manifest import (
    read_other_pins,
)
from pinfold.daemon.control.client import PinRejectedError
from pinfold.enforcement.rules.pin_limits import Size
from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import CPU, MEMORY
from pinfold.model.quantity import Quantity
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.pins import services
from pinfold.pins.formats.unit_files import unit_cgroup
from pinfold.pins.service_affinity import AgentKnowledge, check_own_cpus
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.memorymanager.missing_memory import count_bytes_to_move, sum_available, sum_on_nodes


def check_required_resources(limits: Mapping[str, Quantity], *, needs_memory: bool) -> None:
    if CPU not in limits:
        raise BadInputError("missing --cpu", hint="the first `pinfold pin` of a workload needs --cpu")
    if MEMORY not in limits and needs_memory:
        hint = "add a limit above the workload's peak usage, such as --memory 4Gi; memoryManagerPolicy Static pins that amount"
        raise BadInputError("missing --memory", hint=hint)


def check_settings(
    clients: HostClients,
    service: str,
    slice_name: str,
    path: Path,
    manifest: str,
    knowledge: AgentKnowledge,
    earlier_size: Size | None,
) -> list[str]:
    """Raise ServiceError if the workload could not use the allocation that its new manifest requests. Return warnings."""
    warnings = []
    own = [each.pod for each in decode_manifests(manifest.encode(), str(path)).pods]
    others = read_other_pins(path)
    size, total = Size.of(own), Size.of([*own, *others])
    with clients.systemd.reuse_connection():
        services.check_limits(clients.systemd, service, slice_name, size, total)
        if service:
            warnings = check_own_cpus(
                clients.systemd, service, slice_name, clients.cgroups, clients.affinities, knowledge
            )
            if size.memory_bytes:
                services.check_memory_usage(clients.systemd, service, slice_name, size.memory_bytes, clients.cgroups)
            services.check_realtime_policy(clients.systemd, service, clients.forbids_realtime)
        warnings += services.check_inherited_settings(clients.systemd, service, slice_name, size, total, earlier_size)
    return warnings


def check_numa_nodes(
    clients: HostClients, service: str, slice_name: str, answer: Mapping[str, Any], limit_bytes: int
) -> None:
    """Raise PinRejectedError if a manifest would move a running workload to NUMA nodes that cannot hold it.

    answer: the agent's response to `pin-nodes`.
    """
    nodes = CPUSet.parse(answer["nodes"]).mask
    if not nodes:
        return
    groups = services.list_service_cgroups(clients.systemd, service) if service else []
    outside = [group for group in groups if group.parent.name != slice_name]
    directories = [clients.cgroups / group for group in (*outside, PurePosixPath(unit_cgroup(slice_name, "")))]
    for resource, usage in services.read_usage_by_node(directories).items():
        needed = count_bytes_to_move(usage, nodes, limit_bytes) if resource == MEMORY else sum_on_nodes(usage, ~nodes)
        free = sum_available(dict(answer["available"]), nodes, resource)
        if free is not None and needed > free:
            raise PinRejectedError(
                f"{format_numa_nodes(nodes)} cannot hold {service or 'the container'}: "
                f"it needs {format_bytes(needed)} more of {resource} there, but {format_bytes(free)} are available",
                hint=f"make more {resource} available there, use less, or choose another node with --prefer numa-node=ID",
            )
