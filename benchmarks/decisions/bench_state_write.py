"""The cost of saving one decision durably: time, bytes, and system calls that reach the disk.

The machine has 512 CPUs on four NUMA nodes. The first 250 pods have one exclusive CPU and 64 MiB each. Only the save
is timed.
"""

import os
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from itertools import cycle
from pathlib import Path

from benchmarks.decisions.scenes import ROOM, managers
from benchmarks.harness.disks import disks
from benchmarks.harness.figure import Figure, Scale, repeated
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Row, Target
from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.store import StateStore
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named
from tests.harness.pods import guaranteed

EXCLUSIVE = 250  # the maximum number of pods with an exclusive CPU; they fit on 512 CPUs


class CountedOps(FileOps):
    """File operations that count the bytes written, the write calls, and the fsyncs of files and directories."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Reset the counters to zero."""
        self.written = self.writes = self.files_synced = self.directories_synced = 0

    def write(self, fd: int, data: memoryview) -> int:
        done = super().write(fd, data)
        self.written += done
        self.writes += 1
        return done

    def fsync(self, fd: int) -> None:
        super().fsync(fd)
        if os.path.isdir(f"/proc/self/fd/{fd}"):  # noqa: PTH112 - follows the link to the open file
            self.directories_synced += 1
        else:
            self.files_synced += 1


def state_with_pods(pods: int) -> State:
    """Return the state of a node with this many pods."""
    rules = managers(512, 4)
    wanted = [
        DesiredPod(named(f"workload-{number:04}", guaranteed("1" if number < EXCLUSIVE else "100m", "64Mi")))
        for number in range(pods)
    ]
    state = decide(rules, ROOM, State(Epoch(1, "0" * 16), grants=fresh(rules)), Observation(wanted), {}).state
    if len(state.pods) != pods:
        raise WrongResultError(f"{len(state.pods)} of {pods} pods were admitted")
    return state


def measure_saves(directory: Path, state: State, seconds: float) -> tuple[Figure, CountedOps]:
    """Measure saves that alternately remove and add one pod, and return the timings and the operation counts."""
    files = CountedOps()
    last = list(state.pods)[-1]
    fewer = replace(state, pods={uid: record for uid, record in state.pods.items() if uid != last})
    turns = cycle((fewer, state))
    with StateStore(directory, files) as store:
        store.load(datetime.now(UTC))
        store.save(state)
        files.reset()
        return repeated(lambda: store.save(next(turns)), seconds, least=4), files


def rows(scale: Scale) -> Iterator[Row]:
    sizes = dict[int, float]()
    with disks() as places:
        for pods in scale.pick((10, 110, 500), (10,)):
            state = state_with_pods(pods)
            for disk, directory in places.items():
                took, files = measure_saves(directory, state, 2 * scale.seconds)
                yield Row(
                    f"save a decision, {pods} pods, {disk}",
                    took,
                )
            sizes[pods] = files.written / took.count
            yield count(f"bytes written, {pods} pods", sizes[pods], "bytes")
            yield count(f"bytes written per pod, {pods} pods", sizes[pods] / pods, "bytes")
    once = Target("one fsynced write per decision", "most", 1)
    yield count("state files fsynced per decision", files.files_synced / took.count, "", once)
    yield count("directories fsynced per decision", files.directories_synced / took.count, "")
    yield count("write calls per decision", files.writes / took.count, "")
    if not scale.quick:
        growth = sizes[500] / 500 / (sizes[110] / 110)
        proportional = Target("proportional: at most 1.1", "most", 1.1)
        yield count("bytes per pod at 500 pods / at 110", growth, "", proportional)


def count(what: str, value: float, unit: str, target: Target | None = None) -> Row:
    """Return a row with a single counted value."""
    return Row(what, Figure.of([value]), unit, target=target)
