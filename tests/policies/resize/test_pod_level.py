"""Tests of resizing a pod-level allocation, its exclusive slices and its pod shared pool."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import FirstGrant, Grants, ResizeState, Shortfall
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_pinned
from pinfold.policies.topologymanager.hints import Hint
from pinfold.reconcile.decide import start_container
from tests.harness.nodes import GIB, admitted, cpus_of, memory_of, named
from tests.harness.nodes import node as managed
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, cpu, exclusive_node, sizes


def pod_with_pod_level_resources(cpus: int, main: int, memory: str = "4Gi") -> Pod:
    whole = cpu(cpus, memory)
    return named("b", guaranteed(str(main), name="main"), app(name="side"), resources=sized(whole, whole))


def test_pod_level_allocation_is_resized_with_its_exclusive_containers() -> None:
    node = exclusive_node(regular(8), topology_policy="best-effort", topology_scope="pod")
    node.want(pod_with_pod_level_resources(4, 2))
    first = "b/main=1-2 b/side=3-4 b=1-4 shared=0,5-7"
    assert cpus_of(node.state.grants) == first
    node.want(pod_with_pod_level_resources(6, 2))
    assert cpus_of(node.state.grants) == "b/main=1-2 b/side=3-6 b=1-6 shared=0,7"
    node.want(pod_with_pod_level_resources(6, 4))
    assert cpus_of(node.state.grants) == "b/main=1-4 b/side=5-6 b=1-6 shared=0,7"
    node.want(pod_with_pod_level_resources(5, 2))
    assert cpus_of(node.state.grants) == "b/main=1-2 b/side=3-5 b=1-5 shared=0,6-7"
    node.want(pod_with_pod_level_resources(4, 2))
    assert cpus_of(node.state.grants) == first
    node.want(pod_with_pod_level_resources(3, 2))
    assert cpus_of(node.state.grants) == "b/main=1-2 b/side=3 b=1-3 shared=0,4-7"


def test_upsize_is_infeasible_if_it_empties_the_pod_shared_pool() -> None:
    node = exclusive_node(regular(8), topology_policy="best-effort", topology_scope="pod")
    node.want(pod_with_pod_level_resources(4, 2))
    node.want(pod_with_pod_level_resources(4, 4))
    resize = node.record("b").resize
    assert (resize.state, resize.reason) == (ResizeState.INFEASIBLE, "EmptyPodSharedPoolError")


def test_sidecar_cpus_grow_inside_pod_level_allocation() -> None:
    node = exclusive_node(regular(8), topology_policy="best-effort", topology_scope="pod")
    whole = cpu(6, "8Gi")
    pod = named("b", sidecar(cpu(1), cpu(1)), guaranteed("2"), app(name="side"), resources=sized(whole, whole))
    node.want(pod)
    node.want(sizes(pod, cpu(2), container="sidecar"))
    assert cpus_of(node.state.grants) == "b/sidecar=1,4 b/app=2-3 b/side=5-6 b=1-6 shared=0,7"


def with_pod_level_resources(pod: Pod, cpus: int, memory: str = "8Gi") -> Pod:
    """Return the pod with different pod-level resources."""
    return replace(pod, resources=sized(cpu(cpus, memory), cpu(cpus, memory)))


def pod_with_init_containers(own: int) -> Pod:
    """Return a six-CPU pod with a sidecar, and a shared and an exclusive container each of the init and app kinds.

    own: the CPU count of the exclusive init container.
    """
    kinds = (init(), sidecar(cpu(1), cpu(1)), init(cpu(own), cpu(own), name="own"), guaranteed("2"), app(name="side"))
    return with_pod_level_resources(named("b", *kinds), 6)


@pytest.mark.parametrize(
    ("own", "sidecars", "expected"),
    [
        pytest.param(2, 1, "b/own=2-3 b/app=2-3 b/side=4-8", id="its CPUs are still available"),
        pytest.param(3, 1, "b/own=2-4 b/app=2-3 b/side=4-8", id="apps do not conflict: they start later"),
        pytest.param(3, 3, "b/own=2-3,6 b/app=2-3 b/side=6-8", id="CPUs taken by a sidecar are replaced"),
    ],
)
def test_resize_preserves_init_container_cpus_when_possible(own: int, sidecars: int, expected: str) -> None:
    node = exclusive_node(regular(10), topology_policy="best-effort", topology_scope="pod")
    pod = pod_with_init_containers(own)
    node.want(pod)
    node.want(sizes(with_pod_level_resources(pod, 8), cpu(sidecars), container="sidecar"))
    cpus = cpus_of(node.state.grants)
    assert cpus.startswith("b/init=1-8 b/sidecar=1")  # it ran before the sidecar took its slice
    assert cpus[cpus.index("b/own") :] == f"{expected} b=1-8 shared=0,9"
    # back to the initial size: running containers keep their slices, and the init container its current CPUs
    node.want(pod)
    assert (
        cpus_of(node.state.grants)
        == f"b/init=1-6 b/sidecar=1 {expected.split()[0]} b/app=2-3 b/side=4-6 b=1-6 shared=0,7-9"
    )


def pod_with_two_exclusive_containers(cpus: int, one: int, two: int) -> Pod:
    """Return a pod with pod-level resources, two exclusive containers and one shared container."""
    slices = (guaranteed(str(one), name="one"), guaranteed(str(two), name="two"))
    return named("b", *slices, app(name="side"), resources=sized(cpu(cpus, "9Gi"), cpu(cpus, "9Gi")))


Y = named("y", guaranteed("2"))
Z = named("y", guaranteed("3"))


@pytest.mark.parametrize(
    ("numa", "sizes_in_turn", "before", "after"),
    [
        pytest.param(
            2,
            [
                pod_with_two_exclusive_containers(4, 2, 1),
                pod_with_two_exclusive_containers(8, 3, 3),
                pod_with_two_exclusive_containers(6, 4, 1),
            ],
            "b/one=1-2,8 b/two=3-5 b/side=6-7 b=1-8",
            "b/one=1-2,4,8 b/two=3 b/side=5 b=1-5,8",
            id="CPU 8 stays for the slice that grows, though it is on another node",
        ),
        pytest.param(
            1,
            [
                pod_with_two_exclusive_containers(3, 1, 1),
                Y,
                pod_with_two_exclusive_containers(9, 5, 3),
                pod_with_two_exclusive_containers(7, 2, 3),
            ],
            "b/one=1,3,6-8 b/two=2,9-10 b/side=11 y/app=4-5 b=1-3,6-11",
            "b/one=1,3 b/two=2,9-10 b/side=6-7 y/app=4-5 b=1-3,6-7,9-10",
            id="CPUs 9-10 stay for the slice that keeps its size",
        ),
        pytest.param(
            2,
            [
                pod_with_two_exclusive_containers(4, 1, 2),
                pod_with_two_exclusive_containers(9, 1, 5),
                pod_with_two_exclusive_containers(8, 2, 3),
            ],
            "b/one=1 b/two=2-4,8-9 b/side=5-7 b=1-9",
            "b/one=1,8 b/two=2-4 b/side=5-7 b=1-8",
            id="a shrinking slice keeps only its initial CPUs",
        ),
        pytest.param(
            1,
            [
                pod_with_two_exclusive_containers(5, 1, 2),
                Z,
                pod_with_two_exclusive_containers(11, 4, 5),
                pod_with_two_exclusive_containers(8, 2, 4),
                pod_with_two_exclusive_containers(6, 1, 4),
            ],
            "b/one=1,4-5,9 b/two=2-3,10-12 b/side=13-14 y/app=6-8 b=1-5,9-14",
            "b/one=1 b/two=2-3,10-11 b/side=4 y/app=6-8 b=1-4,10-11",
            id="a slice that keeps its size takes precedence over the initial allocation",
        ),
        pytest.param(
            2,
            [
                pod_with_two_exclusive_containers(5, 2, 2),
                pod_with_two_exclusive_containers(14, 6, 5),
                pod_with_two_exclusive_containers(9, 6, 2),
            ],
            "b/one=1-2,5-6,8-9 b/two=3-4,10-12 b/side=13-15 b=1-6,8-15",
            "b/one=1-2,5-6,8-9 b/two=3-4 b/side=10 b=1-6,8-10",
            id="a slice shrinks to its first CPUs",
        ),
    ],
)
def test_shrinking_pod_level_allocation_does_not_move_running_containers(
    numa: int, sizes_in_turn: list[Pod], before: str, after: str
) -> None:
    """`before` is the allocation at its largest."""
    node = exclusive_node(regular(16, numa=numa), topology_policy="best-effort", topology_scope="pod")
    seen = []
    for pod in sizes_in_turn:
        node.want(pod)
        seen.append(cpus_of(node.state.grants).partition(" shared")[0])
    assert before in seen
    assert seen[-1] == after


def test_shrinking_pod_level_allocation_keeps_cpus_of_exclusive_containers() -> None:
    node = exclusive_node(regular(16, numa=2), topology_policy="best-effort", topology_scope="pod")
    first = named("x", guaranteed("1"))
    node.want(first)
    node.want(pod_with_two_exclusive_containers(4, 1, 2))
    node.end("x")
    node.want(pod_with_two_exclusive_containers(11, 5, 4))
    assert cpus_of(node.state.grants) == "b/one=1-2,5-7 b/two=3-4,8-9 b/side=10-11 b=1-11 shared=0,12-15"
    node.want(pod_with_two_exclusive_containers(6, 1, 4))
    assert cpus_of(node.state.grants) == "b/one=2 b/two=3-4,8-9 b/side=5 b=2-5,8-9 shared=0-1,6-7,10-15"


APART: dict[str, Any] = {
    "memory_policy": "Static",
    "memory_gib": 16,
    "topology_scope": "pod",
    "feature_gates": EXCLUSIVE,
}
APART_CPUS = "b/main=2 b/side=3 x/app=1 y/app=4-7 b=2-3 shared=0"


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        pytest.param(pod_with_pod_level_resources(2, 1, "5Gi"), None, id="more memory"),
        pytest.param(pod_with_pod_level_resources(3, 1), None, id="more CPUs"),
        pytest.param(pod_with_pod_level_resources(2, 1), APART_CPUS, id="nothing more"),
    ],
)
def test_restricted_policy_blocks_misaligned_pod_only_from_scaling_up(after: Pod, expected: str | None) -> None:
    """Admitted under best-effort: CPUs were left on NUMA node 0 only, memory on node 1 only."""
    before = managed(regular(8, numa=2), topology_policy="best-effort", **APART)
    pods = (named("x", guaranteed("1", "14Gi")), named("y", guaranteed("4", "1Gi")), pod_with_pod_level_resources(2, 1))
    held = admitted(before, *pods)
    assert (cpus_of(held), memory_of(held, "b")) == (APART_CPUS, "main=1@1 side=3@1")
    strict = managed(regular(8, numa=2), topology_policy="restricted", **APART)
    first = FirstGrant.of(held, "b")
    if expected is None:
        with pytest.raises(ResizeRejectionError, match="cannot be allocated with Topology locality"):
            resize_pinned(strict, held, first, pod_with_pod_level_resources(2, 1), after)
    else:
        assert cpus_of(resize_pinned(strict, held, first, pod_with_pod_level_resources(2, 1), after).grants).startswith(
            expected
        )


def test_combined_cpu_and_memory_increase_uses_same_numa_node() -> None:
    """Memory alone would go to node 1, where all CPUs are reserved."""
    managers = managed(regular(12, numa=3), "0,4-7", topology_policy="best-effort", **APART)
    held = admitted(managers, pod_with_pod_level_resources(2, 1))
    assert cpus_of(held) == "b/main=1 b/side=2 b=1-2 shared=0,3-11"
    memory_only = resize_pinned(
        managers,
        held,
        FirstGrant.of(held, "b"),
        pod_with_pod_level_resources(2, 1),
        pod_with_pod_level_resources(2, 1, "20Gi"),
    )
    assert memory_of(memory_only.grants, "b") == "main=1@0,1 side=19@0,1"
    grown = resize_pinned(
        managers,
        held,
        FirstGrant.of(held, "b"),
        pod_with_pod_level_resources(2, 1),
        pod_with_pod_level_resources(6, 1, "20Gi"),
    )
    assert cpus_of(grown.grants) == "b/main=1 b/side=2,8-11 b=1-2,8-11 shared=0,3-7"
    assert memory_of(grown.grants, "b") == "main=1@0,2 side=19@0,2"
    assert grown.affinities == dict.fromkeys(("main", "side"), Hint(0b101, True))


# --- memory -------------------------------------------------------------------------------------------------------------


def memory_pod(memory: str, cpus: int = 2) -> Pod:
    apps = (init(cpu(1, "2Gi"), cpu(1, "2Gi")), guaranteed("1", "3Gi"), app(name="side"))
    return with_pod_level_resources(named("b", *apps), cpus, memory)


@pytest.mark.parametrize("cpu_policy", ["static", "none"])
def test_pod_level_memory_grows_across_numa_nodes_and_shrinks_back(cpu_policy: str) -> None:
    """Containers without a slice share the rest of the pod's memory, on any node and without a CPU policy."""
    managers: dict[str, Any] = {"cpu_policy": cpu_policy, "memory_policy": "Static", "memory_gib": 16}
    node = exclusive_node(regular(8, numa=2), topology_policy="best-effort", topology_scope="pod", **managers)
    node.want(memory_pod("6Gi"))
    first = node.state.grants
    assert memory_of(first, "b") == "init=2@0 app=3@0 side=3@0"
    for pod, expected in (
        (memory_pod("10Gi"), "init=2@0 app=3@0 side=7@0"),
        (memory_pod("20Gi"), "init=2@0,1 app=3@0,1 side=17@0,1"),
        (memory_pod("7Gi"), "init=2@0 app=3@0 side=4@0"),
        (memory_pod("20Gi"), "init=2@0,1 app=3@0,1 side=17@0,1"),
        (memory_pod("20Gi", cpus=3), "init=2@0,1 app=3@0,1 side=17@0,1"),
        (memory_pod("7Gi", cpus=4), "init=2@0 app=3@0 side=4@0"),
    ):
        node.want(pod)
        assert memory_of(node.state.grants, "b") == expected
    node.want(memory_pod("6Gi"))
    assert node.state.grants == first


