"""Decoding of claims and slices, and the NUMA nodes that follow from the attributes of real drivers."""

import copy
import random
from contextlib import suppress

import pytest
from google.protobuf.json_format import ParseDict

from pinfold.model.resource_claims import ClaimedDevice
from pinfold.pods.device_locality import locate_slice_devices
from pinfold.pods.formats.node_pods import decode_node_pod
from pinfold.pods.formats.protobuf_pods import decode_pod_message
from pinfold.pods.formats.resource_claims import (
    decode_allocated_devices,
    decode_claim_references,
    decode_resource_slice,
)
from pinfold.proto.core_v1_pb2 import Pod
from pinfold.reconcile.devices.claimed import index_slices, resolve_claims
from pinfold.support.parsing.fields import FieldError
from tests.harness.claims import DRIVER, claim_object, claiming_pod, slice_object

STANDARD, BUS_ID, ROOT = (f"resource.kubernetes.io/{name}" for name in ("numaNode", "pciBusID", "pcieRoot"))
ADDRESS = {"string": "0000:3b:00.0"}  # on NUMA node 1


def index(*slices):
    return index_slices(list(map(decode_resource_slice, slices)), {0, 1}, "n1")


@pytest.mark.parametrize(
    ("attributes", "node"),
    [
        pytest.param({STANDARD: {"int": 1}}, 1, id="standard"),
        pytest.param({STANDARD: {"int": 0}, BUS_ID: ADDRESS}, 0, id="node 0 is a value"),
        pytest.param({STANDARD: {"ints": [1, 0]}}, 1, id="a list begins with the physical node"),
        pytest.param(
            {STANDARD: {"int": 1}, "numaNode": {"int": 0}, "a.io/numaNode": {"int": 0}}, 1, id="standard wins"
        ),
        pytest.param({BUS_ID: ADDRESS, ROOT: {"string": "pci0000:00"}}, 1, id="NVIDIA or Intel GPU"),
        pytest.param({"numa": {"int": 1}}, 1, id="NVIDIA VFIO"),
        pytest.param({"pciAddress": ADDRESS}, 1, id="older Intel GPU"),
        pytest.param({ROOT: {"string": "pci0000:3a"}}, 1, id="Intel Gaudi"),
        pytest.param({"pciAddr": ADDRESS}, 1, id="AMD"),
        pytest.param({"parentPciAddr": ADDRESS}, 1, id="AMD partition"),
        pytest.param({"dra.net/numaNode": {"int": 1}}, 1, id="DraNet"),
        pytest.param({"dra.net/numaNode": {"int": -1}, "dra.net/pciAddress": ADDRESS}, 1, id="DraNet without a node"),
        pytest.param({"numa_node": {"string": "1"}}, 1, id="a string"),
        pytest.param({BUS_ID: {"string": "00000000:3B:00.0"}}, 1, id="an address as NVML prints it"),
        pytest.param({STANDARD: {"int": 7}, BUS_ID: ADDRESS}, 1, id="an unknown node with an address"),
        pytest.param({STANDARD: {"int": 2**62}}, None, id="an unknown node"),
        pytest.param({STANDARD: {"int": True}, "numa": {"bool": True}, "numaNode": 1}, None, id="other types"),
        pytest.param({BUS_ID: {"string": "0000:00:02.0"}}, None, id="the firmware names no node"),
        pytest.param({BUS_ID: {"string": "../devices/0000:3b:00.0"}}, None, id="not an address"),
        pytest.param({}, None, id="no attributes"),
    ],
)
def test_the_numa_node_of_a_device(tmp_path, attributes, node):
    files = {
        "bus/pci/devices/0000:3b:00.0": 1,
        "bus/pci/devices/0000:00:02.0": -1,
        "devices/pci0000:3a/0000:3a:00.0": 1,
    }
    for directory, value in files.items():
        (tmp_path / "sys" / directory).mkdir(parents=True)
        (tmp_path / "sys" / directory / "numa_node").write_text(f"{value}\n")
    part = locate_slice_devices(decode_resource_slice(slice_object({"d": attributes})), tmp_path)
    assert list(index_slices([part], {0, 1}, "n1").numa_nodes.values()) == [node]


