"""Tests of the CPU and memory hint providers, by example and against enumeration."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.state import MemoryTable, NUMANodeState
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ResourceHints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from pinfold.policies.topologymanager.providers import (
    TooManyHintsError,
    cpu_hints,
    enumerate_hints,
    memory_family,
    memory_hints,
)
from tests.policies.topologymanager import reference_merge
from tests.policies.topologymanager.hint_machines import (
    GIB,
    cpu_subsets,
    memory_machines,
    memory_node,
    requests,
    reusable_memory,
    topologies,
    topology_with_cpus_per_node,
)

BEST_EFFORT = TopologyPolicy(TopologyPolicyName.BEST_EFFORT)


def format_hints(hints: ResourceHints) -> str:
    """Format hints on one line. "0 01+" is a hint for node 0, and a preferred hint for nodes 0 and 1."""
    return " ".join(
        "".join(map(str, node_ids(hint.affinity or 0))) + "+" * hint.preferred for hint in enumerate_hints(hints)
    )


@pytest.mark.parametrize(
    ("free", "reusable", "n", "expected"),
    [
        pytest.param("0-7", "", 2, "0+ 1+ 01", id="the fewest nodes are preferred"),
        pytest.param("1-3,5-7", "", 4, "01", id="preference is based on an empty machine"),
        pytest.param("0-7", "", 6, "01+", id="more than a node has"),
        pytest.param("0-6", "", 8, "", id="more than is free"),
        pytest.param("1-7", "0", 2, "0+ 01", id="every mask has the nodes of reusable CPUs"),
        pytest.param("1-3,5-7", "0,4", 2, "01", id="reusable CPUs on two nodes need both"),
        pytest.param("1", "0", 2, "0+ 01", id="reusable CPUs count"),
    ],
)
def test_cpu_hints_reflect_free_and_reusable_cpus(free: str, reusable: str, n: int, expected: str) -> None:
    hints = cpu_hints(
        topology_with_cpus_per_node(4, 4), CPUSet.parse(free), CPUSet.parse(reusable), n, align_by_socket=False
    )
    assert format_hints(hints) == expected


def test_align_by_socket_option_prefers_masks_spanning_fewest_sockets() -> None:
    topology = topology_with_cpus_per_node(2, 2, 2, 2, sockets=2)
    hints = cpu_hints(topology, CPUSet.parse("1-7"), CPUSet(), 2, align_by_socket=True)
    assert format_hints(hints) == "1+ 2+ 3+ 01+ 02 03 12 13 23+ 012 013 023 123 0123"


def test_align_by_socket_still_prefers_narrowest_masks_that_span_sockets() -> None:
    topology = topology_with_cpus_per_node(2, 2, 2, 2, sockets=2)
    hints = cpu_hints(topology, topology.all, CPUSet(), 3, align_by_socket=True)
    assert format_hints(hints) == "01+ 02+ 03+ 12+ 13+ 23+ 012 013 023 123 0123"


def test_align_by_socket_option_rounds_socket_count_up() -> None:
    """The kubelet's integer division treats five nodes in three sockets as one per socket, so three nodes may span three."""
    topology = topology_with_cpus_per_node(2, 2, 2, 2, 2, sockets=3)
    hints = cpu_hints(topology, topology.all, CPUSet(), 5, align_by_socket=True)
    assert isinstance(hints, CapacityHints)
    assert hints.prefers(0b00111)
    assert not hints.prefers(0b01111), "four nodes in two sockets"


def test_cpu_hints_are_empty_when_no_cpus_are_free() -> None:
    assert cpu_hints(topology_with_cpus_per_node(2, 2), CPUSet(), CPUSet(), 1, align_by_socket=False) == ()


