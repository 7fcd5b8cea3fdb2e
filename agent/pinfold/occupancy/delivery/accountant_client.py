"""Sends the node's occupancy reports to a queue accountant.

A report is sent as a delta from the last acknowledged report, or in full if the accountant does not have that report.
Even during a long outage, the client stores only the newest report and the last acknowledged one. The accountant counts
a report once, even if it is resent after a failure.

The last report is repeated every `heartbeat_seconds`, so that the accountant can distinguish an idle node from
an unreachable one. In a large cluster, the accountant requests a longer interval.

A report also asks about the manifest pods that await their queue, and is repeated more often while one of them is not allowed.
An answer is valid only as long as every later report asks the same, because the accountant keeps no more than the last report.

A dry run asks whether the queues would still admit some of the running pods (`set_rechecks`). It sends a whole report, so it is
repeated only once per heartbeat interval, unless the pods have changed or one of them was not allowed.
"""

import json
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from http import HTTPStatus
from typing import NamedTuple

from pinfold.errors import AgentError
from pinfold.model.occupancy import PendingPod
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.formats.report import (
    decode_priority_classes,
    decode_queue_answers,
    encode_changes,
    encode_occupancy,
)
from pinfold.occupancy.rules.values import Occupancy
from pinfold.policies.pods.priority_classes import PriorityClasses
from pinfold.reconcile.queue_gate import QueueVerdict, question_of
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.parsing.fields import FieldError
from pinfold.support.process.worker import Worker, backoff_seconds

PATH = "/v1/reports"
_MAX_ANSWER = 4 << 20
_ASK_AGAIN_SECONDS = 2.0
_NO_ANSWER = "the accountant has not answered; check that it is not older than this agent"
_LONGEST_BEAT_SECONDS = 3600
_FIRST_WAIT, _LONGEST_WAIT = 0.5, 30.0  # backoff after a failure, in seconds
_CREDENTIALS_HINT = "set tokenFile or a client certificate in reports.accountant; see `pinfold docs accountant`"
_HINTS: Mapping[int, str] = frozendict(
    {
        HTTPStatus.UNAUTHORIZED: _CREDENTIALS_HINT,
        HTTPStatus.FORBIDDEN: f"these credentials may not report for this node: {_CREDENTIALS_HINT}",
        HTTPStatus.NOT_FOUND: "reports.accountant.url must name the accountant's queues.api port or its queues.socket",
        HTTPStatus.METHOD_NOT_ALLOWED: "on the same machine, set the accountant's queues.socket, and reports.accountant.url to "
        "unix:// and that path; otherwise set its queues.api.clientCA or queues.auth.kubernetes",
        HTTPStatus.SERVICE_UNAVAILABLE: "the accountant is running but not ready; see its /readyz?verbose",
    }
)
_REJECTED_HINT = "see the accountant's log, and check that it is not older than this agent"
_UNREACHABLE_HINT = "check that `pinfold queues serve` is running and reachable at reports.accountant.url"


class Acknowledgement(NamedTuple):
    """The accountant's response to a report."""

    taken: object
    beat_seconds: int  # the requested heartbeat interval
    verdicts: Mapping[str, QueueVerdict]
    priority_classes: PriorityClasses  # only for a full report


