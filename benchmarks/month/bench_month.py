"""What the pods of three ordinary nodes get in 16 months each, with the guide's values, and without its spreading.

The rows of `benchmarks.month.daily` follow.
"""

import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.month.daily import daily_rows
from benchmarks.month.node import Node, read_guide_config
from benchmarks.month.pods import Kind
from benchmarks.month.tally import Tally
from benchmarks.month.workload import FULL, MIXED, QUIET, Profile, Timeline, Workload
from pinfold.config.schema import Config

_MOST_ALERT_PERCENT = ((MIXED, 1), (QUIET, 1), (FULL, 5))
_MOST_UNPINNED_PERCENT = 1

# By name: the unit, and the value of one month.
_MEASURES: Mapping[str, tuple[str, Callable[[Tally], float]]] = {
    "requested": ("%", lambda month: 100 * month.requested_hours / month.hours),
    "database hours pinned": ("%", lambda month: 100 - _compute_unpinned_percent([month])),
    "time with an alert": ("%", lambda month: _compute_alert_percent([month])),
    "new pods": ("", lambda month: month.arrived.total()),
    "new pods that wait": ("", lambda month: month.waited.total()),
    "new databases": ("", lambda month: month.arrived[Kind.DATABASE]),
    "new databases that wait": ("", lambda month: month.waited[Kind.DATABASE]),
    # With the static policies, the kubelet resizes no Guaranteed pod in place.
    "pods that a static kubelet would have recreated": ("", lambda month: month.resizes),
}


def simulate(config: Config, profile: Profile, seed: int, days: int) -> Tally:
    with tempfile.TemporaryDirectory() as scratch:
        time = Timeline()
        workload = Workload(Node(config, Path(scratch)), profile, seed, time)
        time.run([workload], days)
        return workload.tally


def rows(scale: Scale) -> Iterator[Row]:
    guide = read_guide_config()
    default = guide.model_copy(update={"topologyManagerPolicyOptions": {}})
    seeds, days = range(1, scale.pick(16, 1) + 1), scale.pick(30, 1)
    for profile, most_alert_percent in _MOST_ALERT_PERCENT:
        spread = [simulate(guide, profile, seed, days) for seed in seeds]
        packed = [simulate(default, profile, seed, days) for seed in seeds]
        for what, (unit, measure) in _MEASURES.items():
            reference = Reference("packed", Figure.of(map(measure, packed)))
            yield Row(f"{profile.name}: {what}", Figure.of(map(measure, spread)), unit, reference, compared="p50")
        for what, compute, limit in (
            ("database hours not pinned", _compute_unpinned_percent, _MOST_UNPINNED_PERCENT),
            ("time with an alert", _compute_alert_percent, most_alert_percent),
        ):
            reference = Reference("packed", Figure.of([compute(packed)]))
            target = Target(f"at most {limit} %", "p50", limit)
            yield Row(f"{profile.name}, all months: {what}", Figure.of([compute(spread)]), "%", reference, target)
    yield from daily_rows(scale)


def _compute_unpinned_percent(months: Sequence[Tally]) -> float:
    hours = sum(month.database_hours for month in months)
    pinned = sum(month.pinned_database_hours for month in months)
    return 100 * (hours - pinned) / hours if hours else 0.0


def _compute_alert_percent(months: Sequence[Tally]) -> float:
    return 100 * sum(month.alert_hours for month in months) / sum(month.hours for month in months)
