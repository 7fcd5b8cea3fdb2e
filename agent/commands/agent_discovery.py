"""Finds the agent that a command connects to by default: the installed one, or one started by `pinfold run --directory`."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from agent.errors import AgentError
from agent.serve.control_client import CONTROL_SOCKET

SOCKET_VARIABLE = "PINFOLD_SOCKET"
PODRESOURCES_SOCKET = Path("/run/pinfold/pod-resources/kubelet.sock")
CONTROL_NAME = "control.sock"  # relative to the directory of `pinfold run --directory`
PODRESOURCES_NAME = "pod-resources/kubelet.sock"
NODE_NAME = "node.sock"
CONFIG_NAME = "config.yaml"


def find_control_socket() -> Path:
    """Return the control socket of the running agent, or the configured path if no agent is found."""
    if _socket_may_exist(CONTROL_SOCKET):
        return CONTROL_SOCKET
    directory = find_agent_directory()
    return directory / CONTROL_NAME if directory is not None else _read_configured_socket_path()


def find_podresources_socket() -> Path:
    """Return the PodResources socket of the running agent."""
    directory = None if _socket_may_exist(PODRESOURCES_SOCKET) else find_agent_directory()
    return PODRESOURCES_SOCKET if directory is None else directory / PODRESOURCES_NAME


def find_node_socket() -> Path:
    """Return the node service's socket of the agent that the other commands connect to."""
    chosen = os.environ.get(SOCKET_VARIABLE)
    beside_control = (Path(chosen) if chosen else find_control_socket()).parent / NODE_NAME
    if _socket_may_exist(beside_control):
        return beside_control
    from agent.config.load import load

    with contextlib.suppress(AgentError, OSError):
        config = load(find_config(None)).config
        if config.nodeService.socket and chosen in (None, "", config.control.socket):
            return Path(config.nodeService.socket)
    return beside_control


def find_accountant() -> str | None:
    """Return the address of the queue accountant of the agent that the other commands connect to.

    Returns None if that agent is not running, or has no accountant that can be reached without credentials.
    """
    chosen = os.environ.get(SOCKET_VARIABLE)
    control = Path(chosen) if chosen else find_control_socket()
    if not _socket_may_exist(control):
        return None
    from agent.config.load import load

    with contextlib.suppress(AgentError, OSError):
        beside_control = control.parent / CONFIG_NAME
        config = load(beside_control if beside_control.exists() else None).config
        queues, remote = config.queues, config.reports.accountant
        if Path(config.control.socket).resolve() != control.resolve():
            return None  # the configuration of another agent
        if not queues.enabled:
            return remote.url if remote is not None and remote.url.startswith("unix:") else None
        if queues.socket:
            return queues.socket
        if queues.api.port and not queues.api.certificate:
            host = f"[{queues.api.address}]" if ":" in queues.api.address else queues.api.address
            return f"http://{host}:{queues.api.port}"
    return None


def _socket_may_exist(socket: Path) -> bool:
    """Return whether a socket exists.

    If access is denied, return True, so that the connection attempt fails with a hint about permissions.
    """
    try:
        return socket.exists()
    except PermissionError:
        return True


def find_config(explicit_path: Path | None) -> Path | None:
    """Return the configuration file to load, or None to load the default, /etc/pinfold/config.yaml.

    explicit_path: the value of --config. If None, use the configuration of an agent started by `pinfold run --directory`, if any.
    """
    directory = None if explicit_path is not None or _socket_may_exist(CONTROL_SOCKET) else find_agent_directory()
    return explicit_path if directory is None else directory / CONFIG_NAME


def _read_configured_socket_path() -> Path:
    """Return the control socket path from the installed configuration.

    Loading the configuration is slow, so callers try other locations first.
    """
    from agent.config.load import DEFAULT_PATH, load

    with contextlib.suppress(AgentError, OSError):
        if DEFAULT_PATH.exists():
            return Path(load().config.control.socket)
    return CONTROL_SOCKET


def _get_agent_symlink_path() -> Path:
    """Return the path of the per-user symlink to the directory of `pinfold run --directory`."""
    caches = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (caches if caches.is_absolute() else Path.home() / ".cache") / "pinfold" / "directory"


def find_agent_directory() -> Path | None:
    """Return the directory of the running `pinfold run --directory`, or None if there is none."""
    with contextlib.suppress(OSError, RuntimeError):  # no home directory
        directory = _get_agent_symlink_path().readlink()
        return directory if (directory / CONTROL_NAME).exists() else None
    return None


@contextmanager
def register_agent_directory(directory: Path) -> Iterator[None]:
    """Create a per-user symlink to an agent's directory, so that other commands find the agent. Remove the symlink on exit.

    If several agents are running, commands connect to the one that started last.
    """
    with contextlib.suppress(OSError, RuntimeError):
        link = _get_agent_symlink_path()
        link.parent.mkdir(parents=True, exist_ok=True)
        new = link.with_name(f"{link.name}.{os.getpid()}")
        new.unlink(missing_ok=True)
        new.symlink_to(directory)
        new.replace(link)
    try:
        yield
    finally:
        with contextlib.suppress(OSError, RuntimeError):
            if _get_agent_symlink_path().readlink() == directory:
                _get_agent_symlink_path().unlink()
