"""Which nodes the scheduler extender prefers at each load. Nodes have 7 + 8 assignable CPUs."""

from dataclasses import replace

import pytest

from pinfold.parts.scheduler.rules.placement import DEMAND_SECONDS, MAX_FEASIBLE
from pinfold.parts.scheduler.rules.ranking import Strategy, rank
from pinfold.parts.scheduler.rules.room import SPLIT_WASTE
from tests.harness.nodes import node
from tests.occupancy.cluster.agents import NOW
from tests.parts.scheduler.rules.pool import Pool, build_pod, pending
from tests.policies.cpu_machines import regular

MANAGERS = node(regular(16, numa=2), topology_policy="single-numa-node")


def test_nodes_with_room_to_grow_are_equal_in_an_empty_pool():
    pool = Pool(MANAGERS, empty=[], replica=[1], tight=[5])
    assert pool.best(pending("new", 2)) == ["empty", "replica"]


def test_tightest_node_that_leaves_room_to_grow_is_preferred_in_a_half_full_pool():
    pool = Pool(MANAGERS, loose=[1, 8], headroom=[3, 8], tight=[5, 8], empty=[])
    assert pool.best(pending("new", 2)) == ["headroom"]


def test_tightest_node_is_preferred_in_a_busy_pool():
    assert Pool(MANAGERS, headroom=[3, 8], tight=[5, 8]).best(pending("new", 2)) == ["tight"]


def test_full_nodes_count_although_the_scheduler_does_not_offer_them():
    pool = Pool(MANAGERS, headroom=[3, 8], tight=[5, 8], empty=[], a=[7, 8], b=[7, 8], c=[7, 8])
    assert pool.best(pending("new", 2), ["headroom", "tight", "empty"]) == ["tight"]


def test_empty_pool_is_spread_beside_a_full_one():
    pool = Pool(MANAGERS, empty=[], replica=[1], **{f"full{number}": [7, 8] for number in range(8)})
    assert pool.best(pending("new", 2), ["empty", "replica"]) == ["empty", "replica"]


@pytest.mark.parametrize(
    ("sizes", "fields", "seconds", "best"),
    [
        pytest.param([6, 6, 6, 4], {}, 0, ["replica"], id="a burst that fills the pool"),
        pytest.param([6, 6, 6], {}, 0, ["empty", "replica"], id="a burst that leaves room"),
        pytest.param([9, 9, 9], {}, 0, ["empty", "replica"], id="too large for a NUMA node"),
        pytest.param([6, 6, 6, 4], {"node_selector": {"pool": "b"}}, 0, ["empty", "replica"], id="for another pool"),
        pytest.param([6, 6, 6, 4], {}, DEMAND_SECONDS, ["empty", "replica"], id="pending for another reason"),
    ],
)
def test_pods_are_packed_early_if_the_pending_pods_need_the_room(sizes, fields, seconds, best):
    pool = Pool(MANAGERS, empty=[], replica=[2])
    for number, cpus in enumerate(sizes):
        pool.show(replace(build_pod(f"job-{number}", cpus), **fields), "")
    assert pool.best(pending("new", 1), now=NOW + seconds) == best


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("others", "last"), [([1], []), ([3, 8], [5, 8])], ids=["empty", "busy"])
def test_best_node_is_among_those_that_are_tried(others, last):
    pool, pod = Pool(MANAGERS, **{f"n{n}-": others for n in range(MAX_FEASIBLE + 1)}, last=last), pending("new", 2)
    passed, failed = pool.placement.filter(pod, list(pool.workers), NOW)
    assert (len(passed), failed, pool.placement.score(pod, passed)["last"]) == (MAX_FEASIBLE, {}, 10)


@pytest.mark.parametrize("strategy", Strategy)
def test_one_numa_node_is_always_better_than_two(strategy):
    assert max(rank(strategy, left) for left in range(64)) < min(rank(strategy, SPLIT_WASTE + n) for n in range(64))
