"""A side's real agent on a simulated machine, which starts when it is first needed."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.commands.calls import call_grpc, is_ready
from benchmarks.commands.node_inputs import Object, make_config, write_manifests
from benchmarks.commands.sides import Side
from pinfold.proto.node_v1_pb2 import StatusResponse
from tests.harness.ports import reserve_port

NODE_SERVICE = "/pinfold.node.v1.Node"


class Agent:
    """An agent that has admitted or rejected `pods`, and has then found them as in `resized`.

    waiting: the number of resizes that it must defer.
    """

    def __init__(
        self, side: Side, name: str, machine: Path, pods: Sequence[Object], resized: Sequence[Object], waiting: int
    ) -> None:
        self.side, self.directory, self.port = side, side.home / name, reserve_port()
        self.machine, self.config = machine, self.directory / "config.yaml"
        self.pid = 0
        self._pods, self._resized, self._waiting = pods, resized, waiting
        self._running = ExitStack()
        self.directory.mkdir()
        self.config.write_text(json.dumps(make_config(self.directory, machine, self.port)))

    def start(self) -> None:
        """Start the agent unless it runs."""
        if self.pid:
            return
        if not (self.directory / "state").exists():
            write_manifests(self.directory / "manifests", self._pods)
            self._serve(waiting=0)
            if not self._waiting:
                return
            self.close()
            write_manifests(self.directory / "manifests", self._resized)
        self._serve(self._waiting)

    def close(self) -> None:
        self._running.close()
        self.pid = 0

    def _serve(self, waiting: int) -> None:
        server = self.side.serve("pinfold", "run", "--config", self.config, is_ready=lambda: self._has_decided(waiting))
        self.pid = self._running.enter_context(server)

    def _has_decided(self, waiting: int) -> bool:
        """Ask the node service, because `pinfold status` must not have run before it is measured."""
        if not is_ready(self.port):
            return False
        state = StatusResponse.FromString(call_grpc(self.directory / "node.sock", f"{NODE_SERVICE}/Status")).state
        deferred = sum(pod.resize == "deferred" for pod in state.pods)
        return len(state.pods) + len(state.node.refused) == len(self._pods) and deferred == waiting
