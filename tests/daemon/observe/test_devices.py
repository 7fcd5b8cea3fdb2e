"""CPU alignment with the kubelet's devices, with a running agent and a fake kubelet (/pods and PodResources)."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import yaml
from click.testing import CliRunner

from pinfold.client import connect, watch
from pinfold.commands.cli import cli
from pinfold.daemon.observe.devices import DeviceWatch
from pinfold.podresources.upstream import extract_devices
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.reconcile.observation import Observation
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import running
from tests.harness.device_node import ALL, GPU, NODES, Node, cpus, has_exclusive_cpus, pod_with_device
from tests.harness.ports import reserve_port
from tests.harness.state_managers import started
from tests.harness.waiting import wait_until
from tests.podresources.kubelets import Kubelet, device, holding, recorded, serving
from tests.support.kube.servers import pod as listed
from tests.support.kube.servers import served
from tests.systemd.document import matches
from tests.tools.replay.recordings import read_records


@contextmanager
def agent_with_kubelet(
    tmp_path: Path, *, wait: float = 20.0, up: bool = True, period: float = 0.2, policy: str = "single-numa-node"
) -> Iterator[Node]:
    """Run the agent with a fake kubelet.

    up: whether the kubelet's PodResources socket exists.
    period: the poll interval while nothing changes.
    """
    node = Node(tmp_path / "kubelet.sock", Kubelet(devices=ALL), port=reserve_port())
    upstream = {"socket": str(node.path), "periodSeconds": period, "timeoutSeconds": 1.0, "waitSeconds": wait}
    with served(node.answer) as server, serving(node.resources, node.path) if up else nullcontext():
        config = {
            "sources": {
                "manifests": None,
                "kubelet": {"url": server.url, "periodSeconds": 0.5},
                "apiserver": {"url": server.url},
            },
            "topologyManagerPolicy": policy,
            "podResources": {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream},
            "reports": {"kubernetes": {"nodeResourceTopology": False, "placementAnnotations": False}},
            "http": {"port": node.port},
        }
        try:
            with running(tmp_path, **config) as agent:
                node.agent = agent
                yield node
        finally:
            node.over.set()


@pytest.mark.long(light=True)
def test_cpus_are_aligned_with_device_that_is_reported_late(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path) as node:
        node.pods["a"] = pod_with_device("a")
        waiting = node.until("a", lambda pod: bool(pod["unplaced"]))
        assert "waiting for the kubelet to report the pod's devices: example.com/gpu" in waiting["unplaced"]
        assert not has_exclusive_cpus(waiting)
        node.resources.pods = [holding("a", device(GPU, "gpu-1", numa=1))]
        pod = node.until("a", has_exclusive_cpus)
        assert cpus(pod) <= NODES[1]
        assert (pod["unplaced"], pod["misaligned"]) == ("", "")
        assert node.events == []
        assert node.resources.asked < 60


def test_cpus_are_aligned_with_device_of_newly_registered_plugin(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path, period=3600.0) as node:
        node.resources.devices = []
        node.pods["first"] = listed("first", 1, "2")
        node.until("first", has_exclusive_cpus)
        asked = node.resources.asked
        wait_until(lambda: node.resources.asked > asked)  # by now the agent knows that there are no devices
        node.resources.devices = ALL
        node.resources.pods = [holding("a", device(GPU, "gpu-1", numa=1))]
        node.pods["a"] = pod_with_device("a")
        assert cpus(node.until("a", has_exclusive_cpus)) <= NODES[1]


@pytest.mark.long(light=True)
def test_pod_is_unplaced_when_device_numa_node_is_full(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path) as node:
        node.pods["big"] = listed("big", 1, "16")
        node.until("big", has_exclusive_cpus)
        node.pods["a"] = pod_with_device("a")
        where = next(
            index for index, cpus_there in enumerate(NODES) if cpus(node.until("big", has_exclusive_cpus)) <= cpus_there
        )
        node.resources.pods = [holding("a", device(GPU, f"gpu-{where}", numa=where))]
        pod = node.until("a", lambda pod: "cannot be allocated" in pod["unplaced"])
        assert not has_exclusive_cpus(pod)
        assert f"container main has 1 {GPU} on NUMA node {where}" in pod["unplaced"]
        started = {"name": "main", "state": {"running": {}}}
        node.pods["a"] = {**node.pods["a"], "status": {"phase": "Running", "containerStatuses": [started]}}
        wait_until(lambda: ("Unplaced", "a") in node.events)
        assert node.agent is not None
        explained = node.agent.control.call("explain", {"pod": "a"})["pods"][0]["text"]
        assert "example.com/gpu and cpu have no preferred hint in common" in explained
        node.pods["big"] = {**node.pods["big"], "status": {"phase": "Succeeded"}}
        assert cpus(node.until("a", has_exclusive_cpus)) <= NODES[where]


@pytest.mark.long(light=True)
def test_misaligned_devices_are_reported_and_no_pod_is_moved(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path, wait=0.0) as node:
        node.pods["a"] = pod_with_device("a")
        before = cpus(node.until("a", has_exclusive_cpus))
        far = next(index for index, there in enumerate(NODES) if not before <= there)
        node.resources.pods = [holding("a", device(GPU, f"gpu-{far}", numa=far))]
        pod = node.until("a", lambda pod: "is allocated" in pod["misaligned"])
        assert (
            pod["misaligned"]
            == f"container main has 1 {GPU} on NUMA node {far}, but is allocated CPUs on NUMA node {1 - far}"
        )
        assert cpus(pod) == before
        wait_until(lambda: node.events == [("DevicesElsewhere", "a")], lambda: node.events)
        assert node.metric("pinfold_marked_pods", mark="misaligned") == 1
        assert node.agent is not None
        node.agent.until_logged("devices on other NUMA nodes")
        assert node.agent.log().count("devices on other NUMA nodes") == 1
        with connect(tmp_path / "node.sock") as service:
            now = next(watch(service))
        assert [each.misaligned for each in now.pods.values()] == [pod["misaligned"]]


@pytest.mark.long(light=True)
def test_pods_are_allocated_cpus_when_upstream_socket_is_missing(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path, wait=300.0, up=False) as node:
        node.pods["a"], node.pods["b"] = pod_with_device("a"), pod_with_device("b")
        for name in node.pods:
            assert has_exclusive_cpus(node.until(name, has_exclusive_cpus))
        assert node.agent is not None
        node.agent.until_logged("upstream PodResources does not answer")
        assert node.agent.log().count("upstream PodResources does not answer") == 1


@pytest.mark.long(light=True)
def test_waits_for_rate_limited_kubelet(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path) as node:
        node.resources.refusal = grpc.StatusCode.RESOURCE_EXHAUSTED
        node.pods["a"] = pod_with_device("a")
        node.until("a", lambda pod: bool(pod["unplaced"]))
        node.resources.pods = [holding("a", device(GPU, "gpu-1", numa=1))]
        node.resources.refusal = None
        assert cpus(node.until("a", has_exclusive_cpus)) <= NODES[1]


@pytest.mark.long(light=True)
def test_wait_for_unreported_devices_times_out(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path, wait=0.5) as node:
        node.pods["a"] = pod_with_device("a")
        assert node.until("a", has_exclusive_cpus)["unplaced"] == ""


@pytest.mark.long(light=True)
def test_allocation_does_not_wait_for_non_device_extended_resource(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path, wait=300.0) as node:
        node.pods["first"] = pod_with_device("first")
        node.until("first", lambda pod: bool(pod["unplaced"]))
        node.resources.pods = [holding("first", device(GPU, "gpu-0", numa=0))]
        node.until("first", has_exclusive_cpus)  # by now all devices of the node are known
        node.pods["a"] = pod_with_device("a", "example.com/licence")
        assert node.until("a", has_exclusive_cpus)["unplaced"] == ""


@pytest.mark.long(light=True)
def test_decisions_with_devices_replay_identically(tmp_path: Path) -> None:
    with agent_with_kubelet(tmp_path) as node:
        for number, name in enumerate("abcd"):
            node.pods[name] = pod_with_device(name)
            node.until(name, lambda pod: bool(pod["unplaced"]))
            node.resources.pods = [
                *node.resources.pods,
                holding(name, device(GPU, f"gpu-{number % 2}", numa=number % 2)),
            ]
            node.until(name, has_exclusive_cpus)
        assert node.agent is not None
        node.agent.stop()
    decisions = tmp_path / "state" / "decisions.jsonl"
    records = read_records(decisions)
    assert len({uid for record in records for uid in record["input"].get("changes", {}).get("devices", ())}) == 4
    found = CliRunner().invoke(cli, ["replay", "--check", str(decisions)])
    assert (found.exit_code, found.output.strip().splitlines()[-1]) == (
        0,
        f"replay: {len(records)} ok, 0 differ, 0 known",
    )


@pytest.mark.shared
def test_kubelet_response_without_devices_yields_no_device_topology(shared_dir: Path) -> None:
    folder = shared_dir / "samples" / "kubelet" / "vm-v2-2numa-smt"
    listing = v1.ListPodResourcesResponse.FromString(recorded(folder / "podresources-List.txt"))
    all_of_it = v1.AllocatableResourcesResponse.FromString(
        recorded(folder / "podresources-GetAllocatableResources.txt")
    )
    told = extract_devices(listing, all_of_it, frozenset({"u"}))
    assert (len(listing.pod_resources) > 0, told.nodes, told.allocatable_nodes) == (True, {}, {})


def test_only_pods_that_may_have_devices_cause_a_request_to_the_kubelet(tmp_path: Path) -> None:
    upstream = SimpleNamespace(requests=0)
    upstream.request_poll = lambda: setattr(upstream, "requests", upstream.requests + 1)
    claiming = listed("claim")
    claiming["spec"]["resourceClaims"] = [{"name": "gpu"}]
    plain, gpu = listed("plain", cpu="1"), pod_with_device("gpu")
    with started(tmp_path) as manager:
        devices, pods, requested = DeviceWatch(manager, upstream), PodCache("kubelet"), []
        for each in ([], [plain], [plain, gpu], [gpu], [gpu, claiming], [claiming], [claiming, plain], []):
            pods.replace(each)
            wanted, before = pods.build_source_view(1.0).wanted, upstream.requests
            manager.reconcile(Observation(wanted))
            devices.follow_pods(wanted)
            requested.append(upstream.requests - before)
    assert requested == [1, 0, 1, 0, 1, 1, 0, 1]


@pytest.mark.long(light=True)
def test_the_example_with_eight_gpus_prints_what_the_manual_shows(tmp_path: Path) -> None:
    (manifest,), (shown,) = (fenced(ROOT / "docs/guides/gpus.md", kind) for kind in ("yaml", "text"))
    limits = yaml.safe_load(manifest)["resources"]["limits"]
    gpus = [device("nvidia.com/gpu", f"gpu-{index}", numa=index // 4) for index in range(8)]
    pod = listed("server", 1, "12")
    pod["spec"]["containers"][0]["resources"] = {"limits": limits, "requests": limits}
    with agent_with_kubelet(tmp_path, policy="best-effort") as node:
        node.resources.devices, node.resources.pods = gpus, [holding("server", *gpus)]
        node.pods["server"] = pod
        assert node.until("server", has_exclusive_cpus)["misaligned"] == ""
        printed = CliRunner().invoke(cli, ["status", "--socket", str(tmp_path / "control.sock")]).output
    assert matches(shown, printed), printed
