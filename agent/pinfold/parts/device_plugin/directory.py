"""pinfold's files in the kubelet's device plugin directory.

    pinfold/              locked by the process that is responsible for the registration
    pinfold/agent.sock    the agent's list of tokens
    pinfold/ID.sock       the server of each plugin process; there are two during a rollout
    pinfold/tokens        the fallback for the agent's last list, as a ListAndWatchResponse
    pinfold-ID.sock       a hard link to the socket that is registered

A kubelet that starts deletes all sockets, except those in subdirectories.
"""

import fcntl
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from pinfold.checkpoints.files import try_flock

DEFAULT_DIRECTORY = "/var/lib/kubelet/device-plugins"


@dataclass(frozen=True, slots=True)
class PluginDirectory:
    """The kubelet's device plugin directory. Creating a file can raise OSError."""

    path: Path

    @property
    def subdirectory(self) -> Path:
        return self.path / "pinfold"

    @property
    def kubelet_socket(self) -> Path:
        return self.path / "kubelet.sock"

    @property
    def agent_socket(self) -> Path:
        return self.subdirectory / "agent.sock"

    @property
    def saved_tokens(self) -> Path:
        return self.subdirectory / "tokens"

    def choose_process_socket(self) -> Path:
        """Return an unused path for the socket of a plugin process."""
        return self.subdirectory / f"{os.urandom(3).hex()}.sock"

    def list_process_sockets(self) -> list[Path]:
        """Return the sockets of all plugin processes, including those that were killed."""
        return sorted(self.subdirectory.glob("[0-9a-f]" * 6 + ".sock"))

    def find_agent_socket(self) -> Path | None:
        """Return the socket of the agent, if it listens."""
        return self.agent_socket if is_listening(self.agent_socket) else None

    def link_endpoint(self, target: Path) -> str:
        """Give a socket a new name to register, and remove the earlier names. Connections through those stay open.

        From 1.36, the kubelet identifies a plugin by this name, and loses track of one that registers a name twice.
        """
        earlier = self._list_endpoints()
        endpoint = self.path / f"pinfold-{os.urandom(3).hex()}.sock"
        endpoint.hardlink_to(target)
        for path in earlier:
            path.unlink(missing_ok=True)
        return endpoint.name

    def is_endpoint(self, target: Path) -> bool:
        """Return whether the last registration was for this socket."""
        with suppress(OSError):  # another registration has just removed the name
            return any(endpoint.samefile(target) for endpoint in self._list_endpoints())
        return False

    def remove_dead_sockets(self) -> None:
        """Remove the sockets and endpoints of processes that have ended."""
        for path in (*self._list_endpoints(), *self.list_process_sockets()):
            if not is_listening(path):
                with suppress(OSError):  # the next process repeats this
                    path.unlink()

    def list_own_paths(self) -> list[Path]:
        """Return the files and the directory that an uninstall must delete."""
        paths = (*self._list_endpoints(), self.subdirectory)
        return [path for path in paths if os.path.lexists(path)]

    @contextmanager
    def try_lock(self, *, is_process: bool) -> Iterator[bool]:
        """Hold the lock, if it is free, and yield whether it was. The agent holds it only while it registers."""
        descriptor = os.open(self.subdirectory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            yield try_flock(descriptor, fcntl.LOCK_EX if is_process else fcntl.LOCK_SH)
        finally:
            os.close(descriptor)

    def has_process(self) -> bool:
        """Return whether a plugin process holds the lock."""
        with suppress(OSError), self.try_lock(is_process=False) as is_locked:
            return not is_locked
        return False

    def _list_endpoints(self) -> list[Path]:
        return sorted(self.path.glob("pinfold-" + "[0-9a-f]" * 6 + ".sock"))


def is_listening(path: Path) -> bool:
    """Return whether a process listens on a unix socket, even a frozen one. Never blocks."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        try:
            probe.connect(os.fspath(path))
        except BlockingIOError:  # its backlog is full
            return True
        except OSError:
            return False
    return True
