"""Reads the cgroups of all pods or of some, and finds the tasks of their containers. Every read can raise CgroupError."""

from collections.abc import Collection, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import NamedTuple

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot, Enforcer
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.cgroups.read_cache import RecordingCgroupFiles
from pinfold.enforcement.cgroups.tasks import TaskFinder
from pinfold.enforcement.rules.intents import Intents
from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.state import PodRecord
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet

type TaskLocations = Mapping[ContainerCgroup, ContainerTaskLocation]


class Located(NamedTuple):
    """The cgroups and the containers' tasks, as they were found."""

    seen: CgroupSnapshot
    tasks: TaskLocations

    def find_pod_cgroups(self) -> Mapping[str, PurePosixPath]:
        """Return the cgroup that contains all processes of each pod, by UID."""
        groups = {}
        for key, path in self.seen.paths.items():
            if isinstance(key, PodCgroup):
                groups[key.pod] = path
            elif isinstance(key, ContainerCgroup) and key.pod not in groups:  # a pin has no pod cgroup
                groups[key.pod] = path if is_host_workload(key.pod) else path.parents[key.inner]
        return groups


@dataclass(frozen=True, slots=True, kw_only=True)
class CgroupReader:
    """Reads through the backend of an `Enforcement`, for one target."""

    enforcer: Enforcer
    tasks: TaskFinder | None
    kubelet: KubeletCgroups | None
    slices: WorkloadSlices | None
    files: RecordingCgroupFiles | None
    pods: Mapping[str, PodRecord]
    running_containers: Collection[ContainerCgroup]
    intents: Intents  # only the settings in them are read

    def find_all(self) -> Mapping[CgroupKey, PurePosixPath]:
        """Return the cgroups that exist now, without reading them."""
        if self.kubelet is not None:
            self.kubelet.pods = [uid for uid, record in self.pods.items() if admitted_by_kubelet(record.source)]
        return self.enforcer.find()

    def read(self, keys: Collection[CgroupKey]) -> CgroupSnapshot:
        """Read some of the cgroups that the enforcer has just found."""
        return self.enforcer.read(keys, lambda key: self.intents.of(key).settings_with_quota)

    def read_all(self, steady: object = None) -> Located:
        """Read all cgroups.

        steady: identifies the last pass, if it had this target and nothing to write. Unchanged files are then not parsed.
        """
        paths = self.find_all()
        running = [key for key in self.running_containers if key.pod in self.pods]

        def read() -> tuple[CgroupSnapshot, TaskLocations]:
            seen = self.read(paths)
            return seen, self.tasks.locate(seen.paths, running) if self.tasks is not None else {}

        files = self.files if steady is not None else None
        seen, tasks = read() if files is None else files.reuse_if_unchanged((steady, paths, running), read)
        return Located(seen, self._add_workload_tasks(tasks, self.pods))

    def read_pods(self, uids: Collection[str]) -> Located:
        """Look up the cgroups of these pods, and read them."""
        keys: list[CgroupKey] = []
        for uid in sorted(uids):
            with self.kubelet.restrict_to_pod(uid, may_be_absent=True) if self.kubelet is not None else nullcontext():
                keys += self.enforcer.find(uid)
        return self.read_found(uids, keys)

    def read_found(self, uids: Collection[str], keys: Collection[CgroupKey]) -> Located:
        """Read some of the cgroups that the enforcer has just found, and find the tasks of these pods."""
        seen = self.read(keys)
        pods = {uid: self.pods[uid] for uid in uids if uid in self.pods}
        return Located(seen, self.locate_tasks(seen, pods, [key for key in self.running_containers if key.pod in pods]))

    def locate_tasks(
        self, seen: CgroupSnapshot, pods: Mapping[str, PodRecord], containers: Collection[ContainerCgroup]
    ) -> TaskLocations:
        """Find the tasks of these running containers, and of the `pinfold pin` pods among `pods`."""
        tasks = self.tasks.locate(seen.paths, containers) if self.tasks is not None else {}
        return self._add_workload_tasks(tasks, pods)

    def _add_workload_tasks(self, tasks: TaskLocations, pods: Mapping[str, PodRecord]) -> TaskLocations:
        of_workloads = self.slices.locate_workload_tasks(pods) if self.slices is not None else {}
        return {**tasks, **of_workloads} if of_workloads else tasks
