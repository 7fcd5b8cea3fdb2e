"""Tests of object files that change while they are being read."""

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.accountant import object_files
from pinfold.parts.queues.accountant.object_files import LineIndex, ObjectFileError, ObjectFiles, read_objects

ONE, TWO = "kind: Queue\nmetadata: {name: one}\n", "kind: Queue\nmetadata: {name: two}\n"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "queues.yaml"
    path.write_text(f"{ONE}---\n{TWO}")
    return path


@pytest.fixture
def files(path: Path) -> ObjectFiles:
    """Return object files that have been read once."""
    files = ObjectFiles([path])
    assert files.has_changed()
    assert len(files.read()) == 2
    assert not files.has_changed()
    return files


def test_file_written_in_place_is_read_once_it_stops_changing(path: Path, files: ObjectFiles) -> None:
    path.write_text(ONE)  # the first half of the new content
    assert not files.has_changed()
    path.write_text(f"{ONE}---\n{TWO}---\n{ONE}")
    assert not files.has_changed()
    assert files.has_changed()
    assert len(files.read()) == 3
    assert not files.has_changed()


def test_file_renamed_into_place_is_read_immediately(path: Path, files: ObjectFiles) -> None:
    new = path.with_name("new")
    new.write_text(ONE)
    new.rename(path)
    assert files.has_changed()


def test_file_that_becomes_blank_is_rejected(path: Path, files: ObjectFiles) -> None:
    """A file is empty just after `> file` opens it, or on a full disk. Accepting that would release every node."""
    for empty in ("", "---\n", "# nothing\n"):
        path.write_text(empty)
        with pytest.raises(ObjectFileError, match=r"queues.yaml: is empty, but previously contained objects"):
            files.read()
        assert not files.has_changed()
        assert files.has_changed()  # still not read
    # the hint and the docs recommend the second form
    for none in ("kind: List\nitems: []\n", '{"kind": "List", "items": []}'):
        path.write_text(none)
        assert files.read() == [{"kind": "List", "items": []}]


def test_initially_empty_file_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "later.yaml").write_text("# to be filled\n")
    assert ObjectFiles([tmp_path]).read() == []


def test_reload_waits_until_no_file_is_being_written(tmp_path: Path, path: Path) -> None:
    """All files are read together, because changes in the others may depend on the incomplete file."""
    other = tmp_path / "other.yaml"
    other.write_text("kind: A\n")
    files = ObjectFiles([tmp_path])
    files.read()
    path.write_text("kind: Half\n")
    renamed = tmp_path / "renamed.yaml"
    renamed.write_text("kind: B\n")
    renamed.rename(other)
    assert not files.has_changed()
    path.write_text("kind: Half\n---\nkind: Whole\n")
    assert not files.has_changed()
    assert files.has_changed()


def test_file_added_to_or_removed_from_directory_is_detected(tmp_path: Path, path: Path) -> None:
    files = ObjectFiles([tmp_path])
    assert len(files.read()) == 2
    (tmp_path / "more.yaml").write_text(ONE)
    assert not files.has_changed()
    assert files.has_changed()
    assert len(files.read()) == 3
    path.unlink()
    assert files.has_changed()
    assert len(files.read()) == 1


LIST = {
    "apiVersion": "v1",
    "items": [{"kind": "A", "n": [1]}, {"name": "b"}, {"kind": "C", "items": []}],
    "kind": "List",
}


@pytest.mark.parametrize("indent", [None, 4])
def test_json_list_items_are_streamed(indent: int | None) -> None:
    first, second, rest = read_objects(json.dumps(LIST, indent=indent), "dump")
    assert [first, second] == [{"kind": "A", "n": [1]}, {"kind": "C", "items": []}]
    assert rest == {**LIST, "items": [{"name": "b"}]}


@given(
    st.recursive(
        st.none() | st.integers() | st.text(),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
        max_leaves=20,
    )
)
def test_json_object_is_parsed_unchanged(value: object) -> None:
    for spaces in (None, 1):
        assert list(read_objects(json.dumps({"a": value}, indent=spaces), "any")) == [{"a": value}]


@pytest.mark.parametrize("cut", range(1, 60, 7))
def test_rejects_truncated_json_file(cut: int) -> None:
    with pytest.raises(ObjectFileError, match="dump"):
        list(read_objects(json.dumps(LIST)[:-cut], "dump"))


def test_rejects_directory_with_too_many_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_files, "MAX_FILES", 2)
    for name in "abc":
        (tmp_path / f"{name}.yaml").write_text(ONE)
    with pytest.raises(ObjectFileError, match="has 3 files; the limit is 2"):
        ObjectFiles([tmp_path]).read()


def test_line_index_locates_objects_and_keys_in_long_file() -> None:
    text = (
        "# blank\n" * 20_000
        + "kind: Node\nmetadata: {name: a}\n---\nkind: Queue\nmetadata:\n  name: 'a'\nspec:\n  qouta: 1\n"
    )
    places = LineIndex(text, {"a"})
    assert places.find_object_line("Node", "a") == 20_002
    assert places.find_object_line("Queue", "a") == 20_006
    assert places.find_object_line("Queue", "a", "qouta") == 20_008
    assert places.find_object_line("Queue", "a", "kind") == 20_004
    assert places.find_object_line("Queue", "b") is None
