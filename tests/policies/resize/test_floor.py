"""Tests of the sizes that a manifest pod cannot take, and of feasibility on an otherwise empty node."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import FirstGrant
from pinfold.policies.grants import fresh, holds
from pinfold.policies.rejection import EmptyPodSharedPoolError
from pinfold.policies.resize.pinned import ResizeRejectionError, alone, resize_pinned
from tests.harness.nodes import admitted, named, node
from tests.harness.pods import app, guaranteed, init, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, cpu, sizes

BOTH: dict[str, Any] = {"memory_policy": "Static", "memory_gib": 16}
POD_LEVEL: dict[str, Any] = {**BOTH, "topology_policy": "best-effort", "topology_scope": "pod"}


def pod_with_pod_level_resources(cpus: str, memory: str = "8Gi", *, main: str = "2", main_memory: str = "2Gi") -> Pod:
    amounts = f"cpu={cpus} memory={memory}"
    return named("p", guaranteed(main, main_memory, name="main"), app(name="side"), resources=sized(amounts, amounts))


def resize_rejection(config: dict[str, Any], old: Pod, new: Pod, *beside: Pod) -> ResizeRejectionError:
    """Return the rejection of this resize when the initial allocation is unknown."""
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **config)
    with pytest.raises(ResizeRejectionError) as caught:
        resize_pinned(managers, admitted(managers, old, *beside), FirstGrant(), old, new)
    return caught.value


@pytest.mark.parametrize(
    ("config", "old", "new"),
    [
        pytest.param(
            {},
            named("p", guaranteed("4")),
            named("p", guaranteed("2")),
            id="CPUs",
        ),
        pytest.param(
            POD_LEVEL,
            named("p", guaranteed("4")),
            named("p", guaranteed("2")),
            id="CPUs in pod scope",
        ),
        pytest.param(
            BOTH,
            named("p", guaranteed("1", "4Gi")),
            named("p", guaranteed("1", "2Gi")),
            id="memory",
        ),
        pytest.param(
            POD_LEVEL,
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("4"),
            id="CPUs of a pod-level allocation",
        ),
        pytest.param(
            POD_LEVEL,
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("6", "6Gi"),
            id="memory of a pod-level allocation",
        ),
        pytest.param(
            POD_LEVEL,
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("6", main="1"),
            id="CPUs of a slice",
        ),
        pytest.param(
            POD_LEVEL,
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("6", main_memory="1Gi"),
            id="memory of a slice",
        ),
    ],
)
def test_pod_that_shrinks_below_its_first_size_has_what_a_new_pod_would(
    config: dict[str, Any], old: Pod, new: Pod
) -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **config)
    grants = admitted(managers, old)
    assert resize_pinned(managers, grants, FirstGrant.of(grants, "p"), old, new).grants == admitted(managers, new)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        pytest.param(
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("5500m"),
            "pod p keeps the exclusive CPUs 1-6 for its lifetime",
            id="ends",
        ),
        pytest.param(
            pod_with_pod_level_resources("5500m", main="1500m"),
            pod_with_pod_level_resources("6", main="1500m"),
            "pod p would need exclusive CPUs",
            id="begins",
        ),
        pytest.param(
            pod_with_pod_level_resources("6"),
            pod_with_pod_level_resources("6", main="1500m"),
            'container "main" keeps the exclusive CPUs 1-2',
            id="a slice becomes shared",
        ),
        pytest.param(
            pod_with_pod_level_resources("6", main="1500m"),
            pod_with_pod_level_resources("6"),
            'container "main" would need exclusive CPUs',
            id="a shared container becomes a slice",
        ),
    ],
)
def test_pod_level_resize_cannot_switch_between_exclusive_and_shared(old: Pod, new: Pod, message: str) -> None:
    refused = resize_rejection(POD_LEVEL, old, new)
    assert str(refused).startswith(f"Resize is infeasible: {message}")
    assert refused.reason == "exclusiveness_changed"
    assert refused.hint


def test_pod_with_fractional_pod_level_cpu_is_resized_in_shared_pool() -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **POD_LEVEL)
    old, new = pod_with_pod_level_resources("5500m"), pod_with_pod_level_resources("6500m", main="3")
    grants = admitted(managers, old)
    assert resize_pinned(managers, grants, FirstGrant(), old, new).grants.cpu == grants.cpu


def test_cpu_shortage_is_permanent_only_if_node_is_too_small() -> None:
    old = named("p", guaranteed("4"))
    later = resize_rejection({}, old, named("p", guaranteed("8")), named("q", guaranteed("9")))
    assert (later.never, later.reason, later.hint) == (
        False,
        "OutOfcpu",
        "request fewer CPUs, or wait for other pods to terminate",
    )
    never = resize_rejection({}, old, named("p", guaranteed("16")), named("q", guaranteed("9")))
    assert (never.never, never.reason, never.hint) == (
        True,
        "OutOfcpu",
        "request fewer CPUs, or wait for other pods to terminate",
    )


def test_resize_that_empties_pod_shared_pool_is_infeasible() -> None:
    refused = resize_rejection(
        POD_LEVEL, pod_with_pod_level_resources("6"), pod_with_pod_level_resources("6", main="6")
    )
    assert (refused.never, refused.reason) == (True, EmptyPodSharedPoolError.reason)
    assert str(refused).startswith("pod rejected, sum of exclusive container cpu requests equals pod budget")
    assert refused.hint.startswith("increase cpu in .spec.resources")


def test_pod_with_any_allocation_counts_as_pinned() -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **POD_LEVEL)
    assert not holds(fresh(managers), "p")
    for pod in (
        named("p", guaranteed("500m")),
        named("p", guaranteed("2")),
        pod_with_pod_level_resources("4"),
        pod_with_pod_level_resources("3500m"),
    ):
        assert holds(admitted(managers, pod), "p")
        assert not holds(admitted(managers, pod), "q")


@pytest.mark.parametrize(
    ("config", "pod"),
    [
        pytest.param(BOTH, named("p", guaranteed("2", "20Gi"), guaranteed("1", "3Gi", name="b")), id="containers"),
        pytest.param(BOTH, named("p", guaranteed("500m", "3Gi")), id="memory only"),
        pytest.param({}, named("p", guaranteed("2")), id="CPUs only"),
        pytest.param(POD_LEVEL, pod_with_pod_level_resources("4"), id="a pod-level allocation"),
        pytest.param(
            {"topology_policy": "best-effort", "topology_scope": "pod"},
            pod_with_pod_level_resources("4"),
            id="a pod-level allocation of CPUs",
        ),
    ],
)
def test_empty_node_simulation_keeps_only_allocation_of_resized_pod(config: dict[str, Any], pod: Pod) -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **config)
    first = admitted(managers, pod)
    other = named("q", init("cpu=2 memory=1Gi", "cpu=2 memory=1Gi"), guaranteed("3", "5Gi"))
    assert alone(managers, admitted(managers, other, grants=first), "p") == first


def test_empty_node_simulation_keeps_allocated_memory_without_memory_manager() -> None:
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **BOTH)
    held = admitted(managers, named("p", guaranteed("2", "3Gi")))
    off = replace(managers, memory=None)
    assert alone(off, replace(held, memory=replace(held.memory, machine={})), "p").memory.entries == held.memory.entries


def test_memory_only_resize_skips_full_pcpus_check() -> None:
    """The pod has three threads from before full-pcpus-only was enabled, and its memory may still grow."""
    managers = node(regular(16, smt=2), feature_gates=EXCLUSIVE)
    pod = named("p", guaranteed("3"))
    grants = admitted(managers, pod)
    strict = node(regular(16, smt=2), feature_gates=EXCLUSIVE, cpu_options={"full-pcpus-only": "true"})
    assert resize_pinned(strict, grants, FirstGrant(), pod, sizes(pod, cpu(3, "2Gi"))).grants == grants


def test_partial_core_rejection_suggests_valid_count() -> None:
    managers = node(regular(16, smt=2), feature_gates=EXCLUSIVE, cpu_options={"full-pcpus-only": "true"})
    pod = named("p", guaranteed("2"))
    with pytest.raises(ResizeRejectionError) as caught:
        resize_pinned(managers, admitted(managers, pod), FirstGrant(), pod, sizes(pod, cpu(3)))
    assert caught.value.hint.startswith("request a multiple of 2 CPUs")


def test_pod_with_unpinned_memory_can_shrink_under_static_memory_policy() -> None:
    before = node(regular(16, numa=2), feature_gates=EXCLUSIVE)
    managers = node(regular(16, numa=2), feature_gates=EXCLUSIVE, **BOTH)
    pod = named("p", guaranteed("2", "4Gi"))
    grants = replace(fresh(managers), cpu=admitted(before, pod).cpu)
    after = resize_pinned(managers, grants, FirstGrant(), pod, sizes(pod, cpu(3, "2Gi"))).grants
    assert len(after.cpu.entries["p"]["app"]) == 3
    assert after.memory == grants.memory
