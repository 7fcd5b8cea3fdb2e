"""A worker that is shown a machine with two NUMA nodes, GPUs and SR-IOV functions.

The kubelet and the agent make their real decisions for that machine, but the kernel has other CPUs, so nothing is enforced.
"""

from __future__ import annotations

import json
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from agent.model.cpuset import CPUSet
from tests.e2e.cluster import AGENT, Cluster
from tests.e2e.node import POLLING, Node
from tests.e2e.workloads import pod
from tests.systemd.cache import REPOSITORY
from tests.waiting import wait_for_value

NAME = "node3"
MACHINE = REPOSITORY / "fixtures/sysfs/two-socket-smt"
NUMA_CPUS = (CPUSet.parse("0-7,16-23"), CPUSet.parse("8-15,24-31"))
RESERVED = "0,16"
GPU, VF = "example.com/gpu", "example.com/vf"
DEVICES_PER_NUMA_NODE = {GPU: 4, VF: 8}
POOL = "numa"


@contextmanager
def numa_worker(cluster: Cluster, kubelet: str = "") -> Iterator[Node]:
    """Temporarily add the worker, without an agent, and wait until it advertises its devices."""
    with cluster.worker(NAME, f'reservedSystemCPUs: "{RESERVED}"\n{kubelet}', MACHINE) as worker:
        resources = [f"{name}={count},{count}" for name, count in DEVICES_PER_NUMA_NODE.items()]
        plugin = shlex.join([sys.executable, "-m", "tests.e2e.device_plugin", *resources])
        worker.run(
            "sh", "-c", f"setsid {plugin} > {worker.directory}/log/device-plugin.log 2>&1 < /dev/null &", cwd=REPOSITORY
        )
        for name, count in DEVICES_PER_NUMA_NODE.items():
            wait_for_value(lambda name=name: allocatable(cluster).get(name), str(2 * count), **POLLING)
        yield worker


def allocatable(cluster: Cluster) -> dict[str, str]:
    return cluster.get("node", NAME)["status"]["allocatable"]


@contextmanager
def numa_agent(cluster: Cluster, **config) -> Iterator[None]:
    """Temporarily run the chart's agent on the worker, in a pool with these additional configuration keys."""
    simulated = {
        "reservedSystemCPUs": RESERVED,
        "node": {"root": "/run/pinfold/machine"},
        "enforcement": {"backend": "none", "unplaced": "share"},
    }
    try:
        cluster.upgrade({"pools": {POOL: {"config": simulated | config}}})
        cluster.kubectl("label", "--overwrite", "node", NAME, "pinfold/enabled=true", f"pinfold/pool={POOL}")
        cluster.wait("jsonpath={.status.numberReady}=1", "-n", "kube-system", f"daemonset/pinfold-pool-{POOL}")
        yield
    finally:
        cluster.kubectl("label", "node", NAME, "pinfold/enabled-", "pinfold/pool-")
        cluster.upgrade({})
        cluster.wait("delete", "pod", *AGENT, f"--field-selector=spec.nodeName={NAME}")
        cluster.wait_for_agent()


def status(cluster: Cluster):
    """Return the status of the worker's agent."""
    command = ("exec", f"daemonset/pinfold-pool-{POOL}", "--", "pinfold", "status", "-o", "json")
    return json.loads(cluster.kubectl("-n", "kube-system", *command))


def device_pod(name: str, cpus: int, devices: dict[str, int]):
    """Return a Guaranteed pod that is bound to the worker.

    The kubelet admits it and assigns its devices. A missing volume keeps it from starting, which a kubelet with the static
    policy could not do on the shown CPUs.
    """
    missing = {"name": "missing", "hostPath": {"path": "/missing", "type": "Directory"}}
    manifest = pod(name, {"limits": {"cpu": str(cpus), "memory": "64Mi", **devices}}, nodeName=NAME, volumes=[missing])
    manifest["spec"]["containers"][0]["volumeMounts"] = [{"name": "missing", "mountPath": "/missing"}]
    return manifest
