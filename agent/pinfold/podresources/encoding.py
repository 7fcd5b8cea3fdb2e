"""Serializes PodResources API responses once per state change, so that requests are served from cached bytes.

Upstream's order is random. Here IDs are ascending, and memory entries are sorted by type, NUMA nodes and size.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from pinfold.model.cpuset import bits
from pinfold.model.derived import find_changed_slices
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Blocks, MemoryBlock
from pinfold.podresources.values import ContainerView, PodResourcesView, PodView
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1


@dataclass(frozen=True, slots=True)
class Answers:
    """All serialized responses of the PodResources services."""

    list: bytes = b""
    list_v1alpha1: bytes = b""
    allocatable: bytes = b""
    # (namespace, name) -> response; if two pods have the same name the later one wins, as in the kubelet
    get: Mapping[tuple[str, str], bytes] = frozendict()


class AnswersEncoder:
    """An encoder for PodResources responses that serializes only the pods that changed.

    Only the pods from the latest call are cached, so memory use does not grow with pod churn.
    """

    def __init__(self) -> None:
        self._pods: tuple[PodView, ...] = ()
        # parallel to `_pods`
        self._names: list[tuple[str, str]] = []
        self._v1: list[bytes] = []
        self._v1alpha1: list[bytes] = []
        self._allocatable = PodResourcesView(), b""  # a view without pods, and its response

    def encode(self, view: PodResourcesView) -> Answers:
        """Return the serialized PodResources API responses for a snapshot of the node's allocations."""
        old, new = find_changed_slices(self._pods, view.pods)
        known = dict(zip(self._pods[old], zip(self._v1[old], self._v1alpha1[old], strict=True), strict=True))
        made = [known.get(pod) or (encode_get(pod), _encode_pod_v1alpha1(pod)) for pod in view.pods[new]]
        self._pods = view.pods
        self._names[old] = [(pod.namespace, pod.name) for pod in view.pods[new]]
        self._v1[old] = [chunk for chunk, _ in made]
        self._v1alpha1[old] = [chunk for _, chunk in made]
        if (node := replace(view, pods=(), ended=())) != self._allocatable[0]:
            self._allocatable = node, encode_allocatable(node)
        return Answers(
            # List and Get responses both have PodResources as field 1, so List is the concatenation of all Get
            # responses.
            list=b"".join(self._v1),
            list_v1alpha1=b"".join([*self._v1alpha1, *map(_encode_pod_v1alpha1, view.ended)]),
            allocatable=self._allocatable[1],
            get=dict(zip(self._names, self._v1, strict=True)),
        )


def encode_get(pod: PodView) -> bytes:
    """Serialize a v1 GetPodResourcesResponse, which is also valid as one element of a ListPodResourcesResponse."""
    message = v1.PodResources(
        name=pod.name,
        namespace=pod.namespace,
        containers=[_encode_container_v1(container) for container in pod.containers],
        cpu_ids=pod.cpus,
        memory=_encode_memory_blocks(pod.memory),
    )
    return v1.GetPodResourcesResponse(pod_resources=message).SerializeToString()


def encode_allocatable(view: PodResourcesView) -> bytes:
    """Serialize a v1 AllocatableResourcesResponse."""
    message = v1.AllocatableResourcesResponse(
        cpu_ids=view.allocatable_cpus, memory=_encode_memory_blocks(view.allocatable_memory)
    )
    return view.allocatable_devices + message.SerializeToString()  # concatenated messages are merged by the reader


def _encode_pod_v1alpha1(pod: PodView) -> bytes:
    """Serialize one pod of a v1alpha1 List response, which has only the names and devices of app containers."""
    apps = [container for container in pod.containers if container.kind is ContainerKind.APP]
    message = v1alpha1.PodResources(
        name=pod.name, namespace=pod.namespace, containers=[_encode_container_v1alpha1(container) for container in apps]
    )
    return v1alpha1.ListPodResourcesResponse(pod_resources=[message]).SerializeToString()


def _encode_container_v1(container: ContainerView) -> v1.ContainerResources:
    message = v1.ContainerResources(
        name=container.name, cpu_ids=container.cpus, memory=_encode_memory_blocks(container.memory)
    )
    message.MergeFromString(container.passed.v1)
    return message


def _encode_container_v1alpha1(container: ContainerView) -> v1alpha1.ContainerResources:
    message = v1alpha1.ContainerResources(name=container.name)
    message.MergeFromString(container.passed.v1alpha1)
    return message


def _encode_memory_blocks(blocks: Blocks) -> list[v1.ContainerMemory]:
    return [
        v1.ContainerMemory(
            memory_type=block.type,
            size=block.size,
            topology=v1.TopologyInfo(nodes=[v1.NUMANode(ID=node) for node in bits(block.nodes)]),
        )
        for block in sorted(blocks, key=_memory_block_sort_key)
    ]


def _memory_block_sort_key(block: MemoryBlock) -> tuple[str, tuple[int, ...], int]:
    return block.type, tuple(bits(block.nodes)), block.size
