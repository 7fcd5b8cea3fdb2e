"""Tests of distributing CPUs across NUMA nodes: the number of nodes, each node's share, and uneven remainders."""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager import balance as cpu_balance
from pinfold.policies.cpumanager.assignment import PickOptions, take_cpus
from pinfold.policies.cpumanager.balance import best_split
from pinfold.topology.machine import CPUTopology
from tests.policies.cpu_machines import drawn, regular
from tests.policies.cpumanager.reference_take_cpus import split

SINGLE = PickOptions(distribute_across_numa=True)
CORES = PickOptions(distribute_across_numa=True, cpu_group_size=2)

FOUR_NODES = drawn("0 1 2 3 |; 4 5 6 7 |; 8 9 10 11 |; 12 13 14 15")
THREE_SMT = drawn("0+9 1+10 2+11 |; 3+12 4+13 5+14 |; 6+15 7+16 8+17")
FOUR_SMT = regular(24, sockets=4, numa=4, smt=2)


def select_cpus(topology: CPUTopology, available: str, n: int, options: PickOptions, min_numa_nodes: int = 0) -> str:
    return str(take_cpus(topology, CPUSet.parse(available), n, options, min_numa_nodes=min_numa_nodes))


@pytest.mark.parametrize(
    ("available", "n", "expected"),
    [
        pytest.param("0-15", 0, "", id="zero CPUs requested"),
        pytest.param("0-15", 4, "0-3", id="one node if it has enough"),
        pytest.param("0-15", 6, "0-2,4-6", id="two nodes, evenly"),
        pytest.param("0-15", 7, "0-6", id="one left over goes to the first"),
        pytest.param("1-15", 4, "4-7", id="a whole node gives the best balance"),
        pytest.param("1-15", 7, "4-10", id="the remainder goes to the freer node"),
        pytest.param("0-1,4-5,8-9,12-13", 4, "0-1,4-5", id="more nodes than the minimum"),
        pytest.param("0-2,4,8-10,12", 6, "0-2,8-10", id="nodes without an even share are skipped"),
        pytest.param("0-4,8,12", 6, "0-2,4,8,12", id="the whole remainder from one node"),
        pytest.param("0-4", 5, "0-4", id="no number of nodes can share evenly: packed"),
    ],
)
def test_distributes_cpus_across_numa_nodes(available: str, n: int, expected: str) -> None:
    assert select_cpus(FOUR_NODES, available, n, SINGLE) == expected


@pytest.mark.parametrize(
    ("topology", "available", "n", "expected"),
    [
        pytest.param(THREE_SMT, "0-17", 8, "0-1,3-4,9-10,12-13", id="whole cores, evenly"),
        pytest.param(THREE_SMT, "0-17", 10, "0-4,9-13", id="a core left over"),
        pytest.param(THREE_SMT, "0-17", 7, "0-3,9-11", id="not a multiple of a core: packed"),
        pytest.param(
            THREE_SMT, "1-2,4-5,7-17", 10, "1-2,4-5,7,10-11,13-14,16", id="half reserved cores count for nothing"
        ),
    ],
)
def test_distributes_whole_cores_across_numa_nodes(
    topology: CPUTopology, available: str, n: int, expected: str
) -> None:
    assert select_cpus(topology, available, n, CORES) == expected


def test_free_threads_on_different_numa_nodes_do_not_form_whole_core() -> None:
    """Each of four nodes has a single free thread besides its whole cores, and such threads never add up to a core."""
    picked = take_cpus(FOUR_SMT, CPUSet(FOUR_SMT.all.mask & ~CPUSet.parse("0,3,6,9").mask), 14, CORES)
    assert len(picked) == 14
    cores = [core for core in FOUR_SMT.core_masks.values() if core & picked.mask]
    assert all(core & ~picked.mask == 0 for core in cores)


def test_distribution_spreads_across_cores_within_each_node() -> None:
    options = PickOptions(distribute_across_numa=True, distribute_across_cores=True)
    assert select_cpus(THREE_SMT, "0-17", 6, options) == "0-2,9-11"
    assert select_cpus(THREE_SMT, "1-17", 4, options) == "3-5,12"


