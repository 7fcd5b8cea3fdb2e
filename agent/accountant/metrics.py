"""The accountant's metrics: KAI's queue series under their own names and units, `pinfold_queue_*`, and counters of its own work.

CPU is in cores, memory in bytes, unlimited is -1. A thousand queues are 31,000 samples. So they are written as text directly,
since an object for each sample costs ten times as much, and a change writes only the lines of the queues that it concerns.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from agent.accountant.service import AccountantService
from agent.model.queue import RESOURCES, UNLIMITED, Queue, QueueShare, QueueShares
from agent.queues.accounting.sources import Taken
from agent.queues.accounting.view import AccountantView
from agent.queues.rules.charge import QueueTotals
from agent.queues.rules.resize_admission import NOTHING, CPUMemory, ResizeReason
from agent.serve.metrics import CONTENT_TYPE, family_head, family_text, label_text, sample_text, tallied, write_metrics
from agent.serve.routes import Request, Response
from agent.serve.series import Counters, Series

_UNIT = "cores, bytes, GPUs"
_GAUGE = "gauge"
REVIEWS = "pinfold_queue_resize_reviews_total"
REVIEW_SECONDS = "pinfold_queue_resize_review_duration_seconds"
REPORTS = "pinfold_queue_reports_total"
# reasons beside those of the check itself
UNREADABLE = "UNREADABLE"
NOT_A_RESIZE = "NOT_A_RESIZE"
UNREADY = "UNREADY"
STANDBY = "STANDBY"  # another replica holds the lease
LEDGER_WRITE = "LEDGER_WRITE"
REFUSED = "refused"  # of reports: not readable, or not from the node it names
_SECONDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1)
QUEUE_SERIES = (
    Series(
        REVIEWS,
        "Resizes that were reviewed, by answer and reason.",
        {
            "answer": ("admitted", "rejected"),
            "reason": (*(each.name for each in ResizeReason), UNREADABLE, NOT_A_RESIZE, UNREADY, STANDBY, LEDGER_WRITE),
        },
    ),
    Series(REVIEW_SECONDS, "Time of a review from its last byte to its answer.", buckets=_SECONDS),
    Series(REPORTS, "Node reports, by what became of them.", {"taken": (*(each.value for each in Taken), REFUSED)}),
)


class _Row(NamedTuple):
    """What the lines of one queue follow from."""

    share: QueueShare
    reserved: CPUMemory
    stale: QueueTotals | None  # None where nothing of it comes from silent nodes


class _Labels(NamedTuple):
    """Label texts: KAI's, and ours for each resource."""

    kai: str
    ours: tuple[str, ...]


@dataclass(slots=True)
class _Gauge:
    """One family."""

    name: str
    help: str
    amounts: Callable[[_Row], Sequence[float]]  # of one queue, for each of its labels
    kai: bool = False
    scheduler: bool = False  # KAI's scheduler exports it, not its queue controller
    cells: dict[str, str] = field(default_factory=dict)  # the lines by queue name
    text: bytes = b""  # all of it

    def write(self, labels: _Labels, row: _Row) -> bool:
        """The lines of one queue anew. Whether they are other ones now."""
        of = (labels.kai,) if self.kai else labels.ours
        samples = zip(of, self.amounts(row), strict=False)  # some know fewer resources, or none
        cell = "".join([sample_text(self.name, label, amount) for label, amount in samples])
        queue = row.share.queue.name
        if self.cells.get(queue) == cell:
            return False
        self.cells[queue] = cell
        return True

    def join(self) -> None:
        """Write the text anew."""
        self.text = (family_head(self.name, "gauge", self.help) + "".join(self.cells.values())).encode()


