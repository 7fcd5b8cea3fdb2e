"""Tests of deriving CPU groups from the sibling sets on which all or most members agree."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, union
from pinfold.topology.sysfs.cpu_groups import build_sibling_groups, map_to_lowest_cpu, split_groups_by_key


def parse_reported_sets(text: str) -> dict[int, CPUSet]:
    """Parse reported sets: "0:0-1 1:0-1" means that CPU 0 and CPU 1 both report 0-1."""
    pairs = (word.split(":") for word in text.split())
    return {int(cpu): CPUSet.parse(claim) for cpu, claim in pairs}


@pytest.mark.parametrize(
    ("cpus", "claims", "groups", "left"),
    [
        pytest.param("0-3", "0:0-1 1:0-1 2:2-3 3:2-3", ["0-1", "2-3"], "", id="agreement"),
        pytest.param("0-3", "0:0,2 1:1,3 2:0,2 3:1,3", ["0,2", "1,3"], "", id="interleaved siblings"),
        pytest.param("0-3", "0:0-1 2:2-3 3:2-3", ["0-1", "2-3"], "", id="a silent CPU joins those that name it"),
        pytest.param("0-3", "", [], "0-3", id="no CPU says anything"),
        pytest.param("0-1", "0:1 1:1", ["1"], "0", id="a set without its own CPU is silence"),
        pytest.param("0-1", "0: 1:", [], "0-1", id="empty sets are silence"),
        pytest.param("0-1", "0:0-1 1:1", ["1"], "0", id="one against one: the set that is consistent in itself stays"),
        pytest.param("0-3", "0:0-3 1:0-3 2:0-3 3:2-3", ["0-3"], "", id="one altered mask is outvoted"),
        pytest.param("0-3", "0:0-3 1:0-3 2:1-2 3:2-3", [], "0-3", id="no majority, no group"),
        pytest.param("0-1", "0:0-1,7 1:0-1,7", [], "0-1", id="a set that leaves the machine is not believed"),
    ],
)
def test_builds_cpu_groups_from_sibling_lists(cpus: str, claims: str, groups: list[str], left: str) -> None:
    found, rest = build_sibling_groups(parse_reported_sets(claims), CPUSet.parse(cpus))
    assert ([str(group) for group in found], str(rest)) == (groups, left)


@given(st.dictionaries(st.integers(0, 9), st.integers(0, 1023).map(CPUSet), max_size=10))
def test_every_cpu_appears_exactly_once_in_result(claims: dict[int, CPUSet]) -> None:
    cpus = CPUSet.of(range(10))
    groups, rest = build_sibling_groups(claims, cpus)
    assert sum(len(group) for group in groups) + len(rest) == len(cpus)
    assert union(groups) | rest == cpus
    assert list(groups) == sorted(groups, key=min)


@given(st.lists(st.integers(0, 3), min_size=1, max_size=12))
def test_consistent_sibling_lists_reproduce_original_groups(group_of: list[int]) -> None:
    true = split_groups_by_key([CPUSet.of(range(len(group_of)))], dict(enumerate(group_of)))
    claims = {cpu: group for group in true for cpu in group}
    assert build_sibling_groups(claims, CPUSet.of(claims)) == (true, CPUSet())


def test_each_cpu_maps_to_lowest_cpu_of_its_group() -> None:
    assert map_to_lowest_cpu([CPUSet.parse("1,5"), CPUSet.parse("2")]) == {1: 1, 5: 1, 2: 2}
