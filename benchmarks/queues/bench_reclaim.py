"""CPU time of the search for victims, and of a new pod beside many waiting ones, compared with the previous release."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from tests.release.earlier import PREVIOUS, find_import_root

_SEARCH_MS = 500.0
_NEW_POD_MS = 300.0


def rows(scale: Scale) -> Iterator[Row]:
    candidates, waiting, rounds = scale.pick((190, 200, 5), (24, 6, 1))
    with tempfile.TemporaryDirectory() as name:
        release = checkout(Path(name) / "release")
        arguments = [str(candidates), str(waiting), str(rounds), "limit", "order", "room"]
        with ThreadPoolExecutor() as pool:
            now, before = pool.map(lambda tree: _probe(tree, arguments), (ROOT, release))
    cases = (
        ("half", f"search for {candidates // 2} victims among {candidates} candidates", _SEARCH_MS),
        ("cache", "search for 16 CPUs on whole cores of one L3 cache", _SEARCH_MS),
        ("room", f"new pod beside {waiting} that wait for room", _NEW_POD_MS),
        ("limit", f"new pod beside {waiting} that exceed a limit", _NEW_POD_MS),
        ("order", f"new pod beside {waiting} that wait behind another", _NEW_POD_MS),
    )
    for key, what, limit in cases:
        target = None if scale.quick else Target(f"<= {limit:.0f}", "p50", limit)
        reference = Reference(PREVIOUS, before[key])
        yield Row(what, now[key], reference=reference, target=target, compared="p50")


def _probe(tree: Path, arguments: list[str]) -> dict[str, Figure]:
    command = [sys.executable, "-m", "benchmarks.queues.reclaim_probe", *arguments]
    environment = {**os.environ, "PYTHONPATH": str(find_import_root(tree))}
    done = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise WrongResultError(f"the probe failed in {tree}: {done.stderr[-2000:]}")
    return {key: Figure.of(1000 * value for value in seconds) for key, seconds in json.loads(done.stdout).items()}
