"""The accountant's metrics: KAI-Scheduler's queue metrics, the `pinfold_queue_*` gauges, and request counters.

CPU is in cores, memory is in bytes, and -1 means unlimited.

A thousand queues produce 31,000 samples. For speed, samples are written directly as text, which is ten times faster
than building an object for each. A queue's text is cached until the queue changes.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.sources import Taken
from pinfold.parts.queues.accounting.view import AccountantView
from pinfold.parts.queues.rules.charge import QueueTotals
from pinfold.parts.queues.rules.resize_admission import NOTHING, CPUMemory, ResizeReason
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, Queue, QueueShare, QueueShares
from pinfold.status.metrics import (
    CONTENT_TYPE,
    counter_families,
    format_family_header,
    format_label_set,
    format_metric_family,
    format_metrics,
    format_sample_line,
)
from pinfold.status.series import Counters, MetricDefinition
from pinfold.support.servers.routes import Request, Response

_UNIT = "cores, bytes or GPUs"
_GAUGE = "gauge"
REVIEWS = "pinfold_queue_resize_reviews_total"
REVIEW_SECONDS = "pinfold_queue_resize_review_duration_seconds"
REPORTS = "pinfold_queue_reports_total"
# Values of the `reason` label, in addition to those of ResizeReason.
UNREADABLE = "UNREADABLE"
NOT_A_RESIZE = "NOT_A_RESIZE"
UNREADY = "UNREADY"
STANDBY = "STANDBY"  # another replica holds the Lease
LEDGER_WRITE = "LEDGER_WRITE"
REFUSED = "refused"  # a report that is malformed, or was not sent by the node that it names
_SECONDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1)
QUEUE_SERIES = (
    MetricDefinition(
        REVIEWS,
        "Resize admission reviews, by result and reason. The reasons UNREADY, STANDBY, LEDGER_WRITE and UNREADABLE "
        "mean that the resize could not be checked or recorded.",
        {
            "answer": ("admitted", "rejected"),
            "reason": (*(each.name for each in ResizeReason), UNREADABLE, NOT_A_RESIZE, UNREADY, STANDBY, LEDGER_WRITE),
        },
    ),
    MetricDefinition(REVIEW_SECONDS, "Time from receiving an admission review to responding.", buckets=_SECONDS),
    MetricDefinition(
        REPORTS,
        "Node reports received, by result: applied, old (already applied), gap (an earlier report was missed) "
        "or refused (invalid or unauthorized).",
        {"taken": (*(each.value for each in Taken), REFUSED)},
    ),
)


class _QueueValues(NamedTuple):
    """The values from which one queue's metric samples are computed."""

    share: QueueShare
    reserved: CPUMemory
    stale: QueueTotals | None  # None if the queue has no pods on stale nodes


class _QueueLabels(NamedTuple):
    """The formatted metric labels of one queue: one set for KAI's metrics, and one set per resource for pinfold's metrics."""

    kai: str
    ours: tuple[str, ...]


@dataclass(slots=True)
class _GaugeFamily:
    """A gauge family, with the formatted samples of each queue cached."""

    name: str
    help: str
    amounts: Callable[[_QueueValues], Sequence[float]]  # returns one queue's value for each of its label sets
    kai: bool = False
    scheduler: bool = False  # exported by KAI's scheduler rather than by its queue controller
    cells: dict[str, str] = field(default_factory=dict)  # formatted samples by queue name
    text: bytes = b""  # the whole formatted family

    def format_queue_samples(self, labels: _QueueLabels, values: _QueueValues) -> bool:
        """Format the samples of one queue, and return whether they changed."""
        of = (labels.kai,) if self.kai else labels.ours
        samples = zip(of, self.amounts(values), strict=False)  # some gauges have fewer resources, or none
        cell = "".join([format_sample_line(self.name, label, amount) for label, amount in samples])
        queue = values.share.queue.name
        if self.cells.get(queue) == cell:
            return False
        self.cells[queue] = cell
        return True

    def rebuild_text(self) -> None:
        """Rebuild the metric family's text from the cached samples."""
        self.text = (format_family_header(self.name, "gauge", self.help) + "".join(self.cells.values())).encode()


