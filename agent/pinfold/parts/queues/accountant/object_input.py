"""Reads the files of `queues.objects` in the same way for the accountant and for `pinfold config check`."""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from pinfold.errors import AgentError
from pinfold.model.text.safe_text import visible
from pinfold.parts.queues.accountant.object_files import SUFFIXES, ObjectFiles
from pinfold.parts.queues.accounting.mistakes import Mistakes, describe_wrong_queue, find_mistakes
from pinfold.parts.queues.formats.queue_objects import (
    QueueObjects,
    add_file_name_to_errors,
    decode_objects,
    joined,
    with_usable_parts,
)
from pinfold.parts.queues.formats.queue_warnings import ObjectWarning
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import part_of
lazy from pinfold.config.schema import QueuesSection

_NO_OBJECTS = ("README", "LICENSE", "OWNERS", "Makefile")  # prefixes of files that are never meant as objects
_OBJECT_KEY = re.compile(rb'\b(kind|apiVersion)"?\s*:')
_SNIFFED_BYTES = 16 << 10


def read_object_files(files: ObjectFiles, profile: Profile, *, is_partial: bool) -> QueueObjects:
    """Read and decode all files. Raises AgentError if one of them is unreadable.

    is_partial: whether an API server provides further objects.
    """
    parts = [add_file_name_to_errors(part, str(path)) for path, part in files.decode_each_file(decode_objects)]
    objects = with_usable_parts(joined(parts))
    return objects if is_partial else completed(objects, part_of(objects), profile, time.time())


def find_unused_input(paths: Sequence[Path], objects: QueueObjects, *, is_partial: bool) -> tuple[ObjectWarning, ...]:
    """Return a warning for each file that is not read because of its name or place, and if no Queue is defined."""
    texts = [*describe_unread_entries(path) for path in paths]
    if not (objects.queues or objects.problems or is_partial):
        where = ", ".join(map(str, paths)) or "queues.objects"
        texts.append(f"{where}: has no Queue, so no pod is limited; add the queues, or correct queues.objects")
    return tuple(ObjectWarning("", "", "", visible(text)) for text in texts)


def describe_unread_entries(directory: Path, *, reads_subdirectories: bool = False) -> Iterator[str]:
    """Yield a warning for each entry of a directory that may hold objects, but is not read."""
    with suppress(OSError):  # not a directory, or the reader reports the error
        entries = [entry for entry in sorted(directory.iterdir()) if not entry.name.startswith((".", *_NO_OBJECTS))]
        read = tuple(entry.name for entry in entries if entry.suffix in SUFFIXES)
        for entry in entries:
            if entry.name.startswith(read) or entry.suffix == ".md":
                continue  # a file that is read, or a backup of one
            if not entry.is_dir():
                if _may_hold_objects(entry):
                    yield f"{entry}: is not read; rename it to end in .yaml, or remove it"
            elif not reads_subdirectories and any(inner.suffix in SUFFIXES for inner in entry.iterdir()):
                yield f"{entry}: subdirectories are not read; add it to queues.objects, or remove it"


def _may_hold_objects(path: Path) -> bool:
    """Return whether a file is named or starts like a manifest, and not like a script, a note or a certificate."""
    if any(suffix.lower() in SUFFIXES for suffix in path.suffixes):
        return True
    if not path.is_file():  # a pipe would block
        return False
    try:
        with path.open("rb") as stream:
            start = stream.read(_SNIFFED_BYTES)
    except OSError:
        return True
    return _OBJECT_KEY.search(start) is not None and not start.startswith(b"#!")


def check_object_files(section: QueuesSection, queue_names: Mapping[str, str]) -> Mistakes:
    """Read `queues.objects` once, and return its mistakes.

    queue_names: the queues that pods name, by a description of the place where each is written.
    """
    paths = [Path(name) for name in section.objects]
    is_partial = section.apiserver and not section.enabled  # an accountant inside an agent reads only files
    try:
        objects = read_object_files(ObjectFiles(paths), Profile.parse(section.profile), is_partial=is_partial)
    except AgentError as error:
        return Mistakes((error,))
    found = find_mistakes(objects, is_partial=is_partial)
    warnings = [*found.warnings, *find_unused_input(paths, objects, is_partial=is_partial)]
    tree = build(objects.queues)[0]
    for place, name in () if is_partial or found.errors else queue_names.items():
        if why := describe_wrong_queue(name, tree):
            warnings.append(ObjectWarning("Pod", "", "", visible(f"{', '.join(section.objects)}: {place}: {why}")))
    return replace(found, warnings=tuple(warnings))
