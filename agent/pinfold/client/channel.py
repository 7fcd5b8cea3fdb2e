"""gRPC channels to the agent's Unix sockets."""

import os
from types import TracebackType
from typing import Self
from urllib.parse import quote

import grpc

TIMEOUT_SECONDS = 10.0  # the default timeout of a call
_OPTIONS = (
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Despite its name, this is the time that a busy agent has to accept a connection. A call's own timeout ends first.
    ("grpc.min_reconnect_backoff_ms", 3_600_000),
    ("grpc.max_reconnect_backoff_ms", 2000),
)


def open_channel(socket: str | os.PathLike[str]) -> grpc.Channel:
    """Return a channel that connects on first use, and again after the agent restarts."""
    return grpc.insecure_channel(f"unix:{quote(os.fspath(socket))}", options=_OPTIONS)


class ChannelOwner:
    """A context manager that closes a channel."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc_value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._channel.close()
