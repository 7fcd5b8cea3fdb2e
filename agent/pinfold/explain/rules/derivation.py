"""Computes the details of an admission decision for `pinfold explain`.

The details are the pod's requests, the free and allocated resources of each NUMA node, and a smaller request that
would fit. They are computed after the decision, so they do not slow down admission.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate

from pinfold.explain.rules.sharing_reasons import SharingReason, find_sharing_reasons
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids
from pinfold.model.pod import MEMORY, Container, Pod, most_at_once, page_bytes
from pinfold.model.problems import describe_failure
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.state import Grants, PodRecord
from pinfold.policies.accepted_cpus import restrict_for_pod
from pinfold.policies.allocation.result import AdmissionResult, MergeStep
from pinfold.policies.available import available
from pinfold.policies.cpumanager.static import CPUManager, exclusive_cpus, numa_nodes_of
from pinfold.policies.cpumanager.whole_cores import whole_core_counts
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests, exclusive_requests_in_scope
from pinfold.policies.grants import ResizeReservation, holds, remove
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.memorymanager.static import pod_request
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.requests import SizingOptions, aggregate_container_requests
from pinfold.policies.resize_reservations import effective_reservations
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope

type Judge = Callable[[Grants, Pod], AdmissionResult]
_MEMORY_STEP_BYTES = 2**20  # bytes; the granularity of suggested memory requests
MAX_CANDIDATES = 100  # pods tried one by one; bounds the cost on a full node
MAX_SIZE_TRIALS = 128  # trial admissions in one search for a size


@dataclass(frozen=True, slots=True)
class NUMAReport:
    """The capacity and usage of one resource on one NUMA node, in assignable CPUs or allocatable bytes."""

    node: int
    capacity: int
    free: int  # the amount that a new pod can be allocated on this NUMA node
    held: Mapping[str, int]  # owner -> amount
    # If the node belongs to a multi-node memory group: the group's nodes, and this node's free bytes within the group.
    group: NodeMask = 0
    free_in_group: int = 0
    # pod -> the unallocated amount that is kept for its resize or for what it has lost; not part of `free`
    set_aside: Mapping[str, int] = frozendict()


@dataclass(frozen=True, slots=True)
class ResourceReport:
    """A pod's request for one resource, and that resource's availability on each NUMA node."""

    resource: str
    asked: int  # the pod's peak request, in CPUs or bytes
    nodes: tuple[NUMAReport, ...]

    @property
    def free(self) -> int:
        return sum(node.free for node in self.nodes)


@dataclass(frozen=True, slots=True)
class Nearest:
    """A reduced request with which a rejected pod would be admitted now."""

    container: str  # "" for pod-level resources
    resource: str
    asked: int
    fits: int  # the largest request that would be admitted


@dataclass(frozen=True, slots=True)
class Derivation:
    """The details behind one admission decision, as `pinfold explain` shows them."""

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
    pods_in_the_way: tuple[str, ...] = ()  # deleting any one of these pods would get this pod admitted
    all_in_the_way: tuple[str, ...] = ()  # if no single pod is enough: pods that must all be deleted
    rule: str = ""  # a description of the deciding rule
    # container ("" for the pod) -> the NUMA nodes of its exclusive CPUs
    cpu_nodes: Mapping[str, NodeMask] = frozendict()
    shared: Mapping[str, SharingReason] = frozendict()  # container -> why it has no exclusive CPUs


def contain_search_errors[Verdict: (AdmissionResult, Derivation)](
    verdict: Verdict, search: Callable[[], Verdict]
) -> Verdict:
    """Return the verdict with the advice that `search` adds. If the search fails, the hint names the error."""
    try:
        return search()
    except Exception as error:  # noqa: BLE001 - `pinfold pin` needs the verdict
        return replace(verdict, hint=str(describe_failure("no advice is available", error)))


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
    """Explain why `pod` is admitted or rejected on a node with these allocations.

    owners: the display name of each pod, by UID.
    judge: a function that runs a trial admission, to test smaller requests and the removal of other pods.
    records: the records of the pods that have allocations.
    hugepages: the free hugepages that the kernel reports.
    is_paused: whether the agent is paused, and so makes no exclusive allocations.
    """
    asked = exclusive_requests(pod, managers.gates)
    records = list(records)
    room = available(managers, grants, records, paused=is_paused, hugepages=hugepages)
    reservations = effective_reservations(managers, grants, records)
    reports = _build_resource_reports(managers, grants, pod, owners, room)
    derivation = Derivation(
        pod,
        asked,
        verdict.admitted,
        verdict.reason,
        verdict.message,
        verdict.hint,
        tuple(_with_reservations(managers, report, reservations) for report in reports),
        verdict.merges,
        verdict.exact,
        rule=verdict.rule or _describe_admission_rule(managers, grants, pod, verdict),
        cpu_nodes=_numa_nodes_by_container(managers, pod, verdict),
        shared=find_sharing_reasons(pod, managers),
    )
    if verdict.admitted:
        return derivation

    def search() -> Derivation:
        anyone = pods_in_the_way(managers, grants, pod, owners, judge)
        return replace(
            derivation,
            nearest=find_smaller_request(managers, grants, pod, judge),
            pods_in_the_way=anyone,
            all_in_the_way=() if anyone else all_in_the_way(managers, grants, pod, owners, judge),
        )

    return contain_search_errors(derivation, search)


def _numa_nodes_by_container(managers: Managers, pod: Pod, result: AdmissionResult) -> dict[str, NodeMask]:
    """Return the NUMA nodes on which each container was allocated exclusive CPUs, which can differ from the hinted nodes."""
    entries = result.grants.cpu.entries.get(pod.uid, {})
    found = {}
    for name in {step.container for step in result.merges} if result.admitted else ():
        cpus = entries.get(name, CPUSet()) if name else result.grants.cpu.held_by(pod.uid)
        found[name] = numa_nodes_of(managers.machine.topology, cpus) or 0
    return found


def _describe_admission_rule(managers: Managers, grants: Grants, pod: Pod, result: AdmissionResult) -> str:
    """Describe the rule under which the pod was admitted."""
    policy = managers.topology.name
    if holds(grants, pod.uid):
        return "already admitted; its allocation is unchanged"
    if managers.cpu is None:
        return "cpuManagerPolicy is none: no container gets exclusive CPUs"
    if not holds(result.grants, pod.uid):
        return "no container qualifies for exclusive CPUs, so the pod runs in the shared pool"
    if not managers.aligned:
        return "topologyManagerPolicy none requires no NUMA alignment, and the requested resources are free"
    if all(step.merged.best.preferred for step in result.merges):
        return f"topologyManagerPolicy {policy} found a preferred NUMA alignment"
    return f"topologyManagerPolicy {policy} found no preferred NUMA alignment and uses the best available one"


def asked_amounts(managers: Managers, pod: Pod) -> Mapping[str, int]:
    """Return the pod's peak requests for exclusive CPUs and pinned memory (in bytes), by resource name.

    Resources whose manager is disabled are omitted.
    """
    asked = exclusive_requests_in_scope(managers, pod)
    amounts: dict[str, int] = {}
    if managers.cpu is not None:
        counts = [(c.kind, asked.cpus.get(c.name, 0)) for c in pod.containers]
        amounts["cpu"] = asked.pod_cpus or most_at_once(counts)
    if managers.memory is not None:
        request = asked.pod_memory or (pod_request(pod) if asked.memory else {})
        amounts.update({resource: request[resource] for resource in sorted(request)})
    return amounts


def _build_resource_reports(
    managers: Managers,
    grants: Grants,
    pod: Pod,
    pod_names: Mapping[str, str],
    available_by_numa_node: Mapping[int, Mapping[str, int]],
) -> Iterator[ResourceReport]:
    for resource, amount in asked_amounts(managers, pod).items():
        if resource == "cpu":
            assert managers.cpu is not None
            yield ResourceReport(
                resource,
                amount,
                tuple(_cpu_usage_by_numa_node(managers.cpu, grants, pod_names, available_by_numa_node)),
            )
        else:
            yield ResourceReport(
                resource, amount, tuple(_memory_usage_by_numa_node(grants, resource, pod_names, available_by_numa_node))
            )


def _with_reservations(
    managers: Managers, report: ResourceReport, reservations: Sequence[ResizeReservation]
) -> ResourceReport:
    """Add what each waiting pod keeps from new pods on each NUMA node."""

    def measure(reservation: ResizeReservation, node: int) -> int:
        if report.resource == "cpu":
            return len(reservation.cpus & CPUSet(managers.machine.topology.numa_masks[node]))
        return reservation.memory.get(node, 0) if report.resource == MEMORY else 0

    nodes = []
    for numa in report.nodes:
        set_aside = {each.pod: amount for each in reservations if (amount := measure(each, numa.node))}
        nodes.append(replace(numa, set_aside=set_aside))
    return replace(report, nodes=tuple(nodes))


def _cpu_usage_by_numa_node(
    manager: CPUManager,
    grants: Grants,
    pod_names: Mapping[str, str],
    available_by_numa_node: Mapping[int, Mapping[str, int]],
) -> Iterator[NUMAReport]:
    cpu = grants.cpu
    for node, mask in manager.topology.numa_masks.items():
        held: dict[str, int] = {}
        for uid in {**cpu.entries, **cpu.pod_entries}:
            if owned := cpu.held_by(uid).mask & mask:
                held[pod_names.get(uid, uid)] = owned.bit_count()
        yield NUMAReport(node, (manager.allocatable.mask & mask).bit_count(), available_by_numa_node[node]["cpu"], held)


def _memory_usage_by_numa_node(
    grants: Grants, resource: str, pod_names: Mapping[str, str], available_by_numa_node: Mapping[int, Mapping[str, int]]
) -> Iterator[NUMAReport]:
    """Yield the usage of one memory resource on each NUMA node.

    An allocation that spans several NUMA nodes is shown in full on each of them, because the memory manager does not
    track how an allocation is split among nodes.
    """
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
                held[pod_names.get(uid, uid)] = size
        group = (state.cells, table.free) if state.cells.bit_count() > 1 else (0, 0)
        yield NUMAReport(node, table.allocatable, available_by_numa_node[node][resource], held, *group)


def aligned_nodes(mask: NodeMask | None) -> str:
    """Format a hint's NUMA nodes for display."""
    if mask is None:
        return "any NUMA node"
    return "no NUMA node" if mask == 0 else "NUMA " + ",".join(map(str, node_ids(mask)))