@pytest.mark.parametrize(
    ("free", "width", "groups", "size", "expected"),
    [
        pytest.param((6,) * 8, 4, 20, 1, (5, 5, 5, 5, 0, 0, 0, 0), id="four of eight equal nodes: the first four"),
        pytest.param((6,) * 8, 6, 32, 1, (6, 6, 5, 5, 5, 5, 0, 0), id="six of them: two left over"),
        pytest.param((6,) * 8, 7, 40, 1, (6, 6, 6, 6, 6, 5, 5, 0), id="seven of them: five left over"),
        pytest.param((4, 5, 10), 3, 8, 1, (2, 2, 4), id="two left over go to the one with most"),
        pytest.param((4, 5, 6), 3, 8, 1, (2, 3, 3), id="remainder of two from two nodes"),
        pytest.param((3, 3, 3), 2, 4, 1, (2, 2, 0), id="a tie goes to the first node"),
        pytest.param((2, 2, 3), 3, 3, 2, (1, 1, 1), id="groups of two, one CPU stays"),
        pytest.param((2, 2, 3), 3, 4, 2, None, id="three CPUs are one group of two"),
        pytest.param((1, 4, 4), 3, 6, 1, None, id="a node that lacks the even share"),
        pytest.param((4, 4), 3, 6, 1, None, id="more nodes than there are"),
        pytest.param(
            (4, 4, 1, 1, 2, 3, 2), 7, 13, 1, (3, 3, 1, 1, 2, 2, 1), id="six left over to the four that have most"
        ),
        pytest.param((3, 2, 7, 3, 6), 5, 8, 1, (1, 1, 3, 1, 2), id="three left over to two"),
        pytest.param((4, 5, 1, 5, 1, 6), 6, 11, 1, (1, 3, 1, 3, 1, 2), id="by rounds over three of them"),
        pytest.param((404, 901, 2, 403, 3), 4, 6, 1, (1, 3, 1, 1, 0), id="a tie by rounding goes to the first nodes"),
        pytest.param((902, 904, 403), 3, 947, 1, (315, 317, 315), id="two left over to one"),
        pytest.param((903, 906, 902, 402), 4, 7, 2, (1, 3, 2, 1), id="groups of two of many"),
        pytest.param((902, 4, 903, 1), 4, 7, 1, (3, 1, 2, 1), id="a tie by rounding gives the first node more"),
        pytest.param(
            (34, 32, 21, 37, 18, 22), 4, 53, 2, None, id="three nodes that have the share, and three that lack it"
        ),
        pytest.param(
            (2, 4, 1, 4, 1, 1), 5, 4, 2, (1, 2, 0, 1, 0, 0), id="no even share: as many as a node has, in order"
        ),
        pytest.param(
            (0, 11, 3, 6, 5, 9, 6), 7, 5, 4, (0, 2, 0, 1, 0, 1, 1), id="no even share: two to the one with most"
        ),
        pytest.param((6, 9, 6, 9, 6, 6, 9), 4, 15, 2, (3, 4, 0, 4, 0, 0, 4), id="a tie between non-adjacent nodes"),
        pytest.param((2, 1), 1, 1, 1, (1, 0), id="one node of two"),
        pytest.param((1, 1, 2), 2, 3, 1, (1, 0, 2), id="the node with spare CPUs is last"),
    ],
)
def test_distribution_balances_free_cpus_across_numa_nodes(
    free: Sequence[int], width: int, groups: int, size: int, expected: Sequence[int] | None
) -> None:
    assert best_split(free, width, groups, size) == expected


