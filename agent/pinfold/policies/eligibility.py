"""Determines which containers of a pod are eligible for exclusive CPUs and pinned memory (KEP-3570, KEP-1769, KEP-5526)."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import Container, ContainerKind, Pod, QOSClass
from pinfold.model.state import CPUState
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.static import Request, container_request
from pinfold.policies.pods.qos import container_equivalent_guaranteed, pod_qos
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.topologymanager.options import TopologyScope


@dataclass(frozen=True, slots=True)
class ExclusiveRequests:
    """The exclusive CPUs and pinned memory that a pod requests and is eligible for."""

    qos: QOSClass
    cpus: Mapping[str, int]  # container -> number of exclusive CPUs; eligible containers only
    memory: Mapping[str, Request]  # container -> resource -> bytes; only containers eligible for pinned memory
    pod_level: bool = False  # the pod has pod-level resources and the managers honour them
    # the CPUs and memory of the pod-level allocation in scope pod; 0 and None without such an allocation
    pod_cpus: int = 0
    pod_memory: Mapping[str, int] | None = None


def exclusive_requests(pod: Pod, gates: FeatureGates) -> ExclusiveRequests:
    """Return the exclusive CPUs and pinned memory that the pod is eligible for.

    A pod with pod-level resources is eligible only if PodLevelResourceManagers is enabled. In such a pod, a container is
    eligible only if its own cpu and memory requests are set and equal to its limits.
    """
    qos = pod_qos(pod, pod_level_resources=gates.pod_level_resources)
    pod_level = pod_level_resources_set(pod)
    if qos is not QOSClass.GUARANTEED or (pod_level and not gates.pod_level_resource_managers):
        return ExclusiveRequests(qos, {}, {})
    eligible = [c for c in pod.containers if not pod_level or container_equivalent_guaranteed(c)]
    cpus = {container.name: count for container in eligible if (count := exclusive_cpus(container))}
    memory = {container.name: container_request(container) for container in eligible}
    if not pod_level or pod.resources is None:
        return ExclusiveRequests(qos, cpus, memory)
    whole = Container(pod.name, resources=pod.resources)  # pod-level resources follow the rules for containers
    return ExclusiveRequests(qos, cpus, memory, True, exclusive_cpus(whole), container_request(whole))


def exclusive_requests_in_scope(managers: Managers, pod: Pod) -> ExclusiveRequests:
    """Return the pod's requests for exclusive CPUs and pinned memory under the node's topologyManagerScope.

    Container scope ignores pod-level requests. In pod scope, the containers of a pod with pod-level resources get
    exclusive CPUs only if the pod-level CPU request also qualifies for exclusive CPUs.
    """
    asked = exclusive_requests(pod, managers.gates)
    if not asked.pod_level:
        return asked
    if managers.effective_scope is not TopologyScope.POD:
        return replace(asked, pod_cpus=0, pod_memory=None)
    return asked if asked.pod_cpus else replace(asked, cpus={})


def has_slice(cpu: CPUState, pod: Pod, container: Container) -> bool:
    """Return whether the container has exclusive CPUs (an "exclusive slice" in KEP-5526).

    In a pod with a pod-level allocation, the container must request a whole number of CPUs, and its CPU and memory
    requests must equal its limits. It still runs in the pod shared pool while the pod has no room for its slice.
    In other pods, all CPUs allocated to a container are exclusive.
    """
    entries = cpu.entries.get(pod.uid, {})
    if not entries.get(container.name):
        return False
    if pod.uid not in cpu.pod_entries:
        return True
    is_eligible = container_equivalent_guaranteed(container) and exclusive_cpus(container) > 0
    return is_eligible and not shares_cpus(pod, entries, container.name)


def shares_cpus(pod: Pod, cpus: Mapping[str, CPUSet], name: str) -> bool:
    """Return whether this is an app container or sidecar that shares its CPUs with another one, as in the pod shared pool."""
    lasting = {
        each.name: cpus.get(each.name, CPUSet()) for each in pod.containers if each.kind is not ContainerKind.INIT
    }
    held = lasting.pop(name, CPUSet())
    return bool(held & union(lasting.values()))
