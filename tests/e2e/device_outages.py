"""A queue of GPU Jobs on the NUMA worker, while its agent or its device plugin fails or is replaced."""

import json
import random
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Event

from tests.e2e.api import API, PODS
from tests.e2e.cluster import AGENT, CHART
from tests.e2e.device_sequences import Driver
from tests.e2e.node import POLLING, SCRIPT
from tests.e2e.numa_node import DAEMONSET, GPU, MACHINE, TOKENS, NUMANode, start_simulated_devices
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import REPOSITORY

PLUGIN_DAEMONSET = "daemonset/pinfold-device-plugin-pool-numa"
PLUGIN = ("--namespace=kube-system", "--selector=app.kubernetes.io/name=pinfold-device-plugin")
VERBOSE_KUBELET = "logging: {verbosity: 2}\n"  # for `count_outages`
JOBS = "/apis/batch/v1/namespaces/default/jobs"
BATCH = {"restartPolicy": "Never", "automountServiceAccountToken": False, "hostNetwork": True}
UNFINISHED_JOBS = 11  # for 8 GPUs, so that a rejected pod's GPU is taken at once


class JobQueue:
    """Submits Jobs that cannot be retried. Each has one GPU and three CPUs for a few seconds.

    outcomes: the number of pods by phase, or by the reason of their failure.
    """

    def __init__(self, numa: NUMANode) -> None:
        self._numa, self._request, self._chance = numa, API(numa.cluster).request, random.Random(1)
        self._submitted = 0
        self._started = 0
        self.outcomes = Counter[str]()

    def wait_until_full(self) -> None:
        wait_until(lambda: self._submitted >= UNFINISHED_JOBS, "the first Jobs", **POLLING)

    def wait_for_starts(self, count: int = 2) -> None:
        """Wait until the kubelet has admitted this many more pods."""
        expected = self._started + count
        wait_until(lambda: self._started >= expected, lambda: self.outcomes, **POLLING)

    def run(self, is_over: Event) -> None:
        while not is_over.wait(0.5):
            self._count_pods()
            for _ in range(UNFINISHED_JOBS - self._submitted + self.outcomes.total()):
                self._submit()
        wait_for_value(lambda: self._count_pods() or self.outcomes.total(), self._submitted, **POLLING)

    def _count_pods(self) -> None:
        statuses = [pod["status"] for pod in self._request("GET", f"{PODS}?labelSelector=job-name")["items"]]
        self._started = sum("startTime" in status for status in statuses)
        ended = [status for status in statuses if status["phase"] in ("Succeeded", "Failed")]
        self.outcomes = Counter(status.get("reason", status["phase"]) for status in ended)

    def _submit(self) -> None:
        self._submitted += 1
        spec = self._numa.pod("job", 3, {GPU: 1}, runs=True)["spec"]
        spec["containers"][0]["command"] = ["sleep", str(self._chance.randint(3, 9))]
        spec |= {"nodeName": "", "nodeSelector": {"kubernetes.io/hostname": self._numa.name}}
        spec |= BATCH
        job = {"metadata": {"name": f"job-{self._submitted}"}, "spec": {"backoffLimit": 0, "template": {"spec": spec}}}
        self._request("POST", JOBS, job)


@contextmanager
def undisturbed_jobs(numa: NUMANode, *, is_node_full: bool = False) -> Iterator[JobQueue]:
    """Run the queue during the block. Every Job must succeed, and the kubelet must never lose its tokens."""
    queue, is_over, before = JobQueue(numa), Event(), count_outages(numa)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(queue.run, is_over)
        try:
            queue.wait_until_full()
            queue.wait_for_starts(0 if is_node_full else 2)
            yield queue
            queue.wait_for_starts()
        finally:
            is_over.set()
            running.result()
            numa.cluster.kubectl("delete", "--raw", f"{JOBS}?propagationPolicy=Background")
    counted = count_outages(numa) - before
    print(f"Jobs: {dict(queue.outcomes)}; outages: {counted}")
    assert queue.outcomes.keys() == {"Succeeded"}, queue.outcomes
    assert counted == 0


def count_outages(numa: NUMANode) -> int:
    """Return how often the kubelet has marked all tokens as unhealthy. A moment can be too short for any pod to fail."""
    log = (numa.node.directory / "log/kubelet.log").read_text(errors="replace")
    assert "Device plugin connected" in log, "the kubelet is not verbose"
    return log.count(f'"Endpoint became unhealthy" resourceName="{TOKENS}"')


