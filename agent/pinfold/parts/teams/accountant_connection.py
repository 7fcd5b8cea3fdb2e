"""Connects the reconcile loop to the accountant that limits the manifest pods: the agent's own, or else a separate one."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from pinfold.config.resolve.sources import resolve_accountant_connection
from pinfold.config.schema import Config
from pinfold.daemon.decide.state import Snapshot, StateManager
from pinfold.daemon.features import Feature
from pinfold.daemon.publish.reporter import RemoteSink, Reporter
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, ProblemKind, limit_problems
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.state import State
from pinfold.occupancy.formats.report import encode_occupancy
from pinfold.parts.teams.review import QueueReview
from pinfold.parts.teams.rules.advice import (
    HostQueuePreview,
    SuspendedPreview,
    describe_wait,
    find_pending_pods,
    update_messages,
)
from pinfold.parts.teams.rules.handler import QueueHandler
from pinfold.parts.teams.rules.membership import QueueGate, RemoteAnswers
from pinfold.parts.teams.rules.trial import QueueInputs
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.priority_classes import PriorityClasses
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.queue_gate import OVER_QUEUE, Answer, QueueVerdict, describe_claim
from pinfold.status.node_view import NodeView
lazy from pinfold.occupancy.delivery.accountant_client import AccountantClient, complete_answers, post_report
lazy from pinfold.parts.queues.accountant.server import QueueServer
lazy from pinfold.parts.queues.host.gate import HostQueues
lazy from pinfold.support.kube.access import AccessError
lazy from pinfold.support.kube.client import HTTPClient

# A dataclass would load a lazy name in the annotation of a field, but does not evaluate an alias.
type _Queues = HostQueues

_MAX_PROBLEMS = 50  # of the objects, and of the pods


@dataclass
class QueueAccess(Feature):
    """Gives each decision the queues, and lists their waiting pods in the reports.

    The functions return the queues as they are now. Any thread may call them.
    """

    name = "host queues"
    label: str  # the pod label that names a pod's queue
    read: Callable[[], QueueGate]  # never blocks
    read_for_preview: Callable[[], QueueGate]  # its `check` may wait for a separate accountant
    read_for_reclaim: Callable[[], _Queues | None] = lambda: None
    is_remote: bool = False  # the node's reports ask a separate accountant
    review: QueueReview | None = None
    get_object_problems: Callable[[], Sequence[Problem]] = lambda: ()  # the mistakes in `queues.objects`
    object_files: Sequence[str] = ()
    accountant_label: str = ""  # the agent's own accountant also limits the pods with this label
    add_evictions: Callable[[QueueInputs], QueueInputs] = lambda queues: queues  # set by `HostReclaim`
    _reclaim: _Queues | None = None  # of the last decision
    _gate: QueueGate | None = None  # of the last decision; None if there was no manifest
    _listing: ManifestListing | None = None  # of the last decision; None if the queues could not be read

    @property
    def handlers(self) -> tuple[QueueHandler]:
        queues = self.add_evictions(QueueInputs(self._gate, self._reclaim))
        return (QueueHandler(queues, (self.label, self.accountant_label, POD_GROUP_ANNOTATION)),)

    def has_changed(self, has_waiting_pods: bool) -> bool:
        return has_waiting_pods and self._gate is not None and self._gate != self.read()

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        self._listing = listing
        self._gate = self.read() if listing.pods else None
        self._reclaim = self.read_for_reclaim() if listing.pods else None
        return seen

    def suspend(self, seen: Observation) -> Observation:
        self._listing = None
        return seen

    def after_decision(self, snapshot: Snapshot, seen: Observation) -> None:
        if self.review is None or self._listing is None:
            return
        try:
            self.review.update(self._gate, self._listing, reclaims=self._reclaim is not None)
        except Exception:
            self.review.is_record_lost = True  # or `failOpen` could admit a pod whose rejection was not recorded
            raise

    def problems(self) -> list[Problem]:
        """Return the problems of the queue objects, and of the pods in queues."""
        of_objects = [
            Problem(problem, ProblemKind.QUEUES, files=self.object_files, remedy=problem.remedy).escaped()
            for problem in self.get_object_problems()
        ]
        of_pods = self.review.problems if self.review is not None else ()
        return [*limit_problems(of_objects, _MAX_PROBLEMS, "queues"), *limit_problems(of_pods, _MAX_PROBLEMS, "queues")]

    def add_to_view(self, view: NodeView) -> NodeView:
        assert view.waiting is not None
        (handler,) = self.handlers
        rejected = update_messages(view.waiting, handler, self.label)
        rule = view.managers.resize_rule
        reclaims = self._reclaim is not None
        pending = find_pending_pods(
            view.state, rejected, self.label, rule, asks_accountant=self.is_remote, reclaims=reclaims
        )
        # A separate accountant learns from a pod's reason that its rejection stands, also after the agent has restarted.
        for uid, pod in pending.items():
            if self.review is not None and pod.awaits_queue and f"{pod.namespace}/{pod.name}" in self.review.rejected:
                pending[uid] = replace(pod, reason=OVER_QUEUE)
        describe = partial(describe_wait, view.waiting, handler.queues)
        return replace(view, pending=pending, preview_queues=self._preview, describe_wait=describe)

    def _preview(self, view: NodeView) -> HostQueuePreview | SuspendedPreview:
        """Return what `explain` needs to know about the queues."""
        assert view.waiting is not None
        (handler,) = self.handlers
        try:
            queues = QueueInputs(self.read(), self.read_for_reclaim(), view.evictions, view.stop_effects)
            return HostQueuePreview(self.read_for_preview(), replace(handler, queues=queues), view.waiting)
        except Exception as error:  # noqa: BLE001 - a pod in no queue is still explained
            return SuspendedPreview(handler, error)


def build_queue_access(
    config: Config,
    embedded: QueueServer | None,
    sinks: Sequence[RemoteSink],
    reporter: Reporter,
    state_manager: StateManager,
    *,
    is_read_only: bool = False,
) -> QueueAccess:
    """Return the access to the configured accountant.

    is_read_only: whether the state directory must not be written.
    """
    label = config.reports.queueLabel
    if embedded is not None:
        review = QueueReview(
            state_manager, ", ".join(config.queues.objects) or "queues.objects", is_read_only=is_read_only
        )

        def read_unchanged() -> HostQueues:
            return embedded.service.host_queues(label, state_manager.managers.resize_rule)

        def read() -> QueueGate:
            return review.apply_to(read_unchanged())

        for_reclaim = read_unchanged if config.queues.reclaim else lambda: None
        return QueueAccess(
            label,
            read,
            read,
            for_reclaim,
            review=review,
            get_object_problems=embedded.object_problems,
            object_files=config.queues.objects,
            accountant_label=config.queues.queueLabel,
        )
    assert config.reports.accountant is not None

    client = next(each.sender for each in sinks if isinstance(each.sender, AccountantClient))

    def ask_again(pods: Sequence[Pod]) -> QueueGate:
        client.set_rechecks({pod.uid: describe_claim(pod, None, label) for pod in pods})
        return RemoteAnswers(label, client.rechecked)

    review = QueueReview(state_manager, config.reports.accountant.url, ask_again, is_read_only=is_read_only)
    return QueueAccess(
        label,
        lambda: review.apply_to(RemoteAnswers(label, client.answers, client.priority_classes)),
        lambda: review.apply_to(_RemotePreview(label, config, reporter, client.priority_classes)),
        is_remote=True,
        review=review,
    )


@dataclass(frozen=True, slots=True)
class _RemotePreview:
    """A `QueueGate` for `pinfold explain`, which sends each question to a separate accountant as a dry run."""

    label: str
    config: Config
    reporter: Reporter
    priority_classes: PriorityClasses | None

    def check(self, state: State, pod: Pod, held: Pod | None = None) -> QueueVerdict:
        verdict, report, section = (
            RemoteAnswers(self.label).check(state, pod, held),
            self.reporter.report,
            self.config.reports.accountant,
        )
        if verdict.answer is not Answer.PENDING or report is None or section is None:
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
            return answers(post_report(server, encode_occupancy(report), {"dryRun": "true"}).verdicts)[uid][1]
        except AccessError as error:
            return answers({}, str(error))[uid][1]

    def order(self, node: NodeCapacity, state: State, waiting: Sequence[Pod]) -> Iterator[Pod]:
        return iter(waiting)
