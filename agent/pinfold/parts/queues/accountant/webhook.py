"""The validating admission webhook for `pods/resize`.

Reviews are decided on the event loop: each takes about a millisecond, and a single thread prevents races between
resizes. A review waits only for its reservation to reach the disk, and concurrent reviews share that write.

A resize that only lowers requests bypasses the webhook. After an infeasible resize, that holds only if no request stays above
its allocated size, and the pod has no pod-level resources.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from http import HTTPStatus

from pinfold.parts.queues.accountant.forwarding import REVIEW_PATH, WAIT_SECONDS, Forward
from pinfold.parts.queues.accountant.metrics import (
    LEDGER_WRITE,
    NOT_A_RESIZE,
    REVIEW_SECONDS,
    REVIEWS,
    STANDBY,
    UNREADABLE,
    UNREADY,
)
from pinfold.parts.queues.accountant.queries import StandbyError
from pinfold.parts.queues.accountant.service import AccountantService, ReviewResult
from pinfold.parts.queues.accountant.store import SLOW_SECONDS, StoreError
from pinfold.parts.queues.accounting.resize_check import Unready
from pinfold.parts.queues.accounting.unchecked import ReplicaFacts, find_obstacle
from pinfold.parts.queues.formats.admission_review import (
    MAX_BYTES,
    AdmissionAnswer,
    AdmissionRequest,
    ReviewedPodError,
    ReviewError,
    decode_review,
    encode_answer,
    reviewed_pods,
)
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.servers.connections import WEBHOOK
from pinfold.support.servers.http import HTTPLimits
from pinfold.support.servers.routes import AsyncPostRoute, Request, Response

log = logging.getLogger(__name__)

PATH = "/validate-resize"
JSON = "application/json"
_FORWARDING_THREADS = 16
_NO_HOLDER = "the queue accountant's leader replica is unavailable"

# The API server opens one connection per concurrent review and closes idle ones after 90 seconds (Go's transport), so
# the idle timeout here is longer. The body timeout is short enough to respond before the API server gives up.
# Larger reviews are handled one at a time, because a decoded review can take 45 times its size.
LARGE_REVIEW_BYTES = 256 * 1024
WEBHOOK_LIMITS = HTTPLimits(connections=WEBHOOK, idle_seconds=120.0, body_seconds=3.0, large_bodies=16)


class ResizeWebhook:
    """The handler of AdmissionReview requests for pod resizes.

    fail_open: True admits a resize that cannot be checked or decoded, with a warning, as KAI does. False rejects it.
    standby_reason: returns why this replica is a standby, or "" if it is the leader. A standby does not check upsizes.
    forward_review: forwards a review to the leader; returns None if this replica has become the leader, or raises StandbyError.
    known_pods_only: if True, an upsize is neither checked nor reserved unless the pod is in the API server watch cache.
    """

    def __init__(
        self,
        service: AccountantService,
        counters: Counters,
        *,
        fail_open: bool = True,
        standby_reason: Callable[[], str] = lambda: "",
        forward_review: Callable[[Request], Awaitable[Response | None]] | None = None,
        known_pods_only: bool = False,
    ) -> None:
        self._forward_review = forward_review
        self._known_pods_only = known_pods_only
        self._service = service
        self._counters = counters
        self._fail_open = fail_open
        self._standby = standby_reason
        self._large_review = asyncio.Lock()
        self._commits = _LedgerWriteWaiter(service.start_ledger_write)

    def build_post_route(self) -> AsyncPostRoute:
        """Return the POST handler to register under PATH."""
        return AsyncPostRoute(self.handle_review, MAX_BYTES)

    async def handle_review(self, request: Request) -> Response:
        """Handle one AdmissionReview. Respond with HTTP 400 if the body cannot be decoded, since its UID is then unknown."""
        begin = time.perf_counter()
        async with self._large_review if len(request.body) > LARGE_REVIEW_BYTES else nullcontext():
            return await self._handle_review(request, begin)

    async def _handle_review(self, request: Request, begin: float) -> Response:
        try:
            review = decode_review(request.body)
        except ReviewError as error:
            self._count_review("rejected", UNREADABLE)
            return Response(f"{error}\n", status=400)
        answer, reason = await self._decide_admission(review)
        if reason == STANDBY and request.forwarded:
            return Response(f"{self._standby()}\n", status=HTTPStatus.MISDIRECTED_REQUEST)
        if reason == STANDBY and self._forward_review is not None:
            try:
                if (forwarded := await self._forward_review(request)) is not None:
                    return forwarded  # the leader has already counted and logged this review
            except StandbyError:  # the details name replicas and addresses, so only the log and /readyz show them
                answer = self._unavailable_response(f"{review.namespace}/{review.name}", _NO_HOLDER)
            else:
                answer, reason = await self._decide_admission(review)
        self._count_review("admitted" if answer.allowed else "rejected", reason)
        self._log_rejection(review, answer, reason)
        body = encode_answer(review.uid, answer, review.version)
        self._counters.observe(REVIEW_SECONDS, time.perf_counter() - begin)
        # close the connection, so that the next review may reach a replica that can check it
        last = reason in (STANDBY, UNREADY) or (self._forward_review is None and bool(self._standby()))
        return Response(body, JSON, last=last)

    async def _decide_admission(self, review: AdmissionRequest) -> tuple[AdmissionAnswer, str]:
        if not review.is_pod_resize:
            return AdmissionAnswer(True), NOT_A_RESIZE
        try:
            old, new = reviewed_pods(review)
        except ReviewedPodError as error:
            return self._apply_failure_policy(
                f"{review.namespace}/{review.name}", str(error), 400, "BadRequest"
            ), UNREADABLE
        if not old.status.phase:
            text = "incomplete review: oldObject has no status.phase"
            return self._apply_failure_policy(old.namespaced_name, text, 400, "BadRequest"), UNREADABLE
        why = self._standby()
        unknown = self._known_pods_only and not self._service.is_pod_known(old)
        try:
            verdict, durable = self._service.begin_resize_review(
                old, new, reserve=not (review.dry_run or why or unknown)
            )
            if durable is not None:
                async with asyncio.timeout(SLOW_SECONDS):
                    await self._commits.wait(durable)
        except StoreError, TimeoutError:
            # Reject even with failOpen: without a reservation, the same quota could be admitted twice.
            text = (
                f"resize rejected: pod {old.namespaced_name}: the reservation ledger cannot be written; try again later"
            )
            return AdmissionAnswer(False, text, 500, "InternalError"), LEDGER_WRITE
        replica = ReplicaFacts(
            standby=why or self._standby(),  # check again: leadership may have expired during the write
            forwards=self._forward_review is not None,
            pod_unknown=Unready.POD_UNKNOWN if unknown else "",
            unready=verdict.why_unready,
        )
        if (obstacle := find_obstacle(verdict.answer, replica)) is not None:
            reason = STANDBY if obstacle.needs_leader else UNREADY
            return self._unavailable_response(old.namespaced_name, obstacle.cause), reason
        return _build_admission_response(verdict), verdict.answer.reason.name

    def _unavailable_response(self, pod_name: str, cause: str) -> AdmissionAnswer:
        return replace(self._apply_failure_policy(pod_name, cause, 503, "ServiceUnavailable"), retry_seconds=1)

    def _apply_failure_policy(self, pod_name: str, cause: str, status_code: int, status_reason: str) -> AdmissionAnswer:
        if self._fail_open:
            return AdmissionAnswer(True, warnings=[f"pinfold: admitted without a queue quota check: {cause}"])
        return AdmissionAnswer(
            False,
            f"resize rejected: pod {pod_name}: cannot be checked: {cause}; try again later",
            status_code,
            status_reason,
        )

    def _count_review(self, result: str, reason: str) -> None:
        self._counters.add(REVIEWS, answer=result, reason=reason)

    def _log_rejection(self, review: AdmissionRequest, response: AdmissionAnswer, reason: str) -> None:
        """Log a rejected resize. Ledger write errors are skipped, because the journal already logs them."""
        if not response.allowed and reason != LEDGER_WRITE:
            log_event(
                log,
                logging.INFO,
                "resize rejected",
                pod=f"{review.namespace}/{review.name}",
                reason=reason,
                message=response.message,
            )


class _LedgerWriteWaiter:
    """A helper that lets concurrent admission reviews await the same ledger write on the event loop.

    start_write: starts writing the queued entries.
    """

    def __init__(self, start_write: Callable[[], None]) -> None:
        self._start_write = start_write
        self._done: Future[None] | None = None
        self._waiting: asyncio.Future[None] | None = None

    async def wait(self, write_future: Future[None]) -> None:
        """Wait for a ledger write and raise its error, if any.

        The write starts after the event loop has run its ready callbacks, so that concurrent reviews share one write.
        """
        if self._waiting is None or self._done is not write_future:
            self._done, self._waiting = write_future, asyncio.wrap_future(write_future)
            asyncio.get_running_loop().call_soon(self._start_write)
        await asyncio.shield(self._waiting)  # one client's disconnect must not cancel the others


def _build_admission_response(verdict: ReviewResult) -> AdmissionAnswer:
    found = verdict.answer
    audit = {"reason": found.reason.name}
    if found.group is not None:
        audit["queue"] = found.group.queue
    return AdmissionAnswer(found.allowed, "" if found.allowed else found.message, audit=audit)


class ReviewForwarder:
    """Forwards admission reviews from a standby to the leader. It has dedicated threads, so queries cannot delay a review."""

    def __init__(self, forward: Forward) -> None:
        self._forward = forward
        self.threads = ThreadPoolExecutor(_FORWARDING_THREADS, "forward-reviews")

    async def send_to_leader(self, request: Request) -> Response | None:
        """Forward a review, and return the leader's response or None if this replica has become the leader."""
        arguments = replace(request, path=REVIEW_PATH), time.monotonic() + WAIT_SECONDS, WAIT_SECONDS
        try:
            async with asyncio.timeout(2 * WAIT_SECONDS):  # below the shipped webhook's timeoutSeconds
                response = await asyncio.get_running_loop().run_in_executor(self.threads, self._forward, *arguments)
        except TimeoutError as error:
            raise StandbyError("timed out waiting for the lease holder") from error
        if response is not None and response.status != HTTPStatus.OK:
            raise StandbyError(f"the lease holder responded with HTTP {response.status}")
        return response
