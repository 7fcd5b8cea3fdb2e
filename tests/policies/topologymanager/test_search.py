"""The table search and the packing search both match enumeration, and packing stays fast on large machines."""

from dataclasses import replace
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import NodeMask, node_mask
from pinfold.policies.topologymanager import search as hint_intersections
from pinfold.policies.topologymanager import search as hint_narrowest
from pinfold.policies.topologymanager import search as hint_preferred
from pinfold.policies.topologymanager import search as hint_search
from pinfold.policies.topologymanager.distances import NUMADistances, numa_distances
from pinfold.policies.topologymanager.hint_tables import (
    TableSearch,
    Universe,
    hint_table,
    intersections,
    numbers,
    table_of,
)
from pinfold.policies.topologymanager.hints import (
    CapacityHints,
    Hint,
    MergeHints,
    ProviderHints,
    Requirement,
    SearchResult,
)
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from pinfold.policies.topologymanager.packing import Budget, BudgetExhaustedError
from pinfold.policies.topologymanager.search import CommonMasks, narrowest, narrowest_size
from tests.policies.topologymanager.hint_machines import distances, families, flat_distances, offers, socket_distances


def all_nodes_mask(nodes: int) -> NodeMask:
    return (1 << nodes) - 1


def drawn_distances(data: st.DataObject, nodes: int) -> NUMADistances | None:
    if data.draw(st.booleans()):
        return None
    return numa_distances(all_nodes_mask(nodes), data.draw(distances(nodes)))


@pytest.fixture(scope="session")
def most_nodes(pytestconfig: pytest.Config) -> int:
    """Return the number of NUMA nodes for the property tests."""
    return 11 if pytestconfig.getoption("--exhaustive") else 7


@given(st.data())
def test_packing_search_matches_table_search(most_nodes: int, data: st.DataObject) -> None:
    nodes = data.draw(st.integers(1, most_nodes))
    given_offers, closest = data.draw(offers(nodes)), drawn_distances(data, nodes)
    tables = TableSearch(given_offers, all_nodes_mask(nodes), all_nodes_mask(nodes), closest)
    preferred = hint_preferred.best_preferred(given_offers, all_nodes_mask(nodes), closest)
    common = hint_intersections.best_intersection(given_offers, all_nodes_mask(nodes), closest)
    assert preferred.exact
    assert common.exact
    assert preferred == tables.best_preferred()
    assert common == tables.best_intersection()


@given(st.data())
def test_packing_and_table_searches_find_same_narrowest_mask(most_nodes: int, data: st.DataObject) -> None:
    nodes = data.draw(st.integers(1, most_nodes))
    hints = data.draw(families(nodes))
    containing = data.draw(st.sampled_from([0, 0, 1, hints.nodes & -hints.nodes]))
    listed = [mask for mask in range(1, 1 << nodes) if hints.admits(mask) and not containing & ~mask]
    best = min(listed, key=lambda mask: (mask.bit_count(), mask), default=None)
    assert hint_narrowest.search_narrowest(hints, containing).mask == best
    assert narrowest(hints, containing).mask == best
    if not containing:
        assert narrowest_size(hints) == (best.bit_count() if best else 0, True)


ONLY_1 = CapacityHints(0b01, (), 1)


