"""The queue rules compared with a reference implementation, in the common table format.

`benchmarks.queues.bench_queues` does the measuring. Each figure is the CPU time of the fastest call.
"""

from collections.abc import Iterator

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row
from benchmarks.queues import bench_queues


def rows(scale: Scale) -> Iterator[Row]:
    try:
        for part in (
            bench_queues.fair_share_rows,
            bench_queues.reclaim_rows,
            bench_queues.accounting_rows,
            bench_queues.change_rows,
        ):
            yield from map(_row, part(scale.seconds))
    except SystemExit as error:
        raise WrongResultError(str(error)) from error


def _row(found: bench_queues.Row) -> Row:
    """Convert a row in microseconds to the common format."""
    return Row(
        found.what,
        Figure.of([found.pinfold / 1000]),
        reference=None
        if found.reference is None
        else Reference("reference rules", Figure.of([found.reference / 1000])),
    )
