"""Repairs the CPU state, and decides which changes can be applied automatically.

Every CPU must be in exactly one category: shared, allocated to one pod, reserved, or isolated and free.
The shared pool is recomputed as all managed CPUs minus the allocated ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from agent.model.cpuset import CPUSet, NodeMask, union, union_of
from agent.model.plurals import format_cpus
from agent.model.pod import Pod
from agent.model.state import CPUState, Grants, PodProblem
from agent.policy.avoidance import avoid_in_replacement
from agent.policy.cpumanager.assignment import NotEnoughCPUs
from agent.policy.cpumanager.static import CPUManager, allocate, numa_nodes_of
from agent.policy.managers import Managers
from agent.policy.pods.cpu_preferences import granted_preferences
from agent.policy.preferences import restrict_managers
from agent.policy.refusal import Refusal
from agent.policy.repair.plan import Change, Holders, RepairRule, RepairStep


@dataclass(frozen=True, slots=True)
class CPURepair:
    """The CPU part of a `RepairPlan`."""

    steps: tuple[RepairStep, ...]
    safe: CPUState
    whole: CPUState
    marks: Mapping[str, PodProblem] = field(default_factory=dict)
    marks_after: Mapping[str, PodProblem] = field(default_factory=dict)


def repair_cpus(
    manager: CPUManager | None,
    cpu: CPUState,
    change: Change,
    holders: Holders,
    min_shared_cpus: int,
    isolated: CPUSet | None = None,
    confined: Sequence[CPUSet] = (),
    managers: Managers | None = None,
) -> CPURepair:
    """Plan the repair of the CPU state.

    manager: the static CPU manager; None if the CPU policy is `none`.
    min_shared_cpus: the number of CPUs that must stay in the shared pool when lost CPUs are replaced.
    isolated: the CPUs of the boot option `isolcpus=`, even if the manager treats them as ordinary CPUs.
    confined: the CPUs of host units, which replacements avoid.
    managers: all of the node's managers. Without them, replacements ignore the pods' CPU preferences.
    """
    held = {uid: cpu.held_by(uid) for uid in holders.order if cpu.held_by(uid)}
    if manager is None:
        return _plan_repair_for_none_policy(cpu, change, holders, held)
    steps = _report_config_changes(manager, cpu, change, held)
    steps += _plan_shared_pool_repair(manager, cpu, change, holders, held, isolated or CPUSet())
    lost, marks, lost_steps = _find_invalid_cpu_allocations(manager, holders, held)
    steps += lost_steps
    pool = manager.managed - union(held.values())
    unconfirmed = union(step.cpus for step in steps if step.rule is RepairRule.CPUS_ADDED and not step.safe)
    safe = CPUState(pool - unconfirmed, cpu.entries, cpu.pod_entries)
    if not safe.default:
        steps.append(
            RepairStep(
                RepairRule.SHARED_POOL_EMPTY,
                False,
                "the shared pool is empty: containers without exclusive CPUs keep their current cpusets",
            )
        )
    whole, marks_after = replace_lost_cpus(
        manager, replace(safe, default=pool), lost, holders, min_shared_cpus, confined, managers
    )
    return CPURepair(tuple(steps), safe, whole, marks, marks_after)


def _plan_repair_for_none_policy(
    cpu_state: CPUState, change: Change, allocated_pods: Holders, allocated_cpus: Mapping[str, CPUSet]
) -> CPURepair:
    # if there was a shared pool, widen it to all CPUs so that containers are no longer restricted
    widened = CPUState(change.now.online)
    if allocated_cpus:
        pods = ", ".join(f"{allocated_pods.name(uid)} ({cpus})" for uid, cpus in allocated_cpus.items())
        text = f"cpuManagerPolicy is now none, but these pods keep their exclusive CPUs until they terminate: {pods}"
        return CPURepair(
            (RepairStep(RepairRule.POLICY_CHANGED, False, text, tuple(allocated_cpus)),), cpu_state, widened
        )
    if change.was is not None and change.was.cpu_policy != "none" and cpu_state.default:
        text = "cpuManagerPolicy is now none; no pod has exclusive CPUs"
        return CPURepair((RepairStep(RepairRule.POLICY_CHANGED, True, text),), widened, widened)
    left = widened if cpu_state.default else CPUState()
    return CPURepair((), left, left)


def _report_config_changes(
    manager: CPUManager, cpu_state: CPUState, change: Change, allocated_cpus: Mapping[str, CPUSet]
) -> list[RepairStep]:
    """Return the repair steps that report configuration changes. The plan lists them before the repairs that they cause."""
    was, now = change.was, change.now
    steps = []
    if was is not None and was.cpu_policy == "none":
        text = (
            f"cpuManagerPolicy is now static: the initial shared pool is {manager.managed}; "
            "pods that are already running stay in the shared pool"
        )
        steps.append(RepairStep(RepairRule.POLICY_CHANGED, True, text))
    elif was is not None:
        options = {
            name: (was.cpu_options.get(name, "false"), now.cpu_options.get(name, "false"))
            for name in sorted({*was.cpu_options, *now.cpu_options})
        }
        texts = [f"{name} from {old} to {new}" for name, (old, new) in options.items() if old != new]
        if texts:
            text = f"cpuManagerPolicyOptions changed: {', '.join(texts)}; existing allocations are unchanged"
            steps.append(RepairStep(RepairRule.OPTIONS_CHANGED, True, text, tuple(allocated_cpus)))
        if was.reserved_cpus != manager.reserved:
            text = f"reserved CPUs changed from {was.reserved_cpus or 'none'} to {manager.reserved}"
            steps.append(RepairStep(RepairRule.RESERVATION_CHANGED, True, text, cpus=manager.reserved))
    return steps


def _plan_shared_pool_repair(
    manager: CPUManager,
    cpu_state: CPUState,
    change: Change,
    allocated_pods: Holders,
    allocated_cpus: Mapping[str, CPUSet],
    isolated: CPUSet,
) -> list[RepairStep]:
    """Return a repair step for each difference between the saved shared pool and the expected one."""
    online, taken = manager.topology.all, union(allocated_cpus.values())
    steps = [
        RepairStep(
            RepairRule.OWNER_KEEPS,
            True,
            f"CPUs {both} are both in the shared pool and allocated to pod {allocated_pods.name(uid)}: the pod keeps them",
            (uid,),
            both,
        )
        for uid, cpus in allocated_cpus.items()
        if (both := cpus & cpu_state.default & online)
    ]
    gone = cpu_state.default - online - taken
    if gone:
        steps.append(
            RepairStep(RepairRule.CPUS_GONE, True, f"CPUs {gone} are offline: removed from the shared pool", cpus=gone)
        )
    leaving = (cpu_state.default & online) - taken - manager.managed
    for rule, cpus, why in (
        (RepairRule.RESERVATION_CHANGED, leaving - manager.isolated, "strictly reserved"),
        (RepairRule.ISOLATION_CHANGED, leaving & manager.isolated, "isolated"),
    ):
        if cpus:
            steps.append(RepairStep(rule, True, f"CPUs {cpus} are {why}: removed from the shared pool", cpus=cpus))
    fresh_start = (not cpu_state.default and not taken) or (change.was is not None and change.was.cpu_policy == "none")
    joining = CPUSet() if fresh_start else manager.managed - taken - cpu_state.default
    for rule, cpus, text in _classify_cpus_joining_shared_pool(joining, cpu_state.default | taken, change, isolated):
        if cpus:
            safe = not (rule is RepairRule.CPUS_ADDED and change.confirm_added)
            steps.append(RepairStep(rule, safe, f"CPUs {cpus} {text}", cpus=cpus))
    return steps


def _classify_cpus_joining_shared_pool(
    added_cpus: CPUSet, cpus_in_state: CPUSet, change: Change, isolated: CPUSet
) -> list[tuple[RepairRule, CPUSet, str]]:
    """Group the CPUs that are added to the shared pool by cause.

    A CPU is added if it is no longer reserved, is no longer isolated, is missing from the state after a lost write, or
    is new on the machine.
    """
    was = change.was
    unreserved = added_cpus & was.reserved_cpus if was is not None and change.was_strict else CPUSet()
    # a kubelet checkpoint does not list the online CPUs, so those above its highest CPU count as new
    known = was.online if was is not None and was.online else CPUSet((1 << cpus_in_state.mask.bit_length()) - 1)
    rest = added_cpus - unreserved
    return [
        (RepairRule.RESERVATION_CHANGED, unreserved, "are no longer strictly reserved: added to the shared pool"),
        (
            RepairRule.ISOLATION_CHANGED,
            rest & known & isolated,
            "are no longer treated as isolated: added to the shared pool",
        ),
        (
            RepairRule.ORPHANS_RETURN,
            (rest & known) - isolated,
            "were neither shared nor allocated to a pod: returned to the shared pool",
        ),
        (RepairRule.CPUS_ADDED, rest - known, "are new on this machine: added to the shared pool"),
    ]


def _find_invalid_cpu_allocations(
    manager: CPUManager, allocated_pods: Holders, allocated_cpus: Mapping[str, CPUSet]
) -> tuple[dict[str, CPUSet], dict[str, PodProblem], list[RepairStep]]:
    """Find the allocated CPUs that are offline, allocated twice, or now reserved.

    Returns those CPUs by pod UID, the degraded reason of each pod, and the repair steps.
    """
    lost: dict[str, CPUSet] = {}
    marks: dict[str, PodProblem] = {}
    steps = []
    before = CPUSet()
    for uid, cpus in allocated_cpus.items():
        name = allocated_pods.name(uid)
        offline, twice, reserved = (
            cpus - manager.topology.all,
            cpus & before & manager.topology.all,
            (cpus & manager.reserved) - before,
        )
        before |= cpus
        for rule, part, reason, condition in (
            (RepairRule.CPUS_LOST, offline, "CPUsOffline", "offline"),
            (RepairRule.TWO_OWNERS, twice, "CPUsShared", "also allocated to an earlier pod"),
            (RepairRule.RESERVED_HELD, reserved, "CPUsReserved", "now reserved"),
        ):
            if part:
                verb, them = ("is", "it") if len(part) == 1 else ("are", "them")
                text = f"{format_cpus(part)} of pod {name} {verb} {condition}"
                lost[uid] = lost.get(uid, CPUSet()) | part
                marks.setdefault(uid, PodProblem(reason, text))
                steps.append(
                    RepairStep(rule, False, f"{text}; the pod keeps {them} until you run a repair", (uid,), part)
                )
    return lost, marks, steps


def replace_lost_cpus(
    manager: CPUManager,
    cpu_state: CPUState,
    lost_cpus_by_pod: Mapping[str, CPUSet],
    allocated_pods: Holders,
    min_shared_cpus: int,
    confined: Sequence[CPUSet],
    managers: Managers | None = None,
) -> tuple[CPUState, dict[str, PodProblem]]:
    """Replace the pods' offline, reserved or doubly allocated CPUs with free ones, preferably on the same NUMA nodes.

    At least `min_shared_cpus` CPUs stay in the shared pool.
    """
    state, marks = cpu_state, {}
    for uid, cpus in lost_cpus_by_pod.items():
        record = allocated_pods.records.get(uid)
        if managers is not None and record is not None and granted_preferences(record.pod):
            swap = _map_to_preferred_cpus(managers, state, record.pod, cpus)
        else:
            admitted = union_of(affinity.nodes or 0 for affinity in record.affinities.values()) if record else 0
            held = state.held_by(uid)
            swap = _map_lost_cpus_to_replacements(manager, state, held, cpus, min_shared_cpus, confined, admitted)
        state = _apply_cpu_replacements(state, uid, swap)
        others = union(state.held_by(other) for other in allocated_pods.order)
        state = replace(state, default=manager.managed - others)
        missing = sum(new is None for new in swap.values())
        if missing:
            text = f"pod {allocated_pods.name(uid)} lost {missing} of its exclusive CPUs: no replacements are free"
            marks[uid] = PodProblem("CPUsMissing", text)
    return state, marks


def _map_to_preferred_cpus(managers: Managers, state: CPUState, pod: Pod, lost_cpus: CPUSet) -> dict[int, int | None]:
    """Map a pod's lost CPUs to CPUs that meet its preferences. Each container's CPUs are replaced separately."""
    wanted, topology, held = granted_preferences(pod), managers.machine.topology, state.held_by(pod.uid)
    if wanted.needs_whole_cores:  # a thread that is online, but reserved or another pod's, spoils its core
        lost_cpus = topology.whole_cores_of(lost_cpus) & held
    parts = [lost_cpus]
    for cpus in state.entries.get(pod.uid, {}).values():
        parts = [each for part in parts for each in (part & cpus, part - cpus) if each]
    swaps = []
    for restricted in restrict_managers(managers, Grants(state), pod, wanted, lost=lost_cpus):
        assert restricted.cpu is not None
        swap, left = dict[int, int | None](), state
        for part in parts:
            swap |= _map_lost_cpus_to_replacements(
                restricted.cpu, left, held, part, managers.min_shared_cpus, managers.config.confined_cpus
            )
            taken = CPUSet.of(cpu for cpu in swap.values() if cpu is not None)
            left = CPUState(state.default - taken, state.entries, {**state.pod_entries, "": taken})
        swaps.append(swap)
    return min(swaps, key=lambda swap: list(swap.values()).count(None))


def _map_lost_cpus_to_replacements(
    manager: CPUManager,
    state: CPUState,
    allocated_cpus: CPUSet,
    lost_cpus: CPUSet,
    min_shared_cpus: int,
    confined: Sequence[CPUSet],
    admitted_nodes: NodeMask = 0,
) -> dict[int, int | None]:
    """Map each CPU that a pod must give up to its replacement, or to None if no CPU is free.

    A replacement comes from the same pool (ordinary or isolated). If the pod loses all of its CPUs from one pool, the
    replacements may come from the other pool.

    admitted_nodes: the pod's NUMA affinity, which includes its devices. It is used if all of the pod's CPUs are offline.
    """
    swap: dict[int, int | None] = {}
    free = manager.unallocated_cpus(state)
    nodes = numa_nodes_of(manager.topology, allocated_cpus) or admitted_nodes or None
    for part in filter(None, (lost_cpus - manager.isolated, lost_cpus & manager.isolated)):
        own = manager.cpu_pool_for_resize(part)
        is_whole = part in (allocated_cpus - manager.isolated, allocated_cpus & manager.isolated)
        kinds = dict.fromkeys((own, *manager.ordinary_and_isolated_pools) if is_whole else (own,))
        gained = max(
            (pick_replacement_cpus(manager, free, kind, len(part), nodes, min_shared_cpus, confined) for kind in kinds),
            key=len,
        )
        free -= gained
        swap |= zip(part, [*gained, *[None] * len(part)], strict=False)
    return swap


def pick_replacement_cpus(
    manager: CPUManager,
    free_cpus: CPUSet,
    cpu_pool: CPUSet,
    max_count: int,
    nodes: NodeMask | None,
    min_shared_cpus: int,
    confined: Sequence[CPUSet],
) -> CPUSet:
    """Return up to `max_count` free CPUs of this pool, preferably on `nodes`."""
    shared = free_cpus & cpu_pool
    count = min(max_count, len(shared - manager.reserved))
    if not cpu_pool <= manager.isolated:
        count = min(count, len(free_cpus - manager.isolated) - min_shared_cpus)
    if has_preferences := manager.unaccepted is not None:
        count -= count % manager.allocation_granularity
    if count <= 0:
        return CPUSet()

    def pick(cpus: CPUSet) -> CPUSet:
        # As in an admission, a second attempt searches for whole cores of different sizes.
        searches = has_preferences and manager.allocates_uneven_cores
        for each in (manager, replace(manager, searches_cores=True)) if searches else (manager,):
            with suppress(NotEnoughCPUs, Refusal):
                return allocate(each, cpus, count, nodes, CPUSet())
        return CPUSet()

    return avoid_in_replacement(manager, confined, shared, pick)


def _apply_cpu_replacements(state: CPUState, uid: str, replacements: Mapping[int, int | None]) -> CPUState:
    """Replace CPUs in each cpuset of the pod according to `replacements`. A cpuset that becomes empty is removed."""

    def substitute_cpus(cpus: CPUSet) -> CPUSet:
        return CPUSet.of(new for cpu in cpus if (new := replacements.get(cpu, cpu)) is not None)

    entries = {name: new for name, cpus in state.entries.get(uid, {}).items() if (new := substitute_cpus(cpus))}
    pod_cpus = substitute_cpus(state.pod_entries.get(uid, CPUSet()))
    others = {other: sets for other, sets in state.entries.items() if other != uid}
    pod_entries = {other: cpus for other, cpus in state.pod_entries.items() if other != uid}
    return CPUState(
        state.default,
        {**others, uid: entries} if entries else others,
        {**pod_entries, uid: pod_cpus} if pod_cpus else pod_entries,
    )
