"""Resizes pods with exclusive CPUs and pinned memory.

An increase adds to the current allocation, using the same topology hints and policy options as admission. It is deferred if it
does not fit now, and infeasible if it would not fit on an otherwise empty node. A rejected resize leaves the allocation
unchanged. Unlike in KEP-5554, a pod may shrink below its initial allocation (`pinfold.policies.start_cpus`).

Memory grows on the pod's NUMA nodes, and onto others only if these are full. With a topology policy, it prefers the nodes of the
CPUs, and then the nearest. The memory of a container with devices also follows its CPUs to further nodes.

A shrinking container keeps the CPUs beside its GPUs and pinned memory, then the fewest sockets and NUMA nodes, and then its first
allocation. Unpinned pages on a NUMA node that it leaves become remote.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from pinfold.model.cpuset import CPUSet, node_mask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import CPUState, FirstGrant, Grants, MemoryState, nodes_of
from pinfold.policies.accepted_cpus import (
    describe_restriction,
    effective_preferences,
    finish_restricted,
    hide_other_memory,
    restrict_for_pod,
    restrict_managers,
    usable_preferences,
    with_whole_cores,
)
from pinfold.policies.allocation.locality import sort_by_devices
from pinfold.policies.allocation.scopes import check_minimum_shared_pool
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.cpumanager.isolated import describe_free_ordinary_and_isolated_cpus
from pinfold.policies.cpumanager.static import CPUManager, numa_nodes_of
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests
from pinfold.policies.grants import fresh, release_surplus_cpus
from pinfold.policies.host_units.avoidance import avoid_confined_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager import static as memory_static
from pinfold.policies.memorymanager.growth import bytes_of, limit_request, narrow_blocks
from pinfold.policies.memorymanager.placement import has_free
from pinfold.policies.peak import find_peak, list_init_containers
from pinfold.policies.pods.cpu_preferences import granted_preferences
from pinfold.policies.rejection import RejectionError, SMTAlignmentError, TopologyAffinityError
from pinfold.policies.resize.draft import ResizeDraft
from pinfold.policies.resize.init_containers import release_init_memory, resize_init_containers
from pinfold.policies.resize.pod_level import resize_pod_level
from pinfold.policies.topologymanager.hints import Hint
from pinfold.policies.topologymanager.options import TopologyScope

type _NewDraft = Callable[[Managers, Grants], ResizeDraft]


class ResizeRejectionError(RejectionError):
    """A rejected resize of a pod with exclusive CPUs or pinned memory.

    never: whether the resize is infeasible, that is, rejected even on an otherwise empty node.
    reason: the identifier of the cause, for Events and metrics.
    """

    def __init__(self, message: str, *, never: bool, detail: str, hint: str = "") -> None:
        super().__init__(message, hint=hint or None)
        self.never = never
        self.reason = detail


@dataclass(frozen=True, slots=True)
class PinnedResize:
    """The result of an accepted resize of a pinned pod."""

    grants: Grants  # the allocations after the resize
    affinities: Mapping[str, Hint]  # container -> the hint that was merged for it


def resize_pinned(managers: Managers, grants: Grants, first: FirstGrant, old: Pod, new: Pod) -> PinnedResize:
    """Resize a manifest pod that has exclusive CPUs or pinned memory, or would have them at its new size.

    first: the pod's initial allocation. A container that is not part of it uses its current allocation instead.
    old: the pod at its allocated size.
    new: the pod at its desired size, which must have the same QoS class.

    Raises ResizeRejectionError if the resize is deferred or infeasible.
    """
    managers = with_whole_cores(managers, granted_preferences(new))
    check_cpu_counts(managers, grants, old, new)
    initial, asked = _find_initial_allocation(grants, first, new.uid), exclusive_requests(new, managers.gates)
    return _resize_or_reject(managers, grants, new, partial(ResizeDraft.of, initial=initial, asked=asked, pod=new))


def resize_freely(
    managers: Managers,
    grants: Grants,
    first: FirstGrant,
    asked: ExclusiveRequests,
    pod: Pod,
    devices: PodDevices | None,
    *,
    is_partial: bool = False,
    region: CPUSet | None = None,
) -> PinnedResize:
    """Resize without `check_cpu_counts`, so that a container in the shared pool may get exclusive CPUs.

    is_partial, region: see `ResizeDraft`.
    Raises ResizeRejectionError.
    """
    initial = _find_initial_allocation(grants, first, pod.uid)

    def new_draft(managers: Managers, grants: Grants) -> ResizeDraft:
        draft = ResizeDraft.of(managers, grants, initial, asked, pod)
        return replace(draft, devices=devices, may_pin=True, is_partial=is_partial, region=region)

    return _resize_or_reject(managers, grants, pod, new_draft)


def _resize_or_reject(managers: Managers, grants: Grants, pod: Pod, new_draft: _NewDraft) -> PinnedResize:
    managers.before_trial()
    try:
        usual = _try_resize(managers, grants, pod, new_draft)
    except (RejectionError, NotEnoughCPUs) as rejection:
        note, draft = "", new_draft(managers, grants)
        if managers.cpu is not None and managers.cpu.isolated and (draft.asked.cpus or draft.asked.pod_cpus):
            note = describe_free_ordinary_and_isolated_cpus(managers.cpu, managers.cpu.unallocated_cpus(grants.cpu))
        wanted = usable_preferences(grants, pod)
        note += describe_restriction(restrict_for_pod(managers, grants, pod)[-1], grants, wanted)
        try:
            _try_resize(managers, alone(managers, grants, pod.uid), pod, new_draft)
        except (RejectionError, NotEnoughCPUs) as never:
            raise ResizeRejectionError(
                f"{never}{note}", never=True, detail=_rejection_reason(never), hint=never.hint
            ) from never
        raise ResizeRejectionError(
            f"{rejection}{note}", never=False, detail=_rejection_reason(rejection), hint=rejection.hint
        ) from rejection
    if not (managers.config.confined_cpus or managers.start_cpus):
        return usual

    def resize_again(managers: Managers, grants: Grants) -> PinnedResize | None:
        try:
            return _try_resize(managers, grants, pod, new_draft)
        except RejectionError, NotEnoughCPUs:
            return None

    draft = new_draft(managers, grants)
    has_devices = draft.devices is not None and bool(draft.devices.containers)
    best, after = avoid_confined_cpus(managers, grants, pod.uid, usual, resize_again, has_devices=has_devices)
    return replace(best, grants=after)


def _rejection_reason(rejection: RejectionError | NotEnoughCPUs) -> str:
    return "OutOfcpu" if isinstance(rejection, NotEnoughCPUs) else rejection.reason


def _find_initial_allocation(grants: Grants, first: FirstGrant, uid: str) -> FirstGrant:
    """Return the pod's initial allocation if it is recorded, and otherwise its current one."""
    return FirstGrant(
        {**grants.cpu.entries.get(uid, {}), **first.cpus},
        {**grants.memory.entries.get(uid, {}), **first.memory},
        first.pod_cpus if first.pod_cpus is not None else grants.cpu.pod_entries.get(uid),
        first.pod_memory if first.pod_memory is not None else grants.memory.pod_entries.get(uid),
    )


