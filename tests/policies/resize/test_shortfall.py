"""Tests of the shortfall of a pinned pod's resize, node-wide or on the NUMA nodes that a strict policy requires."""

from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import Shortfall
from pinfold.policies.grants import refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.resize.shortfall import pinned_shortfall
from tests.harness.nodes import GIB, admitted, cpus_of, named, node
from tests.harness.pods import app, guaranteed, init
from tests.policies.cpu_machines import regular

NONE: dict[str, Any] = {}
BEST: dict[str, Any] = {"topology_policy": "best-effort"}
RESTRICTED: dict[str, Any] = {"topology_policy": "restricted"}
SINGLE: dict[str, Any] = {"topology_policy": "single-numa-node"}
POD: dict[str, Any] = {"topology_scope": "pod"}


def resized_pod(cpus: int, memory: str = "1Gi") -> Pod:
    return named("p", guaranteed(str(cpus), memory))


def pod_with_two_exclusive_containers(one: int, two: int) -> Pod:
    """Return a pod with two exclusive containers and one shared container."""
    return named(
        "p",
        guaranteed(str(one)),
        guaranteed(str(two), name="two"),
        guaranteed("500m", name="side"),
    )


def other_pod(cpus: int, memory: str = "1Gi") -> Pod:
    return named("q", guaranteed(str(cpus), memory))


def two_container_pod(memory: str) -> Pod:
    """Return a pod with two containers with pinned memory, after an init container with the same amount."""
    own = f"cpu=1 memory={memory}"
    return named("p", init(own, own), guaranteed("1", memory), guaranteed("1", memory, "two"))


def shortfall_of_resize(managers: Managers, *pods: Pod) -> tuple[Shortfall, ...]:
    """Return the shortfall for growing the pod to the last of these sizes, with the other pods admitted."""
    return pinned_shortfall(managers, admitted(managers, *pods[:-1]), pods[-1])


@pytest.mark.parametrize(
    ("cpus", "numa", "config", "pods", "expected"),
    [
        pytest.param(8, 1, NONE, (resized_pod(2), other_pod(4), resized_pod(3)), (), id="all there"),
        pytest.param(
            8, 1, NONE, (resized_pod(2), other_pod(4), resized_pod(5)), (Shortfall("cpu", 2000),), id="anywhere"
        ),
        pytest.param(8, 2, BEST, (resized_pod(2), other_pod(1), resized_pod(6)), (), id="no strict topology policy"),
        pytest.param(
            8,
            2,
            SINGLE,
            (resized_pod(2), other_pod(1), resized_pod(6)),
            (Shortfall("cpu", 4000, 0b1),),
            id="on its own node",
        ),
        pytest.param(
            8, 2, RESTRICTED, (resized_pod(2), other_pod(1), resized_pod(6)), (), id="on as many nodes as it takes"
        ),
        pytest.param(
            8,
            2,
            SINGLE,
            (resized_pod(2), other_pod(1), resized_pod(3)),
            (Shortfall("cpu", 1000, 0b1),),
            id="one on its own node",
        ),
        pytest.param(
            16,
            2,
            {**RESTRICTED, **POD},
            (pod_with_two_exclusive_containers(2, 2), other_pod(2), pod_with_two_exclusive_containers(3, 3)),
            (Shortfall("cpu", 1000, 0b1),),
            id="a pod as a whole",
        ),
        pytest.param(
            16,
            2,
            RESTRICTED,
            (pod_with_two_exclusive_containers(2, 2), other_pod(2), pod_with_two_exclusive_containers(3, 3)),
            (),
            id="each of its containers alone",
        ),
        pytest.param(
            16,
            2,
            {**RESTRICTED, **POD},
            (
                named("p", init("cpu=3 memory=1Gi", "cpu=3 memory=1Gi"), guaranteed("2")),
                other_pod(5),
                named("p", init("cpu=3 memory=1Gi", "cpu=3 memory=1Gi"), guaranteed("3")),
            ),
            (),
            id="init container CPUs are reusable",
        ),
        pytest.param(
            24, 3, RESTRICTED, (resized_pod(4), other_pod(6), resized_pod(14)), (), id="on the emptiest other node"
        ),
        pytest.param(
            24,
            3,
            RESTRICTED,
            (resized_pod(4), other_pod(6), resized_pod(16)),
            (Shortfall("cpu", 1000, 0b101),),
            id="on its own and the emptiest node",
        ),
    ],
)
def test_shortfall_reports_cpus_missing_for_resize(
    cpus: int, numa: int, config: dict[str, Any], pods: tuple[Pod, ...], expected: tuple[Shortfall, ...]
) -> None:
    assert shortfall_of_resize(node(regular(cpus, numa=numa), **config), *pods) == expected


