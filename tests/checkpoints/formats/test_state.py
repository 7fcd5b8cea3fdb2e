"""Tests for the pinfold_state file: exact round trips, and detection of each kind of damage."""

import hashlib
import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.formats.state import (
    MAX_BYTES,
    SCHEMA,
    DamagedStateError,
    NewerStateError,
    StateEncoder,
    UnreadableStateError,
    decode,
    encode,
)
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import (
    Affinity,
    ContainerStart,
    Epoch,
    EpochError,
    FirstGrant,
    MemoryBlock,
    MemoryState,
    MemoryTable,
    NUMANodeState,
    PodPhase,
    PodProblem,
    Resize,
    ResizeState,
    Shortfall,
    State,
)
from tests.harness.states import epochs, small_state, states


def file_with_valid_checksum(payload: object, schema: int = SCHEMA, inner_schema: int | None = None) -> bytes:
    """Return a state file with a valid checksum over an arbitrary payload."""
    if isinstance(payload, dict):
        payload = {**payload, "schema": schema if inner_schema is None else inner_schema}
    text = json.dumps(payload).encode()
    header = {"schema": schema, "bytes": len(text), "sha256": hashlib.sha256(text).hexdigest()}
    return json.dumps(header, separators=(",", ":")).encode() + b"\n" + text + b"\n"


def payload_of(state: State) -> dict[str, object]:
    parsed: dict[str, object] = json.loads(encode(state).split(b"\n")[1])
    return parsed


@given(states)
def test_round_trip_preserves_state_and_pod_order(state: State) -> None:
    back = decode(encode(state))
    assert back == state
    assert list(back.pods) == list(state.pods)
    assert encode(back) == encode(state)


@pytest.mark.long
@given(st.data())
def test_reused_encoder_writes_same_bytes(data: st.DataObject) -> None:
    encoder = StateEncoder()
    first, second = data.draw(states), data.draw(states)
    mixed = replace(second, pods={**first.pods, **second.pods})
    for state in (first, mixed, second):
        assert encoder.encode(state) == encode(state)


@given(st.integers(0, 10_000), st.integers(1, 255))
def test_detects_any_changed_byte(place: int, change: int) -> None:
    data = bytearray(encode(small_state()))
    data[place % len(data)] ^= change
    with pytest.raises(DamagedStateError):
        decode(bytes(data))


def test_detects_truncation_at_any_offset() -> None:
    data = encode(small_state())
    for length in range(len(data)):
        with pytest.raises(DamagedStateError):
            decode(data[:length])


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(b"", id="empty"),
        pytest.param(b"\0" * 4096, id="zeros, as after a power cut"),
        pytest.param(b'{"policyName":"static","defaultCpuSet":"0-3","checksum":1}', id="another program's file"),
        pytest.param(encode(small_state()) + b"\n", id="one byte more"),
        pytest.param(b" " + encode(small_state()), id="a byte before"),
        pytest.param(
            file_with_valid_checksum({}, schema=SCHEMA, inner_schema=SCHEMA + 1), id="header and payload of two schemas"
        ),
        pytest.param(
            file_with_valid_checksum({}, schema=SCHEMA + 1, inner_schema=SCHEMA),
            id="header schema number increased manually",
        ),
        pytest.param(b"x" * (MAX_BYTES + 1), id="larger than allowed"),
    ],
)
def test_invalid_header_or_checksum_raises_damaged_state_error(data: bytes) -> None:
    with pytest.raises(DamagedStateError):
        decode(data)


def drop_field(name: str) -> Callable[[dict[str, object]], None]:
    def change(payload: dict[str, object]) -> None:
        del payload[name]

    return change


def set_field(name: str, value: object) -> Callable[[dict[str, object]], None]:
    def change(payload: dict[str, object]) -> None:
        payload[name] = value

    return change


@pytest.mark.parametrize(
    ("change", "path"),
    [
        pytest.param(drop_field("generation"), "generation", id="a field is missing"),
        pytest.param(set_field("comment", 1), "comment", id="a field is unknown"),
        pytest.param(set_field("generation", True), "generation", id="boolean instead of a number"),
        pytest.param(set_field("generation", -1), "generation", id="negative"),
        pytest.param(set_field("epoch", "yesterday"), "yesterday", id="no epoch"),
        pytest.param(set_field("pods", {}), "pods", id="pods not a list"),
        pytest.param(
            set_field("cpu", {"default": "3-1", "entries": {}, "pod_entries": {}}), "cpu.default", id="no CPU list"
        ),
        pytest.param(
            set_field("cpu", {"default": "99999999", "entries": {}, "pod_entries": {}}),
            "cpu.default",
            id="CPU id too large",
        ),
        pytest.param(
            set_field("memory", {"machine": {"-1": {}}, "entries": {}, "pod_entries": {}}),
            "memory.machine.-1",
            id="no node",
        ),
    ],
)
def test_schema_violation_error_names_the_field(change: Callable[[dict[str, object]], None], path: str) -> None:
    payload = payload_of(small_state())
    change(payload)
    with pytest.raises(UnreadableStateError, match=path):
        decode(file_with_valid_checksum(payload))


