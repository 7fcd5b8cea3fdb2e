"""The work that the shared containers of a pod get done within its CPU limit, beside the previous release, in a virtual machine.

Needs root and `make packages`. The unit of work is what one thread of the pod's exclusive container does in the same time.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, product
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row
from tests.node_vm.inside_budget import BASELINE, PODS, THREADS, TURNS
from tests.node_vm.machine import Hardware
from tests.node_vm.scenario import build_job, list_missing_prerequisites, run_scenario
from tests.release.earlier import PREVIOUS, pack_release

_BLOCKS, _CPU_SECONDS, _THROTTLED = range(3)


def summarize(readings: Sequence[Sequence[Sequence[float]]], counter: int) -> Figure:
    """Return the shared containers' progress in each interval, relative to the exclusive container's."""
    if readings[-1][0][_THROTTLED]:
        raise WrongResultError("the exclusive container was throttled")
    ratios = []
    for before, after in pairwise(readings):
        pairs = zip(before, after, strict=True)
        exclusive, *shared = (new[counter] - old[counter] for old, new in pairs)
        ratios.append(sum(shared) / exclusive)
    return Figure.of(ratios)


def rows(scale: Scale) -> Iterator[Row]:
    if needs := list_missing_prerequisites():
        raise CannotRunError(f"needs {needs}")
    with TemporaryDirectory(prefix="bench-budget-") as name:
        directory = Path(name)
        (directory / "samples.json").write_text(str(scale.pick(5, 1)))
        files = [pack_release(PREVIOUS, directory).rename(directory / "previous.tar"), directory / "samples.json"]
        job = build_job(directory / "built", checks=())
        seen = run_scenario("inside_budget", job, directory, files, boots=[""], hardware=Hardware(step_seconds=3600))
    if "error" in seen:
        raise WrongResultError(f"{seen['error']}\n{seen['logs'][-4000:]}")
    for (pod, (limit, exclusive, shared)), busy in product(PODS.items(), ("one", "all")):
        for what, counter in ("work", _BLOCKS), ("CPU time", _CPU_SECONDS):
            ours, theirs = (summarize(seen["busy"][f"{pod} {busy} {side}"], counter) for side in ("pinfold", BASELINE))
            title = f"{what}, limit {limit} with {exclusive} exclusive, {busy} of {shared} shared containers busy"
            yield Row(title, ours, "CPUs", Reference(BASELINE, theirs), compared="p50")
    turns = seen["turns"]
    if min(quotas := turns["quotas after a stop"]) < THREADS:
        raise WrongResultError(f"the stopped agent has left lowered quotas: {quotas}")
    for (count, seconds), side in product(TURNS, ("released", BASELINE)):
        title = f"one turn, {count} shared containers alternate with {seconds} s of work, beside {side}"
        reference = Reference(side, Figure.of(turns[f"{count} {side}"]))
        yield Row(title, Figure.of(turns[f"{count} pinfold"]), "s", reference, compared="p50")
