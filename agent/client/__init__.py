"""A client for the agent's gRPC API: `connect` opens a connection, and `watch` streams the node's allocations.

    from pinfold.client import connect, watch
    from pinfold.proto import StatusRequest

    with connect() as node:
        print(node.stub.Status(StatusRequest()).state.node.shared_cpus)
        for snapshot in watch(node):
            print(snapshot.position.generation, sorted(pod.name for pod in snapshot.pods.values()))

Import this module as `pinfold.client`, which also works if your program has its own module named `agent`.
`pinfold docs grpc` describes the messages.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import Self
from urllib.parse import quote

import grpc

from agent.proto import node_v1_pb2 as v1
from agent.proto.node_v1_pb2_grpc import NodeStub

NODE_SOCKET = "/run/pinfold/node.sock"
_log = logging.getLogger("pinfold.client")
_RECEIVE_BYTES = 64 * 1024 * 1024
_RETRY_SECONDS = (0.1, 0.5, 1.0, 2.0, 5.0)
_QUIET_RETRIES = 2  # retries before a warning is logged; a closed stream usually resumes at once
_RETRYABLE_CODES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.ABORTED,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.CANCELLED,
)


class Connection:
    """A connection to one agent, for use as a context manager.

    stub: the gRPC stub with the service's methods.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel
        self.stub = NodeStub(channel)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc_value: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._channel.close()


@dataclass(frozen=True, slots=True)
class NodeNow:
    """A snapshot of the node's allocations, with its position in the watch stream."""

    position: v1.Position
    node: v1.NodeState
    pods: dict[str, v1.Pod]  # by UID, in order of admission
    lost_changes: int = 0  # changes dropped before this snapshot because the client read too slowly


def connect(socket: str | os.PathLike[str] = NODE_SOCKET) -> Connection:
    """Return a connection to the agent at `socket`.

    The connection is established on first use. Calls raise grpc.RpcError if they fail.
    """
    options = [
        ("grpc.max_receive_message_length", _RECEIVE_BYTES),
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.min_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 2000),
    ]
    return Connection(grpc.insecure_channel(f"unix:{quote(os.fspath(socket))}", options=options))


def watch(node: Connection, *, patience_seconds: float = float("inf")) -> Iterator[NodeNow]:
    """Yield a snapshot of the node's allocations now and after every change.

    If the stream breaks, for example when the agent restarts, reconnect and resume. Each outage is logged once as a warning.

    patience_seconds: how long the agent may be unreachable before grpc.RpcError is raised.
    """
    now: NodeNow | None = None
    failures, last_contact = 0, time.monotonic()
    while True:
        request = v1.WatchRequest(resume=now.position if now is not None else None)
        try:
            for event in node.stub.Watch(request):
                failures, last_contact = 0, time.monotonic()
                if event.kind != v1.WatchEvent.BEAT:
                    now = _apply_event(now, event)
                    yield now
                last_contact = time.monotonic()  # time spent by the caller does not count toward the timeout
        except grpc.RpcError as error:
            if error.code() not in _RETRYABLE_CODES or time.monotonic() - last_contact > patience_seconds:
                raise
            if failures == (0 if now is None else _QUIET_RETRIES):
                _log.warning("pinfold does not answer, still retrying: %s", error.details())
        time.sleep(_RETRY_SECONDS[min(failures, len(_RETRY_SECONDS) - 1)])
        failures += 1


def _apply_event(previous: NodeNow | None, event: v1.WatchEvent) -> NodeNow:
    state = event.state
    pods = {} if previous is None or event.kind == v1.WatchEvent.WHOLE else dict(previous.pods)
    for uid in event.removed_uids:
        pods.pop(uid, None)
    pods.update((pod.uid, pod) for pod in state.pods)
    if event.order:
        pods = {uid: pods[uid] for uid in event.order}
    return NodeNow(state.position, state.node, pods, event.lost_changes)


__all__ = ["NODE_SOCKET", "Connection", "NodeNow", "connect", "watch"]
