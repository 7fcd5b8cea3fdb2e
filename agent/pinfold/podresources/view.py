"""Builds the PodResources API view of the pods and their allocations, in the format of kubelet 1.36 or 1.37.

Sources: kubelet apis/podresources/server_v1.go (which containers, in which order), KEP-3695 (Get, active pods), KEP-753
(restartable init containers), KEP-5526 (pod level).
"""

from collections.abc import Mapping
from dataclasses import replace
from enum import StrEnum

from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import IncrementalCache
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import Blocks, Grants, MemoryBlock, State
from pinfold.podresources.values import NOTHING_PASSED, ContainerView, Passed, PassedDevices, PodResourcesView, PodView
from pinfold.policies.eligibility import has_slice
from pinfold.policies.pods.qos import container_equivalent_guaranteed


class Shape(StrEnum):
    """The format in which PodResources reports a pod-level allocation.

    V1_36: resources are reported per container only. Each container in the pod shared pool reports the whole pool.
    V1_37: the pod reports the whole allocation. A container reports only its exclusive resources.
    """

    V1_36 = "1.36"
    V1_37 = "1.37"


class PodResourcesViewBuilder:
    """An incremental builder of the PodResources API view, which reuses the entries of unchanged pods."""

    def __init__(self, shape: Shape = Shape.V1_37) -> None:
        self._shape = shape
        self._pods: IncrementalCache[str, tuple[bool, PodView]] = (
            IncrementalCache()
        )  # pod UID -> (whether the pod is terminal, its view)

    def build_view(self, state: State, allocatable_cpus: CPUSet, devices: PassedDevices) -> PodResourcesView:
        """Build the data that the PodResources API serves for a state.

        devices: the devices that another PodResources server reports, which are passed through.
        """
        if any(record.degraded for record in state.pods.values()):
            state = replace(state, grants=_without_contested_cpus(state.grants))

        def build_pod_entry(uid: str) -> tuple[bool, PodView]:
            pod = state.pods[uid].pod
            if pod.terminal:
                return True, _build_pod_view(pod, Grants(), self._shape, {})
            return False, _build_pod_view(pod, state.grants, self._shape, devices.of(pod.uid, pod.namespace, pod.name))

        asked = dict.fromkeys(devices.uids) if devices.pods else {}
        views = self._pods.update(
            build_pod_entry, state.pods, *state.grants.allocation_maps, asked, context=devices.pods
        ).values()
        return PodResourcesView(
            pods=tuple([pod for terminal, pod in views if not terminal]),
            ended=tuple([pod for terminal, pod in views if terminal]),
            allocatable_cpus=allocatable_cpus,
            allocatable_memory=_allocatable_memory(state.grants),
            allocatable_devices=devices.allocatable,
        )


def _without_contested_cpus(grants: Grants) -> Grants:
    """A damaged state can allocate a CPU to two pods. Until the repair, both run on it."""
    cpu = grants.cpu
    seen = contested = CPUSet()
    for held in map(cpu.held_by, grants.holders):
        contested |= seen & held
        seen |= held
    if not contested:
        return grants
    entries = {uid: {name: cpus - contested for name, cpus in own.items()} for uid, own in cpu.entries.items()}
    pod_entries = {uid: cpus - contested for uid, cpus in cpu.pod_entries.items()}
    return replace(grants, cpu=replace(cpu, entries=entries, pod_entries=pod_entries))


def _build_pod_view(pod: Pod, grants: Grants, response_format: Shape, devices: Mapping[str, Passed]) -> PodView:
    ordered = [
        container
        for kind in (ContainerKind.SIDECAR, ContainerKind.APP)
        for container in pod.containers
        if container.kind is kind
    ]
    containers = tuple(
        _build_container_view(pod, container, grants, response_format, devices.get(container.name, NOTHING_PASSED))
        for container in ordered
    )
    if response_format is Shape.V1_36:
        return PodView(pod.name, pod.namespace, containers)
    pod_cpus = grants.cpu.pod_entries.get(pod.uid, CPUSet())
    return PodView(pod.name, pod.namespace, containers, pod_cpus, grants.memory.pod_entries.get(pod.uid, ()))


def _build_container_view(
    pod: Pod, container: Container, grants: Grants, response_format: Shape, devices: Passed
) -> ContainerView:
    cpus = grants.cpu.entries.get(pod.uid, {}).get(container.name, CPUSet())
    memory = grants.memory.entries.get(pod.uid, {}).get(container.name, ())
    if response_format is Shape.V1_37:
        if pod.uid in grants.cpu.pod_entries and not has_slice(grants.cpu, pod, container):
            cpus = CPUSet()
        has_own_memory = container_equivalent_guaranteed(container) and any(block.size for block in memory)
        if pod.uid in grants.memory.pod_entries and not has_own_memory:
            memory = ()  # a share of the pod's memory; a container with a fractional CPU request can still have its own blocks
    return ContainerView(container.name, container.kind, cpus, memory, devices)


def _allocatable_memory(grants: Grants) -> Blocks:
    return tuple(
        MemoryBlock(resource, table.allocatable, 1 << node)
        for node, state in sorted(grants.memory.machine.items())
        for resource, table in sorted(state.memory.items())
        if table.allocatable
    )