def find_smaller_request(managers: Managers, grants: Grants, pod: Pod, judge: Judge) -> Nearest | None:
    """Return the size that `explain` and every hint offer to a rejected pod; None if no single smaller request fits."""
    restricted = restrict_for_pod(managers, grants, pod)[-1]
    asked = exclusive_requests(pod, managers.gates)
    return nearest_fit(
        grants,
        pod,
        asked,
        judge,
        _cpu_step(restricted),
        thresholds=_list_thresholds(restricted, grants),
        pins_pod_level=managers.effective_scope is TopologyScope.POD,
    )


def find_larger_request(managers: Managers, grants: Grants, pod: Pod, judge: Judge) -> Nearest | None:
    """Return the next larger CPU request that fits, such as one that spans as many NUMA nodes as the pod's devices."""
    restricted = restrict_for_pod(managers, grants, pod)[-1]
    search = _SizeSearch(grants, pod, judge, _list_thresholds(restricted, grants))
    for name, count in _list_cpu_requests(exclusive_requests(pod, managers.gates)):
        for size in search.list_starts(name, "cpu", count, _cpu_step(restricted)):
            if size > count and search.fits(name, "cpu", size):
                return Nearest(name, "cpu", count, size)
    return None


def fits_at_smallest_size(managers: Managers, grants: Grants, pod: Pod, judge: Judge) -> bool:
    """Return whether the pod is admitted if all of its exclusive requests are reduced together."""
    asked = exclusive_requests(pod, managers.gates)
    step = _cpu_step(restrict_for_pod(managers, grants, pod)[-1])
    for name, count in _list_cpu_requests(asked):
        pod = _pod_with_resource_amount(pod, name, "cpu", min(count, step if name else step * len(pod.containers)))
    for name, request in {"": asked.pod_memory or {}, **asked.memory}.items():
        for resource, size in request.items():
            least = _memory_step(resource) * (1 if name else len(pod.containers))
            pod = _pod_with_resource_amount(pod, name, resource, min(size, least))
    return judge(grants, pod).admitted


