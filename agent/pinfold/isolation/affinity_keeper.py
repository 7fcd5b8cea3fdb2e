"""Gives the host's threads the affinities that they should have after a change of their cpuset.

`pinfold.enforcement.rules.requested_affinity` has the rules.

Before Linux 6.2, a thread that a program has bound to both exclusive and other CPUs gets the exclusive ones back only if the
agent has seen them since its own start.
"""

import errno
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.rules.requested_affinity import (
    CgroupAffinities,
    expect_affinities,
    find_releases,
    find_requests,
    list_reset_threads,
)
from pinfold.isolation.rules.cpus import OriginalHostAffinities, list_written_cpusets
from pinfold.isolation.settings import HostSettingError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.host_units.conflicts import Confinement

_OTHER_NAMESPACE = 0  # in a cgroup's list, for a thread that the agent cannot see
# The thread has exited, is a bound kernel thread, or has moved to a cgroup without these CPUs.
_NOTHING_TO_RESTORE = (errno.ESRCH, errno.EINVAL)


class LostAffinityError(HostSettingError):
    """A thread of the host does not get its affinity back."""

    hint = "give the agent CAP_SYS_NICE and the host's PID namespace, as the shipped unit and chart do"


class AffinityKeeper:
    """Keeps the affinities of the host's threads. Call `follow` before and after a cpuset is written.

    set_affinity: sets the CPUs of a thread, or raises OSError.
    """

    def __init__(
        self, reader: AffinityReader, set_affinity: Callable[[int, Iterable[int]], None] = os.sched_setaffinity
    ) -> None:
        self._reader = reader
        self._set_affinity = set_affinity
        self._requested: dict[str, CgroupAffinities] = {}

    def follow(
        self,
        cgroups: Iterable[str],
        settings: Sequence[Confinement],
        originals: OriginalHostAffinities,
        ordinary: CPUSet,
        *,
        kernel_resets: bool,
        after_write: bool,
    ) -> list[LostAffinityError]:
        """Note the threads' affinities, and correct those that were reset or left behind. Return the first failure.

        settings: those of the host's units.
        originals: has the cpusets before and after the last write, even if an earlier agent was killed after it.
        ordinary: the online CPUs outside `isolcpus=`; empty if that names none.
        kernel_resets: whether a change of a cpuset can replace the affinities of its threads.
        after_write: whether the caller has written cpusets since the last call.
        """
        earlier, self._requested, errors = self._requested, {}, []
        for name, now in self._reader.read_cgroup_threads(cgroups).items():
            expected = expect_affinities(name, settings, ordinary)
            wanted = find_releases(now, earlier.get(name), expected, list_written_cpusets(originals, name))
            released = replace(now, threads={**now.threads, **{each: wanted[each] & now.allowed for each in wanted}})
            requested = find_requests(released, earlier.get(name), expected, after_write=after_write)
            self._requested[name] = requested
            if kernel_resets:
                wanted |= {thread: requested.threads[thread] for thread in list_reset_threads(now, requested)}
                if _OTHER_NAMESPACE in now.threads:
                    text = f"the threads in {name} can lose their affinities, because they are hidden"
                    errors.append(LostAffinityError(text))
            if failures := self._set_affinities(name, wanted, now.allowed):
                errors += failures
                self._requested[name] = earlier.get(name, requested)  # the next call can still restore a binding
        return errors[:1]

    def _set_affinities(self, cgroup: str, wanted: Mapping[int, CPUSet], allowed: CPUSet) -> list[LostAffinityError]:
        errors = []
        for thread, cpus in wanted.items():
            try:
                self._set_affinity(thread, cpus)
            except OSError as error:
                if error.errno not in _NOTHING_TO_RESTORE:
                    text = f"thread {thread} in {cgroup} has lost its affinity {cpus & allowed}: {error.strerror}"
                    errors.append(LostAffinityError(text))
        return errors

    def forget(self) -> None:
        """Drop the requests, because no call will follow that could notice their changes."""
        self._requested = {}
