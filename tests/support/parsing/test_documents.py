"""Tests for splitting and parsing YAML and JSON files, including invalid and malicious ones."""

import json
import subprocess
from contextlib import suppress

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from pinfold.support.parsing.documents import (
    MAX_BYTES,
    MAX_DEPTH,
    DocumentError,
    decode_text,
    read_document,
    read_json,
    read_yaml,
    read_yaml_objects,
    split_documents,
)
from tests.e2e import packages


def parse_error(text: str) -> DocumentError:
    with pytest.raises(DocumentError) as refused:
        read_yaml(text)
    return refused.value


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("", [], id="nothing"),
        pytest.param("# a comment\n\n---\n---\n...\n", [], id="no content"),
        pytest.param("a: 1\n", [(1, "a: 1\n")], id="one"),
        pytest.param("---\na: 1\n---\nb: 2\n", [(1, "\na: 1\n"), (3, "\nb: 2\n")], id="two"),
        pytest.param("--- {a: 1}\n--- {b: 2}", [(1, " {a: 1}\n"), (2, " {b: 2}")], id="beside the marker"),
        pytest.param("%YAML 1.1\n---\na: 1\n...\n# end\n", [(2, "\na: 1\n")], id="directives and end markers"),
        pytest.param(
            "a: |\n  ---\n----\n", [(1, "a: |\n  ---\n----\n")], id="only whole markers at the start of a line"
        ),
        pytest.param("a: 1\r\n---\r\nb: 2\r\n", [(1, "a: 1\r\n"), (2, "\r\nb: 2\r\n")], id="CRLF line endings"),
    ],
)
def test_splits_file_into_non_empty_documents(text: str, expected: list[tuple[int, str]]) -> None:
    assert list(split_documents(text)) == expected


def test_rejects_oversized_and_non_text_files() -> None:
    assert decode_text("\ufeffa: é".encode()) == "a: é"
    with pytest.raises(DocumentError, match="not UTF-8") as refused:
        decode_text(b"a: 1\nb: \xff")
    assert refused.value.line == 2
    with pytest.raises(DocumentError, match="is larger than"):
        decode_text(b"#" * (MAX_BYTES + 1))


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1", 1),
        ("-1", -1),
        ("+1", 1),
        ("010", 8),
        ("0o10", 8),
        ("0x1F", 31),
        ("-0b11", -3),
        ("1_000", 1000),
        ("08", 8.0),
        ("0.5", 0.5),
        (".5", 0.5),
        ("1e3", 1000.0),
        ("1e999", "1e999"),
        ("9" * 70, "9" * 70),
        (".inf", ".inf"),
        (".nan", ".nan"),
        ("500m", "500m"),
        ("1:30", "1:30"),
        ("2024-01-01", "2024-01-01"),
        ("yes", True),
        ("Off", False),
        ("n", False),
        ("true", True),
        ("nO", "nO"),
        ("~", None),
        ("", None),
        ("null", None),
        ("'1'", "1"),
        ('"yes"', "yes"),
        ("!!str 1", "1"),
        ("! 1", "1"),
        ("!!int 1", 1),
        ("<<", "<<"),
    ],
)
def test_yaml_scalar_types_match_kubernetes(text: str, value: object) -> None:
    found = read_yaml(f"a: {text}").value
    assert found == {"a": value}
    assert isinstance(found, dict)
    assert type(found["a"]) is type(value)


def test_yaml_keys_are_always_parsed_as_strings() -> None:
    assert read_yaml("{1: a, yes: b, on: c, '': d}").value == {"1": "a", "yes": "b", "on": "c", "": "d"}


ANCHORS = "a: &a {cpu: 2, memory: 1}\nb: &b {cpu: 9, disk: 3}\nc: &c {cpu: 6, <<: *b}\n"
MERGES = {
    "{cpu: 4, <<: *a}": {"cpu": 2, "memory": 1},
    "{<<: *a, cpu: 4}": {"cpu": 4, "memory": 1},
    "{<<: [*a, *b]}": {"cpu": 2, "memory": 1, "disk": 3},
    "{<<: [*b, *a]}": {"cpu": 9, "memory": 1, "disk": 3},
    "{cpu: 4, <<: [*a, *b], disk: 7}": {"cpu": 2, "memory": 1, "disk": 7},
    "{<<: *a, <<: *b}": {"cpu": 9, "memory": 1, "disk": 3},
    "{<<: *a, cpu: 4, <<: *b}": {"cpu": 9, "memory": 1, "disk": 3},
    "{<<: [*c, *a]}": {"cpu": 9, "memory": 1, "disk": 3},
    "{<<: {cpu: 5, <<: *a}, memory: 8}": {"cpu": 2, "memory": 8},
    "{cpu: 4, !!merge <<: *a}": {"cpu": 2, "memory": 1},
    "{cpu: 4, '<<': *a}": {"cpu": 4, "<<": {"cpu": 2, "memory": 1}},
    "{cpu: 4, <<: []}": {"cpu": 4},
}