@pytest.mark.parametrize(
    ("machine", "request_gib", "expected"),
    [
        pytest.param([memory_node(0, 4), memory_node(1, 4)], 4, "0+ 1+ 01", id="free nodes, alone or together"),
        pytest.param(
            [memory_node(0, 1, allocatable=4), memory_node(1, 1, allocatable=4)],
            2,
            "01",
            id="preference is based on allocatable memory",
        ),
        pytest.param(
            [memory_node(0, 4, assignments=1), memory_node(1, 4)], 2, "0+ 1+", id="a node used alone joins no group"
        ),
        pytest.param(
            [
                memory_node(0, 4, assignments=1, group=(0, 1)),
                memory_node(1, 4, assignments=1, group=(0, 1)),
                memory_node(2, 4),
            ],
            2,
            "2+ 01",
            id="a node in a group is used with that group only",
        ),
        pytest.param(
            [memory_node(0, 4, group=(0, 1)), memory_node(1, 4), memory_node(2, 4)],
            2,
            "1+ 2+ 01 02 12 012",
            id="a free node that a stale group names is not used alone",
        ),
        pytest.param(
            [memory_node(0, 4), memory_node(1, 4), memory_node(2, 4, group=(1, 2))],
            2,
            "0+ 1+ 01 02 12 012",
            id="a stale group at any position",
        ),
        pytest.param(
            [memory_node(0, 4), memory_node(1, 3, allocatable=1)],
            2,
            "0+ 01",
            id="free is capped at allocatable",
        ),
        pytest.param(
            [memory_node(0, 1), memory_node(1, 4, allocatable=1)],
            2,
            "01+",
            id="excess free memory does not qualify a node",
        ),
        pytest.param(
            [memory_node(0, 4), memory_node(1, 9, allocatable=16, assignments=1)],
            8,
            "1+",
            id="allocatable memory of other nodes is ignored",
        ),
        pytest.param([memory_node(0, 1), memory_node(1, 1)], 3, "", id="nowhere"),
    ],
)
def test_memory_hints_list_numa_masks_that_fit_request(
    machine: list[NUMANodeState], request_gib: int, expected: str
) -> None:
    hints = memory_hints(dict(enumerate(machine)), {"memory": request_gib * GIB}, {})
    assert format_hints(hints.get("memory", ())) == expected


def test_memory_and_hugepages_get_identical_hints() -> None:
    machine = {0: memory_node(0, 4, pages=0), 1: memory_node(1, 4, pages=2)}
    hints = memory_hints(machine, {"memory": 2 * GIB, "hugepages-2Mi": GIB}, {})
    assert {resource: format_hints(family) for resource, family in hints.items()} == {
        "memory": "1+ 01",
        "hugepages-2Mi": "1+ 01",
    }


def test_preferred_memory_hint_fits_all_memory_resources() -> None:
    machine = {node: memory_node(node, 4, pages=2) for node in range(3)}
    request = {"memory": GIB, "hugepages-2Mi": 3 * GIB}
    family = memory_family(machine, request, {})
    assert family is not None
    assert family.exact
    assert format_hints(family) == "01+ 02+ 12+ 012"


@pytest.mark.parametrize("assignments", [0, 1])
@pytest.mark.parametrize("others", [{}, {"memory": GIB}])
def test_missing_hugepage_size_counts_as_zero_capacity(others: dict[str, int], assignments: int) -> None:
    without = NUMANodeState(assignments, 0b10, {"memory": MemoryTable(4 * GIB, 0, 4 * GIB, 0, 4 * GIB)})
    request = {**others, "hugepages-2Mi": GIB}
    hints = memory_hints({0: memory_node(0, 4, pages=1), 1: without}, request, {})
    assert format_hints(hints["hugepages-2Mi"]) == ("0+" if assignments else "0+ 01")


def test_zero_hugepages_request_fits_node_without_that_size() -> None:
    without = NUMANodeState(1, 0b1, {"memory": MemoryTable(4 * GIB, 0, 4 * GIB, 0, 4 * GIB)})
    assert format_hints(memory_hints({0: without}, {"memory": GIB, "hugepages-2Mi": 0}, {})["memory"]) == "0+"


def test_init_container_memory_is_reusable_only_on_same_numa_nodes() -> None:
    machine = {0: memory_node(0, 1, allocatable=4, assignments=1), 1: memory_node(1, 1, allocatable=4)}
    hints = memory_hints(machine, {"memory": 3 * GIB}, {0b01: {"memory": 2 * GIB}})
    assert format_hints(hints["memory"]) == "0+"


def test_memory_hints_include_reusable_init_container_memory() -> None:
    machine = {0: memory_node(0, 1, allocatable=4), 1: memory_node(1, 1, allocatable=4)}
    hints = memory_hints(machine, {"memory": 3 * GIB}, {0b01: {"memory": 2 * GIB}})
    assert format_hints(hints["memory"]) == "0+"


def test_no_hint_for_reusable_memory_on_removed_node() -> None:
    machine = {0: memory_node(0, 1), 1: memory_node(1, 1)}
    hints = memory_hints(machine, {"memory": 2 * GIB}, {0b100: {"memory": 4 * GIB}, 0b110: {"memory": 4 * GIB}})
    assert format_hints(hints["memory"]) == "01+"