def test_the_newest_generation_of_a_pool_wins_and_older_ones_fill_its_gaps():
    claimable = index(slice_object({"a": 1}, generation=2), slice_object({"a": 0, "b": 0}, generation=1))
    assert {device.name: node for device, node in claimable.numa_nodes.items()} == {"a": 1, "b": 0}
    assert claimable.by_driver == {DRIVER: (0b10,)}


def pod_with_every_kind_of_claim():
    made = claiming_pod("generated")
    spec, status = made["spec"], made["status"]
    spec["resourceClaims"] += [
        {"name": "shared", "resourceClaimName": "shared"},
        {"name": "unnamed", "resourceClaimName": "unnamed"},
        {"name": "needless", "resourceClaimTemplateName": "template"},
    ]
    status["resourceClaimStatuses"].append({"name": "needless"})
    uses = [{"name": "shared", "request": "nic"}, {"name": "own"}, {"name": "needless"}]
    spec["initContainers"] = [{"name": "init", "resources": {"claims": uses}}]
    mapping = {"containerName": "main", "resourceName": "example.com/gpu", "requestName": "gpu"}
    status["extendedResourceClaimStatus"] = {"resourceClaimName": "extended", "requestMappings": [mapping]}
    return made


def test_each_container_gets_the_devices_that_it_names():
    claims = {
        "generated": claim_object("a", monitored={"adminAccess": True}),
        "shared": claim_object(b={"request": "nic/fast"}, c={"request": "nic-2"}),
        "unnamed": claim_object(remote={"pool": "fabric"}),
        "extended": claim_object("d"),
    }
    results = {name: decode_allocated_devices(claim) for name, claim in claims.items()}
    references = decode_node_pod(pod_with_every_kind_of_claim()).claims
    resolved = resolve_claims(references, results, index(slice_object({"a": 0, "b": 1, "c": 1, "d": 0})))
    assert resolved.devices == (
        ClaimedDevice(DRIVER, "a", 0, ("init", "main")),
        ClaimedDevice(DRIVER, "b", 1, ("init",)),
        ClaimedDevice(DRIVER, "c", 1),
        ClaimedDevice(DRIVER, "remote", None),
        ClaimedDevice(DRIVER, "d", 0, ("main",)),
    )
    assert (resolved.resources, resolved.unknown) == ({"example.com/gpu"}, "")
    assert f"no ResourceSlice of this node lists {DRIVER}/a" == resolve_claims(references, results, index()).unknown


def test_the_pods_api_has_the_same_claims():
    made = pod_with_every_kind_of_claim()
    made["spec"]["containers"][0]["resources"] = {"claims": [{"name": "own"}]}
    message = ParseDict({"spec": made["spec"], "status": made["status"]}, Pod(), ignore_unknown_fields=True)
    assert decode_claim_references(decode_pod_message(message.SerializeToString())) == decode_claim_references(made)


def test_a_pod_with_invalid_claims_is_decoded_and_its_devices_are_unknown():
    made = claiming_pod("a")
    made["status"]["resourceClaimStatuses"] = "junk"
    assert "does not name all" in resolve_claims(decode_node_pod(made).claims, {}, index()).unknown


@pytest.mark.parametrize(
    ("decode", "valid"),
    [
        (decode_claim_references, pod_with_every_kind_of_claim()),
        (decode_allocated_devices, claim_object("a", b={"adminAccess": True})),
        (index, slice_object({"a": 0, "b": {STANDARD: {"ints": [1]}, BUS_ID: ADDRESS}})),
    ],
)
def test_a_damaged_object_raises_only_a_field_error(decode, valid):
    chance, decoded = random.Random(1), 0
    for _ in range(200):
        parent = damaged = copy.deepcopy(valid)
        while True:
            key = chance.choice(list(parent) if isinstance(parent, dict) else range(len(parent)))
            if not isinstance(parent[key], dict | list) or chance.random() < 0.2:
                break
            parent = parent[key]
        parent[key] = chance.choice([None, -1, 2**70, 1.5, True, "", "a/b", "x" * 300, [], [[]], {}, {"int": {}}])
        with suppress(FieldError):
            decode(damaged)
            decoded += 1
    assert 0 < decoded < 200
