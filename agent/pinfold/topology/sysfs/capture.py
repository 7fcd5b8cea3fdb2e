"""Captures a machine's topology files, and unpacks a captured archive into a temporary directory.

Only regular files and directories are created, so no link can escape that directory. Symbolic links become empty
files, because the topology reader needs only their names (`node0/cpu3`).
"""

import bz2
import gzip
import lzma
import os
import re
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, cast

from pinfold.errors import BadInputError
from pinfold.topology.sysfs.files import MAX_FILE_BYTES

SAMPLE_MACHINE = Path(__file__).with_name("sample_machine")  # 32 CPUs in two NUMA nodes

# The largest real tree seen (144 CPUs, all files kept) has 24,000 members in 30 MB of tar.
MAX_MEMBERS = 200_000
MAX_UNPACKED_BYTES = 512 << 20

# The files that the topology reader uses, under at most one top-level directory. All other members are skipped.
WANTED = re.compile(
    r"(?P<top>(?:\./)?(?:[^/]+/)?)"
    r"(?P<name>sys/devices/system/(?:cpu|node)/[^/]+"
    r"|sys/devices/system/cpu/cpu\d+/(?:online|cpu_capacity|topology(?:/[^/]+)?)"
    r"|sys/devices/system/cpu/cpu\d+/cpufreq/(?:(?:cpuinfo|amd_pstate)_max_freq|scaling_driver|boost)"
    r"|sys/devices/system/cpu/cpu\d+/cache/index\d+/(?:level|type|size|id|shared_cpu_\w+)"
    r"|sys/devices/system/node/node\d+/(?:cpu\w+|meminfo|distance|hugepages/.+|access\d+/initiators/.+)"
    r"|sys/devices/cpu_[^/]+/cpus"
    r"|sys/(?:class/net|class/block|bus/pci/devices)/[^/]+/(?:numa_node|class)"
    r"|sys/kernel/mm/hugepages/.+"
    r"|proc/meminfo)"
)


class ArchiveError(BadInputError):
    """The --sysroot file is not a valid archive of a machine's topology files."""

    hint = "specify a directory, or a .tar, .tar.gz, .tar.bz2 or .tar.xz archive that contains sys/ and proc/"


class _SizeLimitedStream:
    """A stream that fails after MAX_UNPACKED_BYTES, as a guard against decompression bombs."""

    def __init__(self, stream: IO[bytes], path: Path) -> None:
        self._stream = stream
        self._path = path
        self._left = MAX_UNPACKED_BYTES

    def read(self, size: int) -> bytes:
        data = self._stream.read(min(size, self._left + 1))
        self._left -= len(data)
        if self._left < 0:
            raise ArchiveError(f"{self._path}: unpacks to more than {MAX_UNPACKED_BYTES} bytes")
        return data


@contextmanager
def open_sysroot(path: Path) -> Iterator[Path]:
    """Yield a machine's root directory: `path` itself, or a temporary directory into which the archive is unpacked.

    Raises ArchiveError if the archive is corrupt, is too large, or contains several machines.
    """
    if path.is_dir():
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="pinfold-sysroot-") as directory:
        try:
            _unpack_archive(path, Path(directory))
        except (tarfile.TarError, lzma.LZMAError, zlib.error, EOFError, OSError) as error:
            raise ArchiveError(f"{path}: cannot be unpacked: {error}") from error
        yield Path(directory)


def _unpack_archive(path: Path, directory: Path) -> None:
    top: str | None = None
    with _open_decompressed(path) as stream, _open_tar(stream, path) as tar:
        for count, member in enumerate(tar):
            if count >= MAX_MEMBERS:
                raise ArchiveError(f"{path}: has more than {MAX_MEMBERS} members")
            match = WANTED.fullmatch(member.name)
            if match is None:
                continue
            if ".." in match["name"].split("/"):
                raise ArchiveError(f"{path}: member {member.name!r} points outside the archive")
            if top is None:
                top = match["top"]
            if match["top"] != top:
                raise ArchiveError(f"{path}: contains several machines, under {top!r} and {match['top']!r}")
            _extract_member(tar, member, directory / match["name"], path)


def _extract_member(tar: tarfile.TarFile, member: tarfile.TarInfo, target: Path, archive_path: Path) -> None:
    if member.isdir():
        target.mkdir(parents=True, exist_ok=True)
        return
    content = b""
    if member.isfile():
        if member.size > MAX_FILE_BYTES:
            raise ArchiveError(
                f"{archive_path}: member {member.name!r} has {member.size} bytes, too many for a sysfs file"
            )
        file = tar.extractfile(member)
        content = file.read() if file is not None else b""
    elif member.islnk():
        raise ArchiveError(
            f"{archive_path}: member {member.name!r} is a hard link",
            hint="recreate the archive with tar --hard-dereference",
        )
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_bytes(content)


def _open_tar(stream: IO[bytes], archive_path: Path) -> tarfile.TarFile:
    return tarfile.open(fileobj=cast(IO[bytes], _SizeLimitedStream(stream, archive_path)), mode="r|")


def _open_decompressed(path: Path) -> IO[bytes]:
    with path.open("rb") as file:
        magic = file.read(6)
    if magic.startswith(b"\xfd7zXZ\0"):
        return lzma.open(path)
    if magic.startswith(b"\x1f\x8b"):
        return cast(IO[bytes], gzip.open(path))
    if magic.startswith(b"BZh"):
        return bz2.open(path)
    return path.open("rb")


_SEARCH_ROOTS = ("sys/devices/system/cpu", "sys/devices/system/node", "sys/kernel/mm/hugepages", "sys/devices")
# directories that can lead to a wanted file; the rest of sysfs is large
_SEARCHED_DIRECTORIES = re.compile(
    r"cpu\d+|cpu_\w+|topology|cache|index\d+|node\d+|hugepages(?:-\w+)?|access\d+|initiators", re.ASCII
)


def capture_topology_files(root: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and content of each topology file under `root`. A symbolic link has empty content.

    Unreadable files are skipped.
    """
    seen: set[str] = set()
    # a walk does not follow cpuN/cpufreq, which is a link to the CPU's policy
    policies = sorted(root.glob("sys/devices/system/cpu/cpu[0-9]*/cpufreq"))
    for top in (*_SEARCH_ROOTS, *(path.relative_to(root).as_posix() for path in policies)):
        for directory, names, leaves in os.walk(root / top):
            names[:] = sorted(name for name in names if _SEARCHED_DIRECTORIES.fullmatch(name))
            links = [name for name in names if Path(directory, name).is_symlink()]
            parent = os.path.relpath(directory, root)
            for name in sorted((*leaves, *links)):
                relative = f"{parent}/{name}"
                if relative not in seen and WANTED.fullmatch(relative):
                    seen.add(relative)
                    path = Path(directory, name)
                    content = b"" if path.is_symlink() else _read_file(path)
                    if content is not None:
                        yield relative, content
    content = _read_file(root / "proc/meminfo")
    if content is not None:
        yield "proc/meminfo", content


def _read_file(path: Path) -> bytes | None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        with os.fdopen(descriptor, "rb") as stream:
            return stream.read(MAX_FILE_BYTES)
    except OSError:
        return None
