"""Manifest files on the command line: `-f FILE`, a directory of them, `-` for standard input."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, TypeVar

import click

from agent.errors import BadInputError
from agent.formats.pod_names import KINDS

MAX_FILE_BYTES = 16 << 20  # all pods of a large node, as `kubectl get pods -o json` writes them
SUFFIXES = (".yaml", ".yml", ".json")
_F = TypeVar("_F", bound=Callable[..., Any])


def files_option(function: _F) -> _F:
    """`-f FILE`, as parameter `files`."""
    return click.option(
        "-f",
        "--filename",
        "files",
        multiple=True,
        metavar="FILE",
        type=click.Path(path_type=Path, allow_dash=True),
        help="The pods of a manifest file, of a directory of them, or of standard input (-).",
    )(function)


def names_file(text: str) -> bool:
    """Whether this is a file, there or not, and no pod's name."""
    path = Path(text)
    if text == "-" or path.exists() or path.suffix.lower() in SUFFIXES:
        return True
    return text.count("/") >= 2 and text.partition("/")[0] not in KINDS


def read_files(paths: Iterable[Path]) -> Iterator[tuple[str, bytes]]:
    """The name and content of every file; a directory stands for its manifests, "-" for standard input. Raises BadInputError."""
    for path in paths:
        if str(path) == "-":
            yield "standard input", sys.stdin.buffer.read(MAX_FILE_BYTES + 1)
            continue
        try:
            files = [path]
            if path.is_dir():
                files = sorted(each for each in path.iterdir() if each.name.lower().endswith(SUFFIXES))
                if not files:
                    raise BadInputError(f"{path}: no manifest in it", hint="their names end in .yaml, .yml or .json")
            for each in files:
                with each.open("rb") as stream:
                    yield str(each), stream.read(MAX_FILE_BYTES + 1)
        except OSError as error:
            place = error.filename or path
            raise BadInputError(f"{place}: {error.strerror}", hint="check the path and its permissions") from error


def names_in_files(paths: Iterable[Path]) -> Iterator[str]:
    """The full names of the pods in these files. Raises BadInputError."""
    for name, data in read_files(paths):
        from agent.formats.manifests import decode_manifests
        from agent.formats.pod_templates import NoPodError

        found = decode_manifests(data, name, max_bytes=MAX_FILE_BYTES)
        if found.problems:
            raise found.problems[0]
        if not found.pods and not found.passed_over:
            raise NoPodError(name, hint="give a file with Pods")
        yield from (each.pod.namespaced_name for each in found.pods)
