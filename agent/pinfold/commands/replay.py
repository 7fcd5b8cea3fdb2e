"""`pinfold replay`: replays recorded decisions."""

from __future__ import annotations

import gzip
import io
import json
import sys
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, cast

from pinfold.errors import BadInputError
from pinfold.model.text.plurals import format_count
from pinfold.support.output import print_document, print_line
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import MAX_LINE_BYTES, Context, answers
from pinfold.tools.support_bundle.archive import is_support_archive, open_decision_log


def _read_record_lines(name: str) -> Iterator[str]:
    """Yield the lines of a file. Invalid UTF-8 is decoded as surrogates, so that only the affected record fails."""
    path = Path(name)
    try:
        with _open_record_file(path) as stream:
            text = io.TextIOWrapper(stream, encoding="utf-8", errors="surrogateescape")
            while line := text.readline(MAX_LINE_BYTES + 1):
                yield line
                while line and not line.endswith("\n"):  # skip the rest of a record that is too long
                    line = text.readline(MAX_LINE_BYTES)
    except (OSError, EOFError, zlib.error) as error:
        raise BadInputError(
            f"{path}: {error}", hint="specify a JSON Lines file (plain or .gz), or - for standard input"
        ) from error


def _open_record_file(path: Path) -> BinaryIO:
    if str(path) == "-":
        return sys.stdin.buffer
    if is_support_archive(path):
        return cast(BinaryIO, open_decision_log(path))
    return cast(BinaryIO, gzip.open(path)) if path.suffix == ".gz" else path.open("rb")


def run_replay(files: tuple[str, ...], compare: bool, profile: str) -> int:
    context = Context(profile=profile)
    tally = Tally()
    for name in files:
        for record, line in answers(_read_record_lines(name), context):
            if not compare:
                print_document(json.dumps(line, separators=(",", ":")))
                continue
            difference = check(record, line, tally, profile)
            if difference:
                print_line(f"{line['kind']} {line['id']}: {difference}")
    if not compare:
        return 0
    for name, count in sorted(tally.known_by_name.items()):
        print_line(f"known difference {name}: {format_count(count, 'record')}; see `pinfold docs differences`")
    print_line(f"replay: {tally.ok} ok, {tally.differ} differ, {tally.known} known")
    return 1 if tally.differ else 0
