"""Tests for reading, writing and verifying allocated_pods_state."""

import json

import pytest

from pinfold.checkpoints.formats.kubelet.allocated_pods import (
    PodAllocation,
    allocations,
    read_allocated_pods,
    write_allocated_pods,
)
from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError, ChecksumResult
from pinfold.checkpoints.formats.kubelet.go_types import string_checksum
from pinfold.model.pod import ResourceRequirements
from pinfold.model.quantity import Quantity


def amounts(**texts: str) -> dict[str, Quantity]:
    return {name: Quantity.parse(text) for name, text in texts.items()}


PODS = {
    "uid-a": PodAllocation({"app": ResourceRequirements(amounts(cpu="1500m"), amounts(cpu="2", memory="64Mi"))}),
    "uid-b": PodAllocation({"app": ResourceRequirements()}, ResourceRequirements(amounts(cpu="4"))),
}


def checkpoint_with_data(data: str, checksum: int | None = None) -> bytes:
    return json.dumps({"data": data, "checksum": string_checksum(data) if checksum is None else checksum}).encode()


def test_round_trip_preserves_quantity_formats() -> None:
    data = write_allocated_pods(PODS)
    assert allocations(read_allocated_pods(data)) == PODS
    assert write_allocated_pods(allocations(read_allocated_pods(data))) == data
    assert rb"\"cpu\":\"1500m\"" in data
    assert rb"\"memory\":\"64Mi\"" in data
    assert rb"\"PodLevelResources\":null" in data


def test_empty_checkpoint_has_empty_data_object() -> None:
    assert json.loads(write_allocated_pods({}))["data"] == "{}"
    assert allocations(read_allocated_pods(write_allocated_pods({}))) == {}


@pytest.mark.parametrize(
    ("data", "verdict"),
    [
        pytest.param(checkpoint_with_data("{}"), ChecksumResult.VALID, id="valid"),
        pytest.param(checkpoint_with_data("{}", 0), ChecksumResult.UNVERIFIED, id="no checksum"),
        pytest.param(checkpoint_with_data("{}", 1), ChecksumResult.DAMAGED, id="wrong checksum"),
        pytest.param(checkpoint_with_data("{"), ChecksumResult.UNREADABLE, id="data cut off"),
        pytest.param(checkpoint_with_data(""), ChecksumResult.UNREADABLE, id="no data"),
        pytest.param(checkpoint_with_data('{"entries":[]}'), ChecksumResult.UNREADABLE, id="entries a list"),
        pytest.param(b"{}", ChecksumResult.UNREADABLE, id="nothing in it"),
        pytest.param(b"", ChecksumResult.UNREADABLE, id="empty"),
    ],
)
def test_checkpoint_is_classified_as_valid_damaged_or_unreadable(data: bytes, verdict: ChecksumResult) -> None:
    assert read_allocated_pods(data).verdict is verdict


def test_newer_checkpoint_with_pod_list_field_is_still_readable() -> None:
    data = checkpoint_with_data(
        '{"podList":"AAAA","entries":{"u":{"ContainerResources":{"c":{}},"EmptyDirVolumeLimits":null}}}'
    )
    assert allocations(read_allocated_pods(data)) == {"u": PodAllocation({"c": ResourceRequirements()})}


def test_invalid_quantity_error_names_the_pod() -> None:
    data = checkpoint_with_data('{"entries":{"uid-x":{"ContainerResources":{"c":{"limits":{"cpu":"much"}}}}}}')
    with pytest.raises(CheckpointError, match="pod uid-x: invalid quantity 'much'"):
        allocations(read_allocated_pods(data))