class AccountantClient:
    """A client that pushes occupancy reports to the accountant from a background thread, `worker`.

    The thread calls `on_failure` or `on_delivered` after each attempt, and `on_answers` when `answers` has changed.

    fail_open: whether a pod is allowed if the accountant does not answer.
    """

    def __init__(
        self,
        server: HTTPClient,
        on_failure: Callable[[AgentError], None],
        on_delivered: Callable[[], None],
        heartbeat_seconds: float = 20.0,
        *,
        fail_open: bool = True,
        on_answers: Callable[[], None] = lambda: None,
    ) -> None:
        self._fail_open = fail_open
        self._on_answers = on_answers
        self._lock = threading.Lock()  # of the next two
        self._questions: Mapping[str, PendingPod] = {}  # those of the newest report, by UID
        self.answers: Mapping[str, tuple[PendingPod, QueueVerdict]] = {}  # see `RemoteAnswers`
        self.priority_classes: PriorityClasses | None = None  # set before the answers of the same response
        self._rechecks: Mapping[str, PendingPod] = {}
        self.rechecked: Mapping[str, tuple[PendingPod, QueueVerdict]] = {}  # like `answers`, for `set_rechecks`
        self._next_recheck = 0.0  # on the monotonic clock
        self._server = server
        self._on_failure = on_failure
        self._on_delivered = on_delivered
        self._heartbeat_seconds = heartbeat_seconds
        self._requested_beat_seconds = 0  # the heartbeat interval that the accountant last requested
        self._reports = ReportMailbox()
        self._acknowledged: Occupancy | None = None
        self.worker = Worker("accountant", self._run, self._interrupt_worker)

    def submit(self, report: Occupancy) -> None:
        """Set the report to send next, replacing any unsent one. Never blocks."""
        questions = find_questions(report)
        with self._lock:
            is_new = any(self._questions.get(uid) != each for uid, each in questions.items())
            self._questions = questions
            self._keep_answers(self.answers)
            self._reports.submit(report, is_urgent=is_new)

    def set_rechecks(self, pods: Mapping[str, PendingPod]) -> None:
        """Set the running pods to ask about as if they were new, by UID. Never blocks."""
        self._rechecks = {uid: question_of(pod) for uid, pod in pods.items()}

    def _recheck(self, report: Occupancy, why_missing: str = "") -> None:
        """Ask about the pods of `set_rechecks`. Without an answer, the last verdict stays, or the pod is unchecked.

        why_missing: why the accountant is not asked at all.
        """
        allowed = {uid: pod for uid, (pod, found) in self.rechecked.items() if found.allowed and not found.is_unchecked}
        is_settled = allowed == self._rechecks and len(allowed) == len(self.rechecked)
        if is_settled and time.monotonic() < self._next_recheck:
            return
        self._next_recheck = time.monotonic() + self._heartbeat_seconds
        # other UIDs, because the accountant's earlier answer about a UID stands
        uids = {f"recheck-{number}": pair for number, pair in enumerate(self._rechecks.items())}
        pending = {alias: replace(question, awaits_queue=True) for alias, (_, question) in uids.items()}
        asked = {uid for uid, _ in uids.values()}
        verdicts: Mapping[str, QueueVerdict] = {}
        if pending and not why_missing:
            others = {uid: pod for uid, pod in report.pods.items() if uid not in asked}
            text = encode_occupancy(replace(report, pods=others, pending=pending))
            try:
                response = post_report(self._server, text, {"dryRun": "true"})
                self._set_priority_classes(response.priority_classes)
                verdicts = response.verdicts
            except AccessError as error:
                why_missing = str(error)
        answers = complete_answers(
            replace(report, pending=pending), verdicts, why_missing or _NO_ANSWER, fail_open=True
        )
        rechecked = {}
        for alias, (uid, question) in uids.items():
            before = self.rechecked.get(uid)
            if alias not in verdicts and before is not None and before[0] == question:
                rechecked[uid] = before
            else:
                rechecked[uid] = answers[alias]
        if rechecked != self.rechecked:
            self.rechecked = rechecked
            self._on_answers()

    def _keep_answers(self, answers: Mapping[str, tuple[PendingPod, QueueVerdict]]) -> bool:
        """Store the answers to the current questions, and return whether that is a change."""
        current = {uid: each for uid, each in answers.items() if self._questions.get(uid) == each[0]}
        is_changed = current != self.answers
        self.answers = current if is_changed else self.answers
        return is_changed

    def _record_answers(self, report: Occupancy, verdicts: Mapping[str, QueueVerdict], why_missing: str) -> bool:
        """Store the verdicts on a report's questions, and return whether a pod still waits."""
        answers = complete_answers(report, verdicts, why_missing, fail_open=self._fail_open)
        with self._lock:
            # A rejection stands until the accountant says otherwise, or stopping the accountant would admit the pod.
            for uid, (question, verdict) in self.answers.items():
                stands = not (verdict.allowed and verdict.is_unchecked)
                if uid in answers and uid not in verdicts and answers[uid][0] == question and stands:
                    answers[uid] = question, verdict
            is_changed = self._keep_answers(answers)
        if is_changed:
            self._on_answers()
        return not all(verdict.allowed for _, verdict in answers.values())

    def _interrupt_worker(self) -> None:
        """Interrupt the worker for shutdown. A report in flight may or may not arrive."""
        self._reports.stop()
        self._server.abort()

    def _run(self) -> None:
        wait, failures = 0.0, 0
        self._acknowledged = None  # after a crash, start with a full report
        quiet: float | None = None
        while (
            report := self._reports.wait_for_report(self._acknowledged, backoff_seconds=wait, timeout_seconds=quiet)
        ) is not None:
            try:
                if (verdicts := self._push_report(report)) is None:
                    self._acknowledged = None  # the accountant lacks the base report, so send the full report
                    verdicts = self._push_report(report)
            except AccessError as error:
                if isinstance(error, StatusError):
                    error.hint = _HINTS.get(error.status, _REJECTED_HINT)
                else:
                    error.replace_default_hint(_UNREACHABLE_HINT)
                self._on_failure(error)
                retry_after = error.retry_after if isinstance(error, StatusError) else None
                wait = backoff_seconds(failures, None, retry_after, _LONGEST_WAIT, _FIRST_WAIT)
                if self._record_answers(report, {}, str(error)) and retry_after is None:
                    wait = min(wait, _ASK_AGAIN_SECONDS)
                self._recheck(report, str(error))
                failures += 1
                continue
            if self._acknowledged is not report or failures:
                self._acknowledged = report
                self._on_delivered()
            wait, failures, quiet = 0.0, 0, max(self._heartbeat_seconds, self._requested_beat_seconds)
            if self._record_answers(report, verdicts or {}, _NO_ANSWER):
                quiet = min(quiet, _ASK_AGAIN_SECONDS)
            self._recheck(report)

    def _push_report(self, report: Occupancy) -> Mapping[str, QueueVerdict] | None:
        """Send a report, and return the verdicts on its questions; None if the accountant lacks its base. Raises AccessError."""
        base = self._acknowledged
        is_full = base is None or base.pending or report.pending  # the accountant's copy of those differs from ours
        text = encode_occupancy(report) if is_full or base is None else encode_changes(base, report)
        response = post_report(self._server, text)
        self._requested_beat_seconds = min(response.beat_seconds, _LONGEST_BEAT_SECONDS)
        if is_full:
            self._set_priority_classes(response.priority_classes)
        return None if response.taken == "gap" else response.verdicts

    def _set_priority_classes(self, classes: PriorityClasses) -> None:
        if classes != self.priority_classes:
            self.priority_classes = classes
            self._on_answers()


