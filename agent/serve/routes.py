"""What an HTTP server's handlers see and return, where each kind runs, and the handlers of probes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field

from agent.formats.safe_text import visible
from agent.serve.health import Check, HealthChecks

TEXT = "text/plain; charset=utf-8"
VIA = "1.1 pinfold"


@dataclass(frozen=True, slots=True)
class Request:
    """A request that a route answers."""

    path: str  # without query
    query: Mapping[str, str] = field(default_factory=dict)  # the last value of each name, "" where it has none
    method: str = "GET"  # or HEAD, POST
    body: bytes = b""
    peer: str = ""  # common name of the client's certificate, "" without one
    groups: tuple[str, ...] = ()  # the organizations of that certificate
    token: str = field(default="", repr=False)  # the bearer token
    forwarded: bool = False  # by another pinfold server, which says so in the Via header


@dataclass(frozen=True, slots=True)
class Response:
    """An answer; text is sent as UTF-8."""

    body: str | bytes
    content_type: str = TEXT
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    last: bool = False  # the connection ends with it: the client's next one may reach another server


Route = Callable[[Request], Response]
LoopRoute = Callable[[Request], Awaitable[Response]]
# Sees a request before its body is read. Returns the request to answer, or the response that rejects it.
Guard = Callable[[Request], Awaitable[Request | Response]]


@dataclass(frozen=True, slots=True)
class PooledRoute:
    """A route that runs in the given threads instead of the loop's default pool."""

    route: Route
    threads: Executor

    def __call__(self, request: Request) -> Response:
        return self.route(request)


@dataclass(frozen=True, slots=True)
class InlineRoute:
    """A route that never blocks. It runs on the event loop, so it responds while all worker threads are busy."""

    route: Route

    def __call__(self, request: Request) -> Response:
        return self.route(request)


@dataclass(frozen=True, slots=True)
class Posting:
    """What answers POST of a path, in a worker thread."""

    route: Route
    max_bytes: int
    threads: Executor | None = None  # None: the loop's default pool


@dataclass(frozen=True, slots=True)
class LoopPosting:
    """What answers POST of a path on the event loop itself: between two awaits about a millisecond at most."""

    route: LoopRoute
    max_bytes: int


def bearer_token(authorization: str) -> str:
    """Return the token in the value of an Authorization header; empty for other schemes."""
    scheme, _, token = authorization.partition(" ")
    return token.strip() if scheme.lower() == "bearer" else ""


def health_routes(health_checks: HealthChecks, *, reasons: bool = True) -> Mapping[str, Route]:
    """The answers to probes, in Kubernetes' own text form: /livez, /healthz (the same, the older name) and /readyz.

    `?verbose` lists the checks, and so does every failure. reasons: include them; they can name pods and files.
    """

    def shown(checks: Mapping[str, Check]) -> Mapping[str, Check]:
        return checks if reasons else {name: Check(check.ok) for name, check in checks.items()}

    def live(request: Request) -> Response:
        return _answer(request, shown(health_checks.live()))

    def ready(request: Request) -> Response:
        return _answer(request, shown(health_checks.ready()))

    return {"/livez": InlineRoute(live), "/healthz": InlineRoute(live), "/readyz": InlineRoute(ready)}


def _answer(request: Request, checks: Mapping[str, Check]) -> Response:
    ok = all(check.ok for check in checks.values())
    if ok and "verbose" not in request.query:
        return Response("ok")
    verdict = f"{request.path.lstrip('/')} check {'passed' if ok else 'failed'}"
    return Response("\n".join([*_lines(checks.items()), verdict, ""]), status=200 if ok else 503)


def _lines(checks: Iterable[tuple[str, Check]]) -> Iterable[str]:
    for name, check in checks:
        reason = f": {visible(check.reason)}" if check.reason else ""  # manifests are quoted in some
        yield f"[{'+' if check.ok else '-'}]{name} {'ok' if check.ok else 'failed'}{reason}"
