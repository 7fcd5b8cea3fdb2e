"""The NUMA nodes of devices, in a tree with the kernel's layout of directories and links."""

from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.model.pod import CPU_PREFERENCES
from pinfold.pods.desired import DesiredPod
from pinfold.pods.device_locality import capture_device_files, list_devices, locate_device
from tests.harness.files import copy_fixture
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.sysfs_devices import add_devices
from tests.topology.sysfs.sysfs_machines import FIXTURES


@pytest.fixture(scope="module")
def root(tmp_path_factory) -> Path:
    add_devices(root := copy_fixture(FIXTURES / "two-socket-smt", tmp_path_factory.mktemp("devices") / "root"))
    return root


def node_of(root: Path, name: str) -> int | str:
    """Return the NUMA node that the agent records for a device, or else its error. The pod's annotations do not count."""
    own = {"pinfold.dev/device-numa-node": "7", "pinfold.dev/device-numa-node-error": "the pod's text"}
    pod = replace(named("p", guaranteed("1")), annotations={CPU_PREFERENCES: f"near={name}", **own})
    facts = locate_device(DesiredPod(pod), root).pod.facts
    assert (facts.device_numa_node is None) == bool(facts.device_numa_error)
    return facts.device_numa_error or facts.device_numa_node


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
