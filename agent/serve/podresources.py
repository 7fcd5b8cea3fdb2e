"""Serves PodResources on unix sockets, from bytes that were made when the node last changed.

One socket per configured client group, each with its own rate limit, so that a busy group takes nothing from the others. The
kubelet has one socket and one limit. Source: kubelet apis/podresources/server_v1.go, server_v1alpha1.go, grpc/ratelimit.go.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias
from urllib.parse import quote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from agent.formats.podresources import Answers
from agent.proto import podresources_v1_pb2 as v1
from agent.proto import podresources_v1alpha1_pb2 as v1alpha1
from agent.serve.connections import POD_RESOURCES, ConnectionBudget
from agent.serve.grpc import TOO_MANY_UNREAD, ServerBounds, Unread, bounded_server
from agent.serve.loop import ServingLoop
from agent.serve.sockets import SocketAccess, SocketFile, SocketPathError


@dataclass(frozen=True, slots=True)
class RateLimit:
    """How many calls are allowed."""

    per_second: float  # in the long run
    burst: int  # at once


class TokenBucket:
    """Fills with `per_second` tokens up to `burst`; a call takes one or is refused. For one thread.

    The kubelet limits PodResources in the same way (golang.org/x/time/rate, Allow).
    """

    def __init__(self, limit: RateLimit, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit = limit
        self._clock = clock
        self._tokens = float(limit.burst)
        self._filled_at = clock()

    def take(self) -> bool:
        """Whether one more call is allowed now."""
        now = self._clock()
        self._tokens = min(self._limit.burst, self._tokens + (now - self._filled_at) * self._limit.per_second)
        self._filled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


KUBELET_LIMIT = RateLimit(per_second=100.0, burst=10)
RATE_LIMITED = "rejected by rate limit"  # the kubelet's text
UNREAD_BYTES = 16 * 1024 * 1024
# The largest real request holds two names, 320 bytes. So many calls that one refused for them would be over the rate limit, too.
BOUNDS = ServerBounds(connections=POD_RESOURCES, streams=8, request_bytes=4096, calls=1000)
_STOP_SECONDS = 1.0  # for calls that are being answered; an answer that is not read by then is dropped
_OPTIONS = (
    # One that answers pings but opens no flow-control window ends with its connection. Others reconnect without noticing.
    ("grpc.max_connection_age_ms", 600_000),
    ("grpc.max_connection_age_grace_ms", 10_000),
)

_Context: TypeAlias = grpc.aio.ServicerContext[bytes, bytes]
_Handler: TypeAlias = Callable[[bytes, _Context], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One socket, for one group of clients."""

    access: SocketAccess
    client_group: str = "default"  # a label of the metrics
    limit: RateLimit | None = KUBELET_LIMIT
    unread_bytes: int = UNREAD_BYTES  # of answers that clients have not read; further calls are refused


@dataclass(frozen=True, slots=True)
class CallKind:
    """Calls that are counted together."""

    client_group: str
    api_version: str
    method: str
    code: str  # the gRPC status of the answer, a name of StatusCode


class _RefusedError(Exception):
    """A call that is answered with an error."""

    def __init__(self, code: grpc.StatusCode, text: str) -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True, slots=True)
class Method:
    """One method of the services."""

    api_version: str
    name: str
    request: type[Message]
    answer: Callable[[Answers, Message], bytes]  # raises _RefusedError where there is none


def _get(answers: Answers, request: Message) -> bytes:
    assert isinstance(request, v1.GetPodResourcesRequest)
    answer = answers.get.get((request.pod_namespace, request.pod_name))
    if answer is None:
        # The kubelet returns a plain Go error here, which gRPC sends as UNKNOWN.
        text = f"pod {request.pod_name} in namespace {request.pod_namespace} not found"
        raise _RefusedError(grpc.StatusCode.UNKNOWN, text)
    return answer


METHODS = (
    Method("v1", "List", v1.ListPodResourcesRequest, lambda answers, _: answers.list),
    Method("v1", "GetAllocatableResources", v1.AllocatableResourcesRequest, lambda answers, _: answers.allocatable),
    Method("v1", "Get", v1.GetPodResourcesRequest, _get),
    Method("v1alpha1", "List", v1alpha1.ListPodResourcesRequest, lambda answers, _: answers.list_v1alpha1),
)


