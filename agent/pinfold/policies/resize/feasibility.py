"""Decides whether a waiting resize could ever complete, by a trial on a node without other pods."""

from dataclasses import replace

from pinfold.model.accelerators import is_accelerator
from pinfold.model.cpuset import node_ids, union_of
from pinfold.model.device_counts import count_by_nodes
from pinfold.model.devices import PodDevices
from pinfold.model.pod import Pod
from pinfold.model.state import Affinity, Grants, Obligation, PodRecord
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.differences import find_obligations
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import valid_preferences
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.resize.granted import resize_completely, unpin_ineligible
from pinfold.policies.resize.pinned import ResizeRejectionError, alone
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope


def fits_alone(managers: Managers, grants: Grants, record: PodRecord, target: Pod) -> bool:
    """Return whether the pod would get its whole allocation at the size of `target` if it were the node's only pod."""
    own, devices = unpin_ineligible(managers, alone(managers, grants, target.uid), target), assume_devices(record)
    if not holds(own, target.uid):
        if (
            record.unplaced is not None
            and managers.topology.name is TopologyPolicyName.RESTRICTED
            and not all(each.preferred for each in record.affinities.values())
        ):
            return False  # its devices are on more NUMA nodes than necessary
        if valid_preferences(target).names_numa_node and record.source in KUBELET_SOURCES:
            return False
        return admit(managers, own, target, device_hints(managers.machine.numa_mask, devices)).admitted
    obligations = find_obligations(managers, grants, record)
    if target is not record.pod:
        obligations |= {Obligation.EXCLUSIVE_CPUS, Obligation.RESIZE}
    try:
        resize_completely(managers, own, replace(record, pod=target, obligations=obligations), devices)
    except ResizeRejectionError:
        return False
    return True


def find_device_affinities(managers: Managers, devices: PodDevices) -> dict[str, Affinity]:
    """Return what an unplaced pod's record stores for `fits_alone`: the NUMA nodes of each container's devices."""
    machine, found = managers.machine, {}
    hints = device_hints(machine.numa_mask, devices)
    for name, held in devices.containers.items():
        if nodes := union_of(*count_by_nodes(masks) for masks in held.values()):
            own = hints.pod if managers.effective_scope is TopologyScope.POD else hints.containers.get(name)
            best = merge(machine.numa_mask, machine.distances, managers.topology, [own]).best
            found[name] = Affinity(nodes, best.preferred)
    return found


def assume_devices(record: PodRecord) -> PodDevices:
    """Return a device on each NUMA node of a container that has devices. The state has only their NUMA affinity."""
    assumed = {}
    for container in record.pod.containers:
        limits = container.resources.limits
        affinity = record.affinities.get(container.name)
        if affinity is None or not affinity.nodes or not any("/" in name for name in limits):
            continue
        masks = tuple(1 << node for node in node_ids(affinity.nodes))
        gpus = sum(amount.value() for name, amount in limits.items() if is_accelerator(name))
        assumed[container.name] = {"gpus" if gpus >= len(masks) else "devices": masks}
    return PodDevices(assumed)
