"""Tests of gangs with subgroups: which pods start, which are evicted and which are protected."""

from collections.abc import Sequence

import pytest

from pinfold.parts.queues.simulator.gang import (
    beyond_minimum,
    core_of,
    gang_of,
    is_met,
    next_elastic,
    next_to_go,
    next_to_start,
)
from pinfold.parts.queues.simulator.room import JobPod
from pinfold.parts.queues.values import PodGroup, Subgroup
from tests.parts.queues.build import amounts

REPLICAS = tuple(Subgroup(f"r{number}", min_member=2) for number in range(4))


def pods(*names: str, node: str | None = "n") -> list[JobPod]:
    """Build pods by name. The pod `r0-a` belongs to the subgroup r0."""
    return [JobPod(name, amounts(gpu=1), node, part=name.partition("-")[0]) for name in names]


def pod_names(found: Sequence[JobPod]) -> str:
    return " ".join(pod.name for pod in found)


def group(**spec: object) -> PodGroup:
    return PodGroup("t", "job", **spec)  # type: ignore[arg-type]


def test_subgroups_beyond_the_minimum_start_one_at_a_time() -> None:
    gang = gang_of(group(subgroups=REPLICAS, min_subgroups=2))
    every = pods(*(f"r{number}-{each}" for number in range(4) for each in "ab"), node=None)
    assert pod_names(next_to_start(gang, [], every)) == "r0-a r0-b r1-a r1-b"
    held, waiting = pods("r0-a", "r0-b", "r1-a", "r1-b"), every[4:]
    assert pod_names(next_to_start(gang, held, waiting)) == "r2-a r2-b"
    assert not is_met(gang, held[:3])


@pytest.mark.parametrize(
    ("held", "taken"),
    [
        pytest.param("r0-a r0-b r1-a r1-b r1-c", "r1-c", id="surplus pod is evicted first"),
        pytest.param("r0-a r0-b r1-a r1-b r2-a r2-b", "r2-a r2-b", id="then a surplus subgroup"),
        pytest.param("r0-a r0-b r1-a r1-b", "r0-a r0-b r1-a r1-b", id="then all the rest"),
        pytest.param("r0-a r0-b r0-c r0-d r1-a r1-b r1-c", "r0-d", id="subgroup with the largest surplus loses a pod"),
    ],
)
def test_surplus_gang_pods_are_evicted_first(held: str, taken: str) -> None:
    assert pod_names(next_to_go(gang_of(group(subgroups=REPLICAS, min_subgroups=2)), pods(*held.split()))) == taken


@pytest.mark.parametrize(
    ("spec", "held", "core", "elastic"),
    [
        pytest.param({"min_member": 2}, "a b c", "a b", "c", id="the minimum"),
        pytest.param({"min_member": 0}, "a b", "", "b", id="a minimum of 0 protects nothing"),
        pytest.param({"min_member": 2}, "a b", "a b", "", id="all pods are the core"),
        pytest.param({"min_member": 1, "min_non_preemptible": 2}, "a b c", "a b", "c", id="a core beyond the minimum"),
        pytest.param(
            {"min_member": 3, "min_non_preemptible": 1}, "a b c d", "a b c", "d", id="never below the minimum"
        ),
        pytest.param(
            {"subgroups": REPLICAS, "min_subgroups": 2},
            "r0-a r1-a r1-b r2-a r2-b r3-a r3-b",
            "r1-a r1-b r2-a r2-b",
            "r3-a r3-b",
            id="satisfied subgroups first, then by name",
        ),
    ],
)
def test_pods_within_gang_minimum_are_non_preemptible(
    spec: dict[str, object], held: str, core: str, elastic: str
) -> None:
    gang, runs = gang_of(group(**spec)), pods(*held.split())
    assert (pod_names(core_of(gang, runs)), pod_names(next_elastic(gang, runs))) == (core, elastic)


def test_job_with_subgroup_below_minimum_is_scheduled_first() -> None:
    gang = gang_of(group(subgroups=REPLICAS[:2]))
    held = ("r0-a r0-b r0-c r1-a", "r0-a r0-b r1-a r1-b", "r0-a r0-b r0-c r1-a r1-b")
    assert [beyond_minimum(gang, pods(*each.split())) for each in held] == [-1, 0, 1]
