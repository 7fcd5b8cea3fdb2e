"""Tests of reading machines from archives, in every supported format and with malicious content."""

import bz2
import gzip
import io
import lzma
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

import pinfold.topology.sysfs.capture
from pinfold.topology.sysfs.capture import ArchiveError, open_sysroot
from pinfold.topology.sysfs.reader import read_topology
from tests.topology.sysfs.sysfs_machines import tree_files
from tests.topology.sysfs.sysfs_tree import regular, write_tree

ONLINE = "sys/devices/system/cpu/online"


def build_tar(files: dict[str, str], *extra: tarfile.TarInfo, prefix: str = "") -> bytes:
    """Return an uncompressed tar with these files and the `extra` empty members."""
    target = io.BytesIO()
    with tarfile.open(fileobj=target, mode="w") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(prefix + name)
            member.size = len(text)
            tar.addfile(member, io.BytesIO(text.encode("ascii")))
        for member in extra:
            tar.addfile(member)
    return target.getvalue()


def link(name: str, target: str, kind: bytes = tarfile.SYMTYPE) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name)
    member.type = kind
    member.linkname = target
    return member


def archive(tmp_path: Path, content: bytes) -> Path:
    path = tmp_path / "machine.tar"
    path.write_bytes(content)
    return path


@pytest.mark.long
@pytest.mark.parametrize("compress", [bytes, gzip.compress, bz2.compress, lzma.compress])
@pytest.mark.parametrize("prefix", ["", "./", "machine/"])
def test_unpacked_archive_has_same_topology_as_source_directory(
    tmp_path: Path, compress: Callable[[bytes], bytes], prefix: str
) -> None:
    tree = write_tree(tmp_path / "tree", regular(packages=2, hugepages={2048: (1, 1)}))
    path = archive(tmp_path, compress(build_tar(tree_files(tree), prefix=prefix)))
    with open_sysroot(path) as root:
        assert read_topology(root) == read_topology(tree)
    assert not root.exists()


def test_directory_is_read_without_being_copied(tmp_path: Path) -> None:
    with open_sysroot(tmp_path) as root:
        assert root == tmp_path
    assert tmp_path.exists()


def test_archived_symlinks_are_extracted_as_empty_files(tmp_path: Path) -> None:
    members = (
        link("sys/devices/system/node/node0/cpu0", "../../../../../../../etc/passwd"),
        link("sys/devices/system/cpu/leak", "/etc/passwd"),
        link("sys/devices/system/cpu/null", "", tarfile.CHRTYPE),
    )
    with open_sysroot(archive(tmp_path, build_tar({ONLINE: "0\n", "etc/shadow": "x", "../x": "y"}, *members))) as root:
        assert {path for path in root.rglob("*") if path.is_symlink()} == set()
        assert (root / "sys/devices/system/node/node0/cpu0").read_bytes() == b""
        assert (root / "sys/devices/system/cpu/null").read_bytes() == b""
        assert not (root / "etc").exists()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["machine.tar"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        pytest.param(b"", "cannot be unpacked: empty file", id="empty"),
        pytest.param(b"no archive at all", "cannot be unpacked", id="text"),
        pytest.param(gzip.compress(build_tar({ONLINE: "0\n" * 9000}))[:60], "cannot be unpacked", id="truncated gzip"),
        pytest.param(lzma.compress(build_tar({ONLINE: "0\n" * 9000}))[:-40], "cannot be unpacked", id="truncated xz"),
        pytest.param(build_tar({"sys/kernel/mm/hugepages/../../x": "0\n"}), "points outside the archive", id="dots"),
        pytest.param(build_tar({f"a/{ONLINE}": "0\n", f"b/{ONLINE}": "0\n"}), "several machines", id="two machines"),
        pytest.param(build_tar({ONLINE: "0" * (1 << 21)}), "too many for a sysfs file", id="huge member"),
        pytest.param(
            build_tar({}, link("sys/devices/system/cpu/x", ONLINE, tarfile.LNKTYPE)), "is a hard link", id="hard link"
        ),
    ],
)
def test_invalid_archive_error_includes_file_name(tmp_path: Path, content: bytes, message: str) -> None:
    path = archive(tmp_path, content)
    with pytest.raises(ArchiveError, match=message) as caught, open_sysroot(path):
        pass
    assert str(path) in str(caught.value)
    assert caught.value.exit_status == 2


def test_oversized_archive_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinfold.topology.sysfs.capture, "MAX_UNPACKED_BYTES", 1 << 20)
    path = archive(tmp_path, gzip.compress(build_tar({"elsewhere": "0" * (2 << 20)})))
    with pytest.raises(ArchiveError, match="unpacks to more than 1048576 bytes"), open_sysroot(path):
        pass


def test_archive_with_too_many_members_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinfold.topology.sysfs.capture, "MAX_MEMBERS", 3)
    path = archive(tmp_path, build_tar({f"x{n}": "" for n in range(5)}))
    with pytest.raises(ArchiveError, match="more than 3 members"), open_sysroot(path):
        pass
