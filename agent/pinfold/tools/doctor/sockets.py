"""The check of `pinfold doctor` on whether the group of each socket can connect to it."""

import grp
import os
import pwd
import shlex
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from pinfold.support.servers.sockets import SocketAccess
from pinfold.tools.doctor.node_requirements import CheckResult, Severity

_ACL = "system.posix_acl_access"


def check_socket_groups(sockets: Iterable[SocketAccess]) -> Iterator[CheckResult]:
    """Warn of each existing socket to which a user who is only in the socket's group cannot connect."""
    for access in sockets:
        # The socket is missing or hidden from this user, or the group is unknown. Other checks report that.
        with suppress(OSError, KeyError):
            if (gid := _find_client_group(access)) is None:
                continue
            for cause, hint in _list_obstacles(access, gid):
                text = f"the group {_name_group(gid)} cannot connect to {access.path}: {cause}"
                yield CheckResult("sockets", Severity.WARNING, text, hint)


def _find_client_group(access: SocketAccess) -> int | None:
    """Return the ID of the group that is meant to connect; None if the socket is only for the agent's user."""
    if access.group is not None:
        return access.group if isinstance(access.group, int) else grp.getgrnam(access.group).gr_gid
    found = access.path.stat()
    if not access.mode & stat.S_IWGRP or found.st_gid == pwd.getpwuid(found.st_uid).pw_gid:
        return None
    return found.st_gid  # the unit's Group=


def _list_obstacles(access: SocketAccess, gid: int) -> Iterator[tuple[str, str]]:
    """Yield each cause that keeps the group from connecting, with its remedy."""
    if not _permits(access.path, gid, stat.S_IWOTH):
        hint = "restart the agent" if access.mode & stat.S_IWGRP else 'configure the mode "0660", and restart the agent'
        yield f"the socket has {_describe_permissions(access.path)}", hint
    for directory in reversed(dict.fromkeys((*access.path.resolve().parents, *access.path.absolute().parents))):
        if not _permits(directory, gid, stat.S_IXOTH):
            who = "g" if directory.stat().st_gid == gid else "o"
            hint = f"run `chmod {who}+x {shlex.quote(str(directory))}`, or configure a socket in another directory"
            yield f"{directory} has {_describe_permissions(directory)}", hint


def _permits(path: Path, gid: int, permission: int) -> bool:
    """Return whether a group has a permission, given as the bit for other users."""
    with suppress(OSError):  # the file system has no extended attributes
        if _ACL in os.listxattr(path):  # the mode does not show whom it admits
            return True
    found = path.stat()
    return bool(found.st_mode & (permission << 3 if found.st_gid == gid else permission))


def _describe_permissions(path: Path) -> str:
    found = path.stat()
    return f"mode {stat.S_IMODE(found.st_mode):04o} and the group {_name_group(found.st_gid)}"


def _name_group(gid: int) -> str:
    try:
        return grp.getgrgid(gid).gr_name
    except KeyError:
        return str(gid)
