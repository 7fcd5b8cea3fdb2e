"""The data model of the PodResources API: the exclusive CPUs, memory blocks and devices of each pod and container.

`pinfold.podresources.view` builds these values, and `pinfold.podresources.encoding` serializes them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from pinfold.model.cpuset import CPUSet, NodeMask
from pinfold.model.pod import ContainerKind
from pinfold.model.resource_claims import PodClaims
from pinfold.model.state import Blocks

# resource -> the NUMA node mask of each device, ascending; 0 if its plugin reports no topology. See `CountedDevices`.
DeviceNodes: TypeAlias = Mapping[str, Sequence[NodeMask]]
# pod UID -> NUMA node -> the CPUs that the pod's containers in the shared pool request beside their GPUs
UnpinnedCPUs: TypeAlias = Mapping[str, Mapping[int, int]]


@dataclass(frozen=True, slots=True)
class PodDevices:
    """The devices of one pod. `containers` is empty for a pod without NUMA-local devices on a node that has some."""

    containers: Mapping[str, DeviceNodes] = field(default_factory=dict)  # name -> its devices
    allocatable: DeviceNodes = field(default_factory=dict)  # all devices on the node, allocated or not
    # The remaining fields only break ties.
    unpinned: Mapping[int, int] = field(default_factory=dict)  # the node's total of `UnpinnedCPUs`
    claimed_nodes: NodeMask = 0  # those of the pod's claimed devices, if `containers` omits them


@dataclass(frozen=True, slots=True)
class NodeDevices:
    """The devices on this node, as last reported by the kubelet and the API server. CPU tokens do not count as devices."""

    pods: Mapping[str, Mapping[str, DeviceNodes]] = field(default_factory=dict)  # by UID; only pods with devices
    allocatable: DeviceNodes | None = None  # all devices, allocated or not; None if unknown
    answering: bool = (
        False  # whether the kubelet can be expected to respond; if not, pods do not wait for their devices
    )
    wait_seconds: float = 0.0  # how long allocation waits for a pod's devices to be reported
    asked: frozenset[str] | None = None  # UIDs of the pods that existed when the kubelet responded; None for all
    error: str = ""  # why the devices cannot be read now
    # UID -> the Unix time at which its wait for devices began, if that is later than its admission
    wait_began: Mapping[str, float] = field(default_factory=dict, compare=False)
    tokens: Mapping[str, frozenset[str]] = field(default_factory=dict)  # their IDs by UID; "" for unknown pods
    # with tokens: the UIDs of the pods that are being deleted, or whose app containers have exited permanently
    finishing: frozenset[str] = frozenset()
    has_tokens: bool = False  # whether the agent advertises CPU tokens
    kubelet_policy: str = ""  # the kubelet's topologyManagerPolicy; "" if unknown
    kubelet_scope: str = ""
    claims: Mapping[str, PodClaims] = field(default_factory=dict)  # by UID; only pods with resource claims (DRA)
    claimable: DeviceNodes = field(default_factory=dict)  # the NUMA-local devices of the ResourceSlices, by driver
    unpinned: UnpinnedCPUs = field(
        default_factory=dict
    )  # only for a state rebuilt from a report, which lacks those pods

    def of(self, uid: str) -> PodDevices | None:
        """Return a pod's devices, or None if it has none or they are not known yet."""
        containers = self.pods.get(uid)
        return None if containers is None else PodDevices(containers, self.allocatable or {})


NO_DEVICES = NodeDevices()


@dataclass(frozen=True, slots=True)
class Passed:
    """A container's devices, passed through from another PodResources server as serialized protobuf."""

    v1: bytes = b""  # the `devices` and `dynamic_resources` fields of a v1 ContainerResources
    v1alpha1: bytes = b""  # the `devices` field of a v1alpha1 ContainerResources


NOTHING_PASSED = Passed()


@dataclass(frozen=True, slots=True)
class PassedDevices:
    """The device assignments reported in one response from another PodResources server."""

    # (namespace, name) -> container -> its devices
    pods: Mapping[tuple[str, str], Mapping[str, Passed]] = field(default_factory=dict)
    allocatable: bytes = b""  # the `devices` field of a v1 AllocatableResourcesResponse
    # The pods that existed at the time of the request. The response has no UIDs, and a later pod with the same name has
    # different devices.
    uids: frozenset[str] = frozenset()
    # NUMA nodes, keyed like `pods`
    nodes: Mapping[tuple[str, str], Mapping[str, DeviceNodes]] = field(default_factory=dict)
    allocatable_nodes: DeviceNodes = field(default_factory=dict)  # the NUMA nodes of all devices on the node
    # the IDs of the CPU tokens, keyed like `pods`; `nodes` and `allocatable_nodes` omit them
    tokens: Mapping[tuple[str, str], frozenset[str]] = field(default_factory=dict)

    def of(self, uid: str, namespace: str, name: str) -> Mapping[str, Passed]:
        """Return a pod's devices by container. The result is empty if the pod was unknown when the devices were fetched."""
        return self.pods.get((namespace, name), {}) if uid in self.uids else {}


@dataclass(frozen=True, slots=True)
class ContainerView:
    """A sidecar or app container in a PodResources response.

    `cpus` is empty if the container has no exclusive CPUs. `memory` is empty if the memory manager is disabled.
    """

    name: str
    kind: ContainerKind = ContainerKind.APP
    cpus: CPUSet = field(default_factory=CPUSet)
    memory: Blocks = ()
    passed: Passed = NOTHING_PASSED


@dataclass(frozen=True, slots=True)
class PodView:
    """An active pod in a PodResources response."""

    name: str
    namespace: str
    containers: tuple[ContainerView, ...] = ()  # sidecars first, then apps, each group in spec order
    # cpus, memory: the pod-level allocation. It overlaps the containers' allocations, so clients must not add them up.
    # Empty in the 1.36 response format, and if the pod has no pod-level allocation.
    cpus: CPUSet = field(default_factory=CPUSet)
    memory: Blocks = ()


@dataclass(frozen=True, slots=True)
class PodResourcesView:
    """The data from which all PodResources responses are built."""

    pods: tuple[PodView, ...] = ()
    # online minus reserved CPUs, allocated or not; empty with CPU policy `none`
    allocatable_cpus: CPUSet = field(default_factory=CPUSet)
    allocatable_memory: Blocks = ()  # one block per NUMA node and type with a non-zero amount
    allocatable_devices: bytes = b""  # passed through, as message bytes
    ended: tuple[PodView, ...] = ()  # succeeded or failed pods, which v1alpha1 lists and v1 does not
