"""Tests of packed CPU selection, with one case per rule on machines small enough to check by eye."""

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, PickOptions, take_cpus
from pinfold.topology.machine import CPUTopology
from tests.policies.cpu_machines import drawn, regular

PACKED = PickOptions()
SPREAD = PickOptions(distribute_across_cores=True)
UNCORE = PickOptions(prefer_uncore=True)

ONE_SOCKET = drawn("0+4 1+5 2+6 3+7")
TWO_NODES = drawn("0+4 1+5 |; 2+6 3+7")
NO_SMT = drawn("0 1 2 3 |; 4 5 6 7")
NODES_IN_SOCKETS = drawn("0 1 | 2 3 |; 4 5 | 6 7")
FOUR_NODES = drawn("0 1 2 3 | 4 5 6 7 |; 8 9 10 11 | 12 13 14 15")
SOCKETS_IN_NODES = drawn("0 1 ; 2 3 |; 4 5 ; 6 7")
TWO_CACHES = drawn("0+8 1+9 2+10 3+11 / 4+12 5+13 6+14 7+15")
THREE_CACHES = drawn("0 1 2 3 / 4 5 6 7 / 8 9 10 11")
CACHES_OF_TWO_SIZES = drawn("0 1 2 3 4 5 / 6 7")
SMT4 = drawn("0+1+2+3 4+5+6+7 / 8+9+10+11 12+13+14+15")


def select_cpus(topology: CPUTopology, available: str, n: int, options: PickOptions) -> str:
    return str(take_cpus(topology, CPUSet.parse(available), n, options))


@pytest.mark.parametrize(
    ("topology", "available", "n", "expected"),
    [
        pytest.param(ONE_SOCKET, "0-7", 0, "", id="zero CPUs requested"),
        pytest.param(ONE_SOCKET, "0-7", 8, "0-7", id="all free CPUs"),
        pytest.param(ONE_SOCKET, "1-7", 2, "1,5", id="a whole core before loose threads"),
        pytest.param(ONE_SOCKET, "1-7", 1, "4", id="a single CPU from the core that is used most"),
        pytest.param(ONE_SOCKET, "0-5,7", 1, "2", id="from a half-used core, though a free one has a lower id"),
        pytest.param(ONE_SOCKET, "0-7", 3, "0-1,4", id="whole cores, then the lowest thread of the next"),
        pytest.param(ONE_SOCKET, "0-2,6-7", 3, "0,2,6", id="the rest from partly used cores, lowest core first"),
        pytest.param(ONE_SOCKET, "0-3", 3, "0-2", id="a thread from each of several half-used cores"),
        pytest.param(TWO_NODES, "0-7", 4, "0-1,4-5", id="a whole NUMA node"),
        pytest.param(TWO_NODES, "1-7", 2, "1,5", id="the fuller node first"),
        pytest.param(TWO_NODES, "1-7", 4, "2-3,6-7", id="a whole node before the fuller one"),
        pytest.param(TWO_NODES, "0-2,4-6", 4, "0-1,4-5", id="the free node whole, the partly used one stays"),
        pytest.param(TWO_NODES, "0-7", 6, "0-2,4-6", id="a whole node and a core of the other"),
        pytest.param(NO_SMT, "1-7", 3, "1-3", id="the remainder of the fuller node"),
        pytest.param(NO_SMT, "1-7", 5, "1,4-7", id="a whole node and the fuller one's lowest"),
        pytest.param(NODES_IN_SOCKETS, "0-7", 4, "0-3", id="sockets first where they hold several nodes"),
        pytest.param(NODES_IN_SOCKETS, "1-7", 2, "2-3", id="a whole node of the fuller socket"),
        pytest.param(NODES_IN_SOCKETS, "1-7", 6, "2-7", id="a whole socket, then a whole node"),
        pytest.param(NODES_IN_SOCKETS, "0-2,4-5,7", 1, "2", id="equal sockets by id, in them the fuller node"),
        pytest.param(SOCKETS_IN_NODES, "0-7", 4, "0-3", id="nodes first where they hold several sockets"),
        pytest.param(SOCKETS_IN_NODES, "1-7", 2, "2-3", id="then a whole socket of the fuller node"),
        pytest.param(CACHES_OF_TWO_SIZES, "0-7", 2, "0-1", id="caches are ignored without the option"),
    ],
)
def test_packed_strategy_selects_expected_cpus(topology: CPUTopology, available: str, n: int, expected: str) -> None:
    assert select_cpus(topology, available, n, PACKED) == expected