@pytest.mark.parametrize(
    ("given_offers", "preferred", "common"),
    [
        pytest.param(
            [MergeHints((Hint(0b1, True), Hint(0b10, False))), MergeHints(CapacityHints(0b11, (), 1))], 0b1, 0b1,
            id="a listed hint that is preferred",
        ),
        pytest.param(
            [MergeHints((Hint(0b1, False), Hint(0b10, True))), MergeHints(ONLY_1)], None, 0b1,
            id="non-preferred listed hints are skipped",
        ),
        pytest.param(
            [MergeHints(CapacityHints(0b11, (), 1)), MergeHints(CapacityHints(0b1, (), 1, others=(0b10,)))], 0b1, 0b1,
            id="the lower of a rule-based and a listed hint",
        ),
        pytest.param(
            [MergeHints(CapacityHints(0b111, (), 9, sockets={0: 0b10, 2: 0b10}, socket_count=1))], 0b1, 0b1,
            id="a node without a socket among aligned ones",
        ),
        pytest.param([MergeHints((Hint(0b1000001, True), Hint(0b10, True)))], 0b1, 0b1, id="nodes that do not exist"),
        pytest.param(
            [MergeHints((Hint(0b1000000, True), Hint(0b10, True)))], 0b10, 0b10, id="a hint with only nonexistent nodes"
        ),
        pytest.param(
            [MergeHints((Hint(0b11, False), Hint(0b110, False))), MergeHints((Hint(0b101, False), Hint(0b111, False)))],
            None, 0b11, id="an overlap as wide as the wider of the narrowest",
        ),
        pytest.param([MergeHints((Hint(0b111, False),)), MergeHints((Hint(0b1, False),))], None, 0b1, id="narrower if necessary"),
        pytest.param(
            [MergeHints((), anywhere=True), MergeHints((Hint(0b110, False),), anywhere=True)], None, 0b110,
            id="any node means all nodes"
        ),
        pytest.param([MergeHints((Hint(0b110, True), Hint(0b1, True)))], 0b1, 0b1, id="the narrower of two that are preferred"),
        pytest.param(
            [MergeHints((Hint(0b11, False),), anywhere=True, anywhere_preferred=True)], None, 0b11,
            id="a mask that no provider prefers where any node would be preferred",
        ),
        pytest.param(
            [MergeHints((Hint(0b1, True),)), MergeHints((Hint(0b10, False),), anywhere=True, anywhere_preferred=True)], 0b1, 0b1,
            id="one preference suffices if the others accept any",
        ),
        pytest.param(
            [MergeHints(CapacityHints(0b110, (Requirement({1: 1, 2: 1}, 2),), 2, others=(0b011,)))], 0b011, 0b011,
            id="a listed hint below a rule-based one",
        ),
    ],
)  # fmt: skip
def test_packing_and_table_searches_agree_on_small_examples(
    given_offers: list[MergeHints], preferred: NodeMask | None, common: NodeMask
) -> None:
    named = [offer for offer in given_offers if offer.hints]
    tables = TableSearch(named, 0b111, 0b1000111, None)
    assert (tables.best_preferred().mask, tables.best_intersection().mask) == (preferred, common)
    assert hint_preferred.best_preferred(named, 0b111, None).mask == preferred
    assert hint_intersections.best_intersection(named, 0b111, None).mask == common


def test_preferred_hint_on_nonexistent_nodes_is_ignored() -> None:
    offers_ = [MergeHints((Hint(0b1000000, True),))]
    assert hint_preferred.best_preferred(offers_, 0b111, None) == SearchResult(None)
    assert TableSearch(offers_, 0b111, 0b1000111, None).best_preferred() == SearchResult(None)


