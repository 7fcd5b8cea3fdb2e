"""Tests for memory_manager_state: verification, decoding, and round trips of every version."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError, ChecksumResult
from pinfold.checkpoints.formats.kubelet.memory_manager import (
    MemoryVersion,
    memory_state,
    read_memory_checkpoint,
    write_memory_checkpoint,
)
from pinfold.model.cpuset import MAX_NODES
from pinfold.model.state import MemoryBlock, MemoryState, MemoryTable, NUMANodeState

STATE = MemoryState(
    {
        node: NUMANodeState(
            1, 0b11, {"memory": MemoryTable(1000, 100, 900, 300, 600), "hugepages-1Gi": MemoryTable(0, 0, 0, 0, 0)}
        )
        for node in (0, 1)
    },
    {"uid-a": {"app": (MemoryBlock("memory", 600, 0b11), MemoryBlock("hugepages-1Gi", 0, 0b11))}},
    {"uid-a": (MemoryBlock("memory", 600, 0b11),)},
)


def checkpoint_file(version: MemoryVersion, **changes: Any) -> bytes:
    fields = {**json.loads(write_memory_checkpoint("Static", STATE, version)), **changes}
    return json.dumps({name: value for name, value in fields.items() if value is not None}).encode()


@pytest.mark.parametrize("version", [MemoryVersion.V2, MemoryVersion.V3, MemoryVersion.V3_INTERIM])
def test_pod_level_memory_allocations_round_trip_in_newer_formats(version: MemoryVersion) -> None:
    assert memory_state(read_memory_checkpoint(checkpoint_file(version))) == STATE


def test_v1_checkpoint_omits_pod_level_allocations() -> None:
    assert memory_state(read_memory_checkpoint(checkpoint_file(MemoryVersion.V1))) == MemoryState(
        STATE.machine, STATE.entries
    )


names = st.text(min_size=1, max_size=6)
sizes = st.integers(0, (1 << 64) - 1)
masks = st.integers(1, (1 << 40) - 1)
block_lists = st.lists(st.builds(MemoryBlock, names, sizes, masks), max_size=3).map(tuple)
nodes = st.builds(
    NUMANodeState,
    st.integers(0, 99),
    masks,
    st.dictionaries(names, st.builds(MemoryTable, sizes, sizes, sizes, sizes, sizes), max_size=3),
)
states = st.builds(
    MemoryState,
    st.dictionaries(st.integers(0, 63), nodes, max_size=12),
    st.dictionaries(names, st.dictionaries(names, block_lists, min_size=1, max_size=2), max_size=2),
    st.dictionaries(names, block_lists.filter(bool), max_size=2),
)


@given(states)
def test_arbitrary_memory_state_round_trips(state: MemoryState) -> None:
    for version in (MemoryVersion.V2, MemoryVersion.V3, MemoryVersion.V3_INTERIM):
        reading = read_memory_checkpoint(write_memory_checkpoint("Static", state, version))
        assert (reading.verdict, memory_state(reading)) == (ChecksumResult.VALID, state)


@pytest.mark.parametrize(
    ("data", "verdict"),
    [
        pytest.param(checkpoint_file(MemoryVersion.V1, checksum=0), ChecksumResult.UNVERIFIED, id="checksum zero"),
        pytest.param(checkpoint_file(MemoryVersion.V2, checksum=None), ChecksumResult.UNVERIFIED, id="no checksum"),
        pytest.param(checkpoint_file(MemoryVersion.V3, checksum=None), ChecksumResult.VALID, id="data verified"),
        pytest.param(checkpoint_file(MemoryVersion.V3, data="{}"), ChecksumResult.DAMAGED, id="data edited"),
        pytest.param(checkpoint_file(MemoryVersion.V1, policyName="None"), ChecksumResult.DAMAGED, id="policy edited"),
        pytest.param(
            checkpoint_file(MemoryVersion.V1, machineState=None), ChecksumResult.DAMAGED, id="machine state dropped"
        ),
        pytest.param(
            checkpoint_file(MemoryVersion.V2, entries={"u": {"c": [{"size": -1}]}}),
            ChecksumResult.UNREADABLE,
            id="size negative",
        ),
        pytest.param(
            checkpoint_file(MemoryVersion.V2, machineState={"a": {}}),
            ChecksumResult.UNREADABLE,
            id="non-numeric NUMA node ID",
        ),
        pytest.param(
            checkpoint_file(MemoryVersion.V2, machineState=[]), ChecksumResult.UNREADABLE, id="machine state a list"
        ),
        pytest.param(
            checkpoint_file(MemoryVersion.V3, checksum=0, dataChecksum=0, data="[]"),
            ChecksumResult.UNREADABLE,
            id="data a list",
        ),
        pytest.param(b'{"policyName":"Static"}', ChecksumResult.UNVERIFIED, id="a policy alone"),
    ],
)
def test_memory_checkpoint_is_classified_as_valid_damaged_or_unreadable(data: bytes, verdict: ChecksumResult) -> None:
    assert read_memory_checkpoint(data).verdict is verdict


def test_checksum_distinguishes_null_from_empty_machine_state() -> None:
    data = write_memory_checkpoint("None", MemoryState(), MemoryVersion.V1)
    assert read_memory_checkpoint(data).verdict is ChecksumResult.VALID
    assert read_memory_checkpoint(data.replace(b"{},", b"null,")).verdict is ChecksumResult.DAMAGED


@pytest.mark.parametrize(
    ("machine", "message"),
    [
        ({"0": None}, "NUMA node 0 is null"),
        ({"0": {"memoryMap": {"memory": None}}}, "NUMA node 0 is null or has a null memoryMap entry"),
        ({"0": {"cells": [MAX_NODES]}}, f"NUMA node {MAX_NODES} is not between"),
        ({"-1": {}}, "NUMA node -1 is not between"),
    ],
)
def test_import_rejects_invalid_machine_state(machine: Any, message: str) -> None:
    reading = read_memory_checkpoint(json.dumps({"policyName": "Static", "machineState": machine}).encode())
    assert reading.verdict is ChecksumResult.UNVERIFIED
    with pytest.raises(CheckpointError, match=message):
        memory_state(reading)


def test_data_field_takes_precedence_over_top_level_fields() -> None:
    reading = read_memory_checkpoint(checkpoint_file(MemoryVersion.V3, checksum=0, entries=None))
    assert reading.inline_differs
    assert memory_state(reading) == STATE
