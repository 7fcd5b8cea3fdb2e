"""Threads in a scripted kernel, with the rules for affinities of its version of Linux."""

import errno
import os
from pathlib import Path

from pinfold.enforcement.cgroups.thread_writer import Scheduler
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2


class ScriptedThreads:
    """Since Linux 6.2, a thread keeps its last request. Before, each change of its cpuset discards the request.

    error: the errno of `sched_setaffinity`, such as EPERM without CAP_SYS_NICE.
    read_error: that of `sched_getaffinity`.
    before_call: runs before each `sched_setaffinity` of the agent.
    """

    def __init__(self, kernel: ScriptedV2) -> None:
        self.scheduler = Scheduler(self._get_affinity, self._set_affinity, kernel.linux < (6, 2))
        self.error = self.read_error = 0
        self.calls = 0
        self.before_call = lambda: None
        self.of_pid_1 = kernel.online
        self._groups: dict[int, Path] = {}
        self._requests: dict[int, CPUSet] = {}
        self._forced: dict[int, CPUSet] = {}  # regardless of the cpuset
        self._next_id = 1000
        self.attach(kernel)

    def attach(self, kernel: ScriptedV2) -> None:
        """Continue in another object for the same files, as after a restart of the agent."""
        self._kernel, write = kernel, kernel.write

        def write_and_reset(path, text):
            before = {thread: self.read_cpuset(thread) for thread in (*self._requests, *self._forced)}
            write(path, text)
            for thread, cpuset in before.items():
                if self.read_cpuset(thread) != cpuset:
                    self._forced.pop(thread, None)
                    if kernel.linux < (6, 2):
                        self._requests.pop(thread, None)

        kernel.write = write_and_reset

    def start(self, group: Path, request: CPUSet | None = None) -> int:
        self._next_id += 1
        self._groups[self._next_id] = group
        if request is not None:
            self._requests[self._next_id] = request
        self._list(group)
        return self._next_id

    def start_ring_worker(self, group: Path, cpus: CPUSet) -> int:
        """A thread of io_uring has these CPUs until its affinity is set, or its cpuset changes."""
        self._forced[self._next_id + 1] = cpus
        self._groups[self._next_id + 1] = group
        return self.start(group)

    def clone(self, parent: int) -> int:
        return self.start(self._groups[parent], self._requests.get(parent))

    def end(self, thread: int) -> None:
        self._requests.pop(thread, None)
        self._forced.pop(thread, None)
        self._list(self._groups.pop(thread))

    def read_cpuset(self, thread: int) -> CPUSet:
        return CPUSet.parse(self._kernel.read(self._groups[thread] / "cpuset.cpus.effective"))

    def read_affinity(self, thread: int) -> CPUSet:
        cpuset = self.read_cpuset(thread)
        return self._forced.get(thread) or self._requests.get(thread, cpuset) & cpuset or cpuset

    def _list(self, group: Path) -> None:
        threads = [str(thread) for thread, its_group in self._groups.items() if its_group == group]
        (group / "cgroup.threads").write_text("\n".join(threads))

    def _get_affinity(self, thread: int) -> set[int]:
        self._fail(self.read_error)
        if thread == 1:
            return set(self.of_pid_1)
        self.calls += 1
        self._fail(errno.ESRCH if thread not in self._groups else 0)
        return set(self.read_affinity(thread))

    def _set_affinity(self, thread: int, cpus) -> None:
        self.calls += 1
        self.before_call()
        self._fail(errno.ESRCH if thread not in self._groups else self.error)
        self._fail(0 if CPUSet.of(cpus) & self.read_cpuset(thread) else errno.EINVAL)
        self._requests[thread] = CPUSet.of(cpus)
        self._forced.pop(thread, None)

    @staticmethod
    def _fail(number: int) -> None:
        if number:
            raise OSError(number, os.strerror(number))
