"""A running agent follows the version in its Node, and so do the commands and the programs that read its reports."""

import json
import threading
from contextlib import contextmanager

import pytest

from pinfold.occupancy.cluster.estimate import get_admission_inputs
from pinfold.pods.formats.pods import encode_pod
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.forked import run_pinfold
from tests.harness.waiting import wait_for_value, wait_until
from tests.occupancy.cluster.agents import agent_pod, node_view
from tests.parts.queues.pods import pod as resizing_pod
from tests.support.kube.servers import pod, pod_list, served
from tests.tools.replay.recordings import differences

SIZES = {"cpu": "2", "memory": "64Mi"}
GUARANTEED_FROM_1_37 = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "budget"},
    "spec": {"resources": {"requests": SIZES}, "containers": [{"name": "main", "resources": {"limits": SIZES}}]},
}


class APIServer:
    """The Node `n1`, with a pinned pod of 4 CPUs and a resize from 6 + 2 to 2 + 6 CPUs that is deferred."""

    def __init__(self):
        self.version = "v1.34.3"
        self.allocatable = {}
        self.other_pods = []
        self.node_status = 200
        self.hangs = False
        self.closing = threading.Event()
        self.topology = None
        self.url = ""

    def answer(self, asked, to):
        if self.hangs:
            self.closing.wait()
        elif asked.watch:
            to.open()
            self.closing.wait()
        elif asked.path == "/api/v1/nodes/n1":
            status = {"nodeInfo": {"kubeletVersion": self.version}, "allocatable": self.allocatable}
            to.json({"metadata": {"uid": "n1", "resourceVersion": "1"}, "status": status}, self.node_status)
        elif asked.path == "/api/v1/pods":
            six, two = {"cpu": "6"}, {"cpu": "2"}
            swapping = encode_pod(resizing_pod(two, six, actual=(six, two), reason="Deferred"))
            swapping["metadata"]["uid"] = "web"
            pinned = pod("db", cpu="4")
            pinned["spec"]["containers"][0]["resources"]["limits"]["swap"] = "1Gi"  # of 1.38
            to.json(pod_list(pinned, swapping, *self.other_pods))
        else:
            if "zones" in (asked.body or {}):
                self.topology = asked.body
            to.json(asked.body or pod_list())

    def read_admission_inputs(self):
        """Return the version and the requested CPUs from which the extender and the kubectl plugin decide."""
        if self.topology is None:
            return None
        inputs, _ = get_admission_inputs(node_view(self.topology, [agent_pod()]).published)
        return inputs.managers.config.kubelet_version, "cpu" in inputs.requested and inputs.requested["cpu"].value()


@pytest.fixture
def api():
    fake = APIServer()
    with served(fake.answer) as server:
        fake.url = server.url
        yield fake
        fake.closing.set()


@contextmanager
def agent_of(api, directory, **config):
    node = {"name": "n1", "root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")}
    sources = {
        "apiserver": {"url": api.url, "timeoutSeconds": 120},  # longer than a test waits for the agent
        "manifests": {"path": str(directory / "manifests"), "periodSeconds": 0.05},
    }
    with running(directory, node=node, sources=sources, **config) as agent:
        yield agent


def version_of(agent):
    return agent.control.call("snapshot", {})["snapshot"]["config"]["kubelet_version"]


def wait_until_saved(agent, version):
    path = agent.state / "kubelet_version"
    wait_for_value(lambda: path.exists() and path.read_text(), f"{version}\n")


@pytest.mark.long(light=True)
def test_upgrade_of_the_kubelet_changes_the_reports_and_moves_no_pod(api, tmp_path):
    config = {
        "cpuManagerPolicyOptions": {"distribute-cpus-across-cores": "true"},
        "featureGates": {"CPUManagerPolicyAlphaOptions": True},
        "reports": {"kubernetes": {"nodeResourceTopology": True, "status": True}},
    }
    with agent_of(api, tmp_path, **config) as agent:
        wait_until_saved(agent, "v1.34.3")
        agent.manifest("budget", json.dumps(GUARANTEED_FROM_1_37))
        wait_for_value(api.read_admission_inputs, ("1.36", 4 + 2 + 12))
        before, problems = agent.cpus(), agent.status()["problems"]
        assert list(before) == ["db"]

        api.version = "v1.41.0-eks-4f2d1c7"
        wait_for_value(api.read_admission_inputs, ("1.41", 4 + 2 + 8))
        assert (agent.cpus(), agent.status()["problems"]) == (before, problems)

        agent.manifest("new", pod_text("new", "1"))
        agent.until_pod("new")
        before = agent.cpus()
        wait_until_saved(agent, api.version)
        agent.stop()
        agent.start()
        agent.until_logged("QOS Class may not change")
        assert agent.cpus() == before
        agent.stop()
    log = (agent.state / "decisions.jsonl").read_text()
    assert '"kubelet_version":"1.36"' in log
    assert '"kubelet_version":"1.41"' in log
    assert differences([json.loads(line) for line in log.splitlines()]) == []