def alone(managers: Managers, grants: Grants, uid: str) -> Grants:
    """Return the allocations that the node would have if this pod were its only pod."""
    empty = fresh(managers)
    entries, pod_cpus = grants.cpu.entries.get(uid, {}), grants.cpu.pod_entries.get(uid)
    memory, pod_memory = grants.memory.entries.get(uid, {}), grants.memory.pod_entries.get(uid)
    machine = dict(empty.memory.machine)
    for blocks in [pod_memory] if pod_memory is not None else memory.values():
        for block in blocks:
            nodes = block.nodes & node_mask(machine)  # empty if the memory policy is now None
            machine = memory_static.charge(machine, nodes, block.type, block.size)
    held = union([*entries.values(), pod_cpus or CPUSet()])
    return Grants(
        CPUState(empty.cpu.default - held, {uid: entries} if entries else {}, {uid: pod_cpus} if pod_cpus else {}),
        MemoryState(machine, {uid: memory} if memory else {}, {uid: pod_memory} if pod_memory is not None else {}),
    )


def _app_and_sidecar_containers(pod: Pod) -> list[Container]:
    return [container for container in pod.containers if container.kind is not ContainerKind.INIT]


def check_cpu_counts(managers: Managers, grants: Grants, old: Pod, new: Pod) -> None:
    """Raise ResizeRejectionError if a resize switches a container between exclusive and shared CPUs, or splits a core.

    A pod is checked at the level of its allocation, even if the topology scope changed after admission.
    """
    old_requests, new_requests = exclusive_requests(old, managers.gates), exclusive_requests(new, managers.gates)
    if managers.cpu is None:
        _reject_cpu_resize_under_none_policy(grants, old_requests, new_requests, new)
        return
    pod_cpus, entries = grants.cpu.pod_entries.get(new.uid), grants.cpu.entries.get(new.uid, {})
    is_unpinned = not entries and managers.effective_scope is TopologyScope.POD
    pod_level = new_requests.pod_level and (pod_cpus is not None or is_unpinned)
    if pod_level and (pod_cpus or new_requests.pod_cpus):
        _validate_cpu_resize(managers.cpu, f"pod {new.name}", new_requests.pod_cpus, pod_cpus or CPUSet())
    for container in _app_and_sidecar_containers(new) if pod_cpus or not pod_level else ():
        name = container.name
        held = entries.get(name, CPUSet()) if pod_cpus is None or name in old_requests.cpus else CPUSet()
        _validate_cpu_resize(managers.cpu, f'container "{name}"', new_requests.cpus.get(name, 0), held)


