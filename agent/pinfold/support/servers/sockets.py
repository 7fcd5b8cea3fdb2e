"""Creates and removes unix socket files, and sets their owner and permissions.

A server binds to a temporary name, and the socket is renamed once its permissions are set. Clients therefore never see wrong
permissions, and the rename replaces a stale socket of a dead process.
"""

import contextlib
import errno
import grp
import os
import socket
import stat
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from pinfold.errors import AgentError
from pinfold.support.process.own_pod import hint_for_deployment

# Other users may pass through, because another socket in the directory can have another group.
DIRECTORY_MODE = 0o751
SOCKET_MODE = 0o660
_MAX_PATH_BYTES = 107  # sun_path of sockaddr_un is 108 bytes with its NUL (unix(7))
_CONNECT_SECONDS = 1.0
_PEER = struct.Struct("3i")  # struct ucred: pid, uid, gid


class SocketInUseError(AgentError):
    """Another process is listening on the socket."""

    hint = "stop that process, or configure another socket path"

    def __init__(self, path: Path, owner: str) -> None:
        super().__init__(f"{path}: in use by {owner}")
        self.owner = owner


class SocketPathError(AgentError):
    """A socket cannot be created at the configured path."""

    def __init__(self, path: Path, reason: str, hint: str) -> None:
        super().__init__(f"{path}: {reason}", hint=hint)


@dataclass(frozen=True, slots=True)
class SocketAccess:
    """The path and permissions of a socket file."""

    path: Path
    mode: int = SOCKET_MODE  # permission bits; a client needs write permission to connect
    # the group of the file, and of its directory if that is created; None for the process's group
    group: str | int | None = None


def parse_group(configured: str | int) -> str | int | None:
    """Return the name or the number of a configured group; None if it is empty. A number needs no entry in /etc/group."""
    if isinstance(configured, int) or (configured.isascii() and configured.isdecimal() and int(configured) < 2**31):
        return int(configured)
    return configured or None


def check_sockets_not_in_use(paths: Iterable[Path]) -> None:
    """Raise SocketInUseError if a process is listening on any of the paths."""
    for path in paths:
        try:
            _check_not_in_use(path)
        except OSError as error:
            raise _to_socket_path_error(path, error) from error


class SocketFile:
    """Manages a unix socket file, which is bound at a temporary path, renamed into place and finally removed."""

    def __init__(self, access: SocketAccess) -> None:
        self.access = access
        self._bound = access.path.with_name(f".{access.path.name}.new")
        self._identity: tuple[int, int] | None = None

    def check_path(self) -> None:
        """Check, without creating anything, that a socket can be created at the path. Raises SocketPathError."""
        path = self.access.path
        if len(os.fsencode(self._bound)) > _MAX_PATH_BYTES:
            limit = _MAX_PATH_BYTES - len(".new") - 1
            raise SocketPathError(
                path, f"the socket path is longer than {limit} bytes", "configure a shorter socket path"
            )
        self._resolve_group_id()
        ancestor = next(each for each in path.parents if os.path.lexists(each))
        if not ancestor.is_dir():
            raise SocketPathError(
                path, f"{ancestor} is not a directory", "remove that file, or configure another socket path"
            )
        if os.path.lexists(path) and not path.is_socket():
            raise _not_a_socket_error(path)

    def prepare_bind_path(self) -> Path:
        """Create the socket's directory and return the temporary path to bind.

        Raises SocketInUseError if a process is listening on the final path, or SocketPathError if the socket cannot
        be created.
        """
        self.check_path()
        path, gid = self.access.path, self._resolve_group_id()
        try:
            _make_directory(self.access, gid)
            _check_not_in_use(path)
            # remove a temporary socket left by a process that died before renaming it
            self._bound.unlink(missing_ok=True)
        except OSError as error:
            raise _to_socket_path_error(path, error) from error
        return self._bound

    def move_to_final_path(self) -> None:
        """Set the bound socket's group and mode, then rename it to its final path. Raises SocketPathError."""
        try:
            _set_group(self._bound, self.access, self._resolve_group_id())
            self._bound.chmod(self.access.mode)
            self._identity = _device_and_inode(self._bound)
            self._bound.rename(self.access.path)
        except OSError as error:
            raise _to_socket_path_error(self.access.path, error) from error

    @property
    def is_socket_missing(self) -> bool:
        """Whether another program has removed the socket file, so that new clients cannot connect."""
        return self._identity is not None and not os.path.lexists(self.access.path)

    def remove_if_owned(self) -> None:
        """Remove the socket file, unless another process has replaced it."""
        # The file may be gone, or its directory inaccessible. The next start replaces it, or reports why it cannot.
        with contextlib.suppress(OSError):
            self._bound.unlink(missing_ok=True)
        with contextlib.suppress(OSError):
            if self._identity is not None and _device_and_inode(self.access.path) == self._identity:
                self.access.path.unlink()
        self._identity = None

    def _resolve_group_id(self) -> int | None:
        group = self.access.group
        if group is None or isinstance(group, int):
            return group
        try:
            return grp.getgrnam(group).gr_gid
        except KeyError as error:
            hint = hint_for_deployment(
                on_host=f"create the group (`groupadd --system {group}`), or configure another group",
                in_pod='configure the number of the group, such as "2000"; the image does not have the node\'s groups',
            )
            raise SocketPathError(self.access.path, f"no such group: {group!r}", hint) from error


