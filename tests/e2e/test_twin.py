"""Runs the same pods under pinfold and under the static kubelet on cgroup v1, and compares everything after each step.

tests/node_vm/test_kubelet.py does the same on cgroup v2 with the systemd driver.
"""

import json
import sys

import pytest

from tests.e2e.node import POLLING
from tests.e2e.workloads import IDLE, container, pod
from tests.harness.waiting import wait_for_value
from tests.systemd.cache import REPOSITORY
from tests.twin.allowances import by_kubelet_rule, count_cpus, in_kernel
from tests.twin.allowed import ALLOWED, compare_shape, side_effects
from tests.twin.compare import unexplained
from tests.twin.pods import SEED, seeded_pods, seeded_shapes
from tests.twin.shapes import Bounds, list_lasting, with_programs

pytestmark = [pytest.mark.real, pytest.mark.exhaustive("twin-shapes"), pytest.mark.timeout(1200)]

STATIC = "cpuManagerPolicy: static\nkubeReserved: {cpu: 1m}\ncpuManagerReconcilePeriod: 1s\n"
STEPS = ("agent start", "pinning", "resize", "drift repair", "release", "uninstall")
BOUNDS = Bounds(budget=1500, lowest_limit=250, containers=3)  # the node has two CPUs, and the agent requests a part
# what a GPU hook and a tuning agent would write into the cgroups of a node's default namespace
TUNE = """
for uid; do
  for group in $(find /sys/fs/cgroup/devices -path "*pod$uid/*" -type d); do echo "b 7:* r" > $group/devices.allow; done
  for group in $(find /sys/fs/cgroup/memory -path "*pod$uid*" -type d); do echo 7 > $group/memory.swappiness; done
  for group in $(find /sys/fs/cgroup/cpuset -path "*pod$uid*" -type d); do echo 1 > $group/cpuset.memory_spread_page; done
done
"""


class Twins:
    """The first node, which has pinfold, and a worker with the static policy."""

    def __init__(self, cluster, worker):
        self.cluster, self.sides = cluster, {"kubelet": worker, "pinfold": cluster}
        self.seen = {side: {} for side in self.sides}

    def pods(self, side):
        found = self.cluster.get("pods", f"--field-selector=spec.nodeName={self.sides[side].name}")["items"]
        return {each["metadata"]["name"].removesuffix(f"-{side}"): each for each in found}

    def start(self, name):
        containers = [container(*each) for each in seeded_pods()[name].items()]
        pods = [pod(f"{name}-{side}", containers=containers, nodeName=node.name) for side, node in self.sides.items()]
        self.cluster.start(*pods)
        for side, node in self.sides.items():
            node.run("sh", "-ec", TUNE, "-", self.pods(side)[name]["metadata"]["uid"])

    def run_shape(self, shape):
        """Run a generated pod on both nodes until they agree, and check the kubelet's rule against the kubelet."""
        spec = with_programs(shape, lambda name, exits: container(name, then="true" if exits else IDLE))
        pods = [pod(f"shape-{side}", nodeName=node.name) for side, node in self.sides.items()]
        self.cluster.start(*({**one, "spec": one["spec"] | spec} for one in pods))
        wait_for_value(lambda: compare_shape(shape, self.read("kubelet"), self.read("pinfold")), [], **POLLING)
        kubelet = self.read("kubelet")
        cpu_counts = {one["name"]: count_cpus(kubelet[f"shape/{one['name']}"]) for one in list_lasting(shape)}
        assert in_kernel(shape, kubelet, "shape") == by_kubelet_rule(shape, cpu_counts), shape
        self.cluster.kubectl("delete", "pods", "--all", "--grace-period=1")

    def wait_for_shared_pool(self, cpus):
        for side, node in self.sides.items():
            node.wait_for_affinity(self.cluster.pid(f"burstable-{side}"), cpus)

    def wait_for_no_pod_quota(self):
        wait_for_value(lambda: self.read("pinfold")["guaranteed"]["cpu.cfs_quota_us"], "-1", **POLLING)

    def read(self, side):
        node, pods = self.sides[side], json.dumps(self.pods(side))
        found = json.loads(node.run(sys.executable, REPOSITORY / "tests/twin/kernel.py", stdin=pods))
        return found | {
            "kubelet": {"state": node.run("sh", "-c", "kill -0 $(cat /run/kubelet.pid) && echo never exited")}
        }

    def record(self, step):
        for side, seen in self.seen.items():
            seen[step] = self.read(side)


@pytest.fixture
def twins(cluster):
    with cluster.worker("node2", kubelet=STATIC) as worker:
        yield Twins(cluster, worker)
        cluster.kubectl("delete", "pods", "--all", "--grace-period=1", "--wait=false")
    cluster.restore_release()


def test_pinfold_changes_only_what_the_static_kubelet_changes(cluster, twins):
    for seed in range(SEED, SEED + 8):
        for shape in seeded_shapes(BOUNDS, range(1), range(1, 1000), None, seed=seed):
            twins.run_shape(shape)

    with cluster.agent_down():
        twins.start("burstable")
        twins.record("before the agent")
    twins.record("agent start")

    twins.start("guaranteed")
    shared = cluster.cpus - cluster.first_cpus("guaranteed-pinfold", "exclusive")
    twins.wait_for_shared_pool(shared)
    wait_for_value(lambda: twins.read("kubelet")["guaranteed/fraction"]["task CPUs"], str(shared), **POLLING)
    twins.wait_for_no_pod_quota()
    twins.record("pinning")

    patch = {"spec": {"containers": [{"name": "burst", "resources": {"limits": {"cpu": "955m", "memory": "128Mi"}}}]}}
    for side in twins.sides:
        cluster.kubectl("patch", "pod", f"burstable-{side}", "--subresource=resize", "-p", json.dumps(patch))
    cluster.wait(
        "jsonpath={.status.containerStatuses[0].resources.limits.cpu}=955m",
        *(f"pod/burstable-{side}" for side in twins.sides),
    )
    twins.record("resize")

    pid = cluster.pid("guaranteed-pinfold")
    cluster.run("sh", "-ec", f"echo {shared} > /sys/fs/cgroup/cpuset$(cat /proc/{pid}/cpuset)/cpuset.cpus")
    cluster.wait_for_affinity(pid, cluster.cpus - shared)
    twins.wait_for_no_pod_quota()  # the agent restores it while a container is off its CPUs
    twins.record("drift repair")

    cluster.in_agent("pinfold", "release", "--apply")
    twins.record("release")
    cluster.in_agent("pinfold", "pause", "--off")
    cluster.wait_for_affinity(pid, cluster.cpus - shared)
    cluster.helm("uninstall", "pinfold")
    twins.record("uninstall")

    kubelet, pinfold = twins.seen.values()
    assert "b 7:* r" in pinfold["uninstall"]["guaranteed/exclusive"]["devices.list"]
    assert [line for step in STEPS for line in unexplained(step, kubelet[step], pinfold[step], ALLOWED)] == []
    assert [line for step in STEPS if step != "resize" for line in side_effects(pinfold, step)] == []