class PodResourcesServer:
    """Serves PodResources on every endpoint between `start` and `stop`. `publish` may be called from any thread."""

    def __init__(self, loop: ServingLoop, endpoints: Sequence[Endpoint]) -> None:
        self._loop = loop
        self._answers = Answers()
        self._servings = [_Serving(endpoint, lambda: self._answers) for endpoint in endpoints]

    @property
    def is_lost(self) -> bool:
        """Whether the file of a socket was removed; `stop` and `start` make it again."""
        return any(serving.is_lost for serving in self._servings)

    def start(self, answers: Answers | None = None) -> None:
        """Begin to answer, as before without `answers`. Raises SocketInUseError or SocketPathError, and then serves nothing."""
        self.publish(answers or self._answers)
        try:
            for serving in self._servings:
                self._loop.run(serving.start(self._loop.budget))
        except BaseException:
            self.stop()
            raise

    def publish(self, answers: Answers) -> None:
        """Replace the answers."""
        self._answers = answers

    def stop(self) -> None:
        """Remove the sockets, let calls that are being answered end, and close."""
        for serving in self._servings:
            self._loop.run(serving.stop())

    def calls(self) -> Mapping[CallKind, int]:
        """How many calls were answered since the start, by kind; every method of every endpoint has an entry for OK."""
        copies = [dict(serving.calls) for serving in self._servings]  # in one step each: calls go on meanwhile
        return {kind: count for copy in copies for kind, count in copy.items()}


class _Serving:
    """One endpoint's socket, server, limits and counters. Lives on the event loop."""

    def __init__(self, endpoint: Endpoint, answers: Callable[[], Answers]) -> None:
        self._endpoint = endpoint
        self._answers = answers
        self._file = SocketFile(endpoint.access)
        self._bucket = TokenBucket(endpoint.limit) if endpoint.limit else None
        self._unread = Unread(endpoint.unread_bytes)
        self._server: grpc.aio.Server | None = None
        self.calls: Counter[CallKind] = Counter({self._kind(method, grpc.StatusCode.OK): 0 for method in METHODS})

    @property
    def is_lost(self) -> bool:
        return self._file.is_lost

    async def start(self, budget: ConnectionBudget) -> None:
        path = self._file.claim()
        server = bounded_server(BOUNDS, budget, _OPTIONS)
        server.add_generic_rpc_handlers(tuple(self._services()))
        try:
            server.add_insecure_port(f"unix:{quote(str(path))}")
        except RuntimeError as error:
            raise SocketPathError(self._endpoint.access.path, f"cannot listen: {error}", "see the log above") from error
        self._server = server
        await server.start()
        self._file.expose()

    async def stop(self) -> None:
        self._file.release()
        if self._server is not None:
            await self._server.stop(_STOP_SECONDS)
            self._server = None

    def _services(self) -> list[grpc.GenericRpcHandler[bytes, bytes]]:
        services: dict[str, dict[str, grpc.RpcMethodHandler[bytes, bytes]]] = {}
        for method in METHODS:
            handlers = services.setdefault(f"{method.api_version}.PodResourcesLister", {})
            # Without serializers the handler gets and returns the message bytes as they are.
            handlers[method.name] = grpc.unary_unary_rpc_method_handler(self._handler(method))
        return [grpc.method_handlers_generic_handler(service, handlers) for service, handlers in services.items()]

    def _handler(self, method: Method) -> _Handler:
        ok = self._kind(method, grpc.StatusCode.OK)

        async def handle(request: bytes, context: _Context) -> bytes:
            try:
                answer = self._answer(method, request, context)
            except _RefusedError as refusal:
                self.calls[self._kind(method, refusal.code)] += 1
                await context.abort(refusal.code, str(refusal))
            self.calls[ok] += 1
            return answer

        return handle

    def _answer(self, method: Method, request: bytes, context: _Context) -> bytes:
        if self._bucket is not None and not self._bucket.take():
            raise _RefusedError(grpc.StatusCode.RESOURCE_EXHAUSTED, RATE_LIMITED)
        try:
            message = method.request.FromString(request)
        except DecodeError as error:
            text = f"grpc: error unmarshalling request: {error}"
            raise _RefusedError(grpc.StatusCode.INTERNAL, text) from error
        answer = method.answer(self._answers(), message)
        if not self._unread.take(len(answer), context):
            raise _RefusedError(grpc.StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_UNREAD)
        return answer

    def _kind(self, method: Method, code: grpc.StatusCode) -> CallKind:
        return CallKind(self._endpoint.client_group, method.api_version, method.name, code.name)
