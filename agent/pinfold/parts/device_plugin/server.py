"""The gRPC server of the agent and of the plugin process: the kubelet's DevicePlugin service, and the calls between the two.

Those calls are a contract between releases, because a rollout replaces the agent and the process at different times. Their
messages are plain bytes.

    ListAndWatch    with the metadata FOLLOWER, whose value is the caller's pod UID: the caller is no kubelet
    Report          the process tells the agent why it is not registered, or nothing if it is
    Release         the caller has replaced this server, which ends its streams to the kubelet
    Accept          the caller is about to register this server; fails if it has no list, or is stopping
    Probe           returns the kubelet's topology policy; fails while the agent's reconcile loop is stalled
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import grpc
import grpc.aio

from pinfold.errors import AgentError
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from pinfold.support.servers.sockets import SocketAccess, SocketFile, SocketPathError

HANDOVER_SERVICE = "pinfold.DevicePluginHandover"
FOLLOWER = "pinfold-follower"
_PEER_SECONDS = 2.0
type Context = grpc.aio.ServicerContext[Any, Any]


class TokenServer:
    """Serves a list of tokens on a unix socket. Use it from one event loop only.

    devices: the list; None until it is known.
    followers: the pod UID of each plugin process that receives the list; "" for one that is not in a pod.
    report: what the plugin process has last reported; None if none is connected.
    kubelet_policy: the kubelet's topology policy; "" if it is unknown.
    stream_opened_at: when the kubelet has last opened a stream, on the monotonic clock.
    """

    def __init__(self, socket: Path, is_stalled: Callable[[], bool] = lambda: False) -> None:
        self.socket = socket
        self.kubelet_policy = ""
        self.stream_opened_at = -math.inf
        self._is_stalled = is_stalled
        self.devices: api.ListAndWatchResponse | None = None
        self.followers: list[str] = []
        self.report: str | None = None
        self._file = SocketFile(SocketAccess(socket, 0o600))
        self._server: grpc.aio.Server | None = None
        self._kubelet_streams: set[object] = set()
        self._newest_stream: object = None
        self._has_accepted = False
        self._is_stopping = False
        self._changed = asyncio.Event()  # replaced at each notification

    @property
    def is_registered(self) -> bool:
        """Whether the stream of the last registration is open. The kubelet never closes the earlier ones."""
        return self._newest_stream in self._kubelet_streams

    @property
    def is_needed(self) -> bool:
        """Whether the kubelet uses this server, or is about to."""
        return self._has_accepted or bool(self._kubelet_streams)

    @property
    def is_socket_missing(self) -> bool:
        return self._file.is_socket_missing

    async def listen(self) -> None:
        """Create the socket, unless it exists. Raises AgentError."""
        if self._server is not None and not self.is_socket_missing:
            return
        await self.stop()
        path = self._file.prepare_bind_path()
        server = grpc.aio.server()
        rpc.add_DevicePluginServicer_to_server(self, server)  # type: ignore[arg-type] # the base class is not needed
        methods = {"Report": self._report, "Release": self._release, "Accept": self._accept, "Probe": self._probe}
        handlers = {name: grpc.unary_unary_rpc_method_handler(method) for name, method in methods.items()}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(HANDOVER_SERVICE, handlers)])
        try:
            server.add_insecure_port(format_address(path))
        except RuntimeError as error:
            hint = "give pinfold write access to that directory"
            raise SocketPathError(self.socket, "cannot create the socket", hint) from error
        await server.start()
        try:
            self._file.move_to_final_path()
        except AgentError:
            await server.stop(None)
            raise
        self._server = server

    async def stop(self) -> None:
        """Close all connections, and remove the socket."""
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)
            self._file.remove_if_owned()

    def begin_stopping(self) -> None:
        """Accept no further handover."""
        self._is_stopping = True
        self.notify()

    def publish(self, devices: api.ListAndWatchResponse) -> None:
        self.devices = devices
        self.notify()

    def expect_new_stream(self) -> None:
        """Do not count as registered until the kubelet has opened another stream."""
        self._newest_stream = None

    def end_kubelet_streams(self) -> None:
        self._kubelet_streams.clear()
        self._has_accepted = False
        self.notify()

    def notify(self) -> None:
        """Wake all tasks that wait for a change."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_for_change(self, seconds: float | None = None) -> None:
        """Wait for the next notification, or for this long."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._changed.wait()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._changed.wait()

    async def GetDevicePluginOptions(self, request: api.Empty, context: Context) -> api.DevicePluginOptions:  # noqa: N802
        return api.DevicePluginOptions()

    async def Allocate(self, request: api.AllocateRequest, context: Context) -> api.AllocateResponse:  # noqa: N802
        return api.AllocateResponse(
            container_responses=[api.ContainerAllocateResponse() for _ in request.container_requests]
        )

    async def ListAndWatch(self, request: api.Empty, context: Context) -> None:  # noqa: N802
        pod_uid = dict(context.invocation_metadata() or ()).get(FOLLOWER)
        if pod_uid is None:
            await self._stream_to_kubelet(context)
        else:
            await self._stream_to_follower(context, str(pod_uid))

    async def _stream_to_kubelet(self, context: Context) -> None:
        """Only the newest stream gets updates, so that a delayed one cannot bring back an older list."""
        stream = self._newest_stream = object()
        self._kubelet_streams.add(stream)
        self.stream_opened_at = time.monotonic()
        self.notify()
        try:
            async for devices in self._watch(lambda: stream in self._kubelet_streams):
                if stream is self._newest_stream:
                    await context.write(devices)
        finally:
            self._kubelet_streams.discard(stream)
            self.notify()

    async def _stream_to_follower(self, context: Context, pod_uid: str) -> None:
        self.followers.append(pod_uid)
        self.notify()
        try:
            async for devices in self._watch(lambda: True):
                await context.write(devices)
        finally:
            self.followers.remove(pod_uid)
            if not self.followers:
                self.report = None
            self.notify()

    async def _watch(self, is_open: Callable[[], bool]) -> AsyncIterator[api.ListAndWatchResponse]:
        """Yield the list, and then each different one."""
        sent = None
        while is_open():
            if self.devices is None or self.devices == sent:
                await self._changed.wait()
            else:
                sent = self.devices
                yield sent

    async def _report(self, problem: bytes, context: Context) -> bytes:
        self.report = problem.decode(errors="replace")
        self.notify()
        return b""

    async def _release(self, request: bytes, context: Context) -> bytes:
        self.end_kubelet_streams()
        return b""

    async def _accept(self, request: bytes, context: Context) -> bytes:
        if self._is_stopping or self.devices is None:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "this server cannot take over")
        self._has_accepted = True
        return b""

    async def _probe(self, request: bytes, context: Context) -> bytes:
        if self._is_stalled():
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the reconcile loop is stalled")
        return self.kubelet_policy.encode()


def format_address(socket: Path) -> str:
    return f"unix:{quote(str(socket))}"


def open_channel(socket: Path) -> grpc.aio.Channel:
    # without a local pool, a new channel would inherit the reconnection backoff of the previous one
    return grpc.aio.insecure_channel(format_address(socket), options=(("grpc.use_local_subchannel_pool", 1),))


async def call_peer(socket: Path, method: str, request: bytes = b"") -> grpc.StatusCode:
    """Call Report, Release or Accept, and return the status."""
    async with open_channel(socket) as channel:
        try:
            await channel.unary_unary(f"/{HANDOVER_SERVICE}/{method}", None, None)(request, timeout=_PEER_SECONDS)
        except grpc.aio.AioRpcError as error:
            return error.code()
    return grpc.StatusCode.OK
