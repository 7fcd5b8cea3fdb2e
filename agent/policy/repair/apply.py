"""What must change in a state before it fits the machine and the configuration, and the state after that.

`plan_repair` compares and changes nothing. A step is safe where it disturbs no running pod: those are made at once. The
others wait for an operator (`pinfold checkpoint repair --apply`); meanwhile every pod keeps what it holds and is marked
degraded. Where something was exchanged, the first-admission sets follow it. The rules, one by one: docs/concepts/state.md.
Containers that the state does not know: agent.policy.repair.adoption.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from agent.model.cpuset import CPUSet
from agent.model.state import Blocks, FirstGrant, Grants, MemoryBlock, PodProblem, PodRecord, State
from agent.policy.managers import Managers
from agent.policy.repair.cpus import repair_cpus
from agent.policy.repair.memory import repair_memory
from agent.policy.repair.plan import Change, Holders, RepairPlan, RepairRule, RepairStep


def plan_repair(managers: Managers, grants: Grants, records: Mapping[str, PodRecord], change: Change) -> RepairPlan:
    """Compare grants with the machine and the configuration in `managers`. records: the pods of the state, in its order.

    Grants that fit give no steps, and `safe` and `whole` equal to them.
    """
    holders = Holders.of(grants, records)
    cpus = repair_cpus(managers.cpu, grants.cpu, change, holders, managers.min_shared_cpus, managers.machine.isolated)
    memory = repair_memory(managers.memory, grants.memory, change, holders)
    unknown = tuple(
        RepairStep(
            RepairRule.UNKNOWN_POD,
            True,
            f"pod {holders.name(uid)} has no record; its grant stays until it is gone",
            (uid,),
        )
        for uid in holders.unknown
    )
    return RepairPlan(
        (*unknown, *cpus.steps, *memory.steps),
        Grants(cpus.safe, memory.safe),
        Grants(cpus.whole, memory.whole),
        {**memory.marks, **cpus.marks},
        {**memory.marks_after, **cpus.marks_after},
    )


# reasons of marks that say what waits: they go when nothing waits any more. CPUsMissing and MemoryShortened stay with the pod.
_WAITING_MARKS = frozenset({"CPUsOffline", "CPUsShared", "CPUsReserved", "NUMANodeGone", "MemoryMissing"})


def with_safe_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """The state with the safe steps made; pods that wait for the others are marked. The same object where none differs."""
    pods = _marked(state.pods, plan.marks)
    after = replace(state, grants=plan.safe, pods=pods, policy=plan.policy_until_applied(change))
    return state if after == state else replace(after, generation=state.generation + 1)


def with_all_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """The state once all steps are made. What a pod's grant exchanged is exchanged in its first-admission set too."""
    pods = dict(_marked(state.pods, plan.marks_after))
    for uid in {uid for step in plan.waiting for uid in step.pods if uid in pods}:
        pods[uid] = replace(pods[uid], first=_first_after(pods[uid].first, uid, plan.safe, plan.whole))
    after = replace(state, grants=plan.whole, pods=pods, policy=change.now)
    return state if after == state else replace(after, generation=state.generation + 1)


def _marked(records: Mapping[str, PodRecord], marks: Mapping[str, PodProblem]) -> Mapping[str, PodRecord]:
    """Records with these marks in place of the ones that said what waits; other records stay the objects they are."""
    changed = dict(records)
    for uid, record in records.items():
        old = record.degraded
        mark = marks.get(uid, old if old is not None and old.reason not in _WAITING_MARKS else None)
        if mark != old:
            changed[uid] = replace(record, degraded=mark)
    return changed


def _first_after(first: FirstGrant, uid: str, before: Grants, after: Grants) -> FirstGrant:
    old, new = FirstGrant.of(before, uid), FirstGrant.of(after, uid)
    return FirstGrant(
        cpus={
            name: swapped
            for name, cpus in first.cpus.items()
            if (swapped := _swapped(cpus, old.cpus.get(name, CPUSet()), new.cpus.get(name, CPUSet())))
        },
        memory={
            name: shortened
            for name, blocks in first.memory.items()
            if (shortened := _shortened(blocks, new.memory.get(name, ())))
        },
        pod_cpus=_swapped(first.pod_cpus, old.pod_cpus or CPUSet(), new.pod_cpus or CPUSet())
        if first.pod_cpus is not None
        else None,
        pod_memory=_shortened(first.pod_memory, new.pod_memory or ()) if first.pod_memory is not None else None,
    )


def _swapped(first: CPUSet, before: CPUSet, after: CPUSet) -> CPUSet:
    """A first set of CPUs after some of the grant were exchanged: as many of the new ones as it lost, and none beyond."""
    lost, gained = first - after, after - before
    return (first & after) | CPUSet.of(cpu for cpu, _ in zip(gained, lost, strict=False))


def _shortened(first: Blocks, after: Blocks) -> Blocks:
    """First blocks cut down to what the grant still has of them."""
    left = {(block.type, number): block for number, block in enumerate(after)}
    result = []
    for block in first:
        match = next((key for key, held in left.items() if key[0] == block.type and held.nodes & block.nodes), None)
        if match is not None:
            held = left.pop(match)
            result.append(MemoryBlock(block.type, min(block.size, held.size), held.nodes & block.nodes))
    return tuple(result)