class QueueGauges:
    """Not for several threads at once."""

    def __init__(self, namespace: str = "kai") -> None:
        self.namespace = namespace
        prefix = f"{namespace}_" if namespace else ""
        # The series of the queue controller exist without the namespace too, for dashboards that know them by those names.
        plain = [each for each in _kai("") if not each.scheduler] if prefix else []
        self._gauges = (*_kai(prefix), *plain, *_ours())
        self._shares: QueueShares = {}  # as written
        self._reserved: Mapping[str, CPUMemory] = {}
        self._stale: Mapping[str, QueueTotals] = {}
        self._labels: dict[str, tuple[str, _Labels]] = {}  # with the display name that they were made of

    def text(self, view: AccountantView) -> list[bytes]:
        """The gauges of a view, family by family. Costs what is different from the view before."""
        if list(self._shares) != list(view.shares):
            self._forget()
        changed = {name for name, share in view.shares.items() if self._shares.get(name) is not share}
        changed |= _different(self._reserved, view.reserved) | _different(self._stale, view.stale)
        rows = [(self._label(view.shares[name].queue), _row(view, name)) for name in view.shares if name in changed]
        for gauge in self._gauges:
            others = [gauge.write(labels, row) for labels, row in rows]
            if any(others) or not gauge.text:
                gauge.join()
        self._shares, self._reserved, self._stale = view.shares, view.reserved, view.stale
        return [gauge.text for gauge in self._gauges]

    def _forget(self) -> None:
        """Other queues, or another order: everything anew."""
        self._shares, self._labels = {}, {}
        for gauge in self._gauges:
            gauge.cells, gauge.text = {}, b""

    def _label(self, queue: Queue) -> _Labels:
        display_name, labels = self._labels.get(queue.name, (None, None))
        if labels is None or display_name != queue.display_name:
            labels = _labels_of(queue)
            self._labels[queue.name] = queue.display_name, labels
        return labels


def _row(view: AccountantView, name: str) -> _Row:
    return _Row(view.shares[name], view.reserved.get(name, NOTHING), view.stale.get(name))


def _different(before: Mapping[str, object], now: Mapping[str, object]) -> set[str]:
    return {name for name in before.keys() | now.keys() if before.get(name) != now.get(name)}


def _labels_of(queue: Queue) -> _Labels:
    names = {
        "queue_name": queue.name,
        "queue_metadata_name": queue.name,
        "queue_display_name": queue.display_name or queue.name,
    }
    ours = tuple(label_text({"queue": queue.name, "resource": resource.value}) for resource in RESOURCES)
    return _Labels(label_text(names), ours)


def _kai(prefix: str) -> Iterator[_Gauge]:
    def gauge(name: str, text: str, value: Callable[[QueueShare], float], *, scheduler: bool = False) -> _Gauge:
        return _Gauge(prefix + name, text, lambda row: (value(row.share),), kai=True, scheduler=scheduler)

    quota = "Deserved quota of {}; -1 is unlimited."
    yield gauge("queue_info", "Queues that exist.", lambda _: 1.0)
    yield gauge("queue_deserved_gpus", quota.format("GPUs"), lambda each: each.queue.deserved.gpu)
    yield gauge("queue_quota_cpu_cores", quota.format("CPU in cores"), lambda each: _cores(each.queue.deserved.cpu))
    yield gauge("queue_quota_memory_bytes", quota.format("memory in bytes"), lambda each: each.queue.deserved.memory)
    yield gauge("queue_allocated_gpus", "GPUs that are allocated.", lambda each: each.allocated.gpu)
    yield gauge("queue_allocated_cpu_cores", "CPU allocated, in cores.", lambda each: _cores(each.allocated.cpu))
    yield gauge("queue_allocated_memory_bytes", "Memory allocated, in bytes.", lambda each: each.allocated.memory)
    due = "Fair share of {}."
    yield gauge("queue_fair_share_gpu", due.format("GPUs"), lambda each: each.fair_share.gpu, scheduler=True)
    cores = due.format("CPU in cores")
    yield gauge("queue_fair_share_cpu_cores", cores, lambda each: _cores(each.fair_share.cpu), scheduler=True)
    gigabytes = due.format("memory in 10^9 bytes")
    yield gauge(
        "queue_fair_share_memory_gb", gigabytes, lambda each: _gigabytes(each.fair_share.memory), scheduler=True
    )


def _ours() -> Iterator[_Gauge]:
    def gauge(name: str, text: str, amounts: Callable[[_Row], Sequence[float]]) -> _Gauge:
        def in_cores(row: _Row) -> Sequence[float]:
            found = amounts(row)
            return (_cores(found[0]), *found[1:]) if found else ()  # CPU is the first resource

        return _Gauge(f"pinfold_queue_{name}", f"{text}: {_UNIT}.", in_cores)

    yield gauge(
        "allocated", "Allocated: what the pods of the queue and below it occupy", lambda row: row.share.allocated
    )
    text = "Allocated to work that cannot be preempted"
    yield gauge("allocated_non_preemptible", text, lambda row: row.share.allocated_non_preemptible)
    yield gauge("requested", "Requested by running and waiting pods", lambda row: row.share.request)
    yield gauge("quota", "Deserved quota, -1 is unlimited", lambda row: row.share.queue.deserved)
    yield gauge("limit", "Limit, -1 is unlimited", lambda row: row.share.queue.limit)
    yield gauge("fair_share", "Fair share", lambda row: row.share.fair_share)
    yield gauge("reserved", "Reserved: growth of admitted resizes that no report shows yet", lambda row: row.reserved)
    yield gauge(
        "stale",
        "Allocated on silent nodes",
        lambda row: () if row.stale is None else row.stale.allocated.quantities(),
    )


