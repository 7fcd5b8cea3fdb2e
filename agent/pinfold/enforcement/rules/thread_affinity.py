"""Decides how the threads of a running program follow a change of its container's CPUs.

NumPy with MKL starts on CPUs 4-7, and requests exactly these CPUs, without meaning to bind anything. Since Linux 6.2, the kernel
remembers such a request: the thread runs on the CPUs that it shares with the cpuset, and on the whole cpuset only if it shares
none. After a resize to CPUs 4-11, NumPy would stay on 4-7. pinfold therefore *releases* the thread: it requests all CPUs for it.

Before Linux 6.2, each change of a cpuset gives every thread the whole cpuset instead, so a bound thread must be bound again.

hwloc, Open MPI and .NET make the same request as NumPy. After a resize, a repair or a late start:

| the thread had | it gets |
| --- | --- |
| all CPUs of the container, or any CPUs of the shared pool | all new CPUs |
| some of the exclusive CPUs | those that the container keeps, or all new CPUs if none remain |
| some of the new CPUs, in a Kubernetes container that started unpinned | the same CPUs |

A thread that is bound to a container's only CPU looks like an unbound one. Setting an affinity needs CAP_SYS_NICE; without
it, the container is `not applied` while a thread lacks its CPUs.

Source: sched_setaffinity(2); `user_cpus_ptr` in kernel/sched/syscalls.c.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.text.plurals import format_count, format_cpus


@dataclass(frozen=True, slots=True, kw_only=True)
class CpusetChange:
    """A change of a running container's CPUs."""

    before: CPUSet
    after: CPUSet
    exclusive_before: CPUSet  # empty if the container was in the shared pool, or had started unpinned
    # The agent has just found it without exclusive CPUs, as after a reboot or a daemon-reload. Its program may know them already.
    is_found_unpinned: bool = False

    def releases(self, affinity: CPUSet) -> bool:
        """Return whether a thread with this affinity gets the whole new cpuset, because it had all exclusive CPUs.

        That includes every thread of a container that leaves the shared pool, because its request may be an earlier pool.
        """
        if self.is_found_unpinned and affinity <= self.after and affinity not in (self.before, self.after):
            return False
        return self.exclusive_before & self.before <= affinity

    def decide_affinity(self, affinity: CPUSet) -> CPUSet:
        """Return the CPUs that a thread with this affinity should have afterward."""
        if self.releases(affinity):
            return self.after
        return affinity & self.after or self.after


@dataclass(frozen=True, slots=True)
class LostBindings:
    """The threads of a container that were bound to CPUs that it has lost."""

    threads: int
    cpus: CPUSet


def guess_exclusive_cpus(cpuset: CPUSet, pool: CPUSet, reserved: CPUSet) -> CPUSet:
    """Return the exclusive CPUs in the cpuset of a container that the agent sees for the first time.

    A container that was resized or repaired without the agent still has its earlier exclusive CPUs. One that is shared, or has
    started unpinned, has the pool or at least the reserved CPUs.
    """
    is_shared = any(cpus and cpus <= cpuset for cpus in (pool, reserved))
    return CPUSet() if is_shared else cpuset


def find_lost_bindings(
    change: CpusetChange, counts: Mapping[CPUSet, int], reserved: CPUSet, inherited: CPUSet
) -> LostBindings | None:
    """Return the threads that lose a CPU to which they were bound on purpose.

    counts: the number of threads with each affinity, before the change.
    inherited: the affinity of PID 1, which the runtime can pass on to a container.
    """
    lost = {}
    for affinity, count in counts.items():
        if affinity <= change.after or affinity in (change.before, inherited & change.before):
            continue
        if change.exclusive_before:
            is_bound = not change.releases(affinity)
        else:
            may_be_earlier_pool = len(affinity) > 1 and reserved & change.before <= affinity
            is_bound = not may_be_earlier_pool and not change.after <= affinity
        if is_bound:
            lost[affinity] = count
    return LostBindings(sum(lost.values()), union(lost) - change.after) if lost else None


def describe_lost_bindings(container: str, lost: LostBindings, *, is_kubelet_pod: bool) -> str:
    """Return the message for the owner of a container whose bound threads have lost CPUs."""
    message = (
        f"container {container} has lost {format_cpus(lost.cpus)}, to which its program had bound "
        f"{format_count(lost.threads, 'thread')}; restart the program so that it can bind its threads again"
    )
    if is_kubelet_pod:
        message += "; to restart it in each resize, set resizePolicy: RestartContainer for cpu"
    return message


def describe_stuck_threads(affinities: Mapping[int, CPUSet], wanted: CPUSet, error: str) -> str:
    """Return why a container is not `applied`.

    affinities: by ID, the threads whose affinity could not be set.
    wanted: the CPUs that the first of them should have.
    """
    first = min(affinities)
    others = f" and {format_count(len(affinities) - 1, 'other thread')}" if len(affinities) > 1 else ""
    return (
        f"thread {first}{others} did not follow the cpuset: it may use {format_cpus(affinities[first])}, not {wanted} "
        f"(sched_setaffinity: {error}); give the agent CAP_SYS_NICE and that system call, or restart the program"
    )