@pytest.mark.long(light=True)
def test_only_pods_of_the_nodes_partitions_run_on_the_reserved_cpus_also_after_a_restart(api, tmp_path):
    def list_pods_on_reserved_cpus():
        status = agent.status()
        shown = {each["name"]: each["containers"][0]["cpus"] for each in status["pods"]}
        return len(shown) == 4 and sorted(name for name, cpus in shown.items() if cpus == reserved)

    reserved = "0"
    for name in ("management", "forged"):
        annotations = {f"target.workload.openshift.io/{name}": "{}"}
        api.other_pods.append(pod(name, cpu="100m", metadata={"annotations": annotations}))
    with agent_of(api, tmp_path, reservedSystemCPUs=reserved) as agent:
        wait_for_value(list_pods_on_reserved_cpus, [])
        api.allocatable = {"management.workload.openshift.io/cores": "32k"}
        wait_for_value(list_pods_on_reserved_cpus, ["management"])
        agent.stop()
        api.node_status = 503
        agent.start()
        agent.until_logged("cannot read the kubelet's version")
        assert list_pods_on_reserved_cpus() == ["management"]


def test_first_start_does_not_wait_for_an_api_server_that_hangs(api, tmp_path):
    api.version, api.hangs = "v1.37.0", True
    with agent_of(api, tmp_path) as agent:
        assert version_of(agent) == "1.36"
        assert agent.stop() == 0


@pytest.mark.long(light=True)
def test_restarted_agent_and_the_commands_keep_the_version_while_the_api_server_hangs(api, tmp_path):
    api.version = "v1.37.2+k3s1"
    manifest, bundle, config = tmp_path / "budget.json", tmp_path / "bundle.tar.gz", tmp_path / "config.yaml"
    manifest.write_text(json.dumps(GUARANTEED_FROM_1_37))
    with agent_of(api, tmp_path) as agent:
        wait_until_saved(agent, api.version)
        before = wait_until(agent.cpus)
        run_pinfold("gather", "--config", config, "-o", bundle).check_returncode()
        agent.kill()
        api.hangs = True
        agent.start()
        assert (version_of(agent), agent.cpus()) == ("1.37", before)

        shown = json.loads(run_pinfold("config", "show", "--config", config, "-o", "json").stdout)
        assert shown["values"]["kubeletVersion"] == "1.37"
        assert shown["origins"]["kubeletVersion"] == "the Node (v1.37.2+k3s1)"
        for node in ("--socket", tmp_path / "control.sock"), ("--config", config), ("--sysroot", bundle):
            assert "Guaranteed" in run_pinfold("explain", *node, manifest).stdout.splitlines()[0], node


def test_configured_version_applies_until_a_reload_removes_it(api, tmp_path):
    api.version = "v1.37.0"
    with agent_of(api, tmp_path, kubeletVersion="1.36") as agent:
        wait_until_saved(agent, api.version)
        agent.control.call("reload", {})
        assert version_of(agent) == "1.36"
        del agent.config["kubeletVersion"]
        agent.write_config()
        agent.control.call("reload", {})
        assert version_of(agent) == "1.37"


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("status", "version"), [(403, "v1.38.0"), (200, "v0.0.0-master"), (200, 1.38)])
def test_agent_keeps_its_rules_until_the_node_has_a_readable_version(api, tmp_path, status, version):
    (tmp_path / "state").mkdir(mode=0o700)
    (tmp_path / "state/kubelet_version").write_text("v1.37.0\n")
    api.node_status, api.version = status, version
    with agent_of(api, tmp_path) as agent:
        agent.until_logged("cannot read the kubelet's version")
        agent.until_pod("db")
        assert version_of(agent) == "1.37"
        api.node_status, api.version = 200, "v1.38.0"
        wait_for_value(lambda: version_of(agent), "1.38")
