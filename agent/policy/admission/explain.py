"""Why a pod is admitted or refused, in numbers: its requests, each NUMA node, who holds what, what would fit.

Computed after the decision from the same values, so that decisions cost nothing extra.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from agent.model.cpuset import CPUSet, NodeMask, node_ids
from agent.model.pod import Container, Pod, most_at_once, page_bytes
from agent.model.quantity import Quantity
from agent.model.state import Grants, PodRecord
from agent.policy.admission.eligibility import ExclusiveRequests, exclusive_requests, requests_in_scope
from agent.policy.admission.result import AdmissionResult, MergeStep
from agent.policy.admission.sharing import SharingReason, why_shared
from agent.policy.available import available
from agent.policy.cpumanager.static import CPUManager, numa_nodes_of
from agent.policy.grants import holds, remove
from agent.policy.managers import Managers
from agent.policy.memorymanager.hugepages import FreeHugepages
from agent.policy.memorymanager.static import pod_request
from agent.policy.memorymanager.tables import charged_blocks

Judge = Callable[[Grants, Pod], AdmissionResult]
_STEP = 2**20  # bytes: smaller differences of memory do not help
MAX_CANDIDATES = 100  # pods tried one by one; bounds the cost on a full node


@dataclass(frozen=True, slots=True)
class NUMAReport:
    """One resource on one NUMA node, in CPUs or bytes that pods can have exclusively."""

    node: int
    capacity: int
    free: int  # what one pod can get there now
    held: Mapping[str, int]  # owner -> amount
    # If the node's memory is grouped with that of others: all of these nodes, and what is free on this one for a pod on them.
    group: NodeMask = 0
    free_in_group: int = 0


@dataclass(frozen=True, slots=True)
class ResourceReport:
    """One resource of the pod."""

    resource: str
    asked: int  # the most that the pod holds at one time, CPUs or bytes
    nodes: tuple[NUMAReport, ...]

    @property
    def free(self) -> int:
        return sum(node.free for node in self.nodes)


@dataclass(frozen=True, slots=True)
class Nearest:
    """A smaller request that would be admitted now."""

    container: str  # "" for the pod's own resources
    resource: str
    asked: int
    fits: int  # the amount instead of `asked`


@dataclass(frozen=True, slots=True)
class Derivation:
    """Everything behind one decision."""

    pod: Pod
    exclusive_requests: ExclusiveRequests
    admitted: bool
    reason: str
    message: str
    hint: str
    resources: tuple[ResourceReport, ...]
    merges: tuple[MergeStep, ...]
    exact: bool
    nearest: Nearest | None = None
    pods_in_the_way: tuple[str, ...] = ()  # the end of any one of these pods would let this pod in
    all_in_the_way: tuple[str, ...] = ()  # where no single one is enough: pods that have to end together
    rule: str = ""  # what decided, in words
    cpu_nodes: Mapping[str, NodeMask] = field(
        default_factory=dict
    )  # container, "" for the pod -> where its own CPUs are
    shared: Mapping[str, SharingReason] = field(default_factory=dict)  # container -> why it has no exclusive CPUs


def derive(
    managers: Managers,
    grants: Grants,
    pod: Pod,
    verdict: AdmissionResult,
    owners: Mapping[str, str],
    judge: Judge,
    records: Iterable[PodRecord] = (),
    hugepages: FreeHugepages | None = None,
    *,
    is_paused: bool = False,
) -> Derivation:
    """Explain a verdict about `pod` on a node with these grants.

    owners: pod UID -> name for people. judge: the whole admission, to try smaller requests and emptier nodes with.
    records: of the pods that hold the grants. hugepages: what is really free. is_paused: nothing exclusive is given.
    """
    asked = exclusive_requests(pod, managers.gates)
    room = available(managers, grants, records, paused=is_paused, hugepages=hugepages)
    derivation = Derivation(
        pod,
        asked,
        verdict.admitted,
        verdict.reason,
        verdict.message,
        verdict.hint,
        tuple(_resources(managers, grants, pod, owners, room)),
        verdict.merges,
        verdict.exact,
        rule=verdict.rule or _admitted_rule(managers, grants, pod, verdict),
        cpu_nodes=_cpu_nodes_of(managers, pod, verdict),
        shared=why_shared(pod, managers),
    )
    if verdict.admitted:
        return derivation
    anyone = pods_in_the_way(managers, grants, pod, owners, judge)
    return replace(
        derivation,
        nearest=nearest_fit(grants, pod, asked, judge, 1 if managers.cpu is None else managers.cpu.step),
        pods_in_the_way=anyone,
        all_in_the_way=() if anyone else all_in_the_way(managers, grants, pod, owners, judge),
    )


def _cpu_nodes_of(managers: Managers, pod: Pod, verdict: AdmissionResult) -> dict[str, NodeMask]:
    """The NUMA nodes of the exclusive CPUs for each merge: they can be others than the hint's."""
    entries = verdict.grants.cpu.entries.get(pod.uid, {})
    found = {}
    for name in {step.container for step in verdict.merges} if verdict.admitted else ():
        cpus = entries.get(name, CPUSet()) if name else verdict.grants.cpu.held_by(pod.uid)
        found[name] = numa_nodes_of(managers.machine.topology, cpus) or 0
    return found


