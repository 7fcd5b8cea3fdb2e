"""Writes the cgroup of a starting container without the reconcile loop, which may be busy.

The cpuset is not put into the container's spec instead, because the runtime would repeat it in every resize, even after an
uninstall. The loop checks the pod afterward. It also writes the pod's own cgroup, which may need a call to systemd. If it has not
done so in time, the gate adds the pod's exclusive CPUs there, or the shared pool if the container would have no CPU.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.enforcer import CgroupSnapshot
from pinfold.enforcement.cgroups.errors import CgroupError, CpusetLockedError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups, find_container_cgroups
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.passes.narrowing import NarrowingPass
from pinfold.enforcement.passes.progress import Applied
from pinfold.enforcement.rules.intents import AddedCPUs
from pinfold.enforcement.target import EnforcementTarget, compute_cgroup_intents
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Settings, lacking
from pinfold.model.cpuset import CPUSet


@dataclass(frozen=True, slots=True)
class StartPlan:
    """The writes that give a new container its settings."""

    writes: Sequence[tuple[PurePosixPath, Settings]] = ()  # of the container, and then of crun's child cgroup
    pod_write: tuple[PurePosixPath, Settings] | None = None  # precedes them
    could_lock_pod: bool = False  # whether they would do so without `pod_write`; see CpusetLockedError
    # The pod's cgroup lacks CPUs, or its memory may not fit. The loop does that better, so it gets the first chance.
    needs_loop: bool = False


@dataclass(frozen=True, slots=True)
class StartWriter:
    """Uses only the parts of a backend that any thread may use. Its methods raise CgroupError."""

    hierarchy: Hierarchy
    kubelet: KubeletCgroups
    units: UnitWriter | None
    root: Path  # contains sys/

    def read_pod_cpus(self, uid: str) -> CPUSet:
        """Return the CPUs that a pod's cgroup allows its containers now."""
        return self.hierarchy.observe(self.kubelet.locate_pod(uid), Settings()).effective

    def plan(self, target: EnforcementTarget, applied: Applied, added: AddedCPUs, key: ContainerCgroup) -> StartPlan:
        """Read the cgroups of a container and its pod, and return what the saved state requires before the start."""
        intents = compute_cgroup_intents(target, added)
        wanted = intents.of(key).settings
        pod_group = self.kubelet.locate_pod(key.pod)
        pod = self.hierarchy.observe(pod_group, Settings())
        cpus = wanted.cpus or CPUSet()
        cpus -= applied.find_returning_cpus(target) - pod.effective
        if intents.needs_only_shared_pool(key) and pod.effective == cpus:
            return StartPlan()

        groups = find_container_cgroups(self.hierarchy, pod_group, key.instance)
        if intents.of(key).own and self._runs_in_sandbox(groups[-1], pod_group):
            raise CgroupError(str(key), "the cgroup contains no tasks (typical of gVisor and Kata)")
        observed = {group: self.hierarchy.observe(group, wanted) for group in groups}
        seen = CgroupSnapshot({key: observed[groups[0]]}, paths={PodCgroup(key.pod): pod_group, key: groups[0]})
        narrowing = NarrowingPass(target, intents, seen, self.hierarchy, self.root).follow(applied.narrowing, ())
        interim = narrowing.list_interim_settings(target, intents, seen)
        if key in interim:
            wanted = interim[key].settings

        pod_write = None
        available = pod.effective | seen.groups[key].effective  # these differ if the container is a cpuset partition
        is_confined = not cpus <= available
        if is_confined:
            missing_cpus = intents.of(PodCgroup(key.pod)).own
            if pod.cpus and not cpus & (available | missing_cpus):  # the pod has just lost its pod-level allocation
                missing_cpus |= cpus
            if pod.cpus and not missing_cpus <= pod.cpus:
                pod_write = pod_group, Settings(pod.cpus | missing_cpus)
            cpus &= available | missing_cpus
        if wanted.cpus and not cpus:
            raise CgroupError(str(key), f"its pod's cgroup has none of the CPUs {wanted.cpus}")
        # The loop may let such a container inherit its CPUs, and would take a cpuset from here for drift.
        may_inherit = pod.effective == cpus and not intents.of(PodCgroup(key.pod)).own
        writes = []
        for group in groups:
            is_inherited = may_inherit and observed[group].follows_parent(target.machine.topology.all)
            missing = lacking(observed[group], replace(wanted, cpus=None if is_inherited else cpus or None))
            if missing:
                writes.append((group, missing))
        could_lock_pod = (
            bool(writes and wanted.mems and cpus and not pod.cpus) and self.hierarchy.children_block_parents()
        )
        if could_lock_pod:
            pod_write = pod_group, Settings(pod.effective)
        return StartPlan(writes, pod_write, could_lock_pod, needs_loop=is_confined or bool(interim))

    def write(self, plan: StartPlan) -> None:
        """Perform the writes, and read them back. This can block in the kernel.

        If the write to the pod fails, the container still gets what is safe without it, and that error is raised afterward.
        """
        try:
            if plan.pod_write is not None:
                self._write_all([plan.pod_write])
        except CgroupError:
            writes = plan.writes
            if plan.could_lock_pod:
                writes = [(group, replace(settings, mems=None)) for group, settings in writes]
            with suppress(CgroupError):
                self._write_all(writes)
            raise
        self._write_all(plan.writes)
        group, settings = plan.writes[-1]
        if lacking(self.hierarchy.observe(group, settings), settings):
            raise CgroupError(str(group), "the cgroup does not have the value that was written")

    def _write_all(self, writes: Sequence[tuple[PurePosixPath, Settings]]) -> None:
        write = self.hierarchy.write if self.units is None else self.units.write_directly
        for group, settings in writes:
            with suppress(CpusetLockedError):  # such a pod has no cpuset, so it does not confine the container
                write(group, settings)

    def _runs_in_sandbox(self, group: PurePosixPath, pod_group: PurePosixPath) -> bool:
        """On cgroup v1, an agent outside the host's PID namespace sees no tasks at all, which proves nothing."""
        if self.hierarchy.has_own_tasks(group) or self.hierarchy.list_pids(group):
            return False
        return bool(self.hierarchy.list_pids(pod_group))
