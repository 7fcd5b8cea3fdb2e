"""The extender's metrics."""

from collections.abc import Iterator
from itertools import product

from prometheus_client import (
    CONTENT_TYPE_LATEST,
    CollectorRegistry,
    Counter,
    Histogram,
    ProcessCollector,
    disable_created_metrics,
    generate_latest,
)
from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from pinfold.parts.scheduler.cluster import LiveCluster
from pinfold.support.servers.routes import Request, Response

_VERBS, _RESULTS = ("filter", "prioritize", "preempt", "bind"), ("ok", "conflict", "invalid", "error")


class ExtenderMetrics(Collector):
    """Counts requests, and reads the gauges from the cluster at every scrape."""

    def __init__(self, cluster: LiveCluster) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self._cluster, self.registry = cluster, CollectorRegistry()
        self._requests = Counter(
            "pinfold_extender_requests",
            "Requests from the scheduler. `conflict` is a binding whose node changed after `filter`; the pod is retried.",
            ("verb", "result"),
            registry=self.registry,
        )
        self._seconds = Histogram(
            "pinfold_extender_request_duration_seconds",
            "The time to answer a request.",
            ("verb",),
            registry=self.registry,
        )
        for verb, result in product(_VERBS, _RESULTS):  # so that rate() sees the first request
            self._requests.labels(verb, result)
            self._seconds.labels(verb)
        self.registry.register(self)
        ProcessCollector(registry=self.registry)

    def record(self, verb: str, result: str, seconds: float) -> None:
        """Count one request."""
        self._requests.labels(verb, result).inc()
        self._seconds.labels(verb).observe(seconds)

    def collect(self) -> Iterator[Metric]:
        with self._cluster.locked() as placement:
            counts, rejected = placement.count_nodes(), placement.rejected_count
        about = "Nodes with an agent: `exact`, `estimated` from totals, or `unavailable` for pinned pods."
        nodes = GaugeMetricFamily("pinfold_extender_nodes", about, labels=["state"])
        for state, count in counts.items():
            nodes.add_metric([state], count)
        yield nodes
        about = "Pending pods that the extender has rejected on every node that passed the scheduler's own filters."
        yield GaugeMetricFamily("pinfold_extender_rejected_pods", about, rejected)
        about = "1 if the lists of reports and pods are current."
        yield GaugeMetricFamily("pinfold_extender_synced", about, not self._cluster.problem)

    def serve(self, request: Request) -> Response:
        """Serve /metrics."""
        return Response(generate_latest(self.registry), CONTENT_TYPE_LATEST)