def _admitted_rule(managers: Managers, grants: Grants, pod: Pod, verdict: AdmissionResult) -> str:
    """Why there was nothing to refuse."""
    policy = managers.topology.name
    if holds(grants, pod.uid):
        return "a pod that holds its grants keeps them, before anything is checked"
    if managers.cpu is None:
        return "cpuManagerPolicy none: no container gets CPUs of its own"
    if not holds(verdict.grants, pod.uid):
        return "no container qualifies for exclusive CPUs, so the pod runs in the shared pool"
    if not managers.aligned:
        return "topologyManagerPolicy none asks for no alignment; what was asked for is free"
    if all(step.merged.best.preferred for step in verdict.merges):
        return f"topologyManagerPolicy {policy} found a preferred place"
    return f"topologyManagerPolicy {policy} found no preferred place and takes the best of the others"


def asked_amounts(managers: Managers, pod: Pod) -> Mapping[str, int]:
    """What the pod asks of the resource managers in force: the most it holds at one time, CPUs or bytes by resource."""
    asked = requests_in_scope(managers, pod)
    amounts: dict[str, int] = {}
    if managers.cpu is not None:
        counts = [(c.kind, asked.cpus.get(c.name, 0)) for c in pod.containers]
        amounts["cpu"] = asked.pod_cpus or most_at_once(counts)
    if managers.memory is not None:
        request = asked.pod_memory or (pod_request(pod) if asked.memory else {})
        amounts.update({resource: request[resource] for resource in sorted(request)})
    return amounts


def _resources(
    managers: Managers,
    grants: Grants,
    pod: Pod,
    owners: Mapping[str, str],
    room: Mapping[int, Mapping[str, int]],
) -> Iterator[ResourceReport]:
    for resource, amount in asked_amounts(managers, pod).items():
        if resource == "cpu":
            assert managers.cpu is not None
            yield ResourceReport(resource, amount, tuple(_cpu_nodes(managers.cpu, grants, owners, room)))
        else:
            yield ResourceReport(resource, amount, tuple(_memory_nodes(grants, resource, owners, room)))


def _cpu_nodes(
    manager: CPUManager, grants: Grants, owners: Mapping[str, str], room: Mapping[int, Mapping[str, int]]
) -> Iterator[NUMAReport]:
    cpu = grants.cpu
    for node, mask in manager.topology.numa_masks.items():
        held: dict[str, int] = {}
        for uid in {**cpu.entries, **cpu.pod_entries}:
            if owned := cpu.held_by(uid).mask & mask:
                held[owners.get(uid, uid)] = owned.bit_count()
        yield NUMAReport(node, (manager.allocatable.mask & mask).bit_count(), room[node]["cpu"], held)


def _memory_nodes(
    grants: Grants, resource: str, owners: Mapping[str, str], room: Mapping[int, Mapping[str, int]]
) -> Iterator[NUMAReport]:
    """A block over several nodes is shown whole on each of them: its split is not what the policy decides by."""
    memory = grants.memory
    for node, state in sorted(memory.machine.items()):
        table = state.memory.get(resource)
        if table is None:
            continue
        held: dict[str, int] = {}
        for uid in {**memory.entries, **memory.pod_entries}:
            blocks = charged_blocks(memory, uid)
            size = sum(block.size for block in blocks if block.type == resource and block.nodes >> node & 1)
            if size:
                held[owners.get(uid, uid)] = size
        group = (state.cells, table.free) if state.cells.bit_count() > 1 else (0, 0)
        yield NUMAReport(node, table.allocatable, room[node][resource], held, *group)


def aligned_nodes(mask: NodeMask | None) -> str:
    """A hint's nodes for people."""
    if mask is None:
        return "any NUMA node"
    return "no NUMA node" if mask == 0 else "NUMA " + ",".join(map(str, node_ids(mask)))