def test_reusable_memory_never_produces_hint_with_empty_mask() -> None:
    hints = memory_hints({0: memory_node(0, 1)}, {"memory": 0}, {0: {"memory": GIB}})
    assert [hint.affinity for hint in enumerate_hints(hints["memory"])] == [0b1]


def test_missing_memory_hints_mean_no_preference() -> None:
    assert memory_hints({0: memory_node(0, 1)}, {"memory": 2 * GIB}, {}) == {}


def test_enumerating_hints_fails_on_large_machine() -> None:
    topology = topology_with_cpus_per_node(*[2] * 34)
    hints = cpu_hints(topology, topology.all, CPUSet(), 3, align_by_socket=False)
    with pytest.raises(TooManyHintsError, match="34 NUMA nodes have too many hints to list"):
        enumerate_hints(hints)


def test_hints_of_sixteen_nodes_can_be_enumerated() -> None:
    topology = topology_with_cpus_per_node(*[1] * 16)
    hints = cpu_hints(topology, topology.all, CPUSet(), 16, align_by_socket=False)
    assert enumerate_hints(hints) == (Hint((1 << 16) - 1, True),)


def test_hints_are_marked_inexact_when_search_budget_runs_out() -> None:
    """With 64 irregular NUMA nodes and three scarce resources, the node count is at least each resource's minimum."""
    amounts = {f"hugepages-{k}Mi": [node * 7919 * k % 8191 for node in range(64)] for k in (1, 31, 577)}
    machine = {
        node: NUMANodeState(0, 1 << node, {r: MemoryTable(a[node], 0, a[node], 0, a[node]) for r, a in amounts.items()})
        for node in range(64)
    }
    together = memory_family(machine, dict.fromkeys(amounts, 4000 * 32), {})
    alone = [memory_family(machine, {resource: 4000 * 32}, {}) for resource in amounts]
    assert together is not None
    assert not together.exact
    assert together.preferred_size == max(each.preferred_size for each in alone if each is not None)
    assert all(each is not None and each.exact for each in alone)
    assert not merge((1 << 64) - 1, {}, BEST_EFFORT, [dict.fromkeys(amounts, together)]).exact


@pytest.mark.parametrize(
    ("mask", "preferred"),
    [
        pytest.param(0b00011, True, id="two nodes of one socket"),
        pytest.param(0b00101, False, id="two sockets"),
        pytest.param(0b01100, True, id="the other socket"),
        pytest.param(0b11100, True, id="a node in no socket counts for none"),
        pytest.param(0b00111, True, id="as many nodes as are needed"),
        pytest.param(0b10000, False, id="no socket at all"),
    ],
)
def test_mask_preference_depends_on_node_count_or_socket_count(mask: int, *, preferred: bool) -> None:
    hints = CapacityHints(0b11111, (), 3, sockets={0: 0b1, 1: 0b1, 2: 0b10, 3: 0b10}, socket_count=1)
    assert hints.prefers(mask) is preferred


@given(st.data())
def test_cpu_hints_match_brute_force_result(data: st.DataObject) -> None:
    topology = data.draw(topologies(6))
    taken = data.draw(cpu_subsets(topology))
    reusable = data.draw(cpu_subsets(topology)) & taken if data.draw(st.booleans()) else CPUSet()
    n, aligned = data.draw(st.integers(1, topology.num_cpus)), data.draw(st.booleans())
    hints = cpu_hints(topology, topology.all - taken, reusable, n, align_by_socket=aligned)
    expected = reference_merge.cpu_hints(topology, topology.all - taken, reusable, n, aligned)
    assert set(enumerate_hints(hints)) == set(expected)


@given(memory_machines(6), requests(), st.data())
def test_memory_hints_match_brute_force_result(
    machine: dict[int, NUMANodeState], request: dict[str, int], data: st.DataObject
) -> None:
    reusable = data.draw(reusable_memory(len(machine)))
    hints = memory_hints(machine, request, reusable)
    listed = {resource: set(enumerate_hints(family)) for resource, family in hints.items()}
    expected = reference_merge.memory_hints(machine, request, reusable)
    assert listed == {resource: set(family) for resource, family in expected.items()}


def test_enumeration_returns_explicit_hints_unchanged() -> None:
    assert enumerate_hints((Hint(None, True), Hint(0b10, False))) == (Hint(None, True), Hint(0b10, False))
    assert enumerate_hints(None) == ()
