"""Tests of the PodResources view: which pods and containers are listed, their order, and pod-level allocations."""

from dataclasses import replace

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container, Pod, PodStatus
from pinfold.model.state import Blocks, CPUState, Grants, MemoryBlock, MemoryState, MemoryTable, NUMANodeState
from pinfold.podresources.values import PodView
from pinfold.podresources.view import Shape
from tests.harness.podresources import podresources_view
from tests.harness.pods import app, guaranteed, init, pod, sidecar, sized

GIB = 1 << 30
WHOLE = sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi")


def blocks(text: str) -> Blocks:
    """Parse memory blocks written as GiB@NUMA nodes: "1@0 2@0-1"."""
    parts = (part.split("@") for part in text.split())
    return tuple(MemoryBlock("memory", int(size) * GIB, CPUSet.parse(nodes).mask) for size, nodes in parts)


def grants(
    cpus: dict[str, str], memory: dict[str, str] | None = None, pod_cpus: str = "", pod_memory: str = ""
) -> Grants:
    """Return the grants of pod u1, from CPUs and blocks by container."""
    return Grants(
        CPUState(
            CPUSet.parse("0-1"),
            {"u1": {name: CPUSet.parse(held) for name, held in cpus.items()}},
            {"u1": CPUSet.parse(pod_cpus)} if pod_cpus else {},
        ),
        MemoryState(
            {},
            {"u1": {name: blocks(held) for name, held in (memory or {}).items()}},
            {"u1": blocks(pod_memory)} if pod_memory else {},
        ),
    )


def reported_cpus(one: Pod, held: Grants, shape: Shape = Shape.V1_37) -> dict[str, str]:
    """Return the reported CPUs by container, with the pod-level CPUs under ""."""
    (view,) = podresources_view([one], held, CPUSet(), shape).pods
    return {"": str(view.cpus), **{container.name: str(container.cpus) for container in view.containers}}


def reported_memory(one: Pod, held: Grants, shape: Shape = Shape.V1_37) -> dict[str, Blocks]:
    (view,) = podresources_view([one], held, CPUSet(), shape).pods
    return {"": view.memory, **{container.name: container.memory for container in view.containers}}


def test_lists_sidecar_and_app_containers_but_not_init_containers() -> None:
    one = pod(init(name="migrate"), sidecar(name="proxy"), init(name="seed"), sidecar(name="log"), app(name="web"))
    (view,) = podresources_view([one], Grants(), CPUSet()).pods
    assert [container.name for container in view.containers] == ["proxy", "log", "web"]


@pytest.mark.parametrize("shape", Shape)
def test_shared_container_reports_no_cpus(shape: Shape) -> None:
    one = pod(guaranteed("2", name="whole"), guaranteed("500m", name="fraction"))
    assert reported_cpus(one, grants({"whole": "2-3"}), shape) == {"": "", "whole": "2-3", "fraction": ""}


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_terminated_or_rejected_pod_is_not_listed(phase: str) -> None:
    ended = replace(pod(guaranteed("2")), status=PodStatus(phase=phase))
    assert podresources_view([ended], grants({"app": "2-3"}), CPUSet()).pods == ()


def test_terminating_pod_is_listed_until_it_exits() -> None:
    one = replace(pod(guaranteed("2")), deletion_timestamp="2026-01-01T00:00:00Z", status=PodStatus(phase="Running"))
    assert reported_cpus(one, grants({"app": "2-3"})) == {"": "", "app": "2-3"}


def test_pods_are_listed_in_input_order() -> None:
    given = [replace(pod(app()), uid=name, name=name) for name in ("zeta", "alpha", "mid")]
    assert [view.name for view in podresources_view(given, Grants(), CPUSet()).pods] == ["zeta", "alpha", "mid"]


POD_LEVEL = pod(sidecar(name="proxy"), guaranteed("2", name="own"), app("cpu=1", name="shared"), resources=WHOLE)
AT_POD_LEVEL = grants({"proxy": "4-5", "own": "2-3", "shared": "4-5"}, pod_cpus="2-5")


