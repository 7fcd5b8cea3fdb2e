"""A side's real agent on a simulated machine, which starts when it is first needed."""

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.commands.calls import call_grpc, is_ready
from benchmarks.commands.node_inputs import Object, make_config, make_pod, write_manifests
from benchmarks.commands.sides import Side
from benchmarks.harness.problems import WrongResultError
from pinfold.proto.node_v1_pb2 import StatusResponse
from tests.harness.ports import reserve_port

NODE_SERVICE = "/pinfold.node.v1.Node"
_RESIZE_SECONDS = 120.0  # allows for a busy machine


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
        if not self.pid:
            write_manifests(self.directory / "manifests", self._pods)
            server = self.side.serve("pinfold", "run", "--config", self.config, is_ready=lambda: self._has_decided(0))
            self.pid = self._running.enter_context(server)
            self._change_pods(self._resized, self._waiting)

    def repeat_resizes(self) -> None:
        """Withdraw the resizes and request them again, so that the agent has explained none of them."""
        self._change_pods(self._pods, 0)
        self._change_pods(self._resized, self._waiting)

    def add_shared_pod(self) -> None:
        """Add a small pod, which changes nothing for the resizes."""
        pod = make_pod(f"added-{len(self._pods)}", [5], 32, guaranteed=False)
        self._pods, self._resized = [*self._pods, pod], [*self._resized, pod]
        self._change_pods(self._resized, self._waiting)

    def close(self) -> None:
        self._running.close()

    def _change_pods(self, pods: Sequence[Object], waiting: int) -> None:
        write_manifests(self.directory / "manifests", pods)
        end = time.monotonic() + _RESIZE_SECONDS
        while not self._has_decided(waiting):
            if time.monotonic() > end:
                raise WrongResultError(f"{self.side.version}: the agent does not have {waiting} deferred resizes")
            time.sleep(0.2)

    def _has_decided(self, waiting: int) -> bool:
        """Ask the node service, because `pinfold status` must not have run before it is measured."""
        if not is_ready(self.port):
            return False
        state = StatusResponse.FromString(call_grpc(self.directory / "node.sock", f"{NODE_SERVICE}/Status")).state
        deferred = sum(pod.resize == "deferred" for pod in state.pods)
        return len(state.pods) + len(state.node.refused) == len(self._pods) and deferred == waiting
