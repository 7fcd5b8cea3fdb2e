"""The results of the last pass over the cgroups, from which the next pass learns what it can skip."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.kubepods import Instances
from pinfold.enforcement.passes.reader import Located
from pinfold.enforcement.passes.scope import find_pods_with_new_intents, replace_pods, select_pods_in_qos_cgroups
from pinfold.enforcement.rules.verification import ContainerVerdict
from pinfold.enforcement.rules.write_plan import PoolChange
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, QOSCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.policies.resize.state import in_progress

_MAX_SCOPE = 32  # with more changed pods, one scan of all cgroups is faster than a lookup for each


@dataclass(slots=True, eq=False)
class SteadyPass:
    """A pass over all cgroups that had nothing to write. Its result is reused until the inputs change."""

    target: EnforcementTarget
    located: Located
    settings: Mapping[CgroupKey, Settings]
    verdicts: Mapping[ContainerCgroup, ContainerVerdict]


@dataclass(frozen=True, slots=True, kw_only=True)
class LastPass:
    """What `Enforcement.apply` has found and achieved."""

    target: EnforcementTarget | None = None  # None if the pass failed, or if the next must read all cgroups
    located: Located = field(default_factory=lambda: Located(CgroupSnapshot(), {}))  # before the writes
    verdicts: Mapping[ContainerCgroup, ContainerVerdict] = frozendict()  # empty if the pass failed
    has_finished: bool = False  # if not, a container without a verdict may be running
    containers: Instances = frozendict()  # the kubelet's containers
    running: frozenset[ContainerCgroup] = frozenset()  # those that the pod status reported as running
    generations: Mapping[str, int] = frozendict()  # by UID: the specs to which the verdicts apply
    failed: tuple[CgroupKey, ...] = ()  # the cgroups that still differ; the next pass visits their pods
    steady: SteadyPass | None = None

    def find_pool_change(self, target: EnforcementTarget) -> PoolChange | None:
        """Return how the CPUs of the shared containers have changed since this pass; None if they have not."""
        if self.target is None or target.released:
            return None
        old = self.target.state.grants.cpu.default & target.machine.topology.all
        new = target.state.grants.cpu.default & target.machine.topology.all
        return None if old == new else PoolChange(old, new)

    def select_pods(
        self,
        target: EnforcementTarget,
        containers: Instances,
        running: frozenset[ContainerCgroup],
        stale: Collection[str],
    ) -> set[str] | None:
        """Return the UIDs of the pods whose cgroups may need a write or a new verdict; None for all cgroups.

        stale: UIDs to include in any case.
        """
        before = self.target
        if before is None:
            return None
        unchanged = replace(target, state=before.state, stopped=before.stopped, initializing=before.initializing)
        if not unchanged.is_same_as(before):
            return None
        uids = find_pods_with_new_intents(before.state, target.state)
        if uids is None or any(isinstance(key, QOSCgroup) for key in self.failed):
            return None
        for container_id in containers.keys() ^ self.containers.keys():
            uids.add((containers.get(container_id) or self.containers[container_id]).pod)
        uids.update(key.pod for key in running ^ self.running)
        uids.update(uid for uid, _ in before.overflows.keys() ^ target.overflows.keys())
        uids.update(before.initializing ^ target.initializing)
        uids.update(self._failed_pods, stale, in_progress(target.state))
        if (change := self.find_pool_change(target)) is not None:
            return uids if change.before & change.after else None
        return uids if len(uids) <= _MAX_SCOPE else None

    def find_idle_pods(self, target: EnforcementTarget, uids: set[str]) -> set[str]:
        """Return the pods, among these without containers, that have nothing to enforce."""
        if self.target is None:
            return set()
        return select_pods_in_qos_cgroups(self.target.state, target.state, uids - self._failed_pods)

    def merge_located(self, uids: Collection[str], located: Located) -> Located:
        """Return what this pass has found, with the new findings for these pods."""
        before = self.located
        groups = replace_pods(before.seen.groups, uids, located.seen.groups)
        paths = replace_pods(before.seen.paths, uids, located.seen.paths)
        return Located(
            replace(located.seen, groups=groups, paths=paths), replace_pods(before.tasks, uids, located.tasks)
        )

    @property
    def _failed_pods(self) -> set[str]:
        return {key.pod for key in self.failed if not isinstance(key, QOSCgroup)}
