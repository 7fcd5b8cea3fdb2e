"""Start time of an exclusive container with and without the NRI start gate (`enforcement.nri`). Needs root.

As in most starts, the container restarts in a pod that the agent already knows. It prints its CPUs first thing.
"""

import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row
from tests.daemon.gated_node import gated_node
from tests.enforcement.runtime.containerd import Containerd, private_containerd
from tests.harness.ports import reserve_port
from tests.harness.scraping import samples

BLOCKS = 3  # alternate between runs with and without the gate, so that other load affects both equally


def rows(scale: Scale) -> Iterator[Row]:
    plain, gated = _Starts(), _Starts()
    try:
        with private_containerd(nri=True) as runtime:
            for _ in range(scale.pick(BLOCKS, 1)):
                plain.measure(runtime, scale.pick(25, 2), gate=False)
                gated.measure(runtime, scale.pick(25, 2), gate=True)
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    if not all(gated.pinned):
        raise WrongResultError(f"{gated.pinned.count(False)} gated containers did not start on their exclusive CPU")
    beside = Reference("without it", Figure.of(plain.took))
    yield Row("StartContainer with the gate", Figure.of(gated.took), reference=beside, compared="p50")
    yield Row("  mean wait for the agent", Figure.of(gated.waited))
    without = Reference("without it", plain.share)
    yield Row("containers that start on their exclusive CPU", gated.share, "%", without)


@dataclass
class _Starts:
    took: list[float] = field(default_factory=list)  # milliseconds of every StartContainer
    waited: list[float] = field(default_factory=list)  # the agent's share of that time: one mean per block
    pinned: list[bool] = field(default_factory=list)  # whether the container started on its exclusive CPU only

    @property
    def share(self) -> Figure:
        return Figure.of([100 * sum(self.pinned) / len(self.pinned)])

    def measure(self, runtime: Containerd, count: int, *, gate: bool) -> None:
        port = reserve_port()
        with (
            tempfile.TemporaryDirectory() as directory,
            gated_node(runtime, Path(directory), gate=gate, period=1.0, port=port) as node,
        ):
            node.start("db", 1)  # the first start also triggers the pod's admission
            node.agent.until(lambda status: bool(node.agent.cpus()))
            (cpu,) = node.agent.cpus().values()
            node.took.clear()
            before = _waited(port)
            self.pinned += [node.start("db", 1, attempt) == cpu for attempt in range(1, count + 1)]
            self.took += [each * 1000 for each in node.took]
            if gate:
                self.waited.append((_waited(port) - before) * 1000 / count)


def _waited(port: int) -> float:
    """Return the total seconds that container starts have waited for the agent."""
    (found,) = samples(port, "pinfold_start_wait_seconds_sum")
    return found.value