def post_report(server: HTTPClient, text: str, query: Mapping[str, str] | None = None) -> Acknowledgement:
    """Send an encoded report. Raises AccessError."""
    body = server.send("POST", PATH, text.encode(), "application/json", query, limit=_MAX_ANSWER)
    try:
        response = json.loads(body)
        return Acknowledgement(
            response["taken"],
            int(response.get("beatSeconds", 0)),
            decode_queue_answers(response.get("answers")),
            decode_priority_classes(response.get("priorityClasses")),
        )
    except (ValueError, KeyError, TypeError, OverflowError, FieldError) as error:
        raise AccessError(f"{PATH}: invalid response from the accountant", hint=_HINTS[404]) from error


def find_questions(report: Occupancy) -> dict[str, PendingPod]:
    """Return what a report asks the accountant, by UID."""
    return {uid: question_of(pod) for uid, pod in report.pending.items() if pod.awaits_queue}


def complete_answers(
    report: Occupancy, verdicts: Mapping[str, QueueVerdict], why_missing: str = _NO_ANSWER, *, fail_open: bool
) -> dict[str, tuple[PendingPod, QueueVerdict]]:
    """Return each question of a report with its verdict, in the accountant's order. One without a verdict follows `fail_open`."""
    questions = find_questions(report)
    answers = {uid: (questions[uid], verdict) for uid, verdict in verdicts.items() if uid in questions}
    for uid, pod in questions.items():
        missing = QueueVerdict.unchecked(f"{pod.namespace}/{pod.name}", pod.queue, why_missing, fail_open=fail_open)
        answers.setdefault(uid, (pod, missing))
    return answers