def _reject_cpu_resize_under_none_policy(
    grants: Grants, old_requests: ExclusiveRequests, new_requests: ExclusiveRequests, pod: Pod
) -> None:
    """Reject a change of the CPU count after the CPU policy has become `none`. The pod keeps its allocation."""
    pod_cpus = grants.cpu.pod_entries.get(pod.uid, CPUSet())
    held = union([pod_cpus, *grants.cpu.entries.get(pod.uid, {}).values()])
    if held and (old_requests.cpus, old_requests.pod_cpus) != (new_requests.cpus, new_requests.pod_cpus):
        raise ResizeRejectionError(
            f"Resize is infeasible: pod {pod.name} keeps the exclusive CPUs {held} until it terminates; "
            "they cannot be resized with cpuManagerPolicy none",
            never=True,
            detail="cpu_manager_policy_none",
            hint="recreate the pod, or set cpuManagerPolicy: static again",
        )


def _validate_cpu_resize(manager: CPUManager, display_name: str, desired_count: int, current_cpus: CPUSet) -> None:
    if current_cpus and not desired_count:
        raise ResizeRejectionError(
            f"Resize is infeasible: {display_name} keeps the exclusive CPUs {current_cpus} for its lifetime, but "
            "its new request is not a whole number of CPUs",
            never=True,
            detail="exclusiveness_changed",
            hint="request a whole number of CPUs",
        )
    if desired_count and not current_cpus:
        raise ResizeRejectionError(
            f"Resize is infeasible: {display_name} would need exclusive CPUs, "
            "but a running container cannot leave the shared pool",
            never=True,
            detail="exclusiveness_changed",
            hint="recreate the pod with this request, or use a fractional CPU request",
        )
    if desired_count != len(current_cpus) and not manager.allows(desired_count):
        smt = SMTAlignmentError.not_multiple(desired_count, manager.allocation_granularity)
        raise ResizeRejectionError(str(smt), never=True, detail=smt.reason, hint=smt.hint)