@st.composite
def distribution_inputs(draw: st.DrawFn, most_nodes: int) -> tuple[list[int], int, int, int]:
    top = draw(st.sampled_from([3, 8, 40, 128, 904]))
    some = (
        st.integers(max(1, top - 4), top) | st.integers(1, 4) if top == 904 else st.integers(1, top)
    )  # ties by rounding
    counts = draw(st.lists(some, min_size=1, max_size=most_nodes))
    if draw(st.booleans()):
        counts.sort()
    size = draw(st.sampled_from([1, 1, 2, 4]))
    groups = draw(st.integers(1, max(1, sum(counts) // size)))
    return counts, draw(st.integers(1, min(len(counts), groups))), groups, size


@given(distribution_inputs(most_nodes=7))
def test_numa_distribution_matches_exhaustive_search(case: tuple[list[int], int, int, int]) -> None:
    counts, width, groups, size = case
    assert best_split(counts, width, groups, size) == split(counts, width, groups, size)


@pytest.mark.exhaustive
@given(distribution_inputs(most_nodes=9))
def test_distribution_over_many_numa_nodes_matches_exhaustive_search(case: tuple[list[int], int, int, int]) -> None:
    counts, width, groups, size = case
    assert best_split(counts, width, groups, size) == split(counts, width, groups, size)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("nodes", [12, 16])
def test_distribution_is_optimal_for_more_than_eight_numa_nodes(nodes: int) -> None:
    counts = [4 + node % 5 for node in range(nodes)]
    for width, groups in ((2, 13), (3, 20), (nodes - 1, 4 * nodes - 1), (nodes, 5 * nodes + 1)):
        assert best_split(counts, width, groups, 1) == split(counts, width, groups, 1)


@given(distribution_inputs(most_nodes=64))
def test_distributed_cpus_add_up_to_requested_count(case: tuple[list[int], int, int, int]) -> None:
    counts, width, groups, size = case
    found = best_split(counts, width, groups, size)
    if found is not None:
        assert sum(found) == groups
        assert sum(given > 0 for given in found) == width
        assert all(given * size <= count for given, count in zip(found, counts, strict=True))
        assert min(given for given in found if given) == groups // width


def test_distribution_stays_valid_when_search_limit_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cpu_balance, "MAX_WORK", 0)
    found = best_split((3, 9, 2, 8, 7, 5), 3, 20, 1)
    assert found is not None
    assert sum(found) == 20
    assert [bool(given) for given in found] == [False, True, False, True, True, False]


@pytest.mark.parametrize("nodes", [16, 34, 64])
@pytest.mark.parametrize("size", [1, 2])
def test_distribution_succeeds_with_many_free_numa_nodes(nodes: int, size: int) -> None:
    topology = regular(nodes * 8, numa=nodes, smt=2)
    options = PickOptions(distribute_across_numa=True, cpu_group_size=size)
    for n in (2, 10, 8 * nodes // 2 + 2, 8 * nodes - 2):
        assert len(take_cpus(topology, topology.all, n, options)) == n


@pytest.mark.parametrize(
    ("available", "n", "floor", "expected"),
    [
        pytest.param("0-15", 4, 2, "0-1,4-5", id="two nodes though one would do"),
        pytest.param("0-15", 4, 4, "0,4,8,12", id="all four"),
        pytest.param("0-15", 2, 4, "0,4", id="no more nodes than CPUs"),
        pytest.param("0-15", 10, 2, "0-6,8-10", id="a low minimum changes nothing"),
        pytest.param("0,4-15", 12, 4, "4-15", id="as many nodes as can share evenly"),
        pytest.param("0-7", 4, 4, "0-1,4-5", id="nodes without free CPUs do not count"),
    ],
)
def test_distribution_respects_minimum_numa_node_count(available: str, n: int, floor: int, expected: str) -> None:
    assert select_cpus(FOUR_NODES, available, n, SINGLE, min_numa_nodes=floor) == expected


UNEVEN_NODES = drawn("0 1 2 3 4 5 |; 6 7")


def test_distribution_estimates_numa_node_count_from_average_node_size() -> None:
    """Six CPUs exceed an average node's four, so the search starts with two nodes, although one node has six free.

    Two nodes cannot provide three each, so the CPUs are packed, starting with the smaller node.
    """
    assert select_cpus(UNEVEN_NODES, "0-7", 4, SINGLE) == "0-3"
    assert select_cpus(UNEVEN_NODES, "0-7", 6, SINGLE) == "0-3,6-7"


def test_average_numa_node_size_is_measured_in_whole_cores() -> None:
    """The machine has four two-CPU groups, or two per average NUMA node, so a three-group request needs two nodes."""
    uneven = drawn("0+1 2+3 4+5 |; 6+7")
    assert select_cpus(uneven, "0-7", 6, CORES) == "0-3,6-7"
    assert select_cpus(uneven, "0-7", 4, CORES) == "0-3"


def test_distribution_tries_fewer_numa_nodes_before_falling_back_to_packing() -> None:
    six_and_four = drawn("0 1 2 3 4 5 |; 6 7 8 9")
    assert select_cpus(six_and_four, "0-4,6", 5, SINGLE, min_numa_nodes=2) == "0-4"
    assert select_cpus(six_and_four, "0-4,6", 5, PickOptions()) == "0-3,6"
    four_of_six = regular(24, sockets=4, numa=4)
    assert (
        select_cpus(four_of_six, "0-3,6-9,12,18", 8, SINGLE, min_numa_nodes=4) == "0-3,6-9"
    )  # neither four nor three can
    assert select_cpus(four_of_six, "0-3,6-9,12,18", 8, PickOptions()) == "0-3,6-7,12,18"


def test_request_not_divisible_by_smt_width_falls_back_to_packing() -> None:
    spread = PickOptions(distribute_across_numa=True, cpu_group_size=2, distribute_across_cores=True)
    assert select_cpus(THREE_SMT, "0-17", 3, CORES) == "0-1,9"
    assert select_cpus(THREE_SMT, "0-17", 3, spread) == "0-2"


def test_cpus_span_all_numa_nodes_when_minimum_count_requires_all() -> None:
    topology = regular(32, sockets=4, numa=4)
    assert select_cpus(topology, "1-31", 20, SINGLE, min_numa_nodes=4) == "1-5,8-12,16-20,24-28"
    assert select_cpus(topology, "1-31", 20, SINGLE) == "8-14,16-22,24-29"
