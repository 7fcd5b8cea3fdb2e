"""A running agent keeps the first CPUs of a kubelet's containers, and says when it cannot."""

import copy
import json
from contextlib import closing, contextmanager

import pytest

from pinfold.checkpoints import file_names
from pinfold.checkpoints.formats.state import decode
from pinfold.startup.backends import build_no_op_enforcement
from tests.daemon.loops import looping
from tests.daemon.scripted_node import Node, iterate
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.state_managers import started
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.resizing_cluster import ResizingCluster
from tests.support.kube.servers import served
from tests.tools.replay.recordings import differences, read_records


def test_agent_explain_and_replay_agree_across_a_restart_of_the_agent(tmp_path) -> None:
    cluster = ResizingCluster()
    cluster.put("db", "2")
    node = {"name": "n1", "root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    with (
        served(cluster.serve) as server,
        closing(cluster),
        running(tmp_path, node=node, sources={"manifests": None, "apiserver": {"url": server.url}}) as agent,
    ):
        agent.until(lambda status: agent.cpus() == {"db": "1,17"})
        cluster.put("db", "2500m")
        wait_until(lambda: not decode((agent.state / "pinfold_state").read_bytes()).grants.cpu.entries)
        wait_until(lambda: "resize-started" in (agent.state / file_names.DECISIONS).read_text())
        agent.kill()
        agent.start()
        preview = agent.control.call("explain", {"manifest": pod_text("other", "2")})["pods"][0]["json"]
        cluster.put("other", "2")
        agent.until_pod("other")
        assert agent.cpus()["other"] == preview["containers"][0]["cpus"] == "2,18"
        agent.stop()
    assert differences(read_records(agent.state / file_names.DECISIONS)) == []


class Kubelet(Node):
    """The pods of a node with CPUs 0-7, of which CPU 0 is reserved. The agent writes no cgroup."""

    @contextmanager
    def warnings(self):
        events = []
        with (
            started(self.folder / "state") as manager,
            looping(manager, build_no_op_enforcement(), self, announce=events.append) as self.daemon,
        ):
            yield lambda: [event.message for event in events if event.reason == "FirstCPUsLost"]

    def put(self, name, cpus):
        self.list_pod(name, main=cpus)
        iterate(self)

    def restart_container(self, name):
        self.pods[name]["status"]["containerStatuses"][0]["containerID"] = f"cri-o://{'a' * 64}"
        iterate(self)


def test_event_names_the_resize_policy_once_and_again_after_a_restart_of_the_agent(tmp_path) -> None:
    node = Kubelet(tmp_path)
    with node.warnings() as warnings:
        node.put("db", "1")
        node.put("db", "900m")
        node.put("other", "6")
        assert warnings() == []
        node.put("other", "7")
        node.put("web", "100m")
        (message,) = warnings()
    assert message.startswith("container main of pod default/db keeps none of the CPUs on which it started (1);")
    assert "resizePolicy: RestartContainer" in message
    with node.warnings() as warnings:
        assert warnings() == [message]
        node.restart_container("db")
    with node.warnings() as warnings:
        assert warnings() == []


@pytest.mark.parametrize(("policy", "count"), [("NotRequired", 1), ("RestartContainer", 0)])
def test_container_that_the_kubelet_restarts_for_the_resize_gets_no_event(tmp_path, policy, count) -> None:
    node = Kubelet(tmp_path)
    with node.warnings() as warnings:
        node.put("batch", "7")
        node.put("db", "500m")
        node.put("batch", "6")
        node.list_pod("db", main="1")
        before = {"cpu": "500m", "memory": "64Mi"}
        node.pods["db"]["spec"]["containers"][0]["resizePolicy"] = [{"resourceName": "cpu", "restartPolicy": policy}]
        node.pods["db"]["status"]["containerStatuses"][0] |= {
            "allocatedResources": {**before, "cpu": "1"},
            "resources": {"requests": before, "limits": before},
        }
        node.pods["db"]["status"]["conditions"] = [{"type": "PodResizeInProgress", "status": "True"}]
        iterate(node)
        assert len(warnings()) == count


def test_explain_warns_before_a_resize_takes_the_last_first_cpu(tmp_path) -> None:
    node = Kubelet(tmp_path)
    with node.warnings() as warnings:
        node.put("batch", "7")
        node.put("db", "500m")
        node.put("batch", "6")
        resized = copy.deepcopy(node.pods["db"])
        for sizes in resized["spec"]["containers"][0]["resources"].values():
            sizes["cpu"] = "1"
        manifest = json.dumps({"apiVersion": "v1", "kind": "Pod", **resized})
        text = node.daemon.call("explain", {"manifest": manifest})["pods"][0]["text"]
        assert ("keeps none of the CPUs on which it started (0)" in " ".join(text.split()), warnings()) == (True, [])
