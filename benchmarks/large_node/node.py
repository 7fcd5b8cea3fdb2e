"""Assembles the simulated node, and runs the agent on it. It uses a real node's paths, so it needs `namespaces`."""

import json
import os
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import yaml

from benchmarks.daemon.big_node import TIMEOUT_SECONDS, precise_cpu_ms
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node import kernel, launcher, write_watch
from benchmarks.large_node.host import list_services, write_host
from benchmarks.large_node.journal import JOURNAL
from benchmarks.large_node.kubelet import Kubelet
from benchmarks.large_node.options import Options, Variant
from benchmarks.large_node.pod_api import PodAPI
from benchmarks.large_node.pods import NODE, Pod
from benchmarks.large_node.runtime import Runtime
from benchmarks.large_node.systemd import Systemd
from pinfold.daemon.control.client import CONTROL_SOCKET
from tests.harness.files import write_files
from tests.harness.waiting import wait_until
from tests.podresources.kubelets import serving
from tests.release.earlier import find_package
from tests.support.kube.servers import certificate, served

_SERVICE_ACCOUNT = Path("/run/secrets/kubernetes.io/serviceaccount")
_POD_RESOURCES = Path("/var/lib/kubelet/pod-resources/kubelet.sock")
CONFIG, _PACKAGES = Path("/run/config.yaml"), Path("/run/packages")
_NRI_REQUEST_SECONDS = 2.0  # containerd's default; the agent waits for at most half of it
# The agent checks its writes a second later, so it is idle only after a longer time with little work.
_SAMPLE_SECONDS, _IDLE_SAMPLES, _IDLE_CPU_MS = 0.1, 13, 60.0


@dataclass(frozen=True, slots=True)
class Node:
    """A node whose agent is connected to NRI."""

    kubelet: Kubelet
    agent: subprocess.Popen[bytes]

    def settle(self) -> None:
        """Wait until the agent is idle, without asking it: that would make it scan the host. Raises WrongResultError."""
        samples: deque[tuple[float, int]] = deque(maxlen=_IDLE_SAMPLES)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            _check_running(self.agent)
            cpu_ms, journal_bytes = precise_cpu_ms(self.agent.pid), JOURNAL.stat().st_size
            samples.append((cpu_ms, journal_bytes))
            earlier_ms, earlier_bytes = samples[0]
            if len(samples) == _IDLE_SAMPLES and cpu_ms - earlier_ms < _IDLE_CPU_MS and journal_bytes == earlier_bytes:
                return
            time.sleep(_SAMPLE_SECONDS)
        raise WrongResultError(f"the agent is still busy after {TIMEOUT_SECONDS:g} s")


@contextmanager
def running_node(options: Options, pods: Iterable[Pod], log: Path) -> Iterator[Node]:
    """Create a node on which these pods are running, and start its agent."""
    with running_kubelet(options, pods) as (kubelet, url), running_agent(options, kubelet, url, log) as agent:
        yield Node(kubelet, agent)


@contextmanager
def running_kubelet(options: Options, pods: Iterable[Pod]) -> Iterator[tuple[Kubelet, str]]:
    """Create a node without an agent, and write the agent's configuration. Also yield the URL of the API server."""
    size = options.size
    write_host(size)
    if not options.uses_launcher:
        write_watch.mount_cgroups()
    runtime, api = Runtime(TIMEOUT_SECONDS), PodAPI()
    kubelet = Kubelet(size, runtime, api)
    for pod in pods:
        kubelet.add_running_pod(pod)
    tls = certificate(Path("/run"))
    write_files(_SERVICE_ACCOUNT, {"token": "token", "namespace": "kube-system", "ca.crt": tls[0].read_text()})
    _POD_RESOURCES.parent.mkdir(parents=True)
    _PACKAGES.mkdir()
    package = find_package(options.source)
    (_PACKAGES / package.name).symlink_to(package)  # the source's own `benchmarks` must stay hidden
    with ExitStack() as stack:
        stack.enter_context(Systemd(list_services(size), size.systemd_call_seconds).listening())
        stack.enter_context(runtime.serving())
        stack.enter_context(serving(kubelet.pod_resources, _POD_RESOURCES))
        server = stack.enter_context(served(api.answer, tls, keep_alive=True))
        CONFIG.write_text(json.dumps(_build_config(options, server.url)))
        yield kubelet, server.url


@contextmanager
def running_agent(options: Options, kubelet: Kubelet, url: str, log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start an agent, and connect it to NRI. Raises WrongResultError if it exits."""
    with ExitStack() as stack:
        agent = stack.enter_context(_start_agent(options, url, log))
        stack.callback(agent.terminate)
        wait_until(
            lambda: CONTROL_SOCKET.exists() or agent.poll() is not None, "the agent's start", timeout=TIMEOUT_SECONDS
        )
        _check_running(agent)
        kubelet.runtime.accept_plugin(2 * options.wait_seconds if options.wait_seconds else _NRI_REQUEST_SECONDS)
        yield agent


def _check_running(agent: subprocess.Popen[bytes]) -> None:
    if agent.poll() is not None:
        raise WrongResultError(f"the agent exited with status {agent.returncode}")


def _start_agent(options: Options, url: str, log: Path) -> subprocess.Popen[bytes]:
    environment = {
        "PATH": os.environ["PATH"],
        "PYTHONPATH": f"{_PACKAGES}:{ROOT}",
        "NODE_NAME": NODE,
        "PINFOLD_POD": "pinfold-x",
        "PINFOLD_NAMESPACE": "kube-system",
        "KUBERNETES_SERVICE_HOST": "127.0.0.1",
        "KUBERNETES_SERVICE_PORT": str(urlsplit(url).port),
        launcher.PRELOAD_VARIABLE: str(options.preload or ""),
        **options.environment,
    }
    package = find_package(options.source).name
    program = [launcher.__name__, package] if options.uses_launcher else [package]
    command = [sys.executable, "-P", "-m", *program, "run", "--config", str(CONFIG)]
    with log.open("ab") as file:
        return subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file)


def _build_config(options: Options, kubelet_url: str) -> dict[str, Any]:
    """Return the configuration that the chart renders by default, with the node's addresses and the variant's settings."""
    manifests = yaml.safe_load_all((ROOT / "examples/kubernetes/daemonset.yaml").read_text())
    (config_map,) = (manifest for manifest in manifests if manifest["kind"] == "ConfigMap")
    config: dict[str, Any] = yaml.safe_load(config_map["data"]["config.yaml"])
    config["node"] = {"root": kernel.MACHINE}
    config["sources"]["kubelet"]["url"] = kubelet_url
    config["metrics"]["address"] = "127.0.0.1"
    config["enforcement"]["unplaced"] = "wait"  # the previous release has this value only from its chart
    if not options.uses_launcher:
        config["enforcement"]["cgroupRoot"] = write_watch.MOUNT
    if options.wait_seconds:
        config["enforcement"]["nri"]["waitSeconds"] = options.wait_seconds
    if options.variant is Variant.HOST_ISOLATION:
        config["enforcement"]["hostIsolation"] = True
    elif options.variant is Variant.SINGLE_NUMA_NODE:
        config["topologyManagerPolicy"] = "single-numa-node"
        config["memoryManagerPolicy"] = "Static"
        config["reservedMemory"] = [{"numaNode": 0, "limits": {"memory": "100Mi"}}]
    return config
