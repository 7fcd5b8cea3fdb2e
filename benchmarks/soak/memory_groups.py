"""An in-memory cgroup hierarchy, so that an enforcer can run without a kernel."""

import random
from collections.abc import Iterable, Mapping
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupGoneError
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import EVERY_SETTING, Observed, Settings
from pinfold.model.cpuset import CPUSet, NodeMask


class MemoryGroups:
    """In-memory cgroups: a pod cgroup with one container for each running pod.

    cpus: the machine's CPUs.
    mems: its NUMA nodes that have memory.
    """

    def __init__(self, cpus: CPUSet, mems: NodeMask = 0b11) -> None:
        self._cpus, self._mems = cpus, mems
        self._groups: dict[PurePosixPath, Settings] = {}
        self._keys: dict[CgroupKey, PurePosixPath] = {}

    def run(self, uids: Iterable[str]) -> None:
        """Set the running pods to exactly these."""
        keys: dict[CgroupKey, PurePosixPath] = {}
        for uid in uids:
            path = PurePosixPath(f"kubepods/pod{uid}")
            keys[PodCgroup(uid)], keys[ContainerCgroup(uid, "app", "1")] = path, path / "1"
        self._keys = keys
        self._groups = {
            path: self._groups.get(path, Settings(cpus=self._cpus, mems=self._mems)) for path in keys.values()
        }

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        return self._keys

    def drift(self, rng: random.Random) -> bool:
        """Reset a random cgroup to all CPUs, as another program might. Return False if there is no cgroup."""
        if not self._groups:
            return False
        path = rng.choice(list(self._groups))
        self._groups[path] = self._groups[path].overlaid(Settings(cpus=self._cpus))
        return True

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        if group not in self._groups:
            raise CgroupGoneError(str(group), "has been removed")
        stored = self._groups[group]
        cpus = stored.cpus or CPUSet()
        return Observed(cpus, cpus, stored.mems or 0, stored.quota_us, stored.shares, None, stored.memory_bytes)

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        if group not in self._groups:
            raise CgroupGoneError(str(group), "has been removed")
        self._groups[group] = self._groups[group].overlaid(settings)

    def has_own_tasks(self, group: PurePosixPath) -> bool:
        return True

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        return 0
