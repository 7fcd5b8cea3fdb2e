"""Tests for decoding the devices in an `admission` record."""

import pytest

from pinfold.support.parsing.fields import FieldError
from pinfold.tools.replay.admission import decode_devices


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
