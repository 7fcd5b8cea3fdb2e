"""Latency of the queue accountant process: the rows of `benchmarks.queues.bench_queue_server`, in the common table format.

The cluster has 1,000 queues of depth 4, 2,000 nodes and 50,000 pods. Times are measured by the client, over Unix
sockets and HTTPS. The client shares the machine's CPUs with the server.
"""

from collections.abc import Iterator

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Row, Target
from benchmarks.queues import bench_queue_server

REVIEWS, QUICK_REVIEWS = 1000, 80
QUICK_NODES = 500  # the number of nodes that send a delta
LIMIT_MS = 5.0  # p99 of a review
BUDGETS = ("review, ledger off, one connection", "review, ledger on, one connection")


def rows(scale: Scale) -> Iterator[Row]:
    if scale.quick:
        bench_queue_server.NODES = QUICK_NODES
    for found in bench_queue_server.rows(scale.pick(REVIEWS, QUICK_REVIEWS)):
        target = Target("p99 < 5 ms", "p99", LIMIT_MS) if found.what in BUDGETS else None
        figure = Figure(found.p50, found.p50, found.p99, found.most, scale.pick(REVIEWS, QUICK_REVIEWS))
        yield Row(found.what, figure, target=target)
        yield Row("  server CPU time per request", Figure.of([found.cpu]))
