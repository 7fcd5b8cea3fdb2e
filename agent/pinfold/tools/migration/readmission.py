"""Predicts which running pods a starting kubelet rejects, and therefore terminates. Pure.

The kubelet admits every pod again. It allocates nothing for a container that has an entry in its checkpoints, and
`pinfold.tools.migration.entries` gives one to each container. The checks in this module are those that remain.

A pod with devices on several NUMA nodes, such as all eight GPUs, passes `restricted` if fewer nodes cannot have that many
devices. Any other such pod passes only if the kubelet has already run with that policy. The migration container remembers
the policy of the running kubelet. `checkpoint export`, and a container that starts while the kubelet is down, do not know
it. They accept a configured `restricted`, unless the node has so many devices that fewer NUMA nodes must hold the pod's.

Source: kubelet 1.36, cm/topologymanager/policy.go and lifecycle/predicate.go; up to 1.38, policy_static.go of the CPU and memory
managers.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import ceil
from typing import Any

from pydantic import ValidationError

from pinfold.checkpoints.formats.kubelet.device_manager import AssignedDevices
from pinfold.config.kubelet.keys import KUBELET_KEYS
from pinfold.config.load import ConfigError
from pinfold.config.resolve.managers import POD_LEVEL_MANAGERS, manager_config, node_capacity
from pinfold.config.schema import Config
from pinfold.model.cpuset import CPUSet, NodeMask, node_ids, union_of
from pinfold.model.device_counts import count_on_nodes
from pinfold.model.pod import Container, ContainerKind, Pod, QOSClass, is_pod_level_resource, most_at_once
from pinfold.model.quantity import ZERO
from pinfold.model.state import Blocks, Grants, PodRecord, State
from pinfold.model.versions import OLDEST_MINOR
from pinfold.policies.cpumanager.static import CPUManager, numa_nodes_of
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests_in_scope
from pinfold.policies.feature_gates import known_gates, kubelet_has_pod_level_managers
from pinfold.policies.managers import Managers, start
from pinfold.policies.memorymanager.static import Request, container_request, pod_request
from pinfold.policies.node_fit import NodeCapacity, amount, pod_requests_as_integers
from pinfold.policies.pods.qos import pod_qos
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
from pinfold.topology.machine import Machine

type Settings = Mapping[str, Any]  # the keys of a KubeletConfiguration

RESTORES_POD_LEVEL_SINCE = 38  # kubernetes#141041
_RESTORES_BEFORE_SMT_CHECK_SINCE = 37  # kubernetes#129079
_COMPARES_CONTAINER_MEMORY_SINCE = 38  # kubernetes#141070
_SKIPS_POD_LEVEL_SINCE = 34  # the managers of earlier versions do not look at `spec.resources`


@dataclass(frozen=True, slots=True)
class RunningNode:
    """A node that is about to be rolled back."""

    state: State
    machine: Machine
    minor: int  # of the kubelet's version
    pods: Sequence[PodRecord]  # those that the kubelet admits, oldest first, with the sizes that it has allocated
    devices: AssignedDevices | None = None  # None if they are unknown
    has_narrow_devices: bool = False  # whether a strict policy has chosen them, and so on the fewest NUMA nodes
    is_policy_assumed: bool = False  # `has_narrow_devices` is only assumed, and must be checked against `device_counts`
    device_counts: Mapping[str, int] = frozendict()  # the node's registered devices by resource


@dataclass(frozen=True, slots=True)
class StartingKubelet:
    """The node's kubelet, with certain settings."""

    node: RunningNode
    settings: Settings
    managers: Managers
    capacity: NodeCapacity

    def requests_of(self, pod: Pod) -> ExclusiveRequests:
        """Return what this kubelet's managers would allocate to a pod."""
        if self.node.minor < _SKIPS_POD_LEVEL_SINCE and pod.resources is not None:
            status = replace(pod.status, qos_class=pod_qos(pod, pod_level_resources=True))
            pod = replace(pod, resources=None, status=status)
        requests = exclusive_requests_in_scope(self.managers, pod)
        if self.managers.cpu is None:
            requests = replace(requests, cpus={}, pod_cpus=0)
        if self.managers.memory is None:
            requests = replace(requests, memory={}, pod_memory=None)
        return requests