def _try_resize(managers: Managers, grants: Grants, pod: Pod, new_draft: _NewDraft) -> PinnedResize:
    """Resize within the CPUs that the pod accepts. There are several choices only for its first exclusive CPUs."""
    if not (wanted := effective_preferences(managers, grants, pod)):
        return _resize_with_whole_cores(managers, grants, new_draft)

    def attempt(restricted: Managers) -> PinnedResize:
        found = _resize_with_whole_cores(restricted, hide_other_memory(grants, wanted), new_draft)
        return replace(found, grants=finish_restricted(restricted, grants, found.grants, pod, wanted))

    choices = restrict_managers(managers, grants, pod, wanted)
    *first, last = sort_by_devices(managers, choices, new_draft(managers, grants).devices, grants.cpu.default, 0)
    for each in first:
        with suppress(RejectionError, NotEnoughCPUs):
            return attempt(each)
    return attempt(last)


def _resize_with_whole_cores(managers: Managers, grants: Grants, new_draft: _NewDraft) -> PinnedResize:
    """Resize in the kubelet's selection order. If that splits one of several uneven cores, search for whole cores."""
    try:
        return _resize(new_draft(managers, grants), grants)
    except SMTAlignmentError as misaligned:
        if managers.cpu is None or not managers.cpu.allocates_uneven_cores:
            raise
        searching = replace(managers, cpu=replace(managers.cpu, searches_cores=True))
        try:
            return _resize(new_draft(searching, grants), grants)
        except TopologyAffinityError:
            raise misaligned from None


def _resize(draft: ResizeDraft, grants: Grants) -> PinnedResize:
    if draft.pod_cpus is not None or draft.pod_memory is not None:
        resize_pod_level(draft)
    else:
        release_init_memory(draft)
        has_decrease = any(_is_decreased(draft, container) for container in _app_and_sidecar_containers(draft.pod))
        _resize_containers(draft)
        if has_decrease and not draft.is_partial:  # an increase that still waits can need the group
            _return_memory(draft)
        resize_init_containers(draft, lambda container: _init_container_numa_affinity(draft, container))
    after = _commit_resize(grants, draft)
    if _may_release_init_cpus(draft, grants.cpu):
        after = replace(after, cpu=release_surplus_cpus(draft.managers, after.cpu, draft.pod))
    check_minimum_shared_pool(draft.managers, grants.cpu.default, after.cpu.default, draft.pod)
    return PinnedResize(after, draft.affinities)


def _may_release_init_cpus(draft: ResizeDraft, before: CPUState) -> bool:
    """Return False if the CPUs beyond the peak request must stay until the init containers have finished.

    Those are the surplus of the admission, and cores of different sizes, which the release could split.
    """
    if draft.managers.cpu is None or draft.managers.cpu.searches_cores:
        return False
    return release_surplus_cpus(draft.managers, before, draft.pod) is before


def _commit_resize(grants: Grants, draft: ResizeDraft) -> Grants:
    uid = draft.pod.uid
    cpu = replace(grants.cpu, default=draft.shared_cpu_pool)
    memory = replace(grants.memory, machine=draft.machine)
    if entries := {name: cpus for name, cpus in draft.cpus.items() if cpus}:
        cpu = replace(cpu, entries={**cpu.entries, uid: entries})
    if draft.pod_cpus:
        cpu = replace(cpu, pod_entries={**cpu.pod_entries, uid: draft.pod_cpus})
    if draft.memory:
        memory = replace(memory, entries={**memory.entries, uid: draft.memory})
    if draft.pod_memory is not None:
        memory = replace(memory, pod_entries={**memory.pod_entries, uid: draft.pod_memory})
    return Grants(cpu, memory)


