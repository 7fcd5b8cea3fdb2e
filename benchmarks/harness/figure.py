"""Summary statistics of repeated measurements, and the functions that time a call."""

import statistics
import time
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from typing import Any, Self


@dataclass(frozen=True, slots=True)
class Figure:
    """The minimum, median, 99th percentile and maximum of `count` measurements, all in the same unit."""

    least: float
    p50: float
    p99: float
    most: float
    count: int

    @classmethod
    def of(cls, values: Iterable[float]) -> Self:
        ordered = sorted(values)
        if not ordered:
            raise ValueError("a figure needs at least one value")
        p99 = ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)]
        return cls(ordered[0], statistics.median(ordered), p99, ordered[-1], len(ordered))

    def at(self, statistic: str) -> float:
        """Return the value of the field named `statistic`."""
        return float({"least": self.least, "p50": self.p50, "p99": self.p99, "most": self.most}[statistic])

    def encode(self) -> dict[str, Any]:
        return asdict(self)


@dataclass(frozen=True, slots=True)
class Scale:
    """The size of a benchmark run.

    seconds: how long to repeat a short operation.
    quick: use the smallest sizes, as a smoke test.
    """

    seconds: float
    quick: bool = False

    def pick[T](self, normal: T, quick: T) -> T:
        return quick if self.quick else normal


NORMAL = Scale(0.3)
QUICK = Scale(0.0, quick=True)


def repeated(
    call: Callable[[], object], seconds: float, *, least: int = 3, clock: Callable[[], float] = time.perf_counter
) -> Figure:
    """Repeat a call for `seconds` and at least `least` times, and return its timings in milliseconds.

    clock: returns seconds; pass `time.process_time` to measure CPU time.
    """
    took: list[float] = []
    until = time.perf_counter() + seconds
    while len(took) < least or time.perf_counter() < until:
        began = clock()
        call()
        took.append((clock() - began) * 1000)
    return Figure.of(took)


def least_cpu(call: Callable[[], object], seconds: float, *, least: int = 3) -> float:
    """Return the CPU milliseconds of the fastest call, the statistic that other load distorts least."""
    return repeated(call, seconds, least=least, clock=time.process_time).least


def milliseconds(call: Callable[[], object]) -> float:
    """Return the wall-clock milliseconds of one call."""
    began = time.perf_counter()
    call()
    return (time.perf_counter() - began) * 1000