def test_shortfall_does_not_count_current_numa_node_twice() -> None:
    """The resize needs the free CPUs of both node 1 (seven) and node 2 (two)."""
    managers = node(regular(24, numa=3), **RESTRICTED)
    held = admitted(managers, named("x", guaranteed("7")), named("y", guaranteed("8")), named("z", guaranteed("6")))
    held = admitted(managers, resized_pod(1), grants=remove(managers, held, "y"))
    assert cpus_of(held) == "p/app=8 x/app=1-7 z/app=16-21 shared=0,9-15,22-23"
    assert pinned_shortfall(managers, held, resized_pod(10)) == ()


def test_shortfall_is_empty_if_pod_already_violates_topology_policy() -> None:
    before, now = (node(regular(12, numa=3), **config) for config in (BEST, SINGLE))
    assert cpus_of(admitted(before, resized_pod(7))) == "p/app=1-7 shared=0,8-11"
    assert pinned_shortfall(now, refit(now, admitted(before, resized_pod(7))), resized_pod(8)) == ()


@pytest.mark.parametrize(
    ("config", "pods", "expected"),
    [
        pytest.param(
            SINGLE,
            (resized_pod(1, "10Gi"), resized_pod(1, "16Gi")),
            (Shortfall("memory", GIB, 0b1),),
            id="on its own node",
        ),
        pytest.param(
            RESTRICTED,
            (resized_pod(1, "10Gi"), resized_pod(1, "16Gi")),
            (Shortfall("memory", GIB, 0b1),),
            id="would fit on one node",
        ),
        pytest.param(
            BEST,
            (resized_pod(1, "10Gi"), other_pod(1, "10Gi"), resized_pod(1, "24Gi")),
            (Shortfall("memory", 3 * GIB),),
            id="on all nodes together",
        ),
        pytest.param(
            RESTRICTED, (resized_pod(1, "10Gi"), resized_pod(1, "24Gi")), (), id="on as many nodes as it takes"
        ),
        pytest.param(
            {**BEST, **POD},
            (resized_pod(1, "10Gi"), other_pod(1, "10Gi"), resized_pod(1, "24Gi")),
            (Shortfall("memory", 3 * GIB),),
            id="in pod scope",
        ),
        pytest.param(SINGLE, (resized_pod(1, "10Gi"), resized_pod(1, "10Gi")), (), id="nothing more"),
        pytest.param(SINGLE, (resized_pod(1, "10Gi"), resized_pod(1, "15Gi")), (), id="exactly all memory"),
        pytest.param(
            SINGLE,
            (resized_pod(1, "10Gi"), other_pod(1, "10Gi"), resized_pod(1, "16Gi")),
            (Shortfall("memory", GIB, 0b1),),
            id="fits on no node: its own is reported",
        ),
        pytest.param(
            SINGLE,
            (
                two_container_pod("5Gi"),
                other_pod(1, "3Gi"),
                two_container_pod("8Gi"),
            ),
            (Shortfall("memory", GIB, 0b1),) * 2,
            id="each container",
        ),
        pytest.param(
            {**SINGLE, **POD},
            (
                two_container_pod("5Gi"),
                other_pod(1, "3Gi"),
                two_container_pod("8Gi"),
            ),
            (Shortfall("memory", 4 * GIB, 0b1),),
            id="the pod",
        ),
    ],
)
def test_shortfall_reports_memory_missing_for_resize(
    config: dict[str, Any], pods: tuple[Pod, ...], expected: tuple[Shortfall, ...]
) -> None:
    assert (
        shortfall_of_resize(node(regular(8, numa=2), memory_policy="Static", memory_gib=16, **config), *pods)
        == expected
    )


def test_shared_pod_has_no_exclusive_cpu_or_memory_shortfall() -> None:
    managers = node(regular(8, numa=2), memory_policy="Static", **SINGLE)
    shares = named("p", app("cpu=1", "cpu=9"))
    assert shortfall_of_resize(managers, shares, named("p", app("cpu=100", "cpu=200"))) == ()
