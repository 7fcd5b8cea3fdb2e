"""The accountant's read-only gRPC API, `pinfold.queues.v1.Queues`, with health checking and reflection.

Each gRPC message is converted to or from the JSON of the HTTP API, so the two APIs cannot diverge.
`message_from_json` is used instead of `google.protobuf.json_format.ParseDict` because it is seven times faster for the
queue list. It caches the field conversions of each message type and lets the constructor validate the values.
"""

import asyncio
import json
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from http import HTTPStatus
from typing import Any
from urllib.parse import quote

import grpc
import grpc.aio
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from pinfold.errors import AgentError, BadInputError
from pinfold.parts.queues.accountant.api import JSON, QUERY_SECONDS
from pinfold.parts.queues.accountant.auth import AuthError, Authorizer
from pinfold.parts.queues.accountant.forwarding import WAIT_SECONDS, Forward
from pinfold.parts.queues.accountant.queries import (
    BusyError,
    NotInSyncError,
    QueryResult,
    QueueQueries,
    StandbyError,
    UnknownNameError,
)
from pinfold.parts.queues.accounting.permissions import Permission
from pinfold.parts.queues.accounting.what_if import MAX_BYTES
from pinfold.proto import queues_v1_pb2 as v1
from pinfold.support.process.query_work import working_for
from pinfold.support.servers.connections import QUEUE_GRPC
from pinfold.support.servers.grpc import TOO_MANY_UNREAD, GRPCServerLimits, UnreadResponseLimiter, create_limited_server
from pinfold.support.servers.http import is_loopback
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.ports import HTTPAddressError, bind_socket
from pinfold.support.servers.routes import Request, bearer_token
from pinfold.support.servers.sockets import SocketAccess, SocketFile, SocketPathError
from pinfold.support.servers.tls import GRPCCertificates

type _Convert = Callable[[Any], Any]

_WELL_KNOWN = "google.protobuf."  # these types have a special JSON form
SERVICE = v1.DESCRIPTOR.services_by_name["Queues"].full_name
MAX_UNDER_WAY = 16  # concurrent requests
# Limit the connection age, so that a client connected to a standby eventually reconnects and may reach the leader.
_CONNECTION_OPTIONS = (("grpc.max_connection_age_ms", 60_000), ("grpc.max_connection_age_grace_ms", 60_000))
_THREADS = 4  # a dedicated pool, so that slow requests do not delay probes and scrapes
_STOP_SECONDS = 1.0
UNREAD_BYTES = 16 * 1024 * 1024  # counts twice toward memory use, because each call builds its own response
BOUNDS = GRPCServerLimits(connections=QUEUE_GRPC, streams=16, request_bytes=MAX_BYTES, calls=4 * MAX_UNDER_WAY)
_CODES: Mapping[type[AgentError], grpc.StatusCode] = frozendict(
    {
        StandbyError: grpc.StatusCode.UNAVAILABLE,
        NotInSyncError: grpc.StatusCode.FAILED_PRECONDITION,
        UnknownNameError: grpc.StatusCode.NOT_FOUND,
        BusyError: grpc.StatusCode.RESOURCE_EXHAUSTED,
    }
)
_CALLER_CODES = frozendict(
    {
        HTTPStatus.UNAUTHORIZED: grpc.StatusCode.UNAUTHENTICATED,
        HTTPStatus.FORBIDDEN: grpc.StatusCode.PERMISSION_DENIED,
        HTTPStatus.SERVICE_UNAVAILABLE: grpc.StatusCode.UNAVAILABLE,
    }
)
_ERRORS: Mapping[int, type[AgentError]] = frozendict(
    {
        HTTPStatus.NOT_FOUND: UnknownNameError,
        HTTPStatus.SERVICE_UNAVAILABLE: StandbyError,
    }
)
_HTTP = frozendict(
    ListQueues=("GET", "/v1/queues"),
    GetQueue=("GET", "/v1/queue"),
    GetFairShares=("GET", "/v1/fair-shares"),
    ListReservations=("GET", "/v1/reservations"),
    ListNodes=("GET", "/v1/nodes"),
    CheckResize=("POST", "/v1/check-resize"),
    Reclaim=("POST", "/v1/reclaim"),
    Simulate=("POST", "/v1/simulate"),
)
type Context = grpc.aio.ServicerContext[bytes, bytes]
type Handler = Callable[[Any], QueryResult]  # takes the request in its JSON form


