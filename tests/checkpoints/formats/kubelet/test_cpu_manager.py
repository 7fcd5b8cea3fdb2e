"""Tests for cpu_manager_state: verification, decoding, and round trips of every version."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.formats.kubelet.checksum import MAX_BYTES, CheckpointError, ChecksumResult
from pinfold.checkpoints.formats.kubelet.cpu_manager import (
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from pinfold.checkpoints.formats.kubelet.go_types import fnv1a, string_checksum
from pinfold.model.cpuset import MAX_CPUS, CPUSet
from pinfold.model.state import CPUState

STATE = CPUState(
    CPUSet.parse("0,6-7"),
    {"uid-a": {"app": CPUSet.parse("1-2"), "log": CPUSet.parse("3")}},
    {"uid-a": CPUSet.parse("1-3")},
)
NO_POD_LEVEL = CPUState(STATE.default, STATE.entries)
IDS = {("uid-a", "app"): "cid-1", ("uid-a", "log"): "cid-2"}


def checkpoint_file(version: CPUVersion, state: CPUState = STATE, **changes: Any) -> bytes:
    """Return a valid checkpoint with these fields changed. None removes a field."""
    fields = {**json.loads(write_cpu_checkpoint("static", state, version, IDS)), **changes}
    return json.dumps({name: value for name, value in fields.items() if value is not None}).encode()


@pytest.mark.parametrize("version", [CPUVersion.V3, CPUVersion.V4, CPUVersion.V4_INTERIM])
def test_pod_level_cpu_allocations_round_trip_in_newer_formats(version: CPUVersion) -> None:
    assert cpu_state(read_cpu_checkpoint(checkpoint_file(version))) == STATE


def test_v1_and_v2_checkpoints_omit_pod_level_allocations() -> None:
    known = {container_id: key for key, container_id in IDS.items()}
    assert cpu_state(read_cpu_checkpoint(checkpoint_file(CPUVersion.V1)), known) == NO_POD_LEVEL
    assert cpu_state(read_cpu_checkpoint(checkpoint_file(CPUVersion.V2))) == NO_POD_LEVEL


names = st.text(min_size=1, max_size=6)
sets = st.builds(CPUSet, st.integers(0, (1 << 300) - 1))


@given(
    sets,
    st.dictionaries(names, st.dictionaries(names, sets, min_size=1, max_size=3), max_size=3),
    st.dictionaries(names, sets),
)
def test_arbitrary_cpu_state_round_trips(
    default: CPUSet, entries: dict[str, dict[str, CPUSet]], pods: dict[str, CPUSet]
) -> None:
    state = CPUState(default, entries, pods)
    for version in (CPUVersion.V3, CPUVersion.V4, CPUVersion.V4_INTERIM):
        reading = read_cpu_checkpoint(write_cpu_checkpoint("static", state, version))
        assert (reading.verdict, cpu_state(reading)) == (ChecksumResult.VALID, state)
    reading = read_cpu_checkpoint(write_cpu_checkpoint("static", state, CPUVersion.V2))
    assert (reading.verdict, cpu_state(reading)) == (ChecksumResult.VALID, CPUState(default, entries))


@pytest.mark.parametrize(
    ("data", "verdict"),
    [
        pytest.param(checkpoint_file(CPUVersion.V2, checksum=0), ChecksumResult.UNVERIFIED, id="checksum zero"),
        pytest.param(checkpoint_file(CPUVersion.V2, checksum=None), ChecksumResult.UNVERIFIED, id="no checksum"),
        pytest.param(
            checkpoint_file(CPUVersion.V4, checksum=0), ChecksumResult.VALID, id="no inline checksum, data verified"
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V4, dataChecksum=0), ChecksumResult.VALID, id="inline verified, data not"
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V4, checksum=0, dataChecksum=0), ChecksumResult.UNVERIFIED, id="neither"
        ),
        pytest.param(checkpoint_file(CPUVersion.V4, checksum=1), ChecksumResult.DAMAGED, id="inline wrong, data right"),
        pytest.param(
            checkpoint_file(CPUVersion.V4, dataChecksum=1), ChecksumResult.DAMAGED, id="inline right, data wrong"
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V2, dataChecksum=1),
            ChecksumResult.DAMAGED,
            id="dataChecksum without data",
        ),
        pytest.param(checkpoint_file(CPUVersion.V2, defaultCpuSet="0,5-7"), ChecksumResult.DAMAGED, id="a set edited"),
        pytest.param(
            checkpoint_file(CPUVersion.V3, podEntries={"uid-a": {"cpuSet": "1-4"}}),
            ChecksumResult.DAMAGED,
            id="a pod-level allocation edited",
        ),
        pytest.param(checkpoint_file(CPUVersion.V2, entries={}), ChecksumResult.DAMAGED, id="entries emptied"),
        pytest.param(
            checkpoint_file(CPUVersion.V2, NO_POD_LEVEL, checksum=0, defaultCpuSet="0, 6-7"),
            ChecksumResult.DAMAGED,
            id="space in a CPU set",
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V3, checksum=0, podEntries={"u": {"cpuSet": "x"}}),
            ChecksumResult.DAMAGED,
            id="invalid pod-level CPU set",
        ),
        pytest.param(checkpoint_file(CPUVersion.V2, checksum=-1), ChecksumResult.UNREADABLE, id="checksum negative"),
        pytest.param(checkpoint_file(CPUVersion.V2, checksum="1"), ChecksumResult.UNREADABLE, id="checksum a string"),
        pytest.param(checkpoint_file(CPUVersion.V2, checksum=1.0), ChecksumResult.UNREADABLE, id="checksum a float"),
        pytest.param(
            checkpoint_file(CPUVersion.V2, checksum=1 << 64), ChecksumResult.UNREADABLE, id="checksum beyond uint64"
        ),
        pytest.param(checkpoint_file(CPUVersion.V2, entries=[]), ChecksumResult.UNREADABLE, id="entries a list"),
        pytest.param(
            checkpoint_file(CPUVersion.V2, entries={"a": "1", "b": {"c": "2"}}),
            ChecksumResult.UNREADABLE,
            id="V1 and V2 mixed",
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V4, checksum=0, dataChecksum=0, data="{"),
            ChecksumResult.UNREADABLE,
            id="data cut off",
        ),
        pytest.param(
            checkpoint_file(CPUVersion.V4, data="{"), ChecksumResult.DAMAGED, id="truncated data with matching checksum"
        ),
        pytest.param(b"{}", ChecksumResult.UNREADABLE, id="neither policy nor checksum"),
        pytest.param(b'{"checksum":0}', ChecksumResult.UNVERIFIED, id="a checksum alone"),
        pytest.param(b" " * (MAX_BYTES + 1), ChecksumResult.UNREADABLE, id="too large"),
    ],
)
def test_cpu_checkpoint_is_classified_as_valid_damaged_or_unreadable(data: bytes, verdict: ChecksumResult) -> None:
    reading = read_cpu_checkpoint(data)
    assert reading.verdict is verdict
    assert (reading.fields is None) == (verdict in (ChecksumResult.DAMAGED, ChecksumResult.UNREADABLE))
    assert bool(reading.why) == (reading.fields is None)


def test_all_64_checksum_bits_are_compared() -> None:
    fields = json.loads(checkpoint_file(CPUVersion.V2))
    assert (
        read_cpu_checkpoint(checkpoint_file(CPUVersion.V2, checksum=fields["checksum"] + (1 << 32))).verdict
        is ChecksumResult.DAMAGED
    )


@pytest.mark.parametrize(("name", "version"), [("V1", CPUVersion.V1), ("V2", CPUVersion.V2)])
def test_accepts_checksum_computed_with_versioned_go_type_name(name: str, version: CPUVersion) -> None:
    kind = "map[string]string" if name == "V1" else "map[string]map[string]string"
    entries = "map[cid-1:1-2 cid-2:3]" if name == "V1" else "map[uid-a:map[app:1-2 log:3]]"
    own = fnv1a(
        f"(*state.CPUManagerCheckpoint{name}){{PolicyName:(string)static DefaultCPUSet:(string)0,6-7 "
        f"Entries:({kind}){entries} Checksum:(checksum.Checksum)0}}"
    )
    reading = read_cpu_checkpoint(checkpoint_file(version, checksum=own))
    assert (reading.verdict, reading.version) == (ChecksumResult.VALID, name.lower())


def test_null_entries_field_is_distinguished_from_missing_field() -> None:
    data = write_cpu_checkpoint("static", CPUState(CPUSet.parse("0-3")), CPUVersion.V2)
    assert (
        read_cpu_checkpoint(data.replace(b',"checksum"', b',"entries":null,"checksum"')).verdict
        is ChecksumResult.DAMAGED
    )


def test_unknown_fields_are_ignored() -> None:
    reading = read_cpu_checkpoint(checkpoint_file(CPUVersion.V4, epoch=9, layout={"a": [1]}))
    assert reading.verdict is ChecksumResult.VALID
    assert cpu_state(reading) == STATE


def test_data_field_takes_precedence_over_top_level_fields() -> None:
    assert not read_cpu_checkpoint(checkpoint_file(CPUVersion.V4)).inline_differs
    edited = read_cpu_checkpoint(checkpoint_file(CPUVersion.V4, checksum=0, defaultCpuSet="0-7"))
    assert edited.inline_differs
    assert cpu_state(edited) == STATE


def test_invalid_top_level_cpu_set_is_ignored_when_data_field_is_present() -> None:
    assert (
        read_cpu_checkpoint(checkpoint_file(CPUVersion.V4, checksum=0, defaultCpuSet="x")).verdict
        is ChecksumResult.VALID
    )


def test_v1_import_fails_on_unknown_container_id() -> None:
    with pytest.raises(CheckpointError, match="cid-1"):
        cpu_state(read_cpu_checkpoint(checkpoint_file(CPUVersion.V1)))


def test_writing_v1_requires_every_container_id() -> None:
    with pytest.raises(CheckpointError, match="uid-a/app has no ID"):
        write_cpu_checkpoint("static", STATE, CPUVersion.V1)


def test_import_rejects_out_of_range_cpu_id() -> None:
    data = json.dumps({"policyName": "static", "defaultCpuSet": f"0-{MAX_CPUS}", "checksum": 0}).encode()
    reading = read_cpu_checkpoint(data)
    assert reading.verdict is ChecksumResult.UNVERIFIED
    with pytest.raises(CheckpointError, match=f"CPU {MAX_CPUS} exceeds"):
        cpu_state(reading)


def test_checkpoint_without_content_cannot_be_imported() -> None:
    with pytest.raises(CheckpointError, match="damaged: checksum 1 does not match"):
        cpu_state(read_cpu_checkpoint(checkpoint_file(CPUVersion.V2, checksum=1)))


def test_html_characters_are_double_escaped_in_data_field() -> None:
    state = CPUState(CPUSet.parse("0"), {"<&>": {"c": CPUSet.parse("1")}})
    data = write_cpu_checkpoint("static", state, CPUVersion.V4)
    assert b'"\\u003c\\u0026\\u003e":{"c"' in data
    assert b'\\"\\\\u003c\\\\u0026\\\\u003e\\":' in data
    fields = json.loads(data)
    assert string_checksum(fields["data"]) == fields["dataChecksum"]
    assert cpu_state(read_cpu_checkpoint(data)) == state


def test_oversized_checkpoint_is_rejected() -> None:
    assert "larger than 16 MiB" in str(read_cpu_checkpoint(b" " * (MAX_BYTES + 1)))
