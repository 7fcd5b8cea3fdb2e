"""Fits a line with its standard error to samples, and decides whether a metric grows."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import sqrt
from statistics import fmean, median
from typing import Any

type Samples = Sequence[tuple[float, float]]  # seconds, value

BLOCKS = 12  # adjacent samples are correlated, so the line is fitted to the medians of this many intervals
_FEWEST = 3
_ERRORS = 2.8  # one-sided 99 % quantile of the t distribution with 10 degrees of freedom
HOUR = 3600.0


@dataclass(frozen=True, slots=True)
class Trend:
    """The trend of one metric.

    start: the very first sample.
    first: the first sample after the warm-up, where the fitted line begins.
    slope, error: the slope per hour, and its standard error.
    grain: the tolerance; smaller growth is ignored.
    room: the allowed growth during the warm-up; None for no limit.
    points: the points to which the line is fitted.
    """

    what: str
    unit: str
    start: float
    first: float
    last: float
    most: float
    slope: float
    error: float
    seconds: float
    grain: float
    warm_up: float
    room: float | None = None
    points: Samples = ()

    @property
    def growth(self) -> float:
        """The rise of the line, but no more than the range of its points: a line overstates a single step by half."""
        rise, values = self.slope * self.seconds / HOUR, [value for _, value in self.points]
        return min(rise, max(values) - min(values)) if values else rise

    @property
    def growing(self) -> bool:
        return self.slope > _ERRORS * self.error and self.growth > self.grain

    @property
    def overfull(self) -> bool:
        """Whether the growth during the warm-up exceeded `room`."""
        return self.room is not None and self.first - self.start > self.room

    def encode(self) -> dict[str, Any]:
        names = (
            "what",
            "unit",
            "start",
            "first",
            "last",
            "most",
            "slope",
            "error",
            "seconds",
            "grain",
            "warm_up",
            "room",
            "growth",
            "growing",
            "overfull",
            "points",
        )
        return {name: getattr(self, name) for name in names}


def trend(
    what: str, unit: str, samples: Samples, grain: float, *, warm_up: float = 0.0, room: float | None = None
) -> Trend | None:
    """Fit a trend to the samples after the first `warm_up` seconds; None if too few remain."""
    kept = [(time, value) for time, value in samples if time - samples[0][0] >= warm_up]
    if len(kept) < _FEWEST:
        return None
    blocks = _blocks(kept)
    slope, error = _line(blocks)
    seconds = kept[-1][0] - kept[0][0]
    values = [value for _, value in kept]
    return Trend(
        what,
        unit,
        start=samples[0][1],
        first=values[0],
        last=values[-1],
        most=max(values),
        slope=slope * HOUR,
        error=error * HOUR,
        seconds=seconds,
        grain=grain,
        warm_up=warm_up,
        room=room,
        points=blocks,
    )


def _blocks(samples: Samples) -> Samples:
    count = min(BLOCKS, len(samples))
    edges = [len(samples) * number // count for number in range(count + 1)]
    cut = [samples[low:high] for low, high in pairwise(edges)]
    return [(fmean(time for time, _ in block), median(value for _, value in block)) for block in cut]


def _line(points: Samples) -> tuple[float, float]:
    """Return the least-squares slope per second and its standard error."""
    middle, height = fmean(time for time, _ in points), fmean(value for _, value in points)
    spread = sum((time - middle) ** 2 for time, _ in points)
    if not spread:
        return 0.0, 0.0
    slope = sum((time - middle) * (value - height) for time, value in points) / spread
    left = sum((value - height - slope * (time - middle)) ** 2 for time, value in points)
    return slope, sqrt(left / max(len(points) - 2, 1) / spread)
