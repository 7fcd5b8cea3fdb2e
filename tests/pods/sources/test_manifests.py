"""The manifest directory: when edits take effect, which files are reported and skipped, and when pods are kept."""

import os
from pathlib import Path

import pytest

from pinfold.pods.sources import manifests as manifest_directory
from pinfold.pods.sources.manifests import ManifestDirectory, ManifestListing
from tests.harness.agents import pod_text


def pod_names(listing: ManifestListing) -> list[str]:
    return [each.pod.name for each in listing.pods]


@pytest.fixture
def source(tmp_path: Path) -> ManifestDirectory:
    (tmp_path / "a.yaml").write_text(pod_text("a", "2"))
    return ManifestDirectory(tmp_path)


@pytest.mark.parametrize(
    "short",
    [
        pytest.param(pod_text("b"), id="another pod, the first is still to come"),
        pytest.param(pod_text("a", "2", label="x"), id="another pod of the same name"),
    ],
)
def test_pod_removal_from_manifest_is_confirmed_by_second_read(source: ManifestDirectory, short: str) -> None:
    before = source.list_pods().pods
    path = source.path / "a.yaml"
    path.write_text(short)
    assert before[0] in source.list_pods().pods
    path.write_text(pod_text("a", "2") + "\n")
    assert before[0] in source.list_pods().pods
    assert source.list_pods().pods == before
    path.write_text(short)
    assert before[0] in source.list_pods().pods
    assert before[0] not in source.list_pods().pods
    assert source.list_pods().problems == ()


def test_new_pods_in_edited_file_appear_immediately(source: ManifestDirectory) -> None:
    source.list_pods()
    (source.path / "a.yaml").write_text(pod_text("b"))
    assert pod_names(source.list_pods()) == ["b", "a"]
    assert pod_names(source.list_pods()) == ["b"]


def test_resize_applies_immediately(source: ManifestDirectory) -> None:
    source.list_pods()
    (source.path / "a.yaml").write_text(pod_text("a", "3"))
    (pod,) = source.list_pods().pods
    assert str(pod.pod.containers[0].resources.limits["cpu"]) == "3"


def test_removed_file_terminates_its_pods_immediately(source: ManifestDirectory) -> None:
    source.list_pods()
    (source.path / "a.yaml").unlink()
    assert source.list_pods() == ManifestListing()


def test_invalid_edit_keeps_previous_pods(source: ManifestDirectory) -> None:
    source.list_pods()
    (source.path / "a.yaml").write_text("kind: Pod\nmetadata: {name: a")
    for _ in range(3):
        listing = source.list_pods()
        assert pod_names(listing) == ["a"]
        assert "a.yaml:" in listing.problems[0]


@pytest.mark.parametrize("text", ["", "# a.yaml\n", "kind: List\napiVersion: v1\nitems: []\n"])
def test_file_without_pods_is_reported_and_removes_no_pod(source: ManifestDirectory, text: str) -> None:
    source.list_pods()
    (source.path / "a.yaml").write_text(text)
    for _ in range(3):
        assert pod_names(source.list_pods()) == ["a"]
    assert "a.yaml: contains no pod (remove the file" in source.list_pods().problems[0]
    (source.path / "a.yaml").unlink()
    assert pod_names(source.list_pods()) == []


def test_non_regular_file_is_reported_and_never_opened(source: ManifestDirectory) -> None:
    os.mkfifo(source.path / "fifo.yaml")
    (source.path / "directory.yaml").mkdir()
    (source.path / "device.yaml").symlink_to("/dev/zero")
    (source.path / "loop.yaml").symlink_to("loop.yaml")
    (source.path / "dangling.yaml").symlink_to("nowhere")
    listing = source.list_pods()
    assert pod_names(listing) == ["a"]
    assert len(listing.problems) == 5
    assert all(any(name in text for text in listing.problems) for name in ("fifo", "directory", "device", "loop"))
    assert source.list_pods() == listing


def test_non_utf8_file_name_is_escaped_in_message(source: ManifestDirectory) -> None:
    (source.path / os.fsdecode(b"\xff.yaml")).write_bytes(b"broken: [")
    (problem,) = source.list_pods().problems
    assert "\\xff.yaml" in problem.encode().decode()


def test_exceeding_file_limit_is_reported_and_removes_no_pod(
    source: ManifestDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest_directory, "MAX_FILES", 2)
    (source.path / "b.yaml").write_text(pod_text("b"))
    assert pod_names(source.list_pods()) == ["a", "b"]
    (source.path / "0.yaml").write_text(pod_text("zero"))
    listing = source.list_pods()
    assert pod_names(listing) == ["a", "b"]
    assert "more than 2 files; 1 ignored" in listing.problems[0]
    (source.path / "a.yaml").unlink()
    assert (pod_names(source.list_pods()), source.list_pods().problems) == (["zero", "b"], ())


def test_duplicate_pod_name_in_two_files_is_reported(source: ManifestDirectory) -> None:
    (source.path / "b.yaml").write_text(pod_text("a"))
    (problem,) = source.list_pods().problems
    assert "b.yaml:" in problem
    assert "pod default/a is also defined in a.yaml" in problem


def test_pods_are_kept_when_manifest_directory_is_unreadable(source: ManifestDirectory, tmp_path: Path) -> None:
    source.list_pods()
    moved = tmp_path.rename(tmp_path.with_name("moved"))
    tmp_path.write_text("a file in its place")
    listing = source.list_pods()
    assert (pod_names(listing), listing.readable) == (["a"], False)
    assert "Not a directory" in listing.problems[0]
    tmp_path.unlink()
    listing = source.list_pods()
    assert not listing.readable
    assert "No such file or directory (create it, or change sources.manifests.path)" in listing.problems[0]
    moved.rename(tmp_path)
    assert (pod_names(source.list_pods()), source.list_pods().problems, source.list_pods().readable) == (
        ["a"],
        (),
        True,
    )


def test_ignored_files_that_contain_pods_are_reported(source: ManifestDirectory) -> None:
    for name in (
        "UPPER.YAML",
        "without-ending",
        "notes.yaml.txt",
        "a.yaml~",
        "a.yaml.bak",
        ".hidden",
        "sub/below.yaml",
    ):
        (source.path / name).parent.mkdir(exist_ok=True)
        (source.path / name).write_text(pod_text(f"p{len(name)}", "1"))
    (source.path / "README").write_text("pods of this node")
    listing = source.list_pods()
    assert pod_names(listing) == ["p10", "a"]
    assert listing.problems == ()
    assert [note.partition(": ")[0].rpartition("/")[2] for note in listing.notes] == [
        "notes.yaml.txt",
        "sub",
        "without-ending",
    ]
    assert source.list_pods() is listing
