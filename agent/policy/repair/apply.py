"""Plans and applies the changes that make a state match the machine and the configuration.

`plan_repair` changes nothing. A step is safe if it affects no running pod; safe steps are applied immediately. The
others wait for an administrator (`pinfold checkpoint repair --apply`); until then, the affected pods keep their
allocations and are marked degraded. When CPUs or memory are replaced, the recorded initial allocation is updated too.
`agent.policy.repair.replacement` needs no administrator after a reboot.
docs/concepts/state.md describes each rule. `agent.policy.reconcile.adoption` handles containers that are not in the state.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.state import Blocks, FirstGrant, Grants, MemoryBlock, PodProblem, PodRecord, State
from agent.policy.managers import Managers
from agent.policy.repair.cpus import repair_cpus
from agent.policy.repair.memory import repair_memory
from agent.policy.repair.plan import HARDWARE_GONE, Change, Holders, RepairPlan, RepairRule, RepairStep
from agent.policy.repair.replacement import fewest_to_release, without_pods


def plan_repair(managers: Managers, grants: Grants, records: Mapping[str, PodRecord], change: Change) -> RepairPlan:
    """Compare the saved allocations with the machine and the configuration in `managers`, and return the repair plan.

    If everything matches, the plan has no steps and leaves the allocations unchanged.

    records: the pods of the state, in admission order.
    """
    holders = Holders.of(grants, records)
    cpus = repair_cpus(
        managers.cpu,
        grants.cpu,
        change,
        holders,
        managers.min_shared_cpus,
        managers.machine.isolated,
        managers.config.confined_cpus,
        managers,
    )
    memory = repair_memory(managers.memory, grants.memory, change, holders)
    unknown = tuple(
        RepairStep(
            RepairRule.UNKNOWN_POD,
            True,
            f"pod {holders.name(uid)} has no record in the state file; the pod keeps its allocation until it terminates",
            (uid,),
        )
        for uid in holders.unknown
    )
    marks = {**memory.marks, **cpus.marks}
    gone = {
        uid: PodProblem(HARDWARE_GONE, mark.message)
        for uid, mark in marks.items()
        if uid in records
        and (old := records[uid].degraded) is not None
        and old.reason == HARDWARE_GONE
        and any(step.rule in _LOST_RULES and step.pods == (uid,) for step in (*cpus.steps, *memory.steps))
    }
    steps = (
        replace(step, text=f"{step.text.partition(';')[0]}; the agent replaces its allocation as soon as there is room")
        if step.rule in _LOST_RULES and gone.keys() & step.pods
        else step
        for step in (*cpus.steps, *memory.steps)
    )
    return RepairPlan(
        (*unknown, *steps),
        Grants(cpus.safe, memory.safe),
        Grants(cpus.whole, memory.whole),
        {**marks, **gone},
        {**memory.marks_after, **cpus.marks_after},
    )


def release_abandoned_pins(
    managers: Managers, state: State, change: Change, abandoned: Sequence[str]
) -> tuple[State, tuple[RepairStep, ...]]:
    """Remove the pins without a unit whose CPUs a repair needs for other pods. Return the new state, and a step for each.

    abandoned: the UIDs of the pods whose unit is deleted or masked, and has no processes.
    """
    others = [uid for uid in state.pods if uid not in abandoned]

    def count_missing_cpus(released: Sequence[str]) -> int:
        rest = without_pods(managers, state, released)
        repaired = plan_repair(managers, rest.grants, rest.pods, change).whole.cpu
        return sum(len(state.grants.cpu.held_by(uid)) - len(repaired.held_by(uid)) for uid in others)

    released = fewest_to_release([uid for uid in abandoned if uid in state.pods], count_missing_cpus)
    text = "pod {} has no unit, and gives up its allocation to other pods"
    steps = (
        RepairStep(RepairRule.UNIT_GONE, False, text.format(state.pods[uid].pod.namespaced_name), (uid,))
        for uid in released
    )
    return without_pods(managers, state, released) if released else state, tuple(steps)


# Degraded reasons that are cleared once no repair step is pending. CPUsMissing and MemoryShortened stay with the pod.
_WAITING_MARKS = frozenset(
    {"CPUsOffline", "CPUsShared", "CPUsReserved", "NUMANodeGone", "MemoryMissing", HARDWARE_GONE}
)
_LOST_RULES = (RepairRule.CPUS_LOST, RepairRule.NUMA_NODE_GONE)


def with_safe_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """Apply the repair steps that need no confirmation, and mark the pods affected by the other steps as degraded.

    Returns the same state object if nothing changes.
    """
    pods = _update_degraded_reasons(state.pods, plan.marks)
    after = replace(state, grants=plan.safe, pods=pods, policy=plan.policy_until_applied(change))
    return state if after == state else replace(after, generation=state.generation + 1)


def with_all_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """Apply all repair steps. If a pod's CPUs or memory change, its recorded initial allocation is updated to match."""
    pods = dict(_update_degraded_reasons(state.pods, plan.marks_after))
    for uid in {uid for step in plan.waiting for uid in step.pods if uid in pods}:
        pods[uid] = replace(pods[uid], first=_repair_initial_allocation(pods[uid].first, uid, plan.safe, plan.whole))
    after = replace(state, grants=plan.whole, pods=pods, policy=change.now)
    return state if after == state else replace(after, generation=state.generation + 1)


