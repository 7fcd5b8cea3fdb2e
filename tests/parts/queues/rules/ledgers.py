"""Builds a directory of queues, and asks a ledger to let a pod grow."""

from dataclasses import replace

from pinfold.model.queue import Preemptibility
from pinfold.parts.queues.accounting.ledger import Ledger, LedgerOptions, admit
from pinfold.parts.queues.rules.resize_admission import CPUMemory, QueueCharge, ResizeAnswer, ResizeOptions
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.values import PodGroup, Queue
from tests.parts.queues.pods import pod


def directory_of(*queues: Queue, preemptible: bool = True) -> Directory:
    kind = Preemptibility.PREEMPTIBLE if preemptible else Preemptibility.NON_PREEMPTIBLE
    return Directory.of(queues, [PodGroup("prod", "pg", queues[0].name, preemptibility=kind)])


def cores(count: int) -> CPUMemory:
    return CPUMemory(count * 1000, 0)


def grow(
    ledger: Ledger,
    directory: Directory,
    name: str,
    before: int,
    after: int,
    *,
    allocated: int,
    seen: int | None = None,
    now: float = 0,
    limits: LedgerOptions | None = None,
) -> tuple[ResizeAnswer, Ledger]:
    """Resize a pod from `before` to `after` cores, with every queue on its path charged `allocated` cores."""
    old, new = (replace(pod({"cpu": str(size)}), uid=name, name=name) for size in (before, after))
    charges = {each: QueueCharge(cores(allocated), cores(allocated)) for each in directory.queues}
    shown = cores(before if seen is None else seen)
    return admit(ledger, old, new, directory, ResizeOptions(), limits or LedgerOptions(), charges, shown, now)
