"""Finds the container whose pinned memory keeps a later container of the same pod from its NUMA nodes.

In scope `container`, each container's memory is placed before the next one is considered. A NUMA node serves only one group
of nodes, so an init container of 50Mi on one node leaves no way to span that node and another.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace

from pinfold.model.devices import PodDevices
from pinfold.model.pod import Container, Pod
from pinfold.model.state import Grants, nodes_of
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.pods.lint.resources import describe_container
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.policies.topologymanager.options import TopologyScope


def describe_own_conflict(managers: Managers, grants: Grants, pod: Pod, devices: PodDevices | None) -> str:
    """Name two containers of a rejected pod whose memory needs different groups of the same NUMA nodes; "" if none do."""
    if managers.memory is None or managers.effective_scope is TopologyScope.POD or len(pod.containers) < 2:
        return ""
    hints = device_hints(managers.machine.numa_mask, devices, last=managers.machine.incomplete_nodes)

    def admit_only(containers: Sequence[Container]) -> AdmissionResult:
        return admit(managers, grants, replace(pod, containers=tuple(containers)), hints)

    def is_rejected_up_to(index: int) -> bool:
        return not admit_only(pod.containers[: index + 1]).admitted

    failing = bisect_left(range(len(pod.containers)), True, key=is_rejected_up_to)
    if not 0 < failing < len(pod.containers):
        return ""
    earlier, blocked = pod.containers[:failing], pod.containers[failing]
    placed = admit_only(earlier).grants.memory.entries.get(pod.uid, {})
    wanted = nodes_of(admit_only([blocked]).grants.memory.entries.get(pod.uid, {}).get(blocked.name, ()))
    for container in earlier:
        nodes = nodes_of(placed.get(container.name, ()))
        if nodes & wanted and nodes != wanted:
            return (
                f"the pod's own {describe_container(container)} gets memory on {format_numa_nodes(nodes)} first, "
                f"so {describe_container(blocked)} cannot have its memory on {format_numa_nodes(wanted)}"
            )
    return ""
