"""Tests that the samples in checkpoints/ and files from a real kubelet round-trip byte for byte."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.checkpoints.formats import state as pinfold_state
from pinfold.checkpoints.formats.kubelet.allocated_pods import allocations, read_allocated_pods, write_allocated_pods
from pinfold.checkpoints.formats.kubelet.checksum import ChecksumResult, Reading
from pinfold.checkpoints.formats.kubelet.cpu_manager import (
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from pinfold.checkpoints.formats.kubelet.memory_manager import (
    MemoryVersion,
    memory_state,
    read_memory_checkpoint,
    write_memory_checkpoint,
)
from tests.harness.shared import SHARED

FOLDER = Path(__file__).parents[4] / "checkpoints"
FILES = sorted(path for path in FOLDER.glob("*/*/*_state") if path.parent.parent.name != "pinfold_state")
SAMPLES = SHARED / "samples" / "kubelet"
READERS: dict[str, Callable[[bytes], Reading]] = {
    "cpu_manager_state": read_cpu_checkpoint,
    "memory_manager_state": read_memory_checkpoint,
    "allocated_pods_state": read_allocated_pods,
    "actuated_pods_state": read_allocated_pods,
}


def reencode_checkpoint(name: str, version: str, reading: Reading, folder: Path) -> bytes:
    fields = reading.content()
    if name == "cpu_manager_state":
        known = folder / "containers.json"
        containers = (
            {each["ID"]: (each["UID"], each["Name"]) for each in json.loads(known.read_text())}
            if known.exists()
            else {}
        )
        ids = {key: container_id for container_id, key in containers.items()}
        return write_cpu_checkpoint(fields["policyName"], cpu_state(reading, containers), CPUVersion(version), ids)
    if name == "memory_manager_state":
        return write_memory_checkpoint(fields["policyName"], memory_state(reading), MemoryVersion(version))
    return write_allocated_pods(allocations(reading))


def test_every_checkpoint_version_has_a_sample_file() -> None:
    versions = {(path.parent.parent.name, path.parent.name) for path in FILES}
    assert versions == (
        {("cpu_manager", version.value) for version in CPUVersion}
        | {("memory_manager", version.value) for version in MemoryVersion}
        | {("allocated_pods", "v1")}
    )
    assert {path.parent.name for path in FOLDER.glob("pinfold_state/*/pinfold_state")} == {
        str(schema) for schema in range(1, pinfold_state.SCHEMA + 1)
    }


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.parent.name}-{path.parent.name}")
def test_sample_checkpoints_round_trip_byte_for_byte(path: Path) -> None:
    version = path.parent.name
    reading = READERS[path.name](path.read_bytes())
    assert reading.verdict is ChecksumResult.VALID
    assert reading.version == version.removesuffix("-interim")
    assert json.loads(json.dumps(reading.fields)) == json.loads((path.parent / "state.json").read_text())
    assert reencode_checkpoint(path.name, version, reading, path.parent) == path.read_bytes()


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.parent.name}-{path.parent.name}")
def test_corrupted_checkpoint_is_reported_as_damaged(path: Path) -> None:
    reading = READERS[path.name](path.with_name(f"{path.name}.damaged").read_bytes())
    assert (reading.verdict, reading.fields) == (ChecksumResult.DAMAGED, None)
    assert "does not match" in reading.why


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parent.parent.name}-{path.parent.name}")
def test_truncated_checkpoint_is_unreadable(path: Path) -> None:
    data = path.read_bytes()
    for length in range(0, len(data), 7):
        assert READERS[path.name](data[:length]).verdict is ChecksumResult.UNREADABLE


def test_only_uncorrupted_sample_state_files_can_be_loaded() -> None:
    newest = (FOLDER / "pinfold_state" / str(pinfold_state.SCHEMA) / "pinfold_state").read_bytes()
    state = pinfold_state.decode(newest)
    assert pinfold_state.encode(state) == newest
    first = pinfold_state.decode((FOLDER / "pinfold_state" / "1" / "pinfold_state").read_bytes())
    assert any(each.starts for each in state.pods.values())
    pods = {uid: replace(each, fingerprint="", starts={}) for uid, each in state.pods.items()}
    assert first == replace(state, pods=pods)
    for twin in FOLDER.glob("pinfold_state/*/*.damaged"):
        with pytest.raises(pinfold_state.DamagedStateError):
            pinfold_state.decode(twin.read_bytes())


@pytest.mark.shared
@pytest.mark.parametrize("name", READERS)
def test_real_kubelet_checkpoints_round_trip_byte_for_byte(name: str) -> None:
    found = sorted(SAMPLES.glob(f"*/{name}"))
    assert found
    for path in found:
        reading = READERS[name](path.read_bytes())
        assert reading.verdict is ChecksumResult.VALID, path
        assert reencode_checkpoint(name, reading.version, reading, path.parent) == path.read_bytes(), path
