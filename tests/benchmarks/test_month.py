"""The benchmark `month` sees the faults that it counts."""

from __future__ import annotations

import pytest

from benchmarks.month.autoscaler import Cluster
from benchmarks.month.bench_month import simulate
from benchmarks.month.daily import build_config, read_chart_values, simulate_daily
from benchmarks.month.node import Condition, Node, read_guide_config, read_guide_values
from benchmarks.month.pods import APP, GIB, Kind, Pod, Size
from benchmarks.month.tally import Tally
from benchmarks.month.workload import LARGE, MIXED

SPREAD = read_guide_config()
PACKED = SPREAD.model_copy(update={"topologyManagerPolicyOptions": {}})
BELOW_GRANT, FULL = frozenset({"PinfoldPodsBelowGrant"}), frozenset({"PinfoldNUMANodeFull"})


def start(node, name, kind, millis, gib):
    pod = Pod(name, kind, {APP: Size(millis, gib * GIB)}, used_share=0.75)
    node.update(pod)
    pod.is_running = node.may_start(pod)
    node.update(pod)
    return pod


def start_two_databases(config, scratch):
    node = Node(config, scratch)
    for name in "db", "cache":
        start(node, name, Kind.DATABASE, 8000, 62)
    return node


@pytest.mark.parametrize(("config", "expected"), [(PACKED, Condition(2, 0, BELOW_GRANT)), (SPREAD, Condition(2, 2))])
def test_small_resize_unpins_the_databases_only_without_the_spreading_of_the_guide(config, expected, tmp_path):
    node = start_two_databases(config, tmp_path)
    api = start(node, "api", Kind.AUTOSCALED, 500, 2)
    assert node.settle(0) == Condition(2, 2)
    api.sizes = {APP: Size(500, 2 * GIB + 100)}
    node.update(api)
    assert node.settle(0) == expected
    node.delete(api)
    assert node.settle(1) == Condition(2, 2)


@pytest.mark.parametrize(("config", "alerts"), [(PACKED, FULL), (SPREAD, frozenset())])
def test_burstable_pod_fills_a_numa_node_only_without_the_spreading_of_the_guide(config, alerts, tmp_path):
    node = start_two_databases(config, tmp_path)
    start(node, "web", Kind.WEB, 2000, 16)
    assert node.settle(0).alerts == alerts


@pytest.mark.parametrize(("config", "starts"), [(PACKED, True), (SPREAD, False)])
def test_spreading_keeps_no_numa_node_for_a_large_pod(config, starts, tmp_path):
    node = start_two_databases(config, tmp_path)
    assert start(node, "large", Kind.DATABASE, 8000, 100).is_running == starts
    assert node.settle(0).alerts == (frozenset() if starts else BELOW_GRANT)


def test_alerts_count_once_and_only_after_their_delay():
    tally = Tally()
    for alerts, minutes in (BELOW_GRANT, 14), (frozenset(), 1), (BELOW_GRANT, 10), (BELOW_GRANT | FULL, 20):
        tally.add(Condition(alerts=alerts), 0.8, minutes / 60)
    assert 60 * tally.hours_by_alert["PinfoldPodsBelowGrant"] == pytest.approx(15)
    assert 60 * tally.alert_hours == pytest.approx(18)


@pytest.mark.long
def test_result_depends_only_on_the_seed():
    first, again, other = (simulate(SPREAD, MIXED, seed, days=1) for seed in (1, 1, 2))
    assert first == again != other
    assert first.hours == pytest.approx(24)


@pytest.mark.long(light=True)
def test_values_for_an_autoscaler_keep_databases_pinned_with_few_of_the_restarts_of_a_static_kubelet():
    def run(*layers, cluster=Cluster()):  # noqa: B008 - it is frozen
        return simulate_daily(build_config(read_guide_values(), *layers), LARGE, cluster, seed=2, days=8)

    without, replaced = run(), run(read_chart_values("values-autoscaler.yaml"))
    static = run({"topologyManagerPolicyOptions": None}, cluster=Cluster(has_static_kubelet=True))
    assert without.pinned_database_hours < 0.99 * without.database_hours
    assert replaced.pinned_database_hours > 0.99 * replaced.database_hours
    assert 0 < replaced.restarts < 0.2 * replaced.requested_resizes
    assert static.restarts == static.requested_resizes > 0
    assert 0 < static.down_database_hours == pytest.approx(static.database_hours - static.pinned_database_hours)
