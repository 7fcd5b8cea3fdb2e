"""The client follows the occupancy reports and reads PodResources of a real agent."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from pathlib import Path

import grpc
import pytest

import pinfold.proto
from pinfold.client import connect, connect_pod_resources, get_occupancy, parse_quantity, watch, watch_occupancy
from pinfold.proto import podresources_v1_pb2
from tests.harness.agents import PATIENCE_SECONDS, Agent, pod_text, running
from tests.harness.waiting import wait_until


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Agent]:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        yield agent


def report_with(reports, *names):
    return next(each for each in reports if sorted(pod["name"] for pod in each["pods"].values()) == list(names))


@pytest.mark.long(light=True)
def test_merged_deltas_equal_the_full_report_even_if_the_caller_modifies_reports(agent: Agent) -> None:
    with connect(agent.directory / "node.sock") as node:
        reports = watch_occupancy(node, patience_seconds=PATIENCE_SECONDS)
        for pod in report_with(reports, "a")["pods"].values():
            pod.clear()
        agent.manifest("b", pod_text("b", "4"))
        assert report_with(reports, "a", "b") == get_occupancy(node)
        agent.remove("a")
        assert report_with(reports, "b") == get_occupancy(node)


@pytest.mark.long
def test_reports_and_pod_resources_resume_after_a_crash(agent: Agent) -> None:
    with connect(agent.directory / "node.sock") as node, connect_pod_resources(agent.socket) as server:
        reports = watch_occupancy(node, patience_seconds=PATIENCE_SECONDS)
        before, pods = report_with(reports, "a"), server.list_pods()
        agent.kill()
        agent.start()
        after = next(reports)
        assert (after["epoch"] > before["epoch"], after["pods"]) == (True, before["pods"])
        request = pinfold.proto.ListPodResourcesRequest()
        assert list(server.stub.List(request, wait_for_ready=True, timeout=PATIENCE_SECONDS).pod_resources) == pods


@pytest.mark.long
def test_hung_agent_is_an_error_once_patience_runs_out(agent: Agent) -> None:
    with connect(agent.directory / "node.sock") as node, ThreadPoolExecutor() as threads:
        watches = [follow(node, patience_seconds=3) for follow in (watch, watch_occupancy)]
        for each in watches:
            next(each)
        agent.process.send_signal(signal.SIGSTOP)
        errors = [each.exception(PATIENCE_SECONDS) for each in [threads.submit(list, each) for each in watches]]
    assert [error.code() for error in errors] == [grpc.StatusCode.DEADLINE_EXCEEDED] * 2


@pytest.mark.long
def test_watch_warns_once_about_a_hung_agent_and_resumes(agent: Agent, caplog, monkeypatch) -> None:
    monkeypatch.setattr("pinfold.client.streams._MAX_BEAT_SECONDS", 1)
    with ThreadPoolExecutor() as threads, connect(agent.directory / "node.sock") as node:
        reports = watch_occupancy(node)
        next(reports)
        agent.process.send_signal(signal.SIGSTOP)
        resumed = threads.submit(report_with, reports, "a", "b")
        wait_until(lambda: caplog.messages)
        agent.manifest("b", pod_text("b", "1"))
        agent.process.send_signal(signal.SIGCONT)
        assert resumed.result(PATIENCE_SECONDS)["totals"]["cpu"] == "3"
    assert caplog.messages == ["pinfold does not answer, still retrying: the agent has sent nothing for 3 s"]


@pytest.mark.long(light=True)
def test_pod_resources_lists_exclusive_and_allocatable_cpus(agent: Agent) -> None:
    with connect_pod_resources(agent.socket) as server:
        (pod,) = server.list_pods()
        assert sorted(server.get_allocatable().cpu_ids) == list(range(1, 32))
    assert isinstance(pod, pinfold.proto.PodResources)
    assert (pod.name, sorted(pod.containers[0].cpu_ids)) == ("a", [1, 17])


def test_proto_has_every_pod_resources_message() -> None:
    for name in set(podresources_v1_pb2.DESCRIPTOR.message_types_by_name) - {"NUMANode"}:
        assert getattr(pinfold.proto, name) is getattr(podresources_v1_pb2, name)
    assert pinfold.proto.NUMANode.DESCRIPTOR.full_name == "pinfold.node.v1.NUMANode"


@pytest.mark.long(light=True)
def test_program_can_define_its_own_pod_resources_messages() -> None:
    source = """
from pinfold.client import *
from pinfold.proto import *
from google.protobuf import descriptor_pb2, descriptor_pool
own = descriptor_pb2.FileDescriptorProto(name="api.proto", package="v1", message_type=[{"name": "PodResources"}])
descriptor_pool.Default().AddSerializedFile(own.SerializeToString())
"""
    done = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long(light=True)
def test_reports_and_pod_resources_work_in_a_script_named_agent(agent: Agent, tmp_path: Path) -> None:
    (tmp_path / "agent.py").write_text("""
from pinfold.client import connect, connect_pod_resources, parse_quantity, watch_occupancy
from pinfold.proto import ListPodResourcesRequest
print(parse_quantity(next(watch_occupancy(connect("node.sock")))["totals"]["cpu"]))
print(connect_pod_resources("pr/kubelet.sock").stub.List(ListPodResourcesRequest()).pod_resources[0].name)
""")
    done = subprocess.run([sys.executable, "agent.py"], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.stdout, done.stderr) == ("2\na\n", "")


@pytest.mark.parametrize(
    ("text", "number"), [("500m", "0.5"), ("4Gi", "4294967296"), ("1n", "0.000000001"), ("12", "12"), ("1e3", "1000")]
)
def test_quantities_are_converted_exactly(text: str, number: str) -> None:
    assert parse_quantity(text) == Decimal(number)


def test_invalid_quantity_is_a_value_error() -> None:
    with pytest.raises(ValueError, match="4GB"):
        parse_quantity("4GB")


@pytest.mark.long(light=True)
def test_call_waits_for_a_frozen_agent_until_its_timeout(agent: Agent) -> None:
    with connect(agent.directory / "node.sock") as node:
        agent.process.send_signal(signal.SIGSTOP)
        try:
            with pytest.raises(grpc.RpcError) as raised:
                get_occupancy(node, timeout_seconds=1)
        finally:
            agent.process.send_signal(signal.SIGCONT)
        assert raised.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        assert get_occupancy(node)["pods"]


def test_call_does_not_wait_if_no_agent_runs(tmp_path: Path) -> None:
    with connect(tmp_path / "node.sock") as node, pytest.raises(grpc.RpcError) as raised:
        get_occupancy(node)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