@pytest.mark.parametrize(
    ("topology", "available", "n", "expected"),
    [
        pytest.param(ONE_SOCKET, "0-7", 4, "0-3", id="ascending ids, so one thread of each core"),
        pytest.param(ONE_SOCKET, "1-7", 2, "1-2", id="no whole cores"),
        pytest.param(TWO_NODES, "0-7", 4, "0-1,4-5", id="a whole node is still taken as such"),
        pytest.param(TWO_NODES, "0-7", 3, "0-1,4", id="inside one socket"),
        pytest.param(TWO_NODES, "0-2,4-7", 2, "2,6", id="the fuller socket first"),
        pytest.param(NODES_IN_SOCKETS, "1-2,4-7", 2, "4-5", id="a whole node still comes before single CPUs"),
        pytest.param(NODES_IN_SOCKETS, "1-2,4-7", 1, "1", id="inside a socket the nodes do not matter"),
        pytest.param(FOUR_NODES, "1-3,7-15", 2, "1-2", id="ascending ids, though the socket's other node is fuller"),
    ],
)
def test_distributes_cpus_across_cores(topology: CPUTopology, available: str, n: int, expected: str) -> None:
    assert select_cpus(topology, available, n, SPREAD) == expected


@pytest.mark.parametrize(
    ("topology", "available", "n", "expected"),
    [
        pytest.param(TWO_CACHES, "1-15", 7, "1-3,8-11", id="odd count: the cache with exactly that many"),
        pytest.param(TWO_CACHES, "1-15", 8, "4-7,12-15", id="a whole cache"),
        pytest.param(TWO_CACHES, "1-15", 6, "4-6,12-14", id="even: not from a cache whose first cores are partly used"),
        pytest.param(TWO_CACHES, "1-15", 5, "1-2,8-10", id="odd: a half core counts when it makes the number even out"),
        pytest.param(TWO_CACHES, "0-15", 5, "0-2,8-9", id="odd: the sibling of the last core is left"),
        pytest.param(TWO_CACHES, "0-2,4-5,8-10,12-13", 8, "0-2,4,8-10,12", id="no cache is large enough: whole cores"),
        pytest.param(THREE_CACHES, "1-11", 4, "4-7", id="the whole cache before the fuller one"),
        pytest.param(THREE_CACHES, "1-11", 7, "1-7", id="a whole cache, then the fullest that fits"),
        pytest.param(THREE_CACHES, "0-11", 9, "0-8", id="two whole caches, the rest from the third"),
        pytest.param(THREE_CACHES, "1-3,5-7,9-11", 3, "1-3", id="equal caches by id"),
        pytest.param(THREE_CACHES, "1-3,5-7,9-11", 4, "1-3,5", id="no single cache fits: packed"),
        pytest.param(CACHES_OF_TWO_SIZES, "0-7", 2, "6-7", id="the smallest cache that fits"),
        pytest.param(THREE_CACHES, "0-5,8-11", 2, "4-5", id="the fullest equal cache that fits"),
        pytest.param(
            drawn("0+1 / 2+3 |; 4+5 6+7 / 8+9 10+11"),
            "0-1,4-10",
            3,
            "8-10",
            id="a cache spanning nodes is ordered by its free CPUs",
        ),
        pytest.param(
            CACHES_OF_TWO_SIZES, "0-7", 3, "0-2", id="less than an average cache: no whole one, however small"
        ),
        pytest.param(
            SMT4, "0-2,8,12-15", 2, "0,8", id="SMT 4, even: not three free threads of a core, cut down to two"
        ),
        pytest.param(SMT4, "1-15", 8, "8-15", id="SMT 4: a whole cache"),
        pytest.param(SMT4, "0-15", 7, "0-6", id="SMT 4: one CPU of a core can be left"),
        pytest.param(SMT4, "0-15", 5, "0-4", id="SMT 4: three threads cannot be dropped"),
        pytest.param(NODES_IN_SOCKETS, "1-7", 2, "2-3", id="no caches reported: the socket is used"),
    ],
)
def test_uncore_cache_alignment_selects_expected_cpus(
    topology: CPUTopology, available: str, n: int, expected: str
) -> None:
    assert select_cpus(topology, available, n, UNCORE) == expected


def test_whole_numa_node_is_selected_before_uncore_caches() -> None:
    topology = drawn("0 1 / 2 3 |;/ 4 5 / 6 7")
    assert select_cpus(topology, "1-7", 4, UNCORE) == "4-7"
    assert select_cpus(topology, "1-7", 3, UNCORE) == "1-3"