@pytest.mark.parametrize("text", MERGES)
def test_merge_key_replaces_the_keys_before_it(text: str) -> None:
    assert read_yaml(f"{ANCHORS}merged: {text}").value["merged"] == MERGES[text]


@pytest.mark.real
def test_kubectl_reads_merge_keys_in_the_same_way() -> None:
    items = "".join(f"- {text}\n" for text in MERGES)
    manifest = f"apiVersion: example.com/v1\nkind: Merges\n{ANCHORS}merged:\n{items}"
    command = [packages.kubernetes() / "kubectl", "patch", "--local", "--type=merge", "-p{}", "-f-", "-ojson"]
    printed = subprocess.check_output([*command, "--kubeconfig=/dev/null"], input=manifest, text=True)
    assert json.loads(printed) == read_yaml(manifest).value


def test_key_that_a_merge_replaces_has_the_line_of_the_merge() -> None:
    assert read_yaml(f"{ANCHORS}merged:\n  cpu: 4\n  <<: *a\n").lines.find("merged.cpu") == 6


def _alias_bomb(levels: int) -> str:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{level}: &a{level} [{', '.join([f'*a{level - 1}'] * 9)}]" for level in range(1, levels)]
    return "\n".join(lines)


def _yaml_nested_through_aliases() -> str:
    nested = "[" * 40 + "x" + "]" * 40
    return f"a: &a {nested}\nb: &b {nested.replace('x', '*a')}"


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        pytest.param("a: 1\nb: 2\na: 3", 3, "duplicate key 'a'", id="a key twice"),
        pytest.param("a: {b: 1, <<: {b: 2}, b: 3}", 1, "duplicate key", id="a key twice around a merge"),
        pytest.param("a: {<<: {b: 1}, b: 2, b: 3}", 1, "duplicate key", id="a key twice after a merge"),
        pytest.param("a: {<<: 1}", 1, "can merge only mappings", id="merge of a non-mapping"),
        pytest.param("a: {<<: [1]}", 1, "can merge only mappings", id="merge of a list of non-mappings"),
        pytest.param("a: 1\n? [b]\n: 2", 2, "a key must be a string", id="a list as key"),
        pytest.param("a: !!python/object/apply:os.system [x]", 1, "the tag", id="an object's tag"),
        pytest.param("a: !!binary aGk=", 1, "the tag", id="unnecessary tag"),
        pytest.param("a: !x {}", 1, "the tag '!x' is not allowed", id="an own tag"),
        pytest.param("a: *b", 1, "alias *b", id="undefined alias"),
        pytest.param("a: &a [*a]", 1, "alias *a", id="recursive alias"),
        pytest.param(_alias_bomb(12), 4, "aliases expand the document", id="a billion laughs"),
        pytest.param(f"{_alias_bomb(12)}\n# {'x' * 99_999}", 6, "more than 100000 values", id="the same, padded"),
        pytest.param("a: &a b\n*a : c", 2, "a key must be a string", id="an alias as key"),
        pytest.param(_yaml_nested_through_aliases(), 2, "nested more than", id="aliases that nest"),
        pytest.param("[" * (MAX_DEPTH + 1) + "]" * (MAX_DEPTH + 1), 1, "nested more than", id="deep lists"),
        pytest.param("[" * 100_000, 1, "", id="very deep lists"),
        pytest.param("a: b\n c: d", 2, "invalid YAML: mapping values are not allowed", id="no YAML"),
        pytest.param("a: [1", 1, "invalid YAML", id="an open list"),
        pytest.param("a: \x01", 1, "invalid YAML", id="a control character"),
    ],
)
def test_invalid_yaml_error_has_line_number(text: str, line: int, why: str) -> None:
    error = parse_error(text)
    assert (error.line, why in str(error)) == (line, True)
    assert len(str(error)) < 300


@pytest.mark.parametrize(
    ("text", "line", "why"),
    [
        pytest.param('{"a": 1,\n"b" 2}', 2, "invalid JSON", id="no JSON"),
        pytest.param('{"a": 1, "a": 2}', 1, "duplicate key 'a'", id="a key twice"),
        pytest.param('{"a":' * 100 + "1" + "}" * 100, 1, "nested more than", id="deep"),
        pytest.param("[" * 100_000, 1, "nested more than", id="very deep"),
        pytest.param("[" + "1," * 100_000 + "1]", 1, "more than", id="wide"),
    ],
)
def test_invalid_json_error_has_line_number(text: str, line: int, why: str) -> None:
    with pytest.raises(DocumentError, match=why) as refused:
        read_json(text)
    assert refused.value.line == line


