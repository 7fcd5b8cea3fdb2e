"""The devices that pods get through dynamic resource allocation (DRA), as in the API resource.k8s.io/v1."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple


class ClaimReference(NamedTuple):
    """A pod's or a container's use of a ResourceClaim in the pod's namespace."""

    claim: str  # the object's name; "" until it has been created from its template
    container: str = ""  # "" for the pod's own entry
    request: str = ""  # "" for all requests of the claim
    resource: str = ""  # the extended resource that the request provides (KEP-5004)


class DeviceID(NamedTuple):
    """The identity of a device in the cluster."""

    driver: str
    pool: str
    name: str


class AllocatedDevice(NamedTuple):
    """A device that the scheduler has allocated to a request of a claim."""

    request: str  # "REQUEST/SUBREQUEST" for one of `firstAvailable`
    device: DeviceID


class DeviceLocation(NamedTuple):
    """What a device's attributes say about its place in the machine, in order of precedence."""

    numa_ids: tuple[int, ...] = ()  # the machine may lack them
    pci_names: tuple[str, ...] = ()  # addresses such as 0000:3b:00.0, and root complexes such as pci0000:3a


@dataclass(frozen=True, slots=True)
class ResourceSlice:
    """A part of a driver's pool of devices."""

    driver: str
    pool: str
    generation: int
    devices: Mapping[str, DeviceLocation]  # by name


class ClaimedDevice(NamedTuple):
    """A device of one pod."""

    driver: str
    name: str
    numa_node: int | None
    containers: tuple[str, ...] = ()  # those that name its claim or its request


@dataclass(frozen=True, slots=True)
class PodClaims:
    """What is known about the devices of one pod's claims."""

    devices: tuple[ClaimedDevice, ...] = ()
    resources: frozenset[str] = frozenset()  # the extended resources that they provide instead of a device plugin
    unknown: str = ""  # why `devices` may be incomplete
    is_awaited: bool = False  # the rest may become known in a moment


NO_CLAIMS = PodClaims()


def is_driver_name(name: str) -> bool:
    """Return whether devices are listed under a DRA driver's name. A device plugin's resource name always has a slash."""
    return "/" not in name
