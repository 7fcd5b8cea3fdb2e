"""Periodic samples of a process's resource usage from /proc."""

import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.daemon.big_node import cpu_ms, resident_mib
from benchmarks.soak.named_agent import poll_blocks
from benchmarks.soak.trend import Trend, trend

BLOCKS = "Python's memory blocks"
_MEMORY = "resident memory"
_POOL = "threads of gRPC's pool"  # it starts with four, and adds one whenever all are busy
# Growth up to these tolerances is ignored. The block count varies with the current pods and uncollected garbage.
_TOLERANCES = {_MEMORY: 1.5, BLOCKS: 5000.0, "threads": 1.0, _POOL: 4.0}


@dataclass
class Series:
    """The samples of one process.

    name: the process's name.
    blocks: the file to which it writes its Python block count on a signal; None if it does not support that.
    room: the allowed growth during the warm-up, in MiB; None for no limit.
    """

    name: str
    pid: int
    began: float
    blocks: Path | None = None
    room: float | None = None
    values: dict[str, list[tuple[float, float]]] = field(default_factory=dict)

    def sample(self, now: float) -> None:
        """Take one sample. Raises OSError or WrongResultError if the process has exited."""
        names = [name.rpartition(" ")[0] for name in _threads(self.pid)]
        pool = names.count("event_engine")
        seen = {
            _MEMORY: resident_mib(self.pid),
            "threads": float(len(names) - pool),
            _POOL: float(pool),
        }
        if self.blocks is not None and (blocks_count := poll_blocks(self.pid, self.blocks)) is not None:
            seen[BLOCKS] = float(blocks_count)
        for what, value in seen.items():
            self.values.setdefault(what, []).append((now - self.began, value))

    def trends(self, warm_up: float) -> list[Trend]:
        """Return the trend of each metric, excluding the first `warm_up` seconds."""
        lines = (
            trend(
                *(f"{self.name}: {what}", "MiB" if what == _MEMORY else "", samples, _TOLERANCES[what]),
                warm_up=warm_up,
                room=self.room if what == _MEMORY else None,
            )
            for what, samples in self.values.items()
        )
        return [each for each in lines if each is not None]


@dataclass(frozen=True, slots=True)
class Cost:
    """The resource usage of a process over an interval.

    cpu: the percentage of one CPU.
    woken: wake-ups (voluntary context switches) per second.
    pushed: involuntary context switches per second.
    by_thread: wake-ups per second by kernel thread name, for the threads that had any.
    """

    seconds: float
    cpu: float
    woken: float
    pushed: float
    by_thread: Mapping[str, float]


def cost(pid: int, seconds: float, wait: Callable[[float], None] = time.sleep) -> Cost:
    """Measure the process's usage for `seconds`. Threads that exit during that time are not counted."""
    began, before = time.monotonic(), _threads(pid)
    wait(seconds)
    took, after = time.monotonic() - began, _threads(pid)
    cpu, woken, pushed = (
        sum(found[field] - before.get(name, (0, 0, 0))[field] for name, found in after.items()) / took
        for field in range(3)
    )
    rates = {name: (found[1] - before.get(name, (0, 0, 0))[1]) / took for name, found in after.items()}
    return Cost(
        took,
        cpu / 1e7,
        woken,
        pushed,
        {name: rate for name, rate in sorted(rates.items(), key=lambda item: -item[1]) if rate > 0},
    )


def busy(pid: int) -> float:
    """Return the process's total CPU seconds, including exited threads."""
    return cpu_ms(pid) / 1000


def _threads(pid: int) -> dict[str, tuple[int, int, int]]:
    """Return the CPU nanoseconds, and voluntary and involuntary context switches, of each thread by name and ID."""
    found: dict[str, tuple[int, int, int]] = {}
    for path in Path(f"/proc/{pid}/task").glob("*"):
        with contextlib.suppress(OSError):  # the thread has just exited
            lines = dict(line.split(":", 1) for line in (path / "status").read_text().splitlines())
            name = f"{lines['Name'].strip()} {path.name if path.name != str(pid) else 'main'}"
            busy_ns = int((path / "schedstat").read_text().split()[0])
            found[name] = (busy_ns, int(lines["voluntary_ctxt_switches"]), int(lines["nonvoluntary_ctxt_switches"]))
    return found
