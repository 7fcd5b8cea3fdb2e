"""Reads the CPU affinities of running processes. `pinfold.enforcement.rules.own_affinity` interprets them."""

import os
from collections.abc import Callable, Collection, Iterable, Set
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from pinfold.enforcement.cgroups.files import CgroupFiles, KernelCgroupFiles, parse_cpuset_cached
from pinfold.enforcement.rules.own_affinity import CgroupProcesses, find_own_affinities, is_worker_pool
from pinfold.enforcement.rules.requested_affinity import CgroupAffinities
from pinfold.model.cpuset import CPUListError, CPUSet, union
from pinfold.policies.host_units.conflicts import parent_cgroup

_KERNEL_THREAD = 0x00200000  # PF_KTHREAD, in the flags of /proc/PID/stat


class AffinityReader:
    """Reads the CPU affinities of processes. Thread-safe. A process without its own affinity costs one system call.

    root: the directory that contains proc/.
    get_affinity: returns the CPUs of a thread, or raises OSError.
    """

    def __init__(
        self,
        root: Path = Path("/"),
        cgroup_mount: Path = Path("/sys/fs/cgroup"),
        files: CgroupFiles | None = None,
        get_affinity: Callable[[int], Set[int]] = os.sched_getaffinity,
    ) -> None:
        self._proc = root / "proc"
        self._mount = cgroup_mount
        self._files = files or KernelCgroupFiles()
        self._get_affinity = get_affinity

    def read_thread(self, thread: int) -> CPUSet:
        """Return the affinity of one thread; empty if it has exited or is in another PID namespace."""
        return CPUSet.of(self._read_ids(thread))

    def read_threads(self, pid: int) -> set[CPUSet]:
        """Return the distinct affinities of a process's threads."""
        threads = [pid]
        with suppress(OSError):
            threads = [int(each) for each in self._files.children(f"{self._proc}/{pid}/task")]
        return {cpus for thread in threads if (cpus := self.read_thread(thread))}

    def read_allowed_cpus(self, cgroup: str) -> CPUSet:
        """Return the effective CPUs of a cgroup, or of the host for ""; empty if they cannot be read."""
        return self._read_allowed_cpus(cgroup, {})

    def read_cgroups(
        self, cgroups: Iterable[str], get_explained: Callable[[str], Collection[CPUSet]] = lambda cgroup: ()
    ) -> dict[str, CgroupProcesses]:
        """Read those of these cgroup v2 directories that have processes. An unreadable one counts as empty.

        get_explained: see `find_own_affinities`.
        """
        found, manager, allowed = {}, self.read_thread(1), dict[str, CPUSet]()
        for name in cgroups:
            if (pids := self._list_pids(name)) and (cpus := self._read_allowed_cpus(name, allowed)):
                found[name] = self._read_processes(name, pids, cpus, manager, get_explained)
        return found

    def read_cgroup_threads(self, cgroups: Iterable[str]) -> dict[str, CgroupAffinities]:
        """Read the affinity of every thread in these cgroup v2 directories. It is empty if it cannot be read."""
        found, allowed = {}, dict[str, CPUSet]()
        for name in cgroups:
            if (threads := self._list_pids(name, "cgroup.threads")) and (
                cpus := self._read_allowed_cpus(name, allowed)
            ):
                found[name] = CgroupAffinities(
                    cpus, {each: _to_cpus(frozenset(self._read_ids(each))) for each in threads}
                )
        return found

    def _read_processes(
        self,
        cgroup: str,
        pids: Iterable[int],
        allowed: CPUSet,
        manager: CPUSet,
        get_explained: Callable[[str], Collection[CPUSet]],
    ) -> CgroupProcesses:
        affinities = {}
        for pid in pids:
            if ids := self._read_ids(pid):
                affinities[pid] = allowed if ids == _to_ids(allowed) else _to_cpus(frozenset(ids))
        unexplained = set(affinities.values()) - {allowed, manager & allowed}
        explained = get_explained(cgroup) if unexplained else ()
        unexplained -= {cpus & allowed for cpus in explained}  # such as the CPUAffinity= of the runtime's many shims
        if not unexplained:
            return CgroupProcesses(affinities, {})

        for pid, cpus in affinities.items():
            if cpus in unexplained:  # threads that divide the CPUs among themselves do not confine their process
                affinities[pid] = cpus | union(self.read_threads(pid))
        if not find_own_affinities(affinities, allowed, manager):
            return CgroupProcesses(affinities, {})
        stayed = affinities.keys() & self._list_pids(
            cgroup
        )  # a process that has just moved into a pod has the pod's CPUs
        affinities = {pid: affinities[pid] for pid in stayed if not self._is_kernel_thread(pid)}
        found = CgroupProcesses(affinities, find_own_affinities(affinities, allowed, manager, explained))
        if is_worker_pool(found, manager & allowed or allowed, self.read_allowed_cpus("")):
            return CgroupProcesses(affinities, {}, is_worker_pool=True)
        return found

    def _read_ids(self, thread: int) -> Set[int]:
        try:
            return self._get_affinity(thread) if thread else frozenset()
        except OSError:
            return frozenset()

    def _list_pids(self, cgroup: str, file: str = "cgroup.procs") -> list[int]:
        try:
            return [int(each) for each in self._files.read(f"{self._mount}/{cgroup}/{file}").split()]
        except OSError, ValueError:  # removed, or threaded
            return []

    def _read_allowed_cpus(self, cgroup: str, known: dict[str, CPUSet]) -> CPUSet:
        """Return a cgroup's effective CPUs. Without the cpuset controller, they are those of its parent."""
        if cgroup not in known:
            try:
                known[cgroup] = parse_cpuset_cached(self._files.read(f"{self._mount}/{cgroup}/cpuset.cpus.effective"))
            except OSError, CPUListError:
                known[cgroup] = self._read_allowed_cpus(parent_cgroup(cgroup), known) if cgroup else CPUSet()
        return known[cgroup]

    def _is_kernel_thread(self, pid: int) -> bool:
        with suppress(OSError, ValueError, IndexError):
            fields = self._files.read(f"{self._proc}/{pid}/stat").rpartition(")")[2].split()
            return bool(int(fields[6]) & _KERNEL_THREAD)
        return False


@lru_cache(maxsize=8)  # nearly all cgroups have the same CPUs
def _to_ids(cpus: CPUSet) -> frozenset[int]:
    return frozenset(cpus)


@lru_cache(maxsize=8)
def _to_cpus(ids: frozenset[int]) -> CPUSet:
    return CPUSet.of(ids)
