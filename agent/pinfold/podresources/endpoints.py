"""The socket and the rate limit of each PodResources endpoint."""

from dataclasses import dataclass

from pinfold.support.servers.sockets import SocketAccess

UNREAD_BYTES = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class RateLimit:
    """The rate limit of a PodResources socket."""

    per_second: float  # sustained calls per second
    burst: int  # the maximum number of calls in a burst


KUBELET_LIMIT = RateLimit(per_second=100.0, burst=10)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The PodResources socket of one client group."""

    access: SocketAccess
    client_group: str = "default"  # a label of the metrics
    limit: RateLimit | None = KUBELET_LIMIT
    unread_bytes: int = UNREAD_BYTES  # limit on unread response bytes; further calls are rejected
