"""The accountant's HTTP API: queries, the queue page, node reports and the removal of nodes from accounting.

The accountant stops a reclaim search or a simulation when its client disconnects, unless a standby has forwarded it. A
misspelled `dryRun`, a value that is not a boolean, and a dry run of `/v1/release` get status 400.
"""

import asyncio
import json
import re
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from http import HTTPStatus
from urllib.parse import quote

from pinfold.errors import AgentError, BadInputError
from pinfold.model.eviction import Eviction
from pinfold.model.text.safe_text import visible
from pinfold.model.text.spelling import find_similar
from pinfold.occupancy.formats.report import encode_priority_classes, encode_queue_answers
from pinfold.parts.queues.accountant.forwarding import WAIT_SECONDS, Forward
from pinfold.parts.queues.accountant.metrics import REFUSED, REPORTS
from pinfold.parts.queues.accountant.queries import (
    BusyError,
    NotInSyncError,
    QueryResult,
    QueueQueries,
    StandbyError,
    UnknownNameError,
)
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.node_report import MAX_BYTES as MAX_REPORT_BYTES
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportError, decode_report
from pinfold.parts.queues.accounting.permissions import NODE_PREFIX
from pinfold.parts.queues.accounting.sources import Taken
from pinfold.parts.queues.accounting.what_if import MAX_BYTES as MAX_QUESTION_BYTES
from pinfold.parts.queues.accounting.what_if import (
    QuestionError,
    parse_question,
)
from pinfold.parts.queues.display.page import HEADERS, render_page
from pinfold.reconcile.queue_gate import QueueVerdict
from pinfold.status.series import Counters
from pinfold.support.display.terminal_text import MIN_WIDTH
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.servers.routes import AsyncPostRoute, PooledRoute, PostRoute, Request, Response, Route

JSON = "application/json"
HTML = "text/html; charset=utf-8"
MAX_RELEASE_BYTES = 4096
QUERY_SECONDS = 120.0  # timeout of a forwarded query; a simulation can take a long time
_MAX_HEARTBEAT_BYTES = 8192
_REPORT_SECONDS = 5.0
_FORWARDING_THREADS = 16
_TRUE = ("true", "t", "1", "all")  # as in Go, and Kubernetes' dryRun=All
_FALSE = ("false", "f", "0")
_OUTPUTS = ("json", "text", "both")
_UNAVAILABLE = (StandbyError, NotInSyncError, BusyError)


