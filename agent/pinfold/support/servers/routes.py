"""The request, response and route types of the HTTP servers, and the health check routes."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field

from pinfold.model.text.safe_text import visible
from pinfold.support.servers.health import HealthCheckResult, HealthChecks

TEXT = "text/plain; charset=utf-8"
VIA = "1.1 pinfold"


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request."""

    path: str  # without the query string
    query: Mapping[str, str] = frozendict()  # the last value of each parameter; "" if it has no value
    method: str = "GET"  # GET, HEAD or POST
    body: bytes = b""
    peer: str = ""  # common name of the client certificate; "" if there is none
    groups: tuple[str, ...] = ()  # organizations of the client certificate
    token: str = field(default="", repr=False)  # the bearer token
    forwarded: bool = False  # forwarded by another pinfold server, according to the Via header


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. A string body is sent as UTF-8."""

    body: str | bytes
    content_type: str = TEXT
    status: int = 200
    headers: Mapping[str, str] = frozendict()
    last: bool = False  # close the connection afterwards, so that the client may reconnect to another server


type Route = Callable[[Request], Response]
type LoopRoute = Callable[[Request], Awaitable[Response]]
# Checks a request before its body is read. Returns the request to handle, or a response that rejects it.
type Guard = Callable[[Request], Awaitable[Request | Response]]


@dataclass(frozen=True, slots=True)
class PooledRoute:
    """A route that runs in its own thread pool instead of the event loop's default pool."""

    route: Route
    threads: Executor

    def __call__(self, request: Request) -> Response:
        return self.route(request)


@dataclass(frozen=True, slots=True)
class InlineRoute:
    """A route that never blocks. It runs on the event loop, so it responds even if all worker threads are busy."""

    route: Route

    def __call__(self, request: Request) -> Response:
        return self.route(request)


@dataclass(frozen=True, slots=True)
class PostRoute:
    """A POST handler that runs in a worker thread."""

    route: Route
    max_bytes: int
    threads: Executor | None = None  # None: the loop's default pool
    is_query: bool = False  # it changes nothing, so it may be stopped when its client has gone


@dataclass(frozen=True, slots=True)
class AsyncPostRoute:
    """A POST handler that runs on the event loop. It must not run for more than about a millisecond between awaits."""

    route: LoopRoute
    max_bytes: int


def bearer_token(authorization: str) -> str:
    """Return the bearer token from an Authorization header, or an empty string if the header uses another scheme."""
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def health_routes(health_checks: HealthChecks, *, reasons: bool = True) -> Mapping[str, Route]:
    """Return the routes /livez, /readyz and /healthz (an alias of /livez), which respond in Kubernetes' text format.

    The individual checks are listed with `?verbose`, and whenever one fails.

    reasons: include the reason of each check, which can contain pod and file names.
    """

    def redact_reasons(checks: Mapping[str, HealthCheckResult]) -> Mapping[str, HealthCheckResult]:
        return checks if reasons else {name: HealthCheckResult(check.ok) for name, check in checks.items()}

    def serve_liveness(request: Request) -> Response:
        return _health_response(request, redact_reasons(health_checks.liveness_results()))

    def serve_readiness(request: Request) -> Response:
        return _health_response(request, redact_reasons(health_checks.readiness_results()))

    return {
        "/livez": InlineRoute(serve_liveness),
        "/healthz": InlineRoute(serve_liveness),
        "/readyz": InlineRoute(serve_readiness),
    }


def _health_response(request: Request, checks: Mapping[str, HealthCheckResult]) -> Response:
    ok = all(check.ok for check in checks.values())
    if ok and "verbose" not in request.query:
        return Response("ok")
    verdict = f"{request.path.lstrip('/')} check {'passed' if ok else 'failed'}"
    return Response("\n".join([*_format_check_results(checks.items()), verdict, ""]), status=200 if ok else 503)


def _format_check_results(checks: Iterable[tuple[str, HealthCheckResult]]) -> Iterable[str]:
    for name, check in checks:
        reason = f": {visible(check.reason)}" if check.reason else ""  # some reasons quote untrusted manifests
        yield f"[{'+' if check.ok else '-'}]{name} {'ok' if check.ok else 'failed'}{reason}"