def _gigabytes(amount: float) -> float:
    return amount if amount == UNLIMITED else amount / 1e9


def _cores(millis: float) -> float:
    return millis if millis == UNLIMITED else millis / 1000


class QueueMetrics:
    """Written from one view of the accountant; while nothing changes, once.

    standby: why another replica answers, "" where this one does. One that does not knows less: its amounts would only mislead.
    """

    def __init__(
        self,
        service: AccountantService,
        counters: Counters,
        standby: Callable[[], str] = lambda: "",
        namespace: str = "kai",
    ) -> None:
        self._service = service
        self._counters = counters
        self._standby = standby
        self._writing = threading.Lock()
        self._namespace = namespace
        self._gauges = QueueGauges(namespace)
        self._written: tuple[tuple[AccountantView, ...], Sequence[bytes]] | None = None

    def answer(self, _: Request) -> Response:
        """For an HTTPServer."""
        return Response(self.text(), CONTENT_TYPE)

    def text(self) -> bytes:
        """All metrics. They are megabytes, so they are bytes already where they leave the worker thread."""
        answers = not self._standby()
        told = "1 where this replica answers, 0 where another one does, or none."
        head = family_text("pinfold_queue_answers", _GAUGE, told, [("", float(answers))])
        amounts = self._of(self._service.views()) if answers else ()
        return b"".join([head.encode(), *amounts, write_metrics(tallied(self._counters)).encode()])

    def _of(self, views: tuple[AccountantView, ...]) -> Sequence[bytes]:
        with self._writing:  # one writes, the others wait and share
            written = self._written
            if written is None or [*map(id, written[0])] != [*map(id, views)]:
                view = _joined(views)
                namespace = str(view.part.settings.get("metricsNamespace", self._namespace))
                if namespace != self._gauges.namespace:
                    self._gauges = QueueGauges(namespace)
                parts = [*self._gauges.text(view), "".join(_state(view)).encode()]
                written = self._written = (views, parts)
            return written[1]


def _joined(views: Sequence[AccountantView]) -> AccountantView:
    """The whole cluster, each queue with the fair share that its own shard gives it."""
    whole = views[0]
    if len(views) == 1:
        return whole
    return replace(
        whole, shares={**whole.shares, **{name: share for view in views[1:] for name, share in view.shares.items()}}
    )


def _state(view: AccountantView) -> Iterator[str]:
    taken = view.capture
    over = [
        (label_text({"queue": each.queue, "resource": each.resource.value, "bound": each.bound_kind.value}), 1.0)
        for each in view.violations
    ]
    yield family_text("pinfold_queue_over_bound", _GAUGE, "1 where a queue holds more than a bound allows.", over)
    stale = len(taken.stale_since)
    states = {"counted": len(taken.nodes) - stale, "stale": stale, "missing": len(taken.missing)}
    nodes = [(label_text({"state": state}), float(count)) for state, count in states.items()]
    yield family_text("pinfold_queue_nodes", _GAUGE, "Nodes by what is known of them.", nodes)
    yield _one("in_sync", "1 where every node is accounted for.", taken.complete)
    yield _one("reservations", "Admitted resizes that are waited for.", len(taken.ledger.coming()))
    yield _one("disagreements", "Pods on which two sources differ.", sum(map(len, taken.disagreements.values())))
    yield _one("refused_objects", "Objects that could not be used.", len(taken.problems))
    unknown = sum(totals.pods for totals in view.unknown.values())
    yield _one("uncharged_pods", "Pods whose queue does not exist, or that name none.", unknown)


def _one(name: str, text: str, value: float) -> str:
    return family_text(f"pinfold_queue_{name}", _GAUGE, text, [("", float(value))])
