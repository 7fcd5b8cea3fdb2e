"""Unit tests of the offline bundle builder. tests/systemd/test_install_from_clone.py builds and installs a complete bundle."""

import os
import tarfile
from pathlib import Path

import pytest

from release.building import BuildError
from release.bundle import make, pack
from release.tree import download, requirements


def tree(root: Path, mode: int, when: int) -> Path:
    (root / "bin").mkdir(parents=True)
    for name in ("install.sh", "bin/python3", "BUNDLE.txt"):
        (root / name).write_text(name)
        (root / name).chmod(mode)
        os.utime(root / name, (when, when))
    return root


def test_archive_is_reproducible(tmp_path: Path) -> None:
    archives = [tmp_path / "one.tar.gz", tmp_path / "two.tar.gz"]
    pack(tree(tmp_path / "here" / "pinfold", 0o600, 1_000_000_000), archives[0])
    pack(tree(tmp_path / "there" / "pinfold", 0o666, 1_700_000_000), archives[1])
    assert archives[0].read_bytes() == archives[1].read_bytes()


def test_archive_has_normalized_file_modes_and_owners(tmp_path: Path) -> None:
    pack(tree(tmp_path / "pinfold", 0o600, 0), tmp_path / "archive.tar.gz")
    with tarfile.open(tmp_path / "archive.tar.gz") as archive:
        members = archive.getmembers()
    assert {each.name for each in members if each.isfile() and each.mode & 0o111} == {
        "pinfold/install.sh",
        "pinfold/bin/python3",
    }
    assert {each.name for each in members} == {
        *("pinfold", "pinfold/install.sh", "pinfold/bin", "pinfold/bin/python3", "pinfold/BUNDLE.txt"),
    }
    assert {(each.uid, each.gid) for each in members} == {(0, 0)}


@pytest.mark.long
def test_build_error_contains_the_command_output(tmp_path: Path) -> None:
    with pytest.raises(BuildError, match="no-such-wheel"):
        download(["./no-such-wheel.whl"], tmp_path, "3.15", "x86_64")


def test_bundle_includes_every_runtime_dependency() -> None:
    assert {"grpcio", "pydantic", "pyudev"} <= {name.split("==")[0] for name in requirements()}


@pytest.mark.parametrize(
    ("machine", "output", "message"),
    [
        ("arm64", "dist", "--machine arm64: use x86_64 or aarch64"),
        ("x86_64", "file/dist", "file is not a writable directory"),
    ],
)
def test_unusable_target_is_rejected_before_the_build(tmp_path: Path, machine: str, output: str, message: str) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(BuildError, match=message):
        make(tmp_path / output, machine)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
