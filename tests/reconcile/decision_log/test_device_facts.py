"""Tests for encoding and decoding the devices in a decision record."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.devices import PodDevices
from pinfold.reconcile.decision_log.records import decode_devices, encode_devices
from pinfold.support.parsing.fields import FieldError

_held = st.dictionaries(st.text(max_size=5), st.lists(st.integers(0, (1 << 70) - 1), max_size=3).map(tuple), max_size=3)


@given(st.builds(PodDevices, st.dictionaries(st.text(max_size=5), _held, max_size=3), _held))
def test_recorded_devices_round_trip(devices: PodDevices) -> None:
    assert decode_devices(encode_devices(devices), "devices") == devices


@pytest.mark.parametrize(
    ("value", "where"),
    [
        pytest.param([], "devices", id="no object"),
        pytest.param({"allocatable": {}}, "devices.containers", id="no containers"),
        pytest.param({"containers": {"a": {"gpu": 1}}, "allocatable": {}}, "devices.containers[a][gpu]", id="no list"),
        pytest.param(
            {"containers": {}, "allocatable": {"gpu": [1]}}, "devices.allocatable[gpu][0]", id="no list of nodes"
        ),
        pytest.param(
            {"containers": {}, "allocatable": {"gpu": [[-1]]}}, "devices.allocatable[gpu][0][0]", id="no node"
        ),
        pytest.param(
            {"containers": {}, "allocatable": {"gpu": [[1024]]}}, "devices.allocatable[gpu][0]", id="no such node"
        ),
    ],
)
def test_invalid_device_list_is_reported_with_field_name(value: object, where: str) -> None:
    with pytest.raises(FieldError) as raised:
        decode_devices(value, "devices")
    assert str(raised.value).startswith(f"{where}: ")
