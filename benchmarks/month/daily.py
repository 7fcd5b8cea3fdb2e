"""The rows for databases that are resized daily: the chart's values for an autoscaler, beside a static kubelet."""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from pathlib import Path
from typing import Any

import yaml

from agent.config.kubelet.merged import _apply_merge_patch
from agent.config.schema import Config
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.month.autoscaler import AutoscaledWorkload, Cluster
from benchmarks.month.node import Node, read_guide_values
from benchmarks.month.tally import Tally
from benchmarks.month.workload import FULL, LARGE, MIXED, QUIET, Profile
from tests.docs.pages import ROOT

_NOT_PINNED, _RESTARTS, _DOWN = "database hours not pinned", "resizes that restart a pod", "longest time a pod is down"
# By name: the unit, and the value of one month.
_MEASURES: Mapping[str, tuple[str, Callable[[Tally], float]]] = {
    _NOT_PINNED: ("%", lambda month: 100 * month.unpinned_database_hours / (month.database_hours or 1)),
    "database hours down": ("%", lambda month: 100 * month.down_database_hours / (month.database_hours or 1)),
    _RESTARTS: ("%", lambda month: 100 * month.restarts / (month.requested_resizes or 1)),
    _DOWN: ("h", lambda month: month.longest_down_hours),
    "time with an alert": ("%", lambda month: 100 * month.alert_hours / month.hours),
    "evictions of pending pods": ("", lambda month: month.evicted_pending),
}
_TARGETS = {
    _NOT_PINNED: (
        Target("at most 0.5 % in the median month", "p50", 0.5),
        Target("at most 1.5 % in the worst month", "most", 1.5),
    ),
    _RESTARTS: (Target("at most 5 %", "most", 5),),
    _DOWN: (Target("at most 3 h", "most", 3),),
}
_ANY_NODE, _LOCAL_VOLUMES = Cluster(), Cluster(return_chance=1)


def build_config(*layers: Mapping[str, Any]) -> Config:
    """Return the agent's configuration for these values on top of the chart's. Helm applies them like merge patches."""
    return Config.model_validate(reduce(_apply_merge_patch, layers, read_chart_values("values.yaml")))


def read_chart_values(name: str) -> Mapping[str, Any]:
    """Return `config` from one of the chart's files."""
    values: Mapping[str, Any] = yaml.safe_load((ROOT / "charts/pinfold" / name).read_text())["config"]
    return values


def simulate_daily(config: Config, profile: Profile, cluster: Cluster, seed: int, days: int) -> Tally:
    logging.disable(logging.WARNING)  # each eviction is logged
    try:
        with tempfile.TemporaryDirectory() as scratch:
            return AutoscaledWorkload(Node(config, Path(scratch)), profile, seed, cluster).run(days)
    finally:
        logging.disable(logging.NOTSET)


def daily_rows(scale: Scale) -> Iterator[Row]:
    guide, autoscaler = read_guide_values(), read_chart_values("values-autoscaler.yaml")
    always = build_config(guide, autoscaler)
    if_room = build_config(guide, autoscaler, {"enforcement": {"eviction": {"resizes": True}}})
    packed = build_config(guide, {"topologyManagerPolicyOptions": None})

    def simulate(config: Config, profile: Profile, cluster: Cluster) -> list[Tally]:
        seeds = range(1, scale.pick(24, 1) + 1)
        return [simulate_daily(config, profile, cluster, seed, scale.pick(30, 1)) for seed in seeds]

    for profile in scale.pick((FULL, QUIET, MIXED), (FULL,)):
        name = f"{profile.name}, daily resizes"
        static = simulate(packed, profile, replace(_ANY_NODE, has_static_kubelet=True))
        yield from _compare(name, simulate(always, profile, _ANY_NODE), static, _TARGETS)
        yield from _compare(f"{name}, no eviction", simulate(build_config(guide), profile, _ANY_NODE), static)
        yield from _compare(f"{name}, only CPUs", simulate(build_config(autoscaler), profile, _ANY_NODE), (), _TARGETS)
    static = simulate(packed, FULL, replace(_LOCAL_VOLUMES, has_static_kubelet=True))
    for name, config in ("always", always), ("true", if_room):
        yield from _compare(f"full, local volumes, {name}", simulate(config, FULL, _LOCAL_VOLUMES), static)
    static = simulate(packed, LARGE, replace(_ANY_NODE, has_static_kubelet=True))
    yield from _compare("large, daily resizes", simulate(always, LARGE, _ANY_NODE), static)


def _compare(
    name: str, months: Sequence[Tally], static: Sequence[Tally], targets: Mapping[str, Sequence[Target]] | None = None
) -> Iterator[Row]:
    for what, (unit, measure) in _MEASURES.items():
        reference = Reference("static kubelet", Figure.of(map(measure, static))) if static else None
        for target in (targets or {}).get(what) or (None,):
            yield Row(f"{name}: {what}", Figure.of(map(measure, months)), unit, reference, target, compared="p50")
