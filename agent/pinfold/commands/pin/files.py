"""Writes and removes a pin's manifest and drop-in, so that a failed command can restore them."""

from contextlib import ExitStack
from pathlib import Path, PurePosixPath

from pinfold.pins import drop_in_files, services
from pinfold.support.file_types import exists


def read_file(path: Path) -> str | None:
    return path.read_text(errors="replace") if exists(path) else None


def replace_file_with_rollback(path: Path, text: str | None, undo: ExitStack) -> None:
    undo.callback(write_or_remove_file, path, read_file(path))  # first, because a write can fail after its rename
    write_or_remove_file(path, text)


def write_or_remove_file(path: Path, text: str | None) -> None:
    """Durably write a file, or remove it if `text` is None.

    Raises DropInError on failure, or if the existing file lacks the header comment of `pinfold pin`.
    """
    name = PurePosixPath(path.name)
    changes = drop_in_files.plan_drop_in_changes(
        path.parent, {} if text is None else {name: text}, [name], services.PIN_MARK
    )
    drop_in_files.apply_drop_in_changes(changes, prune=path.suffix == ".conf")  # never remove the manifest directory
