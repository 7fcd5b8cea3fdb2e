"""While the kubelet pins, the agent shows its own allocations only as a preview, and lets every container start."""

import json
import random
import shutil
from contextlib import closing

import pytest

from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, STATUS_ANNOTATION
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.daemon.simulation import Simulation
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.agents import TWO_SOCKETS, running
from tests.harness.forked import run_pinfold
from tests.harness.ports import reserve_port
from tests.harness.scraping import samples
from tests.harness.start_gate import Kubelet, request
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.report_cluster import Cluster
from tests.policies.nodes import pod
from tests.support.kube.servers import served

SIZES = {"a": "14", "b": "16", "late": "4", "fraction": "500m"}


def running_pod(name):
    amounts = {"cpu": SIZES[name], "memory": "64Mi"}
    return {
        "metadata": {"name": name, "namespace": "default", "uid": name},
        "spec": {"containers": [{"name": "app", "resources": {"requests": amounts, "limits": amounts}}]},
        "status": {"phase": "Running", "containerStatuses": [{"name": "app", "state": {"running": {}}}]},
    }


class ListingCluster(Cluster):
    """A cluster that also lists its pods for a pod source."""

    def serve(self, asked, to):
        if asked.watch:
            return to.raw(b"", 200)
        if asked.path.endswith("/events"):
            self.requests.append((asked.method, asked.path))
            return to.json({}, 201)
        status, answer = self.answer(asked.method, asked.path, asked.query, asked.body)
        if asked.path == "/api/v1/pods":
            items = [running_pod(item["metadata"]["name"]) | item for item in answer["items"]]
            answer = {"kind": "PodList", "metadata": {"resourceVersion": "1"}, "items": items}
        return to.json(answer, status)


@pytest.mark.long
def test_pod_that_does_not_fit_in_the_preview_starts_and_gets_no_warning(tmp_path):
    cluster, port = ListingCluster(*SIZES), reserve_port()
    cluster.pods["late"]["annotations"][NOT_PINNED_ANNOTATION] = "from before a rollback"
    root = shutil.copytree(TWO_SOCKETS, tmp_path / "root", symlinks=True)
    (kubelet := root / "kubelet").mkdir()
    (kubelet / "config.yaml").write_text("cpuManagerPolicy: static")
    with (
        served(cluster.serve) as server,
        closing(FakeRuntime(tmp_path / "nri.sock")) as runtime,
        running(
            tmp_path,
            node={"name": "worker-1", "root": str(root), "kubeletRoot": "/kubelet"},
            memoryManagerPolicy="Static",
            reservedMemory=[{"numaNode": 0, "limits": {"memory": "100Mi"}}],
            sources={"manifests": None, "apiserver": {"url": server.url}},
            reports={"kubernetes": {"status": True, "events": True, "unplacedAnnotations": True}},
            state={"directory": str(tmp_path / "state"), "kubeletFiles": True},
            http={"port": port},
            enforcement={
                "backend": "cgroup",
                "cgroupRoot": str(tmp_path / "cgroup"),
                "onKubeletPolicy": "observe",
                "unplaced": "wait",
                "nri": {"socket": str(runtime.path), "required": True},
            },
        ) as agent,
    ):
        status = agent.until_pod("late")
        assert [shown["name"] for shown in status["pods"] if shown["unplaced"]] == ["late"]
        assert agent.cpus().keys() == {"a", "b"}
        assert {sample.value for sample in samples(port, "pinfold_marked_pods")} == {0}
        assert {sample.value for sample in samples(port, "pinfold_grants")} == {0}

        assert runtime.shake_hands().plugin_name == "pinfold"
        for name in SIZES:
            start = request(name)
            answer = runtime.call(
                "CreateContainer", nri.CreateContainerRequest(pod=start.pod, container=start.container)
            )
            assert (answer.status.code, answer.payload) == (0, b"")

        annotations = [stored["annotations"] for stored in cluster.pods.values()]
        wait_until(lambda: all(own.keys() == {STATUS_ANNOTATION} for own in annotations), lambda: annotations)
        assert {json.loads(own[STATUS_ANNOTATION])["state"] for own in annotations} == {"Unknown"}
        findings = run_pinfold("doctor", "--config", tmp_path / "config.yaml").stdout
        assert "observe-only mode" in findings
        assert "default/late" not in findings
        assert agent.stop() == 0
    assert not [path for _, path in cluster.requests if path.endswith("/events")]
    assert "default/late" not in agent.log()
    assert not list(agent.state.glob("*_state"))


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("seed", range(3))
def test_outputs_do_not_depend_on_the_preview(tmp_path, seed):
    """Two agents observe the same pods. Their topology policies differ, and so do their previews."""
    chance, kubelet, nodes = random.Random(seed), Kubelet(), []
    for policy in ("none", "single-numa-node"):
        (tmp_path / policy).mkdir()
        node = Simulation(tmp_path / policy)
        node.sources, node.observes = [kubelet], True
        node.configure(topologyManagerPolicy=policy)
        node.start()
        nodes.append(node)

    def read_outputs(node):
        report = node.reports[-1]
        counts = {series.name: values for series, values in node.counters.totals() if "report" not in series.name}
        return report.pods, report.zones, node.answers[-1], counts

    pods, have_previews_differed = {}, False
    for _ in range(15):
        name, cpu = chance.choice("abc"), chance.choice(["", "500m", "1", "2", "3", "5"])
        pods[name] = pod(name, cpu=cpu) if cpu else None
        kubelet.pods = list(filter(None, pods.values()))
        kubelet.fields[name] = {"running": "app"}
        reserved = chance.choice(["0", "0", "0", "1"])  # a reserved CPU that a pod has would need a repair
        for node in nodes:
            node.sighup(reservedSystemCPUs=reserved)
            assert node.health.problems() == ()
            assert node.reports[-1].pods.keys() >= {listed.uid for listed in kubelet.pods}
        assert read_outputs(nodes[0]) == read_outputs(nodes[1])
        have_previews_differed |= nodes[0].state.grants != nodes[1].state.grants
    assert have_previews_differed
    for node in nodes:
        node.kill()
