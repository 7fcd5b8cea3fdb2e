"""The plugin process's connection to the agent: it receives and saves the list of tokens, and reports its own state."""

import asyncio
import logging
import time
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.fallback import LENIENT_POLICIES, build_fallback
from pinfold.parts.device_plugin.server import FOLLOWER, HANDOVER_SERVICE, TokenServer, call_peer, open_channel
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")
_AGENT_POLL_SECONDS = 0.1
_RETRY_SECONDS = 1.0
# Their sum is about the shortest time from a container's exit to the admission of the next pod.
_PROBE_SECONDS = 0.25
_ANSWER_SECONDS = 0.75
_LENIENT_PROBE_SECONDS = 5.0  # only to learn of another policy
_MAX_CATCH_UP_SECONDS = 10.0
_MAX_LIST_BYTES = 4 << 20  # gRPC's limit for a message


class AgentFollower:
    """Passes the lists of one agent after another to `server`, or their fallback while the agent is gone or frozen.

    problem: why the process is not registered, or ""; None until it holds the lock and has tried.
    """

    def __init__(self, directory: PluginDirectory, server: TokenServer, pod_uid: str) -> None:
        self._directory = directory
        self._server = server
        self._pod_uid = pod_uid
        self._received: api.ListAndWatchResponse | None = None
        self._is_agent_behind = False
        self._connections = 0
        self._agent_socket: Path | None = None
        self._save_problem = ""
        self.problem: str | None = None

    def load_saved_list(self) -> None:
        """Serve the list that an earlier process has saved, until the agent sends one."""
        path = self._directory.saved_tokens
        try:
            devices = api.ListAndWatchResponse.FromString(read_first_bytes(FileOps(), path, _MAX_LIST_BYTES))
        except FileNotFoundError:
            return
        except (OSError, DecodeError) as error:
            text = "the saved tokens are unusable; none are advertised until the agent runs"
            log_event(_log, logging.WARNING, text, file=path, error=error)
            return
        if devices.devices:
            self._server.publish(build_fallback(devices, ""))  # the saved file may hold the list itself

    def list_jobs(self) -> list[Coroutine[None, None, None]]:
        """Return the coroutines to run. None of them ends."""
        return [self._follow(), self._save(), self._send_reports()]

    def report(self, problem: str) -> None:
        self.problem = problem
        self._server.notify()

    async def _follow(self) -> None:
        while True:
            if (socket := self._directory.find_agent_socket()) is not None:
                with suppress(grpc.aio.AioRpcError):
                    await self._receive_lists(socket)
                if self._agent_socket is not None:
                    log_event(_log, logging.WARNING, "the agent has gone; advertising the fallback list")
                self._agent_socket = None
                self._is_agent_behind = False
                self._publish()
            await asyncio.sleep(_AGENT_POLL_SECONDS)

    async def _receive_lists(self, socket: Path) -> None:
        async with open_channel(socket) as channel:
            stream = rpc.DevicePluginStub(channel).ListAndWatch(api.Empty(), metadata=((FOLLOWER, self._pod_uid),))
            watching = asyncio.create_task(self._watch_agent(channel))
            try:
                async for devices in stream:
                    if self._agent_socket is None:
                        log_event(_log, logging.INFO, "receiving the agent's tokens", socket=socket)
                        self._agent_socket = socket
                        self._connections += 1
                    self._received = devices
                    self._publish()
            finally:
                watching.cancel()

    def _publish(self) -> None:
        if self._received is not None:
            devices = keep_earlier_ids(self._server.devices, self._received)
            if self._agent_socket is None or self._is_agent_behind:
                devices = build_fallback(devices, self._server.kubelet_policy)
            self._server.publish(devices)

    async def _watch_agent(self, channel: grpc.aio.Channel) -> None:
        """Notice a frozen agent, whose stream stays open. Once it answers again, it gets as long to catch up."""
        answered_at = caught_up_at = time.monotonic()
        while True:
            has_answered = await self._probe(channel)
            now = time.monotonic()
            if has_answered:
                answered_at = now
            else:
                caught_up_at = max(caught_up_at, now + min(now - answered_at + _RETRY_SECONDS, _MAX_CATCH_UP_SECONDS))
            if self._is_agent_behind != (now < caught_up_at):
                self._is_agent_behind = now < caught_up_at
                self._publish()
                log_event(_log, logging.WARNING, "the agent responds again" if has_answered else "the agent is stalled")
            is_lenient = self._server.kubelet_policy in LENIENT_POLICIES
            await asyncio.sleep(_LENIENT_PROBE_SECONDS if is_lenient else _PROBE_SECONDS)

    async def _probe(self, channel: grpc.aio.Channel) -> bool:
        """Ask for the kubelet's policy, and return whether the agent works."""
        try:
            call = channel.unary_unary(f"/{HANDOVER_SERVICE}/Probe", None, bytes.decode)
            policy = await call(b"", timeout=_ANSWER_SECONDS)
        except grpc.aio.AioRpcError:
            return False
        if policy and policy != self._server.kubelet_policy:
            self._server.kubelet_policy = policy
            self._publish()
        return True

    async def _save(self) -> None:
        """Save the fallback for the next process, which may start before the agent. A slow disk delays nothing else."""
        path = self._directory.saved_tokens
        temporary = self._server.socket.with_suffix(".new")  # two processes save during a rollout
        saved = None
        while True:
            devices = self._received and build_fallback(self._received, self._server.kubelet_policy)
            if devices is None or devices == saved:
                await self._server.wait_for_change()
                continue
            try:
                await asyncio.to_thread(replace_file, FileOps(), path, devices.SerializeToString(), temporary=temporary)
            except OSError as error:
                self._save_problem = (
                    f"{path}: {error.strerror}; after a reboot, {CPU_TOKENS} is advertised only once the agent runs"
                )
            else:
                saved = devices
                self._save_problem = ""
            self._server.notify()
            if self._save_problem:
                await asyncio.sleep(_RETRY_SECONDS)

    async def _send_reports(self) -> None:
        sent = None
        while True:
            problem = self.problem or self._save_problem
            state = (self._connections, problem)
            if self.problem is None or self._agent_socket is None or state == sent:
                await self._server.wait_for_change()
                continue
            status = await call_peer(self._agent_socket, "Report", problem.encode(errors="replace"))
            if status is grpc.StatusCode.OK:
                sent = state
            else:
                await asyncio.sleep(_RETRY_SECONDS)


def keep_earlier_ids(
    earlier: api.ListAndWatchResponse | None, devices: api.ListAndWatchResponse
) -> api.ListAndWatchResponse:
    """Return `devices`, and the IDs that only `earlier` has, as unhealthy.

    A new agent does not know the extra IDs of the previous one, and the kubelet crashes if an ID disappears while it assigns it.
    """
    if earlier is None:
        return devices
    ids = {device.ID for device in devices.devices}
    missing = [api.Device(ID=device.ID, health="Unhealthy") for device in earlier.devices if device.ID not in ids]
    return api.ListAndWatchResponse(devices=[*devices.devices, *missing]) if missing else devices
