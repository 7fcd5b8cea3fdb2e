"""What a run measures, and how it samples one piece of work on alternating sides."""

import random
import re
import resource
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.commands.sides import Side
from benchmarks.harness.figure import Figure
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target

SIZES = ("small", "medium", "large")
_ROW_SECONDS = 3.0  # after this time, a row that has its minimum of samples takes no more
_SLOW_SECONDS = 20.0  # a side that needs longer has only one sample
_MIN_SAMPLES, _MAX_SAMPLES = 2, 25


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement.

    result: what must be equal on both sides.
    """

    value: float
    result: object = None


@dataclass(frozen=True, slots=True)
class Work:
    """Something to measure on either side.

    share: the target, as a share of the previous release's median.
    is_minor: whether the summary omits it.
    """

    name: str
    size: str
    sample: Callable[[Side], Sample]
    share: float | None = None
    is_minor: bool = False
    unit: str = "ms"


@dataclass(frozen=True, slots=True)
class Result:
    work: Work
    row: Row


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of a run.

    only: a regular expression that selects work by its name.
    quick: take one sample of everything.
    cpu: measure the CPU time of commands instead of their elapsed time.
    with_api_server: also measure the work that needs a real kube-apiserver and etcd.
    """

    sizes: Sequence[str] = SIZES
    only: str = ""
    seed: int = 1
    quick: bool = False
    cpu: bool = False
    with_previous: bool = True
    with_api_server: bool = False

    def selects(self, name: str) -> bool:
        return re.search(self.only, name) is not None

    def make_random(self, subject: str) -> random.Random:
        """Return a generator whose numbers do not depend on what else is selected."""
        return random.Random(f"{self.seed} {subject}")

    def time_command(
        self, side: Side, *command: str | Path, statuses: Sequence[int] = (0,), shows: str = "", compare: bool = False
    ) -> Sample:
        """Run a command once. With `compare`, both sides must print the same."""
        began = self.read_clock()
        output = side.run(*command, statuses=statuses, shows=shows)
        return Sample(self.read_clock() - began, output if compare else None)

    def read_clock(self) -> float:
        """Return the milliseconds of the clock for commands."""
        return 1000 * (sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) if self.cpu else time.perf_counter())

    def measure(self, sides: Sequence[Side], works: Sequence[Work]) -> Iterator[Result]:
        """Measure the selected work. The first side is this checkout."""
        for work in works:
            if self.selects(work.name):
                yield Result(work, _summarize(work, sides, self._take_samples(work, sides)))

    def _take_samples(self, work: Work, sides: Sequence[Side]) -> list[list[Sample]]:
        samples: list[list[Sample]] = [[] for _ in sides]
        turns, end = list(zip(sides, samples, strict=True)), time.monotonic() + _ROW_SECONDS
        for number in range(1 if self.quick else _MAX_SAMPLES):
            if number >= _MIN_SAMPLES and time.monotonic() > end:
                break
            for side, own in turns:
                if not (own and work.unit == "ms" and own[0].value > 1000 * _SLOW_SECONDS):
                    own.append(work.sample(side))
            turns.reverse()
        return samples


def _summarize(work: Work, sides: Sequence[Side], samples: Sequence[Sequence[Sample]]) -> Row:
    what = f"{work.name}, {work.size}" if work.size else work.name
    if any(each.result != samples[0][0].result for own in samples for each in own):
        raise WrongResultError(f"{what}: the outputs differ")
    now, *others = (Figure.of(each.value for each in own) for own in samples)
    if not others:
        return Row(what, now, work.unit, compared="p50")
    version, before = sides[1].version, others[0]
    target = None if work.share is None else Target(f"{work.share:.0%} of {version}", "p50", work.share * before.p50)
    return Row(what, now, work.unit, Reference(version, before), target, compared="p50")
