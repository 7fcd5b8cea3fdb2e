"""Decodes a pod's references to ResourceClaims, the claims' devices, and ResourceSlices. Each decoder raises FieldError.

A device's NUMA node comes from the first attribute that leads to a node with CPUs: `_NUMA_ATTRIBUTES`, whose value is a
number, a list of numbers or a string, and then `_PCI_ATTRIBUTES`, which are looked up in sysfs. Names match in any domain,
and the standard domain comes first. Intel's Gaudi driver has only `pcieRoot`.
"""

import re
from collections.abc import Iterable, Mapping

from pinfold.model.resource_claims import (
    AllocatedDevice,
    ClaimedDevice,
    ClaimReference,
    DeviceID,
    DeviceLocation,
    ResourceSlice,
)
from pinfold.model.status_keys import ClaimedDeviceEntry
from pinfold.support.parsing.fields import Field

_MAX_NAME = 253
_STANDARD_DOMAIN = "resource.kubernetes.io/"
# Attribute names without their domain, in lowercase and without underscores. numaNode is the standard (KEP-6072), and DraNet
# also has it in its own domain. NVIDIA's VFIO devices had numa.
_NUMA_ATTRIBUTES = ("numanode", "numanodeid", "numa")
# pciBusID and pcieRoot are standard. DraNet and Intel's GPUs have pciAddress, AMD's pciAddr, and their partitions parentPciAddr.
_PCI_ATTRIBUTES = ("pcibusid", "pciaddress", "pciaddr", "parentpciaddr", "pcieroot")
_NUMA_ID = re.compile(r"[0-9]{1,9}")


def decode_claim_references(pod: Mapping[str, object]) -> tuple[ClaimReference, ...]:
    """Return the claims of a core/v1 Pod, and the containers that name them."""
    spec, status = Field(pod).get("spec"), Field(pod).get("status")
    references = []
    if spec.get("resourceClaims").present:
        names = decode_claim_names(spec, status)
        references += [ClaimReference(name) for name in names.values()]
        for container in (*spec.get("initContainers").elements(), *spec.get("containers").elements()):
            for use in container.get("resources").get("claims").elements():
                if (name := names.get(use.get("name").text())) is not None:
                    references.append(ClaimReference(name, container.get("name").text(), use.get("request").text()))
    extended = status.get("extendedResourceClaimStatus")
    if name := extended.get("resourceClaimName").text(_MAX_NAME):
        references.append(ClaimReference(name))
        for mapping in extended.get("requestMappings").elements():
            fields = (mapping.get(key).text() for key in ("containerName", "requestName", "resourceName"))
            references.append(ClaimReference(name, *fields))
    return tuple(references)


def decode_claim_names(spec: Field, status: Field) -> dict[str, str]:
    """Return the names of the ResourceClaims by their names within the pod."""
    names = {}
    for entry in spec.get("resourceClaims").elements():
        names[entry.get("name").text()] = entry.get("resourceClaimName").text(_MAX_NAME)
    for entry in status.get("resourceClaimStatuses").elements():
        if created := entry.get("resourceClaimName").text(_MAX_NAME):
            names[entry.get("name").text()] = created
        else:  # the template needs no claim
            names.pop(entry.get("name").text(), None)
    return names


def decode_allocated_devices(claim: object) -> tuple[AllocatedDevice, ...] | None:
    """Return the devices of a ResourceClaim; None if it is not allocated.

    Devices with admin access are omitted. Such a claim monitors devices that other pods use.
    """
    allocation = Field(claim).get("status").get("allocation")
    if not allocation.present:
        return None
    devices = []
    for result in allocation.get("devices").get("results").elements():
        if not result.get("adminAccess").boolean():
            device = DeviceID(*(result[key].text(_MAX_NAME) for key in ("driver", "pool", "device")))
            devices.append(AllocatedDevice(result["request"].text(), device))
    return tuple(devices)


def is_reserved_for(claim: object, pod_uid: str) -> bool:
    """Return whether a ResourceClaim is reserved for a pod, or for another kind of object, which may be its PodGroup."""
    consumers = Field(claim).get("status").get("reservedFor").elements()
    return any(consumer["uid"].text() == pod_uid or consumer["resource"].text() != "pods" for consumer in consumers)


def decode_resource_slice(obj: object) -> ResourceSlice:
    """Decode a ResourceSlice. An attribute of an unexpected type is ignored, because drivers choose their own."""
    spec = Field(obj)["spec"]
    if "/" in (driver := spec["driver"].text(_MAX_NAME)):
        raise spec["driver"].error("must be a DNS subdomain")
    devices = {}
    for device in spec.get("devices").elements():
        attributes = device.get("attributes")
        numa_ids = [str(value) for value in _list_values(attributes, _NUMA_ATTRIBUTES)]
        devices[device["name"].text(_MAX_NAME)] = DeviceLocation(
            tuple(int(text) for text in numa_ids if _NUMA_ID.fullmatch(text)),
            tuple(value for value in _list_values(attributes, _PCI_ATTRIBUTES) if isinstance(value, str)),
        )
    pool = spec["pool"]
    return ResourceSlice(driver, pool["name"].text(_MAX_NAME), pool.get("generation").wide_integer() or 0, devices)


def _list_values(attributes: Field, names: tuple[str, ...]) -> list[object]:
    """Return the values of the attributes with these names, in that order. The standard domain precedes the others."""
    ranked = []
    for key, attribute in attributes.entries():
        name = key.rpartition("/")[2].replace("_", "").lower()
        if name in names and isinstance(attribute.value, dict):
            ranked.append((names.index(name), not key.startswith(_STANDARD_DOMAIN), key, attribute.value))
    values: list[object] = []
    for *_, by_type in sorted(ranked):
        for value in filter(lambda value: value is not None, map(by_type.get, ("int", "ints", "string", "strings"))):
            values += value if isinstance(value, list) else [value]
    return values


def encode_claimed_devices(devices: Iterable[ClaimedDevice]) -> list[ClaimedDeviceEntry]:
    """Encode a pod's devices for the status."""
    return [
        {"driver": device.driver, "name": device.name, "numa": device.numa_node, "containers": list(device.containers)}
        for device in devices
    ]


def describe_claimed_devices(encoded: Iterable[ClaimedDeviceEntry]) -> str:
    """Describe the output of `encode_claimed_devices`, as in "gpu.example.com/gpu-0 on NUMA node 1"."""
    texts = []
    for device in encoded:
        place = "without a NUMA node" if device["numa"] is None else f"on NUMA node {device['numa']}"
        texts.append(f"{device['driver']}/{device['name']} {place}")
    return ", ".join(texts)
