"""Connects the reconcile loop to the accountant that limits the manifest pods: the agent's own, or else a separate one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from agent.config.schema import Config
from agent.formats.occupancy import encode_occupancy
from agent.model.pod import Pod
from agent.model.queue import QUEUE_LABEL
from agent.model.state import State
from agent.model.versions import ResizeRule
from agent.policy.node_fit import NodeCapacity
from agent.policy.occupancy import find_waiting_pods
from agent.policy.reconcile.observation import Observation
from agent.policy.reconcile.preview import QueuePreview
from agent.policy.reconcile.queue_gate import (
    QueueGate,
    QueueVerdict,
    ReclaimingGate,
    RemoteAnswers,
    Victim,
    describe_claim,
)
from agent.policy.reconcile.reclaim import find_victims
from agent.serve.node_view import NodeView
from agent.setup.sources import resolve_accountant_connection

if TYPE_CHECKING:
    from agent.accountant.server import QueueServer
    from agent.daemon.report import RemoteSink, Reporter


@dataclass(frozen=True, slots=True)
class QueueAccess:
    """Functions that return the queues as they are now, or None if they do not apply. Any thread may call them."""

    label: str = QUEUE_LABEL  # the pod label that names a pod's queue
    read: Callable[[], QueueGate | None] = lambda: None  # never blocks
    read_for_preview: Callable[[], QueueGate | None] = lambda: None  # its `check` may wait for a separate accountant
    read_for_reclaim: Callable[[], ReclaimingGate | None] = lambda: None
    is_remote: bool = False  # the node's reports ask a separate accountant

    def preview(self, view: NodeView) -> QueuePreview | None:
        """Return what `explain` needs to know about the queues."""
        gate, reclaiming = self.read_for_preview(), self.read_for_reclaim()
        if gate is None or reclaiming is None or view.paused:
            return None if gate is None else QueuePreview(gate)

        def find(state: State, pod: Pod) -> Sequence[Victim]:
            others = (
                each for each in find_waiting_pods(state, view.rejected) if each.namespaced_name != pod.namespaced_name
            )
            return find_victims(view.managers, view.capacity, state, Observation(), reclaiming, [*others, pod], pod)

        return QueuePreview(gate, find)


def build_queue_access(
    config: Config,
    embedded: QueueServer | None,
    sinks: Sequence[RemoteSink],
    reporter: Reporter,
    get_resize_rule: Callable[[], ResizeRule],
) -> QueueAccess:
    """Return the access to the configured accountant.

    get_resize_rule: returns the current rule, which a reload can change. Any thread may call it.
    """
    label = config.reports.queueLabel
    if embedded is not None:

        def read() -> ReclaimingGate:
            return embedded.service.host_queues(label, get_resize_rule())

        return QueueAccess(label, read, read, read if config.queues.reclaim else lambda: None)
    if config.reports.accountant is None:
        return QueueAccess(label)
    from agent.kube.accountant_client import AccountantClient

    client = next(each.sender for each in sinks if isinstance(each.sender, AccountantClient))
    preview = _RemotePreview(label, config, reporter)
    return QueueAccess(label, lambda: RemoteAnswers(label, client.answers), lambda: preview, is_remote=True)


@dataclass(frozen=True, slots=True)
class _RemotePreview:
    """A `QueueGate` for `pinfold explain`, which sends each question to a separate accountant as a dry run."""

    label: str
    config: Config
    reporter: Reporter

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        from agent.kube.access import AccessError
        from agent.kube.accountant_client import complete_answers, post_report
        from agent.kube.client import HTTPClient

        verdict, report, section = (
            RemoteAnswers(self.label).check(state, pod, held),
            self.reporter.report,
            self.config.reports.accountant,
        )
        if verdict.allowed is not None or report is None or section is None:
            return verdict
        # the earlier pods of the same manifest file count as admitted
        pending = {
            f"earlier-{number}": describe_claim(record.pod, record.pod, self.label)
            for number, (uid, record) in enumerate(state.pods.items())
            if uid not in report.pods
        }
        uid = pod.uid if pod.uid in report.pods else "explained"
        report = replace(
            report, pending={**pending, uid: replace(describe_claim(pod, held, self.label), awaits_queue=True)}
        )
        answers = partial(complete_answers, report, fail_open=self.config.queues.failOpen)
        try:
            server = HTTPClient(resolve_accountant_connection(section))
            return answers(post_report(server, encode_occupancy(report), {"dryRun": "true"})[2])[uid][1]
        except AccessError as error:
            return answers({}, str(error))[uid][1]

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        return iter(waiting)
