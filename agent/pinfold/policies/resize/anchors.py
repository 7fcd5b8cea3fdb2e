"""Finds what draws a running container's CPUs to some NUMA nodes: its devices, and its pinned memory."""

from collections import Counter
from dataclasses import dataclass, replace

from pinfold.model.cpuset import NodeMask
from pinfold.model.devices import PodDevices
from pinfold.model.state import Blocks, nodes_of
from pinfold.policies.allocation.locality import find_division, list_memory_groups, without_devices
from pinfold.policies.cpumanager.division import Division
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.placement import has_free
from pinfold.policies.memorymanager.static import MachineState, Request, release
from pinfold.policies.peak import sum_blocks


@dataclass(frozen=True, slots=True)
class PinnedMemory:
    """The memory of a container, or of a pod, during a resize."""

    machine: MachineState
    blocks: Blocks
    of_pod: Blocks  # those of all the pod's containers
    request: Request  # at the new size

    @property
    def needs_more_nodes(self) -> bool:
        without = release(self.machine, self.blocks)
        return bool(self.blocks) and not has_free(without, self.request, nodes_of(self.blocks))

    def list_groups(self, together: Blocks) -> tuple[NodeMask, ...]:
        """Return the sets of NUMA nodes to which the memory can extend, if those of these blocks that are beside it do too."""
        nodes = nodes_of(self.blocks)
        members = tuple(block for block in together if block.nodes & nodes)
        request = sum_blocks(members) + (Counter(self.request) - sum_blocks(self.blocks))
        groups = list_memory_groups(release(self.machine, members), request, {})
        return tuple(group for group in groups if nodes & group)


def find_resize_division(
    managers: Managers, devices: PodDevices | None, container: str, memory: PinnedMemory, hint: NodeMask = 0
) -> Division:
    """Return where the CPUs of a running container, or of its pod (""), belong.

    hint: the NUMA nodes of the merged hint of an increase, which the memory gets if it does not fit where it is.
    """
    division = find_division(managers, devices, container)
    pinned = nodes_of(memory.blocks)
    groups: tuple[NodeMask, ...] = ()
    if memory.needs_more_nodes:
        pinned, groups = pinned | hint, memory.list_groups(memory.blocks)
    elif division is not None and pinned:  # `extend_memory` lets it follow the CPUs
        groups = memory.list_groups(memory.of_pod)
    division = division or without_devices(managers.machine)
    anchors = replace(division.anchors, memory=pinned & managers.machine.nodes_with_memory, memory_groups=groups)
    claimed = devices.claimed_nodes & managers.machine.numa_mask if devices is not None else 0
    if claimed and not (anchors.gpus or anchors.other_devices):  # it stays near claims that it cannot follow
        anchors = replace(anchors, other_devices={claimed: 1})
    return replace(division, anchors=anchors)
