"""A client of irqbalance's control socket, which accepts one request per connection (irqbalance.c, sock_handle).

A list of banned CPUs sent to irqbalance replaces its configured list, takes effect in its next balancing round, and
is lost when it restarts. irqbalance may then accept no connections for a whole round, so this client never waits.
"""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from pathlib import Path

from agent.model.cpuset import CPUListError, CPUSet
from agent.node.host.settings import HostSettingError, host_mounts_hint
from agent.node.machine.sysfs import parse_mask

_SOCKET = re.compile(r"irqbalance(\d{1,9})\.sock", re.ASCII)
_BANNED = re.compile(rb"BANNED ([0-9a-f,]+)")
_MAX_REQUEST_BYTES = 499  # irqbalance reads 500 bytes and ignores the rest
_RESPONSE_SECONDS = 0.1


class IrqbalanceBusyError(HostSettingError):
    """irqbalance is temporarily not accepting requests."""

    hint = "wait for irqbalance to finish its balancing interval, 10 s by default"


class IrqbalanceClient:
    """A client of the irqbalance processes of one machine.

    directory: the host's /run/irqbalance.
    proc: the host's /proc.
    """

    def __init__(self, directory: Path, proc: Path) -> None:
        self._directory = directory
        self._proc = proc
        # A query stays open until the response arrives: closing it would raise SIGPIPE in irqbalance.
        self._queries: dict[int, socket.socket] = {}

    def list_pids(self) -> list[int]:
        """Return the PIDs of the running irqbalance processes that have a control socket."""
        names = []
        with suppress(OSError):  # the directory exists only while irqbalance runs
            names = [path.name for path in self._directory.iterdir()]
        return [int(found[1]) for found in map(_SOCKET.fullmatch, names) if found and self.is_running(int(found[1]))]

    def is_running(self, pid: int) -> bool:
        """Return whether this PID belongs to a running irqbalance process."""
        try:
            return (self._proc / str(pid) / "comm").read_bytes().strip() == b"irqbalance"
        except OSError:
            return False

    def get_banned_cpus(self, pid: int) -> CPUSet:
        """Return the CPUs that are banned in this irqbalance process. Raises HostSettingError."""
        peer = self._queries.pop(pid, None) or self._send(pid, "setup")
        peer.settimeout(_RESPONSE_SECONDS)
        response = b""
        try:
            while part := peer.recv(1 << 16):
                response += part
        except TimeoutError as error:
            self._queries[pid] = peer
            raise self._build_busy_error(pid) from error
        except OSError as error:
            peer.close()
            raise HostSettingError(f"{self._socket_path(pid)}: {error.strerror}") from error
        peer.close()
        with suppress(CPUListError):
            if found := _BANNED.search(response):
                return parse_mask(found[1].decode())
        raise HostSettingError(f"{self._socket_path(pid)}: unexpected response {response[:80]!r}")

    def set_banned_cpus(self, pid: int, cpus: CPUSet) -> None:
        """Replace the banned CPUs. An empty cpuset restores irqbalance's configured list. Raises HostSettingError."""
        request = f"settings cpus {cpus or 'NULL'}"
        if len(request) > _MAX_REQUEST_BYTES:
            hint = (
                "stop irqbalance; otherwise the agent has to restore the IRQ affinities after every balancing interval"
            )
            raise HostSettingError(f"the list of {len(cpus)} banned CPUs is too long for irqbalance", hint=hint)
        self._send(pid, request).close()

    def close(self) -> None:
        """Close the connections of pending queries."""
        while self._queries:
            self._queries.popitem()[1].close()

    def _send(self, pid: int, request: str) -> socket.socket:
        peer = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        try:
            peer.connect(str(self._socket_path(pid)))
            peer.sendall(request.encode())
        except OSError as error:
            peer.close()
            if isinstance(error, BlockingIOError):
                raise self._build_busy_error(pid) from error
            hint = host_mounts_hint() if isinstance(error, FileNotFoundError) else None
            raise HostSettingError(f"{self._socket_path(pid)}: {error.strerror or error}", hint=hint) from error
        return peer

    def _socket_path(self, pid: int) -> Path:
        return self._directory / f"irqbalance{pid}.sock"

    def _build_busy_error(self, pid: int) -> IrqbalanceBusyError:
        return IrqbalanceBusyError(f"{self._socket_path(pid)}: irqbalance is busy")
