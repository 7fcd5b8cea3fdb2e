"""The support archive: a size-limited .tar.gz that `pinfold gather` writes and `pinfold replay` reads.

In layout 1, all members are under `pinfold/`. The first is contents.json, which also lists the omitted members.
"""

import contextlib
import gzip
import hashlib
import io
import json
import os
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import IO, cast

from pinfold.errors import AgentError, BadInputError

LAYOUT = 1
TOP = "pinfold"
CONTENTS = "contents.json"
CONFIG = "config.json"
DECISIONS = "decisions.jsonl"
MAX_DECISIONS_BYTES = 1 << 30  # far larger than any decision log


class SupportArchiveError(BadInputError):
    """The file is corrupt, or was not written by `pinfold gather`."""

    hint = "specify a .tar.gz file written by `pinfold gather`"


class ArchiveExistsError(AgentError):
    """The output file already exists."""

    hint = "remove the existing file, or specify another file with --output"
    exit_status = 2


class ArchiveWriteError(AgentError):
    """The archive cannot be written."""

    hint = "check the directory's permissions and free space, or specify another file with --output"


class SupportArchive:
    """Collects archive members in memory, up to `max_bytes`, until `write` is called."""

    def __init__(self, max_bytes: int) -> None:
        self._left = max_bytes
        self._members: dict[str, bytes] = {}
        self.left_out: dict[str, str] = {}

    @property
    def remaining_bytes(self) -> int:
        """The number of bytes that can still be added to the archive."""
        return self._left

    def add(self, name: str, content: bytes) -> None:
        """Add a file to the archive. If the file would exceed the size limit, list it as omitted instead."""
        if len(content) > self._left:
            self.left_out[name] = f"{len(content)} bytes would exceed the archive's size limit"
            return
        self._left -= len(content)
        self._members[name] = content

    def write(self, path: Path, metadata: Mapping[str, object], now_seconds: int) -> Mapping[str, object]:
        """Write the archive with mode 0600, and return its table of contents. Raises AgentError."""
        files = {
            name: {"bytes": len(content), "sha256": hashlib.sha256(content).hexdigest()}
            for name, content in self._members.items()
        }
        contents = {"layout": LAYOUT, **metadata, "files": files, "leftOut": self.left_out}
        try:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        except FileExistsError as error:
            raise ArchiveExistsError(f"{path}: already exists") from error
        except OSError as error:
            raise ArchiveWriteError(f"{path}: {error.strerror}") from error
        table = json.dumps(contents, indent=1).encode()
        # A reader must pass each earlier member, so the many small files of sysfs come last.
        members = sorted(self._members.items(), key=lambda member: "/" in member[0])
        try:
            with os.fdopen(descriptor, "wb") as stream, tarfile.open(fileobj=stream, mode="w:gz") as tar:
                for name, content in ((CONTENTS, table), *members):
                    member = tarfile.TarInfo(f"{TOP}/{name}")
                    member.size, member.mode, member.mtime = len(content), 0o644, now_seconds
                    tar.addfile(member, io.BytesIO(content))
        except OSError as error:
            with contextlib.suppress(OSError):
                path.unlink()
            raise ArchiveWriteError(f"{path}: {error.strerror}") from error
        return contents


def is_support_archive(path: Path) -> bool:
    """Return whether the file's first bytes identify it as an archive written by `pinfold gather`."""
    try:
        with gzip.open(path) as stream:
            return stream.read(len(TOP) + 1 + len(CONTENTS)) == f"{TOP}/{CONTENTS}".encode()
    except OSError, EOFError:
        return False


def open_decision_log(path: Path) -> IO[bytes]:
    """Return the decision log in a support archive. Raises SupportArchiveError."""
    if (content := read_member(path, DECISIONS)) is None:
        raise SupportArchiveError(
            f"{path}: contains no decisions", hint="run `pinfold gather` again after the agent has logged a decision"
        )
    return io.BytesIO(content)


def read_member(path: Path, name: str) -> bytes | None:
    """Return one file of a support archive; None if it has none of that name. Raises SupportArchiveError."""
    try:
        with tarfile.open(path, mode="r|gz") as tar:
            for member in tar:
                if member.name == f"{TOP}/{name}" and member.isfile() and member.size <= MAX_DECISIONS_BYTES:
                    return cast(IO[bytes], tar.extractfile(member)).read()
    except (tarfile.TarError, OSError, EOFError) as error:
        raise SupportArchiveError(f"{path}: {error}") from error
    return None