@pytest.mark.parametrize(
    ("given_offers", "common"),
    [
        pytest.param(
            [
                MergeHints((Hint(0b000000011, False), Hint(0b001111100, False))),
                MergeHints((Hint(0b110000000, False), Hint(0b001111100, False))),
            ],
            0b001111100,
            id="wider if all narrower masks are disjoint",
        ),
        pytest.param(
            [
                MergeHints((Hint(0b000000011, False), Hint(0b000011100, False))),
                MergeHints((Hint(0b110000000, False), Hint(0b000011100, False))),
            ],
            0b000011100,
            id="wider by one node",
        ),
        pytest.param(
            [MergeHints((Hint(0b10000, False),)), MergeHints(CapacityHints(0b1001101, (Requirement({3: 8}, 8),), 1))],
            None,
            id="a listed mask disjoint from a family",
        ),
        pytest.param(
            [
                MergeHints((Hint(0b000110000, False), Hint(0b011000011, False))),
                MergeHints(CapacityHints(all_nodes_mask(9), (Requirement(dict.fromkeys(range(9), 1), 2),), 1)),
            ],
            0b000000011,
            id="the lowest nodes of a mask that also has high ones",
        ),
        pytest.param(
            [
                MergeHints(CapacityHints(0b110101010, (Requirement({1: 3}, 3),), 4, others=(0b100001001,))),
                MergeHints(CapacityHints(all_nodes_mask(9), (Requirement({0: 2, 1: 1, 4: 1, 5: 1}, 3),), 4)),
            ],
            0b000001001,
            id="a part of a listed mask that is lower than what the rules have in common",
        ),
        pytest.param(
            [
                MergeHints(
                    CapacityHints(
                        all_nodes_mask(9), (Requirement({1: 1, 4: 5, 6: 9, 8: 8}, 6),), 4, others=(0b11001010, 0b110110)
                    )
                ),
                MergeHints(CapacityHints(all_nodes_mask(9), (Requirement({4: 1, 7: 1}, 2),), 3)),
            ],
            0b000000011,
            id="nodes that no provider needs, where they are the lowest",
        ),
    ],
)
def test_packing_and_table_searches_find_same_intersection_on_nine_nodes(
    given_offers: list[MergeHints], common: NodeMask | None
) -> None:
    assert TableSearch(given_offers, all_nodes_mask(9), all_nodes_mask(9), None).best_intersection().mask == common
    assert hint_intersections.best_intersection(given_offers, all_nodes_mask(9), None) == SearchResult(common)


@pytest.mark.parametrize(
    ("listed", "least", "common"),
    [
        pytest.param([0b1001, 0b110000], 1, 0b110000, id="of two masks"),
        pytest.param([0b1001, 0b111000000], 2, 0b011000000, id="a part of a wider one"),
        pytest.param([0b1001, 0b110000], 3, 0b110000, id="narrower than the target size"),
    ],
)
def test_packing_and_table_searches_find_closest_intersection(
    listed: list[NodeMask], least: int, common: NodeMask
) -> None:
    """Uses nine NUMA nodes in three sockets, and capacity hints that accept any `least` or more nodes."""
    close = numa_distances(all_nodes_mask(9), socket_distances(9, 3))
    family = CapacityHints(all_nodes_mask(9), (Requirement(dict.fromkeys(range(9), 1), least),), 1)
    pair = [MergeHints(tuple(Hint(mask, False) for mask in listed)), MergeHints(family)]
    assert TableSearch(pair, all_nodes_mask(9), all_nodes_mask(9), close).best_intersection() == SearchResult(common)
    assert hint_intersections.best_intersection(pair, all_nodes_mask(9), close) == SearchResult(common)


def test_narrowest_mask_includes_zero_capacity_node_only_if_required() -> None:
    hints = CapacityHints(0b111, (Requirement({2: 5}, 5),), 1)
    assert hint_narrowest.search_narrowest(hints, 0b1) == SearchResult(0b101, True)
    assert hint_narrowest.search_narrowest(hints, 0) == SearchResult(0b100, True)


def test_closest_mask_uses_only_existing_nodes() -> None:
    near = numa_distances(0b111, {0: (10, 30, 20), 1: (30, 10, 11), 2: (20, 11, 10)})
    listed = [MergeHints((Hint(0b1000011, True), Hint(0b1000110, True)))]
    assert TableSearch(listed, 0b111, 0b1000111, near).best_preferred().mask == 0b110
    assert hint_preferred.best_preferred(listed, 0b111, near).mask == 0b110


@given(st.sets(st.integers(0, 31)), st.sets(st.integers(0, 31)))
def test_intersection_table_contains_every_pairwise_intersection(one: set[int], other: set[int]) -> None:
    universe = Universe.of(0b11111)
    table = intersections(table_of(one, universe), table_of(other, universe), universe)
    assert set(numbers(table, universe)) == {a & b for a, b in product(one, other)}


@given(families(5))
def test_hint_table_contains_exactly_the_valid_masks(hints: CapacityHints) -> None:
    universe = Universe.of(0b11111)
    assert numbers(hint_table(hints, universe), universe) == [m for m in range(1, 32) if hints.admits(m)]


