"""The file `evictions`: the reclaim decisions, each saved before its victim is told to stop.

Queues are optional, so their data is not in the state file. Damage to this file therefore loses no allocation.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file, sync_directory
from pinfold.checkpoints.formats.evictions import decode_eviction, encode_stored_eviction, migrate_eviction_to_schema_2
from pinfold.errors import AgentError
from pinfold.model.eviction import Eviction
from pinfold.support.parsing.fields import Field, FieldError

NAME = file_names.EVICTIONS
_SCHEMA = 2
_MAX_BYTES = 16 << 20


class EvictionsFileError(AgentError):
    """The `evictions` file is unreadable, damaged or too new."""

    hint = "the record of earlier evictions is lost; start evicted services yourself once their pods are admitted"


class EvictionsFile:
    """The `evictions` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps) -> None:
        self.path = directory / NAME
        self._files = files

    def load(self) -> tuple[Eviction, ...]:
        """Return the saved evictions. Raises EvictionsFileError, after renaming a file that cannot be used."""
        try:
            return self.read()
        except EvictionsFileError as error:
            kept = self.path.with_name(file_names.DAMAGED_EVICTIONS)
            with suppress(OSError):
                self._files.rename(self.path, kept)
            cause = error.__cause__
            raise EvictionsFileError(f"{self.path} cannot be used, and is kept as {kept.name}: {cause}") from cause

    def read(self) -> tuple[Eviction, ...]:
        """Return the saved evictions, and change nothing. Raises EvictionsFileError."""
        try:
            root = Field(json.loads(read_first_bytes(self._files, self.path, _MAX_BYTES)))
            if (schema := root["schema"].integer()) not in (1, _SCHEMA):
                raise root["schema"].error(f"is {schema}, but this version supports only 1 and {_SCHEMA}")
            if schema == 1:
                for eviction in root["evictions"].elements():
                    migrate_eviction_to_schema_2(eviction)
            return tuple(map(decode_eviction, root["evictions"].elements()))
        except FileNotFoundError:
            return ()
        except (OSError, ValueError, RecursionError, FieldError) as error:
            raise EvictionsFileError(f"{self.path} cannot be used: {error}") from error

    def save(self, evictions: Sequence[Eviction]) -> None:
        """Replace the file durably. Raises OSError."""
        content = {"schema": _SCHEMA, "evictions": list(map(encode_stored_eviction, evictions))}
        replace_file(self._files, self.path, json.dumps(content).encode())
        sync_directory(self._files, self.path.parent)