def _device_and_inode(path: Path) -> tuple[int, int]:
    found = path.lstat()
    return found.st_dev, found.st_ino


def _make_directory(access: SocketAccess, gid: int | None) -> None:
    """Create the socket's directory with pinfold's permissions; an existing directory is left unchanged."""
    directory = access.path.parent
    # Whoever can list a directory can lock it, which would stop the device plugin.
    mode = DIRECTORY_MODE if access.mode & stat.S_IWGRP else DIRECTORY_MODE & ~stat.S_IRGRP
    directory.parent.mkdir(parents=True, exist_ok=True)
    try:
        directory.mkdir(mode=mode)
    except FileExistsError:
        return
    directory.chmod(mode)  # override the umask
    _set_group(directory, access, gid)


def _set_group(path: Path, access: SocketAccess, gid: int | None) -> None:
    """Give the socket or its directory to the configured group, if any. Raises SocketPathError or OSError."""
    if gid is None:
        return
    try:
        os.chown(path, -1, gid)
    except PermissionError as error:
        hint = hint_for_deployment(
            on_host=f"add `SupplementaryGroups={access.group}` under [Service] with `systemctl edit pinfold`",
            in_pod=f"configure the group as {gid}; without the chart, also add that to the pod's supplementalGroups",
        )
        raise SocketPathError(access.path, f"the agent is not a member of the group {access.group}", hint) from error


def _check_not_in_use(path: Path) -> None:
    """Raise SocketInUseError if a process is listening on the path, or SocketPathError if the file is not a socket."""
    try:
        mode = path.lstat().st_mode
    except FileNotFoundError:
        return
    if not stat.S_ISSOCK(mode):
        raise _not_a_socket_error(path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(_CONNECT_SECONDS)
        try:
            probe.connect(os.fspath(path))
        except ConnectionRefusedError, FileNotFoundError:
            return
        except (TimeoutError, BlockingIOError) as error:  # its backlog is full, so a process is listening
            raise SocketInUseError(path, "an unresponsive process") from error
        pid = _PEER.unpack(probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))[0]
    raise SocketInUseError(path, _describe_process(pid))


def _not_a_socket_error(path: Path) -> SocketPathError:
    return SocketPathError(path, "exists and is not a socket", "remove that file, or configure another socket path")


def _describe_process(pid: int) -> str:
    try:
        name = Path(f"/proc/{pid}/comm").read_text(encoding="utf-8", errors="replace").strip()
    except OSError:  # the process has exited, or is in another PID namespace
        return f"process {pid}"
    return f"process {pid} ({name})"


def _to_socket_path_error(path: Path, error: OSError) -> SocketPathError:
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        hint = "run the agent as a user with write access to that directory, or configure another socket path or group"
    else:
        hint = "fix the directory, or configure another socket path"
    return SocketPathError(path, error.strerror or str(error), hint)