def test_hints_over_different_numa_node_sets_are_intersected() -> None:
    anchored = CapacityHints(0b111, (Requirement({2: 1}, 1),), 1)
    search = CommonMasks([MergeHints(anchored), MergeHints(CapacityHints(0b011, (), 1))], 0b111, None)
    assert search.best_intersection() == SearchResult(0b001)
    assert search.best_preferred() == SearchResult(None)


@pytest.mark.parametrize("required", [0b0100, 0b1000])
def test_hint_table_is_empty_if_required_node_is_unavailable(required: NodeMask) -> None:
    assert hint_table(CapacityHints(0b11, (), 1, required=required), Universe.of(0b111)) == 0


def test_gaps_in_the_node_ids_do_not_change_the_order_of_masks() -> None:
    universe = Universe.of(1 << 0 | 1 << 8 | 1 << 9)
    masks = [1 << 8, 1 << 9 | 1, 1 << 9 | 1 << 8]
    assert [universe.mask(number) for number in numbers(table_of(masks, universe), universe)] == masks


def uniform_capacity_hints(nodes: int, amount: int, at_least: int, preferred: int) -> CapacityHints:
    return CapacityHints(
        all_nodes_mask(nodes), (Requirement(dict.fromkeys(range(nodes), amount), at_least),), preferred
    )


@pytest.mark.parametrize("nodes", [16, 34, 64])
def test_search_finds_exact_preferred_mask_on_large_machine(nodes: int) -> None:
    half = nodes // 2
    cpu, memory = (
        uniform_capacity_hints(nodes, 8, 8 * half, half),
        uniform_capacity_hints(nodes, 31, 31 * half - 5, half),
    )
    for closest in (None, numa_distances(all_nodes_mask(nodes), socket_distances(nodes, 2))):
        search = CommonMasks([MergeHints(cpu), MergeHints(memory), MergeHints(memory)], all_nodes_mask(nodes), closest)
        found = search.best_preferred()
        assert (found.mask, found.exact) == (all_nodes_mask(half), True)


@pytest.mark.parametrize("nodes", [16, 34, 64])
def test_large_machine_search_is_exact_for_overlapping_masks(nodes: int) -> None:
    cpu = CapacityHints(all_nodes_mask(nodes), (Requirement({nodes - 1: 4, nodes - 2: 4}, 4),), 1)
    memory = CapacityHints(all_nodes_mask(nodes) ^ 1, (Requirement(dict.fromkeys(range(1, nodes), 2), 6),), 3)
    found = CommonMasks([MergeHints(cpu), MergeHints(memory)], all_nodes_mask(nodes), None).best_intersection()
    # three nodes, as memory needs three; its mask may include nodes 4 and up only because the CPU mask excludes them
    assert (found.mask, found.exact) == (0b1110, True)


def test_prefer_closest_option_excludes_distant_nodes() -> None:
    rows = socket_distances(16, 4)
    cpu = CapacityHints(all_nodes_mask(16), (Requirement({node: 1 for node in range(16) if node not in (1, 2)}, 3),), 3)
    search = CommonMasks([MergeHints(cpu)], all_nodes_mask(16), numa_distances(all_nodes_mask(16), rows))
    assert search.best_preferred().mask == 0b111_0000
    assert CommonMasks([MergeHints(cpu)], all_nodes_mask(16), None).best_preferred().mask == 0b11001
    assert search.best_intersection().mask == 0b111_0000


