"""Tells GPUs and similar accelerators from other devices. Neither PodResources nor a ResourceSlice has a device's kind."""

import re
from functools import lru_cache

from pinfold.model.device_counts import CountedDevices, combine_devices
from pinfold.model.devices import DeviceNodes

_ACCELERATOR = re.compile(
    r"gpu|accelerator|gaudi|neuron|ascend|fpga"
    r"|(?<![a-z])v?(tpu|npu|xpu|ppu|mlu|dcu|gcu)s?(?![a-z])"
    r"|^nvidia\.com/(mig-|tesla|rtx|grid|(g?[abhv]|ad|tu|[lt])[0-9])"  # partitions, and resources named after a model
    r"|^amd\.com/[sdqc]px_"  # partitions
)
# A NIC's resource is often named after the GPU that it serves, as in rdma/gpu0.
_NETWORK = re.compile(r"rdma|gpudirect|infiniband|(?<![a-z.])(roce|nics?|net|network|ib|rail)(?![a-z])")


@lru_cache(maxsize=256)
def is_accelerator(name: str) -> bool:
    """Return whether a device plugin's resource name, or a DRA driver's name, is that of GPUs or similar devices.

    `nvidia.com/gpu`, `google.com/tpu`, `nvidia.com/mig-1g.10gb` and `nvidia.com/A100` count, and `rdma/gpu0` does not.
    """
    return bool(_ACCELERATOR.search(name.lower())) and not _NETWORK.search(name.lower())


def select_accelerators(devices: DeviceNodes) -> CountedDevices:
    """Return the accelerators of all resources together."""
    return combine_devices(masks for name, masks in devices.items() if is_accelerator(name))
