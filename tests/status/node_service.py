"""A fixture that serves the node service on a socket."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from pinfold.client import Connection, connect
from pinfold.proto import node_v1_pb2 as v1
from pinfold.status.node_service import NodeService
from pinfold.status.node_view import NodeSnapshots, NodeView
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess
from tests.status.views import empty_view

PATIENCE_SECONDS = 30.0


@dataclass
class Served:
    """A service on a socket, the snapshots it reads, and a client of it."""

    snapshots: NodeSnapshots
    view: NodeView
    socket: Path
    client: Connection

    def show(self, view: NodeView) -> None:
        self.view = view
        self.snapshots.publish(view)

    def events(self, resume: v1.Position | None = None, beat: int = 0) -> Iterator[v1.WatchEvent]:
        request = v1.WatchRequest(resume=resume, beat_seconds=beat)
        return iter(self.client.stub.Watch(request, timeout=PATIENCE_SECONDS))


@pytest.fixture
def served(loop: ServingLoop, tmp_path: Path) -> Iterator[Served]:
    snapshots, view = NodeSnapshots(), empty_view()
    snapshots.publish(view)
    path = tmp_path / "node.sock"
    service = NodeService(loop, SocketAccess(path), snapshots, "node-1")
    service.start()
    with connect(path) as client:
        yield Served(snapshots, view, path, client)
    service.stop()
