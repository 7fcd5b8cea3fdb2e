"""The accountant's HTTP API: answers as JSON, text or a page. Clients that may do so also send node reports and release nodes."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus

from agent.accountant.forwarding import WAIT_SECONDS, Forward
from agent.accountant.metrics import REFUSED, REPORTS
from agent.accountant.questions import Answer, BusyError, NotInSyncError, QueueQuestions, StandbyError, UnknownNameError
from agent.accountant.service import AccountantService
from agent.errors import AgentError
from agent.formats.fields import Field, FieldError
from agent.formats.safe_text import visible
from agent.queues.accounting.node_report import MAX_BYTES as MAX_REPORT_BYTES
from agent.queues.accounting.node_report import NodeReport, ReportError, decode_report
from agent.queues.accounting.permissions import NODE_PREFIX
from agent.queues.accounting.sources import Taken
from agent.queues.accounting.what_if import MAX_BYTES as MAX_QUESTION_BYTES
from agent.queues.accounting.what_if import (
    QuestionError,
    parse_question,
)
from agent.queues.output.page import HEADERS, render_page
from agent.serve.routes import LoopPosting, PooledRoute, Posting, Request, Response, Route
from agent.serve.series import Counters

JSON = "application/json"
HTML = "text/html; charset=utf-8"
_MAX_RELEASE_BYTES = 4096
QUERY_SECONDS = 120.0  # for the holder to answer a forwarded query; a simulation can take long
_MAX_HEARTBEAT_BYTES = 8192
_REPORT_SECONDS = 5.0
_UNAVAILABLE = (StandbyError, NotInSyncError, BusyError)


class QueueAPI:
    """The routes of one accountant. forward: how a standby reaches the Lease holder; None if it does not.

    Python runs one thread at a time, and each busy one delays reviews. So one thread serves all reads, and two all reports.
    """

    def __init__(
        self, questions: QueueQuestions, service: AccountantService, counters: Counters, forward: Forward | None = None
    ) -> None:
        self._questions = questions
        self._service = service
        self._counters = counters
        self._forward = forward
        self.reads = ThreadPoolExecutor(1, "reads")
        self._reports = ThreadPoolExecutor(2, "reports")

    def close(self) -> None:
        """Cancel the requests that have not started."""
        for threads in (self.reads, self._reports):
            threads.shutdown(cancel_futures=True)

    def routes(self) -> Mapping[str, Route]:
        """What only reads."""
        asked = self._questions
        routes = {
            "/": self._page,
            "/v1/queues": _reading(lambda request: asked.queues(_shard(request))),
            "/v1/queue": _reading(lambda request: asked.queue(request.query.get("name", ""), _shard(request))),
            "/v1/fair-shares": _reading(lambda request: asked.fair_shares(_shard(request))),
            "/v1/reservations": _reading(lambda _: asked.reservations()),
            "/v1/nodes": _reading(lambda _: asked.nodes()),
        }
        return {path: PooledRoute(self._at_holder(route), self.reads) for path, route in routes.items()}

    def questions(self) -> Mapping[str, Posting]:
        """What reads, but asks with a body."""

        def posting(ask: Callable[[object], Answer], threads: Executor | None = None) -> Posting:
            route = self._at_holder(_reading(lambda request: ask(parse_question(request.body))))
            return Posting(route, MAX_QUESTION_BYTES, threads)

        asked = self._questions
        return {
            "/v1/check-resize": posting(asked.check_resize, self.reads),
            "/v1/reclaim": posting(asked.reclaim),
            "/v1/simulate": posting(asked.simulate),
        }

    def intake(self) -> Mapping[str, Posting | LoopPosting]:
        """What changes something: node reports, and the release of a node. Only for authorized clients."""
        return {
            "/v1/reports": LoopPosting(self._report, MAX_REPORT_BYTES),
            "/v1/release": Posting(self._at_holder(self._release), _MAX_RELEASE_BYTES),
        }

    def _at_holder(self, route: Route) -> Route:
        return error_responses(lambda request: self._forwarded(request, WAIT_SECONDS, QUERY_SECONDS) or route(request))

    def _forwarded(self, request: Request, wait_seconds: float, timeout_seconds: float) -> Response | None:
        """Return the holder's response; None if this replica is to answer. Raises StandbyError."""
        if self._forward is None or request.forwarded:
            return None
        return self._forward(request, time.monotonic() + wait_seconds, timeout_seconds)

    def _page(self, request: Request) -> Response:
        self._questions.answers()
        return Response(render_page(self._service.view(_shard(request))), HTML, headers=HEADERS)

    async def _report(self, request: Request) -> Response:
        """Answer {"taken": "applied" | "old" | "gap"}; after a gap the node sends a full report.

        A heartbeat is answered on the event loop, which saves waking a thread.
        """
        if len(request.body) <= _MAX_HEARTBEAT_BYTES:
            with suppress(ReportError, StandbyError):
                self._questions.answers()
                report = decode_report(request.body)
                if _may_report(request.peer, report.node) and self._service.take_heartbeat(report):
                    return self._taken(report, Taken.OLD)
        take = error_responses(self._take_report)
        return await asyncio.get_running_loop().run_in_executor(self._reports, take, request)

    def _take_report(self, request: Request) -> Response:
        """A standby forwards the report, or rejects it: the node's next connection may reach the holder."""
        if self._forward is None:
            self._questions.answers()
        try:
            report = decode_report(request.body)
        except ReportError:
            self._counters.add(REPORTS, taken=REFUSED)
            raise
        if not _may_report(request.peer, report.node):
            self._counters.add(REPORTS, taken=REFUSED)
            text = f"a client of the name {request.peer!r} does not report for node {report.node}"
            return error_response(text, HTTPStatus.FORBIDDEN)
        if (forwarded := self._forwarded(request, 0, _REPORT_SECONDS)) is not None:
            return forwarded
        self._questions.answers()
        return self._taken(report, self._service.take_report(report))

    def _taken(self, report: NodeReport, taken: Taken) -> Response:
        self._counters.add(REPORTS, taken=taken.value)
        document: dict[str, object] = {"taken": taken.value}
        if taken is not Taken.GAP:
            document |= {"epoch": str(report.stamp[0]), "generation": report.stamp[1]}
        if (seconds := int(self._service.heartbeat_seconds())) > 0:
            document["beatSeconds"] = seconds
        return _json(document)

    def _release(self, request: Request) -> Response:
        self._questions.answers()
        try:
            field = Field(json.loads(request.body)).get("node")
            name = field.text(253)
        except (ValueError, RecursionError, FieldError) as error:
            raise QuestionError(f'{{"node": NAME}} is expected: {error}') from error
        if not self._service.release(name):
            raise UnknownNameError(f"no such node: {name}")
        return _json({"released": name})