class QueueAPI:
    """The HTTP routes of one accountant.

    One thread handles queries, and two threads handle node reports. More threads would slow down admission reviews,
    because all threads compete for the GIL. Forwarded queries wait in other threads, so a hung leader delays nothing else.

    forward: forwards a request from a standby replica to the leader; None if forwarding is disabled.
    get_evictions: returns the evictions of the agent that hosts the accountant.
    node_page: the URL of that agent's status page.
    """

    def __init__(
        self,
        queries: QueueQueries,
        service: AccountantService,
        counters: Counters,
        forward: Forward | None = None,
        get_evictions: Callable[[], tuple[Eviction, ...]] = tuple,
        node_page: str = "",
    ) -> None:
        self._node_page = node_page
        self._queries = queries
        self._service = service
        self._counters = counters
        self._forward = forward
        self._get_evictions = get_evictions
        self.reads = ThreadPoolExecutor(1, "reads")
        self._reports = ThreadPoolExecutor(2, "reports")
        self._forwards = ThreadPoolExecutor(_FORWARDING_THREADS, "forward-queries")

    def close(self) -> None:
        """Shut down the thread pools, and cancel the requests that are still queued."""
        for threads in (self.reads, self._reports, self._forwards):
            threads.shutdown(cancel_futures=True)

    def read_routes(self) -> Mapping[str, Route]:
        """Return the GET routes."""
        queries = self._queries
        routes = {
            "/": _warn_about_ignored_parameters(self._handle_queue_page, "shard"),
            "/v1/queues": _build_query_route(lambda request: queries.list_queues(_requested_shard(request))),
            "/v1/queue": _build_query_route(
                lambda request: queries.get_queue(request.query.get("name", ""), _requested_shard(request))
            ),
            "/v1/fair-shares": _build_query_route(lambda request: queries.get_fair_shares(_requested_shard(request))),
            "/v1/reservations": _build_query_route(lambda _: queries.list_resize_reservations()),
            "/v1/nodes": _build_query_route(lambda _: queries.list_nodes()),
        }
        return {path: PooledRoute(*self._serve_or_forward(route, self.reads)) for path, route in routes.items()}

    def query_routes(self) -> Mapping[str, PostRoute]:
        """Return the read-only POST routes, which take a query in the request body."""

        def build_post_route(run_query: Callable[[object], QueryResult], executor: Executor | None = None) -> PostRoute:
            route = _build_query_route(lambda request: run_query(_parse_question_with_shard(request)))
            if executor is None:
                return PostRoute(self._wrap_with_leader_forwarding(route), MAX_QUESTION_BYTES, is_query=True)
            route, threads = self._serve_or_forward(route, executor)
            return PostRoute(route, MAX_QUESTION_BYTES, threads, is_query=True)

        queries = self._queries
        return {
            "/v1/check-resize": build_post_route(queries.check_resize, self.reads),
            "/v1/reclaim": build_post_route(queries.find_reclaim_victims),
            "/v1/simulate": build_post_route(queries.simulate_scheduling),
        }

    def write_routes(self) -> Mapping[str, PostRoute | AsyncPostRoute]:
        """Return the POST routes that receive node reports and remove nodes. They require an authorized client."""
        return {
            "/v1/reports": AsyncPostRoute(self._handle_report, MAX_REPORT_BYTES),
            "/v1/release": PostRoute(self._wrap_with_leader_forwarding(self._handle_node_removal), MAX_RELEASE_BYTES),
        }

    def _serve_or_forward(self, route: Route, threads: Executor) -> tuple[Route, Executor]:
        """Return a route that runs `route` in `threads` unless it forwards the request, and the pool to call it in."""
        if self._forward is None:
            return convert_errors_to_responses(route), threads
        return self._wrap_with_leader_forwarding(
            lambda request: threads.submit(route, request).result()
        ), self._forwards

    def _wrap_with_leader_forwarding(self, route: Route) -> Route:
        return convert_errors_to_responses(
            lambda request: self._forward_to_leader(request, WAIT_SECONDS, QUERY_SECONDS) or route(request)
        )

    def _forward_to_leader(
        self, request: Request, leader_wait_seconds: float, timeout_seconds: float
    ) -> Response | None:
        """Forward a request and return the Lease holder's response, or None if this replica must handle it.

        Raises StandbyError if no replica is the leader.
        """
        if self._forward is None or request.forwarded:
            return None
        return self._forward(request, time.monotonic() + leader_wait_seconds, timeout_seconds)

    def _handle_queue_page(self, request: Request) -> Response:
        self._queries.require_leader()
        view = self._service.get_shard_view(_requested_shard(request))
        activity = replace(self._service.get_activity(view.part), evictions=self._get_evictions())
        return Response(render_page(view, activity, self._node_page), HTML, headers=HEADERS)

    async def _handle_report(self, request: Request) -> Response:
        """Handle a node report, and respond with the result in the `taken` field.

        The result is "applied", "old" (already applied) or "gap" (an earlier report was missed, so the node must send a
        full report). The field `answers` has the verdict on each pod that awaits its queue. With `?dryRun=true`, nothing
        is applied. Heartbeats are handled on the event loop to avoid waking a thread.
        """
        if len(request.body) <= _MAX_HEARTBEAT_BYTES and not request.query:
            with suppress(ReportError, StandbyError):
                self._queries.require_leader()
                report = decode_report(request.body)
                if _can_report_for_node(request.peer, report.node) and self._service.record_heartbeat(report):
                    return self._acknowledge_report(report, Taken.OLD, {})
        take = convert_errors_to_responses(self._apply_report)
        return await asyncio.get_running_loop().run_in_executor(self._reports, take, request)

    def _apply_report(self, request: Request) -> Response:
        """Decode and apply a node report.

        A standby forwards the report to the leader. If forwarding is disabled, the standby rejects the report, so that
        the node reconnects and may reach the leader directly.
        """
        dry_run = _is_dry_run(request)
        if self._forward is None:
            self._queries.require_leader()
        try:
            report = decode_report(request.body)
        except ReportError:
            self._counters.add(REPORTS, taken=REFUSED)
            raise
        if not _can_report_for_node(request.peer, report.node):
            self._counters.add(REPORTS, taken=REFUSED)
            text = f"client {request.peer!r} is not allowed to report for node {report.node}"
            return error_response(text, HTTPStatus.FORBIDDEN)
        if (forwarded := self._forward_to_leader(request, 0, _REPORT_SECONDS)) is not None:
            return forwarded
        self._queries.require_leader()
        return self._acknowledge_report(report, *self._service.answer_node_report(report, dry_run=dry_run))

    def _acknowledge_report(self, report: NodeReport, result: Taken, verdicts: Mapping[str, QueueVerdict]) -> Response:
        self._counters.add(REPORTS, taken=result.value)
        document: dict[str, object] = {"taken": result.value}
        if result is not Taken.GAP:
            document |= {"epoch": str(report.stamp[0]), "generation": report.stamp[1]}
        if (seconds := int(self._service.heartbeat_seconds())) > 0:
            document["beatSeconds"] = seconds
        if report.base is None and (classes := self._service.priority_classes):
            document["priorityClasses"] = encode_priority_classes(classes)
        if verdicts:
            document["answers"] = encode_queue_answers(verdicts)
        return _json_response(document)

    def _handle_node_removal(self, request: Request) -> Response:
        self._queries.require_leader()
        _reject_unsupported_dry_run(request, "this request has no dry run")
        try:
            field = Field(json.loads(request.body)).get("node")
            name = field.text(253)
        except (ValueError, RecursionError, FieldError) as error:
            raise QuestionError(f'expected {{"node": NAME}}: {error}') from error
        if not self._service.remove_node(name):
            raise UnknownNameError(f"no such node: {name}")
        return _json_response({"released": name})


