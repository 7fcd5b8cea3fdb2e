"""Reads the NUMA nodes of the assigned devices from the kubelet's `kubelet_internal_checkpoint`.

Unlike the PodResources API, this file is available while the kubelet is stopped.
Source: kubelet cm/devicemanager/checkpoint/checkpoint.go.
"""

import json
from collections.abc import Mapping

from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError
from pinfold.model.cpuset import NodeMask

DEVICE_FILE = "device-plugins/kubelet_internal_checkpoint"
_MAX_NUMA_NODES = 64  # the size of the kubelet's bit masks

# (pod UID, container) -> resource -> the NUMA nodes of each device
type AssignedDevices = Mapping[tuple[str, str], Mapping[str, tuple[NodeMask, ...]]]


def read_assigned_devices(data: bytes) -> AssignedDevices:
    """Return the devices that are local to a NUMA node. Raises CheckpointError."""
    assigned: dict[tuple[str, str], dict[str, tuple[NodeMask, ...]]] = {}
    try:
        for entry in json.loads(data)["Data"]["PodDeviceEntries"] or ():
            masks: dict[str, NodeMask] = {}
            for node, devices in entry["DeviceIDs"].items():
                if 0 <= int(node) < _MAX_NUMA_NODES:  # -1 lists the devices without a NUMA node
                    for device in devices:
                        masks[device] = masks.get(device, 0) | 1 << int(node)
            if masks:
                resources = assigned.setdefault((entry["PodUID"], entry["ContainerName"]), {})
                resources[entry["ResourceName"]] = tuple(masks.values())
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
        raise CheckpointError(f"{DEVICE_FILE} has an unknown format") from error
    return assigned


def count_registered_devices(data: bytes) -> Mapping[str, int]:
    """Return the number of healthy devices by resource. Raises CheckpointError."""
    try:
        registered = json.loads(data)["Data"].get("RegisteredDevices") or {}
        return {resource: len(devices or ()) for resource, devices in registered.items()}
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError) as error:
        raise CheckpointError(f"{DEVICE_FILE} has an unknown format") from error