def _resize_containers(draft: ResizeDraft) -> None:
    """Resize a pod that has no pod-level allocation: apply all decreases first, then the increases in spec order.

    Each increase uses the container's topology hint, or the pod's hint if the topology scope is `pod`.
    Raises RejectionError or NotEnoughCPUs.
    """
    containers = [each for each in draft.pod.containers if each.kind is not ContainerKind.INIT]
    for container in containers:
        _scale_down_container(draft, container)
    growing = [each for each in containers if _additional_cpus_needed(draft, each) or _is_memory_increased(draft, each)]
    if not growing:
        return
    for_pod = None
    if draft.managers.effective_scope is TopologyScope.POD:
        held = union(draft.cpus.values()) - draft.idle
        increase = sum(_additional_cpus_needed(draft, each) for each in growing)
        draft.pod_nodes = draft.plan_nodes(held, len(held) + increase)
        for_pod = _pod_numa_affinity(draft)
    for container in growing:
        _scale_up_container(draft, container, for_pod or _container_numa_affinity(draft, container))


def _desired_cpu_count(draft: ResizeDraft, container: Container) -> int:
    return draft.asked.cpus.get(container.name, 0)


def _additional_cpus_needed(draft: ResizeDraft, container: Container) -> int:
    held = draft.cpus.get(container.name, CPUSet())
    may_grow = (held or draft.may_pin) and not draft.keeps_cpus
    return max(_desired_cpu_count(draft, container) - len(held), 0) if may_grow else 0


def _is_memory_increased(draft: ResizeDraft, container: Container) -> bool:
    held = bytes_of(draft.memory, container.name)
    wanted = draft.asked.memory.get(container.name, {})
    may_grow = container.name in draft.memory or draft.may_pin
    return may_grow and any(size > held.get(kind, 0) for kind, size in wanted.items())


def _is_memory_decreased(draft: ResizeDraft, container: Container) -> bool:
    wanted = draft.asked.memory.get(container.name)
    # the container is not eligible for pinned memory with the current feature gates and scope, so its allocation is
    # unchanged
    if wanted is None:
        return False
    return any(size > wanted.get(kind, 0) for kind, size in bytes_of(draft.memory, container.name).items())


def _is_decreased(draft: ResizeDraft, container: Container) -> bool:
    """A container that has left its exclusive CPUs for the shared pool also counts."""
    had = draft.cpus.get(container.name) or draft.initial.cpus.get(container.name, CPUSet())
    return _desired_cpu_count(draft, container) < len(had) or _is_memory_decreased(draft, container)


def _return_memory(draft: ResizeDraft) -> None:
    """Let the memory return to its initial NUMA nodes, if the CPUs no longer need the others."""
    homes = {
        name: draft.find_memory_home(draft.initial.memory.get(name, ()), blocks, draft.cpus.get(name, CPUSet()))
        for name, blocks in draft.memory.items()
    }
    memory, machine = narrow_blocks(draft.machine, draft.memory, homes)
    if has_free(machine, _find_init_remainder(draft), union_of(map(nodes_of, memory.values()))):
        draft.memory, draft.machine = memory, machine


def _scale_down_container(draft: ResizeDraft, container: Container) -> None:
    name = container.name
    if _is_memory_decreased(draft, container):  # first, because the remaining CPUs are those near the remaining memory
        first = draft.find_memory_floor(name) if _may_return_to_initial_nodes(draft, name) else ()
        sizes = limit_request(draft.asked.memory[name], draft.memory[name])  # it may also lack hugepages
        draft.memory[name] = draft.resize_blocks(draft.memory[name], first, sizes, None)
    held, total = draft.cpus.get(name), _desired_cpu_count(draft, container)
    if held and not draft.keeps_cpus and total < len(held):
        draft.cpus[name] = draft.shrunk(held, CPUSet(), total, name)
        draft.give_back(held)