def test_uncore_alignment_handles_cache_spanning_numa_nodes() -> None:
    topology = drawn("0 1 2 3 |; 4 5 6 7")
    shared = drawn("0 1 2 3 |;/ 4 5 6 7")
    assert select_cpus(topology, "1-7", 6, UNCORE) == select_cpus(shared, "1-7", 6, UNCORE) == "1-2,4-7"


def test_cross_socket_numa_node_is_ordered_by_location_of_free_cpus() -> None:
    """The middle node spans both sockets, but its free CPUs are in the second, so it is ordered within that socket."""
    assert select_cpus(drawn("0 1 | 2 3 ; 4 5 | 6 7"), "0,4-6", 2, PACKED) == "0,6"


def test_cpu_shortage_is_reported_with_kubelet_message() -> None:
    with pytest.raises(NotEnoughCPUs) as refusal:
        select_cpus(ONE_SOCKET, "1-3", 4, PACKED)
    assert str(refusal.value) == "not enough cpus available to satisfy request: requested=4, available=3"
    assert refusal.value.exit_status == 1
    assert refusal.value.hint


def test_nonexistent_cpus_are_not_available() -> None:
    assert select_cpus(ONE_SOCKET, "6-9", 2, PACKED) == "6-7"
    with pytest.raises(NotEnoughCPUs, match="requested=3, available=2"):
        select_cpus(ONE_SOCKET, "6-9", 3, PACKED)


HYBRID = drawn("0+1 2+3 4 5 6 7 8 9")
OFFLINE_THREAD = drawn("0+4 1+5 2+6 3")
UNEVEN_SOCKETS = drawn("0+8 1+9 |; 2+10 3+11 4+12 5+13")


@pytest.mark.parametrize(
    ("topology", "available", "n", "expected"),
    [
        pytest.param(HYBRID, "1-9", 2, "4-5", id="hybrid: a half used core is not a whole one"),
        pytest.param(HYBRID, "1-9", 8, "2-9", id="hybrid: small cores, then the free large one"),
        pytest.param(HYBRID, "1-9", 9, "1-9", id="hybrid: the free thread of the used core comes last"),
        pytest.param(HYBRID, "0-3", 3, "0-2", id="hybrid: a whole large core counts as whole"),
        pytest.param(OFFLINE_THREAD, "1-3,5-6", 3, "1,3,5", id="offline sibling: a core of one thread is whole"),
        pytest.param(OFFLINE_THREAD, "2-6", 3, "2-3,6", id="offline sibling: no half used core"),
        pytest.param(
            UNEVEN_SOCKETS, "0-3,8-11", 4, "0-1,8-9", id="uneven sockets: the small one is whole by its own size"
        ),
        pytest.param(
            UNEVEN_SOCKETS, "1-5,8-13", 8, "2-5,10-13", id="uneven sockets: the large one is whole by its own"
        ),
    ],
)
def test_selection_handles_cores_with_different_thread_counts(
    topology: CPUTopology, available: str, n: int, expected: str
) -> None:
    assert select_cpus(topology, available, n, PACKED) == expected


def test_selects_cpus_on_large_machine() -> None:
    topology = regular(512, sockets=2, numa=8, smt=2, cache_cores=8)
    assert select_cpus(topology, "1-255,257-511", 8, PACKED) == "1-4,257-260"
    assert select_cpus(topology, "1-255,257-511", 16, UNCORE) == "8-15,264-271"
    assert select_cpus(topology, "1-255,257-511", 64, PACKED) == "32-63,288-319"


@pytest.mark.parametrize(
    ("free", "expected"),
    [
        pytest.param("2-3,5-7,14-17", "2-3,14-16", id="the first cores have four free CPUs on six threads"),
        pytest.param("2-3,5-6,14-18", "5-6,16-18", id="the first cores have five free CPUs on six threads"),
    ],
)
def test_request_uses_single_uncore_cache_when_it_fits_exactly(free: str, expected: str) -> None:
    """Each of three caches has four two-thread cores; in both cases the second cache has five free CPUs."""
    topology = drawn("0+12 1+13 2+14 3+15 / 4+16 5+17 6+18 7+19 / 8+20 9+21 10+22 11+23")
    assert str(take_cpus(topology, CPUSet.parse(free), 5, PickOptions(prefer_uncore=True))) == expected
