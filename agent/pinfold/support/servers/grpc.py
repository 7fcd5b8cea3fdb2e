"""Limits that apply to all clients of a gRPC server together: connections, calls and unread response bytes.

In measurements, a call uses about 15 KiB of memory until its response is read, and a connection uses 17 KiB.
docs/reference/api.md has the totals.

Idle connections are closed after two minutes. Even if they are in use, PodResources connections are closed after ten minutes,
and the accountant's after one. Clients reconnect transparently.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import grpc.aio

from pinfold.support.servers.connections import ConnectionBudget

_OPTIONS = (
    ("grpc.server_handshake_timeout_ms", 10_000),  # for clients that send nothing; gRPC's default is two minutes
    # Overload protection counts a call until its memory is freed, so a burst would reject clients within the limit.
    ("grpc.http.overload_protection", 0),
    # Closes forgotten connections; a client that is still active reconnects transparently.
    ("grpc.max_connection_idle_ms", 120_000),
    # Pings detect a client that stops reading during a call; an idle connection is never pinged.
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.keepalive_timeout_ms", 20_000),
    ("grpc.so_reuseport", 0),
    ("grpc.http2.bdp_probe", 0),  # requests are small, and a probe ping after each one keeps gRPC's threads awake
)

TOO_MANY_UNREAD = (
    "too many unread responses"  # sent with RESOURCE_EXHAUSTED when `UnreadResponseLimiter.try_reserve` returns False
)

type Context = grpc.aio.ServicerContext[bytes, bytes]


@dataclass(frozen=True, slots=True)
class GRPCServerLimits:
    """The limits on concurrent use of a gRPC server by all its clients."""

    # Further connections are closed immediately: without free descriptors, the agent cannot read manifests or write
    # cgroups.
    connections: int
    streams: int  # concurrent calls per connection; gRPC clients queue further calls
    request_bytes: int  # the maximum size of a request message, complete or not
    calls: int  # calls on all connections, until their response is read; more are rejected with RESOURCE_EXHAUSTED


def create_limited_server(
    server_limits: GRPCServerLimits, budget: ConnectionBudget, options: Sequence[tuple[str, int]] = ()
) -> grpc.aio.Server:
    """Create a gRPC server with the given limits.

    options: additional gRPC channel arguments.
    """
    limits = (
        ("grpc.max_allowed_incoming_connections", budget.scale_limit(server_limits.connections)),
        ("grpc.max_concurrent_streams", server_limits.streams),
        ("grpc.max_receive_message_length", server_limits.request_bytes),
    )
    return grpc.aio.server(options=(*_OPTIONS, *limits, *options), maximum_concurrent_rpcs=server_limits.calls)


class UnreadResponseLimiter:
    """Limits the total size of the responses that clients have not read yet. Used only on the event loop."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0

    def try_reserve(self, size: int, call: Context) -> bool:
        """Reserve `size` bytes for the response to `call`; return False if that would exceed the limit.

        The bytes are released when the response is read or the client disconnects.
        If no other response is unread, the reservation succeeds regardless of its size.
        """
        if self._bytes and self._bytes + size > self._max_bytes:
            return False
        self._bytes += size
        call.add_done_callback(lambda _: self._release(size))  # type: ignore[arg-type] # stubs name a class
        return True

    def _release(self, size: int) -> None:
        self._bytes -= size
