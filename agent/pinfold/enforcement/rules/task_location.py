"""Describes which cgroup contains a container's tasks, and adjusts the desired settings accordingly."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto

from pinfold.enforcement.rules.intents import UNKNOWN_QUOTA, Intent, Intents
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import CPUSet, union


class TaskLocation(Enum):
    """The kind of cgroup that contains a container's tasks."""

    OWN = auto()
    """The container's own cgroup, or cgroups that the workload has created in it."""
    SUBGROUP = auto()
    """The only child of the container's cgroup, created by the workload or by an unknown runtime."""
    ELSEWHERE = auto()
    """A cgroup that is named after the container's id but is outside the pod's cgroup."""
    SANDBOX = auto()
    """Probably another cgroup of the same pod, as with gVisor and Kata, unless the container has just exited."""
    NOWHERE = auto()
    """The container's tasks were not found in any cgroup."""
    UNREADABLE = auto()
    """A cgroup that may contain the container's tasks cannot be read."""


@dataclass(frozen=True, slots=True)
class ContainerTaskLocation:
    """The cgroup in which a container's tasks were found.

    `path` and `seen` are that cgroup's path and settings. They are set only if pinfold does not manage the cgroup.
    """

    place: TaskLocation
    path: str = ""
    seen: Observed | None = None  # the settings of the tasks' cgroup; None if that cgroup has no cpuset
    error: str = ""  # with UNREADABLE
    problem: str = ""  # why the tasks are not pinned, regardless of the container's cgroup settings
    may_be_changing: bool = False  # `pinfold pin` and `unpin` cause this problem themselves, until they have finished

    @property
    def is_managed(self) -> bool:
        """Whether the settings of the container's cgroup apply to the tasks."""
        return self.place in (TaskLocation.OWN, TaskLocation.SUBGROUP)


def adjust_settings_for_task_locations(
    intents: Intents, observed: Mapping[CgroupKey, Observed], tasks: Mapping[ContainerCgroup, ContainerTaskLocation]
) -> Intents:
    """Adjust the desired cgroup settings for sandboxed pods and cpuset partitions, so that they are safe to write.

    tasks: the task location of every running container.
    """
    by_pod: dict[str, list[ContainerTaskLocation]] = {}
    for key, found in tasks.items():
        by_pod.setdefault(key.pod, []).append(found)
    changes: dict[CgroupKey, Intent] = {}
    for pod, seen in observed.items():
        if isinstance(pod, PodCgroup):
            wanted = intents.of(pod)
            if wanted.limit_us is not None and not _can_remove_quota(by_pod.get(pod.pod, ()), wanted.own):
                # None leaves the quota unchanged while the task locations, or the quota itself, are unknown
                quota = wanted.limit_us if pod.pod in by_pod and wanted.limit_us != UNKNOWN_QUOTA else None
                changes[pod] = replace(wanted, settings=replace(wanted.settings, quota_us=quota))
            if seen.withheld:
                changes.update(_exclude_sibling_partition_cpus(pod.pod, seen.withheld, intents, observed))
    return intents.with_overrides(changes)


def _can_remove_quota(task_locations: Collection[ContainerTaskLocation], exclusive_cpus: CPUSet) -> bool:
    """Return whether a pod's CFS quota can be removed safely.

    A sandboxed pod (gVisor, Kata) needs the quota, which is its only CPU limit on the host. All containers of a pod use
    the same runtime, so one container that runs in its own cgroup proves that the pod is not sandboxed.
    """
    if any(each.is_managed for each in task_locations):
        return True
    return bool(task_locations) and all(
        each.seen is not None and each.seen.effective <= exclusive_cpus for each in task_locations
    )


def _exclude_sibling_partition_cpus(
    uid: str, partition_cpus: CPUSet, intents: Intents, observed: Mapping[CgroupKey, Observed]
) -> Iterator[tuple[CgroupKey, Intent]]:
    """Yield desired settings for a pod's containers that exclude the CPUs of another container's cpuset partition.

    On Linux 6.12, a partition becomes invalid if a sibling cgroup's cpuset overlaps it.
    """
    containers = [key for key in observed if isinstance(key, ContainerCgroup) and key.pod == uid]
    partitioned = partition_cpus & union(observed[key].effective for key in containers)
    for key in containers:
        wanted, foreign = intents.of(key), partitioned - observed[key].effective
        if (cpus := wanted.settings.cpus) is not None and cpus & foreign:
            yield key, Intent(replace(wanted.settings, cpus=cpus - foreign or None), wanted.own - foreign)
