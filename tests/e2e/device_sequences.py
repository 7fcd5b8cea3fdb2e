"""Seeded sequences of pods with and without devices, and how many of the former end beside their devices.

The cluster tests and `benchmarks.cluster.bench_devices` run them on the worker of `numa_node.py`. The devices always
come from the kubelet's PodResources API, so the result does not depend on pinfold's own check of the alignment.
"""

import json
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import takewhile
from typing import NamedTuple

from pinfold.model.cpuset import CPUSet
from tests.e2e.api import API, PODS
from tests.e2e.cluster import Cluster
from tests.e2e.guide import INSTALLATION, Guide
from tests.e2e.node import POLLING, TIMEOUT_SECONDS
from tests.e2e.numa_node import DEVICES_PER_NUMA_NODE, GPU, NUMA_CPUS, TOKENS, VF, NUMANode, numa_worker
from tests.harness.waiting import wait_until
from tests.systemd.cache import memory_directory

# resource -> the (CPUs, devices) from which a pod is drawn
MIXES = {
    GPU: [(2, 1), (2, 1), (3, 1), (4, 1), (4, 2), (6, 2), (2, 0), (2, 0), (4, 0), (4, 0)],
    VF: [(2, 1), (2, 1), (4, 1), (4, 1), (4, 1), (6, 1), (6, 1), (2, 0), (2, 0), (4, 0)],
}
MOST_CPUS = 26  # of the 30 that are assignable
POLICY = "single-numa-node"
KUBELET = f"topologyManagerPolicy: {POLICY}\n"
STATIC_KUBELET = f"cpuManagerPolicy: static\n{KUBELET}"
FAST = {"timeout": TIMEOUT_SECONDS, "interval": 0.03}  # below the rate limit of the kubelet's PodResources API


class Arrival(NamedTuple):
    name: str
    cpus: int
    devices: dict[str, int]
    after: list[str]  # the pods that are deleted before this one arrives


def sequence(resource: str, seed: int, length: int = 60, mix: Sequence[tuple[int, int]] = ()) -> list[Arrival]:
    """Return pods that the scheduler would bind: each fits the node's totals, even if all earlier pods were admitted."""
    chance, live, arrivals = random.Random(seed), {}, []
    for number in range(length):
        (cpus, devices), after = chance.choice(mix or MIXES[resource]), []
        while (
            sum(each for each, _ in live.values()) + cpus > MOST_CPUS
            or sum(each for _, each in live.values()) + devices > 2 * DEVICES_PER_NUMA_NODE[resource]
        ):
            after.append(chance.choice(list(live)))
            del live[after[-1]]
        name = f"{resource.rpartition('/')[2]}-{seed}-{number}"
        live[name] = cpus, devices
        arrivals.append(Arrival(name, cpus, {resource: devices} if devices else {}, after))
    return arrivals


class Driver:
    """Creates and deletes the pods of sequences.

    is_static: whether the kubelet allocates the CPUs, instead of pinfold.
    has_tokens: whether pinfold's device plugin is enabled.
    """

    def __init__(self, numa: NUMANode, *, is_static: bool = False, has_tokens: bool = False) -> None:
        self.numa, self._is_static, self._has_tokens, self._live = numa, is_static, has_tokens, set()
        self._request = API(numa.cluster).request

    def one_at_a_time(
        self, arrivals: Sequence[Arrival], before: Callable[[int], None] = lambda number: None
    ) -> Counter[str]:
        """Return the outcomes of the pods with devices. A pod that gets no CPUs is deleted at once."""
        outcomes = Counter[str]()
        for number, each in enumerate(arrivals):
            before(number)
            self.delete(*each.after)
            self.wait_for_tokens()
            self.create(each)
            outcome = self.outcome(each.name)
            outcomes[outcome] += bool(each.devices)
            if outcome in ("rejected", "unplaced"):
                self.delete(each.name)
        self.clear()
        return +outcomes

    def at_once(self, arrivals: Sequence[Arrival]) -> Counter[str]:
        """Fill the empty node with the first pods, without waiting in between, and return the outcomes of those with devices."""
        burst = list(takewhile(lambda each: not each.after, arrivals))
        self.wait_for_tokens()
        for each in burst:
            self.create(each)
        outcomes = Counter(self.outcome(each.name) for each in burst if each.devices)
        self.clear()
        return outcomes

    def create(self, arrival: Arrival) -> None:
        self.submit(self.numa.pod(arrival.name, arrival.cpus, arrival.devices))

    def submit(self, manifest, **spec) -> None:
        self._request("POST", PODS, {**manifest, "spec": manifest["spec"] | spec})
        self._live.add(manifest["metadata"]["name"])

    def schedule(self, manifest, **spec) -> None:
        """Create a pod that the scheduler must bind to the worker."""
        self.submit(manifest, nodeName="", nodeSelector={"kubernetes.io/hostname": self.numa.name}, **spec)

    def running_pod(self, name: str, cpus: int, devices: dict[str, int]):
        """Return a pod whose container starts, unless the kubelet is static."""
        return self.numa.pod(name, cpus, devices, runs=not self._is_static)

    def wait_until_started(self, *names: str) -> None:
        for name in names:
            self.outcome(name)
        if not self._is_static:
            self.numa.cluster.wait("condition=Ready", *(f"pod/{name}" for name in names))

    def wait_for_tokens(self) -> None:
        """Wait until the kubelet knows the free CPUs. The agent's status shows a forced deletion slightly earlier."""
        if self._has_tokens:
            numa = self.numa
            wait_until(
                lambda: numa.free_tokens() == numa.free_cpus(), lambda: (numa.free_tokens(), numa.free_cpus()), **FAST
            )

    def resize(self, name: str, cpus: str) -> None:
        resources = {"requests": {"cpu": cpus}, "limits": {"cpu": cpus}}
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        self._request("PATCH", f"{PODS}/{name}/resize", patch)

    def pods(self):
        return {each["metadata"]["name"]: each for each in self._request("GET", PODS)["items"]}

    def delete(self, *names: str, wait: bool = True) -> None:
        """Delete pods at once. wait: also wait until their CPUs are free, as a graceful deletion does."""
        for name in self._live.intersection(names):
            self._request("DELETE", f"{PODS}?fieldSelector=metadata.name={name}&gracePeriodSeconds=0")  # if it exists
            self._live.remove(name)
        holders = self.numa.kubelet_pods if self._is_static else self.numa.agent_pods
        wait_until(lambda: not (wait and names and holders().keys() & names), f"the release of {names}", **FAST)

    def clear(self) -> None:
        self.delete(*self._live)

    def outcome(self, name: str) -> str:
        """Wait for the decision about a pod: aligned, misaligned, misaligned silently, shared, unplaced or rejected."""
        return wait_until(lambda: self.current_outcome(name), f"a decision about {name}", **FAST)

    def current_outcome(self, name: str) -> str:
        """Return the decision about a pod; "" if there is none yet."""
        pod = self._request("GET", f"{PODS}/{name}")
        if pod["status"]["phase"] == "Failed":
            return "rejected"
        if pod["status"]["qosClass"] != "Guaranteed":
            return "shared" if "startTime" in pod["status"] else ""
        if (listed := self.numa.kubelet_pods().get(name)) is None:
            return ""
        devices = [each for each in listed.containers[0].devices if each.resource_name != TOKENS]
        limits = pod["spec"]["containers"][0]["resources"]["limits"]
        if len(devices) < sum(int(limits.get(resource, 0)) for resource in MIXES):
            return ""
        cpus, mark = CPUSet.of(listed.containers[0].cpu_ids), ""
        if not self._is_static and (own := self.numa.agent_pods().get(name)):
            if own["unplaced"]:
                return "" if own["unplaced"].startswith("waiting for the kubelet") else "unplaced"
            cpus, mark = CPUSet.parse(own["containers"][-1]["cpus"]), own["misaligned"]
        if not cpus:
            return ""
        beside = [NUMA_CPUS[each.topology.nodes[0].ID] for each in devices]
        if all(cpus <= local for local in beside):
            return "aligned"
        if int(limits.get(GPU, 0)) > 1 and len(set(beside)) > 1 and all(cpus & local for local in beside):
            return "aligned"  # it is divided like its GPUs
        return "misaligned" if mark else "misaligned silently"


