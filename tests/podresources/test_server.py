"""The PodResources server over real sockets, called through generated stubs like a monitoring agent."""

import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import MemoryBlock
from pinfold.podresources.encoding import Answers, AnswersEncoder
from pinfold.podresources.endpoints import KUBELET_LIMIT, Endpoint, RateLimit
from pinfold.podresources.server import PodResourcesServer
from pinfold.podresources.values import ContainerView, PodResourcesView, PodView
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1
from pinfold.proto.podresources_v1alpha1_pb2_grpc import PodResourcesListerStub as OldStub
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess, SocketInUseError
from tests.harness.threads import woken
from tests.support.servers.clients import SECONDS, channel, client, list_status_code, names, raw_call

VIEW = PodResourcesView(
    pods=(
        PodView("db-0", "team-a", (ContainerView("db", cpus=CPUSet.parse("2-3")),)),
        PodView("web", "default", (ContainerView("web"),)),
    ),
    allocatable_cpus=CPUSet.parse("2-7"),
    allocatable_memory=(MemoryBlock("memory", 1 << 30, 1),),
)
ANSWERS = AnswersEncoder().encode(VIEW)
Start = Callable[..., PodResourcesServer]


def pods(*names: str) -> Answers:
    return AnswersEncoder().encode(PodResourcesView(tuple(PodView(name, "default") for name in names)))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s" / "kubelet.sock"


@pytest.fixture
def start(loop: ServingLoop, path: Path) -> Iterator[Start]:
    """Start a server on `path` without a limit, or on the endpoints given; all are stopped at the end."""
    started = []

    def start(*endpoints: Endpoint, answers: Answers = ANSWERS) -> PodResourcesServer:
        server = PodResourcesServer(loop, endpoints or [Endpoint(SocketAccess(path), limit=None)])
        server.start(answers)
        started.append(server)
        return server

    yield start
    for server in started:
        server.stop()


def test_every_method_returns_preserialized_response(start: Start, path: Path) -> None:
    start()
    with channel(path) as opened:
        call = {
            name: raw_call(opened, name)(request.SerializeToString(), timeout=SECONDS)
            for name, request in {
                "/v1.PodResourcesLister/List": v1.ListPodResourcesRequest(),
                "/v1.PodResourcesLister/GetAllocatableResources": v1.AllocatableResourcesRequest(),
                "/v1.PodResourcesLister/Get": v1.GetPodResourcesRequest(pod_name="db-0", pod_namespace="team-a"),
                "/v1alpha1.PodResourcesLister/List": v1alpha1.ListPodResourcesRequest(),
            }.items()
        }
    assert list(call.values()) == [
        ANSWERS.list,
        ANSWERS.allocatable,
        ANSWERS.get[("team-a", "db-0")],
        ANSWERS.list_v1alpha1,
    ]


def test_generated_clients_decode_responses(start: Start, path: Path) -> None:
    start()
    with client(path) as stub, channel(path) as opened:
        (first, second) = stub.List(v1.ListPodResourcesRequest(), timeout=SECONDS).pod_resources
        assert (first.name, list(first.containers[0].cpu_ids)) == ("db-0", [2, 3])
        assert (second.name, list(second.containers[0].cpu_ids)) == ("web", [])
        assert list(stub.GetAllocatableResources(v1.AllocatableResourcesRequest(), timeout=SECONDS).cpu_ids) == [
            2, 3, 4, 5, 6, 7,
        ]  # fmt: skip
        old = OldStub(opened).List(v1alpha1.ListPodResourcesRequest(), timeout=SECONDS).pod_resources
        assert [pod.name for pod in old] == ["db-0", "web"]


@pytest.mark.parametrize(("namespace", "name"), [("default", "db-0"), ("team-a", "nope"), ("", ""), ("ns", "näme")])
def test_unknown_pod_error_matches_kubelet_code_and_message(
    start: Start, path: Path, namespace: str, name: str
) -> None:
    start()
    with client(path) as stub, pytest.raises(grpc.RpcError) as refusal:
        stub.Get(v1.GetPodResourcesRequest(pod_name=name, pod_namespace=namespace), timeout=SECONDS)
    assert (refusal.value.code(), refusal.value.details()) == (
        grpc.StatusCode.UNKNOWN,
        f"pod {name} in namespace {namespace} not found",
    )


def test_unknown_method_returns_unimplemented_status(start: Start, path: Path) -> None:
    start()
    with channel(path) as opened, pytest.raises(grpc.RpcError) as refusal:
        raw_call(opened, "/v1.PodResourcesLister/Delete")(b"", timeout=SECONDS)
    assert refusal.value.code() is grpc.StatusCode.UNIMPLEMENTED


def test_update_is_visible_to_the_next_call(start: Start, path: Path) -> None:
    server = start(answers=pods("a"))
    with client(path) as stub:
        assert names(stub) == ["a"]
        server.publish(pods("a", "b"))
        assert names(stub) == ["a", "b"]


@pytest.mark.long
def test_response_is_consistent_during_concurrent_updates(start: Start, path: Path) -> None:
    states = [pods(*(f"{letter}{number}" for number in range(50))) for letter in "abc"]
    server = start(answers=states[0])
    done = threading.Event()

    def change() -> None:
        while not done.is_set():
            for state in states:
                server.publish(state)

    writer = threading.Thread(target=change)
    writer.start()
    try:
        with client(path) as stub:
            for _ in range(100):
                assert len({name[0] for name in names(stub)}) == 1
    finally:
        done.set()
        writer.join()


