"""Plans and applies the changes that make a state match the machine and the configuration.

`plan_repair` changes nothing. A step is safe if it affects no running pod; safe steps are applied immediately. The
others wait for an administrator (`pinfold checkpoint repair --apply`); until then, the affected pods keep their
allocations and are marked degraded. When CPUs or memory are replaced, the recorded initial allocation is updated too.
`pinfold.checkpoints.repair.replacement` needs no administrator after a reboot.
`RepairRule` describes each rule. `pinfold.reconcile.adoption` handles containers that are not in the state.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from pinfold.checkpoints.repair.cpus import check_cpus, find_invalid_cpus
from pinfold.checkpoints.repair.memory import repair_memory
from pinfold.checkpoints.repair.plan import Change, Holders, RepairPlan, RepairRule, RepairStep
from pinfold.checkpoints.repair.replacement import (
    DeviceChoices,
    Losses,
    fewest_to_release,
    is_resize_waiting,
    repair_allocations,
    without_pods,
)
from pinfold.model.cpuset import CPUSet, format_list
from pinfold.model.derived import without_keys
from pinfold.model.pod import MEMORY
from pinfold.model.state import (
    EMPTY_STATE,
    Blocks,
    FirstGrant,
    Grants,
    MemoryBlock,
    Obligation,
    PodProblem,
    PodRecord,
    PolicyInForce,
    State,
    nodes_of,
)
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.differences import Difference, Reason, find_differences, find_obligations
from pinfold.policies.managers import Managers
from pinfold.policies.marks import with_mark
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.start_cpus import describe_displacement, list_displaced

_LOSS_REASONS = frozendict(
    {
        RepairRule.CPUS_LOST: Reason.CPUS_OFFLINE,
        RepairRule.TWO_OWNERS: Reason.CPUS_SHARED,
        RepairRule.RESERVED_HELD: Reason.CPUS_RESERVED,
        RepairRule.NUMA_NODE_GONE: Reason.NUMA_NODE_GONE,
        RepairRule.MEMORY_SHORT: Reason.MEMORY_MISSING,
    }
)


def find_losses(managers: Managers, grants: Grants, records: Mapping[str, PodRecord], tolerance_bytes: int) -> Losses:
    """Return the parts of the allocations that the machine no longer provides, by pod UID."""
    holders = Holders.of(grants, records)
    steps = [] if managers.cpu is None else find_invalid_cpus(managers.cpu, grants.cpu, holders)
    steps += repair_memory(
        managers.memory, grants.memory, Change(None, PolicyInForce(), tolerance_bytes), holders
    ).steps
    return _collect_losses(steps)


def _collect_losses(steps: Sequence[RepairStep]) -> Losses:
    losses: dict[str, list[Difference]] = {}
    for step in steps:
        if step.pods and step.rule in _LOSS_REASONS:
            losses.setdefault(step.pods[0], []).append(Difference(_LOSS_REASONS[step.rule], step.text, step.cpus))
    return losses


def plan_safe_steps(managers: Managers, grants: Grants, records: Mapping[str, PodRecord], change: Change) -> RepairPlan:
    """Return the part of `plan_repair` that `with_safe_steps` needs. It lists the losses, but chooses no replacements."""
    holders = Holders.of(grants, records)
    cpus = check_cpus(managers.cpu, grants.cpu, change, holders, managers.machine.isolated)
    memory = repair_memory(managers.memory, grants.memory, change, holders)
    steps = []
    for uid in holders.unknown:
        text = (
            f"pod {holders.name(uid)} has no record in the state file; the pod keeps its allocation until it terminates"
        )
        steps.append(RepairStep(RepairRule.UNKNOWN_POD, True, text, (uid,)))
    steps += [*cpus.steps, *memory.steps]
    losses = _collect_losses(steps)
    safe = Grants(cpus.safe, memory.safe)
    marked = {uid: with_mark(managers, safe, record, losses.get(uid, ())) for uid, record in records.items()}
    return RepairPlan(tuple(steps), safe, Grants(cpus.whole, memory.whole), _list_marks(marked), records=marked)


def plan_repair(
    managers: Managers,
    grants: Grants,
    records: Mapping[str, PodRecord],
    change: Change,
    devices: DeviceChoices | None = None,
) -> RepairPlan:
    """Compare the saved allocations with the machine and the configuration in `managers`, and return the repair plan.

    If everything matches, the plan has no steps and leaves the allocations unchanged.

    records: the pods of the state, in admission order.
    """
    plan = plan_safe_steps(managers, grants, records, change)
    losses = _collect_losses(plan.steps)
    before = replace(EMPTY_STATE, grants=plan.safe, pods=plan.records)
    after = repair_allocations(managers, replace(before, grants=plan.whole), losses, devices or {})
    steps = []
    for step in plan.steps:
        is_loss = step.pods and step.rule in _LOSS_REASONS
        steps.append(_with_outcome(managers, step, before, after) if is_loss else step)
    for uid in without_keys(plan.marks, losses):
        text = f"pod {records[uid].pod.namespaced_name}: {_describe_differences(managers, before, uid)}"
        if FirstGrant.of(plan.safe, uid) != FirstGrant.of(after.grants, uid) or after.pods[uid].degraded is None:
            steps.append(
                _with_outcome(managers, RepairStep(RepairRule.REALLOCATED, False, text, (uid,)), before, after)
            )
        elif is_resize_waiting(managers, before, uid, devices or {}):
            steps.append(RepairStep(RepairRule.RESIZE_WAITS, True, f"{text}; {_describe_wait(managers)}", (uid,)))
        else:
            text += "; there is no room to repair that until other pods shrink or end"
            steps.append(RepairStep(RepairRule.NO_ROOM, True, text, (uid,)))
    marks = _list_marks(after.pods)
    return replace(plan, steps=tuple(steps), whole=after.grants, marks_after=marks, records_after=after.pods)


def _describe_wait(managers: Managers) -> str:
    if managers.machine.numa_mask.bit_count() < 2:
        return "the resize waits until other pods release enough"
    return "the resize waits on the pod's NUMA nodes, and a repair does not move the pod; to move it, recreate it"


def _list_marks(records: Mapping[str, PodRecord]) -> dict[str, PodProblem]:
    return {uid: record.degraded for uid, record in records.items() if record.degraded is not None}


def _describe_differences(managers: Managers, state: State, uid: str) -> str:
    differences = find_differences(managers, state.grants, state.pods[uid]) if uid in state.pods else []
    return ", and ".join(difference.text for difference in differences)


def _with_outcome(managers: Managers, step: RepairStep, before: State, after: State) -> RepairStep:
    """Add to a pod's step what the pod has after the repair, and what is still wrong then."""
    uid = step.pods[0]
    topology = managers.machine.topology
    cpus = after.grants.cpu.held_by(uid)
    outcome = f"CPUs {cpus}" if cpus else "no exclusive CPUs"
    nodes = numa_nodes_of(topology, cpus)
    if nodes and len(topology.numa_masks) > 1 and nodes != numa_nodes_of(topology, before.grants.cpu.held_by(uid)):
        outcome += f" on NUMA nodes {format_list(nodes)}"
    memory_nodes = nodes_of(charged_blocks(after.grants.memory, uid))
    if memory_nodes and memory_nodes != nodes_of(charged_blocks(before.grants.memory, uid)):
        outcome += f", with its memory on NUMA nodes {format_list(memory_nodes)}"
    if remaining := _describe_differences(managers, after, uid):
        outcome += f", and stays degraded: {remaining}"
    text = f"{step.text}; after a repair, the pod has {outcome}"
    if uid in before.pods and before.pods[uid].degraded_reason == Reason.HARDWARE_GONE:
        text += "; without one, the agent replaces its allocation as soon as there is room"
    warnings = ""
    for other, name in list_displaced(managers, after):
        if other == uid or after.pods[other].starts[name].cpus & cpus & before.grants.cpu.default:
            warnings += f"; {describe_displacement(after.pods[other], name)}"
    return replace(step, text=text + warnings, applied_text=f"{step.text}; the pod now has {outcome}{warnings}")


