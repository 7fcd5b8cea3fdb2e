"""Finds the cgroup in which each running container's tasks actually run."""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError, NoControllerError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import walk_cgroups_outside_kubepods
from pinfold.enforcement.rules.task_location import ContainerTaskLocation, TaskLocation
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import union

_OWN, _NOWHERE = ContainerTaskLocation(TaskLocation.OWN), ContainerTaskLocation(TaskLocation.NOWHERE)
_LONG_ID = re.compile(r"([0-9a-f]{12})[0-9a-f]{52}")
_MONITOR = "conmon-"  # the cgroup name of CRI-O's monitor also contains the container ID


class TaskFinder:
    """Locates the tasks of containers.

    If a container runs outside its pod's cgroup, the hierarchy is searched once and the result is cached.
    """

    def __init__(self, hierarchy: Hierarchy) -> None:
        self._hierarchy = hierarchy
        self._elsewhere: dict[str, PurePosixPath | None] = {}  # by container id

    def locate(
        self, groups: Mapping[CgroupKey, PurePosixPath], running: Collection[ContainerCgroup] = ()
    ) -> Mapping[ContainerCgroup, ContainerTaskLocation]:
        """Return where each container's tasks run.

        The result includes every container that has tasks, and every container in `running`.

        groups: the cgroups that pinfold writes.
        running: the containers that are running according to the pod status.
        """
        found: dict[ContainerCgroup, ContainerTaskLocation] = {}
        for key, group in groups.items():
            if not isinstance(key, ContainerCgroup):
                continue
            container = replace(key, inner=False) if key.inner else key
            if not key.inner or container not in groups:
                try:
                    if tasks := self._find_tasks_in_cgroup(key, group, groups):
                        found[container] = tasks
                except CgroupError as error:
                    found[container] = ContainerTaskLocation(TaskLocation.UNREADABLE, error=str(error))
        missing = [key for key in running if key not in found]
        if ids := {key.instance for key in missing if key not in groups} - {""}:
            self._search_outside_kubepods(ids)
        known = frozenset(groups.values()) if missing else frozenset()
        for key in missing:
            try:
                found[key] = self._find_tasks_outside_cgroup(key, groups.get(PodCgroup(key.pod)), known)
            except CgroupError as error:
                found[key] = ContainerTaskLocation(TaskLocation.UNREADABLE, error=str(error))
        return found

    def _find_tasks_in_cgroup(
        self, key: ContainerCgroup, group: PurePosixPath, groups: Mapping[CgroupKey, PurePosixPath]
    ) -> ContainerTaskLocation | None:
        with suppress(CgroupGoneError):
            if self._hierarchy.has_own_tasks(group):
                return _OWN
            if not self._hierarchy.list_pids(group):
                return None
            children = self._hierarchy.children(group)
            if key.inner or len(children) != 1 or replace(key, inner=True) in groups:
                return _OWN
            return ContainerTaskLocation(
                TaskLocation.SUBGROUP, str(group / children[0]), self._read_settings(group / children[0])
            )
        return None

    def _search_outside_kubepods(self, container_ids: set[str]) -> None:
        new = container_ids - self._elsewhere.keys()
        self._elsewhere = {each: self._elsewhere.get(each) for each in container_ids}
        for group in walk_cgroups_outside_kubepods(self._hierarchy) if new else ():
            if _MONITOR not in group.name:
                self._elsewhere.update((each, group) for each in new if each in group.name)

    def _find_tasks_outside_cgroup(
        self, key: ContainerCgroup, pod_cgroup: PurePosixPath | None, managed_cgroups: frozenset[PurePosixPath]
    ) -> ContainerTaskLocation:
        with suppress(CgroupGoneError):
            if (group := self._elsewhere.get(key.instance)) is not None and self._hierarchy.list_pids(group):
                return ContainerTaskLocation(TaskLocation.ELSEWHERE, str(group), self._read_settings(group))
        with suppress(CgroupGoneError):
            if pod_cgroup is not None:
                return self._find_sandbox_tasks(pod_cgroup, managed_cgroups)
        return _NOWHERE

    def _find_sandbox_tasks(
        self, pod_cgroup: PurePosixPath, managed_cgroups: frozenset[PurePosixPath]
    ) -> ContainerTaskLocation:
        """Locate the pod's sandbox tasks, which are in the pod's cgroup but not in any container's cgroup.

        If the tasks are in several cgroups, the result has the union of their effective CPUs.
        """
        children = (pod_cgroup / name for name in self._hierarchy.children(pod_cgroup) if _MONITOR not in name)
        holders = [pod_cgroup] if self._hierarchy.has_own_tasks(pod_cgroup) else []
        holders += [
            group
            for group in children
            if group not in managed_cgroups
            and (self._hierarchy.has_own_tasks(group) or self._hierarchy.list_pids(group))
        ]
        if not holders:
            return _NOWHERE
        seen = [
            each
            for group in holders
            if (each := self._read_settings(group) or self._read_settings(pod_cgroup)) is not None
        ]
        merged = (
            replace(seen[0], effective=union(each.effective for each in seen)) if len(seen) == len(holders) else None
        )
        return ContainerTaskLocation(
            TaskLocation.SANDBOX, ", ".join(_LONG_ID.sub(r"\1...", group.name) for group in holders), merged
        )

    def _read_settings(self, group: PurePosixPath) -> Observed | None:
        """Read a cgroup's settings, or return None if it inherits its parent's because the cpuset controller is disabled."""
        try:
            return self._hierarchy.observe(group)
        except NoControllerError:
            return None
