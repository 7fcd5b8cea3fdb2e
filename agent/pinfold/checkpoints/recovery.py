"""The note on a recovery from a damaged or lost checkpoint. It is a problem until an administrator deletes it."""

from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.text.safe_text import visible

_MAX_BYTES = 4096


@dataclass(slots=True)
class RecoveryNote:
    """One line of text in the state directory, so that the report outlasts restarts."""

    directory: Path
    files: FileOps = field(default_factory=FileOps)
    unsaved: str = ""  # the disk that damaged the state may not take the note at once

    def add(self, damage: str, origin: str, now: datetime) -> None:
        """Note what has happened to the checkpoint, such as "was missing", and where the state has come from instead."""
        checkpoint = f"on {now:%Y-%m-%d at %H:%M} UTC, the checkpoint {self.directory / file_names.STATE}"
        self.unsaved = f"{checkpoint} {damage}, and the state was recovered from {origin}"

    def check(self) -> Problem | None:
        """Save a new note if that is possible. Return the problem, or None if there is no note."""
        path = self.directory / file_names.RECOVERY
        text = self.unsaved
        if not text and not self.files.exists(path):
            return None
        with suppress(OSError):
            if self.unsaved:
                replace_file(self.files, path, f"{text}\n".encode(errors="replace"))
                self.unsaved = ""
            text = read_first_bytes(self.files, path, _MAX_BYTES).decode(errors="replace").strip()
        return Problem(
            visible(text or "the checkpoint was recovered"),
            ProblemKind.STATE,
            files=[self.directory / file_names.STATE, path],
            remedy=f"check the disk and the pods' CPUs; to dismiss this report, delete {path}",
        )
