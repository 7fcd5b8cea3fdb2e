"""The CPU and memory hint providers: which sets of NUMA nodes can satisfy a request.

Source: kubelet cm/cpumanager/policy_static.go and cm/memorymanager/policy_static.go, GetTopologyHints.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet, NodeMask, bits, node_ids, node_mask
from pinfold.model.state import NUMANodeState
from pinfold.policies.topologymanager.hint_tables import Universe, hint_table, numbers, preferred_sizes
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, Requirement, ResourceHints
from pinfold.policies.topologymanager.search import least_size, narrowest_size
from pinfold.topology.machine import CPUTopology

MOST_LISTED_NODES = 16  # 65535 hints
_MOST_FILTERED_NODES = 8  # 255 hints, each of which needs a search for whole cores
_NO_CPUS = CPUSet()


class TooManyHintsError(BadInputError):
    """The machine has too many NUMA nodes to enumerate its topology hints."""

    hint = "call `merge` instead, which finds the best topology hint without listing all hints"

    def __init__(self, nodes: NodeMask) -> None:
        super().__init__(
            f"{nodes.bit_count()} NUMA nodes have too many hints to list: the limit is {MOST_LISTED_NODES} nodes"
        )


def cpu_hints(
    topology: CPUTopology,
    available: CPUSet,
    reusable: CPUSet,
    n: int,
    *,
    align_by_socket: bool,
    parts: Sequence[tuple[CPUSet, int]] = (),
    discounted: CPUSet = _NO_CPUS,
) -> ResourceHints:
    """Return the topology hints for `n` exclusive CPUs; an empty tuple if they fit nowhere.

    Preferred hints have the fewest NUMA nodes that would suffice if all their CPUs were free.

    available: the free CPUs that can be allocated.
    reusable: the CPUs of the pod's terminated init containers. Every hint must include the NUMA nodes of these CPUs.
    parts: disjoint CPU pools, each paired with the number of CPUs to take from it. By default, any CPU is acceptable.
    discounted: the CPUs that never become free. Those in `reusable` still count.
    """
    nodes = topology.numa_masks

    def count_cpus_per_numa_node(*cpusets: CPUSet) -> dict[int, int]:
        return {node: sum((each.mask & cpus).bit_count() for each in cpusets) for node, cpus in nodes.items()}

    parts = [(part, count) for part, count in parts if count] or [(topology.all, n)]

    def count_fewest(groups: Mapping[int, int], room: CPUSet) -> int:
        """Return the fewest NUMA nodes or sockets that have the request among the CPUs of `room`."""
        fewest = 0
        for part, count in (*parts, (topology.all, n)):
            sizes = {group: (cpus & part.mask & room.mask).bit_count() for group, cpus in groups.items()}
            fewest = max(fewest, _min_numa_node_count(sizes, count))
        return fewest

    smallest = count_fewest(nodes, topology.all)
    sockets: dict[int, int] = {}
    socket_count = 0
    per_socket = len(nodes) // len(topology.socket_masks) if topology.socket_masks else 0
    if discounted:
        room = topology.all - (discounted - reusable)
        # If whole sockets still suffice, a larger size would only let the request cross further sockets.
        is_by_socket = align_by_socket and per_socket
        if not is_by_socket or count_fewest(topology.socket_masks, room) > -(-smallest // per_socket):
            smallest = count_fewest(nodes, room)
    if align_by_socket and per_socket:
        sockets = {
            node: sum(1 << rank for rank, cpus in enumerate(topology.socket_masks.values()) if cpus & mask)
            for node, mask in nodes.items()
        }
        socket_count = -(-smallest // per_socket)
    hints = CapacityHints(
        nodes=node_mask(nodes),
        needs=tuple(
            Requirement(count_cpus_per_numa_node(available & part, reusable & part), count) for part, count in parts
        ),
        preferred_size=smallest,
        required=node_mask(node for node, cpus in nodes.items() if cpus & reusable.mask),
        sockets=sockets,
        socket_count=socket_count,
    )
    return hints if hints.is_open() else ()


def filter_cpu_hints(topology: CPUTopology, hints: ResourceHints, suffices: Callable[[CPUSet], bool]) -> ResourceHints:
    """List the CPU hints for whose CPUs `suffices` is true, for a condition that is not a sum over NUMA nodes.

    With more than eight NUMA nodes, only single nodes, sockets and the whole machine are considered. `restricted` can then
    reject a request for whole cores of different sizes that needs several nodes other than one socket.
    """
    if not isinstance(hints, CapacityHints):
        return hints
    nodes = topology.numa_masks
    if len(nodes) <= _MOST_FILTERED_NODES:
        listed = enumerate_hints(hints)
    else:
        groups = (*nodes.values(), *topology.socket_masks.values(), topology.all.mask)
        masks = dict.fromkeys(node_mask(node for node in nodes if nodes[node] & group) for group in groups)
        listed = tuple(Hint(mask, hints.prefers(mask)) for mask in masks if hints.admits(mask))
    return tuple(hint for hint in listed if suffices(CPUSet(sum(nodes[node] for node in bits(hint.affinity or 0)))))


def _min_numa_node_count(amounts_by_node: Mapping[int, int], required_amount: int) -> int:
    """Return the minimum number of NUMA nodes whose amounts add up to at least `required_amount`.

    Returns the total number of nodes if all of them together have less than `required_amount`.
    """
    total = 0
    for count, amount in enumerate(sorted(amounts_by_node.values(), reverse=True), 1):
        total += amount
        if total >= required_amount:
            return count
    return len(amounts_by_node)


def memory_hints(
    machine: Mapping[int, NUMANodeState], request: Mapping[str, int], reusable: Mapping[NodeMask, Mapping[str, int]]
) -> dict[str, ResourceHints]:
    """Return the topology hints for a memory request. Every requested resource gets the same hints.

    The result is empty if the request fits nowhere, which the merge treats as no preference.

    Preferred hints have the fewest NUMA nodes whose allocatable memory would suffice. A NUMA node can serve either
    single-node allocations or one multi-node group, never both.

    request: the requested bytes of memory and of each hugepage size.
    reusable: the memory of terminated init containers, by NUMA node mask. It is reused only on exactly those nodes.
    """
    family = memory_family(machine, request, reusable)
    return {} if family is None else dict.fromkeys(request, family)


def memory_family(
    machine: Mapping[int, NUMANodeState], request: Mapping[str, int], reusable: Mapping[NodeMask, Mapping[str, int]]
) -> CapacityHints | None:
    """Return the memory hints: the sets of NUMA nodes with enough free memory of every requested type.

    Returns None if there is no such set.
    """
    table = _MemoryHintCalculator(machine, request, reusable)
    loose = node_mask(node for node, state in machine.items() if state.assignments == 0)
    requirements = table.build_capacity_requirements(loose)
    others = {state.cells for state in machine.values() if state.assignments > 0} | set(reusable) - {0}
    if any(machine[node].cells.bit_count() > 1 for node in node_ids(loose)):
        # an unused NUMA node that still belongs to a group is valid only in multi-node hints, so check single nodes
        # separately
        requirements += (Requirement(dict.fromkeys(node_ids(loose), 1), 2),)
        others |= {1 << node for node in node_ids(loose)}
    smallest, exact = table.min_numa_node_count()
    by_rule = CapacityHints(loose, requirements, smallest, exact=exact)
    members = tuple(mask for mask in sorted(others) if table.is_valid_hint(mask) and not by_rule.admits(mask))
    return replace(by_rule, others=members) if members or by_rule.is_open() else None


class _MemoryHintCalculator:
    """A helper that computes the topology hints for a memory request from each NUMA node's free and allocatable memory."""

    def __init__(
        self,
        machine: Mapping[int, NUMANodeState],
        request: Mapping[str, int],
        reusable: Mapping[NodeMask, Mapping[str, int]],
    ) -> None:
        self._machine, self._request, self._reusable = machine, request, reusable
        self._free = {
            resource: {node: state.memory[resource].free for node, state in machine.items() if resource in state.memory}
            for resource in request
        }
        self._allocatable = {
            resource: {
                node: state.memory[resource].allocatable for node, state in machine.items() if resource in state.memory
            }
            for resource in request
        }

    def build_capacity_requirements(self, nodes: NodeMask) -> tuple[Requirement, ...]:
        requirements = []
        for resource, size in self._request.items():
            free, allocatable = self._free[resource], self._allocatable[resource]
            requirements.append(Requirement(free, size))
            if any(free.get(node, 0) > allocatable.get(node, 0) for node in node_ids(nodes)):
                requirements.append(Requirement(allocatable, size))
        return tuple(requirements)

    def min_numa_node_count(self) -> tuple[int, bool]:
        """Return the fewest NUMA nodes with enough allocatable memory, and whether that number is exact."""
        requirements = tuple(Requirement(self._allocatable[resource], size) for resource, size in self._request.items())
        if len(requirements) == 1:
            return _min_numa_node_count(
                {node: requirements[0].amounts.get(node, 0) for node in self._machine}, requirements[0].at_least
            ), True
        family = CapacityHints(node_mask(self._machine), requirements, 0)
        size, exact = narrowest_size(family)
        # if the search was inexact, use a lower bound, so that no hint is wrongly marked as preferred
        return (size, True) if exact else (least_size(family), False)

    def is_valid_hint(self, mask: NodeMask) -> bool:
        """Return whether a NUMA node mask is a valid memory hint.

        Its nodes must exist, have enough memory, and not conflict with the NUMA groups of existing allocations.
        """
        nodes = node_ids(mask)
        if any(node not in self._machine for node in nodes):
            return False
        if len(nodes) == 1:
            if self._machine[nodes[0]].cells.bit_count() > 1:
                return False
        elif breaks_groups(self._machine, mask):
            return False
        spare = self._reusable.get(mask, {})
        return all(
            sum(self._allocatable[resource].get(node, 0) for node in nodes) >= size
            and sum(self._free[resource].get(node, 0) for node in nodes) + spare.get(resource, 0) >= size
            for resource, size in self._request.items()
        )


