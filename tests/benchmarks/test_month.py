"""The benchmark `month` sees the faults that it counts."""

from functools import partial
from random import Random

import pytest

from benchmarks.month.autoscaler import MemoryRules
from benchmarks.month.bench_month import simulate
from benchmarks.month.cluster import Cluster, Setting
from benchmarks.month.daily import build_config, read_chart_values, simulate_daily
from benchmarks.month.node import Condition, Node, read_guide_config, read_guide_values
from benchmarks.month.pods import APP, GIB, Kind, Pod, Size
from benchmarks.month.replicas import Application
from benchmarks.month.tally import Tally
from benchmarks.month.workload import LARGE, MIXED, Profile
from pinfold.policies.pods.replicas import Replica, ReplicaListing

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


EMPTY = Profile("empty", {Kind.SERVICE: 1}, fullness=-1)
AUTOSCALER = read_chart_values("values-autoscaler.yaml")


def run_large_nodes(*layers, **setting):
    """Return the shares of database hours that are not pinned, and of the resizes that restart a pod."""
    months = simulate_daily(build_config(read_guide_values(), *layers), LARGE, Setting(**setting), seed=2, days=3)
    unpinned = sum(month.unpinned_database_hours for month in months) / sum(month.database_hours for month in months)
    restarts = sum(month.restarts.total() for month in months) / sum(
        month.requested_resizes.total() for month in months
    )
    return unpinned, restarts


@pytest.mark.long(light=True)
def test_values_for_an_autoscaler_keep_databases_pinned_with_few_of_the_restarts_of_a_static_kubelet():
    unpinned, restarts = run_large_nodes(AUTOSCALER)
    assert unpinned < 0.01 < run_large_nodes()[0]
    assert 0 < restarts < 0.2 < run_large_nodes(AUTOSCALER, memory=MemoryRules(is_cache_reclaimed=False))[1]
    assert run_large_nodes({"topologyManagerPolicyOptions": None}, has_static_kubelet=True)[1] == 1


@pytest.mark.long(light=True)
@pytest.mark.parametrize("sees_replicas", [True, False])
def test_workload_whose_replicas_outgrow_their_nodes_together_keeps_one(sees_replicas, tmp_path):
    """Each node has two pods that never move, and a replica of `db` that then fits neither NUMA node."""
    cluster = Cluster(
        build_config(read_guide_values(), AUTOSCALER), EMPTY, Setting(has_local_volumes=True), 1, tmp_path
    )
    small, large = ({APP: Size(millis, GIB)} for millis in (2000, 8000))
    db = Application("db", Kind.DATABASE, 2, small, small, small[APP], 0.5, Random(1))
    for node in cluster.nodes:
        for name in "left", "right":
            node.bind(Pod(name, Kind.DATABASE, {APP: Size(24_000, GIB)}, 0.5, is_running=True))
        if not sees_replicas:
            node.list_replicas = partial(list_only_itself, node)
    cluster.add(db, [0, 1])
    db.sizes = large
    cluster.autoscaler.look_again(db)
    cluster.time.run(cluster.nodes, days=1 / 24)
    assert db.running == int(sees_replicas)
    assert sum(node.tally.outage_hours for node in cluster.nodes) == pytest.approx(0 if sees_replicas else 1)


def list_only_itself(node, pod, workload, delay_seconds):
    node._evictions.submit_result(ReplicaListing(pod.uid, replicas=(Replica(pod.uid, pod.name),)))
