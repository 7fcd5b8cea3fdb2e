"""The YAML of `-o yaml` has the same values as the JSON of `-o json`."""

import json

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.output import serialize_json_or_yaml

TEXTS = (
    *("", " ", "~", "null", "true", "no", "1", "010", "0x1f", "1_0", "1.5", ".inf", "1:30", "2027-01-09", "<<", "="),
    *("0-3,8", "- a", "a: b", "a #b", "*a", "&a", "!a", "---", "...", "'", '"', "\\", " a ", "a\n", "a\n\n b", "a\r\nb"),
    *("\0", "\t", "\x1b[2J", "\x7f", "\x85", "\xa0", "\u2028", "\u202e", "\ufeff", "\uffff", "é", "\U0001f600"),
    *("\ud800", "a\udcffb", "x" * 2000, "a  b " * 100, "é  \t" * 100, " a\n" * 100),
)  # fmt: skip


def round_trip(value):
    text = serialize_json_or_yaml("yaml", value)
    assert text.isascii()
    assert text.replace("\n", "").isprintable()
    return yaml.safe_load(text)


@pytest.mark.parametrize("text", TEXTS, ids=lambda text: ascii(text[:12]))
def test_any_text_stays_text(text):
    value = {text: [text, {"nested": text}], "last": text}
    assert round_trip(value) == value


def test_equal_numbers_and_booleans_keep_their_types():
    value = [1, True, 1.0, "1", 0, False, 0.0, None, 1e22, 1e-7, 2**70, float("inf")]
    assert json.dumps(round_trip(value)) == json.dumps(value)


def test_mappings_and_tuples_are_written_in_order_as_blocks_without_aliases():
    shared = frozendict(z=(1, 2), a=frozendict(), m=())
    block = "  z:\n  - 1\n  - 2\n  a: {}\n  m: []"
    assert serialize_json_or_yaml("yaml", {"b": shared, 1: shared}) == f"b:\n{block}\n'1':\n{block}"


@given(st.lists(st.lists(st.sampled_from(TEXTS) | st.text(), max_size=4).map("".join), max_size=4))
def test_joined_texts_stay_text(texts):
    value = json.loads(json.dumps(dict.fromkeys(texts, texts)))
    assert round_trip(value) == value