def test_out_of_range_json_numbers_are_parsed_as_strings() -> None:
    text = f'{{"a": [1, -2.5, 1e999, {"9" * 5000}, NaN, -Infinity], "b": "\\ud83d\\ude00"}}'
    assert read_json(text).value == {"a": [1, -2.5, "1e999", "9" * 5000, "NaN", "-Infinity"], "b": "😀"}


@pytest.mark.parametrize(
    ("path", "line"),
    [
        ("kind", 10),
        ("spec.containers[0].name", 13),
        ("spec.containers[0].resources.limits[memory]", 16),
        ("spec.containers[1].name", 17),
        ("spec.containers[1].resources.limits", 17),
        ("metadata.name", 10),
    ],
)
def test_line_lookup_falls_back_to_nearest_parent_field(path: str, line: int) -> None:
    text = """kind: Pod
spec:
  containers:
  - name: app
    resources:
      limits:
        memory: 1Gi
  - name: b
"""
    assert read_yaml(text, first_line=10).lines.find(path) == line


_scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**63)
    | st.text(alphabet=st.characters(categories=["L", "N", "P", "Z"]))
)
_values = st.recursive(
    st.dictionaries(st.text(alphabet="abc<~1 ", max_size=4), _scalars, max_size=4),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(alphabet="abc-", max_size=4), inner, max_size=3)
    ),
    max_leaves=8,
)


@given(_values)
def test_dumped_values_round_trip(value: object) -> None:
    assert read_json(json.dumps(value)).value == value
    # PyYAML does not quote a bare y or n, which go-yaml and pinfold parse as booleans; style '"' quotes every string.
    assert read_yaml(yaml.safe_dump(value, default_style='"', allow_unicode=True)).value == value


@given(st.text(max_size=200))
def test_parsing_arbitrary_text_raises_only_document_error(text: str) -> None:
    for first, part in split_documents(text):
        with suppress(DocumentError):
            assert read_yaml(part, first).lines.line >= first


SAVED = "# café\nkind: Pod\nspec: {cpu: 2}\n"
MEANT = {"kind": "Pod", "spec": {"cpu": 2}}


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(SAVED.encode(), id="plain UTF-8"),
        pytest.param(SAVED.encode("utf-8-sig"), id="UTF-8 with BOM"),
        pytest.param(SAVED.encode("utf-16"), id="Windows PowerShell"),
        pytest.param(SAVED.encode("utf-16-le"), id="UTF-16 without BOM"),
        pytest.param(SAVED.encode("utf-16-be"), id="byte-swapped UTF-16 without BOM"),
        pytest.param(SAVED.encode("utf-32"), id="UTF-32"),
        pytest.param(SAVED.replace("\n", "\r\n").encode(), id="CRLF line endings"),
        pytest.param(SAVED.replace("\n", "\r").encode(), id="CR line endings"),
        pytest.param(SAVED.rstrip().encode(), id="no final newline"),
        pytest.param(f"---\n{SAVED}...\n".encode(), id="with markers"),
        pytest.param(b'{\n\t"kind": "Pod",\n\t"spec": {\t"cpu": 2}\n}', id="JSON with tabs"),
        pytest.param(b'{"kind": "\\u0050od", "spec": {"cpu": 2}}', id="JSON with escapes"),
    ],
)
def test_encoding_and_line_endings_do_not_change_the_value(data: bytes) -> None:
    assert read_document(data).value == MEANT


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("mark", ["", "\ufeff"], ids=["without BOM", "with BOM"])
@pytest.mark.parametrize("text", ["", "\n", "{}", "a:1", "#語\n", SAVED])
def test_text_of_any_length_is_decoded_from_every_unicode_encoding(text: str, mark: str, encoding: str) -> None:
    assert decode_text((mark + text).encode(encoding)) == text