class QueueGauges:
    """The per-queue gauges, formatted incrementally. Not thread-safe."""

    def __init__(self, metrics_namespace: str = "kai") -> None:
        self.namespace = metrics_namespace
        prefix = f"{metrics_namespace}_" if metrics_namespace else ""
        # The queue controller's metrics are also exported without the prefix, for dashboards that use those names.
        plain = [each for each in _build_kai_gauges("") if not each.scheduler] if prefix else []
        self._gauges = (*_build_kai_gauges(prefix), *plain, *_build_pinfold_gauges())
        self._shares: QueueShares = {}  # the shares that were last formatted
        self._reserved: Mapping[str, CPUMemory] = {}
        self._stale: Mapping[str, QueueTotals] = {}
        self._labels: dict[str, tuple[str, _QueueLabels]] = {}  # by queue name: the display name and its labels

    def render_gauges(self, view: AccountantView) -> list[bytes]:
        """Return the gauge families for an accountant snapshot as text. The text of unchanged queues is reused."""
        if list(self._shares) != list(view.shares):
            self._clear_cache()
        changed = {name for name, share in view.shares.items() if self._shares.get(name) is not share}
        changed |= _changed_keys(self._reserved, view.reserved) | _changed_keys(self._stale, view.stale)
        rows = [
            (self._cached_labels(view.shares[name].queue), _collect_queue_values(view, name))
            for name in view.shares
            if name in changed
        ]
        for gauge in self._gauges:
            others = [gauge.format_queue_samples(labels, row) for labels, row in rows]
            if any(others) or not gauge.text:
                gauge.rebuild_text()
        self._shares, self._reserved, self._stale = view.shares, view.reserved, view.stale
        return [gauge.text for gauge in self._gauges]

    def _clear_cache(self) -> None:
        """Clear the cache after the set or the order of queues has changed."""
        self._shares, self._labels = {}, {}
        for gauge in self._gauges:
            gauge.cells, gauge.text = {}, b""

    def _cached_labels(self, queue: Queue) -> _QueueLabels:
        display_name, labels = self._labels.get(queue.name, (None, None))
        if labels is None or display_name != queue.display_name:
            labels = _format_queue_labels(queue)
            self._labels[queue.name] = queue.display_name, labels
        return labels


def _collect_queue_values(view: AccountantView, queue_name: str) -> _QueueValues:
    return _QueueValues(view.shares[queue_name], view.reserved.get(queue_name, NOTHING), view.stale.get(queue_name))


def _changed_keys(previous: Mapping[str, object], current: Mapping[str, object]) -> set[str]:
    return {name for name in previous.keys() | current.keys() if previous.get(name) != current.get(name)}


def _format_queue_labels(queue: Queue) -> _QueueLabels:
    names = {
        "queue_name": queue.name,
        "queue_metadata_name": queue.name,
        "queue_display_name": queue.display_name or queue.name,
    }
    ours = tuple(format_label_set({"queue": queue.name, "resource": resource.value}) for resource in RESOURCES)
    return _QueueLabels(format_label_set(names), ours)


