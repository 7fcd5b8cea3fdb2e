"""The values of the PodResources API: the exclusive CPUs, memory blocks and devices of each pod and container.

`view.py` builds these values, and `encoding.py` serializes them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import DeviceNodes
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Blocks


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
    pods: Mapping[tuple[str, str], Mapping[str, Passed]] = frozendict()
    allocatable: bytes = b""  # the `devices` field of a v1 AllocatableResourcesResponse
    # The pods that existed at the time of the request. The response has no UIDs, and a later pod with the same name has
    # different devices.
    uids: frozenset[str] = frozenset()
    # NUMA nodes, keyed like `pods`
    nodes: Mapping[tuple[str, str], Mapping[str, DeviceNodes]] = frozendict()
    allocatable_nodes: DeviceNodes = frozendict()  # the NUMA nodes of all devices on the node
    # the IDs of the CPU tokens, keyed like `pods`; `nodes` and `allocatable_nodes` omit them
    tokens: Mapping[tuple[str, str], frozenset[str]] = frozendict()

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