def message_from_json[M: Message](document: Mapping[str, Any], message_type: type[M]) -> M:
    """Build a protobuf message from its JSON form.

    document: fields by JSON name, with integers as numbers and null for absent fields.

    Raises KeyError, TypeError, ValueError or ParseError if the document does not match the message type.
    """
    descriptor: Descriptor = message_type.DESCRIPTOR  # type: ignore[assignment] # the stubs also allow the equivalent C class
    return message_type(**_json_to_constructor_kwargs(document, descriptor))


def _json_to_constructor_kwargs(document: Mapping[str, Any], descriptor: Descriptor) -> dict[str, Any]:
    fields, found = _fields_by_json_name(descriptor), {}
    for key, value in document.items():
        name, convert = fields[key]
        if value is not None:
            found[name] = value if convert is None else convert(value)
    return found


@cache
def _fields_by_json_name(descriptor: Descriptor) -> Mapping[str, tuple[str, _Convert | None]]:
    """Map each JSON field name of a message type to its protobuf field name and its value converter."""
    return {field.json_name: (field.name, _build_field_converter(field)) for field in descriptor.fields}


def _build_field_converter(field: FieldDescriptor) -> _Convert | None:
    kind = field.message_type
    if kind is None:
        return None
    if kind.GetOptions().map_entry:
        values = kind.fields_by_name["value"].message_type
        if values is None:
            return None
        return lambda value: {key: _build_message(each, values) for key, each in value.items()}
    if _has_only_scalars(kind):
        return None  # the constructor accepts such dictionaries directly
    if field.is_repeated:
        return lambda value: [_build_message(each, kind) for each in value]
    return lambda value: _build_message(value, kind)


def _has_only_scalars(descriptor: Descriptor) -> bool:
    """Return whether all fields of a message are scalars that have the same name in JSON and protobuf."""
    own = not descriptor.full_name.startswith(_WELL_KNOWN)
    return own and all(each.message_type is None and each.json_name == each.name for each in descriptor.fields)


def _build_message(value: Any, descriptor: Descriptor) -> Message:
    kind = GetMessageClass(descriptor)
    if descriptor.full_name.startswith(_WELL_KNOWN):
        return ParseDict(value, kind())
    return kind(**_json_to_constructor_kwargs(value, descriptor))


