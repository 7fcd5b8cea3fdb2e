"""The accountant's costs by the number of queues: a tree of depth 4, five pods per queue, and 25 pods per node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count

from benchmarks.harness.curve import Curve, Series
from benchmarks.harness.figure import Scale, least_cpu
from benchmarks.harness.problems import WrongResultError
from benchmarks.queues.bench_queues import flat_group
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.node_report import NodeReport
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.tree import build
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from tests.parts.queues.accountant import clusters as accountants

SIZES = (10, 30, 100, 300, 1000, 3000, 10_000)
PODS_PER_QUEUE, PODS_PER_NODE = 5, 25
SHARES = (0.02, 0.08, 0.3, 0.6)  # the fraction of the queues at each level


@dataclass(frozen=True)
class Cluster:
    """A cluster with four levels of queues, a pod group for each leaf, and the nodes' full reports."""

    leaves: Sequence[str]
    objects: QueueObjects
    nodes: int

    def report(self, node: int, generation: int = 1, cores: float = 2) -> NodeReport:
        pods = {}
        for number in range(node * PODS_PER_NODE, (node + 1) * PODS_PER_NODE):
            name = f"u-{number}"
            pods[name] = accountants.reported_pod(name, cores, self.leaves[number % len(self.leaves)])
        stamp = (accountants.EPOCH, generation)
        return NodeReport(f"n{node}", stamp, None, pods, allocatable=accountants.CORES)


def cluster(queues: int) -> Cluster:
    objects, above = list[dict[str, object]](), [""]
    for level, share in enumerate(SHARES):
        names = [f"q{level}-{number}" for number in range(max(1, round(queues * share)))]
        objects += [accountants.queue(name, above[number % len(above)]) for number, name in enumerate(names)]
        above = names
    nodes = max(1, queues * PODS_PER_QUEUE // PODS_PER_NODE)
    objects += [accountants.pod_group(name, name) for name in above]
    objects += [accountants.node(f"n{number}") for number in range(nodes)]
    return Cluster(above, decode_objects(objects), nodes)


def rebuilt(here: Cluster, reports: Sequence[NodeReport]) -> AccountantService:
    """Return a new accountant that has read the objects and every node's report."""
    found = accountants.service(AccountantOptions(), objects=here.objects)
    for report in reports:
        found.apply_node_report(report)
    return found


def curves(scale: Scale) -> Iterator[Curve]:
    lines = dict[str, list[tuple[float, float]]]()
    for queues in scale.pick(SIZES, (10, 30)):
        for name, value in measured(queues, scale).items():
            lines.setdefault(name, []).append((float(queues), value))
    series = tuple(Series(name, tuple(points)) for name, points in lines.items())
    yield Curve(
        "queues", "The queue accountant, by queues (CPU time)", "queues (depth 4, five pods each)", "ms", series
    )


def measured(queues: int, scale: Scale) -> dict[str, float]:
    """Return the CPU milliseconds of each operation."""
    shares, total = flat_group(queues)
    tree, _ = build(share.queue for share in shares.values())
    here = cluster(queues)
    reports = [here.report(node) for node in range(here.nodes)]
    service = rebuilt(here, reports)
    metrics, generations = QueueMetrics(service, Counters(QUEUE_SERIES)), count(2)
    group = here.leaves[0]
    old, new = (decode_pod(accountants.pod("u-0", cpu, group=group)) for cpu in ("2", "3"))
    if not service.review_resize(old, new, reserve=False).answer.allowed:
        raise WrongResultError("the resize was rejected")

    def change() -> None:
        generation = next(generations)
        service.apply_node_report(here.report(0, generation, 2 + generation % 2))

    def scrape() -> None:
        change()  # otherwise the cached result would be served
        metrics.render_metrics()

    def rebuild() -> None:
        rebuilt(here, reports)

    seconds = scale.seconds
    return {
        "fair share of one flat group": least_cpu(
            partial(divide_cluster, tree, shares, total, QueueOptions()), seconds
        ),
        "resize admission": least_cpu(lambda: service.review_resize(old, new, reserve=False), seconds),
        "a node's full report (25 pods)": least_cpu(change, seconds),
        "scrape after a change": least_cpu(scrape, 0.0, least=2),
        "rebuild from all reports": least_cpu(rebuild, 0.0, least=2),
    }