def with_next_cpu_count(managers: Managers, grants: Grants, pod: Pod, request: Nearest) -> Pod:
    """Return the pod with the next CPU count above the one that fits. Its rejection shows what limits the request."""
    step = _cpu_step(restrict_for_pod(managers, grants, pod)[-1])
    return _pod_with_resource_amount(pod, request.container, "cpu", request.fits + step)


def _cpu_step(managers: Managers) -> int:
    return 1 if managers.cpu is None else managers.cpu.allocation_granularity


def _memory_step(resource: str) -> int:
    return page_bytes(resource) or _MEMORY_STEP_BYTES


def _list_cpu_requests(asked: ExclusiveRequests) -> list[tuple[str, int]]:
    """Return the exclusive CPU counts by container, largest first. The name "" is the pod-level request."""
    containers = sorted(asked.cpus.items(), key=lambda item: -item[1])
    return [("", asked.pod_cpus), *containers] if asked.pod_cpus else containers


def _list_thresholds(managers: Managers, grants: Grants) -> dict[str, list[int]]:
    """Return, by resource, the amounts that this node may admit although it rejects the next smaller one.

    Such an amount needs one more NUMA node, or is a sum of whole cores of different sizes.
    """
    capacities = {"cpu": list(managers.numa_cpu_capacities.values())}
    for node in grants.memory.machine.values():
        for resource, table in node.memory.items():
            capacities.setdefault(resource, []).append(table.allocatable)
    may_span = managers.topology.name is not TopologyPolicyName.SINGLE_NUMA_NODE
    thresholds = {}
    if managers.aligned and may_span:
        for resource, sizes in capacities.items():
            thresholds[resource] = [total + 1 for total in accumulate(sorted(sizes, reverse=True)[:-1])]
    if (manager := managers.cpu) is not None and manager.allocates_uneven_cores:
        free = manager.unallocated_cpus(grants.cpu) - manager.reserved
        thresholds["cpu"] = list(
            whole_core_counts(manager.topology, free, len(free) if may_span else max(capacities["cpu"]))
        )
    return thresholds


