"""Devices from an upstream PodResources server are merged into the responses of a running agent."""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

from pinfold.podresources import upstream as podresources_upstream
from pinfold.podresources.upstream import UpstreamAccess, UpstreamPoller, extract_devices, remove_unknown_numa_nodes
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1_pb2_grpc as v1_grpc
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1
from pinfold.proto import podresources_v1alpha1_pb2_grpc as v1alpha1_grpc
from pinfold.support.servers.loop import ServingLoop
from tests.harness.agents import Agent, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.scraping import samples
from tests.harness.waiting import wait_for_value
from tests.podresources.kubelets import Kubelet, serving

GPU = v1.ContainerDevices(
    resource_name="example.com/gpu", device_ids=["gpu-1", "gpu-0"], topology=v1.TopologyInfo(nodes=[v1.NUMANode(ID=1)])
)
CLAIM = v1.DynamicResource(
    claim_name="nic",
    claim_namespace="default",
    claim_resources=[v1.ClaimResource(driver_name="d", device_name="nic-0")],
)


def pod(name: str, container: str = "main") -> v1.PodResources:
    wrong = v1.ContainerMemory(memory_type="memory", size=1)
    told = v1.ContainerResources(
        name=container, cpu_ids=[4095], memory=[wrong], devices=[GPU], dynamic_resources=[CLAIM]
    )
    return v1.PodResources(name=name, namespace="default", containers=[told])


@contextmanager
def podresources_stub(agent: Agent) -> Iterator[v1_grpc.PodResourcesListerStub]:
    with grpc.insecure_channel(f"unix:{agent.socket}") as channel:
        yield v1_grpc.PodResourcesListerStub(channel)


def container(stub: v1_grpc.PodResourcesListerStub, name: str) -> v1.ContainerResources:
    request = v1.GetPodResourcesRequest(pod_name=name, pod_namespace="default")
    return stub.Get(request, timeout=2).pod_resources.containers[0]


def upstream(path: Path, period: float = 0.1, timeout: float = 10) -> dict[str, object]:
    return {"socket": str(path), "periodSeconds": period, "timeoutSeconds": timeout}


def test_only_device_data_is_merged_from_upstream(tmp_path: Path) -> None:
    path = tmp_path / "kubelet.sock"
    with serving(Kubelet(pod("a"), pod("elsewhere"), devices=[GPU]), path), running(tmp_path) as agent:
        agent.stop()
        agent.config["podResources"] = {"socket": str(agent.socket), "qps": 0, "upstream": upstream(path)}
        agent.start()
        agent.manifest("a", pod_text("a", "2"))
        agent.manifest("b", pod_text("b"))
        agent.until(lambda status: len(status["pods"]) == 2)
        with podresources_stub(agent) as stub:
            wait_for_value(lambda: list(container(stub, "a").devices), [GPU])
            merged = container(stub, "a")
            assert list(merged.dynamic_resources) == [CLAIM]
            assert list(merged.cpu_ids) == [1, 17]
            assert list(merged.memory) == []
            listed = stub.List(v1.ListPodResourcesRequest()).pod_resources
            assert [(each.name, len(each.containers[0].devices)) for each in listed] == [("a", 1), ("b", 0)]
            allocatable = stub.GetAllocatableResources(v1.AllocatableResourcesRequest())
            assert list(allocatable.devices) == [GPU]
            assert len(allocatable.cpu_ids) == 31
        with grpc.insecure_channel(f"unix:{agent.socket}") as channel:
            old = v1alpha1_grpc.PodResourcesListerStub(channel).List(v1alpha1.ListPodResourcesRequest())
            devices = old.pod_resources[0].containers[0].devices
            assert [(each.resource_name, list(each.device_ids)) for each in devices] == [
                ("example.com/gpu", ["gpu-1", "gpu-0"])
            ]


