"""Binds TCP ports, and explains why one cannot be bound."""

import errno
import os
import socket

from pinfold.errors import AgentError


class HTTPAddressError(AgentError):
    """The server cannot listen on the configured address."""


class PortInUseError(HTTPAddressError):
    """Another process has the port."""


def bind_socket(address: str, port: int) -> socket.socket:
    """Return a socket that is bound to the address but not listening yet.

    Raises PortInUseError, or HTTPAddressError if the address does not exist or is not permitted.
    """
    try:
        if address == "::" and not socket.has_dualstack_ipv6():  # the kernel has no IPv6
            address = "0.0.0.0"
        family, kind, protocol, _, place = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
        bound_socket = socket.socket(family, kind, protocol)
        try:
            # ignore lingering connections of an agent that has just exited
            bound_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if address == "::":  # both families, as in Kubernetes components
                bound_socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
            bound_socket.bind(place)
        except OSError:
            bound_socket.close()
            raise
    except OSError as error:
        raise to_address_error(address, port, error) from error
    return bound_socket


def to_address_error(address: str, port: int, error: OSError) -> HTTPAddressError:
    """Translate the error of bind(2) or listen(2)."""
    hint = "stop the process that uses the port, or configure another port"
    # asyncio replaces the system's message with its own, which repeats the address
    why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or error
    kind = PortInUseError if error.errno == errno.EADDRINUSE else HTTPAddressError
    return kind(f"{address} port {port}: {why}", hint=hint)