def _shard(request: Request) -> str:
    return request.query.get("shard", "")


def _may_report(peer: str, node: str) -> bool:
    """peer: as `Authorizer.guard` has set it; empty on the unix socket."""
    return not peer.startswith(NODE_PREFIX) or peer == f"{NODE_PREFIX}{node}"


def error_responses(route: Route) -> Route:
    """Wrap a route so that an AgentError becomes a response."""

    def answer(request: Request) -> Response:
        try:
            return route(request)
        except AgentError as error:
            if request.forwarded and isinstance(error, StandbyError):
                return error_response(str(error), HTTPStatus.MISDIRECTED_REQUEST)
            # agents keep their connections: the next one may reach the replica that answers
            return replace(error_response(str(error), _status(error), error.hint), last=isinstance(error, StandbyError))

    return answer


def _status(error: AgentError) -> HTTPStatus:
    if isinstance(error, _UNAVAILABLE):
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.NOT_FOUND if isinstance(error, UnknownNameError) else HTTPStatus.BAD_REQUEST


def _reading(ask: Callable[[Request], Answer]) -> Route:
    """JSON; text with ?output=text; {"answer": JSON, "text": text} of the same moment with ?output=both."""

    def route(request: Request) -> Response:
        answer = ask(request)
        output = request.query.get("output")
        if answer.lines is None or output not in ("text", "both"):
            return _json(answer.encoded())
        text = "".join(f"{visible(line)}\n" for line in answer.lines())
        return Response(text) if output == "text" else _json({"answer": answer.encoded(), "text": text})

    return route


def _json(document: object, status: int = 200) -> Response:
    return Response(json.dumps(document, separators=(",", ":")) + "\n", JSON, status)


def error_response(text: str, status: int, hint: str = "") -> Response:
    """Return an error in the API's JSON form."""
    return _json({"error": text, **({"hint": hint} if hint else {})}, status)
