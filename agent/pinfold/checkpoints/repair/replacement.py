"""Decides which allocations the degraded pods get in a repair, and after a reboot.

A running pod has its pages on its NUMA nodes, so the repair of a loss moves it as a whole only if it would not fit there even
without other pods. If that repair leaves it degraded, the next one may move it. After a reboot, the workload has started anew,
and moving it costs nothing.

A repair moves only degraded pods. Each container first gets replacements on its own NUMA nodes, and then on others, as in a
resize. Under `restricted` and `single-numa-node`, a pod that this splits is `Misaligned`. A repair does not check the free
hugepages; a shortage is reported afterwards.

After a reboot, pods with a higher priority come first, and then running pods. A pod waits until its devices are known. With
`topologyManagerPolicy: none`, another NUMA layout alone moves nothing.

Regular init containers are checked for size, but not for alignment. A reboot alone does not move a pod that was already
`Misaligned`: the machine's CPUs must have changed, or with pinned memory its NUMA nodes.

A pod is allocated again if a reboot removes its CPUs, NUMA nodes or hugepages, or if a new NUMA or SMT layout misaligns it. If
the reserved CPUs split a core, even a new pod can be `Misaligned` under `full-pcpus-only`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.derived import without_keys
from pinfold.model.devices import PodDevices
from pinfold.model.state import (
    FirstGrant,
    Grants,
    MemoryState,
    Obligation,
    PodPhase,
    PodRecord,
    State,
)
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.gpu_memory import extend_memory
from pinfold.policies.differences import SHORTAGE_REASONS, Difference, Reason, find_differences, with_own_core_rule
from pinfold.policies.grants import ResizeReservation, free_again, hold_back, holds, remove_all
from pinfold.policies.managers import Managers
from pinfold.policies.marks import SIZE_REASONS, awaits_replacement, to_affinities, with_mark, with_new_allocation
from pinfold.policies.memorymanager.static import fresh_machine_state
from pinfold.policies.memorymanager.tables import count
from pinfold.policies.pods.cpu_preferences import grant_preferences
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.resize.feasibility import assume_devices
from pinfold.policies.resize.granted import resize_granted
from pinfold.policies.resize.pinned import alone
from pinfold.policies.resize_reservations import effective_reservations
from pinfold.policies.start_cpus import with_start_cpus
lazy from pinfold.checkpoints.repair.substitution import replace_cpus

type Losses = Mapping[str, Sequence[Difference]]  # by pod UID
# pod UID -> the devices beside which to try the pod in turn. Other pods' devices are assumed to be where they were aligned.
type DeviceChoices = Mapping[str, Sequence[PodDevices | None]]


def needs_new_allocation(grants: Grants, record: PodRecord) -> bool:
    """Return whether the agent allocates the pod anew once there is room, instead of adding to what it has."""
    if not awaits_replacement(record):
        return False
    uid = record.pod.uid
    # A pin cannot simply be recreated, so it even leaves its memory's NUMA node to get CPUs again.
    is_bare_pin = (
        is_host_workload(uid) and record.degraded_reason == Reason.CPUS_MISSING and not grants.cpu.held_by(uid)
    )
    return record.degraded_reason == Reason.HARDWARE_GONE or is_bare_pin or not holds(grants, uid)


def replace_allocations(
    managers: Managers, state: State, uids: Sequence[str], losses: Losses, devices: DeviceChoices
) -> State:
    """Give complete, aligned allocations to as many of these pods as fit. No other pod changes.

    A pod that has only lost CPUs keeps the others, and its memory, if its NUMA nodes have enough free ones.
    """
    moving = []
    for uid in uids:
        lost = losses.get(uid, ())
        if lost and all(loss.cpus for loss in lost):
            trial = _replace_cpus(managers, state, {uid: union(loss.cpus for loss in lost)}, devices, may_spread=False)
            if _is_aligned_without_loss(managers, state, trial, uid):
                trial = _extend_memory(managers, trial, uid, devices)
                state = _with_record(trial, replace(trial.pods[uid], first=FirstGrant.of(trial.grants, uid)))
                continue
        moving.append(uid)
    return _admit_again(managers, state, moving, devices)


def repair_allocations(managers: Managers, state: State, losses: Losses, devices: DeviceChoices) -> State:
    """Return the state after a confirmed repair, with new marks.

    state: has the marks from before the repair, and already lacks the memory that is missing.
    """
    degraded = [uid for uid, record in state.pods.items() if record.degraded is not None]
    active = [uid for uid in degraded if state.pods[uid].phase is not PodPhase.TERMINATING]
    lost = {uid: union(loss.cpus for loss in own) for uid, own in losses.items()}
    homeless = [uid for uid in active if not _can_stay(managers, state, uid, lost.get(uid, CPUSet()), devices)]
    before = state.grants.cpu
    state = _replace_cpus(managers, state, lost, devices, may_spread=True)
    # A resize that merely waits for room is left to the reconciliation, which serves the pods by priority.
    short = [uid for uid in degraded if uid in losses or state.pods[uid].degraded_reason in SHORTAGE_REASONS]
    movable = [uid for uid in active if uid in homeless or uid not in losses]
    previous = None
    while state.grants != previous:  # a pod that moves makes room for another
        previous = state.grants
        state = _align(managers, state, active, devices)
        for uid in short:
            state = _complete(managers, state, uid, devices)
        moving = []
        for uid in movable:
            reasons = {each.reason for each in find_differences(managers, state.grants, state.pods[uid])}
            if reasons and (uid in homeless or reasons != {Reason.RESIZE_SHORT}):
                moving.append(uid)
        state = _admit_again(managers, state, moving, devices)
    for uid in active:
        if state.grants.cpu.held_by(uid) - before.held_by(uid):
            state = _extend_memory(managers, state, uid, devices)
    pods = {}
    for uid, record in state.pods.items():
        if Obligation.REALLOCATION in record.obligations:  # from now on, the pod moves only in another repair
            record = replace(record, obligations=record.obligations - {Obligation.REALLOCATION})
        pods[uid] = with_mark(managers, state.grants, record)
    return replace(state, pods=pods)


def is_resize_waiting(managers: Managers, state: State, uid: str, devices: DeviceChoices) -> bool:
    """Return whether a pod only lacks an increase that its own NUMA nodes could hold. A repair does not move such a pod."""
    reasons = {each.reason for each in find_differences(managers, state.grants, state.pods[uid])}
    return reasons == {Reason.RESIZE_SHORT} and _can_stay(managers, state, uid, CPUSet(), devices)


def _can_stay(managers: Managers, state: State, uid: str, lost: CPUSet, devices: DeviceChoices) -> bool:
    """Return whether the pod could be repaired on its own NUMA nodes if it were the only pod."""
    record = state.pods[uid]
    if needs_new_allocation(state.grants, record):
        return False
    trial = replace(state, grants=alone(managers, state.grants, uid), pods={uid: record})
    trial = _replace_cpus(managers, trial, {uid: lost}, devices, may_spread=False)
    if len(trial.grants.cpu.held_by(uid)) < len(state.grants.cpu.held_by(uid)):
        return False
    trial = _complete(managers, _align(managers, trial, [uid], devices), uid, devices)
    return not find_differences(managers, trial.grants, trial.pods[uid])


def _replace_cpus(
    managers: Managers, state: State, removed: Mapping[str, CPUSet], devices: DeviceChoices, *, may_spread: bool
) -> State:
    own = {uid: _list_devices(state.pods[uid], devices)[0] for uid in removed if uid in state.pods}
    return replace_cpus(managers, state, removed, own, may_spread=may_spread)


def _extend_memory(managers: Managers, state: State, uid: str, devices: DeviceChoices) -> State:
    record = state.pods[uid]
    grants, affinities = extend_memory(managers, state.grants, uid, _list_devices(record, devices)[0])
    record = replace(record, affinities={**record.affinities, **to_affinities(affinities)})
    return _with_record(replace(state, grants=grants), record)


def _align(managers: Managers, state: State, uids: Sequence[str], devices: DeviceChoices) -> State:
    """Replace the misaligned CPUs of each pod that then is aligned. The pods can exchange CPUs with each other."""
    stray = {}
    for uid in uids:
        if cpus := union(each.cpus for each in find_differences(managers, state.grants, state.pods[uid])):
            stray[uid] = cpus

    def attempt(before: State, group: Sequence[str]) -> tuple[State, list[str]]:
        after = _replace_cpus(managers, before, {uid: stray[uid] for uid in group}, devices, may_spread=False)
        return after, [uid for uid in group if _is_aligned_without_loss(managers, before, after, uid)]

    return _change_together(state, list(stray), attempt)


def _change_together(
    state: State, uids: Sequence[str], attempt: Callable[[State, Sequence[str]], tuple[State, list[str]]]
) -> State:
    """Change as many of these pods as possible. They are tried together first, because each may have what another needs.

    attempt: returns the state after changing some pods, and those for which that has worked. It counts only if it has for all.
    """
    group = list(uids)
    while group:
        after, succeeded = attempt(state, group)
        if succeeded == group:
            state = after
            break
        group = succeeded
    for uid in uids:
        if len(uids) > 1 and uid not in group:
            after, succeeded = attempt(state, [uid])
            state = after if succeeded else state
    return state


def _is_aligned_without_loss(managers: Managers, before: State, after: State, uid: str) -> bool:
    if len(after.grants.cpu.held_by(uid)) < len(before.grants.cpu.held_by(uid)):
        return False
    return all(each.reason in SIZE_REASONS for each in find_differences(managers, after.grants, after.pods[uid]))


def _complete(managers: Managers, state: State, uid: str, devices: DeviceChoices) -> State:
    """Add what a pod lacks, as far as its policy allows."""
    record = state.pods[uid]
    differences = find_differences(managers, state.grants, record)
    if not holds(state.grants, uid) or not any(each.reason in SIZE_REASONS for each in differences):
        return state
    free = hold_back(state.grants, without_keys(state.pods, [uid]).values())
    resized = resize_granted(with_start_cpus(managers, state, uid), free, record, _list_devices(record, devices)[0])[0]
    if resized.grants == free:
        return state
    if not state.grants.cpu.held_by(uid):
        record = grant_preferences(record, resized.grants)
    state = replace(state, grants=free_again(state.grants, free, resized.grants, uid))
    return _with_record(state, replace(record, affinities={**record.affinities, **to_affinities(resized.affinities)}))


def _admit_again(managers: Managers, state: State, uids: Sequence[str], devices: DeviceChoices) -> State:
    """Allocate these pods like new ones. Those that do not fit keep what they have."""

    def attempt(before: State, group: Sequence[str]) -> tuple[State, list[str]]:
        after = without_pods(managers, before, group)
        for uid in group:
            after = _admit(with_start_cpus(managers, before, uid), after, before.pods[uid], devices) or after
        admitted = [uid for uid in group if uid in after.pods]
        return replace(after, pods={**before.pods, **after.pods}), admitted  # in the order of admission

    return _change_together(state, uids, attempt)


def _admit(managers: Managers, state: State, record: PodRecord, devices: DeviceChoices) -> State | None:
    """Admit a pod that the state lacks. It takes the room of waiting resizes only if it fits nowhere else."""
    waiting = effective_reservations(managers, state.grants, state.pods.values())
    admitted = _admit_beside(managers, state, record, devices, waiting) if waiting else None
    return admitted or _admit_beside(managers, state, record, devices, ())


def _admit_beside(
    managers: Managers, state: State, record: PodRecord, devices: DeviceChoices, waiting: Sequence[ResizeReservation]
) -> State | None:
    managers = with_own_core_rule(managers, record)
    split_cores = CPUSet()
    if managers.cpu is not None:  # the kubelet's algorithm can take their free threads, despite full-pcpus-only
        free = managers.cpu.unallocated_cpus(state.grants.cpu) - managers.cpu.reserved
        split_cores = free - managers.cpu.usable(free)
    # The pod is admitted already and may have its hugepages, so it needs only CPUs and memory, even during a pause.
    node = AdmissionNode(
        managers=managers,
        capacity=None,
        state=state,
        hugepages=None,
        is_paused=False,
        is_standalone=record.source not in KUBELET_SOURCES,
    )
    choices = list(_list_devices(record, devices))
    if choices[-1] is not None and not choices[-1].containers:
        choices.append(None)  # a pod without devices may fit only beside those of the node
    for choice in choices:
        for reserved in (waiting, [*waiting, ResizeReservation("", split_cores, {})]):
            result = admit_pod(node, record.pod, choice, reserved=reserved)
            if not result.admitted:
                break
            after = with_new_allocation(managers, result.grants, record, to_affinities(result.affinities))
            if not find_differences(managers, result.grants, after):
                return _with_record(replace(state, grants=result.grants), after)
    return None


def _list_devices(record: PodRecord, devices: DeviceChoices) -> Sequence[PodDevices | None]:
    return devices.get(record.pod.uid) or [assume_devices(record)]


def _with_record(state: State, record: PodRecord) -> State:
    return replace(state, pods={**state.pods, record.pod.uid: record})


def without_pods(managers: Managers, state: State, uids: Sequence[str]) -> State:
    """Return the state without these pods and their allocations, even if those are on NUMA nodes that no longer exist."""
    cpu = remove_all(managers, Grants(state.grants.cpu), uids).cpu
    memory = state.grants.memory
    memory = MemoryState(memory.machine, without_keys(memory.entries, uids), without_keys(memory.pod_entries, uids))
    if managers.memory is not None:
        memory = replace(memory, machine=count(fresh_machine_state(managers.memory), memory).machine)
    return replace(state, grants=Grants(cpu, memory), pods=without_keys(state.pods, uids))


def fewest_to_release(candidates: Sequence[str], shortage: Callable[[Sequence[str]], int]) -> Sequence[str]:
    """Return the candidates that must give up their allocations to make the shortage as small as it can be.

    shortage: returns how much is still missing if the given candidates are released.
    """
    if not candidates or (least := shortage(candidates)) >= shortage(()):
        return ()
    needed = list(candidates)
    for uid in candidates:
        if (rest := [each for each in needed if each != uid]) and shortage(rest) <= least:
            needed = rest
    return needed