def configure_kubelet(node: RunningNode, settings: Settings) -> StartingKubelet:
    """Resolve the kubelet's settings against the machine. Raises AgentError if it does not start with them."""
    values = {key: settings[key] for key in KUBELET_KEYS if settings.get(key) not in (None, "")}
    version = f"1.{max(node.minor, OLDEST_MINOR)}"
    gates = {name: on for name, on in values.get("featureGates", {}).items() if name in known_gates()}
    gates[POD_LEVEL_MANAGERS] = node.minor >= 36 and kubelet_has_pod_level_managers(gates, version)
    try:
        config = Config.model_validate({**values, "featureGates": gates, "kubeletVersion": version})
    except ValidationError as error:
        first = error.errors()[0]
        raise ConfigError(f"{'.'.join(map(str, first['loc']))}: {first['msg']}") from error
    managers = start(node.machine, replace(manager_config(node.machine, config), isolated_cpus=CPUSet()))
    return StartingKubelet(node, settings, managers, node_capacity(node.machine, config))


def name_pod(pod: Pod) -> str:
    """Return "namespace/name", or the UID of a pod that is known only from checkpoints."""
    return pod.namespaced_name if pod.name else pod.uid


def count_requests(record: PodRecord) -> Counter[str]:
    """Return what a pod takes of the allocatable resources: during a resize, the larger of its sizes."""
    allocated = Counter(pod_requests_as_integers(record.pod))
    return allocated | Counter(pod_requests_as_integers(record.resize.actual or record.pod))


def find_pods_without_room(kubelet: StartingKubelet) -> dict[str, list[Pod]]:
    """Return the pods that exceed the node's allocatable CPU, memory or hugepages, by resource."""
    rejected: dict[str, list[Pod]] = {}
    used = Counter[str]()
    for record in kubelet.node.pods:
        requests = count_requests(record)
        for resource in filter(is_pod_level_resource, requests):
            allocatable = amount(resource, kubelet.capacity.allocatable.get(resource, ZERO))
            if used[resource] + requests[resource] > allocatable:
                rejected.setdefault(resource, []).append(record.pod)
                break
        else:
            used += requests
    return rejected


def find_unrestored_pod_level_pods(kubelet: StartingKubelet) -> Iterator[Pod]:
    """Yield the pods that the gate PodLevelResourceManagers puts at risk.

    Before 1.38, that is each Guaranteed pod with `spec.resources`: the kubelet allocates for it a second time. Later, it is
    one whose allocation differs from what the kubelet would have made. If a container has no entry, for example, the kubelet
    can discard the pod's CPUs and allocate others.
    """
    node, gates = kubelet.node, kubelet.managers.gates
    if not gates.pod_level_resource_managers:
        return
    for record in node.pods:
        pod, requests = record.pod, kubelet.requests_of(record.pod)
        if not pod_level_resources_set(pod) or requests.qos is not QOSClass.GUARANTEED:
            continue
        cpus = node.state.grants.cpu.pod_entries.get(pod.uid, CPUSet())
        blocks = node.state.grants.memory.pod_entries.get(pod.uid, ())
        is_intact = len(cpus) == requests.pod_cpus and _has_sizes(blocks, requests.pod_memory or {})
        names = {container.name for container in pod.containers}
        if cpus and node.state.grants.cpu.entries.get(pod.uid, {}).keys() != names:
            is_intact = False
        if node.minor < RESTORES_POD_LEVEL_SINCE or record.degraded or not is_intact:
            yield pod


