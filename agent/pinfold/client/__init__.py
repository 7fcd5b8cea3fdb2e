"""A client for the agent's gRPC APIs.

`connect` opens a connection to the node service. `watch` follows the node's allocations, and `watch_occupancy` its
occupancy reports. `connect_pod_resources` opens a connection to the PodResources API.

    from pinfold.client import connect, connect_pod_resources, watch_occupancy

    with connect_pod_resources() as server:
        print([pod.name for pod in server.list_pods()])

    with connect() as node:
        for report in watch_occupancy(node):
            print(report["generation"], report["totals"])

`pinfold docs api` describes the messages and the occupancy report.
"""

import json
import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from decimal import Decimal, localcontext
from math import inf
from typing import Any

import grpc

from pinfold.client.channel import TIMEOUT_SECONDS, ChannelOwner, open_channel
from pinfold.client.podresources import POD_RESOURCES_SOCKET, PodResourcesConnection, connect_pod_resources
from pinfold.client.streams import follow_stream
from pinfold.proto import node_v1_pb2 as v1
from pinfold.proto.node_v1_pb2_grpc import NodeStub
lazy from pinfold.model.quantity import MAX_TEXT, Quantity, QuantityError

NODE_SOCKET = "/run/pinfold/node.sock"


class Connection(ChannelOwner):
    """A connection to one agent's node service, for use as a context manager.

    stub: the gRPC stub with the service's methods.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        super().__init__(channel)
        self.stub = NodeStub(channel)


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
    return Connection(open_channel(socket))


def watch(node: Connection, *, patience_seconds: float = inf) -> Iterator[NodeNow]:
    """Yield a snapshot of the node's allocations now and after every change.

    If the agent restarts or stops responding, reconnect and resume. Each outage is logged once as a warning.

    patience_seconds: how long the agent may be unreachable before grpc.RpcError is raised.
    """
    now: NodeNow | None = None

    def open_stream(beat_seconds: int) -> Iterable[v1.WatchEvent]:
        return node.stub.Watch(v1.WatchRequest(resume=now.position if now else None, beat_seconds=beat_seconds))

    for event in follow_stream(open_stream, patience_seconds):
        if event.kind in (v1.WatchEvent.WHOLE, v1.WatchEvent.CHANGE):
            now = _apply_event(now, event)
            yield now


def _apply_event(previous: NodeNow | None, event: v1.WatchEvent) -> NodeNow:
    state = event.state
    pods = {} if previous is None or event.kind == v1.WatchEvent.WHOLE else dict(previous.pods)
    for uid in event.removed_uids:
        pods.pop(uid, None)
    pods.update((pod.uid, pod) for pod in state.pods)
    if event.order:
        pods = {uid: pods[uid] for uid in event.order}
    return NodeNow(state.position, state.node, pods, event.lost_changes)


def get_occupancy(node: Connection, *, timeout_seconds: float = TIMEOUT_SECONDS) -> dict[str, Any]:
    """Return the node's current occupancy report, decoded from JSON. Raises grpc.RpcError."""
    response = node.stub.GetOccupancy(v1.GetOccupancyRequest(), timeout=timeout_seconds)
    report: dict[str, Any] = json.loads(response.report_json)
    return report


def watch_occupancy(node: Connection, *, patience_seconds: float = inf) -> Iterator[dict[str, Any]]:
    """Yield the node's full occupancy report, decoded from JSON, now and after every change.

    Each report is a new object, which the caller may keep or modify. A slow caller skips intermediate reports. If the agent
    restarts or stops responding, reconnect and resume. Each outage is logged once as a warning.

    patience_seconds: how long the agent may be unreachable before grpc.RpcError is raised.
    """
    position: v1.Position | None = None
    report: dict[str, Any] = {}

    def open_stream(beat_seconds: int) -> Iterable[v1.OccupancyEvent]:
        return node.stub.WatchOccupancy(v1.WatchOccupancyRequest(resume=position, beat_seconds=beat_seconds))

    for event in follow_stream(open_stream, patience_seconds):
        if event.kind in (v1.OccupancyEvent.WHOLE, v1.OccupancyEvent.CHANGE):
            received = json.loads(event.report_json)
            report = received if event.kind == v1.OccupancyEvent.WHOLE else _apply_delta(report, received)
            position = event.position
            yield json.loads(json.dumps(report))  # a copy, made faster than by copy.deepcopy


def _apply_delta(report: dict[str, Any], delta: dict[str, Any]) -> dict[str, Any]:
    """Return the full report that results from a delta. A delta repeats all node-level fields."""
    gone = set(delta["gone"])
    pods = {uid: pod for uid, pod in report["pods"].items() if uid not in gone} | delta["pods"]
    return {key: value for key, value in delta.items() if key != "base"} | {"pods": pods, "gone": []}


def parse_quantity(text: str) -> Decimal:
    """Convert a Kubernetes quantity from a report, such as "500m" or "4Gi", to an exact number of CPUs or bytes.

    Raises ValueError if the text is not a quantity.
    """
    try:
        number = Quantity.parse(text).number
    except QuantityError as error:
        raise ValueError(str(error)) from error
    with localcontext(prec=MAX_TEXT):
        return Decimal(number.numerator) / number.denominator


__all__ = [
    "NODE_SOCKET",
    "POD_RESOURCES_SOCKET",
    "Connection",
    "NodeNow",
    "PodResourcesConnection",
    "connect",
    "connect_pod_resources",
    "get_occupancy",
    "parse_quantity",
    "watch",
    "watch_occupancy",
]
