"""Finds the NUMA node of a network interface, a block device or a PCI device in sysfs.

A virtual device, such as a bond or a RAID array, has the NUMA nodes of the devices below it.
Source: the kernel's ABI/testing/sysfs-bus-pci (numa_node, class) and sysfs-class-net.
"""

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from pinfold.model.resource_claims import ResourceSlice
from pinfold.policies.pods.cpu_preferences import valid_preferences
from pinfold.topology.hardware import Device
from pinfold.topology.sysfs.files import Sysfs, SysfsError
from pinfold.topology.sysfs.numa import NODE_DIR
lazy from pinfold.pods.desired import DesiredPod

NET, BLOCK, PCI = "sys/class/net", "sys/class/block", "sys/bus/pci/devices"
_DIRECTORIES = frozendict(network=NET, gpu=PCI, nvme=BLOCK)
_NVME_DRIVE = re.compile(r"nvme\d+n\d+")
_SHORT_ADDRESS = re.compile(r"[0-9a-f]{2}:[0-9a-f]{2}\.[0-7]")  # as lspci prints it, without the domain 0000
_ADDRESS = re.compile(rf"(?:(?P<domain>[0-9a-f]{{4,8}}):)?(?P<rest>{_SHORT_ADDRESS.pattern})")
_PCI_ROOT = re.compile(r"pci[0-9a-f]{4,8}:[0-9a-f]{2}")
_GPU_CLASSES = ("0x03", "0x12")  # display controllers and processing accelerators
_MAX_VISITED = 256  # devices below one virtual device


def list_devices(root: Path) -> list[Device]:
    """Return the network interfaces, GPUs and NVMe drives that have hardware. Raises SysfsError."""
    sysfs = Sysfs(root)
    listed = (
        *(("network", NET, name) for name in sorted(sysfs.list_directory(NET))),
        *(
            ("gpu", PCI, name)
            for name in sorted(sysfs.list_directory(PCI))
            if (sysfs.read(f"{PCI}/{name}/class") or "").startswith(_GPU_CLASSES)
        ),
        *(("nvme", BLOCK, name) for name in sorted(sysfs.list_directory(BLOCK)) if _NVME_DRIVE.fullmatch(name)),
    )
    found = ((kind, name, _read_nodes(sysfs, f"{directory}/{name}")) for kind, directory, name in listed)
    return [Device(kind, name, nodes) for kind, name, nodes in found if nodes is not None]


def capture_device_files(root: Path) -> Iterator[tuple[str, bytes]]:
    """Yield files from which `list_devices` returns the same devices, except those on several NUMA nodes."""
    for each in list_devices(root):
        directory = f"{_DIRECTORIES[each.kind]}/{each.name}"
        if len(each.nodes) <= 1:
            yield f"{directory}/numa_node", f"{min(each.nodes, default=-1)}\n".encode()
            if each.kind == "gpu":
                yield f"{directory}/class", f"{_GPU_CLASSES[0]}0000\n".encode()


def locate_device(desired: DesiredPod, root: Path) -> DesiredPod:
    """Return the pod with the NUMA node of the device in its `near=` preference, or with the reason why that is unknown."""
    pod = desired.pod
    if not (name := valid_preferences(pod).device):
        return desired
    try:
        facts = replace(pod.facts, device_numa_node=_find_node(Sysfs(root), name), device_numa_error="")
    except (SysfsError, _UnknownNodeError) as error:
        facts = replace(pod.facts, device_numa_node=None, device_numa_error=str(error))
    return replace(desired, pod=replace(pod, facts=facts))


def locate_slice_devices(part: ResourceSlice, root: Path) -> ResourceSlice:
    """Add to each device the NUMA node of its first PCI name that has one. Raises SysfsError."""
    sysfs = Sysfs(root)
    devices = {}
    for name, location in part.devices.items():
        nodes = (_read_pci_node(sysfs, pci_name.lower()) for pci_name in location.pci_names)
        first = next((node for node in nodes if node is not None and node >= 0), None)
        devices[name] = location if first is None else location._replace(numa_ids=(*location.numa_ids, first))
    return replace(part, devices=devices)


def _read_pci_node(sysfs: Sysfs, name: str) -> int | None:
    if _PCI_ROOT.fullmatch(name):  # it has no such file, but the devices on its bus have
        children = sorted(filter(_ADDRESS.fullmatch, sysfs.list_directory(f"sys/devices/{name}")))
        return sysfs.read_int(f"sys/devices/{name}/{children[0]}/numa_node") if children else None
    if (match := _ADDRESS.fullmatch(name)) is None:
        return None
    return sysfs.read_int(f"{PCI}/{int(match['domain'] or '0', 16):04x}:{match['rest']}/numa_node")


class _UnknownNodeError(Exception):
    """A device is not on exactly one NUMA node."""


def _find_node(sysfs: Sysfs, name: str) -> int:
    address = f"0000:{name.lower()}" if _SHORT_ADDRESS.fullmatch(name.lower()) else name.lower()
    paths = (f"{NET}/{name}", f"{BLOCK}/{name}", f"{PCI}/{address}")
    if (path := next((each for each in paths if sysfs.list_directory(each)), None)) is None:
        raise _UnknownNodeError("there is no network interface, block device or PCI device with this name")
    if (nodes := _read_nodes(sysfs, path)) is None:
        raise _UnknownNodeError("it is a virtual device without hardware")
    if len(nodes) > 1:
        raise _UnknownNodeError(f"it consists of devices on the NUMA nodes {' and '.join(map(str, nodes))}")
    if not nodes:
        raise _UnknownNodeError("the firmware reports no NUMA node for it")
    return nodes[0]


def _read_nodes(sysfs: Sysfs, path: str) -> tuple[int, ...] | None:
    """Return a device's NUMA nodes; () if one is unknown, and None if the device has no hardware."""
    root = Path(os.path.realpath(sysfs.root))
    nodes, pending, seen = set[int](), [path], set[Path]()
    while pending and len(seen) < _MAX_VISITED:
        real = Path(os.path.realpath(root / pending.pop()))
        if real in seen or not real.is_relative_to(root):
            continue
        seen.add(real)
        own = real.relative_to(root)
        # a partition, a virtio device or an NVMe namespace has no such file, but one of its parents has
        values = (sysfs.read_int(f"{each}/numa_node") for each in (own, *own.parents))
        lower = [f"{own}/{each}" for each in sysfs.list_directory(str(own)) if each.startswith("lower_")]
        disk = own.parent if (real / "partition").exists() else own
        for kind in ("slaves", "multipath"):
            lower += (f"{disk}/{kind}/{each}" for each in sysfs.list_directory(f"{disk}/{kind}"))
        if not lower and disk.parent.name.startswith(
            "nvme-subsys"
        ):  # before Linux 6.15, only the controllers are linked
            lower = [
                f"{disk.parent}/{each}"
                for each in sysfs.list_directory(str(disk.parent))
                if re.fullmatch(r"nvme\d+", each)
            ]
        if lower:
            pending += lower
        elif (node := next((each for each in values if each is not None), None)) is not None:
            nodes.add(node)
        elif (real / "device").exists():
            nodes.add(-1)
    if nodes and min(nodes) < 0:  # the firmware names no NUMA node, which is usual if there is only one
        every = sysfs.list_numbered_entries(NODE_DIR, "node") or (0,)
        return every if len(every) == 1 else ()
    return tuple(sorted(nodes)) or None