def find_pods_without_spare_cores(kubelet: StartingKubelet, grants: Grants) -> Iterator[Pod]:
    """Yield the pods that `full-pcpus-only` rejects.

    Before 1.37, a container must request whole cores, and that many CPUs must be free in addition to its own
    (kubernetes#129078). Later versions accept its entry without these checks. 1.37 still checks a pod-level allocation, but
    `find_unrestored_pod_level_pods` rules those out.
    """
    manager = kubelet.managers.cpu
    if manager is None or not manager.options.full_pcpus_only or kubelet.node.minor >= _RESTORES_BEFORE_SMT_CHECK_SINCE:
        return
    free = len(grants.cpu.default - manager.topology.whole_cores_of(manager.reserved))
    for record in kubelet.node.pods:
        requests = kubelet.requests_of(record.pod)
        counts = (requests.pod_cpus, *requests.cpus.values())
        if any(count % manager.topology.cpus_per_core or count > free for count in counts):
            yield record.pod


def find_misaligned_pods(kubelet: StartingKubelet, grants: Grants) -> Iterator[Pod]:
    """Yield the pods that the topology policy rejects."""
    managers = kubelet.managers
    if not managers.topology.name.is_strict:
        return
    for record in kubelet.node.pods:
        pod = record.pod
        groups: list[Sequence[Container]] = [pod.containers]
        if managers.effective_scope is TopologyScope.CONTAINER:
            groups = [[container] for container in pod.containers]
        is_aligned = all(_has_preferred_hint(kubelet, grants, pod, containers) for containers in groups)
        if not is_aligned or (kubelet.node.devices is None and _may_have_remote_devices(record)):
            yield pod


def _may_have_remote_devices(record: PodRecord) -> bool:
    has_devices = any("/" in resource for resource in pod_requests_as_integers(record.pod))
    was_aligned = all(affinity.preferred for affinity in record.affinities.values())
    return has_devices and bool(record.unplaced or record.degraded or not was_aligned)


def _has_preferred_hint(kubelet: StartingKubelet, grants: Grants, pod: Pod, containers: Sequence[Container]) -> bool:
    """Return whether the CPUs, the memory and the devices of these containers all prefer the same NUMA nodes."""
    requests, managers = kubelet.requests_of(pod), kubelet.managers
    entries = grants.cpu.entries.get(pod.uid, {})
    count = most_at_once((container.kind, requests.cpus.get(container.name, 0)) for container in containers)
    cpus = CPUSet()
    if requests.pod_cpus:
        count, cpus = requests.pod_cpus, grants.cpu.held_by(pod.uid)
    elif count:
        for container in containers:
            own = entries.get(container.name, CPUSet())
            if len(own) != requests.cpus.get(container.name, 0):
                return False
            cpus |= own
    # The restart of a container deletes the blocks of the init containers, so the next container can become the first.
    lasting = [container for container in containers if container.kind is not ContainerKind.INIT]
    memory_hints: list[NodeMask] = []
    for first in (containers[0], *lasting[:1]):
        memory_hints += [block.nodes for block in _find_hinting_blocks(kubelet, grants, pod, first)]
    devices: dict[str, list[NodeMask]] = {}
    for container in containers:
        for resource, masks in (kubelet.node.devices or {}).get((pod.uid, container.name), {}).items():
            devices.setdefault(resource, []).extend(masks)

    nodes = union_of(memory_hints) | (numa_nodes_of(managers.machine.topology, cpus) or 0)
    for resource_masks in devices.values():
        for mask in sorted(resource_masks, key=int.bit_count):
            if not mask & nodes:
                nodes |= 1 << node_ids(mask)[0]
    if len(cpus) < count or nodes & ~managers.machine.numa_mask:
        return False
    if nodes.bit_count() <= 1:
        return True
    if managers.topology.name is TopologyPolicyName.SINGLE_NUMA_NODE or any(hint != nodes for hint in memory_hints):
        return False
    for resource, resource_masks in devices.items():
        if set(resource_masks) != {1 << numa for numa in node_ids(nodes)}:
            return False
        # An init container shares its devices with later containers, so they must not be added up.
        sizes = ((each.kind, len(_list_devices(kubelet.node, pod, [each], resource))) for each in containers)
        if not _needs_as_many_nodes(kubelet.node, nodes.bit_count(), resource, most_at_once(sizes)):
            return False
    return managers.cpu is None or not count or _is_preferred_for_cpus(managers.cpu, nodes, count)