@pytest.mark.parametrize(
    ("data", "line", "why"),
    [
        pytest.param(
            SAVED.encode("cp1252"),
            1,
            "not UTF-8 text: invalid continuation byte; save the whole file as UTF-8",
            id="code page",
        ),
        pytest.param("a: é".encode()[:-1], 1, "not UTF-8 text: unexpected end of data", id="half a character"),
        pytest.param(b"a: {b: 1,", 1, "the file may be truncated", id="half a file"),
        pytest.param(b"a: 1\n\0\0\0\0\0\0", 2, "NUL characters", id="NUL bytes after a crash"),
        pytest.param(bytes(7), 1, "NUL characters", id="only NUL bytes"),
        pytest.param(bytes(8) + b"a: 1\n", 1, "NUL characters", id="NUL bytes before the text"),
        pytest.param("a:\n  b: “c: d”\n".encode(), 2, "a curly quote in line 2", id="a word processor"),
        pytest.param("a:\n\u00a0 b: 1\n c: 2".encode(), 2, "invisible character U+00A0", id="a chat program"),
        pytest.param(b"a:\n\tb: 1\n", 2, "a tab; indent with spaces", id="a tab"),
        pytest.param(b"```yaml\na: 1\n```\n", 1, "three backquotes", id="a code fence"),
        pytest.param(b"a: 1\n---\nb: 2\n", 2, "unexpected second document", id="two documents"),
        pytest.param(b"a: 1\nb: 2\na: 3\n", 3, "duplicate key 'a', first defined in line 1", id="a key twice"),
        pytest.param(b"#" * 2000, 1, "is larger than 1000 bytes", id="too large"),
    ],
)
def test_parse_error_states_likely_cause(data: bytes, line: int, why: str) -> None:
    with pytest.raises(DocumentError) as refused:
        read_document(data, 1000)
    assert why in refused.value.why
    assert refused.value.line == line


def test_go_compatible_parsing_uses_last_value_of_duplicate_key() -> None:
    assert read_document(b"a: 1\na: 2\n---\nb: 3\n", as_go=True).value == {"a": 2}


def test_list_items_are_yielded_before_the_enclosing_list() -> None:
    text = "apiVersion: v1\nitems:\n- {kind: A, items: [{kind: B}]}\n- {name: c}\n- &d {kind: D}\n- *d\nkind: List\n"
    found = list(read_yaml_objects(text))
    assert found[:3] == [{"kind": "A", "items": [{"kind": "B"}]}, {"kind": "D"}, {"kind": "D"}]
    assert found[3:] == [{"apiVersion": "v1", "items": [{"name": "c"}], "kind": "List"}]


def test_document_size_limit_applies_to_each_list_item_separately() -> None:
    """The limit must apply per item, because kubectl exports a whole cluster as one List."""
    text = "items:\n" + "- {kind: A, b: [1, 2, 3]}\n" * 50
    assert len(list(read_yaml_objects(text, max_values=10))) == 51
    with pytest.raises(DocumentError, match="more than 10 values"):
        list(read_yaml_objects("items:\n- {kind: A, b: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]}\n", max_values=10))


def test_list_of_pods_may_repeat_one_pod_through_merge_keys() -> None:
    pod = {"kind": "Pod", "spec": {"containers": [{"name": f"c{n}", "image": "registry/shop:1"} for n in range(20)]}}
    text = f"items:\n- &pod {json.dumps(pod)}\n" + "- {<<: *pod, metadata: {name: a}}\n" * 2000
    assert list(read_yaml_objects(text))[1:-1] == [pod | {"metadata": {"name": "a"}}] * 2000


def test_reports_unrendered_template() -> None:
    with pytest.raises(DocumentError, match="render the template first") as caught:
        read_yaml("metadata:\n  name: {{ .Values.name }}\n")
    assert caught.value.line == 2


KUBECTL_LIST = """apiVersion: v1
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
    [pod, rest] = read_yaml_objects(KUBECTL_LIST)
    assert pod == {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"annotations": {"note": '{"a": "b"}\n'}, "name": "a"},
        "spec": {"containers": [{"args": ["--port=80", "8080"], "name": "main", "resources": {}}]},
    }
    assert rest == {"apiVersion": "v1", "items": [], "kind": "List", "metadata": {"resourceVersion": ""}}


def test_error_in_an_item_has_its_line_number() -> None:
    with pytest.raises(DocumentError) as caught:
        list(read_yaml_objects(KUBECTL_LIST.replace("    name: a\n", "    name: a\n    name: b\n"), 10))
    assert caught.value.line == 19


def test_error_after_the_items_has_its_line_number() -> None:
    text = KUBECTL_LIST + "kind: List\n"
    with pytest.raises(DocumentError) as caught:
        list(read_yaml_objects(text))
    assert caught.value.line == text.count("\n")


def test_items_in_flow_style_are_not_read_twice() -> None:
    text = 'apiVersion: v1\nitems:\n- {"kind": "Pod"}\nkind: List\n'
    assert list(read_yaml_objects(text)) == [{"kind": "Pod"}, {"apiVersion": "v1", "items": [], "kind": "List"}]


def test_limit_applies_to_each_item_of_a_list_whose_items_have_no_kind() -> None:
    text = "apiVersion: v1\nitems:\n" + "- metadata: {name: a}\n" * 50 + "kind: PodList\n"
    items = [{"metadata": {"name": "a"}}] * 50
    assert list(read_yaml_objects(text, max_values=10)) == [{"apiVersion": "v1", "items": items, "kind": "PodList"}]