def record_reboot(managers: Managers, state: State, change: Change) -> State:
    """Record that the pods whose hardware a reboot has removed or misaligned are to be allocated again.

    CPUs that go offline on a running machine may return at any moment. After a reboot, the workload has never had them.
    """
    losses = find_losses(managers, state.grants, state.pods, change.tolerance_bytes)
    causes = {Reason.CPUS_OFFLINE, Reason.NUMA_NODE_GONE}
    for node, saved in state.grants.memory.machine.items():
        sizes = managers.machine.numa_memory.get(node, {})
        for resource, table in saved.memory.items():
            if abs(table.total - sizes.get(resource, 0)) > (change.tolerance_bytes if resource == MEMORY else 0):
                causes.add(Reason.MEMORY_MISSING)  # otherwise only the configuration has changed
    # The state has no SMT siblings, and NUMA nodes only with the memory policy Static.
    saved_nodes = state.grants.memory.machine.keys()
    has_other_nodes = bool(saved_nodes) and saved_nodes != managers.machine.numa_memory.keys()
    has_other_cpus = state.policy.online != change.now.online
    pods = dict(state.pods)
    for uid, record in state.pods.items():
        obligations = find_obligations(managers, state.grants, record)
        if obligations and not record.obligations and has_other_cpus:
            obligations |= {Obligation.WHOLE_CORES}  # a record without `obligations` does not say whether it had them
        suspect = replace(record, obligations=obligations | {Obligation.REALLOCATION})
        blames_layout = has_other_cpus or has_other_nodes or Obligation.ALIGNMENT not in obligations
        for difference in find_differences(managers, state.grants, suspect, losses.get(uid, ())):
            if difference.reason in causes or (difference.reason is Reason.MISALIGNED and blames_layout):
                pods[uid] = suspect
        if record.starts:  # a process of this boot may have the same ID
            pods[uid] = replace(pods[uid], starts={})
    return replace(state, pods=pods)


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


