"""CPU time of an agent's start with the DaemonSet's configuration, beside release 0.1.0 from this repository's history.

The official Python images ship no bytecode for the standard library, and the pod's root file system is read-only. The image of
0.1.0 therefore compiled that library at every start; today's Containerfile does it once. Both cases are measured.
"""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.big_node import process_id, until_ready
from benchmarks.figure import Figure, Scale
from benchmarks.machine import ROOT
from benchmarks.problems import CannotRunError
from benchmarks.row import Reference, Row, Target
from benchmarks.soak.api_server import Pods, api_server
from tests.agents import TWO_SOCKETS, Agent
from tests.kube.servers import pod_list, served
from tests.serve.browser import free_port

BASELINE = "cebf10e"


def rows(scale: Scale) -> Iterator[Row]:
    port = free_port()
    with (
        tempfile.TemporaryDirectory() as name,
        api_server(Pods(), port),
        served(lambda asked, to: to.json(pod_list())) as kubelet,
    ):
        folder = Path(name)
        sources = {"manifests": None, "kubelet": {"url": kubelet.url}}
        reports = {"unplacedAnnotations": True, "nodeResourceTopology": False, "placementAnnotations": False}
        watching = {**sources, "apiserver": {"url": f"http://127.0.0.1:{port}"}}
        now = _agent(folder / "now", ROOT, sources=watching, reports={"kubernetes": reports})
        compiled = _agent(folder / "compiled", _baseline(folder / "baseline"), sources=sources)
        uncompiled = _agent(folder / "uncompiled", folder / "baseline", sources=sources)
        shutil.rmtree(uncompiled.directory / "bytecode" / sysconfig.get_path("stdlib").lstrip("/"), ignore_errors=True)
        _restore_packages(compiled, uncompiled)
        took = [[_start(agent) for agent in (now, compiled, uncompiled)] for _ in range(scale.pick(9, 1))]
    measured, *baselines = (Figure.of(each) for each in zip(*took, strict=True))
    for what, figure in zip(("with", "without"), baselines, strict=True):
        reference, target = (
            Reference(f"0.1.0 {what} stdlib bytecode", figure),
            Target("half of that", "p50", figure.p50 / 2),
        )
        yield Row("CPU time until ready", measured, reference=reference, target=target, compared="p50")


def _baseline(directory: Path) -> Path:
    archive = subprocess.run(["git", "-C", ROOT, "archive", BASELINE, "agent"], capture_output=True, check=False)
    if archive.returncode:
        raise CannotRunError(f"needs a git clone with commit {BASELINE}")
    directory.mkdir()
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


def _agent(directory: Path, code: Path, **config: object) -> Agent:
    """Return an agent that has run once, and whose bytecode is frozen from then on."""
    environment = {"PYTHONPATH": str(code), "PYTHONPYCACHEPREFIX": str(directory / "bytecode"), "PYTHONSAFEPATH": "1"}
    agent = Agent(
        directory, {"node": {"root": str(TWO_SOCKETS), "name": "n1"}, "http": {"port": free_port()}, **config}
    )
    agent.environment = environment
    _start(agent)
    agent.environment = {**environment, "PYTHONDONTWRITEBYTECODE": "1"}
    return agent


def _restore_packages(source: Agent, target: Agent) -> None:
    """pip compiles what it installs, and without a virtual environment that lies inside the standard library's directory."""
    packages = Path("bytecode", sysconfig.get_path("purelib").lstrip("/"))
    shutil.copytree(source.directory / packages, target.directory / packages, dirs_exist_ok=True)


def _start(agent: Agent) -> float:
    try:
        until_ready(agent, 0)
        return time.clock_gettime(~process_id(agent) << 3 | 2) * 1000  # the clock of clock_getcpuclockid(3)
    finally:
        agent.kill()
