"""The NUMA nodes of devices, in a tree with the kernel's layout of directories and links."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from agent.model.pod import CPU_PREFERENCES, DEVICE_NUMA_ERROR, DEVICE_NUMA_NODE
from agent.node.machine.devices import capture_device_files, list_devices, locate_device
from agent.policy.reconcile.observation import DesiredPod
from tests.node.machine.sysfs_machines import FIXTURES
from tests.support.files import copy_fixture
from tests.support.nodes import named
from tests.support.pods import guaranteed


def add_devices(root: Path) -> None:
    devices = root / "sys/devices"

    def link(path: Path, target: Path) -> Path:
        target.mkdir(parents=True, exist_ok=True)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target)
        return target

    def pci(address: str, node: int, kind: str = "0x020000") -> Path:
        own = link(root / "sys/bus/pci/devices" / address, devices / "pci0000:00" / address)
        (own / "numa_node").write_text(f"{node}\n")
        (own / "class").write_text(f"{kind}\n")
        return own

    def named_as(kind: str, own: Path) -> Path:
        (link(root / "sys/class" / kind / own.name, own) / "uevent").touch()
        return own

    eth0, eth1 = (named_as("net", pci(f"0000:0{node + 1}:00.0", node) / f"net/eth{node}") for node in (0, 1))
    named_as("net", pci("0000:03:00.0", -1) / "virtio0/net/ens3")
    named_as("net", devices / "virtual/net/lo")
    link(named_as("net", devices / "virtual/net/eth1.5") / "lower_eth1", eth1)
    bond = named_as("net", devices / "virtual/net/bond0")
    for each in (eth0, eth1):
        link(bond / f"lower_{each.name}", each)
        link(each / "upper_bond0", bond)
    pci("0000:3b:00.0", 1, "0x030200")
    drive = named_as("block", pci("0000:04:00.0", 1, "0x010802") / "nvme/nvme0/nvme0n1")
    (partition := named_as("block", drive / "nvme0n1p1")).joinpath("partition").write_text("1\n")
    link(named_as("block", devices / "virtual/block/dm-0") / "slaves/nvme0n1p1", partition)
    shared = named_as("block", devices / "virtual/nvme-subsystem/nvme-subsys1/nvme1n1")
    link(shared.parent / "nvme1", pci("0000:05:00.0", 0, "0x010802") / "nvme/nvme1")


@pytest.fixture(scope="module")
def root(tmp_path_factory) -> Path:
    add_devices(root := copy_fixture(FIXTURES / "two-socket-smt", tmp_path_factory.mktemp("devices") / "root"))
    return root


def node_of(root: Path, name: str) -> int | str:
    """Return the NUMA node that the agent records for a device, or else its error. It replaces the pod's own values."""
    own = {DEVICE_NUMA_NODE: "7", DEVICE_NUMA_ERROR: "the pod's text"}
    pod = replace(named("p", guaranteed("1")), annotations={CPU_PREFERENCES: f"near={name}", **own})
    annotations = locate_device(DesiredPod(pod), root).pod.annotations
    (key,) = annotations.keys() & own.keys()
    return int(annotations[key]) if key == DEVICE_NUMA_NODE else annotations[key]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        *((name, 0) for name in ("eth0", "nvme1n1", "0000:01:00.0")),
        *((name, 1) for name in ("eth1", "eth1.5", "nvme0n1", "/dev/nvme0n1p1", "dm-0", "3B:00.0")),
        ("bond0", "it consists of devices on the NUMA nodes 0 and 1"),
        ("ens3", "the firmware reports no NUMA node for it"),
        ("lo", "it is a virtual device without hardware"),
        ("eth9", "there is no network interface, block device or PCI device with this name"),
    ],
)
def test_device_has_the_numa_node_of_its_hardware(root: Path, name: str, expected: int | str) -> None:
    assert node_of(root, name) == expected


def test_every_device_is_local_on_a_machine_with_one_numa_node(tmp_path: Path) -> None:
    add_devices(root := copy_fixture(FIXTURES / "hybrid-p-e-cores", tmp_path / "root"))
    assert node_of(root, "ens3") == 0


def test_interfaces_gpus_and_drives_are_listed_and_captured(root: Path, tmp_path: Path) -> None:
    found = list_devices(root)
    assert {each.name: each.nodes for each in found} == {
        "bond0": (0, 1),
        "ens3": (),
        "eth0": (0,),
        "eth1": (1,),
        "eth1.5": (1,),
        "0000:3b:00.0": (1,),
        "nvme0n1": (1,),
        "nvme1n1": (0,),
    }
    copy = copy_fixture(FIXTURES / "two-socket-smt", tmp_path / "copy")
    for name, content in capture_device_files(root):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        (copy / name).write_bytes(content)
    assert list_devices(copy) == [each for each in found if each.name != "bond0"]