def nearest_fit(grants: Grants, pod: Pod, asked: ExclusiveRequests, judge: Judge, cpu_step: int = 1) -> Nearest | None:
    """The largest smaller amount of one container's (or the pod's) CPUs, else memory, that would be admitted; None if none.

    cpu_step: only multiples of this many CPUs can be granted.
    """
    if asked.pod_cpus:
        counts = {"": asked.pod_cpus}
    else:
        counts = {name: asked.cpus[name] for name in sorted(asked.cpus, key=lambda name: -asked.cpus[name])}
    for name, count in counts.items():
        fits = _largest((count - 1) // cpu_step, _Trial(grants, pod, name, "cpu", cpu_step, judge).fits)
        if fits is not None:
            return Nearest(name, "cpu", count, fits * cpu_step)
    sizes = {"": asked.pod_memory} if asked.pod_memory else dict(asked.memory)
    for name, request in sizes.items():
        for resource, size in sorted(request.items()):
            step = page_bytes(resource) or _STEP
            fits = _largest((size - 1) // step, _Trial(grants, pod, name, resource, step, judge).fits)
            if fits is not None:
                return Nearest(name, resource, size, fits * step)
    return None


@dataclass(frozen=True, slots=True)
class _Trial:
    """The pod with another amount of one resource in one container."""

    grants: Grants
    pod: Pod
    container: str
    resource: str
    unit: int  # what one step of the amount stands for
    judge: Judge

    def fits(self, amount: int) -> bool:
        changed = _resized(self.pod, self.container, self.resource, amount * self.unit)
        return self.judge(self.grants, changed).admitted


def _largest(top: int, fits: Callable[[int], bool]) -> int | None:
    """The largest amount of 1..top that fits, by bisection: near enough where fitting is not monotonous."""
    low, high, best = 1, top, None
    while low <= high:
        middle = (low + high + 1) // 2
        if fits(middle):
            best, low = middle, middle + 1
        else:
            high = middle - 1
    return best


def _resized(pod: Pod, name: str, resource: str, amount: int) -> Pod:
    """The pod with another amount as request and limit of one container ("" = the pod's own resources)."""
    quantity = Quantity.of(amount)
    if name == "" and pod.resources is not None:
        return replace(
            pod, uid="", resources=_with(Container("", resources=pod.resources), resource, quantity).resources
        )
    containers = tuple(_with(c, resource, quantity) if c.name == name else c for c in pod.containers)
    return replace(pod, uid="", containers=containers)


def _with(container: Container, resource: str, quantity: Quantity) -> Container:
    resources = replace(
        container.resources,
        requests={**container.resources.requests, resource: quantity},
        limits={**container.resources.limits, resource: quantity},
    )
    return replace(container, resources=resources)


def pods_in_the_way(
    managers: Managers, grants: Grants, pod: Pod, owners: Mapping[str, str], judge: Judge
) -> tuple[str, ...]:
    """Pods that hold something, of which the end of any one alone would let this pod in; the first MAX_CANDIDATES are tried."""
    candidates = [uid for uid in owners if holds(grants, uid)][:MAX_CANDIDATES]
    return tuple(owners[uid] for uid in candidates if judge(remove(managers, grants, uid), pod).admitted)


def all_in_the_way(
    managers: Managers, grants: Grants, pod: Pod, owners: Mapping[str, str], judge: Judge
) -> tuple[str, ...]:
    """Pods that have to end together to let this pod in, none of them in vain; the newest are asked to go first.

    () where even an empty node would not do, or where more than MAX_CANDIDATES would have to be tried.
    """
    newest = [uid for uid in reversed(list(owners)) if holds(grants, uid)]

    def fits_without(uids: Sequence[str]) -> bool:
        left = grants
        for uid in uids:
            left = remove(managers, left, uid)
        return judge(left, pod).admitted

    low, high = 1, len(newest)
    if not newest or not fits_without(newest):
        return ()
    while low < high:  # more room is not always enough (a hint may move), so this finds some prefix, near the shortest
        middle = (low + high) // 2
        low, high = (low, middle) if fits_without(newest[:middle]) else (middle + 1, high)
    going = newest[:high]
    if high > MAX_CANDIDATES:
        return ()
    for uid in newest[:high]:
        fewer = [other for other in going if other != uid]
        if fits_without(fewer):
            going = fewer
    return tuple(owners[uid] for uid in going)
