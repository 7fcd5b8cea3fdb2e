"""Tests of the memory repair rules in docs/guides/state.md: drift, added and removed nodes, and inconsistent tables."""

from collections.abc import Mapping
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.repair.apply import plan_repair
from pinfold.checkpoints.repair.plan import Change, RepairPlan, RepairRule
from pinfold.model.state import Blocks, MemoryBlock, MemoryState, MemoryTable, NUMANodeState, PodRecord, PolicyInForce
from pinfold.policies.grants import refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.placement import allocate_memory
from pinfold.policies.memorymanager.static import fresh_machine_state
from pinfold.policies.memorymanager.tables import charged_blocks, count
from pinfold.policies.topologymanager.hints import Hint
from tests.policies.nodes import GIB, grants, machine, managers, pod, policy

MIB = 1 << 20
HUGE = "hugepages-2Mi"
CPUS = {0: "0-3", 1: "4-7"}


def node(
    memory: Mapping[int, Mapping[str, int]] | None = None, *, reserved: int = GIB, memory_policy: str = "Static"
) -> Managers:
    return managers(
        machine({n: text for n, text in CPUS.items() if memory is None or n in memory}, memory),
        cpu_policy="none",
        memory_policy=memory_policy,
        reserved_memory={0: {"memory": reserved}},
    )


def memory_state_with_blocks(
    on: Managers, pods: Mapping[str, Mapping[str, Blocks]], pod_entries: Mapping[str, Blocks] | None = None
) -> MemoryState:
    """Return a consistent state in which these pods have these blocks."""
    assert on.memory is not None
    memory = MemoryState({}, pods, pod_entries or {})
    return MemoryState(count(fresh_machine_state(on.memory), memory).machine, pods, pod_entries or {})


def blocks(size: int, nodes: int, kind: str = "memory") -> Blocks:
    return (MemoryBlock(kind, size, nodes),)


def plan(now: Managers, memory: MemoryState, was: Managers | PolicyInForce | None = None) -> RepairPlan:
    before = policy(was) if isinstance(was, Managers) else was
    uids = {**memory.entries, **memory.pod_entries}
    unsized = {uid: PodRecord(replace(pod(uid), containers=())) for uid in uids}  # no allocation is too small for these
    return plan_repair(now, grants(memory=memory), unsized, Change(before, policy(now)))


def step_summaries(found: RepairPlan) -> list[tuple[RepairRule, bool]]:
    return [(step.rule, step.safe) for step in found.steps]


def table(memory: MemoryState, n: int, kind: str = "memory") -> MemoryTable:
    return memory.machine[n].memory[kind]


def test_matching_memory_state_needs_no_repair() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(2 * GIB, 1)}, "b": {"app": blocks(9 * GIB, 3)}})
    found = plan(node(), memory, node())
    assert not found.steps
    assert found.safe.memory == found.whole.memory == memory


def test_small_memory_drift_after_boot_is_accepted() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(2 * GIB, 1)}})
    now = node({0: {"memory": 8 * GIB - 42 * MIB}, 1: {"memory": 8 * GIB + 42 * MIB}})
    found = plan(now, memory, node())
    assert step_summaries(found) == [(RepairRule.MEMORY_DRIFT, True), (RepairRule.MEMORY_DRIFT, True)]
    assert f"NUMA node 0 has {8 * GIB - 42 * MIB} bytes of memory, {42 * MIB} less than before" == found.steps[0].text
    zero = table(found.safe.memory, 0)
    assert (zero.total, zero.reserved) == (8 * GIB - 42 * MIB, 2 * GIB)
    assert zero.free == zero.allocatable - zero.reserved
    assert found.whole.memory == found.safe.memory


def test_small_shortage_within_tolerance_is_accepted() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(7 * GIB, 1)}})
    now = node({0: {"memory": 8 * GIB - 42 * MIB}, 1: {"memory": 8 * GIB}})
    found = plan(now, memory, node())
    assert step_summaries(found) == [(RepairRule.MEMORY_DRIFT, True)]
    assert not found.marks
    assert table(found.safe.memory, 0).free == 0
    assert found.safe.memory.entries == memory.entries


