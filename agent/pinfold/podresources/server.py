"""Serves the PodResources API on unix sockets. Responses are serialized in advance, whenever the node changes.

Each configured client group has its own socket and rate limit, so that a busy group cannot starve the others. The kubelet
has one socket and one limit. Source: kubelet apis/podresources/server_v1.go, server_v1alpha1.go, grpc/ratelimit.go.
"""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from urllib.parse import quote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message

from pinfold.podresources.encoding import Answers
from pinfold.podresources.endpoints import Endpoint, RateLimit
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1
from pinfold.support.servers.connections import POD_RESOURCES, ConnectionBudget
from pinfold.support.servers.grpc import TOO_MANY_UNREAD, GRPCServerLimits, UnreadResponseLimiter, create_limited_server
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketFile, SocketPathError


class TokenBucket:
    """A token bucket rate limiter. Not thread-safe.

    The kubelet limits PodResources in the same way (golang.org/x/time/rate, Allow).
    """

    def __init__(self, limit: RateLimit, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit = limit
        self._clock = clock
        self._tokens = float(limit.burst)
        self._filled_at = clock()

    def try_acquire(self) -> bool:
        """Consume a token if one is available; return whether the call is allowed."""
        now = self._clock()
        self._tokens = min(self._limit.burst, self._tokens + (now - self._filled_at) * self._limit.per_second)
        self._filled_at = now
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True


RATE_LIMITED = "rejected by rate limit"  # the kubelet's text
# The largest real request has two names, 320 bytes. The call limit is high enough that the rate limit applies first.
BOUNDS = GRPCServerLimits(connections=POD_RESOURCES, streams=8, request_bytes=4096, calls=1000)
_STOP_SECONDS = 1.0  # grace period for calls in progress; responses that are still unread after it are dropped
_OPTIONS = (
    # Disconnects a client that responds to pings but never opens its flow-control window. Others reconnect
    # transparently.
    ("grpc.max_connection_age_ms", 600_000),
    ("grpc.max_connection_age_grace_ms", 10_000),
)

type _Context = grpc.aio.ServicerContext[bytes, bytes]
type _Handler = Callable[[bytes, _Context], Awaitable[bytes]]


@dataclass(frozen=True, slots=True)
class PodResourcesCallLabels:
    """The labels by which PodResources calls are counted."""

    client_group: str
    api_version: str
    method: str
    code: str  # the name of the response's gRPC StatusCode


class _CallRejectedError(Exception):
    """Raised to fail a PodResources call with a gRPC error status."""

    def __init__(self, code: grpc.StatusCode, text: str) -> None:
        super().__init__(text)
        self.code = code


@dataclass(frozen=True, slots=True)
class RPCMethod:
    """One RPC method of the PodResources API."""

    api_version: str
    name: str
    request: type[Message]
    response: Callable[[Answers, Message], bytes]  # returns the serialized response, or raises _CallRejectedError


def _get_pod_response(responses: Answers, request: Message) -> bytes:
    assert isinstance(request, v1.GetPodResourcesRequest)
    response = responses.get.get((request.pod_namespace, request.pod_name))
    if response is None:
        # The kubelet returns a plain Go error here, which gRPC sends as UNKNOWN.
        text = f"pod {request.pod_name} in namespace {request.pod_namespace} not found"
        raise _CallRejectedError(grpc.StatusCode.UNKNOWN, text)
    return response


METHODS = (
    RPCMethod("v1", "List", v1.ListPodResourcesRequest, lambda answers, _: answers.list),
    RPCMethod("v1", "GetAllocatableResources", v1.AllocatableResourcesRequest, lambda answers, _: answers.allocatable),
    RPCMethod("v1", "Get", v1.GetPodResourcesRequest, _get_pod_response),
    RPCMethod("v1alpha1", "List", v1alpha1.ListPodResourcesRequest, lambda answers, _: answers.list_v1alpha1),
)


class PodResourcesServer:
    """Serves the PodResources API on each endpoint's socket. `publish` may be called from any thread."""

    def __init__(self, loop: ServingLoop, endpoints: Sequence[Endpoint]) -> None:
        self._loop = loop
        self._responses = Answers()
        self._servers = [_EndpointServer(endpoint, lambda: self._responses) for endpoint in endpoints]

    @property
    def is_socket_missing(self) -> bool:
        """Whether any socket file was removed. `stop` followed by `start` recreates it."""
        return any(serving.is_socket_missing for serving in self._servers)

    def start(self, responses: Answers | None = None) -> None:
        """Start serving `responses`, or the most recently published responses if it is None.

        Raises SocketInUseError or SocketPathError, in which case no socket is served.
        """
        self.publish(responses or self._responses)
        try:
            for serving in self._servers:
                self._loop.run(serving.start(self._loop.budget))
        except BaseException:
            self.stop()
            raise

    def publish(self, responses: Answers) -> None:
        """Replace the PodResources responses that clients receive."""
        self._responses = responses

    def stop(self) -> None:
        """Remove the socket files, let calls in progress finish, and stop the servers."""
        for serving in self._servers:
            self._loop.run(serving.stop())

    def call_counts(self) -> Mapping[PodResourcesCallLabels, int]:
        """Return the number of calls since startup, by client group, API version, method and status code.

        The OK count of every method is always present, even if it is zero.
        """
        copies = [dict(serving.calls) for serving in self._servers]  # each copy is atomic; calls continue meanwhile
        return {**copy for copy in copies}


class _EndpointServer:
    """The socket, gRPC server, limits and counters of one endpoint. Used only on the event loop."""

    def __init__(self, endpoint: Endpoint, get_responses: Callable[[], Answers]) -> None:
        self._endpoint = endpoint
        self._responses = get_responses
        self._file = SocketFile(endpoint.access)
        self._bucket = TokenBucket(endpoint.limit) if endpoint.limit else None
        self._unread = UnreadResponseLimiter(endpoint.unread_bytes)
        self._server: grpc.aio.Server | None = None
        self.calls: Counter[PodResourcesCallLabels] = Counter(
            {self._call_labels(method, grpc.StatusCode.OK): 0 for method in METHODS}
        )

    @property
    def is_socket_missing(self) -> bool:
        return self._file.is_socket_missing

    async def start(self, budget: ConnectionBudget) -> None:
        path = self._file.prepare_bind_path()
        server = create_limited_server(BOUNDS, budget, _OPTIONS)
        server.add_generic_rpc_handlers(tuple(self._build_services()))
        try:
            server.add_insecure_port(f"unix:{quote(str(path))}")
        except RuntimeError as error:
            raise SocketPathError(
                self._endpoint.access.path, f"cannot listen: {error}", "see gRPC's preceding log message for the cause"
            ) from error
        self._server = server
        await server.start()
        self._file.move_to_final_path()

    async def stop(self) -> None:
        self._file.remove_if_owned()
        if self._server is not None:
            await self._server.stop(_STOP_SECONDS)
            self._server = None

    def _build_services(self) -> list[grpc.GenericRpcHandler[bytes, bytes]]:
        services: dict[str, dict[str, grpc.RpcMethodHandler[bytes, bytes]]] = {}
        for method in METHODS:
            handlers = services.setdefault(f"{method.api_version}.PodResourcesLister", {})
            # Without serializers the handler gets and returns the message bytes as they are.
            handlers[method.name] = grpc.unary_unary_rpc_method_handler(self._build_method_handler(method))
        return [grpc.method_handlers_generic_handler(service, handlers) for service, handlers in services.items()]

    def _build_method_handler(self, method: RPCMethod) -> _Handler:
        ok = self._call_labels(method, grpc.StatusCode.OK)

        async def handle(request: bytes, context: _Context) -> bytes:
            try:
                response = self._respond(method, request, context)
            except _CallRejectedError as rejection:
                self.calls[self._call_labels(method, rejection.code)] += 1
                await context.abort(rejection.code, str(rejection))
            self.calls[ok] += 1
            return response

        return handle

    def _respond(self, method: RPCMethod, request: bytes, context: _Context) -> bytes:
        if self._bucket is not None and not self._bucket.try_acquire():
            raise _CallRejectedError(grpc.StatusCode.RESOURCE_EXHAUSTED, RATE_LIMITED)
        try:
            message = method.request.FromString(request)
        except DecodeError as error:
            text = f"grpc: error unmarshalling request: {error}"
            raise _CallRejectedError(grpc.StatusCode.INTERNAL, text) from error
        response = method.response(self._responses(), message)
        if not self._unread.try_reserve(len(response), context):
            raise _CallRejectedError(grpc.StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_UNREAD)
        return response

    def _call_labels(self, method: RPCMethod, code: grpc.StatusCode) -> PodResourcesCallLabels:
        return PodResourcesCallLabels(self._endpoint.client_group, method.api_version, method.name, code.name)