def test_shared_hugepages_stay_shared_when_memory_grows() -> None:
    managers = managed(regular(8), hugepages={"2Mi": 1}, topology_policy="best-effort", **{**APART, "memory_gib": 32})
    old, new = (
        named(
            "b",
            guaranteed("1", "3Gi"),
            app(name="side"),
            resources=sized(f"cpu=2 memory={memory} hugepages-2Mi=2Mi", f"cpu=2 memory={memory} hugepages-2Mi=2Mi"),
        )
        for memory in ("6Gi", "8Gi")
    )
    held = admitted(managers, old)
    after = resize_pinned(managers, held, FirstGrant.of(held, "b"), old, new).grants
    assert format_container_memory(held) == {"app": "memory 3Gi", "side": "hugepages-2Mi 2Mi, memory 3Gi"}
    assert format_container_memory(after) == {"app": "memory 3Gi", "side": "hugepages-2Mi 2Mi, memory 5Gi"}


def format_container_memory(grants: Grants) -> dict[str, str]:
    """Format the memory of pod b's containers, without NUMA nodes: "hugepages-2Mi 2Mi, memory 3Gi"."""
    return {
        name: ", ".join(
            f"{block.type} {block.size // GIB}Gi" if block.size >= GIB else f"{block.type} {block.size >> 20}Mi"
            for block in sorted(blocks, key=lambda block: block.type)
        )
        for name, blocks in grants.memory.entries["b"].items()
    }


