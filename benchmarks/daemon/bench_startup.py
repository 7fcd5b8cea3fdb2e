"""Startup CPU time of the agent in its image, compared with the image of the previous release.

Both images are built from their own Containerfile on the cluster tests' substitute for the base image, which like the
official one has no bytecode for the standard library. Each agent has its DaemonSet's sources and a read-only root.
"""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from benchmarks.daemon.big_node import process_id, until_ready
from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError
from benchmarks.harness.row import Reference, Row
from benchmarks.soak.api_server import Pods, api_server
from tests.e2e.images import base_archive
from tests.harness.agents import TWO_SOCKETS, Agent
from tests.harness.ports import reserve_port
from tests.release.earlier import PREVIOUS
from tests.support.kube.servers import pod_list, served
from tests.systemd.cache import memory_directory

# Arguments: the image's root, the agent's directory, the machine, then the command. `exec` keeps the process id.
_ENTER = """
root=$1 own=$2 machine=$3; shift 3
mkdir -p "$root$own" "$root/machine"
mount -o bind,ro "$root" "$root"
mount --bind "$own" "$root$own"
mount --bind "$machine" "$root/machine"
for path in /dev /proc; do mount --rbind $path "$root$path"; done
exec env -i "$(command -v chroot)" "$root" /opt/pinfold/bin/pinfold "$@"
"""


def rows(scale: Scale) -> Iterator[Row]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("buildah", "mmdebstrap", "micromamba"))):
        raise CannotRunError("needs root and the programs of `make packages`")
    port = reserve_port()
    with ExitStack() as stack:
        folder = stack.enter_context(memory_directory())
        stack.enter_context(api_server(Pods(), port))
        kubelet = stack.enter_context(served(lambda asked, to: to.json(pod_list())))
        baseline = checkout(folder / "checkout")
        _buildah(folder, "pull", f"docker-archive:{base_archive()}")
        sources = {"manifests": None, "kubelet": {"url": kubelet.url}, "apiserver": {"url": f"http://127.0.0.1:{port}"}}
        reports = {"unplacedAnnotations": True, "nodeResourceTopology": False, "placementAnnotations": False}
        agents = [
            _agent(folder / name, _image(folder, tree, stack), sources=sources, reports={"kubernetes": reports})
            for name, tree in (("now", ROOT), ("baseline", baseline))
        ]
        took = [[_start(agent) for agent in agents] for _ in range(scale.pick(15, 1))]
    measured, before = (Figure.of(each) for each in zip(*took, strict=True))
    yield Row("CPU time until ready", measured, reference=Reference(PREVIOUS, before), compared="p50")


def _buildah(folder: Path, *arguments: str | Path) -> str:
    storage = ("--root", folder / "storage", "--runroot", folder / "run", "--storage-driver", "overlay")
    environment = {"PATH": os.environ["PATH"], "BUILDAH_ISOLATION": "chroot"}
    done = subprocess.run(
        ["buildah", *storage, *arguments], env=environment, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise CannotRunError(f"buildah {arguments[0]} failed: {done.stderr[-2000:]}")
    return done.stdout.strip()


def _image(folder: Path, checkout: Path, stack: ExitStack) -> Path:
    """Build a checkout's image and return its mounted root."""
    image = _buildah(folder, "build", "--quiet", "-f", checkout / "examples/kubernetes/Containerfile", checkout)
    container = _buildah(folder, "from", image.split()[-1])
    stack.callback(_buildah, folder, "rm", container)
    return Path(_buildah(folder, "mount", container))


def _agent(directory: Path, root: Path, **config: object) -> Agent:
    """Return an agent that has started once, so that it has a state file and its image is in the page cache."""
    values = {"node": {"root": "/machine", "name": "n1"}, "http": {"port": reserve_port()}, **config}
    launcher = ("--mount", "sh", "-ec", _ENTER, "sh", str(root), str(directory), str(TWO_SOCKETS))
    agent = Agent(directory, values, program="unshare", launcher=launcher)
    _start(agent)
    return agent


def _start(agent: Agent) -> float:
    try:
        until_ready(agent, 0)
        return time.clock_gettime(~process_id(agent) << 3 | 2) * 1000  # the clock of clock_getcpuclockid(3)
    finally:
        agent.kill()
