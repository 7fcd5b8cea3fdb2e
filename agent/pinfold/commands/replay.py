"""`pinfold replay`: replays recorded decisions."""

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, cast
lazy import gzip
lazy import zlib

import click

from pinfold.errors import BadInputError
from pinfold.support.output import open_standard_input, print_document, print_line
from pinfold.support.progress import report_progress
lazy from pinfold.model.text.byte_sizes import format_size
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.tools.replay.check import Tally, check
lazy from pinfold.tools.replay.runner import MAX_LINE_BYTES, Context, answers
lazy from pinfold.tools.support_bundle.archive import is_support_archive, open_decision_log

# Beyond these limits, the input is of another kind, and may never end.
MAX_SKIPPED_BYTES = 256 << 20
MAX_OTHER_LINES = 10_000


def _read_record_lines(name: str) -> Iterator[str]:
    """Yield the lines of a file. Invalid UTF-8 is decoded as surrogates, so that only the affected record fails."""
    path = Path(name)
    try:
        with _open_record_file(path) as stream:
            text = io.TextIOWrapper(stream, encoding="utf-8", errors="surrogateescape")
            other_lines = 0
            while line := text.readline(MAX_LINE_BYTES + 1):
                other_lines = 0 if line.lstrip().startswith("{") else other_lines + 1
                if other_lines > MAX_OTHER_LINES:
                    raise OSError(f"more than {MAX_OTHER_LINES} lines in a row are not records")
                yield line
                skipped = 0
                while line and not line.endswith("\n"):  # skip the rest of a record that is too long
                    line = text.readline(MAX_LINE_BYTES)
                    if (skipped := skipped + len(line)) > MAX_SKIPPED_BYTES:
                        raise OSError(f"a line is longer than {format_size(MAX_SKIPPED_BYTES)}")
    except (OSError, EOFError, zlib.error) as error:
        raise BadInputError(
            f"{path}: {error}", hint="specify a JSON Lines file (plain or .gz), or - for standard input"
        ) from error


def _open_record_file(path: Path) -> BinaryIO:
    if str(path) == "-":
        return open_standard_input()
    if is_support_archive(path):
        return cast(BinaryIO, open_decision_log(path))
    return cast(BinaryIO, gzip.open(path)) if path.suffix == ".gz" else path.open("rb")


@click.command()
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option(
    "--check",
    "compare",
    is_flag=True,
    help="Compare each result with the record's `want` field, and exit with status 1 if any differs.",
)
@click.option(
    "--profile",
    type=click.Choice(["0.18", "0.19", "main"]),
    default="0.18",
    help="The KAI-Scheduler version to follow for queue records.",
)
def command(files: tuple[str, ...], compare: bool, profile: str) -> int:
    """Replay recorded decisions, and print one result per record.

    FILE is a JSON Lines file, plain or gzipped, with records of the form {"kind", "id", "input", "want"}. It can also be a
    support bundle from `pinfold gather`, or - for standard input.

    \b
    Examples:
      pinfold replay decisions.jsonl
      pinfold replay --check take_cpus.jsonl.gz
      pinfold replay --check pinfold-gather-20261129-210000.tar.gz
    """
    context = Context(profile=profile, is_checking=compare)
    tally = Tally()
    for name in files:
        report_progress(f"reading {name}")
        for count, (record, line) in enumerate(answers(_read_record_lines(name), context), 1):
            report_progress(f"replaying {name}: {count} so far")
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
