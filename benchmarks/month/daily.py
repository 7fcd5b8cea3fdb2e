"""The rows for databases that are resized daily: the chart's values for an autoscaler, beside static kubelets."""

import logging
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from pathlib import Path
from typing import Any

import yaml

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.month.autoscaler import MemoryRules
from benchmarks.month.cluster import Cluster, Setting
from benchmarks.month.node import read_guide_values
from benchmarks.month.pods import Kind
from benchmarks.month.tally import Tally
from benchmarks.month.workload import FULL, LARGE, MIXED, QUIET, Profile
from pinfold.config.kubelet.merged import _apply_merge_patch
from pinfold.config.schema import Config
from tests.docs.pages import ROOT

_FIRST_SEED = 201
_NOT_PINNED, _RESTARTS, _DOWN = "database hours not pinned", "resizes that restart a pod", "longest time a pod is down"
_OUTAGES, _FAILED_JOBS = "time without a running replica", "failed Jobs"
# By name: the unit, and the value of one month of one node.
_MEASURES: Mapping[str, tuple[str, Callable[[Tally], float]]] = {
    _NOT_PINNED: ("%", lambda month: 100 * month.unpinned_database_hours / (month.database_hours or 1)),
    "database hours down": ("%", lambda month: 100 * month.down_database_hours / (month.database_hours or 1)),
    _RESTARTS: ("%", lambda month: 100 * month.restarts.total() / (month.requested_resizes.total() or 1)),
    _DOWN: ("h", lambda month: month.longest_down_hours),
    _OUTAGES: ("h", lambda month: month.outage_hours),
    _FAILED_JOBS: ("", lambda month: month.failed_jobs),
    "longest wait of a Job": ("h", lambda month: month.longest_job_wait_hours),
    "longest time a running pod is not pinned": ("h", lambda month: month.longest_marked_hours),
    "most evictions of a workload in a day": ("", lambda month: month.most_evictions),
    "evictions of pending pods": ("", lambda month: month.evicted_pending),
    "time with an alert": ("%", lambda month: 100 * month.alert_hours / month.hours),
    "requested": ("%", lambda month: 100 * month.requested_hours / month.hours),
}
_TARGETS = {
    _NOT_PINNED: (
        Target("at most 0.5 % in the median month", "p50", 0.5),
        Target("at most 1.5 % in the worst month", "most", 1.5),
    ),
    _RESTARTS: (Target("at most 5 %", "most", 5),),
    _DOWN: (Target("at most 3 h", "most", 3),),
    _FAILED_JOBS: (Target("none", "most", 0),),
}
_MEMORY_RULES = {
    "page cache is not reclaimed": MemoryRules(is_cache_reclaimed=False),
    "programs keep their memory": MemoryRules(follows_recommendation=False),
    "Kubernetes 1.33": MemoryRules(is_decrease_rejected=True),
    "the autoscaler controls only CPUs": MemoryRules(is_controlled=False),
}


def build_config(*layers: Mapping[str, Any]) -> Config:
    """Return the agent's configuration for these values on top of the chart's. Helm applies them like merge patches."""
    return Config.model_validate(reduce(_apply_merge_patch, layers, read_chart_values("values.yaml")))


def read_chart_values(name: str) -> Mapping[str, Any]:
    """Return `config` from one of the chart's files."""
    values: Mapping[str, Any] = yaml.safe_load((ROOT / "charts/pinfold" / name).read_text())["config"]
    return values


def simulate_daily(config: Config, profile: Profile, setting: Setting, seed: int, days: int) -> list[Tally]:
    """Return the tally of each node."""
    logging.disable(logging.WARNING)  # each eviction is logged
    try:
        with tempfile.TemporaryDirectory() as scratch:
            cluster = Cluster(config, profile, setting, seed, Path(scratch))
            cluster.time.run(cluster.nodes, days)
            return [node.tally for node in cluster.nodes]
    finally:
        logging.disable(logging.NOTSET)


def daily_rows(scale: Scale) -> Iterator[Row]:
    guide, autoscaler = read_guide_values(), read_chart_values("values-autoscaler.yaml")
    always = build_config(guide, autoscaler)
    if_room = build_config(guide, autoscaler, {"enforcement": {"eviction": {"resizes": True}}})
    packed = build_config(guide, {"topologyManagerPolicyOptions": None})
    usual, local, misconfigured = Setting(), Setting(has_local_volumes=True), Setting(misconfigured_share=0.2)

    def simulate(config: Config, setting: Setting, profile: Profile = FULL, seeds: int = 1) -> list[Tally]:
        months = []
        for seed in range(_FIRST_SEED, _FIRST_SEED + scale.pick(seeds, 1)):
            months += simulate_daily(config, profile, setting, seed, scale.pick(30, 1))
        return months

    def simulate_static(setting: Setting, profile: Profile = FULL, seeds: int = 1) -> list[Tally]:
        return simulate(packed, replace(setting, has_static_kubelet=True), profile, seeds)

    for profile, seeds in scale.pick(((FULL, 3), (QUIET, 2), (MIXED, 2)), ((FULL, 1),)):
        months, static = simulate(always, usual, profile, seeds), simulate_static(usual, profile, seeds)
        yield from _compare(f"{profile.name}, daily resizes", months, static, _TARGETS)
    if not scale.pick(True, False):
        return
    yield from _compare("full, no eviction", simulate(build_config(guide), usual))
    yield from _compare("full, only CPUs are pinned", simulate(build_config(autoscaler), usual))
    for name, rules in _MEMORY_RULES.items():
        yield from _compare(f"full, {name}", simulate(always, Setting(memory=rules)))
    yield from _compare("full, misconfigured", simulate(always, misconfigured))
    static = simulate_static(local)
    for name, config in ("always", always), ("true", if_room):
        yield from _compare(f"full, local volumes, {name}", simulate(config, local), static)
    yield from _compare("large, daily resizes", simulate(always, usual, LARGE), simulate_static(usual, LARGE))


def _compare(
    name: str,
    months: Sequence[Tally],
    static: Sequence[Tally] = (),
    targets: Mapping[str, Sequence[Target]] | None = None,
) -> Iterator[Row]:
    for what, (unit, measure) in _MEASURES.items():
        reference = Reference("static kubelet", Figure.of(map(measure, static))) if static else None
        for target in (targets or {}).get(what) or (None,):
            yield Row(f"{name}: {what}", Figure.of(map(measure, months)), unit, reference, target, compared="p50")
    restarts = sum(month.restarts[Kind.DATABASE] for month in months)
    resizes = sum(month.requested_resizes[Kind.DATABASE] for month in months)
    target = Target("at most 5 %", "p50", 5) if targets else None
    yield Row(
        f"{name}, all months: {_RESTARTS}, of databases",
        Figure.of([100 * restarts / (resizes or 1)]),
        "%",
        None,
        target,
    )
    blocked = sum(month.blocked_decreases[Kind.DATABASE] for month in months)
    yield Row(f"{name}, all months: of those, for a blocked decrease", Figure.of([100 * blocked / (resizes or 1)]), "%")
    if static:
        hours, limit = (sum(month.outage_hours for month in each) for each in (months, static))
        reference, target = Reference("static kubelet", Figure.of([limit])), Target("no more than it", "p50", limit)
        yield Row(f"{name}, all months: {_OUTAGES}", Figure.of([hours]), "h", reference, target)
