"""Postpones the removal of NUMA nodes from a running pod until its memory fits the remaining ones.

This module reads the pods' pages. `pinfold.policies.memorymanager.confinement` decides.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.usage import read_resident_memory
from pinfold.enforcement.passes.reader import Located
from pinfold.enforcement.rules.intents import Intent, Intents
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup
from pinfold.model.cpuset import NodeMask
from pinfold.model.pod import MEMORY, ContainerKind
from pinfold.model.state import State, nodes_of
from pinfold.policies.memorymanager.confinement import Needs, Wait, decide_waits, find_remote_pages
from pinfold.policies.memorymanager.missing_memory import ByNode, count_bytes_to_move, sum_on_nodes
from pinfold.policies.memorymanager.overflow import Overflow, Owner, find_overflows, find_owner
from pinfold.policies.memorymanager.tables import blocks_by_owner
from pinfold.policies.memorymanager.widened import describe_overflow
from pinfold.topology.sysfs.numa import read_available_memory


@dataclass(frozen=True, slots=True)
class Narrowing:
    """The allocations whose containers keep all NUMA nodes, although the state alone would confine them."""

    waits: Mapping[Owner, Wait] = frozendict()
    widened: Mapping[Owner, Overflow] = frozendict()  # because the waiting ones could take their pages
    is_trial: bool = False  # a pod is not widened yet, because the migration of its pages may end the waits
    spread: Mapping[str, PurePosixPath] = frozendict()  # the cgroups of pods with remote pages, by UID

    def describe(self, state: State, key: CgroupKey) -> str:
        """Return why a cgroup keeps all NUMA nodes, and the remedy; "" if it does not."""
        if not isinstance(key, ContainerCgroup):
            return ""
        owner = find_owner(state.grants.memory, key.pod, key.container)
        if owner in self.waits:
            return "; ".join(self.waits[owner].describe(state, key.pod))
        if owner in self.widened:
            return "it " + "; ".join(describe_overflow(state, self.widened[owner]))
        return ""

    def list_interim_settings(
        self, target: EnforcementTarget, intents: Intents, seen: CgroupSnapshot
    ) -> dict[CgroupKey, Intent]:
        """Return the settings of those among the `seen` cgroups that keep all NUMA nodes."""
        if not self.waits:
            return {}
        interim: dict[CgroupKey, Intent] = {}
        for key in seen.groups:
            if not isinstance(key, ContainerCgroup):
                continue
            owner = find_owner(target.state.grants.memory, key.pod, key.container)
            if owner in self.waits or owner in self.widened:
                wanted = intents.of(key)
                interim[key] = replace(wanted, settings=replace(wanted.settings, mems=target.machine.nodes_with_memory))
        return interim


@dataclass(frozen=True)
class NarrowingPass:
    """Finds the `Narrowing` for the cgroups that one pass has read."""

    target: EnforcementTarget
    intents: Intents
    seen: CgroupSnapshot
    hierarchy: Hierarchy
    root: Path  # contains sys/

    def follow(self, last: Narrowing, scope: Collection[str] | None) -> Narrowing:
        """Decide on the pods in `scope`, or on all. The others keep their last decision."""
        target = self.target
        memory = target.state.grants.memory
        waits = {}
        if scope is not None:
            waits = {owner: wait for owner, wait in last.waits.items() if owner[0] not in scope}
        spread = {uid: group for uid, group in last.spread.items() if uid in target.state.pods}
        needs: dict[str, Needs] = {}
        if too_wide := self._find_too_wide():
            pod_groups = Located(self.seen, {}).find_pod_cgroups()
            groups = spread | {uid: pod_groups[uid] for uid in too_wide}
            remote = {}
            for uid, group in groups.items():
                usage = self._read_usage(group)
                remote[uid] = find_remote_pages(memory, uid, usage)
                if uid in too_wide:
                    needs[uid] = {nodes: self._count_needed(uid, nodes, usage) for nodes in set(too_wide[uid].values())}
            spread = {uid: group for uid, group in groups.items() if remote[uid]}
            available = read_available_memory(self.root) if _list_moving(needs) else {}
            for uid, wait in decide_waits(memory, needs, remote, available).items():
                waits |= dict.fromkeys(too_wide[uid], wait)
        if not waits:
            return Narrowing(spread=spread)

        # One trial for each pod, or its cpuset would flap if the waits go on.
        on_trial = _list_moving(needs) - {uid for uid, _ in last.widened}
        overflows = find_overflows(target.state, target.tolerance_bytes, target.stopped, waits)
        endangered = [owner for owner in overflows if owner not in target.overflows]
        widened = {owner: overflows[owner] for owner in endangered if owner[0] not in on_trial}
        return Narrowing(waits, widened, len(widened) < len(endangered), spread)

    @cached_property
    def _containers(self) -> Mapping[str, list[ContainerCgroup]]:
        """The cgroups of the pods with pinned memory, by UID. An inner cgroup follows its outer one, and is omitted."""
        memory = self.target.state.grants.memory
        containers: dict[str, list[ContainerCgroup]] = {}
        for key in self.seen.groups:
            if not isinstance(key, ContainerCgroup) or not blocks_by_owner(memory, key.pod):
                continue
            if not key.inner or replace(key, inner=False) not in self.seen.groups:
                containers.setdefault(key.pod, []).append(key)
        return containers

    def _find_too_wide(self) -> Mapping[str, Mapping[Owner, NodeMask]]:
        """Return the desired NUMA nodes of the containers that have others too, by UID."""
        online = self.target.machine.nodes_with_memory
        too_wide: dict[str, dict[Owner, NodeMask]] = {}
        for uid, keys in self._containers.items():
            for key in keys:
                nodes = self.intents.of(key).settings.mems
                current = (self.seen.groups[key].mems & online) or online
                if nodes and current & ~nodes:
                    owner = find_owner(self.target.state.grants.memory, uid, key.container)
                    too_wide.setdefault(uid, {})[owner] = nodes
        return too_wide

    def _count_needed(self, uid: str, nodes: NodeMask, pod_usage: ByNode) -> int:
        """Return what must be available on these NUMA nodes for a pod's containers there.

        Only the pod's cgroup has the tmpfs files of containers that have exited, so the other containers are subtracted from it.
        """
        allocated = self._count_allocated(uid, nodes)
        others = [key for key in self._containers[uid] if self.intents.of(key).settings.mems != nodes]
        usage = Counter(pod_usage)
        for key in others:
            usage -= Counter(self._read_usage(self.seen.paths[key]))
        needed = count_bytes_to_move(usage, nodes, allocated)
        if others:  # such files may be theirs
            return min(needed, max(allocated - sum_on_nodes(usage, nodes), 0))
        return needed

    def _count_allocated(self, uid: str, nodes: NodeMask) -> int:
        """Return the memory of a pod's containers that belong on these NUMA nodes, without idle init containers."""
        state = self.target.state
        containers = state.pods[uid].pod.containers if uid in state.pods else ()
        idle = {container.name for container in containers if container.kind is ContainerKind.INIT}
        idle -= {key.container for key in self._containers[uid]}
        allocated = 0
        for name, blocks in blocks_by_owner(state.grants.memory, uid).items():
            if name not in idle and nodes_of(blocks) & nodes and (uid, name) not in self.target.overflows:
                allocated += sum(block.size for block in blocks if block.type == MEMORY)
        return allocated

    def _read_usage(self, group: PurePosixPath) -> ByNode:
        return read_resident_memory(self.hierarchy.directory("memory", group)) or {}


def _list_moving(needs: Mapping[str, Needs]) -> set[str]:
    """Return the UIDs of the pods that have pages to move."""
    return {uid for uid, by_nodes in needs.items() if any(by_nodes.values())}
