"""Finds the agent that a command connects to by default: the installed one, or one started by `pinfold run --directory`."""

import contextlib
import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pinfold.commands.common.environment import SOCKET_VARIABLE
from pinfold.daemon.control.client import CONTROL_SOCKET
from pinfold.errors import AgentError
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.file_types import exists
from pinfold.support.output import print_line
lazy from pinfold.config.load import DEFAULT_PATH, load
lazy from pinfold.config.single_keys import read_keys
lazy from pinfold.config.yaml_file import ConfigError

PODRESOURCES_SOCKET = Path("/run/pinfold/pod-resources/kubelet.sock")
CONTROL_NAME = "control.sock"  # relative to the directory of `pinfold run --directory`
PODRESOURCES_NAME = "pod-resources/kubelet.sock"
NODE_NAME = "node.sock"
CONFIG_NAME = "config.yaml"
SETTINGS_NAME = "config.d/directory.yaml"
LINKED_CONFIG_NAME = "linked-config/config.yaml"  # exists while the agent there uses --config
_SOCKET_KEY = "control.socket"
_LINK_PATTERN = "directory*"  # one link for each agent that runs with --directory


def find_control_socket() -> Path:
    """Return the control socket of the running agent, or the configured path if no agent is found."""
    if _socket_may_exist(CONTROL_SOCKET):
        return CONTROL_SOCKET
    directory = find_agent_directory()
    return directory / CONTROL_NAME if directory is not None else _read_configured_socket_path()


def read_control_socket(config: Path | None, overrides: Mapping[str, Any]) -> Path:
    """Return the control socket of a configuration's agent, whether or not it runs.

    An agent keeps running while its files are invalid, so such files are accepted if they leave no doubt about the socket.
    Raises ConfigError otherwise.
    """
    try:
        return Path(load(config, overrides).config.control.socket)
    except ConfigError:
        path = (config or DEFAULT_PATH).absolute()
        default = str(CONTROL_SOCKET) if path == DEFAULT_PATH else None
        named = {**read_keys(path, [_SOCKET_KEY]), **overrides}.get(_SOCKET_KEY, default)
        if not (isinstance(named, str) and Path(named).is_absolute() and os.path.lexists(path)):
            raise
        return Path(named)


def name_trial_agent() -> None:
    """Print a note if the default agent is a trial agent. Call it before a change for which the user has selected no agent."""
    if not os.environ.get(SOCKET_VARIABLE) and (directory := _select_agent_directory(CONTROL_SOCKET)) is not None:
        print_line(unwrapped(f"note: using the trial agent in {directory}"), err=True)


def find_podresources_socket() -> Path:
    """Return the PodResources socket of the running agent."""
    directory = _select_agent_directory(PODRESOURCES_SOCKET)
    return PODRESOURCES_SOCKET if directory is None else directory / PODRESOURCES_NAME


def find_node_socket() -> Path:
    """Return the node service's socket of the agent that the other commands connect to."""
    chosen = os.environ.get(SOCKET_VARIABLE)
    beside_control = (Path(chosen) if chosen else find_control_socket()).parent / NODE_NAME
    if _socket_may_exist(beside_control):
        return beside_control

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

    with contextlib.suppress(AgentError, OSError):
        beside_control = _get_config_path(control.parent)
        config = load(beside_control if exists(beside_control) else None).config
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


def _socket_may_exist(path: Path) -> bool:
    """Return whether a socket exists.

    If access is denied, return True, so that the connection attempt fails with a hint about permissions.
    """
    try:
        return exists(path)
    except PermissionError:
        return True


def find_config(explicit_path: Path | None) -> Path | None:
    """Return the configuration file to load, or None to load the default, /etc/pinfold/config.yaml.

    explicit_path: the value of --config. If None, use the configuration of an agent started by `pinfold run --directory`, if any.
    """
    if explicit_path is not None:
        return explicit_path
    directory = _select_agent_directory(CONTROL_SOCKET)
    return None if directory is None else _get_config_path(directory)


def _get_config_path(directory: Path) -> Path:
    """Return the main configuration file of the trial agent in a directory."""
    linked = directory / LINKED_CONFIG_NAME
    return linked if os.path.lexists(linked) else directory / CONFIG_NAME


def _select_agent_directory(installed_socket: Path) -> Path | None:
    """Return the directory of the trial agent that the commands connect to, or None if they connect to another agent."""
    chosen = os.environ.get(SOCKET_VARIABLE)
    if not chosen:
        return None if _socket_may_exist(installed_socket) else find_agent_directory()
    directory = Path(chosen).parent
    if os.path.lexists(directory / SETTINGS_NAME) or os.path.lexists(directory / LINKED_CONFIG_NAME):
        return directory
    if not _socket_may_exist(Path(chosen)):
        advice = "correct or unset it; the default paths are used"
        print_line(f"warning: {SOCKET_VARIABLE} is {chosen}, which does not exist: {advice}", err=True)
    return None


def _read_configured_socket_path() -> Path:
    """Return the control socket path from the installed configuration.

    Loading the configuration is slow, so callers try other locations first.
    """
    with contextlib.suppress(AgentError, OSError):
        if DEFAULT_PATH.exists():
            return Path(load().config.control.socket)
    return CONTROL_SOCKET


def _get_link_directory() -> Path:
    """Return the per-user directory with a symlink for each `pinfold run --directory`."""
    caches = Path(os.environ.get("XDG_CACHE_HOME", ""))
    return (caches if caches.is_absolute() else Path.home() / ".cache") / "pinfold"


def _read_links() -> dict[Path, Path]:
    """Return the directory of each link, newest first."""
    directories = {}
    with contextlib.suppress(OSError, RuntimeError):  # no home directory
        for link in sorted(_get_link_directory().glob(_LINK_PATTERN), reverse=True):
            with contextlib.suppress(OSError):  # its agent has just stopped
                directories[link] = link.readlink()
    return directories


def find_agent_directory() -> Path | None:
    """Return the directory of the running `pinfold run --directory` that started last, or None if there is none."""
    candidates = [path for path in _read_links().values() if os.path.lexists(path / CONTROL_NAME)]
    if len(candidates) > 1:  # an agent that was killed leaves its link and its socket
        candidates = [path for path in candidates if _is_listening(path / CONTROL_NAME)] or candidates
    return candidates[0] if candidates else None


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)  # the backlog of a hung agent can be full
        try:
            probe.connect(os.fspath(path))
        except OSError as error:
            return isinstance(error, BlockingIOError)
    return True


@contextmanager
def register_agent_directory(directory: Path) -> Iterator[None]:
    """Create a per-user symlink to an agent's directory, so that other commands find the agent. Remove the symlink on exit.

    The caller must be the only agent in that directory.
    """
    link = None
    with contextlib.suppress(OSError, RuntimeError):
        for old_link, old_directory in _read_links().items():
            if old_directory == directory or not os.path.lexists(old_directory):
                old_link.unlink(missing_ok=True)
        link = _get_link_directory() / f"directory.{time.time_ns():020}.{os.getpid()}"
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(directory)
    try:
        yield
    finally:
        if link is not None:
            with contextlib.suppress(OSError):
                link.unlink()
