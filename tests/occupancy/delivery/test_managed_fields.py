import json

from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.kube.objects import without_managed_fields

TEXTS = st.lists(st.sampled_from(['"', "\\", "[", "]", "\n", "f:a", '"managedFields":[', "}"]), max_size=5).map("".join)
FIELDS = st.recursive(st.just({}), lambda inner: st.dictionaries(TEXTS, inner, max_size=3), max_leaves=6)


@given(TEXTS, FIELDS, st.sampled_from([(",", ":"), (", ", ": ")]))
def test_only_the_managed_fields_are_removed(text, fields, separators):
    def pod(managed):
        return {"metadata": {"annotations": {"a": text}, "managedFields": managed}, "spec": {"args": [text]}}

    data = json.dumps([pod([{"manager": text, "fieldsV1": fields}])] * 2, separators=separators).encode()
    assert json.loads(without_managed_fields(data)) == [pod([])] * 2


def test_managed_fields_with_nested_arrays_are_left_unchanged():
    data = b'{"managedFields":[{"a":[1]}],"b":[2]}'
    assert without_managed_fields(data) == data