@pytest.mark.long(light=True)
def test_last_response_is_served_while_upstream_hangs(tmp_path: Path) -> None:
    path, port = tmp_path / "kubelet.sock", reserve_port()
    kubelet = Kubelet(pod("a"))
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream(path, timeout=0.3)}
    with serving(kubelet, path), running(tmp_path, podResources=section, http={"port": port}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        with podresources_stub(agent) as stub:
            wait_for_value(lambda: list(container(stub, "a").devices), [GPU])
            wait_for_value(lambda: sample(port, "pinfold_source_readable"), 1.0)
            kubelet.hang = True
            wait_for_value(lambda: sample(port, "pinfold_source_readable"), 0.0)
            assert list(container(stub, "a").devices) == [GPU]
            kubelet.hang = False
            wait_for_value(lambda: sample(port, "pinfold_source_readable"), 1.0)


@pytest.mark.long(light=True)
def test_last_response_is_served_during_upstream_outage(tmp_path: Path) -> None:
    path, port = tmp_path / "kubelet.sock", reserve_port()
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream(path)}
    with running(tmp_path, podResources=section, http={"port": port}) as agent, podresources_stub(agent) as stub:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        assert list(container(stub, "a").devices) == []
        assert sample(port, "pinfold_source_readable") == 0.0
        with serving(Kubelet(pod("a")), path):
            wait_for_value(lambda: list(container(stub, "a").devices), [GPU])
        wait_for_value(lambda: sample(port, "pinfold_source_readable"), 0.0)
        assert list(container(stub, "a").devices) == [GPU]
        before = sample(port, "pinfold_source_age_seconds")
        wait_for_value(lambda: sample(port, "pinfold_source_age_seconds") > before, expected=True)


def test_new_pod_does_not_inherit_devices_of_old_pod_with_same_name(tmp_path: Path) -> None:
    answer = v1.ListPodResourcesResponse(pod_resources=[pod("a")])
    told = extract_devices(answer, v1.AllocatableResourcesResponse(), frozenset({"first"}))
    assert told.of("first", "default", "a")
    assert not told.of("second", "default", "a")


@pytest.mark.long(light=True)
def test_new_pod_triggers_immediate_poll(tmp_path: Path) -> None:
    path = tmp_path / "kubelet.sock"
    kubelet = Kubelet(pod("a"))
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream(path, 3600)}
    with serving(kubelet, path), running(tmp_path, podResources=section) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        with podresources_stub(agent) as stub:
            wait_for_value(lambda: list(container(stub, "a").devices), [GPU])


@pytest.mark.long(light=True)
def test_dynamic_resources_prepared_after_admission_are_detected_promptly(tmp_path: Path) -> None:
    path = tmp_path / "kubelet.sock"
    unprepared, prepared = pod("a"), pod("a")
    unprepared.containers[0].ClearField("dynamic_resources")
    kubelet = Kubelet(unprepared)
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream(path, 3600)}
    with serving(kubelet, path), running(tmp_path, podResources=section) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        with podresources_stub(agent) as stub:
            wait_for_value(lambda: list(container(stub, "a").devices), [GPU])
            assert list(container(stub, "a").dynamic_resources) == []
            kubelet.pods = [prepared]
            wait_for_value(lambda: list(container(stub, "a").dynamic_resources), [CLAIM])


@pytest.mark.long
def test_devices_registered_after_kubelet_restart_are_detected(tmp_path: Path) -> None:
    path, port = tmp_path / "kubelet.sock", reserve_port()
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "upstream": upstream(path, 3600)}
    kubelet = Kubelet(devices=[GPU])

    def allocatable(stub: v1_grpc.PodResourcesListerStub) -> list[v1.ContainerDevices]:
        return list(stub.GetAllocatableResources(v1.AllocatableResourcesRequest(), timeout=2).devices)

    with running(tmp_path, podResources=section, http={"port": port}) as agent, podresources_stub(agent) as stub:
        with serving(kubelet, path):
            wait_for_value(lambda: allocatable(stub), [GPU])
        wait_for_value(lambda: sample(port, "pinfold_source_readable"), 0.0)
        kubelet.devices = []
        with serving(kubelet, path):
            wait_for_value(lambda: allocatable(stub), [])
            kubelet.devices = [GPU]
            wait_for_value(lambda: allocatable(stub), [GPU])


def test_polling_backs_off_while_nothing_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(podresources_upstream, "FIRST_QUIET_SECONDS", 0.05)
    path = tmp_path / "kubelet.sock"
    kubelet = Kubelet(pod("a"))
    with serving(kubelet, path), ServingLoop() as loop:
        asker = UpstreamPoller(loop, UpstreamAccess(path, 3600), frozenset, lambda: None)
        began = time.monotonic()
        asker.start()
        wait_for_value(lambda: kubelet.asked >= 6, expected=True)
        assert time.monotonic() - began > 0.05 * (1 + 2 + 4 + 8 + 16)
        asker.request_poll()
        wait_for_value(lambda: kubelet.asked >= 9, expected=True)  # news of pods: at once, and soon again
        asker.stop()


