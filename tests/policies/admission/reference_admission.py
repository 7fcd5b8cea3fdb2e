"""A reference model of admission that follows the kubelet's managers step by step, with mutable tables and enumeration.

`pinfold.policies.admission.pod` is compared with it. A rejection leaves no changes behind. Devices, uneven cores and
fractional bytes are not modelled.
"""

import copy
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from pinfold.model.cpuset import CPUSet, NodeMask, node_ids
from pinfold.model.pod import Container, ContainerKind, Pod, QOSClass, ResourceList
from pinfold.model.state import NUMANodeState
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.static import fresh_machine_state
from pinfold.policies.pods.qos import container_equivalent_guaranteed, pod_qos
from pinfold.policies.topologymanager.hints import Hint
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
from tests.policies.cpumanager.reference_take_cpus import reference_take_cpus
from tests.policies.topologymanager import reference_merge

Amounts = dict[str, int]
ANY = Hint(None, False)


class Refused(Exception):  # noqa: N818 - not an error
    """The pod is rejected for this reason."""


@dataclass
class AllocationTables:
    """The allocations: (pod, container) -> CPUs, and (pod, container) -> resource -> [bytes, NUMA nodes]."""

    shared: set[int]
    machine: dict[int, NUMANodeState]
    cpus: dict[tuple[str, str], set[int]] = field(default_factory=dict)
    pod_entries: dict[str, set[int]] = field(default_factory=dict)
    memory: dict[tuple[str, str], dict[str, tuple[int, NodeMask]]] = field(default_factory=dict)
    pod_memory: dict[str, dict[str, tuple[int, NodeMask]]] = field(default_factory=dict)