def breaks_groups(machine: Mapping[int, NUMANodeState], mask: NodeMask) -> bool:
    """Return whether allocating memory on these NUMA nodes would conflict with an existing allocation's node group.

    A node cannot serve both single-node and multi-node allocations, or two different groups.
    """
    if mask.bit_count() == 1:
        return False
    return any(machine[node].assignments > 0 and machine[node].cells != mask for node in bits(mask) if node in machine)


def enumerate_hints(hints: ResourceHints) -> tuple[Hint, ...]:
    """List every hint in the kubelet's order: by number of nodes, then by node ids.

    The number of hints doubles with every NUMA node, so this function is used only for replay, explain and tests.
    Raises TooManyHintsError for large machines.
    """
    if not isinstance(hints, CapacityHints):
        return hints or ()
    nodes = hints.nodes
    for mask in hints.others:
        nodes |= mask
    if nodes.bit_count() > MOST_LISTED_NODES:
        raise TooManyHintsError(nodes)
    universe = Universe.of(nodes)
    preferred = preferred_sizes(hints, universe).to_bytes(universe.size, "little")
    listed = [
        Hint(universe.mask(number), bool(preferred[number]))
        for number in numbers(hint_table(hints, universe), universe)
    ]
    return tuple(sorted(listed, key=_kubelet_hint_sort_key))


def _kubelet_hint_sort_key(hint: Hint) -> tuple[int, tuple[int, ...]]:
    nodes = node_ids(hint.affinity or 0)
    return len(nodes), nodes