def _may_return_to_initial_nodes(draft: ResizeDraft, name: str) -> bool:
    """Return whether a shrinking container's initial NUMA nodes also hold what the init containers need beyond the others."""
    if not (remainder := _find_init_remainder(draft)):
        return True
    machine = memory_static.release(draft.machine, draft.memory[name])
    return has_free(machine, remainder + Counter(draft.asked.memory[name]), nodes_of(draft.find_memory_floor(name)))


def _find_init_remainder(draft: ResizeDraft) -> Counter[str]:
    """Return the bytes that the init containers need beyond the other containers."""
    lasting = without_keys(draft.asked.memory, list_init_containers(draft.pod))
    return Counter(draft.peak.memory) - Counter(find_peak(draft.pod, {}, lasting).memory)


def _scale_up_container(draft: ResizeDraft, container: Container, affinity: Hint) -> None:
    name = container.name
    draft.affinities[name] = affinity
    if _additional_cpus_needed(draft, container):
        draft.cpus[name] = draft.grown(
            draft.cpus.get(name, CPUSet()), _desired_cpu_count(draft, container), affinity, name
        )
    if _is_memory_increased(draft, container):
        first = draft.find_memory_floor(name)
        draft.memory[name] = draft.resize_blocks(draft.memory.get(name, ()), first, draft.asked.memory[name], affinity)


def _container_numa_affinity(draft: ResizeDraft, container: Container) -> Hint:
    name = container.name
    held = draft.cpus.get(name, CPUSet())
    blocks = draft.memory.get(name, ())
    return draft.merged(
        draft.cpu_provider(held, max(_desired_cpu_count(draft, container), len(held))),
        draft.memory_provider(
            [blocks],
            draft.asked.memory.get(name, {}) if blocks or draft.may_pin else {},
            grows=_is_memory_increased(draft, container),
            nodes=nodes_of(blocks),
        ),
        name if draft.may_pin and not held else None,
        draft.plan_nodes(held, _desired_cpu_count(draft, container), name),
    )


def _init_container_numa_affinity(draft: ResizeDraft, container: Container) -> Hint:
    """Return the merged topology hint for scaling up an init container.

    The container's memory stays on its current NUMA nodes if it fits there.
    """
    held, blocks = draft.cpus.get(container.name, CPUSet()), draft.memory.get(container.name, ())
    return draft.merged(
        draft.cpu_provider(held, max(_desired_cpu_count(draft, container), len(held))),
        draft.memory_provider(
            [blocks], draft.asked.memory.get(container.name, {}), grows=False, nodes=nodes_of(blocks)
        ),
        planned=draft.plan_nodes(held, _desired_cpu_count(draft, container), container.name),
    )


def _pod_numa_affinity(draft: ResizeDraft) -> Hint:
    """Return the merged topology hint for the pod's total request. The hint includes the pod's current NUMA nodes."""
    held = union(draft.cpus.values())
    try:
        return _merge_pod_hints(draft, held, draft.peak.cpus)
    except TopologyAffinityError:
        if not draft.idle or (numa_nodes_of(draft.managers.machine.topology, held) or 0).bit_count() < 2:
            raise
        # A repair or a reboot can leave an init container's CPUs on other NUMA nodes. They do not bind the others.
        lasting = without_keys(draft.asked.cpus, list_init_containers(draft.pod))
        return _merge_pod_hints(draft, held - draft.idle, sum(lasting.values()))


def _merge_pod_hints(draft: ResizeDraft, held: CPUSet, total: int) -> Hint:
    pod = draft.pod
    blocks = list(draft.memory.values())
    return draft.merged(
        draft.cpu_provider(held, max(total, len(held)), of_containers=True),
        draft.memory_provider(
            blocks,
            draft.peak.memory if blocks else {},
            grows=any(
                _is_memory_increased(draft, each) for each in pod.containers if each.kind is not ContainerKind.INIT
            ),
            nodes=union_of(map(nodes_of, blocks)),
        ),
        "" if draft.may_pin and not held else None,
        draft.pod_nodes,
    )
