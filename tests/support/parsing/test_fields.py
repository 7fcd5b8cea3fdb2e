"""Tests for typed field access, and for the field paths in its errors."""

from collections.abc import Callable

import pytest

from pinfold.checkpoints.formats.state import decode_blocks, decode_set
from pinfold.model.cpuset import MAX_NODES
from pinfold.model.devices import PodDevices
from pinfold.support.parsing.fields import Field, FieldError, numbered
from pinfold.tools.replay.admission import decode_devices

DOCUMENT = {"n": -1, "flag": 1, "truth": True, "list": {}, "map": [], "text": 7, "nothing": None, 3: "x"}


@pytest.mark.parametrize(
    ("take", "why"),
    [
        (lambda field: field["gone"], "a.gone: is missing"),
        (lambda field: field["nothing"], "a.nothing: is missing"),
        (lambda field: field["text"].text(), "a.text: must be a string, not an integer"),
        (lambda field: field["n"].count(), "a.n: must be an integer of 0 or more"),
        (lambda field: field["truth"].count(), "a.truth: must be an integer of 0 or more"),
        (lambda field: field["truth"].number(), "a.truth: must be a number, not a boolean"),
        (lambda field: field["flag"].boolean(), "a.flag: must be a boolean, not an integer"),
        (lambda field: list(field["list"].elements()), "a.list: must be a list, not an object"),
        (lambda field: field["map"].mapping(decode_set), "a.map: must be an object, not a list"),
        (lambda field: field.only({"n"}), "a.flag: is not a field of this schema"),
        (lambda field: field.get("nothing").decoded(decode_blocks), "a.nothing: must be a list, not null"),
        (lambda field: field.get("nothing").decoded(decode_set), "a.nothing: must be a string, not null"),
        (lambda field: list(field.entries()), "a: the key 3 is not a string"),
    ],
)
def test_invalid_field_error_names_the_path(take: Callable[[Field], object], why: str) -> None:
    with pytest.raises(FieldError) as refusal:
        take(Field(DOCUMENT, "a"))
    assert str(refusal.value) == why


def test_valid_fields_are_returned_unchanged() -> None:
    field = Field({"n": -1, "s": 2, "t": True, "l": [1, 2], "m": {"x": "0-1"}, "z": None})
    assert (field["n"].count(low=-1), field["s"].number(), field["t"].boolean()) == (-1, 2.0, True)
    assert list(field["l"].elements()) == [Field(1, "l[0]"), Field(2, "l[1]")]
    assert str(field["m"].mapping(decode_set)["x"]) == "0-1"
    assert ("n" in field, "z" in field, "gone" in field) == (True, True, False)


@pytest.mark.parametrize("key", ["", "x", "-1", "01", "1.0", "٣", "1234567"])
def test_numa_node_key_must_be_a_decimal_number(key: str) -> None:
    with pytest.raises(FieldError, match="the key must be a NUMA node ID"):
        numbered({key: "0"}, "nodes", decode_set)


def test_numa_node_keys_become_integers() -> None:
    assert list(numbered({"0": "0", "999999": "1"}, "nodes", decode_set)) == [0, 999999]


def test_devices_are_decoded_from_their_numa_nodes() -> None:
    fields = {"containers": {"c": {"x/y": [[0, 2], []]}}, "allocatable": {"x/y": [[1], [MAX_NODES - 1]]}}
    expected = PodDevices({"c": {"x/y": (0b101, 0)}}, {"x/y": (0b10, 1 << MAX_NODES - 1)})
    assert decode_devices(fields, "devices") == expected


@pytest.mark.parametrize(
    ("allocatable", "why"),
    [
        ({"x/y": 1}, "devices.allocatable[x/y]: must be a list, not an integer"),
        ({"x/y": [1]}, "devices.allocatable[x/y][0]: must be a list, not an integer"),
        ({"x/y": [[], [-1]]}, "devices.allocatable[x/y][1][0]: must be an integer of 0 or more"),
        ({"x/y": [[MAX_NODES]]}, "devices.allocatable[x/y][0]: NUMA node IDs must not exceed 1023"),
    ],
)
def test_malformed_device_list_is_reported_with_field_path(allocatable: object, why: str) -> None:
    with pytest.raises(FieldError) as refusal:
        decode_devices({"containers": {}, "allocatable": allocatable}, "devices")
    assert why in str(refusal.value)
