"""The test cluster: start and stop its nodes, manage its objects, and install the chart."""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from pinfold.model.cpuset import CPUSet
from tests.e2e import images, packages
from tests.e2e.api import API, PODS
from tests.e2e.node import POLLING, SCRIPT, TIMEOUT_SECONDS, Node, allowed_cpus
from tests.harness.waiting import wait_until
from tests.systemd.cache import REPOSITORY

NODE = "node1"
EXAMPLES = REPOSITORY / "examples/kubernetes"
CHART = REPOSITORY / "charts/pinfold"
HOST_TOOLS = ("buildah", "mmdebstrap", "busybox", "curl", "ip", "iptables", "nsenter", "openssl", "pgrep", "unshare")
IMAGE_ARCHIVE = "clone/pinfold.tar"  # saved by the Kubernetes guide
KUBELET_CONFIG = "var/lib/kubelet/config.yaml"
SYSTEM_OBJECTS = "/api/v1/namespaces/kube-system"
AGENT = ("--namespace=kube-system", "--selector=app.kubernetes.io/name=pinfold")


class Cluster(Node):
    """A cluster with its files in `directory`, and its first node, which has the control plane.

    The constructor skips the test if a prerequisite is missing.
    """

    def __init__(self, directory: Path) -> None:
        self.cpus = CPUSet.of(os.sched_getaffinity(0))
        if not Path("/sys/fs/cgroup/cpuset").is_dir():
            pytest.skip("the cluster needs a host with cgroup v1; tests/node_vm covers cgroup v2")
        if len(self.cpus) < 2 or 0 not in self.cpus:
            pytest.skip("the cluster needs CPU 0 and at least one more")
        if missing := [tool for tool in HOST_TOOLS if shutil.which(tool) is None]:
            pytest.skip(f"not installed: {', '.join(missing)}; run `make packages`")
        containerd = os.environ.get("CONTAINERD_BIN") or packages.containerd()
        programs = [packages.kubernetes(), packages.helm(), packages.etcd(), containerd, packages.runc()]
        if packages.KUBERNETES_BIN:
            programs.insert(0, packages.KUBERNETES_BIN)
        environment = {
            "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]]),
            "TMPDIR": str(directory),
            "HOME": str(directory),
            "CLUSTER_DIR": str(directory),
            "CNI_BIN": str(packages.cni()),
            "FEATURE_GATES": "PodLevelResources=true" if packages.IS_1_33 else "MutatingAdmissionPolicy=true",
            "SSL_CERT_FILE": str(directory / "pki/ca.crt"),  # for the registry of test_release.py
            "BUILDAH_ISOLATION": "chroot",
            "STORAGE_DRIVER": "overlay",
            "GOGC": "400",  # the cluster is short of CPU time, not of memory
        }
        super().__init__(NODE, directory, environment)
        self.workers: dict[str, Node] = {}
        self._default_revision: list[str] | None = None
        (directory / "images").mkdir()
        images.busybox_archive(directory / "images/pause.tar", "localhost/pause:1", images.PAUSE)
        images.busybox_archive(directory / "images/busybox.tar", "busybox:1", ["sh"])

    @contextmanager
    def supervised(self) -> Iterator[None]:
        """Stop all nodes at the end of the block, or when this process is killed."""
        command = ["sh", "-c", 'read line; exec "$0" "$1" down >&2', SCRIPT, NODE]
        with subprocess.Popen(command, stdin=subprocess.PIPE, env=self._environment, start_new_session=True) as guard:
            yield
        assert guard.returncode == 0, "the cluster did not stop"

    @contextmanager
    def worker(self, name: str, kubelet: str = "", machine: Path | None = None, *, ipv6=False) -> Iterator[Node]:
        """Temporarily add a worker, `node2` to `node9`. It has pinfold's image, but no label that selects an agent.

        kubelet: lines to add to the kubelet's configuration.
        machine: a directory of fixtures/sysfs, whose CPUs and NUMA nodes the kubelet sees; see `show-machine.sh`.
        ipv6: the node and its pods are dual-stack, and their primary addresses are IPv6.
        """
        worker = self.workers[name] = Node(name, self.directory / name, self._environment)
        worker.directory.mkdir()
        try:
            worker.node("up", "--bare")
            worker.run("ctr", "-n", "k8s.io", "images", "import", self.directory / IMAGE_ARCHIVE)
            with (worker.directory / KUBELET_CONFIG).open("a") as config:
                config.write(kubelet)
            if machine:
                worker.run(SCRIPT.with_name("show-machine.sh"), machine)
            if ipv6:
                worker.node("ipv6")
            worker.node("join")
            yield worker
        except BaseException:
            for title, text in worker.logs().items():  # they are deleted before pytest reports the failure
                print(f"--- {title} ---\n{text}")
            raise
        finally:
            worker.node("down")
            self.kubectl("delete", f"node/{name}", "--ignore-not-found")
            self.kubectl("delete", "pods", "--all-namespaces", f"--field-selector=spec.nodeName={name}", "--force")
            self.kubectl("delete", f"noderesourcetopologies/{name}", "--ignore-not-found")
            shutil.rmtree(self.workers.pop(name).directory)

    def kubectl(self, *arguments, **options) -> str:
        return self.run("kubectl", *arguments, timeout=TIMEOUT_SECONDS, **options)

    def helm(self, *arguments, **options) -> str:
        return self.run("helm", "--namespace=kube-system", *arguments, timeout=TIMEOUT_SECONDS, **options)

    def upgrade(self, values, *flags, **options) -> str:
        """Install or upgrade the Helm release with these values, discarding earlier values."""
        command = ("upgrade", "--install", "pinfold", CHART, "--reset-values", "--force-conflicts", "--values=-")
        if not values:  # validation takes half of Helm's time, and the guide's installation has validated the defaults
            flags += ("--disable-openapi-validation",)
        quick = {"rollout": {"minReadySeconds": 0}}
        return self.helm(*command, *flags, stdin=json.dumps(quick | values), **options)

    def restore_release(self) -> None:
        """Return the Helm release to its default values, unless Helm has not changed it since the last call."""
        if self._read_revision() != self._default_revision:
            self.upgrade({}, "--take-ownership")
            self._default_revision = self._read_revision()
        self.wait_for_agent()

    def _read_revision(self) -> list[str]:
        records = self.read(f"{SYSTEM_OBJECTS}/secrets?labelSelector=owner=helm,name=pinfold,status!=superseded")
        return [record["metadata"]["resourceVersion"] for record in records["items"]]

    def import_scheduler_image(self, *nodes: Node) -> None:
        """Give nodes the image that the chart's scheduler needs, made from the cluster's own kube-scheduler."""
        repository = yaml.safe_load((CHART / "values.yaml").read_text())["scheduler"]["image"]["repository"]
        version = self.get("node", NODE)["status"]["nodeInfo"]["kubeletVersion"].partition("-")[0]
        archive = self.directory / "scheduler.tar"
        images.program_archive(archive, f"{repository}:{version}", packages.find_kubernetes_program("kube-scheduler"))
        for node in nodes:
            node.run("ctr", "-n", "k8s.io", "images", "import", archive)
        archive.unlink()

    def agent_pod(self):
        (found,) = self.read(f"{SYSTEM_OBJECTS}/pods?labelSelector=app.kubernetes.io/name=pinfold")["items"]
        return found

    def kill_agent(self) -> None:
        """Kill the agent's container, and wait until the kubelet has restarted it."""
        (status,) = self.agent_pod()["status"]["containerStatuses"]
        task = status["containerID"].removeprefix("containerd://")
        self.run("ctr", "-n", "k8s.io", "tasks", "kill", "--signal=KILL", task)
        self.wait(f"jsonpath={{.status.containerStatuses[0].restartCount}}={status['restartCount'] + 1}", "pod", *AGENT)

    def apply(self, *objects) -> None:
        self.kubectl("apply", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

    def get(self, *what):
        return json.loads(self.kubectl("get", *what, "-o", "json"))

    def read(self, path: str):
        """Return the object or list at this path of the API server. Unlike `get`, this starts no program, so use it to poll."""
        return API(self).request("GET", path)

    def pod(self, name: str):
        return self.read(f"{PODS}/{name}")

    def wait(self, condition: str, *what) -> None:
        self.kubectl("wait", f"--for={condition}", f"--timeout={TIMEOUT_SECONDS - 10}s", *what)

    def start(self, *pods) -> None:
        """Create pods and wait until they are ready."""
        self.apply(*pods)
        self.wait("condition=Ready", *(f"pod/{pod['metadata']['name']}" for pod in pods))

    def resize(self, pod: str, requests, *flags, **options) -> str:
        patch = {"spec": {"containers": [{"name": "main", "resources": {"requests": requests}}]}}
        return self.kubectl("patch", "pod", pod, "--subresource=resize", "-p", json.dumps(patch), *flags, **options)

    def first_cpus(self, pod: str, container: str = "main") -> CPUSet:
        """Return the CPU affinity that the pod's container printed when it started."""
        path = f"{PODS}/{pod}/log?container={container}"
        return allowed_cpus(wait_until(lambda: API(self).request_text("GET", path), f"log of {pod}", **POLLING))

    def pid(self, pod: str) -> int:
        """Return the PID that the pod's first container has on its node."""
        found = self.pod(pod)
        container = found["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://")
        node = self.workers.get(found["spec"]["nodeName"], self)
        return int(node.path(f"/run/containerd/io.containerd.runtime.v2.task/k8s.io/{container}/init.pid").read_text())

    def in_agent(self, *command, **options) -> str:
        return self.kubectl("-n", "kube-system", "exec", "daemonset/pinfold", "--", *command, **options)

    def doctor(self) -> str:
        return self.in_agent("pinfold", "doctor", "--config", "/etc/pinfold/config.yaml", check=False)

    def events(self, pod: str) -> dict[str, str]:
        """Return the pod's warning events, by reason."""
        selector = f"involvedObject.uid={self.pod(pod)['metadata']['uid']},type=Warning"
        events = self.read(f"/api/v1/namespaces/default/events?fieldSelector={selector}")["items"]
        return {event["reason"]: event["message"] for event in events}

    def restarts(self, pod: str) -> int:
        return self.pod(pod)["status"]["containerStatuses"][0]["restartCount"]

    def wait_for_agent(self) -> None:
        """Wait until the agent is ready and connected to the runtime."""
        self.kubectl("-n", "kube-system", "rollout", "status", "daemonset/pinfold")
        self.wait_until_pinning()

    @contextmanager
    def agent_down(self) -> Iterator[None]:
        self.kubectl("label", "node", NODE, "pinfold/enabled-")
        try:
            self.wait("delete", "pod", *AGENT)
            yield
        finally:
            self.kubectl("label", "node", NODE, "pinfold/enabled=true")
            self.wait_for_agent()

    def configure(self, **enforcement) -> None:
        """Run the agent with these `enforcement` settings, and otherwise the defaults."""
        self.upgrade({"config": {"enforcement": enforcement}})
        self.wait_for_agent()

    @contextmanager
    def configured(self, **enforcement) -> Iterator[None]:
        """Temporarily run the agent with these `enforcement` settings."""

        try:
            self.configure(**enforcement)
            yield
        finally:
            self.restore_release()

    @contextmanager
    def with_lines(self, program: str, path: Path, lines: str) -> Iterator[None]:
        """Temporarily run a node component with these lines added to its configuration."""

        def restart_with(text):
            self.node("stop", program)
            path.write_text(text)
            self.node("start", program)
            wait_until(lambda: self.in_agent("echo", "up", check=False) == "up\n", f"the start of {program}", **POLLING)
            self.wait_for_agent()

        before = path.read_text()
        try:
            restart_with(before + lines)
            yield
        finally:
            restart_with(before)

    def diagnostics(self) -> dict[str, str]:
        """Return the logs of all nodes, the pods and the warnings, by title."""
        found = {title: text for node in (self, *self.workers.values()) for title, text in node.logs().items()}
        found["pods"] = self.kubectl("get", "pods", "-A", "--request-timeout=5s", check=False)
        found["warnings"] = self.kubectl("events", "-A", "--types=Warning", "--request-timeout=5s", check=False)[-4000:]
        return found
