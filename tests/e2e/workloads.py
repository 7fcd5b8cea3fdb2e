"""Pods for the cluster tests. Every container prints its allowed CPUs before it does anything else."""

import json

from pinfold import __version__
from pinfold.model.cpuset import CPUSet
from tests.e2e.node import POLLING
from tests.harness.waiting import wait_until
from tests.node_vm.program import NOBODY, PROGRAM

ONE_CPU = {"limits": {"cpu": "1", "memory": "64Mi"}}
IDLE = "trap exit TERM; sleep 3600 & wait"
WATCH = "trap exit TERM; while sleep 0.1; do grep Cpus_allowed_list /proc/self/status; done"
RESERVED_CPU = 0  # the first one, since the chart reserves one


def container(name="main", resources=None, then=IDLE, **fields):
    command = ["sh", "-c", f"grep Cpus_allowed_list /proc/self/status; {then}"]
    return {"name": name, "image": "busybox:1", "command": command, "resources": resources or {}, **fields}


def program(resources, *threads):
    """Return a container `main` that runs `tests.node_vm.program` on the Python of the agent's image."""
    command = [
        "python3",
        "-IS",
        "-c",
        "import os, signal; signal.signal(15, lambda *_: os._exit(0))" + PROGRAM,
        *threads,
    ]
    fields = {"image": f"localhost/pinfold:{__version__}", "command": command, "securityContext": {"runAsUser": NOBODY}}
    return container("main", resources, **fields)


def pod(name, resources=None, then=IDLE, **spec):
    defaults = {"containers": [container("main", resources, then)], "dnsPolicy": "Default"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": {**defaults, **spec}}


def assert_never_moved(cluster, name: str, cpus: CPUSet, since: int = 0) -> None:
    """Assert that a pod running the WATCH script never restarted, and ran on these CPUs from sample number `since` on."""
    assert (cluster.affinity(cluster.pid(name)), cluster.restarts(name)) == (cpus, 0)
    samples = cluster.kubectl("logs", "--timestamps", name).splitlines()[since:]
    moved = [line for line in samples if CPUSet.parse(line.split()[-1]) != cpus]
    assert samples
    assert not moved, f"{name} was not on CPUs {cpus}: {moved}"


def assert_pinned(cpus: CPUSet) -> CPUSet:
    """Assert that `cpus` is a valid exclusive allocation for a container that requests one CPU, and return it."""
    assert len(cpus) == 1, f"not pinned: CPUs {cpus}"
    assert RESERVED_CPU not in cpus, "runs on the reserved CPU"
    return cpus


def request_cpus(cluster, cpu, name="app"):
    """Change the CPUs in the spec of a Guaranteed pod's container `main`."""
    resources = {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}
    patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
    cluster.kubectl("patch", "pod", name, "--subresource=resize", "-p", json.dumps(patch))


def resize(cluster, cpu, name="app"):
    """Request other CPUs, and wait until the kubelet has applied them."""
    request_cpus(cluster, cpu, name)
    cluster.wait(f"jsonpath={{.status.containerStatuses[0].resources.limits.cpu}}={cpu}", f"pod/{name}")


def reboot(cluster, name, *, has_agent=True):
    """Reboot the node, and return the CPUs on which the pod's container starts."""
    before = cluster.restarts(name)
    cluster.node("down")
    cluster.node("up")
    wait_until(lambda: cluster.restarts(name) > before, "the container's start", **POLLING)
    if has_agent:
        cluster.wait_for_agent()
    cluster.wait("condition=Ready", f"pod/{name}")
    return cluster.first_cpus(name)
