"""The file `evictions`: the reclaim decisions, each saved before its victim is told to stop.

Queues are optional, so their data is not in the state file. Damage to this file therefore loses no allocation.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, sync_directory
from pinfold.checkpoints.formats.evictions import decode_eviction, encode_stored_eviction, migrate_eviction_to_schema_2
from pinfold.checkpoints.small_file import SmallFile
from pinfold.errors import AgentError
from pinfold.model.eviction import Eviction
from pinfold.support.parsing.fields import Field

NAME = file_names.EVICTIONS
_SCHEMA = 2


class EvictionsFileError(AgentError):
    """The `evictions` file is unreadable, damaged or too new."""

    hint = "the record of earlier evictions is lost; start evicted services yourself once their pods are admitted"


class EvictionsFile:
    """The `evictions` file in the state directory."""

    def __init__(self, directory: Path, files: FileOps) -> None:
        self.path = directory / NAME
        self._files = files
        self._file = SmallFile(self.path, files, _SCHEMA, EvictionsFileError)

    def load(self) -> tuple[Eviction, ...]:
        """Return the saved evictions. Raises EvictionsFileError, after renaming a file that cannot be used."""
        try:
            return self.read()
        except EvictionsFileError as error:
            kept = self.path.with_name(file_names.DAMAGED_EVICTIONS)
            with suppress(OSError):
                self._files.rename(self.path, kept)
            raise EvictionsFileError(f"{error}; it is kept as {kept.name}") from error

    def read(self) -> tuple[Eviction, ...]:
        """Return the saved evictions, and change nothing. Raises EvictionsFileError."""
        return self._file.load(_decode_evictions, ())

    def save(self, evictions: Sequence[Eviction]) -> None:
        """Replace the file durably. Raises OSError."""
        self._file.save({"evictions": list(map(encode_stored_eviction, evictions))})
        sync_directory(self._files, self.path.parent)


def _decode_evictions(root: Field) -> tuple[Eviction, ...]:
    if root["schema"].integer() == 1:
        for eviction in root["evictions"].elements():
            migrate_eviction_to_schema_2(eviction)
    return tuple(map(decode_eviction, root["evictions"].elements()))
