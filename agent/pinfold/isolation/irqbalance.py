"""A client of irqbalance's control socket, which accepts one request per connection (irqbalance.c, sock_handle).

A list of banned CPUs sent to irqbalance replaces its configured list, and is lost when it restarts. The list takes effect in
the next balancing round, and until then irqbalance reports the previous one. irqbalance may then accept no connections for
a whole round, so this client never waits.

The socket exists since irqbalance 1.8, unless it was built without its user interface. Without the socket, the agent can only
report that another program moves IRQs back. The file `host_isolation` remains until irqbalance has lifted the ban.
"""

import re
import socket
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pinfold.isolation.settings import HostSettingError, host_mounts_hint
from pinfold.model.cpuset import CPUListError, CPUSet
from pinfold.topology.sysfs.files import parse_mask

_SOCKET = re.compile(r"irqbalance(\d{1,9})\.sock", re.ASCII)
_SETUP = re.compile(rb"SLEEP (\d{1,9}) .*BANNED ([0-9a-f,]+)")
_MAX_REQUEST_BYTES = 499  # irqbalance reads 500 bytes and ignores the rest
_RESPONSE_SECONDS = 0.1


class IrqbalanceBusyError(HostSettingError):
    """irqbalance is temporarily not accepting requests."""

    hint = "wait for irqbalance to finish its balancing interval, 10 s by default"


class IrqbalanceSetup(NamedTuple):
    """The settings that irqbalance used in its last balancing round."""

    banned: CPUSet
    interval_seconds: int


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
        self._outdated: set[int] = set()  # the PIDs whose open query was sent before the last list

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

    def identify(self, pid: int) -> tuple[int, int] | None:
        """Return a value that tells this irqbalance process from a later one with the same PID; None without a socket."""
        try:
            found = self._socket_path(pid).stat()
        except OSError:
            return None
        return found.st_ino, found.st_mtime_ns

    def get_setup(self, pid: int) -> IrqbalanceSetup:
        """Ask irqbalance for its settings, after it has received all earlier lists. Raises HostSettingError."""
        if pid in self._outdated:
            self._query(pid)
        return self._query(pid)

    def forget(self, pid: int) -> None:
        """Close the open query of a process that has exited."""
        self._outdated.discard(pid)
        if (peer := self._queries.pop(pid, None)) is not None:
            peer.close()

    def _query(self, pid: int) -> IrqbalanceSetup:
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
        self._outdated.discard(pid)
        with suppress(CPUListError):
            if found := _SETUP.search(response):
                return IrqbalanceSetup(parse_mask(found[2].decode()), int(found[1]))
        raise HostSettingError(f"{self._socket_path(pid)}: unexpected response {response[:80]!r}")

    def set_banned_cpus(self, pid: int, cpus: CPUSet) -> None:
        """Replace the banned CPUs. An empty cpuset restores irqbalance's configured list. Raises HostSettingError."""
        # Before 1.9.0, irqbalance does not terminate the list, and parses the memory behind it unless a space follows.
        request = f"settings cpus {cpus} " if cpus else "settings cpus NULL"
        if len(request) > _MAX_REQUEST_BYTES:
            hint = (
                "stop irqbalance; otherwise the agent has to restore the IRQ affinities after every balancing interval"
            )
            raise HostSettingError(f"the list of {len(cpus)} banned CPUs is too long for irqbalance", hint=hint)
        self._send(pid, request).close()
        if pid in self._queries:
            self._outdated.add(pid)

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
