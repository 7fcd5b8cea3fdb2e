"""Tests of memory placement after the hint merge: on the hint's nodes, on more nodes, or rejected."""

import pytest

from pinfold.model.cpuset import node_mask
from pinfold.model.state import NUMANodeState
from pinfold.policies.memorymanager.placement import allocate_memory, check_page_sizes
from pinfold.policies.memorymanager.static import charge, fresh_machine_state, reserve
from pinfold.policies.rejection import AllocationError
from pinfold.policies.topologymanager.hints import Hint
from pinfold.topology.machine import Machine
from tests.harness.nodes import GIB
from tests.policies.cpu_machines import regular

FOUR = Machine(regular(8, numa=4), {node: {"memory": 4 * GIB} for node in range(4)}, {})
ANY = Hint(None, False)


def machine(**held: int) -> dict[int, NUMANodeState]:
    """Build memory tables: n0=3 allocates a block of 3 GiB on node 0, and n01=5 one of 5 GiB on nodes 0 and 1."""
    state = fresh_machine_state(reserve(FOUR, {0: {"memory": GIB}}, {"memory": GIB}))
    for nodes, gib in held.items():
        state = charge(state, node_mask(int(digit) for digit in nodes[1:]), "memory", gib * GIB)
    return state


def allocated_numa_nodes(state: dict[int, NUMANodeState], gib: int, hint: Hint, reusable_gib: int = 0) -> list[int]:
    """Allocate a block, and return its NUMA nodes."""
    spare = {hint.affinity: {"memory": reusable_gib * GIB}} if hint.affinity and reusable_gib else {}
    [block], _ = allocate_memory(state, {"memory": gib * GIB}, hint, spare)
    return [node for node in range(4) if block.nodes >> node & 1]


@pytest.mark.parametrize(
    ("held", "gib", "hint", "nodes"),
    [
        pytest.param({}, 2, Hint(0b100, True), [2], id="on the hint's node"),
        pytest.param({}, 2, ANY, [0], id="no hint: the manager's best"),
        pytest.param({}, 4, ANY, [1], id="the first node that fits"),
        pytest.param({}, 2, Hint(None, True), [0], id="any node, preferred: the best is preferred"),
        pytest.param({"n0": 2, "n1": 2, "n2": 2, "n3": 2}, 2, Hint(None, True), [1], id="any node that still fits"),
        pytest.param({"n01": 2, "n23": 2}, 3, ANY, [0, 1], id="the manager's best, although not minimal"),
        pytest.param({}, 6, ANY, [0, 1], id="the fewest nodes"),
        pytest.param({}, 6, Hint(0b10, False), [0, 1], id="a hint without room is extended"),
        pytest.param({}, 6, Hint(0b10, True), [0, 1], id="preferred is extended to preferred"),
        pytest.param({}, 4, Hint(0b1, False), [0, 1], id="non-preferred is extended to non-preferred"),
        pytest.param({}, 9, Hint(0b1000, False), [0, 1, 3], id="extended by the lowest nodes that fit"),
        pytest.param({"n01": 2}, 1, Hint(0b11, False), [0, 1], id="an existing group is reused"),
    ],
)
def test_memory_is_allocated_on_numa_nodes_with_enough_free_memory(
    held: dict[str, int], gib: int, hint: Hint, nodes: list[int]
) -> None:
    assert allocated_numa_nodes(machine(**held), gib, hint) == nodes


@pytest.mark.parametrize(
    ("held", "gib", "hint", "why"),
    [
        pytest.param(
            {},
            16,
            ANY,
            "failed to get the default NUMA affinity, no NUMA nodes with enough memory is available",
            id="nowhere",
        ),
        pytest.param(
            {"n1": 1, "n2": 1, "n3": 1},
            4,
            Hint(0b1, False),
            "failed to find NUMA nodes to extend the current topology hint",
            id="nothing to extend to",
        ),
        pytest.param({"n0": 1}, 1, Hint(0b11, False), "preferred hint violates NUMA node allocation", id="mixed use"),
        pytest.param(
            {"n01": 1}, 1, Hint(0b110, False), "preferred hint violates NUMA node allocation", id="another group"
        ),
        pytest.param(
            {"n1": 1, "n2": 1, "n3": 1}, 4, Hint(None, True), "failed to get the default NUMA affinity", id="preferred"
        ),
    ],
)
def test_rejection_uses_kubelet_message(held: dict[str, int], gib: int, hint: Hint, why: str) -> None:
    with pytest.raises(AllocationError) as caught:
        allocated_numa_nodes(machine(**held), gib, hint)
    assert str(caught.value).startswith(f"Allocate failed due to [memorymanager] {why}")
    assert caught.value.hint


def test_non_preferred_placement_is_rejected_when_hint_is_preferred() -> None:
    with pytest.raises(AllocationError, match="failed to find the default preferred hint"):
        allocated_numa_nodes(machine(n01=2, n23=2), 3, Hint(None, True))


def test_allocation_fails_if_extended_numa_mask_is_not_preferred() -> None:
    with pytest.raises(AllocationError, match="failed to find the extended preferred hint"):
        allocated_numa_nodes(machine(), 4, Hint(0b1, True))


def test_rejection_shows_free_memory_per_numa_node() -> None:
    with pytest.raises(AllocationError) as caught:
        allocated_numa_nodes(machine(n1=1), 16, ANY)
    assert caught.value.hint == (
        f"{16 * GIB} bytes (16 GiB) of memory were requested; free: {3 * GIB} bytes (3 GiB) on NUMA node 0, "
        f"{3 * GIB} bytes (3 GiB) on NUMA node 1, {4 * GIB} bytes (4 GiB) on NUMA node 2, "
        f"{4 * GIB} bytes (4 GiB) on NUMA node 3"
    )


def test_rejection_names_unknown_hugepage_size() -> None:
    """Kubelet 1.36 crashes on such a request."""
    with pytest.raises(AllocationError) as caught:
        check_page_sizes(machine(), {"memory": 1, "hugepages-1Gi": GIB})
    assert "no NUMA node has hugepages-1Gi" in str(caught.value)
    assert "request a resource that this machine has (memory" in caught.value.hint
    check_page_sizes(machine(), {"hugepages-1Gi": 0})
