"""`numa-allocation-strategy` and `numa-score-weights`."""

import random
from dataclasses import replace
from itertools import combinations

import pytest

from pinfold.model.cpuset import node_ids
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh, remove
from pinfold.policies.managers import StartError, start
from tests.policies.nodes import machine, managers, pod

TWO = machine({0: "0-8", 1: "9-16"})  # CPU 0 is reserved


def with_strategy(strategy, hardware=TWO, weights="", policy="single-numa-node", more=None, **settings):
    options = {"numa-allocation-strategy": strategy, "numa-score-weights": weights, **(more or {})}
    config = managers(hardware, topology_policy=policy, **settings).config
    return start(hardware, replace(config, topology_options=options))


def place(node, *pods):
    """Return the NUMA nodes of each container."""
    grants, chosen = fresh(node), []
    for new in pods:
        result = admit(node, grants, new)
        grants = result.grants
        chosen += ["".join(map(str, node_ids(hint.affinity))) for hint in result.affinities.values()]
    return " ".join(chosen)


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [("none", "0 1 0 0"), ("", "0 1 0 0"), ("most-allocated", "0 1 1 0"), ("least-allocated", "0 1 0 0")],
)
def test_strategy_chooses_among_the_numa_nodes_that_fit(strategy, expected):
    pods = [pod(name, cpu=cpu) for name, cpu in zip("abcd", "3622", strict=True)]
    assert place(with_strategy(strategy), *pods) == expected


@pytest.mark.parametrize(("scope", "expected"), [("container", "0 1"), ("pod", "0 0")])
def test_containers_are_spread_only_in_container_scope(scope, expected):
    assert place(with_strategy("least-allocated", scope=scope), pod("a", proxy="1")) == expected


@pytest.mark.parametrize(
    ("weights", "expected"), [("", "0 1 1"), (" cpu = 5,", "0 1 0"), ("memory=0", "0 1 0"), ("cpu=0,memory=0", "0 0 0")]
)
def test_weights_decide_between_cpus_and_memory(weights, expected):
    node = with_strategy("least-allocated", weights=weights, memory_policy="Static")
    assert place(node, pod("a", cpu="1", memory="5Gi"), pod("b", cpu="4"), pod("c", cpu="1")) == expected


def test_less_than_two_percent_count_as_empty():
    node = with_strategy("least-allocated", machine({0: "0-128", 1: "129-256"}))
    assert place(node, *(pod(name, cpu="1") for name in "abcd")) == "0 0 0 1"


@pytest.mark.long(light=True)
@pytest.mark.parametrize("closest", [False, True])
@pytest.mark.parametrize(("strategy", "sign"), [("least-allocated", 1), ("most-allocated", -1)])
def test_choice_is_the_best_of_all_preferred_sets(strategy, sign, closest):
    distances = {
        one: tuple(10 if one == other else 12 if one // 2 == other // 2 else 30 for other in range(4))
        for one in range(4)
    }
    hardware = replace(machine({0: "0-7", 1: "8-15", 2: "16-23", 3: "24-31"}), distances=distances)
    node = with_strategy(strategy, hardware, policy="restricted", more={"prefer-closest-numa-nodes": str(closest)})
    chance, grants, wide = random.Random(1), fresh(node), 0
    for number in range(200):
        count, ranked = chance.choice([1, 2, 3, 5, 9, 10, 12, 17]), []
        for nodes in combinations(range(4), -(-count // 8)):
            cpus = {cpu for cpu in range(1, 32) if cpu // 8 in nodes}
            if (free := len(cpus & set(grants.cpu.default))) >= count:
                distance = sum(distances[one][other] for one in nodes for other in nodes) * closest
                ranked.append(
                    (distance, sign * max(100 * (len(cpus) - free) // len(cpus), 1), sum(1 << n for n in nodes))
                )
        result = admit(node, grants, pod(f"p{number}", cpu=str(count)))
        assert result.admitted == bool(ranked)
        if ranked:
            assert result.affinities["app"].affinity == min(ranked)[2]
            wide += count > 8
        grants = result.grants
        while len(grants.cpu.default) < 16:
            grants = remove(node, grants, chance.choice(list(grants.cpu.entries)))
    assert wide > 20


@pytest.mark.parametrize(
    ("strategy", "weights"), [("spread", ""), *(("none", bad) for bad in ("cpu", "=1", "cpu=101", "cpu=-1"))]
)
def test_invalid_value_is_named(strategy, weights):
    with pytest.raises(StartError, match=f'bad value for option "numa-.*{weights or strategy}'):
        with_strategy(strategy, weights=weights)
