"""With the chart's defaults, real programs have no error, stall or restart that they lack without pinfold (cgroup v1)."""

import json
import os
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial

import pytest

from pinfold.checkpoints.store import StateStore
from tests.e2e.cluster import AGENT, NODE
from tests.e2e.node import POLLING
from tests.harness.waiting import wait_until
from tests.programs.catalog import IO_URING, NGINX, POSTGRESQL, REDIS
from tests.programs.history import SERVERS, STEPS, History, Kill, Setup, find_added_harm
from tests.programs.root import install_programs

pytestmark = [
    pytest.mark.real,
    pytest.mark.kubernetes_1_34,  # for the memory decreases
    pytest.mark.exhaustive("programs"),
    pytest.mark.timeout(1800),  # the first test builds the image
]

SEEDS = json.loads(os.environ.get("PINFOLD_KILL_SEEDS", "[10]"))


class ClusterNode:
    """The cluster's first node, as `History` needs it."""

    def __init__(self, cluster, stack):
        self._cluster, self._stack = cluster, stack
        self._has_agent = True
        self.create_socket = cluster.create_socket

    def create(self, name, spec):
        self._cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    def resize(self, name, resources):
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        self._cluster.kubectl("patch", "pod", name, "--subresource=resize", "-p", json.dumps(patch))

    def delete(self, name):
        self._cluster.kubectl("delete", "pod", name)

    def read_container_status(self, name):
        return self._cluster.pod(name)["status"].get("containerStatuses", [{}])[0]

    def remove_agent(self):
        self._stack.enter_context(self._cluster.agent_down())
        self._has_agent = False

    def kill_agent(self):
        """The agent is frozen until its pod is being deleted, because the kubelet would restart it at once."""
        cluster = self._cluster
        pid = cluster.run("pgrep", "--full", "--oldest", "/pinfold run|-m pinfold run").strip()
        cluster.run("kill", "-STOP", pid)
        cluster.kubectl("label", "node", NODE, "pinfold/enabled-")
        wait_until(lambda: "deletionTimestamp" in cluster.agent_pod()["metadata"], "the deletion", interval=0.1)
        cluster.run("kill", "-KILL", pid)
        cluster.wait("delete", "pod", *AGENT)
        self.remove_agent()

    def reboot(self):
        """The agent comes last, as it does if its image is large."""
        cluster, restarts = self._cluster, self._cluster.restarts(SERVERS)
        with ExitStack() as stack:
            if self._has_agent:
                stack.enter_context(cluster.agent_down())
            cluster.node("down")
            cluster.node("up")
            # A pod has its own /proc, in which the agent reads the boot ID of the real machine instead of the node's.
            with StateStore(cluster.path("/var/lib/pinfold")) as store:
                store.save(replace(store.load(datetime.now(UTC)).state, boot_id="earlier"))
            wait_until(lambda: cluster.restarts(SERVERS) > restarts, "the container's start", **POLLING)
            read_log = partial(cluster.kubectl, "logs", SERVERS)
            wait_until(lambda: "ready to accept" in read_log(), read_log, **POLLING)


def run_history(cluster, *, has_pinfold=True, kill=None):
    """The node's own directories are in memory, so only a directory of the host has page cache."""
    with ExitStack() as stack:
        data = stack.enter_context(tempfile.TemporaryDirectory(dir="/var/tmp"))
        os.chmod(data, 0o777)  # noqa: PTH101
        node = ClusterNode(cluster, stack)
        if not has_pinfold:
            node.remove_agent()
        setup = Setup(
            programs=(POSTGRESQL, NGINX, REDIS, IO_URING),  # OpenMP must lose its only CPU to the neighbor here
            image="busybox:1",
            usr=str(install_programs()),
            data=data,
            cpus=("1", "1200m", "900m"),
            pause_seconds=0.2,
            stall_seconds=6,
            decrease_seconds=5,
            rate=50,
        )
        return History(node, setup, kill).run(STEPS)


@pytest.fixture(scope="module")
def without_pinfold(machine, guide):
    return run_history(machine, has_pinfold=False)


def test_programs_are_unharmed_without_pinfold(without_pinfold):
    """Otherwise, the comparison would excuse that harm."""
    harm = {step: sorted(found) for step, found in without_pinfold.items() if found}
    assert harm == {"reboot": ["pod pgbench, 1 restarts", "pod servers, 1 restarts"]}


def test_programs_are_no_worse_off_with_pinfold(cluster, without_pinfold):
    harm = find_added_harm(run_history(cluster), without_pinfold)
    assert not harm, "\n".join(harm)


@pytest.mark.parametrize("kill", [Kill.from_seed(seed, STEPS) for seed in SEEDS], ids=lambda kill: kill.step)
def test_programs_are_no_worse_off_if_the_agent_is_killed(cluster, without_pinfold, kill):
    harm = find_added_harm(run_history(cluster, kill=kill), without_pinfold)
    assert not harm, "\n".join(harm)