class ReferenceNode:
    """One node and its pods."""

    def __init__(self, managers: Managers) -> None:
        self.rules = managers
        shared = set(managers.cpu.managed) if managers.cpu else set()
        self.tables = AllocationTables(shared, fresh_machine_state(managers.memory) if managers.memory else {})
        self.reusable_cpus: set[int] = set()
        self.reusable_memory: dict[NodeMask, Amounts] = {}

    # --- one pod ---

    def admit(self, pod: Pod) -> str:
        """Admit a pod, and return the rejection reason; "" if it is admitted."""
        before = copy.deepcopy(self.tables)
        self.reusable_cpus, self.reusable_memory = set(), {}
        try:
            self._admit(pod)
            left = len(self.tables.shared)
            if left < len(before.shared) and left < self.rules.min_shared_cpus:
                raise Refused("UnexpectedAdmissionError")
        except Refused as refused:
            self.tables = before
            return str(refused)
        return ""

    def remove(self, pod: Pod) -> None:
        tables = self.tables
        for key in [key for key in tables.cpus if key[0] == pod.uid]:
            self._release_cpus(tables.cpus.pop(key))
        self._release_cpus(tables.pod_entries.pop(pod.uid, set()))
        charged = tables.pod_memory.pop(pod.uid, None)
        for key in [key for key in tables.memory if key[0] == pod.uid]:
            blocks = tables.memory.pop(key)
            if charged is None:
                self._release_memory(blocks)
        self._release_memory(charged or {})

    def start(self, pod: Pod, name: str) -> None:
        """Start a container, which releases the memory of the regular init containers before it."""
        for container in pod.containers:
            if container.name == name:
                return
            if container.kind is ContainerKind.INIT:
                blocks = self.tables.memory.pop((pod.uid, container.name), {})
                if pod.uid not in self.tables.pod_memory:
                    self._release_memory(blocks)

    def _admit(self, pod: Pod) -> None:
        aligned = self.rules.topology.name is not TopologyPolicyName.NONE
        by_pod = aligned and self.rules.topology.scope is TopologyScope.POD
        if by_pod and self._is_pod_level(pod):
            self._admit_pod_level(pod)
            return
        hint = ANY
        if by_pod:
            cpus = peak_requests([(c.kind, {"cpu": self._exclusive_cpu_count(pod, c)}) for c in pod.containers]).get(
                "cpu", 0
            )
            request = peak_requests([(c.kind, self._pinned_memory_request(pod, c)) for c in pod.containers])
            hint = self._merge_hints(cpus, request if self._is_pod_eligible(pod) else None)
        for container in pod.containers:
            if aligned and not by_pod:
                request = self._pinned_memory_request(pod, container)
                hint = self._merge_hints(self._exclusive_cpu_count(pod, container), request)
            self._allocate(pod, container, hint)

    def _allocate(self, pod: Pod, container: Container, hint: Hint) -> None:
        cpus = self._exclusive_cpu_count(pod, container)
        if cpus:
            self._check_smt_alignment(cpus)
            given = self._select_aligned_cpus(cpus, hint)
            self.tables.cpus[pod.uid, container.name] = given
            self.tables.shared -= given
            init = container.kind is ContainerKind.INIT
            self.reusable_cpus = self.reusable_cpus | given if init else self.reusable_cpus - given
        request = self._pinned_memory_request(pod, container)
        if request:
            mask = self._select_memory_nodes(request, hint)
            for resource, size in sorted(request.items()):
                spare = self.reusable_memory.get(mask, {}).get(resource, 0)
                self._charge_memory(resource, max(size - spare, 0), mask)
            self.tables.memory[pod.uid, container.name] = {name: (size, mask) for name, size in request.items()}
            self._reuse_memory(pod, container, request, mask)

    def _reuse_memory(self, pod: Pod, container: Container, request: Amounts, mask: NodeMask) -> None:
        spare = self.reusable_memory.setdefault(mask, {})
        for resource, size in request.items():
            had = spare.get(resource, 0)
            spare[resource] = max(had, size) if container.kind is ContainerKind.INIT else max(had - size, 0)
            left = size
            for earlier in pod.containers:
                if earlier is container:
                    break
                held = self.tables.memory.get((pod.uid, earlier.name), {})
                if earlier.kind is ContainerKind.INIT and resource in held and held[resource][1] == mask:
                    part = min(left, held[resource][0])
                    held[resource] = (held[resource][0] - part, mask)
                    left -= part

    # --- pod requests ---

    def _is_pod_eligible(self, pod: Pod) -> bool:
        gates = self.rules.gates
        if pod_qos(pod, pod_level_resources=gates.pod_level_resources) is not QOSClass.GUARANTEED:
            return False
        return not has_pod_level_resources(pod) or gates.pod_level_resource_managers

    def _is_pod_level(self, pod: Pod) -> bool:
        return self._is_pod_eligible(pod) and has_pod_level_resources(pod)

    def _is_container_eligible(self, pod: Pod, container: Container) -> bool:
        return self._is_pod_eligible(pod) and (
            not has_pod_level_resources(pod) or container_equivalent_guaranteed(container)
        )

    def _exclusive_cpu_count(self, pod: Pod, container: Container) -> int:
        owns = self.rules.cpu is not None and self._is_container_eligible(pod, container)
        return integer_cpu_request(container.resources.requests) if owns else 0

    def _pinned_memory_request(self, pod: Pod, container: Container) -> Amounts:
        owns = self.rules.memory is not None and self._is_container_eligible(pod, container)
        return memory_requests(container.resources.requests) if owns else {}

    # --- hints ---

    def _merge_hints(self, cpus: int, request: Amounts | None, *, impossible: Iterable[str] = ()) -> Hint:
        rules = self.rules
        cpu: dict[str, reference_merge.Hints | None] = {}
        if "cpu" in impossible:
            cpu = {"cpu": ()}
        elif cpus and rules.cpu:
            free = CPUSet.of(self.tables.shared) - rules.cpu.reserved
            reusable = CPUSet.of(self.reusable_cpus)
            by_socket = rules.cpu.options.align_by_socket
            cpu = {"cpu": reference_merge.cpu_hints(rules.cpu.topology, free, reusable, cpus, by_socket)}
        memory: Mapping[str, reference_merge.Hints | None] = {}
        if rules.memory and request:
            memory = reference_merge.memory_hints(self.tables.machine, request, self.reusable_memory)
            if set(request) & set(impossible):
                memory = dict.fromkeys(request, ())
        machine = rules.machine
        hint, admit = reference_merge.merge(machine.numa_mask, machine.distances, rules.topology, [cpu, memory])
        if not admit:
            raise Refused("TopologyAffinityError")
        return hint

    # --- CPUs ---

    def _check_smt_alignment(self, cpus: int) -> None:
        manager = self.rules.cpu
        if manager is None or not manager.options.full_pcpus_only:
            return
        if cpus % manager.topology.cpus_per_core or cpus > len(self.tables.shared - set(manager.reserved_physical)):
            raise Refused("SMTAlignmentError")

    def _select_aligned_cpus(self, cpus: int, hint: Hint) -> set[int]:
        manager = self.rules.cpu
        assert manager
        topology = manager.topology
        candidates = (self.tables.shared - set(manager.reserved)) | self.reusable_cpus
        given: set[int] = set()
        if hint.affinity is not None:
            nodes = set(node_ids(hint.affinity))
            if manager.options.align_by_socket:
                sockets = {cpu.socket for cpu in topology.cpus if cpu.numa in nodes}
                nodes = {cpu.numa for cpu in topology.cpus if cpu.socket in sockets}
            near = {cpu.id for cpu in topology.cpus if cpu.numa in nodes} & candidates
            given = self._select_cpus(near, min(cpus, len(near)))
        return given | self._select_cpus(candidates - given, cpus - len(given))

    def _select_cpus(self, candidates: set[int], cpus: int) -> set[int]:
        assert self.rules.cpu
        if cpus > len(candidates):
            raise Refused("UnexpectedAdmissionError")
        return set(reference_take_cpus(self.rules.cpu.topology, CPUSet.of(candidates), cpus, self.rules.cpu.pick))

    def _release_cpus(self, cpus: set[int]) -> None:
        assert self.rules.cpu or not cpus
        if self.rules.cpu:
            self.tables.shared |= cpus & set(self.rules.cpu.managed)

    # --- memory ---

    def _select_memory_nodes(self, request: Amounts, hint: Hint) -> NodeMask:
        machine = self.tables.machine
        hints = next(iter(reference_merge.memory_hints(machine, request, self.reusable_memory).values()), ())
        if hint.affinity is None:
            hint = self._best_memory_hint(hints, 0, hint)
        mask = hint.affinity or 0
        free = {name: sum(machine[node].memory[name].free for node in node_ids(mask)) for name in request}
        if any(free[name] < size for name, size in request.items()):
            mask = self._best_memory_hint(hints, mask, hint).affinity or 0
        if mask.bit_count() > 1 and any(
            machine[node].assignments and machine[node].cells != mask for node in node_ids(mask)
        ):
            raise Refused("UnexpectedAdmissionError")
        return mask

    def _best_memory_hint(self, hints: reference_merge.Hints, containing: NodeMask, instead_of: Hint) -> Hint:
        best = reference_merge.best_memory_hint(hints, containing)
        if best is None or (instead_of.preferred and not best.preferred):
            raise Refused("UnexpectedAdmissionError")
        return best

    def _charge_memory(self, resource: str, size: int, mask: NodeMask) -> None:
        for node in node_ids(mask):
            state = self.tables.machine[node]
            table = state.memory[resource]
            part = min(size, table.free)
            size -= part
            table = replace(table, reserved=table.reserved + part, free=table.free - part)
            self.tables.machine[node] = NUMANodeState(state.assignments + 1, mask, {**state.memory, resource: table})

    def _release_memory(self, blocks: Mapping[str, tuple[int, NodeMask]]) -> None:
        for resource, (block, mask) in blocks.items():
            size = block
            for node in node_ids(mask):
                state = self.tables.machine[node]
                table = state.memory[resource]
                part = min(size, table.reserved)
                size -= part
                table = replace(table, reserved=table.reserved - part, free=table.free + part)
                blocks_left = state.assignments - 1
                cells = state.cells if blocks_left else 1 << node
                self.tables.machine[node] = NUMANodeState(blocks_left, cells, {**state.memory, resource: table})

    # --- pod-level allocations ---

    def _admit_pod_level(self, pod: Pod) -> None:
        assert pod.resources
        budget = integer_cpu_request(pod.resources.requests) if self.rules.cpu else 0
        memory = memory_requests(pod.resources.requests) if self.rules.memory else {}
        slices = {
            c.name: {"cpu": self._exclusive_cpu_count(pod, c)}
            for c in pod.containers
            if self._exclusive_cpu_count(pod, c)
        }
        blocks = {
            c.name: self._pinned_memory_request(pod, c) for c in pod.containers if self._pinned_memory_request(pod, c)
        }
        empty = ["cpu"] if budget and is_pod_shared_pool_empty(pod, "cpu", slices, budget) else []
        empty += [name for name, size in memory.items() if is_pod_shared_pool_empty(pod, name, blocks, size)]
        hint = self._merge_hints(budget, memory, impossible=empty)
        if budget:
            if "cpu" in empty:
                raise Refused("EmptyPodSharedPoolError")
            self._check_smt_alignment(budget)
            pod_cpus = self._select_aligned_cpus(budget, hint)
            self.tables.shared -= pod_cpus
            self.tables.pod_entries[pod.uid] = pod_cpus
            self._slice_cpus(pod, slices, pod_cpus)
        if memory:
            if empty:
                raise Refused("EmptyPodSharedPoolError")
            mask = self._select_memory_nodes(memory, hint)
            for resource, size in memory.items():
                self._charge_memory(resource, size, mask)
            self.tables.pod_memory[pod.uid] = {resource: (size, mask) for resource, size in memory.items()}
            self._slice_memory(pod, blocks, memory, mask)

    def _slice_cpus(self, pod: Pod, slices: Mapping[str, Amounts], pod_cpus: set[int]) -> None:
        left = set(pod_cpus)
        for container in pod.containers:
            if container.name in slices:
                given = self._select_cpus(left, slices[container.name]["cpu"])
                self.tables.cpus[pod.uid, container.name] = given
                if container.kind is not ContainerKind.INIT:
                    left = left - given
            elif container.kind is ContainerKind.INIT:
                self.tables.cpus[pod.uid, container.name] = left
        for container in pod.containers:
            self.tables.cpus.setdefault((pod.uid, container.name), left)

    def _slice_memory(self, pod: Pod, blocks: Mapping[str, Amounts], budget: Amounts, mask: NodeMask) -> None:
        left = dict(budget)
        rows: dict[str, Amounts] = {}
        for container in pod.containers:
            if container.name in blocks:
                rows[container.name] = dict(blocks[container.name])
                if container.kind is not ContainerKind.INIT:
                    left = {name: size - blocks[container.name].get(name, 0) for name, size in left.items()}
            elif container.kind is ContainerKind.INIT:
                rows[container.name] = dict(left)
        for container in pod.containers:
            amounts = rows.get(container.name, left)
            self.tables.memory[pod.uid, container.name] = {name: (size, mask) for name, size in amounts.items()}


