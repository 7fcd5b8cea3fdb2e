"""The working state of one admission: the resources that are still free, and those allocated to the pod so far.

A draft exists only during one call of `pinfold.policies.allocation.scopes.admit`. A rejection discards it.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain

from pinfold.model.cpuset import CPUSet, NodeMask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.devices import PodDevices
from pinfold.model.pod import CPU, MEMORY, Container, ContainerKind, Pod, most_at_once
from pinfold.model.state import Blocks, CPUState, Grants, MemoryState, NUMANodeState
from pinfold.policies.allocation import locality
from pinfold.policies.allocation.demands import (
    count_slices,
    find_cpus_of_others,
    find_demands,
    serve_demands,
    within_pod,
)
from pinfold.policies.allocation.misalignment import Situation, anchors, misalignment
from pinfold.policies.allocation.result import MergeStep
from pinfold.policies.allocation.unpinned_gpus import leave_room
from pinfold.policies.cpumanager import static as cpu_static
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.cpumanager.division import Division, grow_divided, grow_like
from pinfold.policies.cpumanager.whole_cores import CoreRequest, cores_suffice
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.memorymanager.placement import check_page_sizes, has_free
from pinfold.policies.memorymanager.static import release
from pinfold.policies.peak import find_peak, list_init_containers
from pinfold.policies.rejection import AllocationError, LackOfRoom, TopologyAffinityError
from pinfold.policies.topologymanager.devices import numa_nodes_of_devices
from pinfold.policies.topologymanager.hints import Hint, ProviderHints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import AllocationStrategy
from pinfold.policies.topologymanager.prediction import PredictedAmounts, parse_prediction, rank_by_prediction
from pinfold.policies.topologymanager.providers import cpu_hints, filter_cpu_hints, memory_hints
from pinfold.policies.topologymanager.scores import Utilization, Utilizations, rank_by_strategy


@dataclass(slots=True)
class AdmissionDraft:
    """The uncommitted allocation of one pod during admission."""

    managers: Managers
    pod: Pod
    shared: CPUSet  # the remaining shared pool and free isolated CPUs
    machine: Mapping[int, NUMANodeState]  # the remaining memory
    cpus: dict[str, CPUSet] = field(default_factory=dict)  # by container
    memory: dict[str, Blocks] = field(default_factory=dict)  # by container
    pod_cpus: CPUSet = field(default_factory=CPUSet)  # the pod-level allocation; empty if the pod has none
    pod_memory: Blocks = ()
    # CPUs and memory of init containers that terminate before the next container starts
    cpu_reuse: CPUSet = field(default_factory=CPUSet)
    memory_reuse: Mapping[NodeMask, Mapping[str, int]] = frozendict()
    affinities: dict[str, Hint] = field(default_factory=dict)
    merges: list[MergeStep] = field(default_factory=list)
    # container ("" for the pod-level allocation) -> the CPUs it may use, ordinary or isolated; empty if unrestricted
    kinds: Mapping[str, CPUSet] = frozendict()
    numa_order: tuple[int, ...] = ()  # see `DeviceHints.order`
    devices: PodDevices | None = None  # see `DeviceHints.source`
    pod_nodes: NodeMask = 0  # see `choose_pod_nodes`
    serves_init_last: bool = False  # see `pinfold.policies.allocation.init_containers`
    home: NodeMask = 0  # the NUMA nodes that have room for the whole pod; they win a tie

    def restart(self, *, serves_init_last: bool = False) -> AdmissionDraft:
        """Return a separate draft for another attempt. Call this before anything is allocated."""
        return replace(self, cpus={}, memory={}, affinities={}, merges=[], serves_init_last=serves_init_last)

    @property
    def aligned_containers(self) -> list[Container]:
        """The containers that get their allocations by topology hints, in that order."""
        skipped = list_init_containers(self.pod) if self.serves_init_last else []
        return [container for container in self.pod.containers if container.name not in skipped]

    @property
    def shared_pool(self) -> CPUSet:
        """The CPUs that remain in the shared pool."""
        return self.shared - self.managers.online_isolated_cpus

    def filter_by_cpu_kind(self, cpus: CPUSet, container: str) -> CPUSet:
        """Return only the ordinary or only the isolated CPUs in `cpus`, whichever kind was chosen for the container.

        container: the container's name, or "" for the whole pod.
        """
        return cpus & self.kinds[container] if container in self.kinds else cpus

    def cpu_provider(self, count: int, container: str = "", counts: Mapping[str, int] | None = None) -> ProviderHints:
        """Return the topology hints for `count` exclusive CPUs; None if `count` is 0 or the CPU policy is none.

        counts: the exclusive CPU count of each container. Set only if `count` is the total for the pod's containers.
        """
        manager = self.managers.cpu
        if manager is None or count == 0:
            return None
        parts = [(self.kinds[container], count)] if container in self.kinds else []
        if counts is not None:
            parts = [
                (kind, self._peak_request_from_cpu_pool(kind, counts)) for kind in dict.fromkeys(self.kinds.values())
            ]
        free, reusable = self.shared - manager.reserved, self.filter_by_cpu_kind(self.cpu_reuse, container)
        of_others = self._find_cpus_of_others(container, count)
        free, reusable = free - of_others, reusable - of_others
        by_socket, discounted = manager.options.align_by_socket, self.managers.discounted_cpus
        hints = cpu_hints(
            manager.topology, free, reusable, count, align_by_socket=by_socket, parts=parts, discounted=discounted
        )
        if not manager.searches_cores:
            return {"cpu": hints}
        cores = free | self.cpu_reuse
        requests = self._core_requests(count, container if counts is None else None)

        def suffices(near: CPUSet) -> bool:
            return cores_suffice(manager.topology, cores if counts is None else cores & near, requests, near)

        return {"cpu": filter_cpu_hints(manager.topology, hints, suffices)}

    def _competes_with_others(self, container: str) -> bool:
        """Return whether the container runs beside another that has devices."""
        if self.devices is None or not self.devices.containers.keys() - {container}:
            return False
        return container not in ("", *list_init_containers(self.pod))

    def _find_cpus_of_others(self, container: str, count: int) -> CPUSet:
        """Return the CPUs that the pod's later containers need beside their devices."""
        assert self.managers.cpu is not None
        if not self._competes_with_others(container):
            return CPUSet()
        pending = without_keys(exclusive_requests(self.pod, self.managers.gates).cpus, self.cpus)
        sizes = {name: size for name, size in pending.items() if self.kinds.get(name) == self.kinds.get(container)}
        demands = find_demands(self.managers, self.devices, self.pod, sizes)
        free = self.filter_by_cpu_kind(self.shared | self.cpu_reuse, container)
        return find_cpus_of_others(self.managers.cpu, demands, free, {}, container, count)

    def _core_requests(self, count: int, container: str | None) -> list[CoreRequest]:
        """Return the requests of the containers that have no CPUs yet, or, if `container` is "", the pod-level request."""
        online = self.managers.machine.topology.all
        if container == "":
            return [CoreRequest(count, self.filter_by_cpu_kind(online, ""))]
        counts = exclusive_requests(self.pod, self.managers.gates).cpus
        return [
            CoreRequest(
                counts[each.name], self.filter_by_cpu_kind(online, each.name), each.kind is not ContainerKind.INIT
            )
            for each in self.aligned_containers
            if counts.get(each.name) and each.name not in self.cpus
        ]

    def _peak_request_from_cpu_pool(self, cpu_pool: CPUSet, cpus_by_container: Mapping[str, int]) -> int:
        containers = (each for each in self.pod.containers if self.kinds.get(each.name) == cpu_pool)
        return most_at_once((each.kind, cpus_by_container[each.name]) for each in containers)

    def memory_provider(self, request: Mapping[str, int] | None) -> ProviderHints:
        """Return the topology hints for a memory request; None if there is no request or the memory policy is None.

        request: the requested bytes of memory and of each hugepage size.
        """
        if self.managers.memory is None or request is None:
            return None
        check_page_sizes(self.machine, request)
        return memory_hints(self.machine, request, self.memory_reuse)

    def merge(self, container: str, providers: Sequence[ProviderHints], asked: Mapping[str, int], message: str) -> Hint:
        """Merge the providers' topology hints, and return the NUMA affinity for the allocation.

        container: the container's name, or "" for the whole pod.
        asked: the requested CPUs and bytes by resource, for the rejection message.
        message: the prefix of the rejection message.

        Raises TopologyAffinityError if the topology policy rejects the merged hint.
        """
        managers = self.managers
        rank = self._build_tie_breaker(container, providers, asked)
        merged = merge(
            managers.machine.numa_mask, managers.machine.distances, managers.topology, providers, self.numa_order, rank
        )
        self.merges.append(MergeStep(container, tuple(providers), merged))
        if not merged.admit:
            reserved = managers.cpu.reserved if managers.cpu is not None else CPUSet()
            free, reusable = self.shared - reserved, self.filter_by_cpu_kind(self.cpu_reuse, container)
            if self.kinds:
                free &= self.kinds.get(container) or union(self.kinds.values())
            now = Situation(asked, free, reusable, self.machine, anchors(self.pod.containers, self.cpus, reusable))
            why = misalignment(managers, merged, now)
            raise TopologyAffinityError(f"{message}{why.note}", hint=why.hint, rule=why.rule, shortage=why.shortage)
        return merged.best

    def _build_tie_breaker(
        self, container: str, providers: Sequence[ProviderHints], asked: Mapping[str, int]
    ) -> Callable[[NodeMask], tuple[int, ...]] | None:
        """Return the key for equally good NUMA nodes: the scheduler's prediction, devices, and the allocation strategy."""
        policy = self.managers.topology
        has_strategy = policy.strategy is not AllocationStrategy.NONE
        unused = self._find_unused_prediction()
        devices = self.devices or PodDevices()
        scarce = self._find_scarce_memory(container)
        if not (scarce or unused or self.home or has_strategy or devices.unpinned or devices.claimed_nodes):
            return None
        utilizations = self._find_utilizations(providers) if has_strategy else {}

        def rank(nodes: NodeMask) -> tuple[int, ...]:
            return (
                (nodes & scarce).bit_count(),
                *rank_by_prediction(unused, asked, nodes),
                (nodes & ~self.home).bit_count() if self.home else 0,
                *locality.rank_by_devices(self.managers, devices, self.shared_pool, nodes, asked.get(CPU, 0)),
                rank_by_strategy(policy, utilizations, nodes),
            )

        return rank

    def _find_scarce_memory(self, container: str) -> NodeMask:
        """Return the NUMA nodes on which this container would take the memory that later ones need beside their devices."""
        if self.managers.memory is None or not self._competes_with_others(container):
            return 0
        requests = exclusive_requests(self.pod, self.managers.gates).memory
        needed: dict[NodeMask, Counter[str]] = {}
        for name, request in without_keys(requests, [container, *self.memory]).items():
            own = locality.find_followed_devices(self.managers, self.devices, name)
            if nodes := locality.find_gpu_nodes(self.managers.machine, own) or numa_nodes_of_devices(own):
                needed.setdefault(nodes, Counter(requests.get(container, {}))).update(request)
        return union_of(nodes for nodes, request in needed.items() if not has_free(self.machine, request, nodes))

    def _find_unused_prediction(self) -> PredictedAmounts:
        """Return the predicted amounts, less those of the app containers and sidecars that are already aligned."""
        unused = find_prediction(self.managers, self.pod)
        for node, amounts in unused.items():
            for container in self.pod.containers:
                hint = self.affinities.get(container.name)
                if container.kind is ContainerKind.INIT or hint is None:
                    continue
                if CPU in amounts and (cpus := self.cpus.get(container.name)):
                    amounts[CPU] -= (cpus.mask & self.managers.machine.topology.numa_masks.get(node, 0)).bit_count()
                if MEMORY in amounts and hint.affinity == 1 << node and MEMORY in container.resources.requests:
                    amounts[MEMORY] -= container.resources.requests[MEMORY].value()
        return unused

    def _find_utilizations(self, providers: Sequence[ProviderHints]) -> Utilizations:
        """Return the amounts of the CPUs and memory types that have hints. The pod's earlier containers count as allocated."""
        utilizations: dict[str, dict[int, Utilization]] = {
            resource: {} for provider in providers for resource in provider or ()
        }
        if CPU in utilizations and (manager := self.managers.cpu) is not None:
            for node, mask in manager.topology.numa_masks.items():
                cpus = manager.allocatable & CPUSet(mask)
                utilizations[CPU][node] = Utilization(len(cpus), len(cpus & self.shared))
        for node, state in self.machine.items():
            for resource, table in state.memory.items():
                if resource in utilizations:
                    utilizations[resource][node] = Utilization(table.allocatable, table.free)
        return utilizations

    def pick_cpus(self, count: int, affinity: Hint, *, devices: bool, container: str = "") -> CPUSet:
        """Choose exclusive CPUs without removing them from the shared pool.

        devices: whether devices with a NUMA affinity contributed to `affinity`.
        Raises AllocationError or SMTAlignmentError.
        """
        assert self.managers.cpu is not None
        free, reusable = (
            self.filter_by_cpu_kind(self.shared, container),
            self.filter_by_cpu_kind(self.cpu_reuse, container),
        )
        searches = self.managers.cpu.searches_cores
        # The kubelet's check does not count reusable CPUs.
        cpu_static.check_physical_cpus(self.managers.cpu, free | reusable if searches else free, count)
        manager = self.managers.cpu
        of_others = self._find_cpus_of_others(container, count)
        requests = self._core_requests(count, container) if searches else []
        forced = affinity.affinity.bit_count() if affinity.affinity and devices else 0
        division = self._find_division(container, affinity)

        def choose(avoided: CPUSet) -> CPUSet:
            shared, own = free - of_others - avoided, reusable - of_others
            if division and (divided := self._pick_beside_devices(division, shared | own, count, affinity, container)):
                return divided
            return cpu_static.allocate(
                manager, shared, count, affinity.affinity, own, min_numa_nodes=forced, requests=requests
            )

        try:
            return leave_room(self.managers, self.devices, container, self.shared_pool, affinity, choose, division)
        except NotEnoughCPUs as error:
            taken = count - error.requested  # the kubelet's text omits the CPUs that were found within the affinity
            note = f"; in total: requested={count}, available={error.available + taken}" if taken else ""
            raise AllocationError(str(error), hint=error.hint, note=note, shortage=LackOfRoom()) from error

    def choose_pod_nodes(self, affinity: Hint) -> None:
        """In scope pod, choose the NUMA nodes of a pod with devices once, for its app containers and sidecars together."""
        if len(self.pod.containers) < 2 or (division := self._find_division("", affinity)) is None:
            return
        counts = without_keys(exclusive_requests(self.pod, self.managers.gates).cpus, list_init_containers(self.pod))
        free = self.shared & union(self.kinds.values()) if self.kinds else self.shared

        def choose(avoided: CPUSet) -> CPUSet:
            return self._pick_beside_devices(division, free - avoided, sum(counts.values()), affinity, "") or CPUSet()

        if counts:
            cpus = leave_room(self.managers, self.devices, "", self.shared_pool, affinity, choose, division)
            self.pod_nodes = cpu_static.numa_nodes_of(self.managers.machine.topology, cpus) or 0

    def _find_division(self, container: str, affinity: Hint) -> Division | None:
        """Return where the CPUs of a container, or of the pod (""), belong; None if the merged hint decides."""
        if affinity.preferred and (affinity.affinity or 0).bit_count() < 2:
            return None
        if (division := locality.find_division(self.managers, self.devices, container)) is None:
            return None
        anchors = replace(division.anchors, pod=self.pod_nodes, memory_groups=self._list_memory_groups(container))
        return replace(division, anchors=anchors)

    def _list_memory_groups(self, container: str) -> tuple[NodeMask, ...]:
        """Return where the memory can be pinned. That of the pod's earlier containers can join it (`extend_memory`)."""
        if self.managers.memory is None:
            return ()
        requests = exclusive_requests(self.pod, self.managers.gates)
        if not container:
            request = requests.pod_memory or find_peak(self.pod, {}, requests.memory).memory
            return locality.list_memory_groups(self.machine, request, {})
        request = requests.memory.get(container, {})
        groups = locality.list_memory_groups(self.machine, request, self.memory_reuse)
        if earlier := tuple(chain(*self.memory.values())):
            so_far = {name: requests.memory[name] for name in (*self.memory, container) if name in requests.memory}
            together = find_peak(self.pod, {}, so_far).memory
            groups += locality.list_memory_groups(release(self.machine, earlier), together, {})
        return groups

    def _pick_beside_devices(
        self, division: Division, free: CPUSet, count: int, affinity: Hint, container: str
    ) -> CPUSet | None:
        """Return None if the free cores do not add up to `count`. A preferred hint limits the NUMA nodes."""
        manager = self.managers.cpu
        assert manager is not None
        if affinity.preferred:
            free &= cpu_static.affine_cpus(manager, affinity.affinity or 0)
        held = CPUSet()
        if not container:  # the slices of a pod-level allocation need room beside their own devices
            sizes = count_slices(self.pod, exclusive_requests(self.pod, self.managers.gates).cpus, count)
            demands = find_demands(self.managers, self.devices, self.pod, sizes)
            of_pod = division.gpus, division.others
            if any((demand.division.gpus, demand.division.others) != of_pod for demand in demands.values()):
                demands = within_pod(demands, division.anchors)
                slices = serve_demands(manager, demands, manager.usable(free - manager.reserved), {})
                held = grow_like(manager, union(slices.values()), [free], held, count)
        return grow_divided(manager, division, free, held, count)

    def follow_devices(self, container: str, cpus: CPUSet, request: Mapping[str, int] | None, merged: Hint) -> Hint:
        """Return the affinity for the memory of a container, or of the pod (""), that has got these CPUs, and record it."""
        managers, machine = self.managers, self.managers.machine
        if self.devices is None or managers.topology.name.is_strict or not merged.affinity:
            return merged
        own = locality.find_followed_devices(managers, self.devices, container)
        nodes = merged.affinity
        has_moved = bool(own) and not merged.preferred
        if has_moved:
            nodes = cpu_static.numa_nodes_of(machine.topology, cpus) or self.pod_nodes
            nodes = nodes or locality.find_gpu_nodes(machine, own)
            if not nodes and merged.affinity == numa_nodes_of_devices(own):
                nodes = merged.affinity
        if managers.memory is not None and request:
            nodes = locality.find_memory_group(managers, self.devices, nodes)
            # A hint that is not preferred can be a part of a divided pod's group, which the kubelet would break up.
            groups = {state.cells for state in self.machine.values() if state.assignments and state.cells & nodes}
            if has_moved or nodes != merged.affinity or groups - {nodes}:
                order = locality.order_for_memory(machine, own, cpus)
                nodes = locality.choose_memory_nodes(self.machine, request, self.memory_reuse, nodes, order)
        if not nodes or (nodes == merged.affinity and not has_moved):
            return merged
        self._record_affinity(container, nodes | (cpu_static.numa_nodes_of(machine.topology, cpus) or 0))
        return Hint(nodes, False)

    def _record_affinity(self, container: str, nodes: NodeMask) -> None:
        """Replace the result of the last merge, so that the pod's record and `explain` have the NUMA nodes in use."""
        self.affinities |= dict.fromkeys([container] if container else self.affinities, Hint(nodes, False))
        step = self.merges[-1]
        if not step.container:
            nodes = union_of(hint.affinity or 0 for hint in self.affinities.values())
        if not step.merged.best.preferred:
            self.merges[-1] = replace(step, merged=replace(step.merged, best=Hint(nodes, False)))

    def commit(self, grants: Grants) -> Grants:
        """Return a copy of the node's allocations (`grants`) that includes this pod's allocation."""
        cpu, memory, uid = grants.cpu, grants.memory, self.pod.uid
        return Grants(
            CPUState(
                self.shared_pool,
                {**cpu.entries, uid: self.cpus} if self.cpus else cpu.entries,
                {**cpu.pod_entries, uid: self.pod_cpus} if self.pod_cpus else cpu.pod_entries,
            ),
            MemoryState(
                self.machine,
                {**memory.entries, uid: self.memory} if self.memory else memory.entries,
                {**memory.pod_entries, uid: self.pod_memory} if self.pod_memory else memory.pod_entries,
            ),
        )


def find_prediction(managers: Managers, pod: Pod) -> PredictedAmounts:
    """Return what the scheduler expects the pod to take from each NUMA node of this machine."""
    if managers.ignored_hint is PlacementHint.PREDICTION:
        return {}
    return parse_prediction(pod, managers.machine.numa_mask)
