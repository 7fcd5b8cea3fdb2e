"""Comparison of the accountant's queue totals with `Queue.status`, which KAI's controller computes from the pods.

The resize check uses the larger of the two values if node data is missing or if the values differ for too long.
"""

from collections.abc import Mapping
from math import ceil

from pinfold.parts.queues.rules.charge import QueueTotals, Totals
from pinfold.parts.queues.rules.resize_admission import CPUMemory, QueueCharge, status_charge
from pinfold.parts.queues.values import Queue, QueueShare, ResourceQuantities


class StatusWatch:
    """A tracker of how long each `Queue.status` has differed from the accountant's own totals for that queue."""

    def __init__(self, *, patience_seconds: float = 60.0) -> None:
        self._grace_seconds = patience_seconds
        self._since: dict[str, float] = {}

    def update(self, totals: Totals, now: float) -> None:
        """Compare each `Queue.status` with the accountant's totals, and record when each mismatch began."""
        self._since = {
            name: self._since.get(name, now)
            for name, queue in totals.tree.queues.items()
            if _has_status_amounts(queue) and status_charge(queue) != accounted_charge(totals.of(name))
        }

    def differing(self) -> Mapping[str, float]:
        """Return the queues whose `Queue.status` differs from the accountant's totals, and when each mismatch began."""
        return dict(self._since)

    def charge(self, queue: Queue, totals: QueueTotals, *, complete: bool, now: float) -> QueueCharge:
        """Return the queue usage that the resize check compares with the queue's limit and quota.

        complete: whether there is accounting data for every node of the cluster.
        """
        ours = accounted_charge(totals)
        since = self._since.get(queue.name)
        if complete and (since is None or now - since < self._grace_seconds):
            return ours
        return larger_charge(ours, status_charge(queue))


def larger_charge(ours: QueueCharge, theirs: QueueCharge) -> QueueCharge:
    """Return the larger allocation of each resource."""
    return QueueCharge(
        _max_amounts(ours.allocated, theirs.allocated),
        _max_amounts(ours.allocated_non_preemptible, theirs.allocated_non_preemptible),
    )


def accounted_charge(totals: QueueTotals) -> QueueCharge:
    """Convert the accountant's totals for a queue to the units of the resize check: millicores and bytes."""
    return QueueCharge(totals.allocated.cpu_memory(), totals.allocated_non_preemptible.cpu_memory())


def share_charge(share: QueueShare) -> QueueCharge:
    """Convert a queue's allocation in a snapshot to the units of the resize check: millicores and bytes."""

    def round_up_amounts(amounts: ResourceQuantities) -> CPUMemory:
        return CPUMemory(ceil(amounts.cpu), ceil(amounts.memory))

    return QueueCharge(round_up_amounts(share.allocated), round_up_amounts(share.allocated_non_preemptible))


def _has_status_amounts(queue: Queue) -> bool:
    return bool(queue.status.allocated or queue.status.allocated_non_preemptible or queue.status.requested)


def _max_amounts(a: CPUMemory, b: CPUMemory) -> CPUMemory:
    return CPUMemory(max(a.cpu_millis, b.cpu_millis), max(a.memory_bytes, b.memory_bytes))
