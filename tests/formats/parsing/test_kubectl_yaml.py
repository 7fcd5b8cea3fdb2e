"""Tests that the fast parser for kubectl's Lists agrees with the full YAML parser."""

from __future__ import annotations

from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from agent.formats.parsing.documents import DocumentError, read_yaml
from agent.formats.parsing.kubectl_yaml import is_kubectl_list, read_kubectl_list

scalars = st.one_of(
    st.sampled_from(
        ["", "yes", "010", "1e3", "a: b", "x #y", "- a", "-1", "{}", "'", '"q"', "a\nb\n", " a", "*", "2026-01-01"]
    ),
    st.text(max_size=8),
    st.integers(),
    st.booleans(),
    st.none(),
)
keys = st.one_of(st.sampled_from(["kind", "nvidia.com/gpu", "f:spec", "no", "<<"]), st.text(max_size=5))
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(keys, inner, max_size=3), max_leaves=12
)


def as_kubectl(items: list[Any]) -> str:
    written: str = yaml.dump(
        {"apiVersion": "v1", "items": items, "kind": "List"},
        Dumper=yaml.SafeDumper,
        default_flow_style=False,
        allow_unicode=True,
    )
    return written


@given(st.lists(st.dictionaries(keys, values, min_size=1, max_size=4), min_size=1, max_size=3))
def test_fast_parser_matches_full_yaml_parser(items: list[Any]) -> None:
    text = as_kubectl([{"kind": "Pod", **item} for item in items])
    whole: Any = _read(text)
    assert is_kubectl_list(text) or "\n..." in text or "\n---" in text or "\r" in text
    if whole is None:
        with pytest.raises(DocumentError):
            list(read_kubectl_list(text))
        return
    told: list[Any] = list(read_kubectl_list(text))
    assert sorted(map(repr, [*told[:-1], *told[-1]["items"]])) == sorted(map(repr, whole["items"]))


def _read(text: str) -> Any:
    try:
        return read_yaml(text).value
    except DocumentError:
        return None


POD = """apiVersion: v1
items:
- apiVersion: v1
  kind: Pod
  metadata:
    annotations:
      note: |
        {"a": "b"}
    name: a
  spec:
    containers:
    - args:
      - --port=80
      - "8080"
      name: main
      resources: {}
kind: List
metadata:
  resourceVersion: ""
"""


def test_parses_pod_as_written_by_kubectl() -> None:
    [pod, rest] = read_kubectl_list(POD)
    assert pod == {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"annotations": {"note": '{"a": "b"}\n'}, "name": "a"},
        "spec": {"containers": [{"args": ["--port=80", "8080"], "name": "main", "resources": {}}]},
    }
    assert rest == {"apiVersion": "v1", "items": [], "kind": "List", "metadata": {"resourceVersion": ""}}


def test_parse_error_includes_line_number() -> None:
    with pytest.raises(DocumentError) as caught:
        list(read_kubectl_list(POD.replace("    name: a\n", "    name: a\n    name: b\n"), 10))
    assert caught.value.line == 19


def test_line_number_of_an_error_after_the_items_is_that_of_the_full_parser() -> None:
    text = POD + "kind: List\n"
    with pytest.raises(DocumentError) as full:
        read_yaml(text)
    with pytest.raises(DocumentError) as fast:
        list(read_kubectl_list(text))
    assert fast.value.line == full.value.line == text.count("\n")


def test_items_in_flow_style_are_not_read_twice() -> None:
    text = 'apiVersion: v1\nitems:\n- {"kind": "Pod"}\nkind: List\n'
    assert list(read_kubectl_list(text)) == [{"kind": "Pod"}, {"apiVersion": "v1", "items": [], "kind": "List"}]
