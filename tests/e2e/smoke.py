"""A short test for any cluster: install the chart on one node, pin a pod, resize it, restart the agent, and uninstall.

It judges by the CPUs that the containers print, so it needs no access to the node, and works with either cgroup version.
It needs only kubectl, Helm and the standard library. `make test-smoke` runs it; see tests/README.md.
"""

import argparse
import json
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from pinfold.model.cpuset import CPUSet
from tests.e2e.node import POLLING, TIMEOUT_SECONDS, allowed_cpus
from tests.e2e.workloads import ONE_CPU, WATCH, pod
from tests.harness.waiting import wait_for_value, wait_until

CHART = Path(__file__).resolve().parents[2] / "charts/pinfold"
SYSTEM = "--namespace=kube-system"
AGENT = "--selector=app.kubernetes.io/name=pinfold"
TIMEOUT = f"--timeout={TIMEOUT_SECONDS}s"
HOSTNAME = "kubernetes.io/hostname"


class Target:
    """A node of the cluster that is the current context of `kubeconfig`."""

    def __init__(self, kubeconfig: Path, node: str) -> None:
        self.node = node
        self._kubeconfig = kubeconfig
        self._namespace = f"pinfold-smoke-{uuid.uuid4().hex[:6]}"

    def _run(self, program: str, *arguments: str, stdin: str = "") -> str:
        # HELM_KUBECONTEXT and its like would direct Helm to another cluster than kubectl.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HELM_KUBE")}
        command = [program, f"--kubeconfig={self._kubeconfig}", *arguments]
        done = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout}{done.stderr}"
        return done.stdout

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl in the test's namespace, unless the arguments name another."""
        return self._run("kubectl", f"--namespace={self._namespace}", *arguments, stdin=stdin)

    def list_installed(self) -> list[str]:
        """Return the objects that show that pinfold is installed, with or without Helm."""
        names = self.kubectl("get", "daemonsets,pods", "--all-namespaces", AGENT, "-o", "name")
        names += self.kubectl("get", "secrets", "--all-namespaces", "--selector=owner=helm,name=pinfold", "-o", "name")
        return names.split()

    def read_hostname(self) -> str:
        """Return the label that selects only this node."""
        hostname = json.loads(self.kubectl("get", "node", self.node, "-o", "json"))["metadata"]["labels"][HOSTNAME]
        selected = self.kubectl("get", "nodes", f"--selector={HOSTNAME}={hostname}", "-o", "name").split()
        assert len(selected) == 1, f"{', '.join(selected)} have the same {HOSTNAME}; choose another node"
        return hostname

    @contextmanager
    def namespace(self) -> Iterator[None]:
        self.kubectl("create", "namespace", self._namespace)
        try:
            self.kubectl("wait", "--for=create", "serviceaccount/default", TIMEOUT)
            yield
        except AssertionError:
            print(self.kubectl("events"))
            raise
        finally:
            self.kubectl("delete", "namespace", self._namespace, TIMEOUT)

    @contextmanager
    def installed(self, hostname: str, helm_arguments: list[str]) -> Iterator[None]:
        selector = json.dumps({"nodeSelector": {"pinfold/enabled": None, HOSTNAME: hostname}})
        try:
            self._run("helm", SYSTEM, "install", "pinfold", *helm_arguments, "--values=-", stdin=selector)
            self.wait_for_agent()
            yield
        except AssertionError as error:
            print(error)  # the next commands may fail too
            print(self.kubectl(SYSTEM, "describe", "pods", AGENT))
            print(self.kubectl(SYSTEM, "logs", AGENT, "--tail=60", "--ignore-errors"))
            raise
        finally:
            self._run("helm", SYSTEM, "uninstall", "pinfold", "--ignore-not-found")

    def wait_for_agent(self) -> None:
        # Just after a pod is deleted, the DaemonSet's status may still count it.
        is_ready = (SYSTEM, "get", "pods", AGENT, "-o", "jsonpath={.items[*].status.containerStatuses[0].ready}")
        wait_until(lambda: self.kubectl(*is_ready) == "true", "the agent is not ready", **POLLING)
        self.kubectl(SYSTEM, "rollout", "status", "daemonset/pinfold", TIMEOUT)

    def start(self, name: str, resources=None) -> CPUSet:
        """Start a pod on the node, and return the CPUs that its process began with."""
        manifest = pod(name, resources, WATCH, nodeName=self.node, tolerations=[{"operator": "Exists"}])
        self.kubectl("create", "-f", "-", stdin=json.dumps(manifest))
        self.kubectl("wait", "--for=condition=Ready", f"pod/{name}", TIMEOUT)
        return wait_until(lambda: self.read_samples(name), f"the log of {name}", **POLLING)[0]

    def read_samples(self, name: str) -> list[CPUSet]:
        """Return the CPUs that a pod has printed so far, ten times a second."""
        return [allowed_cpus(line) for line in self.kubectl("logs", name).splitlines()]

    def read_cpus(self, name: str) -> CPUSet:
        return self.read_samples(name)[-1]

    def wait_for_cpus(self, name: str, cpus: CPUSet) -> None:
        wait_for_value(lambda: f"{name} on CPUs {self.read_cpus(name)}", f"{name} on CPUs {cpus}", **POLLING)

    def resize(self, name: str, cpu: str) -> None:
        resources = {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        self.kubectl("patch", "pod", name, "--subresource=resize", "-p", json.dumps(patch))
        is_resized = f"--for=jsonpath={{.status.containerStatuses[0].resources.limits.cpu}}={cpu}"
        self.kubectl("wait", is_resized, f"pod/{name}", TIMEOUT)


def check_nothing_pins(target: Target) -> CPUSet:
    """Start the pod `neighbor`, and return the node's CPUs. Exit if a pod is pinned even without the chart."""
    target.start("control", ONE_CPU)
    all_cpus = target.start("neighbor")
    if len(target.read_cpus("control")) == 1:
        sys.exit(f"not run: {target.node} has one CPU, or its kubelet or a service already pins pods; use another node")
    target.kubectl("delete", "pod", "control", TIMEOUT)
    print(f"ok: without pinfold, pods share CPUs {all_cpus}")
    return all_cpus


def check_start(target: Target, all_cpus: CPUSet) -> None:
    cpus = target.start("app", ONE_CPU)
    assert len(cpus) == 1, f"app started unpinned, on CPUs {cpus}"
    target.wait_for_cpus("neighbor", all_cpus - cpus)
    print(f"ok: a pod starts on the exclusive CPU {cpus}")


def check_resize(target: Target, all_cpus: CPUSet) -> None:
    target.resize("app", "500m")
    target.wait_for_cpus("app", all_cpus)
    target.wait_for_cpus("neighbor", all_cpus)
    target.resize("app", "1")
    wait_until(lambda: len(target.read_cpus("app")) == 1, "app is not pinned after its resize", **POLLING)
    target.wait_for_cpus("neighbor", all_cpus - target.read_cpus("app"))
    print("ok: a resize to 500m unpins it, and a resize to 1 pins it again")


def check_restart(target: Target, all_cpus: CPUSet) -> None:
    *earlier, cpus = target.read_samples("app")
    target.kubectl(SYSTEM, "delete", "pods", AGENT, TIMEOUT)
    target.wait_for_agent()
    shared = target.start("later")
    assert shared == all_cpus - cpus, f"a shared pod started on CPUs {shared}, while app has CPU {cpus}"
    samples = set(target.read_samples("app")[len(earlier) :])
    assert samples == {cpus}, f"app has moved: {samples}"
    print("ok: it keeps its CPU through a restart of the agent")


def check_removal(target: Target, all_cpus: CPUSet) -> None:
    for name in ("app", "neighbor", "later"):
        target.wait_for_cpus(name, all_cpus)
    restarts = target.kubectl("get", "pods", "-o", "jsonpath={.items[*].status.containerStatuses[0].restartCount}")
    assert set(restarts.split()) == {"0"}, f"containers have restarted: {restarts}"
    wait_for_value(target.list_installed, [], **POLLING)
    print("ok: the uninstall returns all CPUs to all pods")


def run(target: Target, helm_arguments: list[str]) -> None:
    if installed := target.list_installed():
        sys.exit(f"not run: pinfold is already installed ({installed[0]}); use `helm test`, or another cluster")
    hostname = target.read_hostname()
    with target.namespace():
        all_cpus = check_nothing_pins(target)
        with target.installed(hostname, helm_arguments):
            check_start(target, all_cpus)
            check_resize(target, all_cpus)
            check_restart(target, all_cpus)
        check_removal(target, all_cpus)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.smoke", description=__doc__)
    parser.add_argument("--kubeconfig", required=True, type=Path)
    parser.add_argument("--node", required=True)
    parser.add_argument("--chart", default=str(CHART), help="a directory, an archive or an oci:// address")
    parser.add_argument("--values", help="a file with Helm values, such as `distribution`")
    parser.add_argument("--plain-http", action="store_true", help="the chart's registry has no TLS")
    arguments = parser.parse_args()
    if not arguments.kubeconfig.is_file():
        parser.error(f"--kubeconfig {arguments.kubeconfig}: no such file")
    helm_arguments = [arguments.chart]
    if arguments.values:
        helm_arguments.append(f"--values={arguments.values}")
    if arguments.plain_http:
        helm_arguments.append("--plain-http")
    try:
        run(Target(arguments.kubeconfig, arguments.node), helm_arguments)
    except (AssertionError, FileNotFoundError) as error:
        sys.exit(f"failed: {error}")


if __name__ == "__main__":
    main()
