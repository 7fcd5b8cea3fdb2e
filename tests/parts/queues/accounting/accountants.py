"""Builds an accountant with three nodes, and its reports and resizes."""

from dataclasses import replace

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.queue import Preemptibility, PriorityClass
from pinfold.model.state import Epoch
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportedPod
from pinfold.parts.queues.accounting.resize_check import Unready, decide
from pinfold.parts.queues.accounting.view import AccountantView, capture, view_of
from pinfold.parts.queues.display.page import render_page
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.charge import NANO, QueueAmounts
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from pinfold.parts.queues.values import ClusterNode, PodGroup, Queue
from tests.harness.html_outline import Outline
from tests.parts.queues.build import queue
from tests.parts.queues.pods import pod

EPOCH = Epoch(1, "0" * 16)
CORES = {"cpu": Quantity.parse("64"), "memory": Quantity.parse("256Gi")}
NODES = tuple(ClusterNode(f"n{number}", CORES) for number in range(3))
QUEUES = (queue("dept", cpu=(-1, 20_000)), queue("leaf", "dept", cpu=(-1, 10_000)), queue("other", "dept"))


def objects(*queues: Queue, nodes: tuple[ClusterNode, ...] = NODES, pods: tuple[Pod, ...] = ()) -> QueueObjects:
    group = PodGroup("prod", "pg", "leaf", preemptibility=Preemptibility.NON_PREEMPTIBLE)
    return QueueObjects(queues or QUEUES, (group,), (PriorityClass("train", 50),), pods, nodes)


def reported(
    cores: float, name: str = "p", group: str = "pg", label: str = "", *, pending: bool = False
) -> ReportedPod:
    cost = QueueAmounts(cpu=round(cores * NANO))
    return ReportedPod("prod", name, label, group, None, QueueAmounts() if pending else cost, cost)


def full(node: str, generation: int, **pods: ReportedPod) -> NodeReport:
    return NodeReport(node, (EPOCH, generation), pods=pods, allocatable=CORES)


def delta(node: str, base: int, generation: int, *gone: str, **pods: ReportedPod) -> NodeReport:
    return NodeReport(node, (EPOCH, generation), (EPOCH, base), pods, gone)


def accountant(*, ledger: bool = False, taken: QueueObjects | None = None) -> Accountant:
    found = Accountant(AccountantOptions(ledger=LedgerOptions() if ledger else None), started=0)
    found.take_objects(taken or objects(), 0)
    return found


def report_all_nodes(found: Accountant, cores: float = 2) -> Accountant:
    for number in range(3):
        found.take_report(full(f"n{number}", 1, **{f"u{number}": reported(cores, f"p{number}")}), 0)
    return found


def view(found: Accountant, now: float = 1) -> AccountantView:
    return view_of(capture(found, now))


def resize(found: Accountant, uid: str, before: int, after: int, now: float = 1) -> tuple[ResizeReason, Unready | None]:
    old, new = (replace(pod({"cpu": str(size)}), uid=uid, name=uid) for size in (before, after))
    answer, unready, found.ledger = decide(found, old, new, now)
    return answer.reason, unready


def shown(found: AccountantView) -> str:
    return Outline(render_page(found)).text
