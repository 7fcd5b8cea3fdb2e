"""Helpers that replay a file of records in-process, like `pinfold replay --check`."""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answers

RECORDS = Path(__file__).parent / "records"


def lines(path: Path) -> list[str]:
    """Read the lines of a plain or compressed file."""
    if path.suffix == ".gz":
        with gzip.open(path, "rt", encoding="utf-8") as stream:
            return list(stream)
    return path.read_text(encoding="utf-8").splitlines()


def answered(path: Path) -> Iterator[tuple[dict[str, Any], dict[str, Any]]]:
    """Replay a file, pairing each record with pinfold's result."""
    for record, line in answers(lines(path), Context()):
        assert isinstance(record, dict)
        yield record, line


def differences(path: Path) -> tuple[Tally, list[str]]:
    """Return the tally, and each difference with its record ID."""
    tally = Tally()
    found = []
    for record, line in answered(path):
        difference = check(record, line, tally)
        if difference is not None:
            found.append(f"{record['id']}: {difference}")
    return tally, found


def ids(path: Path, kind: str) -> list[str]:
    """Return the IDs of the records of one kind."""
    return [record["id"] for record in map(json.loads, lines(path)) if record["kind"] == kind]
