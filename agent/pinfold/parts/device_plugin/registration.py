"""Registers a server with the kubelet, and replaces one server with another while the kubelet keeps admitting pods."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import grpc
import grpc.aio

from pinfold.errors import AgentError
from pinfold.model.problems import Problem
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory, is_listening
from pinfold.parts.device_plugin.server import TokenServer, format_address, open_channel
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")
RETRY_SECONDS = 0.5
_REGISTER_SECONDS = 15.0  # the kubelet connects to the plugin before it responds, with a timeout of 10 s
_STREAM_SECONDS = 2.0  # the kubelet opens its stream while it responds
_SETTLE_SECONDS = 1.0  # for the kubelet to notice that a stream has ended


class RegistrationError(AgentError):
    """The kubelet has not accepted the device plugin."""


def is_registered(directory: PluginDirectory, server: TokenServer) -> bool:
    """Return whether the kubelet uses this server. Its stream also stays open if another one has registered and died."""
    return server.is_registered and directory.is_endpoint(server.socket)


async def register(directory: PluginDirectory, server: TokenServer) -> None:
    """Register this process's server, and wait for the kubelet's stream. Raises RegistrationError.

    A registration that was lost at once is not repeated at once. The kubelet may have yet to notice the end of that stream,
    and would then disconnect the next one too (see `switch`), again and again.
    """
    await asyncio.sleep(max(0.0, server.stream_opened_at + RETRY_SECONDS - time.monotonic()))
    server.expect_new_stream()
    async with _explain_failure(directory):
        await _send_registration(directory, server.socket)
    try:
        async with asyncio.timeout(_STREAM_SECONDS):
            await server.wait_until(lambda: server.is_registered)
    except TimeoutError as error:  # the end of another stream has made the kubelet close the new connection
        raise RegistrationError("the kubelet has accepted the registration, but does not read the tokens") from error


async def switch(directory: PluginDirectory, socket: Path, end_old_streams: Callable[[], Awaitable[None]]) -> None:
    """Make the kubelet use the server at `socket`, without a moment in which it has none. Raises RegistrationError.

    Up to 1.35, the kubelet remembers only the last client of a resource. When any stream of that resource ends, it disconnects
    that client and marks all devices as unhealthy (kubernetes#127803). A failed registration makes it forget the client, but
    keeps the devices and the connection for `Allocate`. So the old streams end between a failed registration and a second
    successful one. Later kubelets track each socket, and need only the first step.
    """
    async with _explain_failure(directory), _serve_nothing(directory) as unusable:
        await _send_registration(directory, socket)
        with suppress(grpc.aio.AioRpcError):
            await _send_registration(directory, unusable)
    await end_old_streams()
    await asyncio.sleep(_SETTLE_SECONDS)
    async with _explain_failure(directory):
        await _send_registration(directory, socket)


def describe_failure(error: Exception) -> Problem:
    """Return the problem that `pinfold status` shows for a failed registration."""
    remedy = error.hint if isinstance(error, AgentError) else "check the kubelet's log"
    return Problem(
        f"{CPU_TOKENS} is not advertised, so the kubelet rejects new pods that request it: {error}", remedy=remedy
    )


def log_problem(problem: str | None) -> None:
    if problem:
        log_event(_log, logging.WARNING, "the device plugin has a problem", error=problem)
    else:
        log_event(_log, logging.INFO, "the device plugin is registered", resource=CPU_TOKENS)


async def _send_registration(directory: PluginDirectory, socket: Path) -> None:
    if not is_listening(directory.kubelet_socket):
        reason = "the kubelet is not running" if directory.kubelet_socket.is_socket() else "no such socket"
        hint = "start the kubelet, or set devicePlugin.directory"
        raise RegistrationError(f"{directory.kubelet_socket}: {reason}", hint=hint)
    request = api.RegisterRequest(version="v1beta1", endpoint=directory.link_endpoint(socket), resource_name=CPU_TOKENS)
    async with open_channel(directory.kubelet_socket) as channel:
        await rpc.RegistrationStub(channel).Register(request)


@asynccontextmanager
async def _serve_nothing(directory: PluginDirectory) -> AsyncIterator[Path]:
    """Yield a socket whose registration fails at once. With a missing socket, the kubelet would fail only after ten seconds."""
    socket = directory.choose_process_socket()
    server = grpc.aio.server()
    server.add_insecure_port(format_address(socket))
    await server.start()
    try:
        yield socket
    finally:
        await server.stop(None)
        socket.unlink(missing_ok=True)


@asynccontextmanager
async def _explain_failure(directory: PluginDirectory) -> AsyncIterator[None]:
    try:
        async with asyncio.timeout(_REGISTER_SECONDS):
            yield
    except TimeoutError as error:
        raise RegistrationError(f"the kubelet did not respond within {_REGISTER_SECONDS:g} s") from error
    except grpc.aio.AioRpcError as error:
        raise RegistrationError(f"{directory.kubelet_socket}: {error.code().name}: {error.details()}") from error
    except (OSError, RuntimeError) as error:  # gRPC raises RuntimeError if it cannot bind
        hint = "give pinfold write access to that directory"
        raise RegistrationError(f"{directory.path}: cannot create a socket: {error}", hint=hint) from error
