import json
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.accounting.ledger_file import encode_head, encode_line, encode_reservation, read_journal
from pinfold.parts.queues.rules.resize_admission import CPUMemory

ONE = Reservation("prod/p1", "leaf", True, CPUMemory(2000, 0), CPUMemory(1000, 0), 1e9)
TWO = Reservation("prod/p2", "leaf", False, CPUMemory(500, 1 << 30), CPUMemory(0, 0), 1e9 + 0.5)

Line = tuple[str, Reservation | None]
amounts = st.builds(CPUMemory, st.integers(0, 10**6), st.integers(0, 2**50))
reservations = st.builds(
    Reservation, st.text(), st.text(), st.booleans(), amounts, amounts, st.floats(0, 1e10, allow_nan=False)
)
histories = st.lists(st.tuples(st.sampled_from("abc"), st.none() | reservations), max_size=6)


def apply_lines(lines: list[Line]) -> dict[str, Reservation]:
    """Return the reservations that result from applying these journal lines."""
    kept = dict[str, Reservation]()
    for uid, each in lines:
        if each is None:
            kept.pop(uid, None)
        else:
            kept[uid] = each
    return kept


def journal(together: Mapping[str, Reservation], added: list[Line]) -> bytes:
    """Build a journal that was rewritten with some reservations and then appended to."""
    written = b"".join(encode_line(uid, each) for uid, each in together.items())
    return encode_head(len(together)) + written + b"".join(encode_line(*each) for each in added)


def schema_1(*lines: Line) -> bytes:
    documents = [{"uid": uid, "reservation": None if each is None else encode_reservation(each)} for uid, each in lines]
    return b"".join(json.dumps(each).encode() + b"\n" for each in documents)


@given(st.dictionaries(st.sampled_from("abc"), reservations), histories)
def test_journal_round_trip(together: dict[str, Reservation], added: list[Line]) -> None:
    content = read_journal(journal(together, added))
    assert (content.found, content.damage, content.torn) == (apply_lines([*together.items(), *added]), (), False)


@given(st.dictionaries(st.sampled_from("ab"), reservations, max_size=2), histories, st.data())
def test_flipped_bit_is_detected(together: dict[str, Reservation], added: list[Line], data: st.DataObject) -> None:
    whole = bytearray(journal(together, added))
    bit = data.draw(st.integers(0, len(whole) * 8 - 1))
    whole[bit // 8] ^= 1 << bit % 8
    assert read_journal(bytes(whole)).damage


@pytest.mark.long
def test_checksum_covers_every_bit_of_journal() -> None:
    whole = journal({"a": ONE}, [("b", TWO), ("a", None)])
    for bit in range(len(whole) * 8):
        flipped = bytearray(whole)
        flipped[bit // 8] ^= 1 << bit % 8
        content = read_journal(bytes(flipped))
        number = whole[: bit // 8].count(b"\n") + 1
        assert content.damage[0].startswith(f"line {number}: "), (bit, content.damage)


@given(st.dictionaries(st.sampled_from("ab"), reservations, max_size=2), histories, st.data())
def test_truncated_journal_never_loads_inconsistent_state_silently(
    together: dict[str, Reservation], added: list[Line], data: st.DataObject
) -> None:
    whole = journal(together, added)
    content = read_journal(whole[: data.draw(st.integers(0, len(whole) - 1))])
    moments = [apply_lines([*together.items(), *added[:count]]) for count in range(len(added) + 1)]
    assert content.damage or content.found in moments


def test_last_line_is_read_without_trailing_newline() -> None:
    content = read_journal(journal({}, [("a", ONE), ("b", TWO)])[:-1])
    assert (content.found, content.damage, content.torn) == ({"a": ONE, "b": TWO}, (), False)


def test_truncated_last_line_is_not_reported_as_corruption() -> None:
    content = read_journal(journal({"a": ONE}, [("b", TWO)])[:-5])
    assert (content.found, content.damage, content.torn) == ({"a": ONE}, (), True)


@pytest.mark.parametrize("cut", [0, 5, len(encode_head(2)), len(encode_head(2)) + 40])
def test_truncation_within_initial_snapshot_is_detected(cut: int) -> None:
    assert read_journal(journal({"a": ONE, "b": TWO}, [])[:cut]).damage[-1].endswith("is missing or truncated")


def test_damaged_line_does_not_affect_other_lines() -> None:
    whole = journal({}, [("a", ONE), ("b", ONE), ("c", TWO)])
    content = read_journal(whole.replace(b'"uid":"b"', b'"uid":"z"'))
    assert content.found == {"a": ONE, "c": TWO}
    assert content.damage == ("line 3: checksum mismatch",)


def test_a_journal_without_checksums_is_still_read() -> None:
    content = read_journal(schema_1(("a", ONE), ("b", TWO), ("a", None)))
    assert (content.found, content.damage, content.torn) == ({"b": TWO}, (), False)


@pytest.mark.parametrize(
    "change",
    [(b'"reservation": null', b'"reservation": 0'), (b"true", b"tree"), (b'"uid"', b'"uic"'), (b'"uid"', b'"more": 1, "uid"')],
)  # fmt: skip
def test_invalid_line_in_journal_without_checksums_is_reported_as_corrupt(change: tuple[bytes, bytes]) -> None:
    damaged = schema_1(("a", ONE), ("b", None)).replace(*change)
    assert read_journal(damaged).damage
