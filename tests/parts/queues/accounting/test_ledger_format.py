import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.accounting.ledger_file import decode_reservation, encode_reservation
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.support.parsing.fields import FieldError

amounts = st.builds(CPUMemory, st.integers(0, 10**9), st.integers(0, 2**62))
reservations = st.builds(
    Reservation,
    st.text(),
    st.text(),
    st.booleans(),
    amounts,
    amounts,
    st.floats(0, 1e12, allow_nan=False),
    st.integers(0, 2**40),
    st.booleans(),
)


@given(reservations)
def test_a_reservation_survives_a_restart(reservation: Reservation) -> None:
    assert decode_reservation(json.loads(json.dumps(encode_reservation(reservation))), "") == reservation


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"extra": 1}, "extra"),
        ({"pod": 1}, "pod"),
        ({"target": {"cpu_millis": "1"}}, "target.cpu_millis"),
        ({"expires": "soon"}, "expires"),
    ],
)
def test_invalid_reservation_error_names_the_field(change: dict[str, Any], told: str) -> None:
    one = Reservation("prod/p", "leaf", True, CPUMemory(1, 2), CPUMemory(), 1.0)
    with pytest.raises(FieldError, match=told):
        decode_reservation({**encode_reservation(one), **change}, "")