def test_polling_backoff_resets_when_device_wait_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(podresources_upstream, "FIRST_QUIET_SECONDS", 0.05)
    monkeypatch.setattr(podresources_upstream, "LONGEST_PAUSE_SECONDS", 0.01)
    kubelet, awaited = Kubelet(), [True]
    with serving(kubelet, tmp_path / "kubelet.sock"), ServingLoop() as loop:
        access = UpstreamAccess(tmp_path / "kubelet.sock", 3600)
        asker = UpstreamPoller(loop, access, frozenset[str], lambda: None, lambda: awaited[0])
        asker.start()
        wait_for_value(lambda: kubelet.asked >= 16, expected=True)
        awaited[0] = False
        asked = kubelet.asked
        wait_for_value(
            lambda: kubelet.asked >= asked + 4, expected=True
        )  # as after any news, not as after 16 looks without any
        asker.stop()


class GarbledServer(grpc.GenericRpcHandler):  # type: ignore[type-arg] # it is not generic when it runs
    """A server that responds to every call with undecodable bytes until `well` is set."""

    well = False

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[bytes, bytes]:
        return grpc.unary_unary_rpc_method_handler(lambda request, context: b"" if self.well else b"\n\x03\n\x01\xff")


def test_undecodable_response_is_an_error_and_is_retried(tmp_path: Path) -> None:
    server, garbled = grpc.server(ThreadPoolExecutor(2)), GarbledServer()
    server.add_generic_rpc_handlers((garbled,))
    server.add_insecure_port(f"unix:{tmp_path / 'kubelet.sock'}")
    server.start()
    with ServingLoop() as loop:
        asked = UpstreamPoller(loop, UpstreamAccess(tmp_path / "kubelet.sock", 0.05), frozenset[str], lambda: None)
        asked.start()
        try:
            wait_for_value(lambda: asked.is_reachable, False)
            assert not asked.health().readable
            garbled.well = True
            wait_for_value(lambda: asked.is_reachable, True)
            assert asked.health().readable
        finally:
            asked.stop()
            server.stop(None).wait()


@pytest.mark.long(light=True)
def test_each_client_group_has_its_own_socket_and_rate_limit(tmp_path: Path) -> None:
    port = reserve_port()
    group = {"socket": str(tmp_path / "pr-gpu" / "kubelet.sock"), "qps": 0.001, "burst": 2}
    section = {"socket": str(tmp_path / "pr" / "kubelet.sock"), "qps": 0, "clients": {"gpu": group}}
    with running(tmp_path, podResources=section, http={"port": port}) as agent:
        with grpc.insecure_channel(f"unix:{group['socket']}") as channel:
            stub = v1_grpc.PodResourcesListerStub(channel)
            stub.List(v1.ListPodResourcesRequest())
            stub.List(v1.ListPodResourcesRequest())
            with pytest.raises(grpc.RpcError) as refusal:
                stub.List(v1.ListPodResourcesRequest())
            assert (refusal.value.code(), refusal.value.details()) == (
                grpc.StatusCode.RESOURCE_EXHAUSTED,
                "rejected by rate limit",
            )
        with podresources_stub(agent) as stub:
            for _ in range(20):
                stub.List(v1.ListPodResourcesRequest())
        calls = {
            (each.labels["client_group"], each.labels["code"]): each.value
            for each in samples(port, "pinfold_podresources_calls_total")
            if each.labels["method"] == "List" and each.labels["server_api_version"] == "v1"
        }
        assert calls == {("default", "OK"): 20.0, ("gpu", "OK"): 2.0, ("gpu", "RESOURCE_EXHAUSTED"): 1.0}


def sample(port: int, name: str) -> float:
    found = [each for each in samples(port, name) if each.labels["source"] == "podresources-upstream"]
    return found[0].value if found else -1.0


def test_unknown_numa_nodes_are_removed_from_device_topology():
    stated = [v1.NUMANode(ID=node) for node in (1, -1, 7, 1, 0)]
    devices = [
        v1.ContainerDevices(resource_name="gpu", device_ids=["a"], topology=v1.TopologyInfo(nodes=stated)),
        v1.ContainerDevices(resource_name="nic", device_ids=["b"]),
    ]
    assert remove_unknown_numa_nodes(devices, 0b11) == 3
    assert [[node.ID for node in each.topology.nodes] for each in devices] == [[0, 1], []]
    assert remove_unknown_numa_nodes(devices, 0b11) == 0