def _is_dry_run(request: Request) -> bool:
    """Return the value of `dryRun`. Raises BadInputError if it is in doubt, because the report would then be applied."""
    _reject_unsupported_dry_run(request, "did you mean dryRun?", supported="dryRun")
    value = request.query.get("dryRun", "false")
    if value.lower() not in (*_TRUE, *_FALSE):
        raise BadInputError(f"dryRun: {value[:40]!r} is not a boolean", hint="write dryRun=true, or omit it")
    return value.lower() in _TRUE


def _reject_unsupported_dry_run(request: Request, hint: str, supported: str = "") -> None:
    """Raise BadInputError if another parameter than `supported` looks like a request for a dry run."""
    for name, value in request.query.items():
        if name != supported and value.lower() not in _FALSE and find_similar(name, ("dryRun",), 0.65):
            raise BadInputError(f"{name[:40]!r} is not a parameter of {request.path}", hint=hint)


def _warn_about_ignored_parameters(route: Route, *known_names: str) -> Route:
    """Wrap a query's route to name the parameters that it ignores in a Warning header, as Kubernetes does."""

    def handle(request: Request) -> Response:
        ignored = [quote(name[:40], safe="") for name in request.query if name not in known_names]
        if "output" in known_names and request.query.get("output", "json") not in _OUTPUTS:
            ignored.append(f"output, which must be one of {' '.join(_OUTPUTS)}")
        response = route(request)
        if not ignored:
            return response
        text = f"ignored: {'; '.join(ignored)}. The parameters are {', '.join(known_names)}"
        return replace(response, headers={**response.headers, "Warning": f'299 - "{text}"'})

    return handle


def _requested_shard(request: Request) -> str:
    return request.query.get("shard", "")


def _parse_question_with_shard(request: Request) -> object:
    """Parse the body of a query. The parameter `shard` applies unless the body names a shard."""
    question, shard = parse_question(request.body), _requested_shard(request)
    return {"shard": shard, **question} if shard and isinstance(question, dict) else question


def _can_report_for_node(client_name: str, node: str) -> bool:
    """Return whether a client may report for a node.

    client_name: the client's name as set by `Authorizer.authorize_request`; empty on the Unix socket.
    """
    return not client_name.startswith(NODE_PREFIX) or client_name == f"{NODE_PREFIX}{node}"


def convert_errors_to_responses(route: Route) -> Route:
    """Wrap a route to convert an AgentError to an HTTP error response."""

    def handle(request: Request) -> Response:
        try:
            return route(request)
        except AgentError as error:
            if request.forwarded and isinstance(error, StandbyError):
                return error_response(str(error), HTTPStatus.MISDIRECTED_REQUEST)
            # Close the connection, so that the agent reconnects and may reach the leader.
            return replace(
                error_response(str(error), _http_status_for_error(error), error.hint),
                last=isinstance(error, StandbyError),
            )

    return handle


def _http_status_for_error(error: AgentError) -> HTTPStatus:
    if isinstance(error, _UNAVAILABLE):
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.NOT_FOUND if isinstance(error, UnknownNameError) else HTTPStatus.BAD_REQUEST


def _build_query_route(run_query: Callable[[Request], QueryResult]) -> Route:
    """Wrap a query in a route that encodes its result.

    The response is JSON by default, text with ?output=text, and {"answer": JSON, "text": text} with ?output=both.
    With ?width=COLUMNS, the text's table fits in that many columns.
    """

    def route(request: Request) -> Response:
        width = request.query.get("width")
        if width is not None and not (re.fullmatch("[0-9]{1,5}", width) and int(width) >= MIN_WIDTH):
            raise BadInputError(
                f"width: {width} is not a number from {MIN_WIDTH} to 99999", hint="omit it for whole lines"
            )
        answer = run_query(request)
        output = request.query.get("output")
        if answer.lines is None or output not in ("text", "both"):
            return _json_response(answer.encoded())
        text = "".join(f"{visible(line)}\n" for line in answer.lines(int(width) if width else None))
        return Response(text) if output == "text" else _json_response({"answer": answer.encoded(), "text": text})

    return _warn_about_ignored_parameters(route, "name", "shard", "output", "width")


def _json_response(document: object, status: int = 200) -> Response:
    return Response(json.dumps(document, separators=(",", ":")) + "\n", JSON, status)


def error_response(message: str, status: int, hint: str = "") -> Response:
    """Return an HTTP error response whose JSON body contains the message and an optional hint."""
    return _json_response({"error": message, **({"hint": hint} if hint else {})}, status)
