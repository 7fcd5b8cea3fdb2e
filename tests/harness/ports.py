"""TCP ports for the servers that tests and benchmarks start in other processes."""

import atexit
import socket
from collections import deque

MAX_RESERVATIONS = 64  # more than one test needs, and far below the usual limit of 1024 file descriptors
_reservations: deque[socket.socket] = deque()


def reserve_port() -> int:
    """Reserve a loopback port and return it. A process keeps its last `MAX_RESERVATIONS` reservations.

    A socket stays bound to the port without listening. Linux then does not assign the port to another server or to an
    outgoing connection, even while the server that uses it restarts. A server that sets SO_REUSEADDR can still listen on
    the port. Until one does, connections are refused.
    """
    reservation = socket.socket()
    reservation.bind(("127.0.0.1", 0))
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _reservations.append(reservation)
    if len(_reservations) > MAX_RESERVATIONS:
        _reservations.popleft().close()
    port: int = reservation.getsockname()[1]
    return port


@atexit.register
def _release_ports() -> None:
    """Close the reservations, each of which would otherwise print a ResourceWarning after the tests."""
    while _reservations:
        _reservations.pop().close()
