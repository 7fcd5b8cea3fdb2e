"""Samples the full test vectors into fixtures/decisions: `python -m tests.tools.replay.selection`.

The sample does not depend on pinfold's results.
"""

import gzip
import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.harness.shared import CONFORMANCE, SELECTED
from tests.tools.replay.recorded import lines

ONE_IN = 14
AT_LEAST = 8
# Each value that occurs under one of these keys, at any depth, is represented.
CATEGORIES = frozenset(
    {
        *("tags", "call", "algo", "sort", "case", "verdict", "op", "qos", "reason", "upstream_defect", "feature_gates"),
        *(
            "policy",
            "cpu_policy",
            "cpu_options",
            "memory_policy",
            "topology_policy",
            "topology_scope",
            "topology_options",
        ),
    }
)


def categories(value: Any, category: str = "") -> Iterator[str]:
    if isinstance(value, dict):
        for key, inner in value.items():
            yield from categories(inner, f"{category}/{key}" if category or key in CATEGORIES else "")
    elif isinstance(value, list):
        for inner in value:
            yield from categories(inner, category)
    elif category:
        yield f"{category}={value}"


def select(path: Path) -> list[str]:
    """Return the selected lines of a file, unchanged and in their order."""
    records = {line: json.loads(line) for line in lines(path)}
    decisions = [record for record in records.values() if record["kind"] != "topology"]
    decisions.sort(key=lambda record: hashlib.sha256(record["id"].encode()).digest())
    covered: set[str] = set()
    ids: set[str] = set()
    for rank, record in enumerate(decisions):
        features = {*record, *categories(record)}
        if rank < max(AT_LEAST, len(decisions) // ONE_IN) or not features <= covered:
            covered |= features
            ids |= {record["id"], str(record["input"].get("topology"))}
    return [line for line, record in records.items() if record["id"] in ids]


def sources() -> list[Path]:
    """List the files of the full test vectors."""
    return sorted(CONFORMANCE.glob("*/*.jsonl.gz"))


if __name__ == "__main__":
    for source in sources():
        target = SELECTED / source.relative_to(CONFORMANCE)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(gzip.compress("".join(select(source)).encode(), mtime=0))
