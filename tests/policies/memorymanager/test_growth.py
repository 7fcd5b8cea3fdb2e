"""Tests of resizing memory: on the current NUMA nodes if possible, otherwise on more, and never breaking a group."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import bits
from pinfold.model.state import MemoryBlock, nodes_of
from pinfold.policies.memorymanager.growth import bytes_of, containing, growth_hints, replace_blocks, staying_hints
from pinfold.policies.memorymanager.placement import has_free
from pinfold.policies.memorymanager.static import MachineState
from pinfold.policies.rejection import AllocationError
from pinfold.policies.topologymanager.hints import CapacityHints, Hint
from pinfold.policies.topologymanager.providers import memory_family
from tests.policies.topologymanager.hint_machines import GIB, families, memory_machines, memory_node, requests

BLOCKS = (MemoryBlock("hugepages-2Mi", GIB, 0b10), MemoryBlock("memory", 4 * GIB, 0b101))
UNALIGNED = Hint(None, False)
FOUR = {node: memory_node(node, free) for node, free in enumerate((4, 8, 4, 8))}  # no other pod has memory
NEIGHBOUR = {**FOUR, 1: memory_node(1, 4, allocatable=8, assignments=1)}  # one pod has a part of node 1
GROUP = {  # one pod has a part of nodes 0 and 1 together
    **FOUR,
    0: memory_node(0, 4, assignments=1, group=(0, 1)),
    1: memory_node(1, 4, assignments=1, group=(0, 1)),
}


def test_numa_mask_and_byte_totals_are_computed_from_memory_blocks() -> None:
    assert nodes_of(BLOCKS) == 0b111
    assert nodes_of(()) == 0
    assert bytes_of({"app": (*BLOCKS, MemoryBlock("memory", GIB, 0b1))}, "app") == {
        "hugepages-2Mi": GIB,
        "memory": 5 * GIB,
    }
    assert bytes_of({"app": BLOCKS}, "other") == {}


@pytest.mark.parametrize(
    ("machine", "gib", "held", "floor", "affinity", "nodes"),
    [
        pytest.param(FOUR, 2, 0b11, 0b01, None, 0b01, id="a shrink returns to the initial nodes"),
        pytest.param(FOUR, 6, 0b11, 0b01, None, 0b11, id="a shrink stays if the initial nodes are full"),
        pytest.param(FOUR, 2, 0b11, 0, None, 0b11, id="a shrink stays if the initial nodes are unknown"),
        pytest.param(NEIGHBOUR, 2, 0b1100, 0b11, None, 0b1100, id="a shrink stays if the initial nodes are in use"),
        pytest.param(GROUP, 2, 0b1100, 0b1, None, 0b1100, id="a shrink stays if the initial node is grouped"),
        pytest.param(FOUR, 4, 0b01, 0b01, Hint(0b11, False), 0b01, id="growth stays on the current nodes if it fits"),
        pytest.param(FOUR, 6, 0b01, 0b01, Hint(0b1001, False), 0b1001, id="then the hint's nodes are added"),
        pytest.param(FOUR, 6, 0b01, 0b01, Hint(0b1000, False), 0b1001, id="current nodes are never dropped"),
        pytest.param(FOUR, 6, 0b01, 0b01, UNALIGNED, 0b11, id="without a hint the fewest nodes are added"),
        pytest.param(FOUR, 10, 0b100, 0b100, UNALIGNED, 0b110, id="added nodes need not be the lowest"),
        pytest.param(NEIGHBOUR, 6, 0b01, 0b01, UNALIGNED, 0b101, id="a node with single-node blocks is skipped"),
        pytest.param(FOUR, 20, 0b01, 0b01, Hint(0b11, False), 0b1011, id="a hint that is too small is extended"),
        pytest.param(NEIGHBOUR, 6, 0b1, 0b1, Hint(0b11, False), None, id="a hint that breaks a group is ignored"),
        pytest.param(FOUR, 6, 0b110001, 0b1, UNALIGNED, 0b11, id="removed nodes are dropped"),
        pytest.param(FOUR, 2, 0b10000, 0b10000, None, 0b1, id="all current nodes were removed"),
        pytest.param(FOUR, 25, 0b01, 0b01, UNALIGNED, None, id="more than the machine has"),
    ],
)  # fmt: skip
def test_resized_memory_is_placed_on_expected_numa_nodes(
    machine: MachineState, gib: int, held: int, floor: int, affinity: Hint | None, nodes: int | None
) -> None:
    request = {"memory": gib * GIB}
    if nodes is None:
        with pytest.raises(AllocationError, match="failed to find NUMA nodes to extend"):
            replace_blocks(machine, request, held, floor, affinity)
        return
    blocks, _ = replace_blocks(machine, request, held, floor, affinity)
    assert blocks == (MemoryBlock("memory", gib * GIB, nodes),)


def test_resize_fails_if_memory_needs_non_preferred_numa_nodes() -> None:
    """The request would fit on the large NUMA node alone, but pod-scope alignment has put the container on another."""
    machine = {0: memory_node(0, 4), 1: memory_node(1, 8), 2: memory_node(2, 32)}
    request = {"memory": 6 * GIB}
    with pytest.raises(AllocationError, match="failed to find the extended preferred hint"):
        replace_blocks(machine, request, 0b1, 0b1, Hint(0b1, True))
    assert replace_blocks(machine, request, 0b1, 0b1, Hint(0b1, False))[0][0].nodes == 0b11


@given(memory_machines(5), requests(), st.integers(1, 31), st.integers(0, 31), st.sampled_from([None, False, True]))
def test_resized_memory_fits_and_respects_numa_groups(
    machine: MachineState, request: dict[str, int], held: int, other: int, preferred: bool | None
) -> None:
    """`preferred` applies to the hint on the nodes `other`. None means a shrink, with `other` as the initial nodes."""
    here = (1 << len(machine)) - 1
    affinity = None if preferred is None else Hint(other & here, preferred)
    try:
        blocks, after = replace_blocks(machine, request, held, other, affinity)
    except AllocationError:
        held &= here
        assert not held or not has_free(machine, request, held) or belongs_to_other_group(machine, held)
        return
    nodes = nodes_of(blocks)
    assert {block.type: block.size for block in blocks} == request
    assert has_free(machine, request, nodes)
    assert not belongs_to_other_group(machine, nodes)
    assert affinity is None or not held & here & ~nodes
    for node, state in after.items():
        taken = {kind: machine[node].memory[kind].free - table.free for kind, table in state.memory.items()}
        assert all(size >= 0 for size in taken.values())
        assert nodes >> node & 1 or not any(taken.values())


def belongs_to_other_group(machine: MachineState, nodes: int) -> bool:
    """Return whether one of these nodes serves other pods in a different group."""
    return any(machine[node].assignments and machine[node].cells != nodes for node in bits(nodes))


# --- hints --------------------------------------------------------------------------------------------------------------


@given(families(4), st.integers(0, 15))
def test_hints_are_filtered_to_those_containing_current_nodes(family: CapacityHints, held: int) -> None:
    narrowed = containing(family, held)
    expected = [mask for mask in range(1, 16) if family.admits(mask) and not held & ~mask]
    if isinstance(narrowed, tuple):
        assert not expected
    else:
        assert [mask for mask in range(1, 16) if narrowed.admits(mask)] == expected
        assert [narrowed.prefers(mask) for mask in expected] == [family.prefers(mask) for mask in expected]


def test_hints_for_memory_increase_include_current_numa_nodes() -> None:
    request = {"memory": 6 * GIB, "hugepages-2Mi": 0}
    hints = growth_hints(NEIGHBOUR, request, 0b100)
    assert hints is not None
    family = memory_family(NEIGHBOUR, request, {})
    assert family is not None
    assert hints == dict.fromkeys(request, containing(family, 0b100))
    assert growth_hints(NEIGHBOUR, {"memory": 30 * GIB}, 0b100) == {"memory": ()}
    assert growth_hints(NEIGHBOUR, {"memory": 6 * GIB}, 0b10) == {
        "memory": ()
    }  # other pods have single-node blocks there


@pytest.mark.parametrize(
    ("gib", "held", "hints"),
    [
        pytest.param(6, 0b10, {"memory": (Hint(0b10, True),)}, id="one node, and one is enough"),
        pytest.param(6, 0b101, {"memory": (Hint(0b101, False),)}, id="two nodes, but one is enough"),
        pytest.param(12, 0b101, {"memory": (Hint(0b101, True),)}, id="two nodes, and both are needed"),
        pytest.param(30, 0b1, {"memory": (Hint(0b1, True),)}, id="no longer fits: current nodes are preferred"),
        pytest.param(6, 0, None, id="no current allocation"),
    ],
)
def test_unchanged_memory_request_gets_hint_for_current_numa_nodes(gib: int, held: int, hints: object) -> None:
    assert staying_hints(FOUR, {"memory": gib * GIB}, held) == hints
