"""CPU time of admitting a whole list of pods in one reconciliation, as at the first start. Every tenth pod is pinned."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace

from benchmarks.decisions.bench_admission import ROOM, managers
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row
from pinfold.model.state import EMPTY_STATE
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed


def rows(scale: Scale) -> Iterator[Row]:
    sizes = scale.pick((512, 1024, 2048, 4096), (10, 20))
    for source in ("apiserver", "manifests"):
        rounds = [[_time_per_pod(source, size) for size in sizes] for _ in range(scale.pick(5, 1))]
        figures = [Figure.of(each) for each in zip(*rounds, strict=True)]
        smallest = Reference(f"{sizes[0]} pods", figures[0])
        for size, figure in zip(sizes, figures, strict=True):
            yield Row(f"each of {size:,} pods, {source}", figure, reference=smallest, compared="p50")


def _time_per_pod(source: str, size: int) -> float:
    rules = managers(512, 4)
    containers = (app("cpu=10m") if number % 10 else guaranteed("1", "64Mi") for number in range(size))
    seen = Observation([DesiredPod(named(f"p{number}", each), source) for number, each in enumerate(containers)])
    empty, began = replace(EMPTY_STATE, grants=fresh(rules)), time.process_time()
    state = decide(rules, ROOM, empty, seen, {}).state
    took = time.process_time() - began
    if len(state.pods) != size or any(each.unplaced for each in state.pods.values()):
        raise WrongResultError(f"not all of {size} pods were admitted")
    return 1000 * took / size