class QueueGRPCServer:
    """The accountant's gRPC server. It listens on a unix socket, a TCP port, or both.

    socket_access: the path and permissions of the unix socket, or None for no socket.
    port: the TCP port. 0 disables TCP if there is a unix socket. Otherwise, 0 selects a free port and stores it in `self.port`.
    tls: required for a non-loopback address, together with a client CA or `authorizer`.
    authorizer: authenticates and authorizes the clients of the TCP port.
    forward: forwards a standby's requests to the leader's HTTP API.
    """

    def __init__(
        self,
        loop: ServingLoop,
        queries: QueueQueries,
        socket_access: SocketAccess | None = None,
        address: str = "127.0.0.1",
        port: int = 0,
        tls: GRPCCertificates | None = None,
        authorizer: Authorizer | None = None,
        forward: Forward | None = None,
    ) -> None:
        self._authorizer = authorizer
        self._forward = forward
        self.address = address
        self.port = port
        self._loop = loop
        self._queries = queries
        self._file = None if socket_access is None else SocketFile(socket_access)
        self._tls = tls
        self._health = health.aio.HealthServicer()  # type: ignore[attr-defined] # missing in the stubs
        self._server: grpc.aio.Server | None = None
        self._in_flight = 0
        self._unread = UnreadResponseLimiter(UNREAD_BYTES)
        self._threads = ThreadPoolExecutor(_THREADS, "queries")

    @property
    def is_socket_missing(self) -> bool:
        """Whether the unix socket file was removed. Calling `stop` and `start` recreates it."""
        return self._file is not None and self._file.is_socket_missing

    def start(self) -> None:
        """Start the server. Raises SocketInUseError, SocketPathError, HTTPAddressError or CertificateError."""
        self._threads = ThreadPoolExecutor(_THREADS, "queries")
        self._loop.run(self._start())

    def stop(self) -> None:
        """Remove the socket and stop the server. Requests in flight are canceled after one second."""
        self._loop.run(self._stop())

    def set_ready(self, *, ready: bool) -> None:
        """Set the status that the gRPC health service reports."""
        serving = health_pb2.HealthCheckResponse
        status = serving.SERVING if ready else serving.NOT_SERVING
        self._loop.run(self._set_health(status))

    async def _set_health(self, status: health_pb2.HealthCheckResponse.ServingStatus) -> None:
        for name in ("", SERVICE):
            await self._health.set(name, status)

    async def _start(self) -> None:
        if self.port:  # gRPC does not say why it cannot listen
            bind_socket(self.address, self.port).close()
        await self._set_health(health_pb2.HealthCheckResponse.NOT_SERVING)
        server = create_limited_server(BOUNDS, self._loop.budget, _CONNECTION_OPTIONS)
        server.add_generic_rpc_handlers((self._build_rpc_handlers(),))
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        names = (SERVICE, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)
        if self._file is not None:
            path = self._file.prepare_bind_path()
            try:
                server.add_insecure_port(f"unix:{quote(str(path))}")
            except RuntimeError as error:
                raise SocketPathError(
                    self._file.access.path, f"cannot listen: {error}", "see the log above for the cause"
                ) from error
        if self._file is None or self.port:
            self._listen_on_tcp(server)
        self._server = server
        await server.start()
        if self._file is not None:
            self._file.move_to_final_path()

    def _listen_on_tcp(self, server: grpc.aio.Server) -> None:
        if not is_loopback(self.address) and (
            self._tls is None or not (self._tls.requests_client_certificates or self._authorizer)
        ):
            raise HTTPAddressError(
                f"queues.grpc: {self.address} is not a loopback address, so TLS with client authentication is required",
                hint="set certificate, key and clientCA in queues.grpc",
            )
        target = f"[{self.address}]:{self.port}" if ":" in self.address else f"{self.address}:{self.port}"
        try:
            if self._tls is None:
                self.port = server.add_insecure_port(target)
            else:
                self.port = server.add_secure_port(target, self._tls.credentials())
        except RuntimeError as error:
            hint = "stop the process that uses the port, or change queues.grpc.port"
            raise HTTPAddressError(f"{self.address} port {self.port}: cannot listen", hint=hint) from error

    async def _stop(self) -> None:
        if self._file is not None:
            self._file.remove_if_owned()
        if self._server is not None:
            await self._server.stop(_STOP_SECONDS)
            self._server = None
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _build_rpc_handlers(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        queries = self._queries
        methods: dict[str, tuple[type[Message], type[Message], Handler]] = {
            "ListQueues": (
                v1.ListQueuesRequest,
                v1.ListQueuesResponse,
                lambda request_json: queries.list_queues(_requested_shard(request_json)),
            ),
            "GetQueue": (
                v1.GetQueueRequest,
                v1.GetQueueResponse,
                lambda request_json: queries.get_queue(request_json.get("name", ""), _requested_shard(request_json)),
            ),
            "GetFairShares": (
                v1.GetFairSharesRequest,
                v1.GetFairSharesResponse,
                lambda request_json: queries.get_fair_shares(_requested_shard(request_json)),
            ),
            "ListReservations": (
                v1.ListReservationsRequest,
                v1.ListReservationsResponse,
                lambda _: queries.list_resize_reservations(),
            ),
            "ListNodes": (v1.ListNodesRequest, v1.ListNodesResponse, lambda _: queries.list_nodes()),
            "CheckResize": (v1.CheckResizeRequest, v1.CheckResizeResponse, queries.check_resize),
            "Reclaim": (v1.ReclaimRequest, v1.ReclaimResponse, queries.find_reclaim_victims),
            "Simulate": (v1.SimulateRequest, v1.SimulateResponse, queries.simulate_scheduling),
        }
        handlers = {
            name: grpc.unary_unary_rpc_method_handler(
                self._build_rpc_method(request, response, partial(self._handle_or_forward, name, handler))
            )
            for name, (request, response, handler) in methods.items()
        }
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    def _handle_or_forward(self, rpc_name: str, handler: Handler, request_json: Mapping[str, Any]) -> QueryResult:
        """Handle a request locally if this replica is the leader; otherwise forward it to the leader over HTTP."""
        if self._forward is None:
            return handler(request_json)
        method, path = _HTTP[rpc_name]
        query, body = (request_json, b"") if method == "GET" else ({}, json.dumps(request_json).encode())
        response = self._forward(Request(path, query, method, body), time.monotonic() + WAIT_SECONDS, QUERY_SECONDS)
        if response is None:
            return handler(request_json)
        if response.content_type != JSON:
            raise StandbyError(f"the lease holder responded with HTTP {response.status}", hint="try again")
        document = json.loads(response.body)
        if response.status != HTTPStatus.OK:
            raise _ERRORS.get(response.status, BadInputError)(document["error"], hint=document.get("hint", ""))
        return QueryResult(lambda: document)

    async def _authorize(self, context: Context) -> None:
        if self._authorizer is None or context.peer().startswith("unix:"):
            return
        names = dict(context.auth_context()).get("x509_common_name", ())
        token = bearer_token(str(dict(context.invocation_metadata() or ()).get("authorization", "")))
        try:
            await self._authorizer.check_permission(
                Request("", peer=b"".join(names).decode(), token=token), Permission.READ
            )
        except AuthError as error:
            await context.abort(_CALLER_CODES[error.status], f"{error} ({error.hint})")

    def _build_rpc_method(
        self, request_type: type[Message], response_type: type[Message], handler: Handler
    ) -> Callable[[bytes, Context], Awaitable[bytes]]:
        # Without serializers, the methods receive raw bytes, so malformed messages do not fill the log.
        async def handle_rpc(data: bytes, context: Context) -> bytes:
            await self._authorize(context)
            if self._in_flight >= MAX_UNDER_WAY:
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many concurrent requests; try again")
            self._in_flight, is_over = self._in_flight + 1, threading.Event()

            def respond() -> bytes:
                with working_for(is_over.is_set):
                    return _handle_request(data, request_type, response_type, handler)

            try:
                answer = await asyncio.get_running_loop().run_in_executor(self._threads, respond)
            except DecodeError as error:
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, f"not a {request_type.DESCRIPTOR.name}: {error}")
            except AgentError as error:
                code = next((code for kind, code in _CODES.items() if isinstance(error, kind)), None)
                text = f"{error} ({error.hint})" if error.hint else str(error)
                await context.abort(code or grpc.StatusCode.INVALID_ARGUMENT, text)
            finally:
                self._in_flight -= 1
                is_over.set()
            if not self._unread.try_reserve(len(answer), context):
                del answer  # otherwise the traceback references it until the client disconnects
                await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_UNREAD)
            return answer

        return handle_rpc


def _requested_shard(request_json: Mapping[str, Any]) -> str:
    return str(request_json.get("shard", ""))


def _handle_request(data: bytes, request_type: type[Message], response_type: type[Message], handler: Handler) -> bytes:
    """Decode a request, run its handler and encode the response. Raises DecodeError or AgentError."""
    request_json = MessageToDict(request_type.FromString(data))
    return message_from_json(handler(request_json).encoded(), response_type).SerializeToString()
