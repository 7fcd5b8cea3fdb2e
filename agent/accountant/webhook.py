"""The validating webhook for `pods/resize`: AdmissionReview in, the accountant's answer out.

A review is decided on the event loop: it takes about a millisecond, and in one thread no two resizes race. It waits only for
its reservation to reach the disk. Reviews that come together share that write.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from http import HTTPStatus

from agent.accountant.forwarding import REVIEW_PATH, WAIT_SECONDS, Forward
from agent.accountant.metrics import LEDGER_WRITE, NOT_A_RESIZE, REVIEW_SECONDS, REVIEWS, STANDBY, UNREADABLE, UNREADY
from agent.accountant.questions import StandbyError
from agent.accountant.service import AccountantService, ReviewResult
from agent.accountant.store import SLOW_SECONDS, StoreError
from agent.formats.admission_review import (
    MAX_BYTES,
    AdmissionAnswer,
    AdmissionRequest,
    ReviewedPodError,
    ReviewError,
    decode_review,
    encode_answer,
    reviewed_pods,
)
from agent.log import say
from agent.queues.accounting.resize_check import Unready
from agent.queues.rules.resize_admission import ResizeReason
from agent.serve.connections import WEBHOOK
from agent.serve.http import Limits
from agent.serve.routes import LoopPosting, Request, Response
from agent.serve.series import Counters

log = logging.getLogger(__name__)

PATH = "/validate-resize"
JSON = "application/json"
_FORWARDING_THREADS = 16
_NO_HOLDER = "the leading replica of the queue accountant is unavailable"

# what depends on charges and reservations, of which only the replica that answers knows enough
JUDGED = frozenset({ResizeReason.FITS, ResizeReason.REJECTED, ResizeReason.LEDGER_FULL})

# An API server keeps a connection of its own for every review under way, and idle ones for 90 seconds (Go's transport): it
# should be the one that closes them. A body that is cut off is answered before the API server gives up.
WEBHOOK_LIMITS = Limits(connections=WEBHOOK, idle_seconds=120.0, body_seconds=3.0, large_bodies=16)


class ResizeWebhook:
    """fail_open: what cannot be judged yet, or read, is admitted with a warning, as KAI does; False rejects growth then.

    standby: why another replica is to be asked, "" where this one is. One that is not to be asked judges no growth.
    ask_holder: how a standby forwards a review; returns None if this replica has become the holder, or raises StandbyError.
    known_pods_only: do not check or reserve growth for a pod that the API server's watch does not have.
    """

    def __init__(
        self,
        service: AccountantService,
        counters: Counters,
        *,
        fail_open: bool = True,
        standby: Callable[[], str] = lambda: "",
        ask_holder: Callable[[Request], Awaitable[Response | None]] | None = None,
        known_pods_only: bool = False,
    ) -> None:
        self._ask_holder = ask_holder
        self._known_pods_only = known_pods_only
        self._service = service
        self._counters = counters
        self._fail_open = fail_open
        self._standby = standby
        self._commits = _Commits(service.commit)

    def posting(self) -> LoopPosting:
        """For an HTTPServer, under PATH."""
        return LoopPosting(self.answer, MAX_BYTES)

    async def answer(self, request: Request) -> Response:
        """One review. A body that is none gets 400: without its uid there is nothing to answer to."""
        begin = time.perf_counter()
        try:
            review = decode_review(request.body)
        except ReviewError as error:
            self._count("rejected", UNREADABLE)
            return Response(f"{error}\n", status=400)
        answer, reason = await self._decide(review)
        if reason == STANDBY and request.forwarded:
            return Response(f"{self._standby()}\n", status=HTTPStatus.MISDIRECTED_REQUEST)
        if reason == STANDBY and self._ask_holder is not None:
            try:
                if (forwarded := await self._ask_holder(request)) is not None:
                    return forwarded  # the holder has counted and logged it
            except StandbyError:  # the log and /readyz have the details, which name replicas and their addresses
                answer = self._unavailable(f"{review.namespace}/{review.name}", _NO_HOLDER)
            else:
                answer, reason = await self._decide(review)
        self._count("admitted" if answer.allowed else "rejected", reason)
        self._tell(review, answer, reason)
        body = encode_answer(review.uid, answer, review.version)
        self._counters.observe(REVIEW_SECONDS, time.perf_counter() - begin)
        # the next review may reach a replica that can judge
        last = reason in (STANDBY, UNREADY) or (self._ask_holder is None and bool(self._standby()))
        return Response(body, JSON, last=last)

    async def _decide(self, review: AdmissionRequest) -> tuple[AdmissionAnswer, str]:
        if not review.is_pod_resize:
            return AdmissionAnswer(True), NOT_A_RESIZE
        try:
            old, new = reviewed_pods(review)
        except ReviewedPodError as error:
            return self._unjudged(f"{review.namespace}/{review.name}", str(error), 400, "BadRequest"), UNREADABLE
        if not old.status.phase:
            text = "the review is not complete: oldObject has no status.phase"
            return self._unjudged(old.namespaced_name, text, 400, "BadRequest"), UNREADABLE
        why = self._standby()
        unknown = self._known_pods_only and not self._service.is_known(old)
        try:
            verdict, durable = self._service.begin_resize(old, new, reserve=not (review.dry_run or why or unknown))
            if durable is not None:
                async with asyncio.timeout(SLOW_SECONDS):
                    await self._commits.wait(durable)
        except (StoreError, TimeoutError):
            # Without its reservation this growth could be given away a second time: open or not, it must wait.
            text = (
                f"resize rejected: pod {old.namespaced_name}: the reservation ledger cannot be written; try again later"
            )
            return AdmissionAnswer(False, text, 500, "InternalError"), LEDGER_WRITE
        why = why or self._standby()  # asked again: the disk may have taken its time
        # the holder may know a pod group that a standby has not seen yet
        no_group = verdict.answer.reason is ResizeReason.POD_GROUP_NOT_FOUND and bool(verdict.answer.delta)
        if why and (verdict.answer.reason in JUDGED or (no_group and self._ask_holder is not None)):
            return self._unavailable(old.namespaced_name, why), STANDBY
        if unknown and (verdict.answer.reason in JUDGED or no_group):
            return self._unavailable(old.namespaced_name, Unready.POD_UNKNOWN.value), UNREADY
        if verdict.answer.allowed and verdict.unready is not None:
            return self._unavailable(old.namespaced_name, verdict.unready.value), UNREADY
        return _answer(verdict), verdict.answer.reason.name

    def _unavailable(self, pod: str, why: str) -> AdmissionAnswer:
        return replace(self._unjudged(pod, why, 503, "ServiceUnavailable"), retry_seconds=1)

    def _unjudged(self, pod: str, why: str, code: int, reason: str) -> AdmissionAnswer:
        if self._fail_open:
            return AdmissionAnswer(True, warnings=[f"pinfold: admitted without a check of its queues: {why}"])
        return AdmissionAnswer(
            False, f"resize rejected: pod {pod}: cannot be judged: {why}; try again later", code, reason
        )

    def _count(self, answer: str, reason: str) -> None:
        self._counters.add(REVIEWS, answer=answer, reason=reason)

    def _tell(self, review: AdmissionRequest, answer: AdmissionAnswer, reason: str) -> None:
        """Log rejections: people ask about them, and admissions would fill a log. The journal reports its own trouble once."""
        if not answer.allowed and reason != LEDGER_WRITE:
            say(
                log,
                logging.INFO,
                "resize rejected",
                pod=f"{review.namespace}/{review.name}",
                reason=reason,
                message=answer.message,
            )


class _Commits:
    """Waits on the event loop for writes that several reviews share. begin: lets what is entered so far be written."""

    def __init__(self, begin: Callable[[], None]) -> None:
        self._begin = begin
        self._done: Future[None] | None = None
        self._waiting: asyncio.Future[None] | None = None

    async def wait(self, done: Future[None]) -> None:
        """Wait until it is done; raises what has failed. The write begins after all that the loop has at hand now."""
        if self._waiting is None or self._done is not done:
            self._done, self._waiting = done, asyncio.wrap_future(done)
            asyncio.get_running_loop().call_soon(self._begin)
        await asyncio.shield(self._waiting)  # a client that leaves takes nothing from the others


def _answer(verdict: ReviewResult) -> AdmissionAnswer:
    found = verdict.answer
    audit = {"reason": found.reason.name}
    if found.group is not None:
        audit["queue"] = found.group.queue
    return AdmissionAnswer(found.allowed, "" if found.allowed else found.message, audit=audit)


class HolderReviews:
    """A standby's way to the holder for reviews, in threads of its own so that no query delays one."""

    def __init__(self, forward: Forward) -> None:
        self._forward = forward
        self.threads = ThreadPoolExecutor(_FORWARDING_THREADS, "forward-reviews")

    async def ask(self, request: Request) -> Response | None:
        """See `ResizeWebhook`."""
        arguments = replace(request, path=REVIEW_PATH), time.monotonic() + WAIT_SECONDS, WAIT_SECONDS
        try:
            async with asyncio.timeout(2 * WAIT_SECONDS):  # below the shipped webhook's timeoutSeconds
                response = await asyncio.get_running_loop().run_in_executor(self.threads, self._forward, *arguments)
        except TimeoutError as error:
            raise StandbyError("timed out waiting for the lease holder") from error
        if response is not None and response.status != HTTPStatus.OK:
            raise StandbyError(f"the lease holder responded with HTTP {response.status}")
        return response
