"""Locations of recorded decisions: a selection in fixtures/, and the optional full set beside the repository."""

import gzip
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

SHARED = Path(__file__).resolve().parents[3] / "shared"
CONFORMANCE = SHARED / "conformance"
KUBELET = CONFORMANCE / "kubelet"
QUEUES = CONFORMANCE / "queues"
SELECTED = Path(__file__).resolve().parents[2] / "fixtures" / "decisions"


def records(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the records of a `.jsonl.gz` file of test vectors, in order."""
    with gzip.open(path, "rt", encoding="utf-8") as lines:
        for line in lines:
            yield json.loads(line)
