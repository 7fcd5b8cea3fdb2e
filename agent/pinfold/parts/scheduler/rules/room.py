"""Judges a node by counts alone, which takes microseconds. A rejection is certain, but a fit is not."""

from collections.abc import Sequence
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet
from pinfold.model.device_counts import count_by_nodes
from pinfold.model.pod import MEMORY
from pinfold.model.state import Grants
from pinfold.parts.scheduler.rules.shapes import Amount, DeviceNeeds, Needs
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.options import TopologyPolicyName
from pinfold.reconcile.tokens.device_choice import DeviceInventory

# The scheduler groups nodes by their reason in the pod's Event, so a reason names nothing that differs between nodes.
# It joins the reasons with commas, so a remedy is in parentheses.
SEE_FIT = "(see `kubectl pinfold fit`)"
NO_CPUS = f"pinfold: too few free exclusive CPUs {SEE_FIT}"
NO_NUMA_NODE = f"pinfold: no NUMA node has enough room {SEE_FIT}"
NO_DEVICES = f"pinfold: the kubelet cannot assign the pod's devices {SEE_FIT}"
SPLIT_WASTE = 10_000  # more than the CPUs of any NUMA node
_SINGLE, _RESTRICTED = TopologyPolicyName.SINGLE_NUMA_NODE, TopologyPolicyName.RESTRICTED


class Verdict(NamedTuple):
    """Whether a node can pin a pod."""

    reason: str = ""  # why not; "" if it can
    waste: int | None = None  # lower is better; None if the pod gets no allocation


_LACKS_CPUS, _LACKS_NUMA_NODE, _LACKS_DEVICES = Verdict(NO_CPUS), Verdict(NO_NUMA_NODE), Verdict(NO_DEVICES)


def find_free_cpus(managers: Managers, grants: Grants) -> CPUSet:
    """Return the CPUs that can be allocated exclusively."""
    return managers.cpu.unallocated_cpus(grants.cpu) - managers.cpu.reserved if managers.cpu is not None else CPUSet()


class NUMARoom:
    """What is free on each NUMA node of one node."""

    __slots__ = ("_cpus", "_devices", "_has_tokens", "_is_single", "_kubelet_policy", "_most_aligned", "amounts")

    def __init__(self, managers: Managers, free: Grants, inventory: DeviceInventory) -> None:
        cpus, masks = find_free_cpus(managers, free).mask, managers.machine.topology.numa_masks
        memory = {node: table.free for node, each in free.memory.machine.items() if (table := each.memory.get(MEMORY))}
        nodes = sorted({*masks, *memory})
        self.amounts = tuple(Amount((cpus & masks.get(node, 0)).bit_count(), memory.get(node, 0)) for node in nodes)
        self._cpus = cpus.bit_count()
        self._is_single = managers.topology.name is _SINGLE
        self._most_aligned = 0  # `restricted` keeps up to this many CPUs on one NUMA node
        manager = managers.cpu
        if (
            managers.topology.name is _RESTRICTED
            and manager
            and not (manager.options.align_by_socket or manager.isolated)
        ):
            self._most_aligned = max(managers.numa_cpu_capacities.values())
        self._kubelet_policy, self._has_tokens = inventory.kubelet_policy, inventory.has_tokens
        # By resource: the most that one NUMA node has, and what is free on each. None unless each device has one NUMA node.
        self._devices: dict[str, tuple[int, Sequence[int]] | None] = dict.fromkeys(inventory.allocatable)
        bits = [1 << node for node in nodes]
        for resource, every in inventory.allocatable.items():
            sizes, left = count_by_nodes(every), count_by_nodes(inventory.free[resource])
            if sizes and sizes.keys() <= set(bits):
                self._devices[resource] = max(sizes.values()), [left[bit] for bit in bits]

    def estimate(self, needs: Needs) -> Verdict:
        """Return a rejection, or the CPUs that the pod would leave on the NUMA node that it fills best."""
        if self._cpus < needs.total.cpus:
            return _LACKS_CPUS
        cpus, memory = needs.unit
        left = SPLIT_WASTE
        for each in self.amounts:
            if each[0] >= cpus and each[1] >= memory and each[0] - cpus < left:
                left = each[0] - cpus
        if left == SPLIT_WASTE and (self._is_single or 0 < cpus <= self._most_aligned):
            return _LACKS_NUMA_NODE
        if needs.devices is not None and (rejection := self._check_devices(needs.devices)) is not None:
            return rejection
        return Verdict("", left)

    def _check_devices(self, needs: DeviceNeeds) -> Verdict | None:
        """Return a rejection if the devices must be on one NUMA node with their container's CPUs and memory, and cannot be."""
        usable: Sequence[int] | None = None  # the indexes of the NUMA nodes that have all devices
        fits_one, is_known = True, True
        for resource, count in needs.counts:
            if (found := self._devices.get(resource)) is None:
                is_known = is_known and resource not in self._devices
                continue
            most, free = found
            if sum(free) < count:
                return _LACKS_DEVICES
            fits_one = fits_one and count <= most
            usable = [index for index in (range(len(free)) if usable is None else usable) if free[index] >= count]
        if usable is None:
            return None
        policy, (cpus, memory) = self._kubelet_policy, needs.beside
        is_kubelet_strict = policy == _SINGLE or (policy == _RESTRICTED and fits_one)
        if is_kubelet_strict and not usable:
            return _LACKS_DEVICES
        if not self._is_single and not (fits_one and 0 < cpus <= self._most_aligned):
            return None
        if is_kubelet_strict and is_known and needs.is_alone and not (needs.has_tokens and self._has_tokens):
            usable = usable[:1]  # the kubelet takes the lowest NUMA node, whatever CPUs are free
        for index in usable:
            if (each := self.amounts[index])[0] >= cpus and each[1] >= memory:
                return None
        return _LACKS_NUMA_NODE