def _list_devices(node: RunningNode, pod: Pod, containers: Iterable[Container], resource: str) -> list[NodeMask]:
    assigned = node.devices or {}
    return [*assigned.get((pod.uid, each.name), {}).get(resource, ()) for each in containers]


def _needs_as_many_nodes(node: RunningNode, width: int, resource: str, count: int) -> bool:
    """Return whether an empty machine needs `width` NUMA nodes for `count` devices, so that their hint is preferred.

    The kubelet's checkpoint does not say where the free devices are. If fewer NUMA nodes lack devices even with all the free
    ones, it does not matter which policy chose the devices.
    """
    registered, fewer_nodes = node.device_counts.get(resource, 0), width - 1
    located: list[NodeMask] = []
    for record in node.pods:
        lasting = [each for each in record.pod.containers if each.kind is not ContainerKind.INIT]
        if record.pod.name or len(lasting) == 1:  # any container of an unseen pod can be an init container
            located += _list_devices(node, record.pod, lasting, resource)
    by_node = sorted((count_on_nodes(located, 1 << numa) for numa in node.machine.numa_nodes), reverse=True)
    if registered >= max(len(located), 1) and count > sum(by_node[:fewer_nodes]) + registered - len(located):
        return True
    if not node.has_narrow_devices or not node.is_policy_assumed:
        return node.has_narrow_devices
    # However they are distributed, the NUMA nodes with the most devices have at least as many as with an even distribution.
    per_node, remainder = divmod(registered, len(node.machine.numa_nodes))
    return count > fewer_nodes * per_node + min(fewer_nodes, remainder)


def _find_hinting_blocks(kubelet: StartingKubelet, grants: Grants, pod: Pod, container: Container) -> Blocks:
    """Return the blocks from which the memory manager derives its hint. It gives none if they differ from the request.

    In scope pod, it takes the blocks of the first container. Before 1.38, it compares them with the request of the whole pod,
    so most pods with several containers get no hint.
    """
    requests = kubelet.requests_of(pod)
    if requests.pod_memory:
        return grants.memory.pod_entries.get(pod.uid, ())
    request = requests.memory.get(container.name, {})
    is_pod_scope = kubelet.managers.effective_scope is TopologyScope.POD
    if request and is_pod_scope and kubelet.node.minor < _COMPARES_CONTAINER_MEMORY_SINCE:
        peak, request = pod_request(pod), {}
        for other in pod.containers:
            if other.kind is ContainerKind.APP:  # the kubelet omits the resources that only init containers request
                request = {**request, **{resource: peak[resource] for resource in container_request(other)}}
    blocks = grants.memory.entries.get(pod.uid, {}).get(container.name, ())
    return blocks if _has_sizes(blocks, request) else ()


def _has_sizes(blocks: Blocks, request: Request) -> bool:
    return sorted((block.type, block.size) for block in blocks) == sorted(request.items())


def _is_preferred_for_cpus(manager: CPUManager, nodes: NodeMask, count: int) -> bool:
    """Return whether an empty machine needs as many NUMA nodes for `count` CPUs, or with `align-by-socket` as many sockets."""
    topology = manager.topology
    if not set(node_ids(nodes)) <= topology.numa_masks.keys():
        return False
    sizes = sorted((mask.bit_count() for mask in topology.numa_masks.values()), reverse=True)
    fewest = 1 + sum(total < count for total in accumulate(sizes))
    if manager.options.align_by_socket:
        sockets = {cpu.socket for cpu in topology.cpus if nodes >> cpu.numa & 1}
        nodes_per_socket = len(topology.numa_masks) // len(topology.socket_masks)
        if len(sockets) == ceil(fewest / nodes_per_socket):
            return True
    return nodes.bit_count() == fewest
