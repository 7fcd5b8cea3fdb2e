"""Restores the files that a command has changed if the command fails midway."""

import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from pinfold.checkpoints.files import FileOps, replace_file
from pinfold.errors import AgentError
from pinfold.support.file_types import is_file


@dataclass(frozen=True, slots=True)
class SavedFile:
    """A file as it was before a command."""

    path: Path
    content: bytes | None  # None if there was no regular file
    mode: int
    missing_parents: tuple[Path, ...]  # innermost first

    @classmethod
    def read(cls, path: Path) -> SavedFile:
        """Raises OSError if the file exists but cannot be read."""
        missing_parents = tuple(parent for parent in path.parents if not parent.exists())
        if not is_file(path):
            return cls(path, None, 0, missing_parents)
        return cls(path, path.read_bytes(), stat.S_IMODE(path.stat().st_mode), missing_parents)

    def restore(self) -> None:
        """Restore the file, and remove the directories that were created for it if they are empty. Raises OSError."""
        current = self.path.read_bytes() if is_file(self.path) else None
        if self.content is None:
            if current is not None:
                self.path.unlink()
        elif current != self.content:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(FileOps(), self.path, self.content, self.mode)
        for parent in self.missing_parents:
            with suppress(OSError):
                parent.rmdir()


@contextmanager
def undo_on_failure(paths: Iterable[Path]) -> Iterator[None]:
    """Restore these files if the block raises AgentError or OSError. The error's hint then says whether that succeeded.

    paths: in the order in which the block writes them. They are restored in reverse, up to the first failure, so the result is
        always one that an interruption could have left too.
    """
    saved_files = [SavedFile.read(path) for path in paths]
    try:
        with explain_failure(""):
            yield
    except AgentError as error:
        error.hint = f"{error.hint}; {_restore_files(saved_files)}".removeprefix("; ")
        raise


@contextmanager
def explain_failure(outcome: str) -> Iterator[None]:
    """Add to the hint of an error in the block what the command has changed so far. An OSError becomes an AgentError."""
    try:
        yield
    except AgentError as error:
        error.hint = "; ".join(filter(None, (error.hint, outcome)))
        raise
    except OSError as error:
        hint = "; ".join(filter(None, ("check the path, its permissions and free space", outcome)))
        raise AgentError(f"{error.filename}: {error.strerror}" if error.filename else str(error), hint=hint) from error


def _restore_files(saved_files: list[SavedFile]) -> str:
    for saved in reversed(saved_files):
        try:
            saved.restore()
        except OSError as error:
            return f"the command is incomplete, because {saved.path} cannot be restored ({error.strerror}): repeat it"
    return "nothing was changed"