def test_resize_does_not_restore_memory_of_terminated_init_container() -> None:
    node = exclusive_node(regular(8), topology_policy="best-effort", topology_scope="pod", memory_policy="Static")
    node.want(memory_pod("6Gi"))
    node.state = start_container(node.state, "b", "app")
    node.want(memory_pod("7Gi"))
    assert memory_of(node.state.grants, "b") == "app=3@0 side=4@0"


def test_resize_that_leaves_no_memory_for_the_pod_shared_pool_is_rejected() -> None:
    pod, reason = sizes(memory_pod("6Gi"), cpu(1, "6Gi")), "EmptyPodSharedPoolError"
    node = exclusive_node(regular(8), topology_policy="best-effort", topology_scope="pod", memory_policy="Static")
    node.want(memory_pod("6Gi"))
    before = node.state.grants
    node.want(pod)
    resize = node.record("b").resize
    assert (resize.state, resize.reason) == (ResizeState.INFEASIBLE, reason)
    assert "memory" in resize.message
    assert node.state.grants == before


def test_pod_level_increase_is_deferred_when_its_numa_node_is_full() -> None:
    node = exclusive_node(
        regular(8, numa=2),
        topology_policy="single-numa-node",
        topology_scope="pod",
        memory_policy="Static",
        memory_gib=16,
    )
    node.want(memory_pod("6Gi"), named("q", guaranteed("1", "8Gi")))
    node.want(memory_pod("10Gi"))
    resize = node.record("b").resize
    assert (resize.state, resize.shortfall) == (ResizeState.DEFERRED, (Shortfall("memory", 3 * GIB, 0b1),))
    node.end("q")
    assert memory_of(node.state.grants, "b") == "init=2@0 app=3@0 side=7@0"