def _build_kai_gauges(prefix: str) -> Iterator[_GaugeFamily]:
    def build_gauge(
        name: str, help_text: str, get_value: Callable[[QueueShare], float], *, is_scheduler_metric: bool = False
    ) -> _GaugeFamily:
        return _GaugeFamily(
            prefix + name, help_text, lambda row: (get_value(row.share),), kai=True, scheduler=is_scheduler_metric
        )

    quota = "Deserved quota of {}; -1 means unlimited."
    yield build_gauge("queue_info", "Always 1 for each existing queue.", lambda _: 1.0)
    yield build_gauge("queue_deserved_gpus", quota.format("GPUs"), lambda each: each.queue.deserved.gpu)
    yield build_gauge(
        "queue_quota_cpu_cores", quota.format("CPU in cores"), lambda each: _to_cores(each.queue.deserved.cpu)
    )
    yield build_gauge(
        "queue_quota_memory_bytes", quota.format("memory in bytes"), lambda each: each.queue.deserved.memory
    )
    yield build_gauge("queue_allocated_gpus", "Allocated GPUs.", lambda each: each.allocated.gpu)
    yield build_gauge(
        "queue_allocated_cpu_cores", "Allocated CPU in cores.", lambda each: _to_cores(each.allocated.cpu)
    )
    yield build_gauge("queue_allocated_memory_bytes", "Allocated memory in bytes.", lambda each: each.allocated.memory)
    fair_share_help = "Fair share of {}."
    yield build_gauge(
        "queue_fair_share_gpu",
        fair_share_help.format("GPUs"),
        lambda each: each.fair_share.gpu,
        is_scheduler_metric=True,
    )
    cores = fair_share_help.format("CPU in cores")
    yield build_gauge(
        "queue_fair_share_cpu_cores", cores, lambda each: _to_cores(each.fair_share.cpu), is_scheduler_metric=True
    )
    gigabytes = fair_share_help.format("memory in gigabytes (10^9 bytes)")
    yield build_gauge(
        "queue_fair_share_memory_gb",
        gigabytes,
        lambda each: _to_gigabytes(each.fair_share.memory),
        is_scheduler_metric=True,
    )


def _build_pinfold_gauges() -> Iterator[_GaugeFamily]:
    def build_gauge(name: str, help_text: str, get_amounts: Callable[[_QueueValues], Sequence[float]]) -> _GaugeFamily:
        def amounts_with_cpu_in_cores(values: _QueueValues) -> Sequence[float]:
            found = get_amounts(values)
            return (_to_cores(found[0]), *found[1:]) if found else ()  # CPU is the first resource

        return _GaugeFamily(f"pinfold_queue_{name}", f"{help_text}, in {_UNIT}.", amounts_with_cpu_in_cores)

    yield build_gauge(
        "allocated", "Resources allocated to the queue and its descendants", lambda row: row.share.allocated
    )
    text = "Resources allocated to non-preemptible workloads"
    yield build_gauge("allocated_non_preemptible", text, lambda row: row.share.allocated_non_preemptible)
    yield build_gauge("requested", "Resources requested by running and pending pods", lambda row: row.share.request)
    yield build_gauge("quota", "Deserved quota of the queue (-1 if unlimited)", lambda row: row.share.queue.deserved)
    yield build_gauge("limit", "Limit of the queue (-1 if unlimited)", lambda row: row.share.queue.limit)
    yield build_gauge("fair_share", "Fair share of the queue", lambda row: row.share.fair_share)
    yield build_gauge(
        "reserved", "Resources reserved for admitted resizes that no node has reported yet", lambda row: row.reserved
    )
    yield build_gauge(
        "stale",
        "Resources allocated on stale nodes",
        lambda row: () if row.stale is None else row.stale.allocated.quantities(),
    )


def _to_gigabytes(size_bytes: float) -> float:
    return size_bytes if size_bytes == UNLIMITED else size_bytes / 1e9


def _to_cores(millicores: float) -> float:
    return millicores if millicores == UNLIMITED else millicores / 1000


