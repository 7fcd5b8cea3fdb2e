"""Tests of dividing a pod-level allocation into exclusive slices and the pod shared pool (KEP-5526)."""

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container
from pinfold.model.state import Blocks
from pinfold.policies.allocation.pod_level import check_shared_pool, slice_cpus, slice_memory
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.rejection import EmptyPodSharedPoolError
from tests.harness.nodes import named, node
from tests.harness.pods import app, init, sidecar
from tests.policies.cpu_machines import regular

POD_LEVEL = CPUSet.parse("1-4")
LONG = "sum of exclusive container cpu requests equals pod budget, leaving no cpus for shared containers"
INIT = "pod has shared init containers but no cpus available for them"


@pytest.mark.parametrize(
    ("containers", "slices", "refused"),
    [
        pytest.param([app(name="a"), app(name="b")], {"a": 4}, LONG, id="nothing left for a shared app"),
        pytest.param([app(name="a"), sidecar(name="s")], {"a": 4}, LONG, id="nothing left for a shared sidecar"),
        pytest.param(
            [app(name="a"), app(name="b")], {"a": 3, "b": 1}, None, id="no container shares: exactly full is fine"
        ),
        pytest.param([app(name="a"), app(name="b")], {"a": 3}, None, id="one CPU is left"),
        pytest.param([init(name="i"), app(name="a")], {"i": 4}, None, id="an init container releases its CPUs"),
        pytest.param([sidecar(name="s"), init(name="i")], {"s": 4}, INIT, id="nothing left for an init container"),
        pytest.param([init(name="i"), sidecar(name="s")], {"s": 4}, None, id="init container before the sidecar fits"),
        pytest.param([app(name="a"), app(name="b")], {"a": 9}, LONG, id="more than the pod-level request"),
        pytest.param(
            [sidecar(name="s"), init(name="i"), app(name="a")],
            {"s": 3, "a": 1},
            None,
            id="one CPU left after the sidecar",
        ),
        pytest.param(
            [sidecar(name="s"), sidecar(name="t"), init(name="i")],
            {"s": 2, "t": 2},
            INIT,
            id="two sidecars use everything",
        ),
        pytest.param(
            [sidecar(name="s"), sidecar(name="t"), init(name="i")],
            {"t": 3},
            None,
            id="a shared sidecar has no slice",
        ),
    ],
)
def test_pod_is_rejected_if_shared_containers_have_no_cpus_left(
    containers: list[Container], slices: dict[str, int], refused: str | None
) -> None:
    if refused is None:
        check_shared_pool("cpu", tuple(containers), slices, 4)
        return
    with pytest.raises(EmptyPodSharedPoolError) as caught:
        check_shared_pool("cpu", tuple(containers), slices, 4)
    assert str(caught.value) == f"pod rejected, {refused}"
    assert caught.value.reason == "EmptyPodSharedPoolError"


def test_empty_shared_pool_error_names_exhausted_resource() -> None:
    with pytest.raises(EmptyPodSharedPoolError, match="leaving no memory for shared containers"):
        check_shared_pool("memory", (app(name="a"), app(name="b")), {"a": 4}, 4)


@pytest.mark.parametrize(
    ("containers", "slices", "expected"),
    [
        pytest.param([app(name="a"), app(name="b")], {"a": 2}, "a=1-2 b=3-4", id="slice and pool"),
        pytest.param([app(name="a")], {"a": 2}, "a=1-2", id="what is left over is idle"),
        pytest.param([app(name="a"), app(name="b")], {}, "a=1-4 b=1-4", id="no container has a slice"),
        pytest.param(
            [sidecar(name="s"), init(name="i"), app(name="a"), app(name="b")],
            {"s": 1, "i": 3, "a": 2},
            "s=1 i=2-4 a=2-3 b=4",
            id="only init container slices are reused",
        ),
        pytest.param(
            [init(name="i"), sidecar(name="s"), init(name="j"), app(name="a")],
            {"s": 1, "a": 2},
            "i=1-4 s=1 j=2-4 a=2-3",
            id="a shared init container gets the current pool",
        ),
        pytest.param(
            [sidecar(name="t"), app(name="a")], {"a": 3}, "t=4 a=1-3", id="a shared sidecar has the final pool"
        ),
    ],
)
def test_pod_level_cpus_are_divided_among_containers(
    containers: list[Container], slices: dict[str, int], expected: str
) -> None:
    manager = node(regular(8)).cpu
    assert manager is not None
    pod = named("p", *containers)
    cut = slice_cpus(manager, pod, slices, POD_LEVEL)
    assert " ".join(f"{container.name}={cut[container.name]}" for container in pod.containers) == expected


def test_container_requests_above_pod_level_allocation_are_rejected() -> None:
    manager = node(regular(8)).cpu
    assert manager is not None
    with pytest.raises(NotEnoughCPUs, match="requested=3, available=1"):
        slice_cpus(manager, named("p", app(name="a"), app(name="b")), {"a": 3, "b": 3}, POD_LEVEL)


def bytes_by_container(entries: dict[str, Blocks]) -> dict[str, dict[str, int]]:
    return {name: {block.type: block.size for block in blocks} for name, blocks in entries.items()}


def test_pod_level_memory_is_divided_in_same_order_as_cpus() -> None:
    pod = named("p", sidecar(name="s"), init(name="i"), app(name="a"), app(name="b"))
    slices = {"s": {"memory": 10}, "a": {"memory": 30, "hugepages-2Mi": 4}}
    entries = slice_memory(pod, slices, {"memory": 100, "hugepages-2Mi": 8}, 0b10)
    assert bytes_by_container(entries) == {
        "s": {"memory": 10},
        "i": {"memory": 90, "hugepages-2Mi": 8},
        "a": {"memory": 30, "hugepages-2Mi": 4},
        "b": {"memory": 60, "hugepages-2Mi": 4},
    }
    assert {block.nodes for blocks in entries.values() for block in blocks} == {0b10}