def added_tokens(numa: NUMANode, manifest) -> dict[str, str]:
    """Return the tokens that the API server would add to each container of this pod."""
    text = numa.cluster.kubectl("create", "--dry-run=server", "-o", "json", "-f", "-", stdin=json.dumps(manifest))
    spec = json.loads(text)["spec"]
    limits = {
        each["name"]: each["resources"].get("limits", {})
        for each in spec.get("initContainers", []) + spec["containers"]
    }
    return {name: each[TOKENS] for name, each in limits.items() if TOKENS in each}


@contextmanager
def with_plugin(numa: NUMANode) -> Iterator[None]:
    """Enable the device plugin, and temporarily let the chart's policy add tokens in the default namespace."""
    numa.install(plugin=True, topologyManagerPolicy=POLICY)
    strict = '{"spec": {"failurePolicy": "Fail"}}'  # otherwise, an error in an expression would pass as "no tokens"
    numa.cluster.kubectl(
        "patch", "mutatingadmissionpolicy/pinfold-exclusive-cpus", "--field-manager=helm", "-p", strict
    )
    numa.cluster.kubectl("label", "--overwrite", "namespace", "default", "pinfold/align-devices=true")
    try:
        wait_until(lambda: added_tokens(numa, numa.pod("probe", 2, {GPU: 1})), "the admission policy", **POLLING)
        yield
    finally:
        numa.cluster.kubectl("label", "namespace", "default", "pinfold/align-devices-")


Results = dict[str, list[Counter[str]]]  # what was run -> the outcomes for each seed


def run_seeds(driver: Driver, seeds: Sequence[int]) -> Results:
    """Run the sequences of both resources, one pod at a time and in bursts."""
    results: Results = {}
    for resource in MIXES:
        results[f"{resource}, one at a time"] = [driver.one_at_a_time(sequence(resource, seed)) for seed in seeds]
        results[f"{resource}, in bursts"] = [driver.at_once(sequence(resource, seed)) for seed in seeds]
    return results


def compare_in_new_cluster(seeds: Sequence[int]) -> tuple[Results, Results, Results, Results]:
    """Start a cluster. Return the results of the static kubelet, and of pinfold: alone, with its plugin, and with defaults."""
    with memory_directory() as directory, (cluster := Cluster(directory)).supervised():
        cluster.node("up")
        guide = Guide(cluster)
        for heading in INSTALLATION:
            guide.follow(heading)
        with numa_worker(cluster, STATIC_KUBELET) as numa:
            static = run_seeds(Driver(numa, is_static=True), seeds)
        with numa_worker(cluster, "") as numa:
            numa.install()
            defaults = run_seeds(Driver(numa), seeds)
        with numa_worker(cluster, KUBELET) as numa:
            numa.install(topologyManagerPolicy=POLICY)
            plain = run_seeds(Driver(numa), seeds)
            with with_plugin(numa):
                return static, plain, run_seeds(Driver(numa, has_tokens=True), seeds), defaults
