"""Memory, CPU time and wake-ups of the chart's agent with 250 pods, compared with the previous release. Needs root.

The agent is a plain `pinfold run` with the chart's default configuration and the image's environment, in the Python
that runs this benchmark. The image has Python 3.15. The node is that of `large_node`, with 288 CPUs, and all of its
simulation is in another process. Of the pods, 60 are pinned, 40 Guaranteed with fractions of a CPU, and 150 Burstable.
They have 650 running containers, and about 15 KiB of JSON each.

After the start, 10 pods are replaced. The agent is then measured for 60 s, which spans every period, while it is probed
and scraped. Afterwards, it must be ready, and every container must be on the right CPUs. Each sample is a new agent on a
new node. The two releases run at the same time.

A wake-up is a voluntary context switch of any thread. The cgroups are files on tmpfs, which are cheaper to read than real
ones; `idle_cgroups` measures those. The agent's pod also has page cache and kernel memory, which are not counted.
"""

import json
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.daemon.big_node import resident_mib
from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.large_node.idle import USAGE, Usage, measure_idle_agent
from benchmarks.large_node.namespaces import run_in_namespaces
from benchmarks.large_node.options import LARGE, SMALL, Options
from tests.release.earlier import PREVIOUS

CONTAINERFILE = "examples/kubernetes/Containerfile"
SIZE = replace(LARGE, numa_nodes=6, pinned_pods=60, fractional_pods=40, burstable_pods=150, arrivals=5)

_IMPORT_LIBRARIES = """
import click, google.protobuf.descriptor_pb2, grpc, h11, jeepney, prometheus_client, pydantic.main, pyudev, urllib3, yaml
print(flush=True)
input()
"""


def rows(scale: Scale) -> Iterator[Row]:
    now, before, libraries = list[Usage](), list[Usage](), list[float]()
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(2) as pool:
        release = checkout(Path(directory, PREVIOUS), "agent", CONTAINERFILE)
        for _ in range(scale.pick(3, 1)):
            ours, theirs = pool.map(partial(_measure_agent, scale), (ROOT, release))
            now.append(ours)
            before.append(theirs)
            libraries.append(_measure_libraries())

    def row(what: str, select: Callable[[Usage], float], unit: str, target: Target | None = None) -> Row:
        reference = Reference(PREVIOUS, Figure.of(map(select, before)))
        return Row(what, Figure.of(map(select, now)), unit, reference, target, compared="p50")

    python = f"Python {sys.version_info.major}.{sys.version_info.minor}"
    yield row("resident memory", lambda usage: usage.resident_mib, "MiB", Target("at most 100 MiB", "p50", 100))
    yield row("  anonymous", lambda usage: usage.anonymous_mib, "MiB")
    yield row("  peak", lambda usage: usage.peak_mib, "MiB")
    yield Row(f"{python} with only the agent's libraries", Figure.of(libraries), "MiB")
    yield row("share of one CPU", lambda usage: usage.cpu_percent, "%")
    yield row("wake-ups", lambda usage: usage.wake_ups_per_second, "1/s")


def read_image_environment(source: Path) -> dict[str, str]:
    """Return the variables that the image of a source tree sets, except PATH."""
    variables = {}
    for line in (source / CONTAINERFILE).read_text().splitlines():
        if line.startswith("ENV "):
            for assignment in shlex.split(line.removeprefix("ENV ")):
                name, _, value = assignment.partition("=")
                variables[name] = value
    del variables["PATH"]
    return variables


def _measure_agent(scale: Scale, source: Path) -> Usage:
    size, environment = scale.pick(SIZE, SMALL), read_image_environment(source)
    options = Options(size, source=source, environment=environment, uses_launcher=False)
    scenario = partial(measure_idle_agent, settle_seconds=scale.pick(20, 0), idle_seconds=scale.pick(60, 1))
    with tempfile.TemporaryDirectory() as directory:
        run_in_namespaces(scenario, options, Path(directory))
        return Usage(**json.loads(Path(directory, USAGE).read_text()))


def _measure_libraries() -> float:
    command = [sys.executable, "-c", _IMPORT_LIBRARIES]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        if not process.stdout.readline():
            raise WrongResultError("the agent's libraries cannot be imported")
        found = resident_mib(process.pid)
        process.communicate(b"\n")
    return found
