"""Decides which CPUs the threads of a running program get, when its cpuset changes and in a periodic check.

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

Two kinds of threads appear later, so they are released in the periodic check too:

* LLVM's and Intel's OpenMP request the *first* cpuset, with which the program started, in every new thread and child.
* The kernel ignores the cpuset for io_uring. A new worker gets the CPUs that the cpuset had at the first use of the ring, and
  the polling thread gets all CPUs. Both can be outside the cpuset.

A thread that is bound to a container's only CPU looks like an unbound one, and so does one that is bound to all that is left of
the first cpuset. A release leaves nothing to undo. It needs CAP_SYS_NICE; without that, the container is `not applied` while a
thread lacks its CPUs.

Source: sched_setaffinity(2); `user_cpus_ptr` in kernel/sched/syscalls.c; io_uring/io-wq.c and sqpoll.c.
"""

import errno
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.text.plurals import format_count, format_cpus

_KEEPS_REQUESTS = (6, 2)  # the first Linux version in which a thread keeps its affinity when its cpuset changes


def resets_affinities(kernel_release: str) -> bool:
    """Return whether a kernel such as "6.1.0-40-amd64" replaces the affinities of a cpuset's threads when it changes."""
    found = re.match(r"(\d+)\.(\d+)", kernel_release)
    return found is not None and (int(found[1]), int(found[2])) < _KEEPS_REQUESTS


@dataclass(frozen=True, slots=True, kw_only=True)
class CpusetChange:
    """A change of a running program's CPUs, or a periodic check without one."""

    before: CPUSet
    after: CPUSet
    # Empty if the container was in the shared pool, or had started unpinned. None in a periodic check.
    exclusive_before: CPUSet | None = None
    first: CPUSet = field(default_factory=CPUSet)  # the cpuset with which the program started; empty if it is unknown
    # The agent has just found it without exclusive CPUs, as after a reboot or a daemon-reload. Its program may know them already.
    is_found_unpinned: bool = False

    def is_stray(self, affinity: CPUSet, others: Collection[CPUSet]) -> bool:
        """Return whether a thread is outside the cpuset, or has only what is left of the first one.

        others: the distinct affinities of all threads.
        """
        if not affinity <= self.before | self.after:  # `before` lacks the CPUs of a partition inside the container
            return True
        if affinity != self.first & self.before or affinity == self.before:
            return False
        # After an increase from one CPU, a program may have bound a thread to each CPU. One other bound thread proves nothing.
        is_one_of_many = len(affinity) == 1 and sum(len(each) == 1 for each in others) > 2
        return not is_one_of_many

    def releases(self, affinity: CPUSet, others: Collection[CPUSet]) -> bool:
        """Return whether a thread gets the whole new cpuset, because it is a stray or had all exclusive CPUs.

        That includes every thread of a container that leaves the shared pool, because its request may be an earlier pool.
        """
        if self.is_stray(affinity, others):
            return True
        if self.exclusive_before is None:
            return False
        if self.is_found_unpinned and affinity <= self.after and affinity not in (self.before, self.after):
            return False
        return self.exclusive_before & self.before <= affinity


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
            is_bound = not change.releases(affinity, counts)
        else:
            may_be_earlier_pool = len(affinity) > 1 and reserved & change.before <= affinity
            is_bound = not may_be_earlier_pool and not change.after <= affinity
        if is_bound and not change.is_stray(affinity, counts):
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


def describe_stuck_threads(affinities: Mapping[int, CPUSet], wanted: CPUSet, error: OSError) -> str:
    """Return why a container is not `applied`.

    affinities: by ID, the threads whose affinity could not be set.
    wanted: the CPUs that the first of them should have.
    """
    first = min(affinities)
    others = f" and {format_count(len(affinities) - 1, 'other thread')}" if len(affinities) > 1 else ""
    remedy = "give the agent CAP_SYS_NICE and that system call, or restart the program"
    if error.errno == errno.EINVAL:  # PF_NO_SETAFFINITY
        remedy = "this kernel lets nobody move the thread, so upgrade it, or turn off io_uring in the program"
    return (
        f"thread {first}{others} did not follow the cpuset: it may use {format_cpus(affinities[first])}, not {wanted} "
        f"(sched_setaffinity: {error.strerror}); {remedy}"
    )