def find_misplaced_jobs(numa: NUMANode) -> set[str]:
    """Return the running pods whose CPUs are not beside their GPU, according to the kubelet's devices."""
    driver = Driver(numa)
    misplaced = set()
    for name in numa.kubelet_pods():
        if name.startswith("job-") and driver.current_outcome(name) not in ("aligned", ""):
            misplaced.add(name)
    return misplaced


def signal_agent(numa: NUMANode, name: str) -> int:
    """Send a signal to the agent, and return its PID."""
    pid = numa.status()["agent"]["pid"]
    numa.node.run("kill", f"-{name}", pid)
    return pid


def wait_for_next_agent(numa: NUMANode, pid: int, seconds: float = POLLING["timeout"]) -> None:
    wait_until(lambda: numa.node.run("ps", "-p", pid, "-o", "pid=", check=False) == "", timeout=seconds, interval=1)
    numa.wait_for_agent()


def roll_out(numa: NUMANode, daemonset: str) -> None:
    numa.cluster.kubectl("-n", "kube-system", "rollout", "restart", daemonset)
    wait_for_rollout(numa, daemonset)


def wait_for_rollout(numa: NUMANode, daemonset: str) -> None:
    """Wait until the DaemonSet's new pod is the only one, and the agent is ready."""
    numa.cluster.kubectl("-n", "kube-system", "rollout", "status", daemonset)
    if daemonset == PLUGIN_DAEMONSET:
        wait_for_value(lambda: len(list_plugin_pids(numa)), 1, **POLLING)
    numa.wait_for_agent()


def list_plugin_pids(numa: NUMANode) -> list[str]:
    return numa.node.run("pgrep", "-f", "pinfold device-plugi[n]", check=False).split()


def read_peak_mebibytes(numa: NUMANode) -> float:
    """Return the highest resident size that the plugin process has had."""
    (pid,) = list_plugin_pids(numa)
    return int(re.search(r"VmHWM:\s*(\d+)", numa.node.run("cat", f"/proc/{pid}/status"))[1]) / 1024


def fill_node(driver: Driver) -> list[int]:
    """Give 28 of the 30 CPUs to two pinned pods without devices, so that all Jobs are pending. Return their PIDs."""
    numa, sizes = driver.numa, {"batch-16": 16, "batch-12": 12}
    wait_for_value(numa.free_cpus, [14, 16], **POLLING)
    for name, cpus in sizes.items():
        driver.submit(numa.pod(name, cpus, {}, runs=True), **BATCH)
    driver.wait_until_started(*sizes)
    wait_for_value(numa.free_tokens, [2, 0], **POLLING)
    return [numa.cluster.pid(name) for name in sizes]


def interrupt_agent(numa: NUMANode, steps: Sequence[str]) -> None:
    """Take the agent away in each step: "kill", "roll out" or "freeze". A new pod has no restart backoff.

    When the first outage begins, the pods that keep the Jobs pending end. In each, a pinned pod without devices starts and ends.
    """
    driver = Driver(numa)
    batch_pids = fill_node(driver)
    with undisturbed_jobs(numa, is_node_full=True) as queue, watching_tokens(numa) as amounts:
        for number, step in enumerate(steps):
            pid = numa.status()["agent"]["pid"]
            if step == "roll out":
                numa.cluster.kubectl("-n", "kube-system", "rollout", "restart", DAEMONSET)
                numa.node.run("sh", "-c", f"while [ -e /proc/{pid} ]; do sleep 0.1; done")
            else:
                signal_agent(numa, "KILL" if step == "kill" else "STOP")
            if number == 0:
                numa.node.run("kill", "-KILL", *batch_pids)
            brief = numa.pod(f"brief-{number}", 2, {}, runs=True)
            brief["spec"]["containers"][0]["command"] = ["true"]
            driver.submit(brief, **BATCH)
            numa.cluster.wait("jsonpath={.status.phase}=Succeeded", f"pod/brief-{number}")
            if step == "freeze":
                queue.wait_for_starts(1)
                numa.node.run("kill", "-CONT", pid)
            else:
                wait_for_next_agent(numa, pid)
            queue.wait_for_starts(1)
            assert find_misplaced_jobs(numa) == set()
    driver.clear()
    assert amounts == {"128"}


