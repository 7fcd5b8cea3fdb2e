"""Sets the affinities of a container's threads when its exclusive CPUs change, and periodically, as `thread_affinity` decides.

A change of the shared pool involves no thread, so the start of a neighbor does not depend on their number.
"""

import os
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath
from typing import NamedTuple

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.rules.thread_affinity import CpusetChange, describe_stuck_threads, resets_affinities
from pinfold.model.cpuset import CPUSet

_OTHER_NAMESPACE = 0  # in a cgroup's list, for a thread that the agent cannot see; in a system call, the caller itself
_INVISIBLE = (
    "its threads cannot follow the cpuset, because the agent does not see them; run it in the host's PID namespace"
)


class Scheduler(NamedTuple):
    """The system calls for a thread's affinity. Both raise OSError."""

    get_affinity: Callable[[int], Set[int]] = os.sched_getaffinity
    set_affinity: Callable[[int, Iterable[int]], None] = os.sched_setaffinity
    forgets_requests: bool = resets_affinities(os.uname().release)


@dataclass(slots=True)
class ThreadMove:
    """Moves the threads of one container: call `release` before its cpuset is written, and `finish` afterward.

    group: the container's cgroup. The threads in its descendants count too.
    online: the CPUs of the machine.
    """

    hierarchy: Hierarchy
    scheduler: Scheduler
    group: PurePosixPath
    change: CpusetChange
    online: CPUSet
    counts: Counter[CPUSet] = field(default_factory=Counter)  # the number of threads with each earlier affinity
    _listed: set[int] = field(default_factory=set)
    _to_check: dict[int, CPUSet] = field(default_factory=dict)  # the wanted CPUs of the threads that may lack them
    _errors: dict[int, OSError] = field(default_factory=dict)
    _read_error: OSError | None = None

    def release(self) -> None:
        """Request all CPUs for the threads that are not bound.

        Afterward would be too late: a request that shares no CPU with the cpuset is invisible, and the agent may be killed.
        """
        with suppress(CgroupError):  # `finish` tries again
            self._follow(self.change, self._read_new_threads())

    def check(self) -> str:
        """Release the threads without a write of the cpuset. Return why a thread lacks its CPUs, or "" if none is known to."""
        self.release()
        return (self.finish() or "") if self._errors else ""

    def finish(self) -> str | None:
        """Bind the other threads again if the kernel has reset them, and release those that have started meanwhile.

        Return why a thread lacks its CPUs, or "" if none does. Return None if the cpuset has not been written.
        """
        try:
            cpuset = self.hierarchy.read_effective_cpuset(self.group)[0]
            new_threads = self._read_new_threads()
        except CgroupGoneError:
            return ""
        except CgroupError as error:
            return f"its threads cannot be listed: {error}"
        self._follow(replace(self.change, before=cpuset), new_threads)
        stuck = self._restore_bindings(cpuset)
        if cpuset != self.change.after:
            return None
        if _OTHER_NAMESPACE in self._listed:
            return _INVISIBLE
        if self._read_error is not None:
            return f"its threads cannot be checked (sched_getaffinity: {self._read_error.strerror}); allow the agent that call"
        if not stuck:
            return ""
        first = min(stuck)
        return describe_stuck_threads(stuck, self._to_check[first], self._errors[first])

    def read_inherited_affinity(self) -> CPUSet:
        """Return the affinity of PID 1, which the runtime can pass on to a container."""
        return next(iter(self._read_affinities([1])), self.online)

    def _follow(self, change: CpusetChange, by_affinity: Mapping[CPUSet, Sequence[int]]) -> None:
        """Release these threads, or remember their CPUs."""
        self.counts.update({affinity: len(threads) for affinity, threads in by_affinity.items()})
        for affinity, threads in by_affinity.items():
            if change.releases(affinity, self.counts):
                # The request outlasts the agent, so it includes the CPUs that are offline now.
                all_cpus = tuple({*self.online, *range(os.sysconf("SC_NPROCESSORS_CONF"))})
                failed = [thread for thread in threads if not self._set_affinity(thread, all_cpus)]
                self._to_check.update(dict.fromkeys(failed, change.after))
            else:
                self._to_check.update(dict.fromkeys(threads, affinity & change.after or change.after))

    def _restore_bindings(self, cpuset: CPUSet) -> dict[int, CPUSet]:
        """Return the affinities of the threads that lack their CPUs because a system call has failed."""
        stuck = {}
        for affinity, threads in self._read_affinities(self._to_check).items():
            for thread in threads:
                wanted = self._to_check[thread]
                if affinity == wanted:
                    continue
                # With any other affinity or kernel, the program has chosen it, perhaps before the cpuset had these CPUs.
                was_reset = affinity == cpuset and self.scheduler.forgets_requests
                if was_reset and self._set_affinity(thread, wanted):
                    continue
                if thread in self._errors:
                    stuck[thread] = affinity
        return stuck

    def _read_new_threads(self) -> Mapping[CPUSet, Sequence[int]]:
        """Return the threads that have not been listed before, by affinity. Raises CgroupError."""
        threads = set(self.hierarchy.list_threads(self.group)) - self._listed
        self._listed |= threads
        return self._read_affinities(threads - {_OTHER_NAMESPACE})

    def _read_affinities(self, threads: Collection[int]) -> Mapping[CPUSet, Sequence[int]]:
        by_ids = defaultdict(list)  # most threads have the same CPUs, and a CPUSet is slow to build
        for thread in threads:
            try:
                by_ids[frozenset(self.scheduler.get_affinity(thread))].append(thread)
            except ProcessLookupError:
                pass
            except OSError as error:  # a security module can deny it
                self._read_error = error
        return {CPUSet.of(ids): same for ids, same in by_ids.items()}

    def _set_affinity(self, thread: int, cpus: Iterable[int]) -> bool:
        try:
            self.scheduler.set_affinity(thread, cpus)
        except ProcessLookupError:
            pass
        except OSError as error:
            self._errors[thread] = error
            return False
        return True