@pytest.mark.parametrize(
    ("shape", "expected"),
    [
        pytest.param(
            Shape.V1_37,
            {"": "2-5", "proxy": "", "own": "2-3", "shared": ""},
            id="1.37 reports it at pod level",
        ),
        pytest.param(
            Shape.V1_36, {"": "", "proxy": "4-5", "own": "2-3", "shared": "4-5"}, id="1.36 reports it per container"
        ),
    ],
)
def test_pod_level_allocation_is_reported_in_v1_36_and_v1_37_formats(shape: Shape, expected: dict[str, str]) -> None:
    assert reported_cpus(POD_LEVEL, AT_POD_LEVEL, shape) == expected


def test_v1_37_format_omits_cpus_of_shared_containers() -> None:
    one = pod(app(name="a"), app(name="b"), resources=WHOLE)
    assert reported_cpus(one, grants({"a": "2-5", "b": "2-5"}, pod_cpus="2-5")) == {"": "2-5", "a": "", "b": ""}


def test_container_that_uses_whole_pod_level_allocation_reports_its_cpus() -> None:
    one = pod(guaranteed("4", "4Gi"), resources=WHOLE)
    assert reported_cpus(one, grants({"app": "2-5"}, pod_cpus="2-5")) == {"": "2-5", "app": "2-5"}


def test_container_scope_reports_cpus_per_container_only() -> None:
    one = pod(guaranteed("2", name="own"), app(name="shared"), resources=WHOLE)
    assert reported_cpus(one, grants({"own": "2-3"})) == {"": "", "own": "2-3", "shared": ""}


def memory_case(first: Container) -> tuple[Pod, Grants]:
    one = pod(first, app(name="shared"), resources=WHOLE)
    return one, grants({}, {"own": "1@0-1", "shared": "3@0-1"}, pod_memory="4@0-1")


def test_pod_level_memory_is_reported_like_pod_level_cpus() -> None:
    one, held = memory_case(guaranteed("2", name="own"))
    assert reported_memory(one, held) == {"": blocks("4@0-1"), "own": blocks("1@0-1"), "shared": ()}
    assert reported_memory(one, held, Shape.V1_36) == {"": (), "own": blocks("1@0-1"), "shared": blocks("3@0-1")}


def test_container_with_fractional_cpu_reports_its_pinned_memory() -> None:
    one, held = memory_case(guaranteed("1500m", name="own"))
    assert reported_memory(one, held)["own"] == blocks("1@0-1")


@pytest.mark.parametrize("shape", Shape)
def test_zero_sized_memory_block_is_listed_in_response(shape: Shape) -> None:
    one = pod(init(name="seed"), guaranteed("2"))
    assert reported_memory(one, grants({}, {"seed": "1@0", "app": "0@0"}), shape) == {"": (), "app": blocks("0@0")}


def test_allocatable_memory_is_listed_by_numa_node_and_type() -> None:
    full, none = MemoryTable(8, 1, 7, 0, 7), MemoryTable(0, 0, 0, 0, 0)
    machine = {
        1: NUMANodeState(0, 2, {"memory": full, "hugepages-2Mi": full}),
        0: NUMANodeState(0, 1, {"memory": full, "hugepages-2Mi": none}),
    }
    view = podresources_view([], Grants(memory=MemoryState(machine)), CPUSet.parse("2-7"))
    assert [(block.type, block.size, block.nodes) for block in view.allocatable_memory] == [
        ("memory", 7, 1),
        ("hugepages-2Mi", 7, 2),
        ("memory", 7, 2),
    ]
    assert view.allocatable_cpus == CPUSet.parse("2-7")


def test_pod_without_allocation_is_listed_by_name_only() -> None:
    (view,) = podresources_view([replace(pod(), namespace="team-a")], Grants(), CPUSet()).pods
    assert view == PodView("web", "team-a")
