"""Postpones the removal of NUMA nodes from a running container until its memory fits the remaining ones.

The kernel accepts any such write. It migrates pages until the nodes are full, and the next page fault causes an OOM kill.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from agent.daemon.decide.target import EnforcementTarget
from agent.model.cpuset import NodeMask
from agent.model.pod import MEMORY
from agent.node.cgroups.enforcer import CgroupSnapshot
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.usage import read_resident_memory
from agent.node.machine.numa import read_available_memory
from agent.policy.cgroups.intents import Intent, Intents
from agent.policy.cgroups.names import CgroupKey, ContainerCgroup
from agent.policy.memorymanager.growth import bytes_of
from agent.policy.memorymanager.shortage import count_bytes_to_move, sum_available

POSTPONED = "its memory does not fit there now, so it keeps the other NUMA nodes until enough is free"


def postpone_narrowing(
    target: EnforcementTarget, intents: Intents, seen: CgroupSnapshot, hierarchy: Hierarchy, root: Path
) -> dict[CgroupKey, Intent]:
    """Return the settings of the containers that must keep their current NUMA nodes in addition to the desired ones.

    root: the directory that contains sys/.
    """
    postponed: dict[CgroupKey, Intent] = {}
    room: dict[NodeMask, int | None] = {}  # what the earlier containers of this pass leave
    online = target.machine.nodes_with_memory
    for key, observed in seen.groups.items():
        wanted = intents.of(key)
        nodes = wanted.settings.mems
        current = (observed.mems & online) or online
        if not nodes or not current & ~nodes or not isinstance(key, ContainerCgroup):
            continue
        if key.inner and replace(key, inner=False) in seen.groups:
            continue  # it follows the outer cgroup
        usage = read_resident_memory(hierarchy.directory("memory", seen.paths[key])) or {}
        allocated = bytes_of(target.state.grants.memory.entries.get(key.pod, {}), key.container)
        if not (needed := count_bytes_to_move(usage, nodes, allocated.get(MEMORY, 0))):
            continue
        if nodes not in room:
            room[nodes] = sum_available(read_available_memory(root), nodes, MEMORY)
        if (free := room[nodes]) is None:
            continue
        if needed <= free:
            room[nodes] = free - needed
        else:
            kept = replace(wanted, settings=replace(wanted.settings, mems=nodes | current))
            postponed[key] = postponed[replace(key, inner=True)] = kept
    return postponed