def nearest_fit(
    grants: Grants,
    pod: Pod,
    asked: ExclusiveRequests,
    judge: Judge,
    cpu_step: int = 1,
    *,
    thresholds: Mapping[str, Sequence[int]] | None = None,
    pins_pod_level: bool = True,
) -> Nearest | None:
    """Return the largest reduced request with which the pod would be admitted, or None.

    Tries to reduce the CPUs of the pod and of each container first, then the memory.

    judge: a function that runs a trial admission. It is called at most MAX_SIZE_TRIALS times.
    cpu_step: the allocation granularity; exclusive CPU counts must be multiples of this number.
    thresholds: by resource, the amounts that may fit although the next smaller one does not.
    pins_pod_level: whether a pod-level request gets exclusive CPUs, so that `cpu_step` applies to it.
    """
    search = _SizeSearch(grants, pod, judge, thresholds or {})
    for name, count in _list_cpu_requests(asked):
        if fits := search.find_largest(name, "cpu", count, cpu_step if name or pins_pod_level else 1):
            return Nearest(name, "cpu", count, fits)
    for name, request in {"": asked.pod_memory or {}, **asked.memory}.items():
        for resource, size in sorted(request.items()):
            if fits := search.find_largest(name, resource, size, _memory_step(resource)):
                return Nearest(name, resource, size, fits)
    return None


