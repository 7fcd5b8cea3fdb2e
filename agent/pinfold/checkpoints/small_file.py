"""Reads and writes the small JSON files beside the state, such as `evictions` (checkpoints/FORMATS.md).

A load changes nothing. Each file's owner decides what an unusable file means, and whether to keep it.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.errors import AgentError
from pinfold.support.parsing.fields import Field

MAX_BYTES = 64 << 20
_DAMAGE = (AgentError, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)


@dataclass(frozen=True, slots=True)
class SmallFile:
    """One JSON object with a `schema` number."""

    path: Path
    files: FileOps
    schema: int  # the one that is written; those from 1 up to it are read
    error: type[AgentError]  # for a file that is unreadable, damaged or too new
    damage_error: type[AgentError] | None = None  # replaces `error` if no version can use the file
    boot_id: str | None = None  # if set, the file is valid only in the boot that wrote it
    may_be_blank: bool = False  # a power failure leaves a file that was not synced empty, or full of zeros

    def load[T](self, decode: Callable[[Field], T], empty: T) -> T:
        """Return the decoded object, or `empty` if the file is missing or from another boot. Raises `error`."""
        unusable = f"{self.path} cannot be used"
        try:
            data = read_first_bytes(self.files, self.path, MAX_BYTES + 1)
        except FileNotFoundError, NotADirectoryError:
            return empty
        except OSError as error:
            raise self.error(f"{unusable}: {error.strerror}") from error
        if self.may_be_blank and not data.strip(b"\0"):
            return empty
        try:
            if len(data) > MAX_BYTES:
                raise ValueError(f"it is larger than {MAX_BYTES >> 20} MiB")
            root = Field(json.loads(data))
            if self.boot_id is not None and root["bootId"].value != self.boot_id:
                return empty
            schema = root["schema"].value
            if type(schema) is int and 1 <= schema <= self.schema:
                return decode(root)
        except _DAMAGE as error:
            raise (self.damage_error or self.error)(f"{unusable}: {error}") from error
        raise self.error(f"{unusable}: it has schema {schema!r:.20}, but this version reads only up to {self.schema}")

    def save(self, content: Mapping[str, object], *, sync: bool = True) -> None:
        """Replace the file atomically, as `replace_file` does. Raises OSError."""
        boot = {} if self.boot_id is None else {"bootId": self.boot_id}
        replace_file(self.files, self.path, json.dumps({"schema": self.schema, **boot, **content}).encode(), sync=sync)
