"""The agent's side of the device plugin: it serves the tokens to the plugin process, or else to the kubelet."""

import asyncio
import time
from collections.abc import Callable, Sequence

from pinfold.errors import AgentError
from pinfold.model.problems import Problem, advise
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.fallback import build_fallback
from pinfold.parts.device_plugin.registration import (
    RETRY_SECONDS,
    describe_failure,
    is_registered,
    log_problem,
    register,
)
from pinfold.parts.device_plugin.server import TokenServer
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.reconcile.tokens.cpu_tokens import CPUToken
from pinfold.support.process.own_weight import share_cpu_weight
from pinfold.support.servers.loop import ServingLoop

_LOCK_POLL_SECONDS = 0.01  # the lock of a process that has died is free only slightly after its connection has closed
_SILENCE_SECONDS = 5.0
_NO_LIST = Problem(
    f"{CPU_TOKENS} is not up to date: the kubelet's device assignments are not known yet",
    remedy="if this lasts, check the kubelet and its PodResources socket",
)


class AgentPlugin:
    """Serves the tokens on the serving loop, and is registered with the kubelet while no plugin process runs.

    on_change: called when `problem` or `has_process` has changed.
    is_stalled: returns whether the thread that calls `publish` is blocked.
    """

    def __init__(
        self,
        loop: ServingLoop,
        directory: PluginDirectory,
        on_change: Callable[[], None],
        is_stalled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop = loop
        self._directory = directory
        self._on_change = on_change
        self._server = TokenServer(directory.agent_socket, is_stalled)
        self._tasks: list[asyncio.Task[None]] = []
        self.problem: Problem | None = _NO_LIST

    @property
    def has_process(self) -> bool:
        """Whether a plugin process receives the tokens."""
        return bool(self._server.followers)

    def start(self) -> None:
        self._loop.run(self._start())

    def begin_stopping(self) -> bool:
        """Stop accepting the role of the plugin process, and return whether the kubelet depends on this agent."""
        return self._loop.run(self._begin_stopping())

    def stop(self) -> None:
        """Stop serving. Without a plugin process, the kubelet then marks all tokens as unhealthy."""
        self._loop.run(self._stop())

    def publish(self, tokens: Sequence[CPUToken], kubelet_policy: str = "", *, is_outdated: bool = False) -> None:
        """Replace the advertised tokens, with their fallback if they may be outdated. Thread-safe."""
        devices = api.ListAndWatchResponse(devices=map(_encode_token, tokens))
        if is_outdated:
            devices = build_fallback(devices, kubelet_policy)
        self._server.kubelet_policy = kubelet_policy
        self._loop.call_soon(lambda: self._server.publish(devices))

    async def _start(self) -> None:
        self._tasks = [asyncio.create_task(self._stay_available()), asyncio.create_task(self._watch_processes())]

    async def _begin_stopping(self) -> bool:
        if (
            self._server.devices is not None
        ):  # without a plugin process, the kubelet has this list until the agent is gone
            self._server.publish(build_fallback(self._server.devices, self._server.kubelet_policy))
        self._server.begin_stopping()
        return self._server.is_needed

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._server.stop()
        self._directory.remove_dead_sockets()

    async def _stay_available(self) -> None:
        server = self._server
        while True:
            try:
                await server.listen()
                if server.devices is None:
                    self._set_problem(_NO_LIST)
                elif server.followers and server.report is not None:
                    self._set_problem(Problem(server.report) if server.report else None)
                elif is_registered(self._directory, server):
                    self._set_problem(None)
                else:
                    await self._register_unless_a_process_does()
                    continue
                await server.wait_for_change()
            except (AgentError, OSError) as error:
                self._set_problem(describe_failure(error))
                await asyncio.sleep(RETRY_SECONDS)

    async def _register_unless_a_process_does(self) -> None:
        """Return once this agent is registered, or the plugin process has reported. Raises AgentError or OSError."""
        server, began = self._server, time.monotonic()
        while not is_registered(self._directory, server) and not (server.followers and server.report is not None):
            await server.listen()
            with self._directory.try_lock(is_process=False) as is_locked:
                if is_locked:
                    await register(self._directory, server)
                    return
            is_late = time.monotonic() - began > _SILENCE_SECONDS
            if is_late:
                cause = f"the process that has locked {self._directory.subdirectory} does not read the agent's tokens"
                self._set_problem(advise(f"{CPU_TOKENS} is not up to date: {cause}", "restart `pinfold device-plugin`"))
            await server.wait_for_change(RETRY_SECONDS if is_late else _LOCK_POLL_SECONDS)

    async def _watch_processes(self) -> None:
        """Give the pods of the plugin processes the agent's CPU weight. They have no request, and write no cgroup."""
        known: frozenset[str] = frozenset()
        while True:
            followers = frozenset(self._server.followers)
            if followers == known:
                await self._server.wait_for_change()
                continue
            known = followers
            self._on_change()
            await asyncio.to_thread(share_cpu_weight, followers - {""})

    def _set_problem(self, problem: Problem | None) -> None:
        if problem != self.problem:
            self.problem = problem
            log_problem(problem)
            self._on_change()


def _encode_token(token: CPUToken) -> api.Device:
    topology = None if token.numa_node is None else api.TopologyInfo(nodes=[api.NUMANode(ID=token.numa_node)])
    return api.Device(ID=token.id, health="Healthy" if token.is_healthy else "Unhealthy", topology=topology)