def has_pod_level_resources(pod: Pod) -> bool:
    return pod.resources is not None and bool({**pod.resources.requests, **pod.resources.limits})


def integer_cpu_request(requests: ResourceList) -> int:
    amount = requests["cpu"].number if "cpu" in requests else 0
    return int(amount) if amount == int(amount) else 0


def memory_requests(requests: ResourceList) -> Amounts:
    return {name: int(q.number) for name, q in requests.items() if name == "memory" or name.startswith("hugepages-")}


def peak_requests(containers: list[tuple[ContainerKind, Amounts]]) -> Amounts:
    """Return the peak concurrent amount of each resource."""
    result: Amounts = {}
    for resource in {name for _, amounts in containers for name in amounts}:
        sizes = [(kind, amounts.get(resource, 0)) for kind, amounts in containers]
        sidecars = 0
        most = sum(size for kind, size in sizes if kind is not ContainerKind.INIT)
        for kind, size in sizes:
            sidecars += size if kind is ContainerKind.SIDECAR else 0
            most = max(most, sidecars + (size if kind is ContainerKind.INIT else 0))
        result[resource] = most
    return result


def is_pod_shared_pool_empty(pod: Pod, resource: str, slices: Mapping[str, Amounts], budget: int) -> bool:
    """Return whether the pod shared pool would be empty while a container needs it."""
    sidecars = staying = 0
    shared = False
    for container in pod.containers:
        size = slices.get(container.name, {}).get(resource, 0)
        if container.kind is ContainerKind.INIT:
            if container.name not in slices and sidecars >= budget:
                return True
            continue
        sidecars += size if container.kind is ContainerKind.SIDECAR else 0
        staying += size
        shared = shared or container.name not in slices
    return shared and staying >= budget
