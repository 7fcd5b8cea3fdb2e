"""Remembers the CPU affinity that each thread of a host cgroup has requested, as the kernel does since Linux 6.2.

Suppose that a thread has requested CPUs 1-2, and CPU 2 leaves its cpuset. An older kernel gives the thread the whole
cpuset. The thread should have CPU 1, and CPUs 1-2 again when CPU 2 returns. Source: sched_setaffinity(2), and
`user_cpus_ptr` in kernel/sched.

A request for the whole cpuset binds nothing, so such a thread is released when CPUs return (`thread_affinity`). Unlike in a
container, that happens after the write, because only then does the kernel show the exclusive CPUs of a binding.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from pinfold.enforcement.rules.thread_affinity import CpusetChange
from pinfold.model.cpuset import MAX_CPUS, CPUSet
from pinfold.policies.host_units.conflicts import AFFINITY, PROCESS, Confinement

_ALL_CPUS = CPUSet((1 << MAX_CPUS) - 1)


@dataclass(frozen=True, slots=True)
class CgroupAffinities:
    """The effective CPUs of one cgroup, and the actual or the requested affinities of its threads."""

    allowed: CPUSet
    threads: Mapping[int, CPUSet]


class ExpectedAffinities(NamedTuple):
    """What the threads of one cgroup may have requested."""

    configured: CPUSet  # `CPUAffinity=`, which every thread of the unit starts with; empty if there is none
    others: tuple[CPUSet, ...]


def expect_affinities(cgroup: str, settings: Sequence[Confinement], ordinary: CPUSet) -> ExpectedAffinities:
    """Return what the settings of a cgroup's unit, or those of the manager, request.

    ordinary: the online CPUs outside `isolcpus=`, which the host's processes inherit from PID 1; empty without it.
    """
    own = [each for each in settings if each.cgroup and f"{cgroup}/".startswith(f"{each.cgroup}/")]
    is_unit = cgroup == "init.scope" or (cgroup.endswith(".service") and ".service/" not in cgroup)
    manager = [each for each in settings if not each.cgroup]
    # A unit's own cgroups, such as those of its containers, may have reset the affinity.
    configured = [each.cpus for each in own if each.setting == AFFINITY and each.cgroup == cgroup]
    configured += [each.cpus for each in manager if is_unit]
    others = [each.cpus for each in own if each.setting in (AFFINITY, PROCESS)]
    if is_unit or cgroup.startswith("user.slice/"):
        others += [*(each.cpus for each in manager), ordinary]
    return ExpectedAffinities(next(iter(configured), CPUSet()), tuple(filter(None, others)))


def is_left_behind(affinity: CPUSet, whole: CPUSet, earlier_cpuset: CPUSet) -> bool:
    """Return whether a thread has exactly what is left of an earlier cpuset, and lacks CPUs that have joined it.

    whole: what the thread would have now if it had not made a request of its own.
    """
    change = CpusetChange(before=whole, after=whole, first=earlier_cpuset)
    return bool(affinity) and affinity <= whole and change.releases(affinity, ())


def find_releases(
    now: CgroupAffinities, earlier: CgroupAffinities | None, expected: ExpectedAffinities, cpusets: Collection[CPUSet]
) -> dict[int, CPUSet]:
    """Return the threads that a change of their cpuset has left behind, with the CPUs to request for each.

    A thread whose binding `find_requests` has seen before the change gets no more than that.

    cpusets: those that pinfold has given the cgroup and its ancestors, as far as a thread may still request them.
    """
    known, releases = earlier.threads if earlier is not None else {}, {}
    for thread, affinity in now.threads.items():
        if affinity == now.allowed:
            continue
        settings = (cpus for cpus in (expected.configured, *expected.others) if affinity <= cpus)
        request = known.get(thread) or next(settings, _ALL_CPUS)
        if any(is_left_behind(affinity, request & now.allowed, cpus) for cpus in cpusets):
            releases[thread] = request
    return releases


def find_requests(
    now: CgroupAffinities, earlier: CgroupAffinities | None, expected: ExpectedAffinities, *, after_write: bool
) -> CgroupAffinities:
    """Return the requested affinities of a cgroup's threads. A thread without a request is omitted.

    now: the actual affinities.
    earlier: the last result for this cgroup.
    after_write: whether cpusets were written since then. A cgroup can gain CPUs with its parent, and lose them again.
    """
    allowed, known = now.allowed, earlier.threads if earlier is not None else {}
    has_changed = after_write or (earlier is not None and earlier.allowed != allowed)
    inherited = [cpus for cpus in dict.fromkeys(known.values()) if not allowed <= cpus]  # by a new thread
    candidates = (expected.configured, *expected.others, *inherited)
    explanations = {cpus & allowed: cpus for cpus in reversed(candidates)}
    requests = {}
    for thread, affinity in now.threads.items():
        request, was_reset = known.get(thread), has_changed and affinity == allowed
        is_valid = affinity and affinity <= allowed  # otherwise the cpuset or the cgroup has changed during the reading
        if was_reset:
            request = request or expected.configured or explanations.get(affinity)
        elif is_valid and (request is None or affinity != (request & allowed or allowed)):
            request = explanations.get(affinity, affinity if affinity != allowed else None)
        if request:
            requests[thread] = request
    return CgroupAffinities(allowed, requests)


def list_reset_threads(now: CgroupAffinities, requested: CgroupAffinities) -> list[int]:
    """Return the threads that have their whole cpuset, although they have requested only a part of it."""
    return [
        thread
        for thread, request in requested.threads.items()
        if now.threads[thread] == now.allowed and request & now.allowed and not now.allowed <= request
    ]