def state_with_every_field() -> State:
    state, cpus, blocks = small_state(pods=1), CPUSet.of([1]), (MemoryBlock("memory", 1 << 30, 0b1),)
    record = replace(
        state.pods["uid-0"],
        first=FirstGrant({"main": cpus}, {"main": blocks}, cpus, blocks),
        resize=Resize(ResizeState.DEFERRED, shortfall=(Shortfall("cpu", 1, 0b1),)),
        affinities={"main": Affinity(0b1, True)},
        starts={"main": ContainerStart(cpus, "1")},
        unplaced=PodProblem("Reason", "message"),
        degraded=PodProblem("Reason", "message"),
    )
    machine = {0: NUMANodeState(1, 0b1, {"memory": MemoryTable(5, 1, 4, 1, 3)})}
    memory = MemoryState(machine, {"uid-0": {"main": blocks}}, {"uid-0": blocks})
    policy = replace(state.policy, reserved_memory={0: {"memory": 1}})
    return replace(state, policy=policy, grants=replace(state.grants, memory=memory), pods={"uid-0": record})


def list_fields(value: Any, path: str = "") -> Iterator[tuple[str, dict[str, Any], str]]:
    """Yield the path of each field, its object and its name. A `pod` has the format of Kubernetes, with its own defaults."""
    if isinstance(value, list):
        for element in value:
            yield from list_fields(element, path)
    elif isinstance(value, dict):
        for name in list(value):
            yield f"{path}.{name}", value, name
            if name != "pod":
                yield from list_fields(value[name], f"{path}.{name}")


def is_accepted(payload: dict[str, object]) -> bool:
    try:
        decode(file_with_valid_checksum(payload))
    except UnreadableStateError:
        return False
    return True


def test_rejects_a_missing_field_at_any_depth_unless_it_is_optional() -> None:
    payload, optional = payload_of(state_with_every_field()), set()
    assert is_accepted(payload)
    for path, parent, name in list_fields(payload):
        value = parent.pop(name)
        is_key_of_a_map = name in ("uid-0", "main", "0") or path.endswith(
            (".0.memory.memory", "reserved_memory.0.memory")
        )
        if is_accepted(payload) and not is_key_of_a_map and name != "schema":
            optional.add(path.removeprefix(".pods."))
        parent[name] = value
    assert optional == {"first.pod_cpus", "first.pod_memory", "resize", "affinities", "starts", "unplaced", "degraded"}


def test_rejects_a_negative_size_or_count_at_any_depth() -> None:
    payload, accepted = payload_of(state_with_every_field()), {}
    for path, parent, name in list_fields(payload):
        if type(value := parent[name]) is int and name != "schema":
            parent[name] = -1
            accepted[path] = is_accepted(payload)
            parent[name] = value
    assert {".memory.entries.uid-0.main.size", ".memory.machine.0.memory.memory.free"} <= accepted.keys()
    assert [path for path in accepted if accepted[path]] == []


def test_rejects_unknown_field_anywhere_in_pod() -> None:
    payload = payload_of(small_state())
    payload["pods"][0]["first"]["color"] = "red"  # type: ignore[index]
    with pytest.raises(UnreadableStateError, match=r"pods\[0\].first.color"):
        decode(file_with_valid_checksum(payload))


def test_rejects_duplicate_pod_uid() -> None:
    payload = payload_of(small_state())
    payload["pods"] *= 2  # type: ignore[operator]
    with pytest.raises(UnreadableStateError, match="duplicate UID uid-0"):
        decode(file_with_valid_checksum(payload))


def test_deeply_nested_json_raises_unreadable_state_error() -> None:
    text = b"[" * 200_000
    header = b'{"schema":%d,"bytes":%d,"sha256":"%s"}\n' % (
        SCHEMA,
        len(text),
        hashlib.sha256(text).hexdigest().encode(),
    )
    with pytest.raises(UnreadableStateError):
        decode(header + text + b"\n")


def test_newer_schema_error_includes_partially_decoded_state() -> None:
    state = small_state(7)
    payload = payload_of(state)
    payload["moon_phase"] = "waning"
    payload["pods"][0]["mood"] = "good"  # type: ignore[index]
    with pytest.raises(NewerStateError) as caught:
        decode(file_with_valid_checksum(payload, schema=SCHEMA + 3))
    assert caught.value.schema == SCHEMA + 3
    assert caught.value.state == state


@pytest.mark.parametrize("cut", [0, 20])
def test_newer_schema_error_takes_precedence_over_damaged_state_error(cut: int) -> None:
    data = file_with_valid_checksum({"all": "different"}, schema=SCHEMA + 1)
    with pytest.raises(NewerStateError) as caught:
        decode(data[: len(data) - cut])
    assert caught.value.state is None


@given(epochs, st.integers(0, (1 << 48) - 1), st.integers(0, (1 << 64) - 1))
def test_epochs_increase_in_both_numeric_and_string_order(epoch: Epoch, now: int, nonce: int) -> None:
    if epoch.number < (1 << 48) - 1:
        after = Epoch.after(epoch, now_millis=now, nonce=f"{nonce:016x}")
        assert after > epoch
        assert str(after) > str(epoch)
    assert Epoch.parse(str(epoch)) == epoch


@pytest.mark.parametrize("text", ["", "1", "00000000000g-0000000000000000", "000000000001-000000000000000", " "])
def test_rejects_invalid_epoch(text: str) -> None:
    with pytest.raises(EpochError):
        Epoch.parse(text)


def test_state_file_without_allocations_is_small() -> None:
    assert len(encode(small_state(pods=0))) < 700
    terminal = replace(small_state().pods["uid-0"], phase=PodPhase.TERMINAL)
    assert len(encode(replace(small_state(pods=0), pods={"uid-0": terminal}))) < 1200
