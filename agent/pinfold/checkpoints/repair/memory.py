"""Repairs the memory state by recomputing each NUMA node's allocated and free memory from the pods' allocations.

On each NUMA node, free memory must equal the total minus the reservation, hugepages and allocations.
Totals differ slightly after every boot. This is harmless as long as all allocations still fit.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace

from pinfold.checkpoints.repair.plan import Change, Holders, RepairRule, RepairStep
from pinfold.model.cpuset import format_list, node_mask
from pinfold.model.state import Blocks, MemoryState, PodProblem, nodes_of
from pinfold.policies.go_text import print_bytes
from pinfold.policies.memorymanager.static import MachineState, MemoryManager, fresh_machine_state
from pinfold.policies.memorymanager.tables import Count, charged_blocks, count


@dataclass(frozen=True, slots=True)
class MemoryRepair:
    """The memory part of a `RepairPlan`."""

    steps: tuple[RepairStep, ...]
    safe: MemoryState
    whole: MemoryState
    marks: Mapping[str, PodProblem] = frozendict()
    marks_after: Mapping[str, PodProblem] = frozendict()


def repair_memory(manager: MemoryManager | None, memory: MemoryState, change: Change, holders: Holders) -> MemoryRepair:
    """Plan the repair of the memory state.

    manager: the static memory manager; None if the memory policy is `None`.
    """
    if manager is None:
        return _plan_repair_for_none_policy(memory, change, holders)
    fresh = fresh_machine_state(manager)
    counted = count(fresh, memory)
    steps: list[RepairStep] = []
    if change.was is not None and change.was.memory_policy == "None":
        text = "memoryManagerPolicy is now Static; pods that are already running have no pinned memory"
        steps.append(RepairStep(RepairRule.POLICY_CHANGED, True, text))
    if memory.machine:
        steps += _plan_memory_accounting_repair(memory.machine, counted)
        steps += _report_numa_memory_changes(memory.machine, fresh, change)
    trimmed, gone_steps, gone_marks = _drop_removed_numa_nodes(memory, fresh, holders)
    whole, short_steps, short_marks = _shrink_allocations_to_fit(
        fresh, replace(trimmed, machine=counted.machine), change, holders
    )
    marks = {**short_marks, **gone_marks}
    return MemoryRepair(
        (*steps, *gone_steps, *short_steps),
        replace(memory, machine=counted.machine),
        whole,
        marks,
        {
            uid: PodProblem("MemoryShortened", f"{mark.message}: removed from its allocation")
            for uid, mark in marks.items()
        },
    )


def _plan_repair_for_none_policy(memory: MemoryState, change: Change, allocated_pods: Holders) -> MemoryRepair:
    held = tuple(uid for uid in allocated_pods.order if charged_blocks(memory, uid))
    if held:
        pods = ", ".join(map(allocated_pods.name, held))
        text = (
            "memoryManagerPolicy is now None, but these pods keep their pinned memory "
            f"until they terminate or a repair unpins them: {pods}"
        )
        done = f"memoryManagerPolicy is now None, and these pods no longer have pinned memory: {pods}"
        step = RepairStep(RepairRule.POLICY_CHANGED, False, text, held, applied_text=done)
        return MemoryRepair((step,), memory, MemoryState())
    if change.was is not None and change.was.memory_policy != "None":
        step = RepairStep(RepairRule.POLICY_CHANGED, True, "memoryManagerPolicy is now None; no pod has pinned memory")
        return MemoryRepair((step,), MemoryState(), MemoryState())
    return MemoryRepair((), MemoryState(), MemoryState())


def _plan_memory_accounting_repair(saved_state: MachineState, recomputed: Count) -> Iterator[RepairStep]:
    """Yield a repair step for each NUMA node whose recorded memory usage does not match the pods' allocations.

    This can happen after a lost write, for example.
    """
    for node, state in saved_state.items():
        new = recomputed.machine.get(node)
        if new is None:
            continue
        faults = [
            f"the state records {print_bytes(table.reserved)} of {resource} as allocated and {print_bytes(table.free)} as free "
            f"(allocatable: {print_bytes(table.allocatable)}), but the pods' allocations total {print_bytes(held)}"
            for resource, table in state.memory.items()
            if (held := recomputed.reserved.get((node, resource), 0)) != table.reserved
            or (table.reserved + table.free != table.allocatable and table.reserved <= table.allocatable)
        ]
        if state.assignments != new.assignments:
            faults.append(
                f"the recorded number of memory allocations is {state.assignments}, but should be {new.assignments}"
            )
        if state.cells != new.cells:
            faults.append(
                f"the recorded NUMA node group is {format_list(state.cells)}, but should be {format_list(new.cells)}"
            )
        if faults:
            yield RepairStep(
                RepairRule.MEMORY_RECOUNTED,
                True,
                f"the memory usage of NUMA node {node} was recomputed: {'; '.join(faults)}",
            )


def _report_numa_memory_changes(
    saved_state: MachineState, empty_state: MachineState, change: Change
) -> Iterator[RepairStep]:
    """Yield a repair step for each memory size or reservation that has changed since the state was written."""
    for node, state in empty_state.items():
        if node not in saved_state:
            yield RepairStep(RepairRule.NUMA_NODE_ADDED, True, f"NUMA node {node} is new: its memory can be allocated")
            continue
        tables = saved_state[node].memory
        for resource in sorted({*tables, *state.memory}):
            before, after = tables.get(resource), state.memory.get(resource)
            was, now = (before.total if before else 0), (after.total if after else 0)
            if was != now:
                drift = resource == "memory" and abs(was - now) <= change.tolerance_bytes
                rule = RepairRule.MEMORY_DRIFT if drift else RepairRule.MEMORY_CHANGED
                sign = "more" if now > was else "less"
                text = f"NUMA node {node} has {now} bytes of {resource}, {abs(now - was)} {sign} than before"
                yield RepairStep(rule, True, text)
            kept, keeps = (before.system_reserved if before else 0), (after.system_reserved if after else 0)
            if kept != keeps:
                text = f"NUMA node {node}: reserved {resource} changed from {print_bytes(kept)} to {print_bytes(keeps)}"
                yield RepairStep(RepairRule.MEMORY_CHANGED, True, text)


def _drop_removed_numa_nodes(
    memory: MemoryState, empty_state: MachineState, allocated_pods: Holders
) -> tuple[MemoryState, list[RepairStep], dict[str, PodProblem]]:
    """Remove the NUMA nodes that no longer exist from all memory blocks. A block is dropped if all its nodes are gone."""
    present = node_mask(empty_state)
    steps, marks = [], {}
    for uid in allocated_pods.order:
        gone = nodes_of(charged_blocks(memory, uid)) & ~present
        if gone:
            text = f"pod {allocated_pods.name(uid)} has memory on NUMA nodes {format_list(gone)}, which no longer exist"
            marks[uid] = PodProblem("NUMANodeGone", text)
            steps.append(RepairStep(RepairRule.NUMA_NODE_GONE, False, text, (uid,)))
    idle = sorted(node for node in memory.machine if node not in empty_state)
    if idle:
        text = f"NUMA nodes {format_list(node_mask(idle))} no longer exist: their memory is no longer allocatable"
        steps.insert(0, RepairStep(RepairRule.NUMA_NODE_GONE, True, text))
    if not marks:
        return memory, steps, marks

    def filter_to_existing_nodes(blocks: Blocks) -> Blocks:
        return tuple(replace(block, nodes=block.nodes & present) for block in blocks if block.nodes & present)

    return _transform_memory_blocks(memory, dict.fromkeys(marks, filter_to_existing_nodes)), steps, marks


def _shrink_allocations_to_fit(
    empty_state: MachineState, memory: MemoryState, change: Change, allocated_pods: Holders
) -> tuple[MemoryState, list[RepairStep], dict[str, PodProblem]]:
    """Shrink memory blocks on overcommitted NUMA nodes until they fit, newest pod first."""
    given: dict[tuple[str, int, str], int] = {}
    while True:
        counted = count(empty_state, memory)
        memory = replace(memory, machine=counted.machine)
        taken = _shrink_newest_pod_memory(memory, counted, change, allocated_pods)
        if taken is None:
            break
        memory, key, size = taken
        given[key] = given.get(key, 0) + size
    steps: list[RepairStep] = []
    marks: dict[str, PodProblem] = {}
    for (uid, node, resource), size in given.items():
        text = (
            f"pod {allocated_pods.name(uid)} is allocated {size} bytes of {resource} on NUMA node {node}, "
            "but that memory is missing"
        )
        marks.setdefault(uid, PodProblem("MemoryMissing", text))
        steps.append(RepairStep(RepairRule.MEMORY_SHORT, False, text, (uid,)))
    return memory, steps, marks


def _shrink_newest_pod_memory(
    memory: MemoryState, recomputed: Count, change: Change, allocated_pods: Holders
) -> tuple[MemoryState, tuple[str, int, str], int] | None:
    """Reduce the newest pod's memory on the first overcommitted NUMA node.

    Returns None if no NUMA node is overcommitted by more than the tolerance.
    """
    for (node, resource), missing in recomputed.shortages().items():
        if resource == "memory" and missing <= change.tolerance_bytes:
            continue
        for uid in reversed(allocated_pods.order):
            shorter, taken = _reduce_pod_memory_on_node(memory, uid, node, resource, missing)
            if taken:
                return shorter, (uid, node, resource), taken
    return None


def _reduce_pod_memory_on_node(
    memory: MemoryState, uid: str, node: int, resource: str, max_bytes: int
) -> tuple[MemoryState, int]:
    """Remove up to `max_bytes` bytes from a pod's blocks on one NUMA node. Return the new state and the bytes removed."""
    left = max_bytes

    def shrink_blocks(blocks: Blocks) -> Blocks:
        nonlocal left
        result = []
        for block in blocks:
            if block.type == resource and block.nodes >> node & 1:
                part = min(block.size, left)
                left -= part
                block = replace(block, size=block.size - part)
            result.append(block)
        return tuple(result)

    return _transform_memory_blocks(memory, {uid: shrink_blocks}), max_bytes - left


def _transform_memory_blocks(
    memory: MemoryState, transforms_by_pod: Mapping[str, Callable[[Blocks], Blocks]]
) -> MemoryState:
    """Return the memory state with each pod's memory blocks transformed by that pod's function.

    If a pod has pod-level blocks, only those are changed. Otherwise, its containers' blocks are changed.
    """
    entries, pod_entries = dict(memory.entries), dict(memory.pod_entries)
    for uid, change in transforms_by_pod.items():
        if uid in pod_entries:
            pod_entries[uid] = change(pod_entries[uid])
        elif uid in entries:
            entries[uid] = {name: change(blocks) for name, blocks in entries[uid].items()}
    return MemoryState(memory.machine, entries, pod_entries)
