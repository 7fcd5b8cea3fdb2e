"""Tests of the hint merge, by example and against enumeration."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, NodeMask, node_mask
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ProviderHints, Requirement, ResourceHints
from pinfold.policies.topologymanager.merge import Considered, Merged, deciding, merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName
from pinfold.policies.topologymanager.providers import cpu_hints, enumerate_hints, memory_hints
from tests.policies.topologymanager import reference_merge
from tests.policies.topologymanager.hint_machines import (
    Rows,
    cpu_subsets,
    distances,
    families,
    flat_distances,
    listed_hints,
    memory_machines,
    requests,
    reusable_memory,
    topologies,
)

BEST_EFFORT = TopologyPolicy(TopologyPolicyName.BEST_EFFORT)
RESTRICTED = TopologyPolicy(TopologyPolicyName.RESTRICTED)
SINGLE = TopologyPolicy(TopologyPolicyName.SINGLE_NUMA_NODE)
NONE = TopologyPolicy(TopologyPolicyName.NONE)


def parse_hints(text: str) -> ResourceHints:
    """Parse hints from one line of text.

    "0 01+ any" is node 0, nodes 0 and 1 (preferred), and any node. "-" means no preference, and "" no possible placement.
    """
    if text == "-":
        return None
    result = []
    for word in text.split():
        nodes = word.rstrip("+")
        affinity = None if nodes == "any" else node_mask(map(int, nodes))
        result.append(Hint(affinity, word.endswith("+")))
    return tuple(result)


def format_merged_hint(merged: Merged) -> str:
    """Format the merged hint in the notation of `parse_hints`, with whether it is admitted."""
    affinity = merged.best.affinity
    nodes = "any" if affinity is None else "".join(str(node) for node in range(16) if affinity >> node & 1)
    return nodes + "+" * merged.best.preferred + (" admitted" if merged.admit else " refused")


def merged(
    policy: TopologyPolicy, *resources: str, nodes: int = 3, rows: Mapping[int, tuple[int, ...]] | None = None
) -> Merged:
    """Merge hints, with a separate provider for each resource."""
    providers = [{f"r{rank}": parse_hints(text)} for rank, text in enumerate(resources)]
    return merge((1 << nodes) - 1, rows or flat_distances(nodes), policy, providers)


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        pytest.param(["0+ 1+ 01"], "0+ admitted", id="the lowest of the narrowest preferred masks"),
        pytest.param(["0+ 1+", "1+ 2+"], "1+ admitted", id="the mask that all prefer"),
        pytest.param(["0+ 01+", "01+ 012"], "01+ admitted", id="equal masks only: an overlap is not preferred"),
        pytest.param(["0+ 01", "12+ 012"], "01 refused", id="no common preferred mask: sized for the wider need"),
        pytest.param(["0 1", "2"], "012 refused", id="no overlap at all: every node, not preferred"),
        pytest.param(["0+", "-"], "0+ admitted", id="no preference restricts nothing"),
        pytest.param(["0+", ""], "0 refused", id="an impossible resource keeps the result from being preferred"),
        pytest.param(["-", "-"], "012+ admitted", id="no hints: every node, preferred"),
        pytest.param([""], "012 refused", id="impossible alone: every node, not preferred"),
        pytest.param(["any+ 01", "02+"], "02+ admitted", id="any node is one of the choices"),
        pytest.param(["any 01+", "02+"], "02 refused", id="any node, not preferred"),
        pytest.param(["012", "012"], "012 refused", id="full masks stay masks"),
        pytest.param(["0 1 2", "012"], "0 refused", id="nothing as wide as the wider need: the widest below"),
        pytest.param(["01 02", "12 012"], "01 refused", id="as wide as the wider need, lowest value"),
        pytest.param(["012", "0 1", "2 12"], "1 refused", id="the widest below, of three"),
        pytest.param([], "012+ admitted", id="no providers"),
    ],
)
def test_restricted_policy_selects_expected_merged_hint(resources: list[str], expected: str) -> None:
    result = merged(RESTRICTED, *resources)
    assert format_merged_hint(result) == expected
    assert result.exact


def test_best_effort_chooses_same_hint_as_restricted() -> None:
    assert format_merged_hint(merged(BEST_EFFORT, "0+ 01", "12+ 012")) == "01 admitted"
    assert format_merged_hint(merged(BEST_EFFORT, "")) == "012 admitted"


@pytest.mark.parametrize(
    ("resources", "nodes", "expected"),
    [
        pytest.param(["0+ 1+", "1+ 01+"], 2, "1+ admitted", id="a node that all prefer"),
        pytest.param(["0 1+", "0+ 1"], 2, "any refused", id="non-preferred hints are ignored"),
        pytest.param(["01+", "01+"], 2, "any refused", id="two-node hints are ignored"),
        pytest.param(["-", "1+"], 2, "1+ admitted", id="no preference restricts nothing"),
        pytest.param(["-"], 2, "any+ admitted", id="no hints"),
        pytest.param(["", "1+"], 2, "any refused", id="an impossible resource"),
        pytest.param(["0+"], 1, "any+ admitted", id="a single-node machine yields any node"),
        pytest.param(["any+", "any+ 1+"], 2, "1+ admitted", id="a node rather than any"),
    ],
)
def test_single_numa_node_policy_selects_expected_merged_hint(resources: list[str], nodes: int, expected: str) -> None:
    assert format_merged_hint(merged(SINGLE, *resources, nodes=nodes)) == expected


def test_none_policy_does_not_merge_hints() -> None:
    assert format_merged_hint(merged(NONE, "0+")) == "any admitted"


def test_a_provider_without_resources_has_no_preference() -> None:
    silent: list[ProviderHints] = [None, {}]
    for provider in silent:
        assert format_merged_hint(merge(0b11, {}, RESTRICTED, [provider, {"cpu": parse_hints("1+")}])) == "1+ admitted"


@pytest.mark.parametrize("policy", [NONE, BEST_EFFORT, SINGLE])
def test_result_records_hints_of_every_provider(policy: TopologyPolicy) -> None:
    result = merge(0b11, {}, policy, [None, {"cpu": parse_hints("0+"), "gpu": parse_hints("")}])
    assert result.considered == (
        Considered(0, "", None),
        Considered(1, "cpu", parse_hints("0+")),
        Considered(1, "gpu", ()),
    )


def with_prefer_closest(policy: TopologyPolicy) -> TopologyPolicy:
    return TopologyPolicy(policy.name, prefer_closest_numa_nodes=True)


def test_prefer_closest_option_picks_nearest_of_equally_sized_masks() -> None:
    rows = {0: (10, 30, 20), 1: (30, 10, 11), 2: (20, 11, 10)}
    assert format_merged_hint(merged(RESTRICTED, "01+ 02+ 12+", rows=rows)) == "01+ admitted"
    assert format_merged_hint(merged(with_prefer_closest(RESTRICTED), "01+ 02+ 12+", rows=rows)) == "12+ admitted"
    assert format_merged_hint(merged(with_prefer_closest(RESTRICTED), "01+ 02+ 12+ 2+", rows=rows)) == "2+ admitted"
    assert format_merged_hint(merged(with_prefer_closest(SINGLE), "0+ 1+", rows=rows)) == "0+ admitted"


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param(
            {0: (10, 40, 20), 2: (40, 10, 11), 8: (20, 11, 10)}, id="a column per online node, as Linux writes"
        ),
        pytest.param(
            {0: (10, 0, 40, *[0] * 5, 20), 2: (40, 0, 10, *[0] * 5, 11), 8: (20, 0, 11, *[0] * 5, 10)}, id="by id"
        ),
        pytest.param(
            {0: (10,), 2: (40, 0, 10, *[0] * 5, 11), 8: (20, 0, 11, *[0] * 5, 10)}, id="a distance is missing"
        ),
    ],
)
def test_distances_work_with_gaps_in_node_ids(rows: Mapping[int, tuple[int, ...]]) -> None:
    providers: list[ProviderHints] = [{"cpu": parse_hints("02+ 08+ 28+")}]
    assert (
        format_merged_hint(merge(node_mask([0, 2, 8]), rows, with_prefer_closest(RESTRICTED), providers))
        == "28+ admitted"
    )


def test_rejection_names_resources_without_preferred_hint() -> None:
    result = merge(
        0b11, {}, RESTRICTED, [{"cpu": parse_hints("01"), "memory": parse_hints("0+ 1+")}, {"gpu": parse_hints("")}]
    )
    assert [item.resource for item in deciding(result, 0b11, RESTRICTED)] == ["cpu", "gpu"]


def test_rejection_names_all_resources_when_preferred_masks_differ() -> None:
    result = merge(0b11, {}, RESTRICTED, [None, {"cpu": parse_hints("01+"), "memory": parse_hints("0+ 1+")}])
    assert [item.resource for item in deciding(result, 0b11, RESTRICTED)] == ["cpu", "memory"]


def test_single_numa_node_rejection_names_resource_that_spans_nodes() -> None:
    result = merge(0b11, {}, SINGLE, [{"cpu": parse_hints("01+"), "memory": parse_hints("0+ 1+")}])
    assert [item.resource for item in deciding(result, 0b11, SINGLE)] == ["cpu"]


def test_no_resource_is_reported_as_blocking_when_merged_hint_is_preferred() -> None:
    assert deciding(merged(RESTRICTED, "0+"), 0b111, RESTRICTED) == ()
    assert deciding(merged(NONE, "0"), 0b111, NONE) == ()


def enumerate_provider_hints(providers: Sequence[ProviderHints]) -> reference_merge.Providers:
    return [
        {resource: None if h is None else enumerate_hints(h) for resource, h in (provider or {}).items()}
        for provider in providers
    ]


def policies() -> st.SearchStrategy[TopologyPolicy]:
    return st.builds(TopologyPolicy, st.sampled_from(TopologyPolicyName), st.booleans())


def manager_hints(data: st.DataObject, most: int, least: int = 1) -> tuple[list[ProviderHints], int]:
    """Generate CPU and memory hints for a machine of up to `most` NUMA nodes, some without CPUs, and its node count."""
    machine = data.draw(memory_machines(most, least))
    topology = data.draw(topologies(len(machine), least))
    free, n = data.draw(cpu_subsets(topology)), data.draw(st.integers(1, topology.num_cpus))
    cpu = cpu_hints(topology, free, CPUSet(), n, align_by_socket=data.draw(st.booleans()))
    memory = memory_hints(machine, data.draw(requests()), data.draw(reusable_memory(len(machine))))
    return [{"cpu": cpu}, memory], len(machine)


@given(policies(), st.data())
def test_merged_cpu_memory_and_device_hints_match_brute_force_result(
    policy: TopologyPolicy, data: st.DataObject
) -> None:
    providers, nodes = manager_hints(data, 4)
    if data.draw(st.booleans()):
        providers.insert(0, data.draw(st.sampled_from([None, {}, {"gpu": data.draw(listed_hints(nodes))}])))
    assert_matches_reference(providers, policy, (1 << nodes) - 1, data.draw(distances(nodes)))


@given(policies(), st.integers(1, 5), st.data())
def test_merge_of_explicit_hints_matches_brute_force_result(
    policy: TopologyPolicy, nodes: int, data: st.DataObject
) -> None:
    device = st.dictionaries(st.sampled_from(["gpu", "nic"]), st.one_of(st.none(), listed_hints(nodes)), max_size=2)
    providers: list[ProviderHints] = list(data.draw(st.lists(st.one_of(st.none(), device), max_size=3)))
    # devices may report nodes that are not online
    assert_matches_reference(
        providers, policy, data.draw(st.integers(1, (1 << nodes) - 1)), data.draw(distances(nodes))
    )


def assert_matches_reference(
    providers: Sequence[ProviderHints], policy: TopologyPolicy, nodes: NodeMask, rows: Rows
) -> None:
    result = merge(nodes, rows, policy, providers)
    expected = reference_merge.merge(nodes, rows, policy, enumerate_provider_hints(providers))
    assert result.exact
    assert (result.best, result.admit) == expected
    assert reference_merge.merge_incrementally(nodes, rows, policy, enumerate_provider_hints(providers)) == expected


@settings(max_examples=25)
@given(policies(), st.data())
def test_merge_on_eight_nodes_matches_brute_force_result(policy: TopologyPolicy, data: st.DataObject) -> None:
    assert_matches_incremental_reference(policy, data, 8)


@pytest.mark.exhaustive
@settings(max_examples=30)
@given(policies(), st.data())
def test_merge_on_twelve_nodes_matches_brute_force_result(policy: TopologyPolicy, data: st.DataObject) -> None:
    assert_matches_incremental_reference(policy, data, 12)


def assert_matches_incremental_reference(policy: TopologyPolicy, data: st.DataObject, most_nodes: int) -> None:
    providers, nodes = manager_hints(data, most_nodes, most_nodes - 2)
    rows = data.draw(distances(nodes))
    result = merge((1 << nodes) - 1, rows, policy, providers)
    assert result.exact
    assert (result.best, result.admit) == reference_merge.merge_incrementally(
        (1 << nodes) - 1, rows, policy, enumerate_provider_hints(providers)
    )


def test_inexact_memory_hints_make_merge_inexact() -> None:
    family = CapacityHints(0b11, (Requirement({0: 1, 1: 1}, 1),), 1, exact=False)
    assert not merge(0b11, {}, RESTRICTED, [{"memory": family}]).exact
    proven = replace(family, exact=True)
    assert not merge(0b11, {}, RESTRICTED, [{"memory": family}, {"cpu": proven}]).exact
    assert merge(0b11, {}, RESTRICTED, [{"memory": proven}, {"cpu": proven}]).exact


@given(st.sampled_from([BEST_EFFORT, RESTRICTED]), st.booleans(), st.data())
def test_preferred_merged_hint_satisfies_every_manager_on_large_machine(
    policy: TopologyPolicy, prefer_closest: bool, data: st.DataObject
) -> None:
    cpu, memory = data.draw(families(24)), data.draw(families(24))
    policy = TopologyPolicy(policy.name, prefer_closest)
    result = merge((1 << 24) - 1, data.draw(distances(24)), policy, [{"cpu": cpu}, {"memory": memory}])
    mask = result.best.affinity
    assert mask
    if result.best.preferred:
        assert all(family.admits(mask) and family.prefers(mask) for family in (cpu, memory))
