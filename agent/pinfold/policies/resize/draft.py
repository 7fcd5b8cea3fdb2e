"""The working state of one resize attempt: the pod's uncommitted allocation and its merged topology hints."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Self

from pinfold.model.cpuset import CPUSet, NodeMask, node_mask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.devices import PodDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import Blocks, FirstGrant, Grants, NUMANodeState, nodes_of
from pinfold.policies.allocation.demands import find_cpus_of_others, find_demands
from pinfold.policies.allocation.locality import find_followed_devices, rank_around, rank_numa_nodes
from pinfold.policies.allocation.scopes import NO_LOCALITY, UNALIGNED
from pinfold.policies.allocation.unpinned_gpus import leave_room
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs
from pinfold.policies.cpumanager.division import Division, grow_divided, shrink_divided
from pinfold.policies.cpumanager.growth import grow, shrink
from pinfold.policies.cpumanager.isolated import peak_cpu_demand_by_pool
from pinfold.policies.cpumanager.static import affine_cpus, check_physical_cpus, numa_nodes_of
from pinfold.policies.cpumanager.whole_cores import CoreRequest, cores_suffice
from pinfold.policies.eligibility import ExclusiveRequests
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager import static as memory_static
from pinfold.policies.memorymanager.growth import growth_hints, replace_blocks, staying_hints
from pinfold.policies.memorymanager.placement import has_free
from pinfold.policies.peak import Peak, find_peak, list_init_containers
from pinfold.policies.rejection import SMTAlignmentError, TopologyAffinityError
from pinfold.policies.resize.anchors import PinnedMemory, find_resize_division
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.policies.topologymanager.hints import Hint, ProviderHints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.policies.topologymanager.providers import cpu_hints, filter_cpu_hints


@dataclass(slots=True)
class ResizeDraft:
    """The uncommitted allocation of one pod during a resize attempt."""

    managers: Managers
    pod: Pod
    asked: ExclusiveRequests  # the pod's exclusive requests at the new size
    initial: FirstGrant  # preferred in a decrease
    shared: CPUSet  # the shared pool and the free isolated CPUs
    machine: Mapping[int, NUMANodeState]
    cpus: dict[str, CPUSet]
    memory: dict[str, Blocks]
    pod_cpus: CPUSet | None  # None if the pod has no pod-level allocation
    pod_memory: Blocks | None
    affinities: dict[str, Hint] = field(default_factory=dict)
    devices: PodDevices | None = None
    may_pin: bool = False  # a container in the shared pool may get exclusive CPUs
    is_partial: bool = False  # `asked` is only a part of the pod's request, so its containers' slices may not all fit
    region: CPUSet | None = None  # for a repair: the only CPUs that may be added, all of one pool
    memory_before: Mapping[str, Blocks] = frozendict()  # `memory` at the start of the attempt
    pod_nodes: NodeMask = 0  # in scope pod: the NUMA nodes for the increases of all containers

    @classmethod
    def of(cls, managers: Managers, grants: Grants, initial: FirstGrant, asked: ExclusiveRequests, pod: Pod) -> Self:
        uid = pod.uid
        return cls(
            managers,
            pod,
            asked,
            initial,
            grants.cpu.default if managers.cpu is None else managers.cpu.unallocated_cpus(grants.cpu),
            grants.memory.machine,
            dict(grants.cpu.entries.get(uid, {})),
            dict(grants.memory.entries.get(uid, {})),
            grants.cpu.pod_entries.get(uid),
            grants.memory.pod_entries.get(uid),
            memory_before=grants.memory.entries.get(uid, {}),
        )

    @property
    def shared_cpu_pool(self) -> CPUSet:
        """The current shared pool."""
        return self.shared - self.managers.online_isolated_cpus

    @property
    def idle(self) -> CPUSet:
        """The pod's reusable CPUs: those allocated only to its terminated init containers."""
        kinds = {container.name: container.kind for container in self.pod.containers}
        init = [cpus for name, cpus in self.cpus.items() if kinds.get(name) is ContainerKind.INIT]
        others = [cpus for name, cpus in self.cpus.items() if kinds.get(name) is not ContainerKind.INIT]
        return union(init) - union(others)

    @property
    def peak(self) -> Peak:
        """What the pod must hold at the new size, unless it has a pod-level allocation."""
        return find_peak(self.pod, self.asked.cpus, self.asked.memory)

    @property
    def keeps_cpus(self) -> bool:
        """Whether the pod's CPUs stay unchanged because the CPU policy is `none`."""
        return self.managers.cpu is None

    def find_memory_floor(self, container: str = "") -> Blocks:
        """Return the initial memory of a container, or of the pod (""); none if the new request is below that."""
        blocks = (self.initial.memory.get(container) if container else self.initial.pod_memory) or ()
        wanted = (self.asked.memory.get(container) if container else self.asked.pod_memory) or {}
        return blocks if all(wanted.get(block.type, 0) >= block.size for block in blocks) else ()

    def shrunk(self, held: CPUSet, first: CPUSet, total: int, container: str = "") -> CPUSet:
        """Shrink a cpuset to `total` CPUs, and return the result. The removed CPUs are not yet returned to the shared pool.

        What remains is chosen from the cpuset by the rule for an increase. Among equally good CPUs, those of the initial
        allocation are kept.

        first: the CPUs that must be kept.
        container: the container's name, or "" for the whole pod.
        """
        manager = self.managers.cpu
        assert manager is not None
        initial = (self.initial.cpus.get(container) if container else self.initial.pod_cpus) or CPUSet()
        if len(with_start_cpus := first | (self.managers.start_cpus.kept & held)) <= total:
            first = with_start_cpus
        division = self.find_division(container)
        others = CPUSet()
        if container and self.managers.effective_scope is TopologyScope.POD:
            # The pod shared pool does not count, because it follows the exclusive containers.
            staying = without_keys(self.asked.cpus, [container, *list_init_containers(self.pod)])
            others = union(self.cpus.get(name, CPUSet()) for name in staying)
        pod_nodes = numa_nodes_of(manager.topology, others) or 0
        division = replace(division, anchors=replace(division.anchors, pod=pod_nodes, kept=initial & held or held))

        def choose(avoided: CPUSet) -> CPUSet:
            preferred = [initial - avoided, held - avoided, held]
            for candidates in dict.fromkeys([held - (avoided - first), held]):
                if divided := shrink_divided(manager, division, candidates, first, total, preferred):
                    return divided
            return shrink(manager, held, first, total, preferred=preferred)

        return leave_room(self.managers, self.devices, container, self.shared | held, None, choose, division)

    def find_division(self, container: str, affinity: Hint = UNALIGNED) -> Division:
        """Return where the CPUs of a container, or of the pod (""), belong. `affinity` is the merged hint of an increase."""
        memory = self._describe_memory(container)
        division = find_resize_division(self.managers, self.devices, container, memory, affinity.affinity or 0)
        return replace(division, anchors=replace(division.anchors, pod=self.pod_nodes))

    def _describe_memory(self, container: str) -> PinnedMemory:
        """Return the memory of a container, or of the pod (""). A pod-level allocation has that of all its containers."""
        if self.pod_memory is not None:
            return PinnedMemory(self.machine, self.pod_memory, self.pod_memory, self.asked.pod_memory or {})
        of_pod = tuple(chain(*self.memory.values()))
        if not container:
            return PinnedMemory(self.machine, of_pod, of_pod, self.peak.memory)
        return PinnedMemory(self.machine, self.memory.get(container, ()), of_pod, self.asked.memory.get(container, {}))

    def give_back(self, cpus: CPUSet) -> None:
        """Release `cpus` to the shared pool, except those that are still allocated to the pod or its containers."""
        assert self.managers.cpu is not None
        kept = union([*self.cpus.values(), self.pod_cpus or CPUSet()])
        self.shared |= (cpus - kept) & (self.managers.cpu.managed | self.managers.cpu.allocatable)

    def grown(self, held: CPUSet, total: int, affinity: Hint, container: str = "") -> CPUSet:
        """Grow a cpuset to `total` CPUs, using free and reusable CPUs from the same pool (ordinary or isolated).

        container: the container's name, or "" for the whole pod.
        Raises NotEnoughCPUs or SMTAlignmentError.
        """
        result = self._choose_growth(held, total, affinity, container)
        self.shared -= result
        return result

    def plan_nodes(self, held: CPUSet, total: int, container: str = "") -> NodeMask:
        """Return the NUMA nodes that a cpuset would have after an increase if no hint limited it, for `merged`.

        This tries the whole increase. `choose_nodes` alone does not leave room for unpinned pods, and a hint can be binding.
        """
        may_grow = self.managers.aligned and not self.keeps_cpus and bool(held or self.may_pin)
        if may_grow and total > len(held):
            with suppress(NotEnoughCPUs, SMTAlignmentError):
                held = self._choose_growth(held, total, UNALIGNED, container)
        return numa_nodes_of(self.managers.machine.topology, held) or 0

    def _choose_growth(self, held: CPUSet, total: int, affinity: Hint, container: str) -> CPUSet:
        manager = self.managers.cpu
        assert manager is not None
        pool = manager.cpu_pool_for_resize(held) if self.region is None else self.region
        free = (self.shared | self.idle) & pool
        if manager.options.full_pcpus_only:  # threads of its own cores may have come back online
            siblings = (manager.topology.whole_cores_of(held) & free) - manager.reserved
            if len(held | siblings) <= total:
                held |= siblings
        check_physical_cpus(manager, free, total - len(held), held=len(held))
        later = [each for each in self._pending_increases(held) if each.pool == pool]
        free -= self._find_cpus_of_others(container, free, total - len(held))
        division = self.find_division(container, affinity)
        allowed = self.limit_to_policy(free, affinity.affinity)
        # The search for uneven cores must leave some for the later containers, which only `grow` knows.
        follows_hint = not self.managers.divides_cpus or (manager.searches_cores and not division.others)

        def choose(avoided: CPUSet) -> CPUSet:
            divided = None if follows_hint else grow_divided(manager, division, allowed - avoided, held, total)
            return divided or grow(manager, free - avoided, held, total - len(held), affinity.affinity, later=later)

        binding = affinity if affinity.preferred and self.managers.topology.name.is_strict else None
        return leave_room(self.managers, self.devices, container, self.shared, binding, choose, division)

    def limit_to_policy(self, free: CPUSet, nodes: NodeMask | None) -> CPUSet:
        """Return the CPUs that a division may use. A strict topology policy allows only those of the affinity `nodes`."""
        assert self.managers.cpu is not None
        if self.managers.topology.name.is_strict and nodes:
            return free & affine_cpus(self.managers.cpu, nodes)
        return free

    def _find_cpus_of_others(self, container: str, free: CPUSet, count: int) -> CPUSet:
        """Return the CPUs that the increases of other containers need beside their devices."""
        assert self.managers.cpu is not None
        if not container or self.managers.topology.name.is_strict:  # the hints of a strict policy decide alone
            return CPUSet()
        demands = find_demands(self.managers, self.devices, self.pod, self.asked.cpus)
        held = {name: self.cpus.get(name, CPUSet()) for name in demands}
        return find_cpus_of_others(self.managers.cpu, demands, free, held, container, count)

    def _pending_increases(self, excluded: CPUSet | None = None) -> list[CoreRequest]:
        """Return the CPUs that app containers and sidecars still need from the node, except the one with this cpuset."""
        assert self.managers.cpu is not None
        return [
            CoreRequest(total - len(held), self.managers.cpu.cpu_pool_for_resize(held))
            for kind, held, total in (self._current_and_desired_cpus() if self.pod_cpus is None else ())
            if kind is not ContainerKind.INIT and total > len(held) and held != excluded
        ]

    def resize_blocks(self, blocks: Blocks, first: Blocks, wanted: Mapping[str, int], affinity: Hint | None) -> Blocks:
        """Return the resized memory blocks, and update the draft's per-NUMA-node memory state.

        first: the memory blocks of the initial allocation.
        wanted: the desired bytes by resource.
        affinity: the merged topology hint for an increase; None for a decrease.

        Raises AllocationError if the new size does not fit.
        """
        without = memory_static.release(self.machine, blocks)
        if affinity is None and not has_free(without, wanted, nodes_of(blocks)):
            # Its NUMA nodes have lost memory. A decrease only reduces that shortage, and must not add NUMA nodes.
            for block in blocks:
                self.machine = memory_static.charge(self.machine, block.nodes & node_mask(without), block.type, 0)
                self.machine = memory_static.release(
                    self.machine, [replace(block, size=block.size - wanted.get(block.type, 0))]
                )
            return memory_static.blocks_on(nodes_of(blocks), wanted)
        result, self.machine = replace_blocks(without, wanted, nodes_of(blocks), nodes_of(first), affinity)
        return result

    def find_memory_home(self, initial: Blocks, held: Blocks, cpus: CPUSet) -> NodeMask:
        """Return the NUMA nodes to which memory can return after a decrease. It never leaves the nodes of its CPUs."""
        first, current = nodes_of(initial) & node_mask(self.machine), nodes_of(held)
        cpu_nodes = numa_nodes_of(self.managers.machine.topology, cpus) or 0
        return first if first and not first & ~current and not cpu_nodes & current & ~first else current

    def merged(
        self, cpus: ProviderHints, memory: ProviderHints, devices_of: str | None = None, planned: NodeMask = 0
    ) -> Hint:
        """Merge the CPU and memory topology hints for a scale-up. With topology policy `none`, the result has no NUMA affinity.

        devices_of: the container ("" for the pod) whose devices take part, because it has no CPUs beside them yet.
        planned: the result of `plan_nodes`. Among equally good hints, these NUMA nodes win, and then the nearest ones.

        Raises TopologyAffinityError if the topology policy rejects the result.
        """
        managers = self.managers
        if not managers.aligned:
            return UNALIGNED
        nodes, devices = managers.machine.numa_mask, None
        if devices_of is not None:
            hints = device_hints(nodes, self.devices)
            devices = hints.containers.get(devices_of) if devices_of else hints.pod
        order = self._order_nearest_first(planned)
        merged = merge(nodes, managers.machine.distances, managers.topology, [devices, cpus, memory], order)
        if not merged.admit and devices is not None and cpus is None:
            # The memory may predate the policy, or the knowledge of the devices. It can still grow where it is.
            own = [blocks for name, blocks in self.memory.items() if devices_of in ("", name)]
            in_place = merge(nodes, managers.machine.distances, managers.topology, [memory])
            if in_place.best.affinity == union_of(map(nodes_of, own)):
                merged = in_place
        if not merged.admit:
            raise TopologyAffinityError(NO_LOCALITY)
        return merged.best

    def _order_nearest_first(self, planned: NodeMask) -> list[int]:
        machine = self.managers.machine
        by_devices = rank_numa_nodes(machine, find_followed_devices(self.managers, self.devices, ""))
        by_distance = rank_around(machine, planned or nodes_of(self._describe_memory("").blocks))
        return sorted(machine.numa_nodes, key=lambda node: (by_distance.get(node, ()), by_devices.get(node, ())))

    def cpu_provider(self, held: CPUSet, total: int, *, of_containers: bool = False) -> ProviderHints:
        """Return the topology hints for resizing a cpuset to `total` CPUs.

        held: the current cpuset.
        of_containers: whether `held` is the union of all containers' cpusets. If so, each container stays in its CPU
            pool (ordinary or isolated).
        """
        manager = self.managers.cpu
        if manager is None or not (held or (self.may_pin and total)):
            return None
        if held and not held & manager.topology.all and total > len(held):
            return {"cpu": ()}  # nothing shows on which NUMA nodes the increase belongs
        total -= len(held - manager.topology.all)  # offline CPUs stay allocated until a repair
        held &= manager.topology.all
        free = (self.shared | self.idle) - manager.reserved - held if total > len(held) else CPUSet()
        parts = []
        if manager.isolated:
            sets = self._current_and_desired_cpus() if of_containers else [(ContainerKind.APP, held, total)]
            parts = [(kind, max(count, len(held & kind))) for kind, count in peak_cpu_demand_by_pool(manager, sets)]
            if any(count > len(held & kind) for kind, count in parts):
                free = (self.shared | self.idle) - manager.reserved - held
        by_socket, discounted = manager.options.align_by_socket, self.managers.discounted_cpus
        topology = manager.topology
        hints = cpu_hints(topology, free, held, total, align_by_socket=by_socket, parts=parts, discounted=discounted)
        if manager.searches_cores and of_containers:
            cores, requests = (self.shared | self.idle) - manager.reserved, self._pending_increases()
            hints = filter_cpu_hints(
                topology, hints, lambda near: cores_suffice(topology, cores & near, requests, near)
            )
        elif manager.searches_cores and total > len(held):
            requests = [
                CoreRequest(total - len(held), manager.cpu_pool_for_resize(held)),
                *self._pending_increases(held),
            ]
            hints = filter_cpu_hints(topology, hints, lambda near: cores_suffice(topology, free, requests, near))
        return {"cpu": hints}

    def _current_and_desired_cpus(self) -> list[tuple[ContainerKind, CPUSet, int]]:
        names = {*self.cpus, *(self.asked.cpus if self.may_pin else ())}
        containers = (each for each in self.pod.containers if each.name in names)
        return [
            (each.kind, self.cpus.get(each.name, CPUSet()), self.asked.cpus.get(each.name, 0)) for each in containers
        ]

    def memory_provider(
        self, blocks: Sequence[Blocks], wanted: Mapping[str, int], *, grows: bool, nodes: NodeMask
    ) -> ProviderHints:
        """Return the topology hints for the desired memory. Every hint includes the NUMA nodes that are already in use.

        blocks: the memory blocks of the current allocation.
        """
        if self.managers.memory is None or not wanted:
            return None
        machine = self.machine
        for each in blocks:
            machine = memory_static.release(machine, each)
        return (growth_hints if grows else staying_hints)(machine, wanted, nodes)