def test_pod_is_degraded_when_numa_node_loses_memory() -> None:
    was = node({0: {"memory": 64 * GIB}, 1: {"memory": 64 * GIB}})
    memory = memory_state_with_blocks(was, {"a": {"app": blocks(10 * GIB, 1)}})
    now = node({0: {"memory": 8 * GIB}, 1: {"memory": 64 * GIB}})
    found = plan(now, memory, was)
    assert step_summaries(found) == [(RepairRule.MEMORY_CHANGED, True), (RepairRule.MEMORY_SHORT, False)]
    step = found.waiting[0]
    assert step.pods == ("a",)
    assert f"test/pod-a is allocated {3 * GIB} bytes of memory on NUMA node 0" in step.text
    assert found.marks["a"].reason == "MemoryMissing"
    assert found.safe.memory.entries == memory.entries
    assert table(found.safe.memory, 0).free == 0
    assert found.whole.memory.entries == {"a": {"app": blocks(7 * GIB, 1)}}
    assert not plan(now, found.whole.memory, now).waiting


def test_newest_pods_lose_memory_first() -> None:
    memory = memory_state_with_blocks(
        node(), {"a": {"app": blocks(3 * GIB, 1)}, "b": {"app": blocks(GIB, 1)}, "c": {"app": blocks(3 * GIB, 1)}}
    )
    found = plan(node({0: {"memory": 4 * GIB}, 1: {"memory": 8 * GIB}}), memory, node())
    assert [step.pods for step in found.waiting] == [("c",), ("b",)]
    sizes = {uid: sum(block.size for block in charged_blocks(found.whole.memory, uid)) for uid in "abc"}
    assert sizes == {"a": 3 * GIB, "b": 0, "c": 0}


@pytest.mark.parametrize(("reserved", "waits"), [(2 * GIB, False), (7 * GIB, True), (GIB // 2, False)])
def test_reservation_change_needs_no_confirmation_if_all_pods_fit(reserved: int, waits: bool) -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(2 * GIB, 1)}})
    found = plan(node(reserved=reserved), memory, node())
    assert step_summaries(found)[0] == (RepairRule.MEMORY_CHANGED, True)
    assert bool(found.waiting) == waits
    assert table(found.safe.memory, 0).system_reserved == reserved


def test_added_hugepages_reduce_allocatable_memory_of_their_node() -> None:
    was = node({n: {"memory": 8 * GIB, HUGE: GIB} for n in (0, 1)})
    memory = memory_state_with_blocks(was, {"a": {"app": blocks(GIB // 2, 1, HUGE)}})
    grown = plan(node({0: {"memory": 8 * GIB, HUGE: 2 * GIB}, 1: {"memory": 8 * GIB, HUGE: GIB}}), memory, was)
    assert step_summaries(grown) == [(RepairRule.MEMORY_CHANGED, True)]
    assert table(grown.safe.memory, 0).allocatable == 5 * GIB
    assert table(grown.safe.memory, 0, HUGE).free == 2 * GIB - GIB // 2
    gone = plan(node({n: {"memory": 8 * GIB} for n in (0, 1)}), memory, was)
    assert [step.rule for step in gone.waiting] == [RepairRule.MEMORY_SHORT]
    assert "of hugepages-2Mi on NUMA node 0" in gone.waiting[0].text
    assert charged_blocks(gone.whole.memory, "a") == blocks(0, 1, HUGE)


def test_new_numa_node_becomes_allocatable() -> None:
    memory = memory_state_with_blocks(node({0: {"memory": 8 * GIB}}), {"a": {"app": blocks(GIB, 1)}})
    found = plan(node(), memory, node({0: {"memory": 8 * GIB}}))
    assert step_summaries(found) == [(RepairRule.NUMA_NODE_ADDED, True)]
    assert table(found.safe.memory, 1).free == 8 * GIB


def test_unused_numa_node_is_dropped_from_state_after_removal() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(GIB, 1)}})
    found = plan(node({0: {"memory": 8 * GIB}}), memory, node())
    assert step_summaries(found) == [(RepairRule.NUMA_NODE_GONE, True)]
    assert set(found.safe.memory.machine) == {0}


def test_pods_on_removed_numa_node_are_degraded() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(GIB, 2)}, "b": {"app": blocks(9 * GIB, 3)}})
    now = node({0: {"memory": 8 * GIB}})
    found = plan(now, memory, node())
    assert {step.pods for step in found.waiting} >= {("a",), ("b",)}
    assert {mark.reason for mark in found.marks.values()} == {"NUMANodeGone"}
    assert found.safe.memory.entries == memory.entries
    assert charged_blocks(found.whole.memory, "a") == ()
    assert charged_blocks(found.whole.memory, "b") == blocks(7 * GIB, 1)
    assert found.whole.memory.machine[0].cells == 1


