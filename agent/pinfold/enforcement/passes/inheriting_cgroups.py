"""Remembers which cgroups inherit their CPUs (`pinfold.enforcement.rules.inheritance`), and on which ancestors they can rely.

A container has its own cpuset instead of inheriting the shared pool:

* while its parent's cpuset cannot be written, or cannot be stored for systemd;
* if the kubelet uses the systemd driver, and the agent has no access to systemd;
* while the node has a cpuset partition;
* after `pinfold release`, and after a rollback to the kubelet's managers.
"""

from collections.abc import Collection, Mapping
from functools import partial
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.rules.inheritance import find_inheriting_cgroups
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import CgroupKey


class Inheritance:
    """The inheritance among a kubelet's cgroups on cgroup v2.

    units: stores settings for systemd; None if cgroups are only written directly.
    """

    def __init__(self, hierarchy: Hierarchy, kubelet: KubeletCgroups, units: UnitWriter | None) -> None:
        self._hierarchy = hierarchy
        self._kubelet = kubelet
        self._units = units
        self._sources: dict[CgroupKey, CgroupKey] = {}  # for each inheriting cgroup, the ancestor that decides
        self._unreliable: set[CgroupKey] = set()

    def __contains__(self, key: CgroupKey) -> bool:
        """Return whether the cgroup inherited its CPUs when it was last visited."""
        return key in self._sources

    def select(
        self, target: EnforcementTarget, intents: Intents, seen: CgroupSnapshot, *, expects_writes: bool = True
    ) -> Mapping[CgroupKey, CgroupKey]:
        """Return the cgroups that should inherit their CPUs, with their sources. Raises CgroupError."""
        top = self._kubelet.top
        if top is None or not seen.groups:
            return {}
        if target.released:  # a release clears the stored cpusets of the cgroups that it has written
            return {}
        if self._units is None and top.path.suffix == ".slice":  # each update by the kubelet would reset its slices
            return {}
        if self._hierarchy.partition_cpus():  # only a cgroup's own cpuset shows which CPUs a partition has taken
            return {}
        online = target.machine.topology.all
        find = partial(find_inheriting_cgroups, intents, seen.groups, seen.paths, online, self._unreliable)
        sources = find(expects_writes=expects_writes)
        if any(seen.groups[key].cpus for key in sources) and self._hierarchy.children_block_parents():
            return find(expects_writes=expects_writes, may_extend=False)
        return sources

    def record(self, visited: Collection[CgroupKey], sources: Mapping[CgroupKey, CgroupKey]) -> None:
        """Record the result of `select` for the cgroups that were visited."""
        for key in visited:
            self._sources.pop(key, None)
        self._sources.update(sources)

    def check_sources(self, paths: Mapping[CgroupKey, PurePosixPath], failed: Collection[CgroupKey]) -> bool:
        """After a pass, return whether an ancestor has become unreliable. Its containers then need another pass at once.

        paths: all known cgroups.
        """
        for key in self._sources.keys() - paths.keys():
            del self._sources[key]
        before = self._unreliable
        self._unreliable = set()
        for key in before.union(self._sources.values()).intersection(paths):
            if key in failed or (self._units is not None and not self._units.has_stored_cpus(paths[key])):
                self._unreliable.add(key)
        return not self._unreliable <= before
