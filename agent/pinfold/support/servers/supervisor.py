"""Starts the local servers, and starts them again if their socket file was removed or their port was in use."""

import logging
from collections.abc import Mapping
from typing import Protocol

from pinfold.errors import AgentError
from pinfold.model.problems import Problem
from pinfold.support.servers.ports import PortInUseError

_log = logging.getLogger(__name__)


class LocalServer(Protocol):
    """A server on a unix socket or a TCP port. It can be started again after `stop`."""

    @property
    def is_socket_missing(self) -> bool: ...

    def start(self) -> None: ...

    def stop(self) -> None: ...


def describe_taken_port(key: str, error: PortInUseError) -> Problem:
    """Return the problem of a listener that waits for its port.

    key: the setting of the port, such as "http.port".
    """
    text = f"{key}: {error}; pinning is not affected, and the agent listens there once the port is free"
    return Problem(text, remedy=error.hint)


class ServerSupervisor:
    """Keeps servers listening. Only `problems` may be called from another thread."""

    def __init__(self) -> None:
        self._port_keys: dict[LocalServer, str] = {}
        self._stopped: set[LocalServer] = set()  # servers that have failed to start so far
        self._taken_ports: Mapping[str, Problem] = {}  # by key; replaced, and never changed

    def add(self, server: LocalServer) -> None:
        """Supervise a server that has been started."""
        self._port_keys[server] = ""

    def start(self, server: LocalServer, optional_port_key: str = "") -> None:
        """Start a server and supervise it. Raises AgentError.

        optional_port_key: the setting of its port, such as "http.port", if the process can work without that port.
            Any local user can take a port, so that is then one of the `problems`, and not an error.
        """
        self._port_keys[server] = optional_port_key
        self._try_to_start(server)

    def restart_missing(self) -> str:
        """Restart each server that is not listening or has lost its socket file; return the errors, or an empty string."""
        errors: list[str] = []
        for server in self._port_keys:
            if not server.is_socket_missing and server not in self._stopped:
                continue
            if server.is_socket_missing:
                _log.warning("the file of a socket was removed, and is made again")
            server.stop()
            try:
                self._try_to_start(server)
            except AgentError as error:
                errors.append(str(error))
        return "; ".join(errors)

    def problems(self) -> tuple[Problem, ...]:
        """Return a problem for each server that waits for its port."""
        return tuple(self._taken_ports.values())

    def _try_to_start(self, server: LocalServer) -> None:
        key = self._port_keys[server]
        self._stopped.add(server)
        try:
            server.start()
        except PortInUseError as error:
            if not key:
                raise
            if key not in self._taken_ports:
                _log.warning("waiting for a port", extra={"facts": {"key": key, "error": error, "hint": error.hint}})
                self._taken_ports = {**self._taken_ports, key: describe_taken_port(key, error)}
            return
        self._stopped.discard(server)
        if key in self._taken_ports:
            _log.info("the port is free; listening", extra={"facts": {"key": key}})
            self._taken_ports = {other: each for other, each in self._taken_ports.items() if other != key}
