"""The devices that the kubelet has assigned to the node's pods, and their NUMA nodes."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from pinfold.model.cpuset import NodeMask
from pinfold.model.resource_claims import PodClaims

# resource -> the NUMA node mask of each device, ascending; 0 if its plugin reports no topology. See `CountedDevices`.
type DeviceNodes = Mapping[str, Sequence[NodeMask]]
# pod UID -> NUMA node -> the CPUs that the pod's containers in the shared pool request beside their GPUs
type UnpinnedCPUs = Mapping[str, Mapping[int, int]]


@dataclass(frozen=True, slots=True)
class PodDevices:
    """The devices of one pod. `containers` is empty for a pod without NUMA-local devices on a node that has some."""

    containers: Mapping[str, DeviceNodes] = frozendict()  # name -> its devices
    allocatable: DeviceNodes = frozendict()  # all devices on the node, allocated or not
    # The remaining fields only break ties.
    unpinned: Mapping[int, int] = frozendict()  # the node's total of `UnpinnedCPUs`
    claimed_nodes: NodeMask = 0  # those of the pod's claimed devices, if `containers` omits them


@dataclass(frozen=True, slots=True)
class NodeDevices:
    """The devices on this node, as last reported by the kubelet and the API server. CPU tokens do not count as devices."""

    pods: Mapping[str, Mapping[str, DeviceNodes]] = frozendict()  # by UID; only pods with devices
    allocatable: DeviceNodes | None = None  # all devices, allocated or not; None if unknown
    answering: bool = (
        False  # whether the kubelet can be expected to respond; if not, pods do not wait for their devices
    )
    wait_seconds: float = 0.0  # how long allocation waits for a pod's devices to be reported
    asked: frozenset[str] | None = None  # UIDs of the pods that existed when the kubelet responded; None for all
    error: str = ""  # why the devices cannot be read now
    # UID -> the Unix time at which its wait for devices began, if that is later than its admission
    wait_began: Mapping[str, float] = field(default=frozendict(), compare=False)
    tokens: Mapping[str, frozenset[str]] = frozendict()  # their IDs by UID; "" for unknown pods
    # with tokens: the UIDs of the pods that are being deleted, or whose app containers have exited permanently
    finishing: frozenset[str] = frozenset()
    has_tokens: bool = False  # whether the agent advertises CPU tokens
    kubelet_policy: str = ""  # the kubelet's topologyManagerPolicy; "" if unknown
    kubelet_scope: str = ""
    claims: Mapping[str, PodClaims] = frozendict()  # by UID; only pods with resource claims (DRA)
    claimable: DeviceNodes = frozendict()  # the NUMA-local devices of the ResourceSlices, by driver
    unpinned: UnpinnedCPUs = frozendict()  # only for a state rebuilt from a report, which lacks those pods

    def of(self, uid: str) -> PodDevices | None:
        """Return a pod's devices, or None if it has none or they are not known yet."""
        containers = self.pods.get(uid)
        return None if containers is None else PodDevices(containers, self.allocatable or {})


NO_DEVICES = NodeDevices()
