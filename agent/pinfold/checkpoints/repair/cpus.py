"""Repairs the CPU state, and decides which changes can be applied automatically.

Every CPU must be in exactly one category: shared, allocated to one pod, reserved, or isolated and free.
The shared pool is recomputed as all managed CPUs minus the allocated ones.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.checkpoints.repair.plan import Change, Holders, RepairRule, RepairStep
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.state import CPUState, PodProblem
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.cpumanager.static import CPUManager


@dataclass(frozen=True, slots=True)
class CPURepair:
    """The CPU part of a `RepairPlan`."""

    steps: tuple[RepairStep, ...]
    safe: CPUState
    whole: CPUState
    marks: Mapping[str, PodProblem] = frozendict()
    marks_after: Mapping[str, PodProblem] = frozendict()


def check_cpus(
    manager: CPUManager | None, cpu: CPUState, change: Change, holders: Holders, isolated: CPUSet
) -> CPURepair:
    """Plan the repair of the shared pool, and report the CPUs that pods must give up. `replacement.py` replaces those.

    manager: the static CPU manager; None if the CPU policy is `none`.
    isolated: the CPUs of the boot option `isolcpus=`, even if the manager treats them as ordinary CPUs.
    """
    held = {uid: cpu.held_by(uid) for uid in holders.order if cpu.held_by(uid)}
    if manager is None:
        return _plan_repair_for_none_policy(cpu, change, holders, held)
    steps = _report_config_changes(manager, change, held)
    steps += _plan_shared_pool_repair(manager, cpu, change, holders, held, isolated)
    steps += find_invalid_cpus(manager, cpu, holders)
    pool = manager.managed - union(held.values())
    unconfirmed = union(step.cpus for step in steps if step.rule is RepairRule.CPUS_ADDED and not step.safe)
    safe = CPUState(pool - unconfirmed, cpu.entries, cpu.pod_entries)
    if not safe.default:
        steps.append(
            RepairStep(
                RepairRule.SHARED_POOL_EMPTY,
                False,
                "the shared pool is empty: containers without exclusive CPUs keep their current cpusets; "
                "delete a pod that has exclusive CPUs",
            )
        )
    return CPURepair(tuple(steps), safe, replace(safe, default=pool))


def _plan_repair_for_none_policy(
    cpu_state: CPUState, change: Change, allocated_pods: Holders, allocated_cpus: Mapping[str, CPUSet]
) -> CPURepair:
    # if there was a shared pool, widen it to all CPUs so that containers are no longer restricted
    widened = CPUState(change.now.online)
    if allocated_cpus:
        pods = ", ".join(f"{allocated_pods.name(uid)} ({cpus})" for uid, cpus in allocated_cpus.items())
        text = (
            "cpuManagerPolicy is now none, but these pods keep their exclusive CPUs "
            f"until they terminate or a repair unpins them: {pods}"
        )
        done = f"cpuManagerPolicy is now none, and these pods no longer have exclusive CPUs: {pods}"
        step = RepairStep(RepairRule.POLICY_CHANGED, False, text, tuple(allocated_cpus), applied_text=done)
        return CPURepair((step,), cpu_state, widened)
    if change.was is not None and change.was.cpu_policy != "none" and cpu_state.default:
        text = "cpuManagerPolicy is now none; no pod has exclusive CPUs"
        return CPURepair((RepairStep(RepairRule.POLICY_CHANGED, True, text),), widened, widened)
    left = widened if cpu_state.default else CPUState()
    return CPURepair((), left, left)


def _report_config_changes(
    manager: CPUManager, change: Change, allocated_cpus: Mapping[str, CPUSet]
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


def find_invalid_cpus(manager: CPUManager, cpu: CPUState, holders: Holders) -> list[RepairStep]:
    """Return the repair steps for the allocated CPUs that are offline, allocated twice, or now reserved."""
    steps = []
    earlier = CPUSet()
    for uid in holders.order:
        cpus = cpu.held_by(uid)
        for rule, invalid, condition in (
            (RepairRule.CPUS_LOST, cpus - manager.topology.all, "offline"),
            (RepairRule.TWO_OWNERS, cpus & earlier & manager.topology.all, "also allocated to an earlier pod"),
            (RepairRule.RESERVED_HELD, (cpus & manager.reserved) - earlier, "now reserved"),
        ):
            if invalid:
                verb = "is" if len(invalid) == 1 else "are"
                text = f"{format_cpus(invalid)} of pod {holders.name(uid)} {verb} {condition}"
                steps.append(RepairStep(rule, False, text, (uid,), invalid))
        earlier |= cpus
    return steps
