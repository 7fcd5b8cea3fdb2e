"""Reads the CPU affinity of processes, and identifies the process that sent a request.

The agent needs only `Process`, so the other functions import psutil when they are called.
"""

import contextlib
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

lazy import psutil

from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet

_KTHREADD = 2  # the parent of all kernel threads
_STARTED = 22 - 3  # field of /proc/PID/stat, counted from the one after the name


class TaskError(AgentError):
    """The state of a process cannot be read."""

    hint = "the process may have exited; try again"


@dataclass(frozen=True, slots=True)
class Process:
    """A process, identified by PID and start time.

    The start time distinguishes it from a process that reuses the PID or is in another PID namespace.

    started: the start time, in clock ticks since boot.
    """

    pid: int
    started: int

    @classmethod
    def from_pid(cls, pid: int, proc: Path = Path("/proc")) -> Process:
        """Return the process that currently has this PID. Raises TaskError."""
        try:
            stat = (proc / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
            return cls(pid, int(stat.rpartition(")")[2].split()[_STARTED]))
        except (OSError, IndexError, ValueError) as error:
            raise TaskError(f"process {pid} cannot be read: {error}") from error

    def ensure_running(self, proc: Path = Path("/proc")) -> None:
        """Raise TaskError unless this process is still running in the PID namespace of `proc`."""
        if Process.from_pid(self.pid, proc) != self:
            hint = "run the command on the node itself, outside containers"
            raise TaskError(f"PID {self.pid} on this node is not the process that sent the request", hint=hint)


def read_cpu_affinity(pid: int) -> CPUSet:
    """Return the current CPU affinity of a process. Raises TaskError."""
    try:
        return CPUSet.of(psutil.Process(pid).cpu_affinity())
    except psutil.Error as error:
        raise TaskError(f"process {pid}: {error}") from error


def find_host_processes_on_cpus(exclusive: CPUSet, container_pids: Collection[int]) -> Iterator[psutil.Process]:
    """Yield the non-container processes whose affinity includes an exclusive CPU.

    Kernel threads are skipped, because most are bound to their CPU and cannot be moved.

    container_pids: the PIDs of the containers' processes.
    """
    for process in psutil.process_iter(["name", "ppid"]):
        if process.pid in container_pids or _KTHREADD in (process.pid, process.info["ppid"]):
            continue
        with contextlib.suppress(TaskError):  # the process has exited
            if read_cpu_affinity(process.pid) & exclusive:
                yield process