def with_safe_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """Apply the repair steps that need no confirmation, and mark the pods affected by the other steps as degraded.

    Returns the same state object if nothing changes.
    """
    pods = _merge_records(state.pods, plan.records, plan.marks)
    after = replace(state, grants=plan.safe, pods=pods, policy=plan.policy_until_applied(change))
    return state if after == state else replace(after, generation=state.generation + 1)


def with_all_steps(state: State, plan: RepairPlan, change: Change) -> State:
    """Apply all repair steps. If a pod's CPUs or memory change, its recorded initial allocation is updated to match."""
    pods = _merge_records(state.pods, plan.records_after, plan.marks_after)
    for uid, record in state.pods.items():
        if FirstGrant.of(plan.safe, uid) != FirstGrant.of(plan.whole, uid):
            pods[uid] = replace(pods[uid], first=_repair_initial_allocation(record.first, uid, plan.safe, plan.whole))
    after = replace(state, grants=plan.whole, pods=pods, policy=change.now)
    return state if after == state else replace(after, generation=state.generation + 1)


def _merge_records(
    records: Mapping[str, PodRecord], planned: Mapping[str, PodRecord], marks: Mapping[str, PodProblem]
) -> dict[str, PodRecord]:
    """A plan that another program has built has no records. Its marks replace only those of losses."""
    merged = {}
    for uid, record in records.items():
        is_loss = record.degraded_reason in (Reason.HARDWARE_GONE, *_LOSS_REASONS.values())
        merged[uid] = planned.get(uid) or replace(record, degraded=marks.get(uid, None if is_loss else record.degraded))
    return merged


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
    if not initial_cpus:
        return cpus_after_repair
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