def test_search_finds_socket_aligned_mask_on_large_machine() -> None:
    """The request needs three NUMA nodes in one socket. Nodes 3-5 span two sockets, and nodes 0-2 have no capacity."""
    topology = {node: 1 << node // 4 for node in range(16)}
    cpu = CapacityHints(
        all_nodes_mask(16), (Requirement(dict.fromkeys(range(3, 16), 2), 5),), 1, sockets=topology, socket_count=1
    )
    found = CommonMasks([MergeHints(cpu)], all_nodes_mask(16), None).best_preferred()
    assert (found.mask, found.exact) == (0b111_0000, True)
    two = CapacityHints(
        all_nodes_mask(16), (Requirement(dict.fromkeys(range(16), 2), 5),), 1, sockets=topology, socket_count=2
    )
    assert CommonMasks([MergeHints(two)], all_nodes_mask(16), None).best_preferred() == SearchResult(0b1_0011)
    few = CapacityHints(all_nodes_mask(16), (Requirement({3: 2, 4: 2}, 4),), 2, sockets=topology, socket_count=1)
    assert CommonMasks([MergeHints(few)], all_nodes_mask(16), None).best_preferred() == SearchResult(0b1_1000), (
        "as few as are needed"
    )


def test_explicit_hint_is_merged_with_capacity_based_hints() -> None:
    memory = CapacityHints(all_nodes_mask(16) ^ 1, (Requirement(dict.fromkeys(range(1, 16), 1), 2),), 1, others=(1,))
    cpu = uniform_capacity_hints(16, 1, 2, 2)
    found = CommonMasks([MergeHints(cpu), MergeHints(memory)], all_nodes_mask(16), None).best_intersection()
    assert (found.mask, found.exact) == (0b110, True)


def irregular_hints(nodes: int) -> list[MergeHints]:
    """Return irregular, tight amounts for three requirements, which packing cannot prove within its budget."""
    needs = [
        Requirement({node: node * 7919 * factor % 8191 for node in range(nodes)}, 4000 * nodes // 2)
        for factor in (1, 31, 577)
    ]
    one = CapacityHints(all_nodes_mask(nodes), tuple(needs[:2]), nodes // 2)
    other = CapacityHints(all_nodes_mask(nodes), tuple(needs[1:]), nodes // 2 + 1)
    return [MergeHints(one), MergeHints(other), MergeHints(other)]


def test_search_returns_inexact_intersection_when_budget_runs_out() -> None:
    offers_ = irregular_hints(64)
    found = CommonMasks(offers_, all_nodes_mask(64), None).best_intersection()
    assert not found.exact
    assert found.mask is not None
    equal = [MergeHints(replace(o.hints, preferred_size=23)) for o in offers_ if isinstance(o.hints, CapacityHints)]
    assert not CommonMasks(equal, all_nodes_mask(64), None).best_preferred().exact
    # every node outside can be excluded by one of them: together they contain at least what is in the mask
    assert any(isinstance(o.hints, CapacityHints) and o.hints.admits(all_nodes_mask(64)) for o in offers_)


def test_non_preferred_merge_is_inexact_when_search_budget_runs_out() -> None:
    said: list[ProviderHints] = [{"r": offer.hints} for offer in irregular_hints(64)]
    policy = TopologyPolicy(TopologyPolicyName.BEST_EFFORT)
    assert not merge(all_nodes_mask(64), {}, policy, [*said, {"impossible": ()}]).exact


def test_search_is_always_exact_up_to_twelve_nodes() -> None:
    search = CommonMasks(
        irregular_hints(12), all_nodes_mask(12), numa_distances(all_nodes_mask(12), flat_distances(12))
    )
    assert search.best_preferred().exact
    assert search.best_intersection().exact


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("nodes", "proven"), [(9, True), (12, True), (13, False)])
def test_search_falls_back_to_exact_tables_for_up_to_twelve_nodes(
    monkeypatch: pytest.MonkeyPatch, nodes: int, *, proven: bool
) -> None:
    for module in (hint_search, hint_narrowest, hint_preferred, hint_intersections):
        monkeypatch.setattr(module, "Budget", lambda steps=0: Budget(0))
    amounts = [{node: node * 7919 * factor % 8191 for node in range(nodes)} for factor in (3, 31, 577, 1009)]
    hints = CapacityHints(all_nodes_mask(nodes), tuple(Requirement(each, 2000 * nodes) for each in amounts), nodes // 2)
    for containing in (0, 1):
        found = narrowest(hints, containing)
        assert found.exact is proven
        if proven:
            listed = (m for m in range(1, 1 << nodes) if hints.admits(m) and not containing & ~m)
            assert found.mask == min(listed, key=lambda mask: (mask.bit_count(), mask))
    least, exact = narrowest_size(hints)
    assert exact is proven
    if proven:
        assert least == min(m.bit_count() for m in range(1, 1 << nodes) if hints.admits(m))
    pair = [MergeHints(hints), MergeHints(CapacityHints(hints.nodes, hints.needs[1:], hints.preferred_size))]
    search = CommonMasks(pair, all_nodes_mask(nodes), None)
    tables = TableSearch(pair, all_nodes_mask(nodes), all_nodes_mask(nodes), None)
    for found, expected in (
        (search.best_preferred(), tables.best_preferred()),
        (search.best_intersection(), tables.best_intersection()),
    ):
        assert found.exact is proven
        assert not proven or found == expected


FEW = dict.fromkeys(range(10), 1)


@pytest.mark.parametrize(
    ("needs", "containing", "nodes"),
    [
        pytest.param([Requirement({**FEW, 4: 10}, 10)], [], [4], id="the node that has most"),
        pytest.param([Requirement({**FEW, 4: 10}, 10)], [2], [2, 4], id="in addition to required nodes"),
        pytest.param([Requirement({0: 5, 1: 5, 2: 5}, 10)], [0], [0, 1], id="which count"),
        pytest.param([Requirement({1: 9, 2: 1}, 10)], [0], [0, 1, 2], id="required nodes count towards the need"),
        pytest.param(
            [Requirement({4: 1000, 6: 600}, 1000), Requirement({5: 2}, 2)],
            [],
            [4, 5],
            id="the largest shares, not the largest amounts",
        ),
        pytest.param(
            [Requirement({1: 9, 2: 1}, 10), Requirement({3: 5}, 5)], [], [1, 2, 3], id="until every need is met"
        ),
        pytest.param([Requirement({5: 1}, 1)], [], [5], id="a single one that is needed"),
    ],
)
def test_search_with_zero_budget_still_returns_narrow_mask(
    monkeypatch: pytest.MonkeyPatch, needs: list[Requirement], containing: list[int], nodes: list[int]
) -> None:
    monkeypatch.setattr(hint_narrowest, "Budget", lambda: Budget(0))
    found = hint_narrowest.search_narrowest(CapacityHints(all_nodes_mask(10), tuple(needs), 1), node_mask(containing))
    assert found == SearchResult(node_mask(nodes), False)


def test_search_finds_fewer_nodes_than_greedy_choice() -> None:
    """A greedy search would start with node 0, but node 3 alone satisfies both requirements."""
    both = CapacityHints(all_nodes_mask(9), (Requirement({0: 1, 3: 5, 8: 3}, 5), Requirement({0: 9, 1: 1, 3: 1}, 1)), 1)
    assert narrowest_size(both) == (1, True)
    assert narrowest_size(CapacityHints(0b1110, (Requirement({0: 8, 1: 5, 3: 1}, 6),), 1)) == (2, True)


def test_minimum_node_count_is_zero_for_unsatisfiable_request() -> None:
    impossible = CapacityHints(all_nodes_mask(20), (Requirement(FEW, 11),), 1)
    assert narrowest_size(impossible) == (0, True)
    assert narrowest_size(replace(impossible, others=(0b11, 0b111))) == (2, True)


def test_search_work_stays_bounded_with_thousands_of_explicit_hints() -> None:
    lists = [
        MergeHints(tuple(Hint((seed * k * 2654435761 >> 3) & all_nodes_mask(34) or 1, False) for k in range(1, 3000)))
        for seed in (3, 7, 11)
    ]
    found = CommonMasks(lists, all_nodes_mask(34), None).best_intersection()
    assert found.mask is not None
    assert not found.exact


def test_exhausted_budget_aborts_search() -> None:
    budget = Budget(2)
    budget.spend(2)
    with pytest.raises(BudgetExhaustedError):
        budget.spend(1)
