"""Wake-up rate of the idle agent and accountant, with all their gRPC clients and servers enabled.

The agent runs with 30 pods and the default periods. It watches a kubelet's Pods service and polls its PodResources
service, first without and then with a client that watches the node service. The accountant serves gRPC and HTTP for
50 queues. The kubelet's servers run in this process.

A gRPC server alone causes 7 to 8 wake-ups a second: two timers fire once a second, and each of 4 to 16 workers wakes
at least every 3 s. No option changes that. Three things keep the total low:

* Few calls. After a call, the workers wake after 15 ms, 19 ms, 24 ms and so on, up to 3 s. The agent therefore calls
  PodResources only when something may have changed, and the runtime only for containers that no pod source lists.
* Cheap calls. Bandwidth probing (`grpc.http2.bdp_probe`) adds pings, and a deadline adds a timer in the workers.
  Local sockets need no probing, and asyncio can enforce the timeout instead.
* Streams run on the servers' event loop, because gRPC's threaded streams poll five times a second.
"""

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import yaml

from benchmarks.daemon.big_node import process_id, until_ready
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import WrongResultError
from benchmarks.harness.row import Row
from benchmarks.soak.samples import cost
from tests.harness.agents import Agent, pod_text
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import queue
from tests.podresources.kubelets import Kubelet, device, holding
from tests.podresources.kubelets import serving as serving_resources
from tests.pods.sources.pods_service import Kubelet as PodsKubelet
from tests.pods.sources.pods_service import serving as serving_pods
from tests.support.kube.servers import pod

HALF = 15  # half of the pods come from the kubelet, and half from manifests
QUEUES = 50
SETTLE_SECONDS = 70.0  # until the PodResources polling has backed off to its longest period
QUICK_SETTLE_SECONDS = 0.5  # until the threads that served the readiness requests have exited
_WATCHER = """
import sys
from pathlib import Path
from pinfold.client import connect, watch
with connect(Path(sys.argv[1])) as service:
    for number, _ in enumerate(watch(service)):
        if number == 0:
            print("watches", flush=True)
"""


def rows(scale: Scale) -> Iterator[Row]:
    settle, seconds = scale.pick(SETTLE_SECONDS, QUICK_SETTLE_SECONDS), scale.pick(60.0, 0.5)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        agent = stack.enter_context(_agent_with_kubelet(Path(directory)))
        accountant = stack.enter_context(_accountant(Path(directory)))
        time.sleep(settle)
        yield from _idle(f"agent, {2 * HALF} pods, Pods stream and upstream", process_id(agent), seconds)
        with _process("-c", _WATCHER, str(agent.directory / "node.sock")) as watcher:
            assert watcher.stdout is not None
            watcher.stdout.readline()
            time.sleep(scale.pick(10.0, QUICK_SETTLE_SECONDS))
            yield from _idle("agent, with a node service watcher", process_id(agent), seconds)
        yield from _idle(f"accountant, {QUEUES} queues, gRPC and HTTP", accountant.pid, seconds)


def _idle(who: str, pid: int, seconds: float) -> Iterator[Row]:
    found = cost(pid, seconds)
    yield Row(f"{who}: wake-ups", Figure.of([found.woken]), "1/s")
    yield Row("  share of one CPU", Figure.of([found.cpu]), "%")


@contextmanager
def _agent_with_kubelet(directory: Path) -> Iterator[Agent]:
    """Run an agent with a simulated kubelet, ready with all its pods, and kill it afterwards."""
    pods = {each["metadata"]["uid"]: each for each in (pod(f"kubelet-{number}", 1, "50m") for number in range(HALF))}
    resources = Kubelet(holding("kubelet-0", device("example.com/device", "one", numa=0)))
    config: dict[str, Any] = {
        "podResources": {
            "socket": str(directory / "pr" / "kubelet.sock"),
            "upstream": {"socket": str(directory / "up.sock")},
        },
        "http": {"port": reserve_port()},
        "enforcement": {"backend": "none"},
    }
    agent = Agent(directory / "agent", config)
    config["sources"] = {"manifests": {"path": str(agent.manifests)}, "pods": {"socket": str(directory / "pods.sock")}}
    agent.manifests.mkdir(parents=True)
    for number in range(HALF):
        agent.manifest(f"own-{number}", pod_text(f"own-{number}"))
    with (
        serving_pods(directory / "pods.sock", PodsKubelet(pods=pods)),
        serving_resources(resources, directory / "up.sock"),
    ):
        try:
            until_ready(agent, 2 * HALF)
            wait_until(lambda: resources.asked > 0)
            yield agent
        finally:
            if agent.process is not None and agent.process.poll() is None:
                agent.kill()


@contextmanager
def _accountant(directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run `pinfold queues serve` and wait until it is listening."""
    (directory / "objects.yaml").write_text(yaml.safe_dump_all(queue(f"queue-{number}") for number in range(QUEUES)))
    section = {
        "objects": [str(directory / "objects.yaml")],
        "stateDirectory": str(directory / "accountant"),
        "socket": str(directory / "queues.sock"),
        "grpc": {"socket": str(directory / "queues-grpc.sock")},
        "api": {"port": reserve_port()},
    }
    (directory / "accountant.yaml").write_text(yaml.safe_dump({"queues": section}))
    command = ("-m", "pinfold", "queues", "serve", "--config", str(directory / "accountant.yaml"))
    with _process(*command) as process:
        wait_until(lambda: process.poll() is not None or (directory / "queues-grpc.sock").exists())
        if process.poll() is not None:
            raise WrongResultError(f"the accountant exited with status {process.returncode}")
        yield process


@contextmanager
def _process(*arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with these arguments, and kill it afterwards."""
    with subprocess.Popen(
        [sys.executable, *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as process:
        try:
            yield process
        finally:
            process.kill()