def _update_degraded_reasons(
    records: Mapping[str, PodRecord], reasons_by_uid: Mapping[str, PodProblem]
) -> Mapping[str, PodRecord]:
    """Return the pod records, with each pod in `reasons_by_uid` marked as degraded for the given reason.

    For other pods, a reason that applies only while a repair is pending is cleared. Unchanged records are reused.
    """
    changed = dict(records)
    for uid, record in records.items():
        old = record.degraded
        mark = reasons_by_uid.get(uid, old if old is not None and old.reason not in _WAITING_MARKS else None)
        if mark != old:
            changed[uid] = replace(record, degraded=mark)
    return changed


def _repair_initial_allocation(
    initial_allocation: FirstGrant, uid: str, grants_before: Grants, grants_after: Grants
) -> FirstGrant:
    old, new = FirstGrant.of(grants_before, uid), FirstGrant.of(grants_after, uid)
    return FirstGrant(
        cpus={  # an empty cpuset stays, so that the container gets its CFS quota back (`is_unpinned`)
            name: _replace_lost_initial_cpus(cpus, old.cpus.get(name, CPUSet()), new.cpus.get(name, CPUSet()))
            for name, cpus in initial_allocation.cpus.items()
        },
        memory={
            name: shortened
            for name, blocks in initial_allocation.memory.items()
            if (shortened := _clamp_initial_memory_blocks(blocks, new.memory.get(name, ())))
        },
        pod_cpus=_replace_lost_initial_cpus(
            initial_allocation.pod_cpus, old.pod_cpus or CPUSet(), new.pod_cpus or CPUSet()
        )
        if initial_allocation.pod_cpus is not None
        else None,
        pod_memory=_clamp_initial_memory_blocks(initial_allocation.pod_memory, new.pod_memory or ())
        if initial_allocation.pod_memory is not None
        else None,
    )


def _replace_lost_initial_cpus(initial_cpus: CPUSet, cpus_before_repair: CPUSet, cpus_after_repair: CPUSet) -> CPUSet:
    """Update a pod's initial cpuset after a repair: substitute each replaced CPU, and drop CPUs that have no replacement."""
    lost, gained = initial_cpus - cpus_after_repair, cpus_after_repair - cpus_before_repair
    return (initial_cpus & cpus_after_repair) | CPUSet.of(cpu for cpu, _ in zip(gained, lost, strict=False))


def _clamp_initial_memory_blocks(initial_blocks: Blocks, repaired_blocks: Blocks) -> Blocks:
    """Clamp the initial memory blocks to the sizes and NUMA nodes of the repaired allocation."""
    left = {(block.type, number): block for number, block in enumerate(repaired_blocks)}
    result = []
    for block in initial_blocks:
        match = next((key for key, held in left.items() if key[0] == block.type and held.nodes & block.nodes), None)
        if match is not None:
            held = left.pop(match)
            result.append(MemoryBlock(block.type, min(block.size, held.size), held.nodes & block.nodes))
    return tuple(result)