def test_inconsistent_tables_are_recomputed() -> None:
    right = memory_state_with_blocks(node(), {"a": {"app": blocks(GIB, 1)}})
    zero = right.machine[0]
    for wrong in (
        NUMANodeState(5, zero.cells, zero.memory),
        NUMANodeState(1, 0b11, zero.memory),
        NUMANodeState(1, 1, {"memory": MemoryTable(8 * GIB, GIB, 7 * GIB, 2 * GIB, 5 * GIB)}),
        NUMANodeState(1, 1, {"memory": MemoryTable(8 * GIB, GIB, 7 * GIB, GIB, 7 * GIB)}),
    ):
        found = plan(node(), MemoryState({**right.machine, 0: wrong}, right.entries), node())
        assert step_summaries(found) == [(RepairRule.MEMORY_RECOUNTED, True)]
        assert found.safe.memory == right


def test_memory_split_across_numa_nodes_survives_restart() -> None:
    # allocate 24 GiB over both nodes, then 2, release the first, allocate 1: the split depends on this order
    on = node({n: {"memory": 22 * GIB} for n in (0, 1)}, reserved=MIB)
    assert on.memory is not None
    memory = MemoryState(
        {
            0: NUMANodeState(2, 3, {"memory": MemoryTable(22 * GIB, MIB, 22 * GIB - MIB, 20 * GIB, 2 * GIB - MIB)}),
            1: NUMANodeState(2, 3, {"memory": MemoryTable(22 * GIB, 0, 22 * GIB, 5 * GIB, 17 * GIB)}),
        },
        {"a": {"app": blocks(24 * GIB, 3)}, "b": {"app": blocks(GIB, 3)}},
    )
    found = plan(on, memory, on)
    assert not found.steps
    assert found.safe.memory == memory


def test_disabling_memory_policy_needs_confirmation_while_pods_have_pinned_memory() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(GIB, 1)}})
    found = plan(node(memory_policy="None"), memory, node())
    assert step_summaries(found) == [(RepairRule.POLICY_CHANGED, False)]
    assert (found.safe.memory, found.whole.memory) == (memory, MemoryState())


def test_enabling_static_policy_starts_with_all_memory_free() -> None:
    found = plan(node(), MemoryState(), node(memory_policy="None"))
    assert step_summaries(found) == [(RepairRule.POLICY_CHANGED, True)]
    assert table(found.safe.memory, 1).free == 8 * GIB


def test_release_does_not_free_memory_that_no_longer_exists() -> None:
    memory = memory_state_with_blocks(node(), {"a": {"app": blocks(4 * GIB, 1)}, "b": {"app": blocks(3 * GIB, 1)}})
    now = node({0: {"memory": 4 * GIB}, 1: {"memory": 8 * GIB}})
    safe = plan(now, memory, node()).safe
    after = remove(now, safe, "b").memory.machine[0].memory["memory"]
    assert (after.reserved, after.free) == (4 * GIB, 0)
    after = remove(now, safe, "a").memory.machine[0].memory["memory"]
    assert (after.reserved, after.free) == (3 * GIB, 0)


sizes = st.integers(0, 4096).map(lambda mib: mib * MIB)


@given(
    pods=st.dictionaries(st.sampled_from("abcd"), st.tuples(sizes, st.sampled_from([1, 2, 3])), max_size=4),
    totals=st.tuples(sizes, sizes),
)
def test_repaired_memory_tables_are_consistent_after_any_machine_change(
    pods: dict[str, tuple[int, int]], totals: tuple[int, int]
) -> None:
    memory = memory_state_with_blocks(
        node(), {uid: {"app": blocks(size, nodes)} for uid, (size, nodes) in pods.items()}
    )
    now = node({0: {"memory": totals[0] + GIB}, 1: {"memory": totals[1]}})
    found = plan(now, memory, node())
    assert found.safe.memory.entries == memory.entries
    for n, state in found.whole.memory.machine.items():
        for held in state.memory.values():
            assert held.reserved - held.allocatable <= 64 * MIB, n
            assert held.free == max(held.allocatable - held.reserved, 0)
    again = plan(now, found.safe.memory, now)
    assert [step for step in again.steps if step.safe] == []
    assert again.safe == found.safe
    assert refit(now, found.safe) == found.safe
    assert not plan(now, found.whole.memory, now).steps


def test_kubelet_allocations_need_no_repair() -> None:
    on = node()
    assert on.memory is not None
    machine_state = fresh_machine_state(on.memory)
    entries: dict[str, Mapping[str, Blocks]] = {}
    for uid, (size, mask) in {"a": (9 * GIB, 3), "b": (2 * GIB, 3), "c": (GIB, 3)}.items():
        held, machine_state = allocate_memory(machine_state, {"memory": size}, Hint(mask, True), {})
        entries[uid] = {"app": held}
    gone = remove(on, grants(memory=MemoryState(machine_state, entries)), "a")
    assert not plan(on, gone.memory, on).steps
