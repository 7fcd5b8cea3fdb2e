"""Recognizes the host processes that choose their own CPUs, as with `taskset` and `numactl`.

Such a program fails with EINVAL at its next start if its cgroup has none of these CPUs. Source: sched_setaffinity(2),
taskset(1), numactl(8).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, union
from pinfold.policies.host_units.conflicts import PROCESS, Confinement, is_narrow, is_system_service

# How long a service's CPUs count after its process has exited. A restart needs them before the new process has them.
REMEMBERED_SECONDS = 60.0
_CPUS_PER_WORKER = 2  # one core


@dataclass(frozen=True, slots=True)
class CgroupProcesses:
    """The CPU affinities of the processes in one cgroup."""

    affinities: Mapping[int, CPUSet]  # by PID: the union of the affinities of its threads
    own: Mapping[int, CPUSet]  # the processes that have chosen their CPUs
    is_worker_pool: bool = False  # then `own` is empty, because the program takes the CPUs that it gets


def find_own_affinities(
    affinities: Mapping[int, CPUSet], allowed: CPUSet, manager: CPUSet, explained: Collection[CPUSet] = ()
) -> dict[int, CPUSet]:
    """Return the processes of one cgroup that have chosen their own CPUs.

    allowed: the cgroup's effective CPUs.
    manager: the affinity of PID 1, which every service inherits.
    explained: the sets that an affinity can come from instead, such as the unit's `CPUAffinity=`.
    """
    inherited = manager & allowed or allowed
    return {
        pid: cpus
        for pid, cpus in affinities.items()
        if cpus and cpus <= allowed and not inherited <= cpus and all(cpus != each & allowed for each in explained)
    }


def is_worker_pool(processes: CgroupProcesses, inherited: CPUSet, online: CPUSet) -> bool:
    """Return whether a program has spread its workers over the CPUs that it found, which may have changed since.

    nginx has a master and a worker for each CPU of the machine. A worker stays unbound if its CPU was exclusive at the start.
    """
    affinities = set(processes.own.values())
    if len(affinities) < 2 or any(len(each) > _CPUS_PER_WORKER for each in affinities):
        return False
    workers = dict(zip(sorted(processes.affinities)[1:], online, strict=False))  # nginx starts them in this order
    if len(workers) == len(online) and all(list(cpus) == [workers.get(pid)] for pid, cpus in processes.own.items()):
        return True
    used = union(affinities)
    has_worker_for_each_cpu = len(processes.affinities) > len(online)
    return min(inherited) in used and (has_worker_for_each_cpu or not is_narrow(used & inherited, inherited))


@dataclass(frozen=True, slots=True)
class RememberedAffinity:
    """The CPUs that a process of a system service has chosen."""

    cgroup: str
    pid: int
    cpus: CPUSet
    seen_seconds: float  # monotonic


def remember_affinities(
    earlier: Iterable[RememberedAffinity], found: Mapping[str, CgroupProcesses], now_seconds: float
) -> Iterator[RememberedAffinity]:
    """Yield the CPUs that system services have chosen, including those that no running process shows at this moment."""
    for cgroup, processes in found.items():
        if is_system_service(cgroup):
            yield from (RememberedAffinity(cgroup, pid, cpus, now_seconds) for pid, cpus in processes.own.items())
    for each in earlier:
        processes = found.get(each.cgroup) or CgroupProcesses({}, {})
        if processes.is_worker_pool:  # its first worker was seen alone
            continue
        if each.pid not in processes.affinities:
            if now_seconds - each.seen_seconds < REMEMBERED_SECONDS:
                yield each
        elif each.pid not in processes.own and processes.affinities[each.pid] == each.cpus:
            yield replace(each, seen_seconds=now_seconds)


def list_process_confinements(
    found: Mapping[str, CgroupProcesses], remembered: Iterable[RememberedAffinity] = ()
) -> set[Confinement]:
    """Return one confinement for each distinct affinity in each cgroup."""
    running = {Confinement(name, PROCESS, cpus) for name, each in found.items() for cpus in each.own.values()}
    return running | {Confinement(each.cgroup, PROCESS, each.cpus) for each in remembered}