@contextmanager
def watching_tokens(numa: NUMANode) -> Iterator[set[str]]:
    """Yield a set that afterwards has each amount of tokens that the Node has shown during the block."""
    request, amounts = API(numa.cluster).request, set[str]()
    version = request("GET", f"/api/v1/nodes/{numa.name}")["metadata"]["resourceVersion"]
    amounts.add(numa.allocatable()[TOKENS])
    yield amounts
    query = f"watch=true&timeoutSeconds=1&resourceVersion={version}&fieldSelector=metadata.name={numa.name}"
    for line in numa.cluster.kubectl("get", "--raw", f"/api/v1/nodes?{query}").splitlines():
        amounts.add(json.loads(line)["object"]["status"]["allocatable"][TOKENS])


def replace_plugin(numa: NUMANode) -> None:
    """Replace the plugin's pod: in a rollout, and without a second pod, in which case the agent takes over."""
    with undisturbed_jobs(numa) as queue, watching_tokens(numa) as amounts:
        roll_out(numa, PLUGIN_DAEMONSET)
        queue.wait_for_starts(1)
        numa.cluster.kubectl("delete", "pods", *PLUGIN, f"--field-selector=spec.nodeName={numa.name}")
        wait_for_rollout(numa, PLUGIN_DAEMONSET)
    assert amounts == {"128"}


def freeze_agent(numa: NUMANode) -> None:
    """Stop the agent's process, until the kubelet replaces it after a minute of failed probes and the grace period."""
    batch_pids = fill_node(Driver(numa))
    with undisturbed_jobs(numa, is_node_full=True) as queue:
        pid = signal_agent(numa, "STOP")
        numa.node.run("kill", "-KILL", *batch_pids)
        queue.wait_for_starts(12)
        assert "T" in numa.node.run("ps", "-p", pid, "-o", "state=")
    wait_for_next_agent(numa, pid)
    with undisturbed_jobs(numa) as queue:  # the new agent's state has pods that have ended since
        queue.wait_for_starts(8)
    events = numa.cluster.kubectl("-n", "kube-system", "get", "events", "--field-selector=reason=Killing")
    assert "failed liveness probe" in events


def reinstall(numa: NUMANode, chart: Path) -> None:
    """Replace the release with this chart, which gets the same values, but no state."""
    cluster = numa.cluster
    values = cluster.helm("get", "values", "pinfold", "--output=json")
    cluster.helm("uninstall", "pinfold", "--no-hooks")
    cluster.wait("delete", "pod", *AGENT)
    for pid in list_plugin_pids(numa):  # it would wait for a successor
        numa.node.run("kill", "-KILL", pid, check=False)
    for node in (cluster, numa.node):
        node.run("rm", "-rf", "/var/lib/pinfold")
    numa.node.run("rm", "-rf", "/var/lib/kubelet/device-plugins/pinfold")
    cluster.helm("install", "pinfold", chart, "--values=-", stdin=values)
    numa.wait_for_agent()


def upgrade_from(numa: NUMANode, chart: Path) -> None:
    """Install an earlier release. Then upgrade under a queue of Jobs."""
    cluster, flags = numa.cluster, ("--reset-then-reuse-values", "--force-conflicts")
    reinstall(numa, chart)
    wait_for_rollout(numa, PLUGIN_DAEMONSET)
    wait_for_value(lambda: numa.allocatable()[TOKENS], "128", **POLLING)
    with undisturbed_jobs(numa) as queue:
        cluster.helm("upgrade", "pinfold", CHART, *flags)
        wait_for_rollout(numa, PLUGIN_DAEMONSET)
        numa.wait_for_agent()
        queue.wait_for_starts()


def reboot_without_agent(numa: NUMANode) -> None:
    """Reboot the worker, and start the plugin before the kubelet, as its systemd unit does. The agent does not start."""
    node, log = numa.node, numa.node.directory / "log/pinfold-device-plugin.log"
    node.node("down")
    node.node("up", "--bare")
    node.run(SCRIPT.with_name("show-machine.sh"), MACHINE)
    command = f"setsid {sys.executable} -m pinfold device-plugin > {log} 2>&1 < /dev/null &"
    node.run("sh", "-c", command, cwd=REPOSITORY)
    start_simulated_devices(node)
    sockets = ("find", "/var/lib/kubelet/device-plugins/pinfold", "-type", "s", "-newer", "/run/node-prepared")
    wait_until(lambda: node.run(*sockets), log.read_text, **POLLING)
    node.node("join")
    numa.wait_for_devices()
