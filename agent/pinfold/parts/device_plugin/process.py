"""The device plugin process. It stays registered with the kubelet, answers `Allocate`, and passes on the agent's lists.

It reads no pod, and writes no cgroup. It registers again after a restart of the kubelet, also without an agent.

* When it is stopped, it hands over to its successor or to the agent. It waits for one of them for up to `--stop-timeout`,
  which is 110 s in the chart and 10 s under systemd. From 1.36, the kubelet can reject a pod in the instant in which it
  closes its old connections.
* If it freezes, the next pod with tokens blocks the kubelet, which calls plugins without a timeout. The kernel kills the
  process after `FROZEN_SECONDS`. The agent takes over, but the pods that have been waiting can be rejected.
* If the agent is down too, the kubelet rejects new pods until it has updated the Node, for up to ten seconds.

Each upgrade leaves the harmless error `failed to get device plugin options` in the kubelet's log.
"""

import asyncio
import logging
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import grpc
import grpc.aio

from pinfold.parts.device_plugin.directory import PluginDirectory, is_listening
from pinfold.parts.device_plugin.follower import AgentFollower
from pinfold.parts.device_plugin.registration import (
    RETRY_SECONDS,
    RegistrationError,
    describe_failure,
    is_registered,
    log_problem,
    register,
    switch,
)
from pinfold.parts.device_plugin.server import TokenServer, call_peer
from pinfold.support.log import log_event
from pinfold.support.process.kill_timer import KillTimer
from pinfold.support.servers.sockets import SocketPathError

_log = logging.getLogger("pinfold")
# After a reboot, the kubelet rejects the pods whose plugins have not registered shortly after it has created its socket.
_KUBELET_POLL_SECONDS = 0.02
_PEER_POLL_SECONDS = 0.1
FROZEN_SECONDS = 20.0


class PluginProcess:
    """One run of `pinfold device-plugin`.

    stop_seconds: how long to keep serving after SIGTERM if nothing can take over.
    pod_uid: the UID of this process's pod, or "".
    """

    def __init__(self, directory: PluginDirectory, stop_seconds: float, pod_uid: str) -> None:
        self._directory = directory
        self._stop_seconds = stop_seconds
        self._server = TokenServer(directory.choose_process_socket())
        self._follower = AgentFollower(directory, self._server, pod_uid)
        self._stop_deadline: float | None = None
        self._has_replaced_agent = False

    async def run(self, on_started: Callable[[], None]) -> None:
        """Serve until SIGTERM or SIGINT, and then hand over. Raises AgentError if the socket is unusable."""
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self._begin_stopping)
        self._follower.load_saved_list()
        await self._server.listen()
        on_started()
        serving = asyncio.create_task(self._serve())
        tasks = [serving, *map(asyncio.create_task, (_kill_if_frozen(), *self._follower.list_jobs()))]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await self._server.stop()
            self._directory.remove_dead_sockets()

    def _begin_stopping(self) -> None:
        if self._stop_deadline is None:
            self._stop_deadline = time.monotonic() + self._stop_seconds
            self._server.begin_stopping()

    async def _serve(self) -> None:
        """Wait until no other process holds the lock, as in a rollout, and then be the plugin."""
        while self._stop_deadline is None or self._server.is_needed:
            self._require_socket()
            with self._directory.try_lock(is_process=True) as is_locked:
                if is_locked:
                    self._directory.remove_dead_sockets()
                    await self._stay_registered()
                    return
            await asyncio.sleep(_KUBELET_POLL_SECONDS)

    async def _stay_registered(self) -> None:
        server = self._server
        while not await self._try_to_leave():
            if server.is_registered and self._has_replaced_agent:
                self._set_problem("")
                await server.wait_for_change(RETRY_SECONDS if self._stop_deadline is None else _PEER_POLL_SECONDS)
                continue
            try:
                await self._register()
            except RegistrationError as error:
                self._set_problem(describe_failure(error))
                await self._wait_for_kubelet()

    async def _register(self) -> None:
        """Register. The agent may have done so while no process held the lock, even in the middle of a handover."""
        if not self._has_replaced_agent and self._directory.find_agent_socket() is not None:
            await switch(self._directory, self._server.socket, self._release_agent)
        if not is_registered(self._directory, self._server):
            await register(self._directory, self._server)
        self._has_replaced_agent = True

    async def _release_agent(self) -> None:
        """Return once the agent has no stream to the kubelet, or this process must stop."""
        while (socket := self._directory.find_agent_socket()) is not None:
            if self._stop_deadline is not None and time.monotonic() >= self._stop_deadline:
                return
            if await call_peer(socket, "Release") is grpc.StatusCode.OK or not self._server.is_registered:
                return
            await self._server.wait_for_change(RETRY_SECONDS)

    async def _wait_for_kubelet(self) -> None:
        """Wait before the next registration, but not once a kubelet has started."""
        was_listening = is_listening(self._directory.kubelet_socket)
        deadline = time.monotonic() + RETRY_SECONDS
        while time.monotonic() < deadline:
            await asyncio.sleep(_KUBELET_POLL_SECONDS)
            if not is_listening(self._directory.kubelet_socket):
                was_listening = False
            elif not was_listening:
                return

    async def _try_to_leave(self) -> bool:
        """Return whether the process should exit. After SIGTERM, first try to register another server."""
        if self._stop_deadline is None:
            self._require_socket()
            return False
        is_uninstalled = self._server.is_socket_missing
        if is_uninstalled or not is_listening(self._directory.kubelet_socket):
            return True
        for socket in (*self._list_other_processes(), self._directory.find_agent_socket()):
            if socket is not None and await self._hand_over(socket):
                log_event(_log, logging.INFO, "handed over", socket=socket)
                return True
        if time.monotonic() < self._stop_deadline:
            return False
        text = "stopping without a successor; the kubelet may reject new pods with CPU tokens for ten seconds"
        log_event(_log, logging.WARNING, text)
        return True

    def _list_other_processes(self) -> list[Path]:
        sockets = self._directory.list_process_sockets()
        return [socket for socket in sockets if socket != self._server.socket and is_listening(socket)]

    async def _hand_over(self, socket: Path) -> bool:
        async def end_own_streams() -> None:
            self._server.end_kubelet_streams()

        if await call_peer(socket, "Accept") is not grpc.StatusCode.OK:
            return False
        try:
            await switch(self._directory, socket, end_own_streams)
        except RegistrationError as error:
            log_event(_log, logging.WARNING, "the handover failed", socket=socket, error=error)
            if not is_registered(self._directory, self._server):
                with suppress(RegistrationError):  # the loop repeats it
                    await register(self._directory, self._server)
            return False
        return True

    def _require_socket(self) -> None:
        if self._server.is_socket_missing:  # the locked directory may be gone too, so only a new process can be trusted
            raise SocketPathError(self._server.socket, "another program has removed it", "start this command again")

    def _set_problem(self, problem: str) -> None:
        if problem != self._follower.problem:
            self._follower.report(problem)
            log_problem(problem)


async def _kill_if_frozen() -> None:
    """Have the kernel kill this process if it stops running. A kubelet that waits for `Allocate` acts on no probe."""
    with KillTimer() as timer:
        while True:
            timer.restart(FROZEN_SECONDS)
            await asyncio.sleep(FROZEN_SECONDS / 4)