class QueueMetrics:
    """The accountant's /metrics endpoint. The formatted gauges are cached until the accountant's view changes.

    standby_reason: returns why this replica is not the leader, or "" if it is. A standby has incomplete data, so it
        exports no queue gauges.
    """

    def __init__(
        self,
        service: AccountantService,
        counters: Counters,
        standby_reason: Callable[[], str] = lambda: "",
        metrics_namespace: str = "kai",
    ) -> None:
        self._service = service
        self._counters = counters
        self._standby = standby_reason
        self._writing = threading.Lock()
        self._namespace = metrics_namespace
        self._gauges = QueueGauges(metrics_namespace)
        self._written: tuple[tuple[AccountantView, ...], Sequence[bytes]] | None = None

    def handle_scrape(self, _: Request) -> Response:
        """Handle a request for /metrics."""
        return Response(self.render_metrics(), CONTENT_TYPE)

    def render_metrics(self) -> bytes:
        """Return all metrics as Prometheus text. The text can be megabytes long, so it is encoded here, off the event loop."""
        is_leader = not self._standby()
        help_text = "1 if this replica is the leader or runs without a Lease, 0 if it is a standby."
        head = format_metric_family("pinfold_queue_answers", _GAUGE, help_text, [("", float(is_leader))])
        amounts = self._format_gauges_cached(self._service.list_shard_views()) if is_leader else ()
        return b"".join([head.encode(), *amounts, format_metrics(counter_families(self._counters)).encode()])

    def _format_gauges_cached(self, views: tuple[AccountantView, ...]) -> Sequence[bytes]:
        with self._writing:  # one thread formats; the others wait and share the result
            written = self._written
            if written is None or [*map(id, written[0])] != [*map(id, views)]:
                view = _merge_shard_views(views)
                namespace = str(view.part.settings.get("metricsNamespace", self._namespace))
                if namespace != self._gauges.namespace:
                    self._gauges = QueueGauges(namespace)
                parts = [*self._gauges.render_gauges(view), "".join(_format_status_gauges(view)).encode()]
                written = self._written = (views, parts)
            return written[1]


def _merge_shard_views(views: Sequence[AccountantView]) -> AccountantView:
    """Merge the views of all shards, taking each queue's fair share from the queue's own shard."""
    whole = views[0]
    if len(views) == 1:
        return whole
    return replace(whole, shares={**view.shares for view in views})


def _format_status_gauges(view: AccountantView) -> Iterator[str]:
    taken = view.capture
    over = [
        (format_label_set({"queue": each.queue, "resource": each.resource.value, "bound": each.bound_kind.value}), 1.0)
        for each in view.violations
    ]
    yield format_metric_family(
        "pinfold_queue_over_bound", _GAUGE, "1 for each limit or quota that a queue exceeds.", over
    )
    stale = len(taken.stale_since)
    states = {"counted": len(taken.nodes) - stale, "stale": stale, "missing": len(taken.missing)}
    nodes = [(format_label_set({"state": state}), float(count)) for state, count in states.items()]
    yield format_metric_family(
        "pinfold_queue_nodes",
        _GAUGE,
        "Nodes by accounting state: counted, stale (no longer reporting) or missing (no data yet).",
        nodes,
    )
    yield _format_unlabeled_gauge("in_sync", "1 if every node is accounted for, otherwise 0.", taken.complete)
    yield _format_unlabeled_gauge(
        "reservations", "Admitted resizes that still have quota reserved.", len(taken.ledger.coming())
    )
    yield _format_unlabeled_gauge(
        "disagreements",
        "Pods for which the node report and the API server disagree.",
        sum(map(len, taken.disagreements.values())),
    )
    yield _format_unlabeled_gauge(
        "refused_objects",
        "Invalid objects, rejected queues, an unreadable file, and optional kinds that cannot be listed.",
        len(taken.problems),
    )
    yield _format_unlabeled_gauge(
        "object_warnings",
        "Likely mistakes in valid objects, such as an ignored key or a number in the wrong unit.",
        sum(warning.is_problem for warning in (*taken.objects.unknown_keys, *taken.objects.warnings)),
    )
    unknown = sum(totals.pods for totals in view.unknown.values())
    yield _format_unlabeled_gauge("uncharged_pods", "Pods whose queue is not specified or does not exist.", unknown)


def _format_unlabeled_gauge(name: str, help_text: str, value: float) -> str:
    return format_metric_family(f"pinfold_queue_{name}", _GAUGE, help_text, [("", float(value))])
