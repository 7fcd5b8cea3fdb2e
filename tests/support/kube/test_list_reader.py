"""A list is split into the same items as `json.loads` finds, however it is written and however it arrives."""

import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.kube.access import AccessError
from pinfold.support.kube.list_reader import ListReader
from pinfold.support.kube.objects import decode_object
from pinfold.support.parsing.json_text import has_more_values

TEXTS = st.lists(st.sampled_from(['"', "\\", "[", "]", "{", "}", "é", ',{"metadata":', "metadata"]), max_size=3).map(
    "".join
)
VALUES = st.recursive(
    st.none() | st.integers() | TEXTS,
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3) | inner.map(lambda x: [[[[x]]]])
    ),
    max_leaves=8,
)
ITEMS = st.lists(
    VALUES | VALUES.map(lambda each: {"metadata": [0, {"metadata": each}]}) | st.just({"metadata": 1}), max_size=5
)


def read_list(data, most=1 << 30):
    stream = io.BytesIO(data)
    reader = ListReader(lambda size: stream.read(min(size, most)), "PodList", "url")
    return list(reader.items(lambda text: decode_object(text, "url"))), reader.envelope


@given(
    ITEMS,
    st.sampled_from([{"separators": (",", ":")}, {"sort_keys": True}, {"indent": 1}]),
    st.sampled_from([1, 7, 9999]),
)
def test_items_and_envelope_match_the_whole_document(items, style, most):
    whole = {"kind": "PodList", "items": items, "metadata": {"continue": "]"}}
    assert read_list(json.dumps(whole, ensure_ascii=False, **style).encode(), most) == (items, whole | {"items": []})


def test_every_truncation_is_an_error():
    data = b'{"kind":"PodList","items":[{"metadata":"a"},{"metadata":[1]}],"metadata":{}}'
    for end in range(len(data)):
        with pytest.raises(AccessError):
            read_list(data[:end])


@pytest.mark.parametrize(
    "data", [b"{}", b"[]", b'{"kind":"PodList"}{}', b'{"kind":"PodList",}', b'{"kind":"PodList","items":[{]]}']
)
def test_other_text_is_not_mistaken_for_a_list(data):
    with pytest.raises(AccessError, match="url: not"):
        read_list(data)


@pytest.mark.parametrize("most", [10, 9999])
def test_oversized_object_is_rejected(monkeypatch, most):
    monkeypatch.setattr("pinfold.support.kube.list_reader.MAX_OBJECT_BYTES", 100)
    with pytest.raises(AccessError, match="an object exceeds 100 bytes"):
        read_list(json.dumps({"kind": "PodList", "items": [{"a": "x" * 100}]}).encode(), most)


def test_marks_in_strings_do_not_count_as_values():
    data = json.dumps({"a": ',[{"' * 50, "b": [1, 2]}).encode()
    assert (has_more_values(data, 4), has_more_values(data, 5)) == (True, False)