@dataclass
class _SizeSearch:
    """Trial admissions of a pod with one request changed. Amounts are CPUs or bytes, and the name "" is the pod level."""

    grants: Grants
    pod: Pod
    judge: Judge
    thresholds: Mapping[str, Sequence[int]]
    trials: int = 0

    @cached_property
    def _totals(self) -> Mapping[str, Quantity]:
        return aggregate_container_requests(self.pod, SizingOptions())

    @cached_property
    def _whole_cpus(self) -> int:
        return most_at_once([(container.kind, exclusive_cpus(container)) for container in self.pod.containers])

    def fits(self, name: str, resource: str, amount: int) -> bool:
        if self.trials >= MAX_SIZE_TRIALS:
            return False
        self.trials += 1
        return self.judge(self.grants, _pod_with_resource_amount(self.pod, name, resource, amount)).admitted

    def list_starts(self, name: str, resource: str, asked: int, step: int) -> list[int]:
        """Return the multiples of `step` at which a range of admitted amounts can begin, in ascending order."""
        thresholds = self.thresholds.get(resource, ())
        total = self._totals.get(resource, ZERO)
        starts = {1, *thresholds}
        if name:  # in scope pod, the other containers count toward a threshold; their fractional CPUs do not
            others = (self._whole_cpus if resource == "cpu" else total.value()) - asked
            starts.update(threshold - others for threshold in thresholds)
        else:  # a pod-level request covers its containers, and may have to leave a pod shared pool
            starts.update((total.value(), total.value() + 1))
            starts.update(container.resources.limits.get(resource, ZERO).value() for container in self.pod.containers)
        return sorted({start + -start % step for start in starts if start > 0})

    def find_largest(self, name: str, resource: str, asked: int, step: int) -> int:
        """Return the largest admitted multiple of `step` below `asked`, or 0. The highest range that fits is bisected."""
        high = (asked - 1) // step
        for start in reversed(self.list_starts(name, resource, asked, step)):
            low = start // step
            if low <= high and self.fits(name, resource, start):
                break
            high = min(high, low - 1)
        else:
            return 0
        while low < high:
            middle = (low + high + 1) // 2
            if self.fits(name, resource, middle * step):
                low = middle
            else:
                high = middle - 1
        return low * step


def _pod_with_resource_amount(pod: Pod, container_name: str, resource: str, amount: int) -> Pod:
    """Return the pod with one container's request and limit set to `amount`.

    container_name: the container's name, or "" to change the pod-level resources.
    """
    quantity = Quantity.of(amount)
    if container_name == "" and pod.resources is not None:
        return replace(
            pod,
            uid="",
            resources=_container_with_resource_amount(
                Container("", resources=pod.resources), resource, quantity
            ).resources,
        )
    containers = tuple(
        _container_with_resource_amount(c, resource, quantity) if c.name == container_name else c
        for c in pod.containers
    )
    return replace(pod, uid="", containers=containers)


def _container_with_resource_amount(container: Container, resource: str, quantity: Quantity) -> Container:
    resources = replace(
        container.resources,
        requests={**container.resources.requests, resource: quantity},
        limits={**container.resources.limits, resource: quantity},
    )
    return replace(container, resources=resources)


def pods_in_the_way(
    managers: Managers, grants: Grants, pod: Pod, owners: Mapping[str, str], judge: Judge
) -> tuple[str, ...]:
    """Return the names of the pods that block this pod's admission: deleting any single one of them would make room.

    Only the first MAX_CANDIDATES pods with an allocation are tried.
    """
    candidates = [uid for uid in owners if holds(grants, uid)][:MAX_CANDIDATES]
    return tuple(owners[uid] for uid in candidates if judge(remove(managers, grants, uid), pod).admitted)


def all_in_the_way(
    managers: Managers, grants: Grants, pod: Pod, owners: Mapping[str, str], judge: Judge
) -> tuple[str, ...]:
    """Return a minimal set of pods whose deletion would make room for this pod. Newer pods are chosen first.

    Returns () if the pod would not fit on an empty node, or if more than MAX_CANDIDATES pods would have to be tried.
    """
    newest = [uid for uid in reversed(list(owners)) if holds(grants, uid)]

    def fits_after_deleting(uids: Sequence[str]) -> bool:
        left = grants
        for uid in uids:
            left = remove(managers, left, uid)
        return judge(left, pod).admitted

    low, high = 1, len(newest)
    if not newest or not fits_after_deleting(newest):
        return ()
    # The result is not monotonic (the best hint may change), so bisection may miss the shortest prefix.
    while low < high:
        middle = (low + high) // 2
        low, high = (low, middle) if fits_after_deleting(newest[:middle]) else (middle + 1, high)
    going = newest[:high]
    if high > MAX_CANDIDATES:
        return ()
    for uid in newest[:high]:
        fewer = [other for other in going if other != uid]
        if fits_after_deleting(fewer):
            going = fewer
    return tuple(owners[uid] for uid in going)
