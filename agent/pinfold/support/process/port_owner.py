"""Finds the user who holds the other end of a TCP connection within this machine.

Source: the kernel's Documentation/networking/proc_net_tcp.rst.
"""

import pwd
import select
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_TABLES = (Path("/proc/self/net/tcp6"), Path("/proc/self/net/tcp"))
_LOCAL, _REMOTE, _STATE, _UID, _INODE = 1, 2, 3, 7, 9  # columns
_LISTEN = "0A"
_IPV4_MAPPED = bytes(10) + b"\xff\xff"  # how a socket of both families shows an IPv4 address
_FIRST_WAIT_SECONDS = 0.002


def wait_for_peer_uid(sock: socket.socket) -> int:
    """Return the user who accepts the connection within the socket's timeout. Raises OSError."""
    deadline, wait_seconds = time.monotonic() + (sock.gettimeout() or 0), _FIRST_WAIT_SECONDS
    is_readable, events = False, select.poll()
    events.register(sock, select.POLLIN)
    while (uid := _find_peer_uid(sock)) is None:
        if is_readable:  # the peer has closed, or the port is forwarded to another network namespace
            raise ConnectionAbortedError("no process of this host holds the connection")
        if (left_seconds := deadline - time.monotonic()) <= 0:
            raise TimeoutError
        is_readable = bool(events.poll(1000 * min(wait_seconds, left_seconds)))
        wait_seconds *= 2
    return uid


def _find_peer_uid(sock: socket.socket) -> int | None:
    """Return the owner of the connection's other end; None if no process of this network namespace holds it."""
    theirs = _spell_address(sock.family, *sock.getpeername()[:2])
    ours = _spell_address(sock.family, *sock.getsockname()[:2])
    for row in _read_sockets():
        # A socket that is not accepted yet, or is closed, has no inode, and can show user 0.
        if row[_LOCAL] in theirs and row[_REMOTE] in ours and row[_INODE] != "0":
            return int(row[_UID])
    return None


def list_listening_uids(port: int) -> set[int]:
    """Return the users who listen on a port, at any address. Raises OSError."""
    suffix = f":{port:04X}"
    return {int(row[_UID]) for row in _read_sockets() if row[_STATE] == _LISTEN and row[_LOCAL].endswith(suffix)}


def _read_sockets() -> Iterator[list[str]]:
    for table in _TABLES:
        with suppress(FileNotFoundError), table.open(encoding="ascii") as lines:  # IPv6 can be disabled
            yield from map(str.split, lines)


def _spell_address(family: int, host: str, port: int) -> set[str]:
    """Return the forms that an address can have in the tables."""
    packed = socket.inet_pton(family, host)
    forms = [packed, _IPV4_MAPPED + packed] if family == socket.AF_INET else [packed, packed.removeprefix(_IPV4_MAPPED)]
    return {"".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", each)) + f":{port:04X}" for each in forms}


def describe_user(uid: int) -> str:
    """Return a text such as "user 65534 (nobody)"."""
    try:
        return f"user {uid} ({pwd.getpwuid(uid).pw_name})"
    except KeyError:
        return f"user {uid}"
