"""The device plugin through which the agent advertises its CPU tokens to the kubelet (`devicePlugin`).

A kubelet that starts deletes the sockets of all plugins, and a kubelet that stops ends the ListAndWatch stream. The plugin
registers again whenever it has no stream. `agent.policy.reconcile.cpu_tokens` computes the tokens.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from urllib.parse import quote

import grpc
import grpc.aio

from agent.errors import AgentError
from agent.model.podresources import CPU_TOKENS
from agent.policy.reconcile.cpu_tokens import CPUToken
from agent.proto import deviceplugin_v1beta1_pb2 as api
from agent.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from agent.serve.loop import ServingLoop
from agent.serve.sockets import SocketAccess, SocketFile

_log = logging.getLogger("pinfold")  # see agent.log for the format of log fields
SOCKET_NAME = "pinfold.sock"
_KUBELET_SOCKET_NAME = "kubelet.sock"
_RETRY_SECONDS = 0.5
_REGISTER_SECONDS = 15.0  # the kubelet connects to the plugin before it responds, with a timeout of 10 s
_NOT_REGISTERED = f"{CPU_TOKENS} is not advertised, so the kubelet rejects new pods that request it"


class DevicePlugin:
    """Serves the tokens, and stays registered with the kubelet. Its gRPC methods run on the serving loop.

    directory: the kubelet's device plugin directory.
    on_change: called when `problem` has changed.
    """

    def __init__(self, loop: ServingLoop, directory: Path, on_change: Callable[[], None]) -> None:
        self._loop = loop
        self._directory = directory
        self._on_change = on_change
        self._file = SocketFile(SocketAccess(directory / SOCKET_NAME, 0o600))
        self._server: grpc.aio.Server | None = None
        self._task: asyncio.Task[None] | None = None
        self._devices: api.ListAndWatchResponse | None = None
        self._streams = 0
        self._changed = asyncio.Event()  # replaced whenever the devices or the number of streams change
        self.problem = f"{_NOT_REGISTERED}: the kubelet's device assignments are not known yet"

    def start(self) -> None:
        """Register with the kubelet as soon as tokens have been published."""
        self._loop.run(self._start_task())

    def stop(self) -> None:
        """Stop serving. The kubelet then marks all tokens as unhealthy, and running pods keep theirs."""
        self._loop.run(self._cancel_task())

    def publish(self, tokens: Sequence[CPUToken]) -> None:
        """Replace the advertised tokens. Thread-safe."""
        devices = api.ListAndWatchResponse(
            devices=[
                api.Device(
                    ID=each.id,
                    health="Healthy" if each.is_healthy else "Unhealthy",
                    topology=None
                    if each.numa_node is None
                    else api.TopologyInfo(nodes=[api.NUMANode(ID=each.numa_node)]),
                )
                for each in tokens
            ]
        )

        def replace_devices() -> None:
            self._devices = devices
            self._notify()

        self._loop.call_soon(replace_devices)

    async def GetDevicePluginOptions(self, request: api.Empty, context: object) -> api.DevicePluginOptions:  # noqa: N802
        return api.DevicePluginOptions()

    async def Allocate(self, request: api.AllocateRequest, context: object) -> api.AllocateResponse:  # noqa: N802
        return api.AllocateResponse(
            container_responses=[api.ContainerAllocateResponse() for _ in request.container_requests]
        )

    async def ListAndWatch(self, request: api.Empty, context: object) -> AsyncIterator[api.ListAndWatchResponse]:  # noqa: N802
        self._streams += 1
        self._notify()
        sent = None
        try:
            while True:
                while self._devices is None or self._devices == sent:
                    await self._changed.wait()
                sent = self._devices
                yield sent
        finally:
            self._streams -= 1
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait_until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await self._changed.wait()

    async def _start_task(self) -> None:
        self._task = asyncio.create_task(self._stay_registered())

    async def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        await self._stop_server()

    async def _stay_registered(self) -> None:
        await self._wait_until(lambda: self._devices is not None)
        while True:
            began = time.monotonic()
            try:
                async with asyncio.timeout(_REGISTER_SECONDS):
                    await self._register()
                    await self._wait_until(lambda: self._streams)
            except TimeoutError:
                self._set_problem(f"the kubelet did not respond within {_REGISTER_SECONDS:g} s")
            except grpc.aio.AioRpcError as error:
                self._set_problem(f"{self._directory / _KUBELET_SOCKET_NAME}: {error.code().name}: {error.details()}")
            except AgentError as error:
                self._set_problem(f"{error} ({error.hint})")
            except (OSError, RuntimeError) as error:  # gRPC raises RuntimeError if it cannot bind
                self._set_problem(f"{self._directory}: cannot create a socket: {error}; the agent needs write access")
            else:
                self._set_problem("")
                await self._wait_until(lambda: not self._streams)
                self._set_problem("the kubelet has closed the connection")
            await asyncio.sleep(began + _RETRY_SECONDS - time.monotonic())

    async def _register(self) -> None:
        kubelet = self._directory / _KUBELET_SOCKET_NAME
        if not kubelet.is_socket():
            raise AgentError(f"{kubelet}: no such socket", hint="start the kubelet, or set devicePlugin.directory")
        if self._server is None or self._file.is_socket_missing:
            await self._stop_server()
            path, server = self._file.prepare_bind_path(), grpc.aio.server()
            rpc.add_DevicePluginServicer_to_server(self, server)  # type: ignore[arg-type] # the base class is not needed
            server.add_insecure_port(f"unix:{quote(str(path))}")
            await server.start()
            try:
                self._file.move_to_final_path()
            except AgentError:
                await server.stop(None)
                raise
            self._server = server
        request = api.RegisterRequest(version="v1beta1", endpoint=SOCKET_NAME, resource_name=CPU_TOKENS)
        # without a local pool, a new channel would inherit the reconnection backoff of the previous one
        async with grpc.aio.insecure_channel(
            f"unix:{quote(str(kubelet))}", options=(("grpc.use_local_subchannel_pool", 1),)
        ) as channel:
            await rpc.RegistrationStub(channel).Register(request)

    async def _stop_server(self) -> None:
        if self._server is not None:
            server, self._server = self._server, None
            await server.stop(None)
            self._file.remove_if_owned()

    def _set_problem(self, reason: str) -> None:
        problem = reason and f"{_NOT_REGISTERED}: {reason}"
        if problem != self.problem:
            self.problem = problem
            if reason:
                _log.warning("the device plugin is not registered", extra={"facts": {"error": reason}})
            else:
                _log.info("the device plugin is registered", extra={"facts": {"resource": CPU_TOKENS}})
            self._on_change()