@pytest.mark.long(light=True)
def test_response_of_16_mib_arrives_complete(start: Start, path: Path) -> None:
    answers = Answers(list=ANSWERS.list * ((16 << 20) // len(ANSWERS.list)))
    start(answers=answers)
    with channel(path) as opened:
        assert raw_call(opened, "/v1.PodResourcesLister/List")(b"", timeout=SECONDS) == answers.list


def test_default_rate_limit_matches_kubelet() -> None:
    assert (KUBELET_LIMIT.per_second, KUBELET_LIMIT.burst) == (100, 10)
    assert Endpoint(SocketAccess(Path("kubelet.sock"))).limit is KUBELET_LIMIT


def test_rate_limit_error_matches_kubelet_code_and_message(start: Start, path: Path) -> None:
    start(Endpoint(SocketAccess(path), limit=RateLimit(per_second=0.0001, burst=3)))
    with client(path) as stub:
        codes = [list_status_code(stub) for _ in range(5)]
        # One bucket for all methods.
        with pytest.raises(grpc.RpcError) as refusal:
            stub.GetAllocatableResources(v1.AllocatableResourcesRequest(), timeout=SECONDS)
    assert codes == ["OK"] * 3 + ["RESOURCE_EXHAUSTED"] * 2
    assert (refusal.value.code(), refusal.value.details()) == (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        "rejected by rate limit",
    )


def test_each_client_group_has_its_own_socket_and_rate_limit(start: Start, path: Path) -> None:
    tight = RateLimit(per_second=0.0001, burst=1)
    other = path.with_name("dcgm.sock")
    server = start(
        Endpoint(SocketAccess(path), limit=tight), Endpoint(SocketAccess(other), client_group="dcgm", limit=tight)
    )
    with client(path) as stub, client(other) as dcgm:
        assert [list_status_code(stub), list_status_code(stub)] == ["OK", "RESOURCE_EXHAUSTED"]
        assert list_status_code(dcgm) == "OK"
        server.publish(pods("new"))
    calls = {(kind.client_group, kind.code): count for kind, count in server.call_counts().items() if kind.method == "List"
             and kind.api_version == "v1"}  # fmt: skip
    assert calls == {("default", "OK"): 1, ("default", "RESOURCE_EXHAUSTED"): 1, ("dcgm", "OK"): 1}


def test_calls_are_counted_by_method_version_and_status(start: Start, path: Path) -> None:
    server = start()
    with client(path) as stub, channel(path) as opened:
        for _ in range(3):
            names(stub)
        OldStub(opened).List(v1alpha1.ListPodResourcesRequest(), timeout=SECONDS)
        with pytest.raises(grpc.RpcError):
            stub.Get(v1.GetPodResourcesRequest(pod_name="nope"), timeout=SECONDS)
    assert {(kind.api_version, kind.method, kind.code): count for kind, count in server.call_counts().items()} == {
        ("v1", "List", "OK"): 3,
        ("v1", "GetAllocatableResources", "OK"): 0,
        ("v1", "Get", "OK"): 0,
        ("v1", "Get", "UNKNOWN"): 1,
        ("v1alpha1", "List", "OK"): 1,
    }


def test_server_removes_socket_on_stop(start: Start, path: Path) -> None:
    start().stop()
    assert list(path.parent.iterdir()) == []
    start(answers=pods("after"))
    with client(path) as stub:
        assert names(stub) == ["after"]


def test_server_cleans_up_after_socket_in_use_error(start: Start, loop: ServingLoop, path: Path) -> None:
    start()
    free = path.with_name("free.sock")
    second = PodResourcesServer(loop, [Endpoint(SocketAccess(free)), Endpoint(SocketAccess(path))])
    with pytest.raises(SocketInUseError, match=rf"kubelet\.sock: in use by process {os.getpid()} "):
        second.start(ANSWERS)
    assert not free.exists()
    with client(path) as stub:
        assert names(stub) == ["db-0", "web"]


AGENT = """
import sys, time
from pathlib import Path
from pinfold.podresources.encoding import Answers
from pinfold.support.servers.loop import ServingLoop
from pinfold.podresources.server import PodResourcesServer
from pinfold.podresources.endpoints import Endpoint
from pinfold.support.servers.sockets import SocketAccess
with ServingLoop() as loop:
    PodResourcesServer(loop, [Endpoint(SocketAccess(Path(sys.argv[1])))]).start(Answers())
    print(flush=True)
    time.sleep(600)
"""


@pytest.mark.long(light=True)
def test_stale_socket_of_killed_agent_is_replaced(start: Start, path: Path) -> None:
    command = [sys.executable, "-c", AGENT, os.fspath(path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as agent:
        assert agent.stdout
        agent.stdout.readline()
        agent.send_signal(signal.SIGKILL)
    assert path.is_socket()
    start()
    with client(path) as stub:
        assert names(stub) == ["db-0", "web"]


def test_socket_path_may_contain_url_special_characters(start: Start, path: Path) -> None:
    odd = path.with_name("a %20 b?c#d.sock")
    start(Endpoint(SocketAccess(odd)))
    assert [one.name for one in path.parent.iterdir()] == [odd.name]
    with client(odd) as stub:
        assert names(stub) == ["db-0", "web"]


@pytest.mark.long(light=True)
def test_eight_concurrent_clients_get_complete_responses(start: Start, path: Path) -> None:
    start()
    seen: Counter[bytes] = Counter()

    def ask() -> None:
        with channel(path) as opened:
            for _ in range(25):
                seen[raw_call(opened, "/v1.PodResourcesLister/List")(b"", timeout=SECONDS)] += 1

    threads = [threading.Thread(target=ask) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert seen == {ANSWERS.list: 200}


def test_idle_server_wakes_no_thread(start: Start, path: Path) -> None:
    start()
    with client(path) as stub:
        names(stub)
        assert woken("serving", 0.5) == 0
