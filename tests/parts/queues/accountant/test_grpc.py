"""Tests of the gRPC query API: parity with HTTP, status codes and authentication."""

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from pinfold.parts.queues.accountant import queries as queue_queries
from pinfold.parts.queues.accountant.api import QueueAPI
from pinfold.parts.queues.accountant.client import QueueClient, QueueServerError, ServerAddress
from pinfold.parts.queues.accountant.grpc import SERVICE, QueueGRPCServer
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES
from pinfold.parts.queues.accountant.object_loading import QueueObjectPoller
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.what_if import MAX_BYTES
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator import solver
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.scenario import play
from pinfold.pods.formats.pods import decode_pod
from pinfold.proto import queues_v1_pb2 as v1
from pinfold.proto.queues_v1_pb2_grpc import QueuesStub
from pinfold.status.series import Counters
from pinfold.support.process.query_work import pause_or_stop
from pinfold.support.servers import http
from pinfold.support.servers.health import HealthChecks
from pinfold.support.servers.http import HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.ports import HTTPAddressError
from pinfold.support.servers.sockets import SocketAccess
from pinfold.support.servers.tls import GRPCCertificates
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.parts.queues.accountant.clusters import cluster, node, pod, pod_group, queue, report, service
from tests.parts.queues.simulator import cycles

SECONDS = 30.0
EXAMPLE = Path(__file__).resolve().parents[4] / "examples" / "queues" / "cluster.yaml"


@dataclass
class AccountantUnderTest:
    """One accountant that serves both HTTP and gRPC.

    why: the value that `standby` returns.
    """

    accounts: AccountantService
    http: QueueClient
    stub: QueuesStub
    channel: grpc.Channel
    served: QueueGRPCServer
    why: list[str]


Start = Callable[[AccountantService], AccountantUnderTest]


@pytest.fixture
def start(loop: ServingLoop, tmp_path: Path) -> Iterator[Start]:
    ends: list[Callable[[], None]] = []

    def start(accounts: AccountantService) -> AccountantUnderTest:
        why = [""]
        queries = QueueQueries(accounts, lambda: why[0])
        api = QueueAPI(queries, accounts, Counters(QUEUE_SERIES))
        posts = {**api.query_routes(), **api.write_routes()}
        server = HTTPServer(
            loop, "", 0, api.read_routes(), posts=posts, socket=SocketAccess(tmp_path / "h" / "http.sock")
        )
        server.start()
        served = QueueGRPCServer(loop, queries, SocketAccess(tmp_path / "g" / "grpc.sock"))
        served.start()
        channel = grpc.insecure_channel(f"unix:{tmp_path}/g/grpc.sock")
        ends.extend((channel.close, served.stop, server.stop))
        client = QueueClient(ServerAddress(str(tmp_path / "h" / "http.sock")))
        return AccountantUnderTest(accounts, client, QueuesStub(channel), channel, served, why)

    yield start
    for end in ends:
        end()


def without_time(document: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in document.items() if key != "time"}


def assert_same_response(answer: Message, text: str) -> None:
    """Assert that the gRPC message and the JSON response are equal when converted in either direction."""
    document = without_time(json.loads(text))
    wanted = ParseDict(document, type(answer)())
    if "time" in answer.DESCRIPTOR.fields_by_name:
        assert answer.HasField("time")
        answer.ClearField("time")
    assert answer == wanted
    back = MessageToDict(answer, always_print_fields_with_no_presence=True)
    for key, value in document.items():
        assert value is None or key in back or value in ("", 0, False), key


def service_with_problems(
    options: AccountantOptions | None = None, objects: QueueObjects | None = None
) -> AccountantService:
    """Return a cluster with a pending resize, a stale and a missing node, an exceeded limit and pods without a queue."""
    found = service(
        options or AccountantOptions(ledger=LedgerOptions()),
        objects=objects
        or decode_objects(
            [
                queue("dept", cpu_limit=100_000),
                queue("leaf", "dept", 9_000, 4_000),
                queue("tight", "dept", 1_000),
                queue("bad", "nowhere"),
                pod_group("pg", "leaf"),
                pod_group("pg2", "tight"),
                node("n1"),
                node("n2"),
                pod("p1", "4") | {"kind": "Pod", "apiVersion": "v1"},
            ]
        ),
    )
    found.apply_node_report(report(1, {"p1": 4.0, "p2": 1.5}))
    return found


def test_grpc_responses_match_http(start: Start) -> None:
    site = start(service_with_problems())
    site.accounts.review_resize(decode_pod(pod("p1", "4")), decode_pod(pod("p1", "5")))
    stub, http = site.stub, site.http
    listed = stub.ListQueues(v1.ListQueuesRequest(), timeout=SECONDS)
    assert [each.name for each in listed.queues] == ["dept", "leaf", "tight"]
    assert (listed.queues[1].allocated.cpu, listed.queues[1].reserved.cpu, listed.queues[1].limit.gpu) == (
        5500,
        1000,
        -1,
    )
    assert "bad" in listed.problems[0]
    assert_same_response(listed, http.get("/v1/queues"))
    one = stub.GetQueue(v1.GetQueueRequest(name="leaf"), timeout=SECONDS)
    assert [each.name for each in one.path] == ["leaf", "dept"]
    assert one.jobs[0].name == "prod/pg"
    assert {each.rule for each in one.fair_share} >= {"DESERVED", "OVER_QUOTA"}
    assert_same_response(one, http.get("/v1/queue", name="leaf"))
    assert_same_response(stub.GetFairShares(v1.GetFairSharesRequest(), timeout=SECONDS), http.get("/v1/fair-shares"))
    pending = stub.ListReservations(v1.ListReservationsRequest(), timeout=SECONDS)
    assert [(each.pod, each.held.cpu) for each in pending.reservations] == [("prod/p1", 1000)]
    assert pending.by_queue["dept"].cpu == 1000
    assert_same_response(pending, http.get("/v1/reservations"))
    nodes = stub.ListNodes(v1.ListNodesRequest(), timeout=SECONDS)
    assert nodes.nodes["n1"].source == "report"
    assert_same_response(nodes, http.get("/v1/nodes"))


@pytest.mark.parametrize("cpu", ["4", "5", "12", "3", "4500m"])
def test_what_if_resize_matches_http(start: Start, cpu: str) -> None:
    site = start(service_with_problems())
    old, new = pod("p1", "4"), pod("p1", cpu)
    request = v1.CheckResizeRequest()
    request.old_pod.update(old)
    request.new_pod.update(new)
    answer = site.stub.CheckResize(request, timeout=SECONDS)
    assert_same_response(answer, site.http.post("/v1/check-resize", {"oldPod": old, "newPod": new}))
    assert answer.allowed == (cpu != "12")
    if not answer.allowed:
        assert (answer.rejection.queue, answer.rejection.bound_kind) == ("leaf", "limit")
    named = site.stub.CheckResize(v1.CheckResizeRequest(pod="prod/p1", set={"c.cpu": cpu}), timeout=SECONDS)
    assert_same_response(named, site.http.post("/v1/check-resize", {"pod": "prod/p1", "set": {"c.cpu": cpu}}))
    assert named == answer
    assert site.accounts.get_shard_view().capture.ledger.reservations == {}


@pytest.mark.long(light=True)
@pytest.mark.parametrize("flags", [{}, {"queuePriorityInQuotaReclaim": True}, {"forbidTakeBack": True}])
def test_what_if_reclaim_and_simulation_match_http(start: Start, flags: dict[str, bool]) -> None:
    objects = decode_objects(yaml.safe_load_all(EXAMPLE.read_text()))
    site = start(service(AccountantOptions(QueueOptions()), objects=objects))
    waiting = [job.name for job in site.accounts.list_jobs()]
    assert len(waiting) > 2
    queries: list[dict[str, Any]] = [
        *({"job": name} for name in waiting),
        {"queue": "vision", "preemptible": False, "resources": {"gpu": 1}},
        {"queue": "language", "resources": {"cpu": 1000.5, "memory": 2**40}},
    ]
    for question in queries:
        document: dict[str, Any] = {**question, **flags}
        answer = site.stub.Reclaim(ParseDict(document, v1.ReclaimRequest()), timeout=SECONDS)
        assert_same_response(answer, site.http.post("/v1/reclaim", document))
    for document in ({**flags}, {"rounds": 3, **flags}):
        outcome = site.stub.Simulate(ParseDict(document, v1.SimulateRequest()), timeout=SECONDS)
        assert_same_response(outcome, site.http.post("/v1/simulate", document))
        assert outcome.queues[0].name


def rpc_error_of(call: Callable[[], object]) -> tuple[grpc.StatusCode, str]:
    with pytest.raises(grpc.RpcError) as caught:
        call()
    error: Any = caught.value
    return error.code(), error.details()


def test_errors_have_status_code_and_message(start: Start) -> None:
    site = start(service_with_problems())
    stub = site.stub
    status = grpc.StatusCode
    code, text = rpc_error_of(lambda: stub.GetQueue(v1.GetQueueRequest(name="other"), timeout=SECONDS))
    assert (code, "no such queue: other" in text) == (status.NOT_FOUND, True)
    code, text = rpc_error_of(lambda: stub.Reclaim(v1.ReclaimRequest(job="prod/none"), timeout=SECONDS))
    assert (code, "prod/none has no pending or running pods" in text) == (status.NOT_FOUND, True)
    code, text = rpc_error_of(lambda: stub.Reclaim(v1.ReclaimRequest(queue="other"), timeout=SECONDS))
    assert (code, "queue other" in text) == (status.NOT_FOUND, True)
    code, text = rpc_error_of(lambda: stub.CheckResize(v1.CheckResizeRequest(pod="prod/other"), timeout=SECONDS))
    assert (code, "pod not found" in text) == (status.INVALID_ARGUMENT, True)
    code, text = rpc_error_of(lambda: stub.Simulate(v1.SimulateRequest(rounds=100_000), timeout=SECONDS))
    assert (code, "rounds: must be between 1 and 1000" in text) == (status.INVALID_ARGUMENT, True)
    negative = v1.ReclaimRequest(queue="leaf", resources=v1.Quantities(cpu=-1))
    assert rpc_error_of(lambda: stub.Reclaim(negative, timeout=SECONDS))[0] == status.INVALID_ARGUMENT
    for odd in (float("nan"), float("inf")):
        asked = v1.ReclaimRequest(queue="leaf", resources=v1.Quantities(cpu=odd))
        code, text = rpc_error_of(partial(stub.Reclaim, asked, timeout=SECONDS))
        assert (code, "resources.cpu" in text) == (status.INVALID_ARGUMENT, True)


def test_rejects_malformed_or_oversized_message(start: Start) -> None:
    site = start(service_with_problems())
    method = site.channel.unary_unary(f"/{SERVICE}/CheckResize", bytes, bytes)
    code, text = rpc_error_of(lambda: method(b"\x0a\xff", timeout=SECONDS))
    assert (code, text.startswith("not a CheckResizeRequest")) == (grpc.StatusCode.INVALID_ARGUMENT, True)
    assert rpc_error_of(lambda: method(bytes(MAX_BYTES + 1), timeout=SECONDS))[0] == grpc.StatusCode.RESOURCE_EXHAUSTED
    nested: dict[str, Any] = {}
    for _ in range(40):
        nested = {"a": nested}
    request = v1.CheckResizeRequest()
    request.old_pod.update({"metadata": nested})
    request.new_pod.update(pod("p1", "4"))
    assert rpc_error_of(lambda: site.stub.CheckResize(request, timeout=SECONDS))[0] == grpc.StatusCode.INVALID_ARGUMENT
    assert site.stub.GetQueue(v1.GetQueueRequest(name="leaf"), timeout=SECONDS).queue.name == "leaf"


def test_only_list_nodes_rpc_works_before_queues_are_loaded(start: Start) -> None:
    site = start(AccountantService(AccountantOptions(), lambda: 0.0))
    site.accounts.apply_node_report(report(1, {"p1": 4.0}))
    for call in (
        lambda: site.stub.ListQueues(v1.ListQueuesRequest(), timeout=SECONDS),
        lambda: site.stub.GetQueue(v1.GetQueueRequest(name="leaf"), timeout=SECONDS),
        lambda: site.stub.CheckResize(v1.CheckResizeRequest(), timeout=SECONDS),
        lambda: site.stub.Simulate(v1.SimulateRequest(), timeout=SECONDS),
    ):
        code, text = rpc_error_of(call)
        assert code == grpc.StatusCode.FAILED_PRECONDITION
        assert "queues and pod groups have not been read yet" in text
    with pytest.raises(QueueServerError, match="503 queues and pod groups have not been read yet"):
        site.http.get("/v1/queues")
    assert_same_response(site.stub.ListNodes(v1.ListNodesRequest(), timeout=SECONDS), site.http.get("/v1/nodes"))


def test_standby_returns_error_on_grpc_and_http(start: Start) -> None:
    site = start(service_with_problems())
    site.why[0] = "lease pinfold/queues is held by b"
    code, text = rpc_error_of(lambda: site.stub.ListNodes(v1.ListNodesRequest(), timeout=SECONDS))
    assert code == grpc.StatusCode.UNAVAILABLE
    assert "held by b" in text
    for path in ("/v1/queues", "/v1/reservations", "/v1/nodes", "/"):
        with pytest.raises(
            QueueServerError, match="503 this replica is not the leader: lease pinfold/queues is held by b"
        ):
            site.http.get(path)
    for path in ("/v1/reports", "/v1/release", "/v1/check-resize"):
        with pytest.raises(QueueServerError, match="503 this replica is not the leader"):
            site.http.post(path, {"node": "n1"})
    site.why[0] = ""
    assert site.stub.ListNodes(v1.ListNodesRequest(), timeout=SECONDS).nodes


class BlockingService(AccountantService):
    """Query handlers whose searches block until the test releases them."""

    def __init__(self) -> None:
        super().__init__(AccountantOptions(), lambda: 0.0)
        self.apply_object_changes(cluster())
        self.searching, self.go_on = threading.Event(), threading.Event()

    def list_jobs(self, shard: object = None) -> list[Job]:
        self.searching.set()
        assert self.go_on.wait(SECONDS)
        return super().list_jobs()


def test_concurrent_simulation_is_rejected_while_other_requests_succeed(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_queries, "SEARCH_WAIT_SECONDS", 0.01)
    accounts = BlockingService()
    site = start(accounts)
    first = site.stub.Simulate.future(v1.SimulateRequest(), timeout=SECONDS)
    assert accounts.searching.wait(SECONDS)
    code, text = rpc_error_of(lambda: site.stub.Simulate(v1.SimulateRequest(), timeout=SECONDS))
    assert (code, "too many concurrent reclaim or simulate requests" in text) == (
        grpc.StatusCode.RESOURCE_EXHAUSTED,
        True,
    )
    with pytest.raises(QueueServerError, match="503 too many concurrent reclaim or simulate requests"):
        site.http.post("/v1/simulate", {})
    assert site.stub.GetFairShares(v1.GetFairSharesRequest(), timeout=SECONDS).fair_share
    accounts.go_on.set()
    assert not first.result().looped


@pytest.mark.parametrize("protocol", ["http", "grpc"])
@pytest.mark.parametrize(("method", "question"), [("Simulate", {}), ("Reclaim", {"job": "t/new"})])
def test_search_stops_when_its_client_has_gone(
    start: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, protocol: str, method: str, question: dict[str, str]
) -> None:
    accounts = AccountantService(AccountantOptions(), lambda: 0.0)
    queues = [cycles.queue("a", gpu=(0, -1)), cycles.queue("b", gpu=(4, -1))]
    jobs = [
        *cycles.job("old", "a", 4, on="n1", gpu=1),
        *cycles.job("new", "b", 4, spec={"minMember": 4}, gpu=1),
    ]
    (path := tmp_path / "cluster.json").write_text(json.dumps([cycles.node(gpu=4), *queues, *jobs]))
    QueueObjectPoller([path], None, accounts, HealthChecks()).poll()
    site, scenarios, searching = start(accounts), list[object](), threading.Event()

    def is_abandoned() -> bool:
        try:
            pause_or_stop()
        except BaseException:  # noqa: BLE001 - the search must notice it again by itself
            return True
        return False

    def play_slowly(*args: Any) -> object:
        scenarios.append(args)
        if not searching.is_set():
            searching.set()
            deadline = time.monotonic() + 5
            while not is_abandoned() and time.monotonic() < deadline:
                time.sleep(0.01)
        return play(*args)

    monkeypatch.setattr(solver, "play", play_slowly)
    monkeypatch.setattr(http, "_HALF_CLOSED_SECONDS", 0)
    if protocol == "grpc":
        call = getattr(site.stub, method).future(getattr(v1, f"{method}Request")(**question), timeout=SECONDS)
        assert searching.wait(SECONDS)
        call.cancel()
    else:
        with socket.socket(socket.AF_UNIX) as client:
            body = json.dumps(question)
            client.connect(str(tmp_path / "h" / "http.sock"))
            head = f"POST /v1/{method.lower()} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}"
            client.sendall(f"{head}\r\n\r\n{body}".encode())
            assert searching.wait(SECONDS)
    site.http.post("/v1/reclaim", {"job": "t/old"})  # waits for the search to end, and needs no scenario
    assert len(scenarios) == 1
    assert json.loads(site.http.post("/v1/reclaim", {"job": "t/new"}))["possible"]
    assert len(scenarios) > 2


def test_serves_health_and_reflection(start: Start) -> None:
    site = start(service_with_problems())
    check = health_pb2_grpc.HealthStub(site.channel).Check
    serving = health_pb2.HealthCheckResponse
    for ready, status in ((False, serving.NOT_SERVING), (True, serving.SERVING), (False, serving.NOT_SERVING)):
        site.served.set_ready(ready=ready)
        for name in ("", SERVICE):
            assert check(health_pb2.HealthCheckRequest(service=name), timeout=SECONDS).status == status
    stub = reflection_pb2_grpc.ServerReflectionStub(site.channel)
    request = reflection_pb2.ServerReflectionRequest(list_services="")
    (found,) = stub.ServerReflectionInfo(iter([request]), timeout=SECONDS)
    assert SERVICE in [each.name for each in found.list_services_response.service]


@pytest.fixture(scope="module")
def key_pairs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Pair, Pair, Path]:
    directory = tmp_path_factory.mktemp("tls")
    ca = make_ca(directory)
    return ca, make_pair(ca, directory, "client", "monitor"), directory


def count_queues_over_tls(port: int, ca: Pair, client: Pair | None) -> int:
    """Return the number of queues, requested over TLS."""
    key, chain = (None, None) if client is None else (client.key.read_bytes(), client.certificate.read_bytes())
    credentials = grpc.ssl_channel_credentials(ca.certificate.read_bytes(), key, chain)
    with grpc.secure_channel(f"localhost:{port}", credentials) as channel:
        return len(QueuesStub(channel).ListQueues(v1.ListQueuesRequest(), timeout=SECONDS).queues)


@pytest.mark.long(light=True)
def test_tcp_listener_enforces_mutual_tls_and_reloads_certificates(
    loop: ServingLoop, key_pairs: tuple[Pair, Pair, Path], tmp_path: Path
) -> None:
    ca, client, _ = key_pairs
    pair, other_ca = make_pair(ca, tmp_path, "server", "accountant"), make_ca(tmp_path, "other")
    stranger = make_pair(other_ca, tmp_path, "stranger", "monitor")
    certificates = GRPCCertificates(pair.certificate, pair.key, ca.certificate)
    served = QueueGRPCServer(loop, QueueQueries(service(objects=cluster())), None, "127.0.0.1", 0, certificates)
    served.start()
    try:
        assert count_queues_over_tls(served.port, ca, client) == 2
        for nobody in (None, stranger):
            assert (
                rpc_error_of(partial(count_queues_over_tls, served.port, ca, nobody))[0] == grpc.StatusCode.UNAVAILABLE
            )
        # an incomplete renewal is reported and has no effect
        good = pair.certificate.read_bytes()
        pair.certificate.write_bytes(stranger.certificate.read_bytes())
        assert count_queues_over_tls(served.port, ca, client) == 2
        assert str(pair.certificate) in certificates.reload_error
        pair.certificate.write_bytes(good)
        renewed = make_pair(other_ca, tmp_path, "renewed", "accountant")
        pair.certificate.write_bytes(renewed.certificate.read_bytes())
        pair.key.write_bytes(renewed.key.read_bytes())
        assert count_queues_over_tls(served.port, other_ca, client) == 2
        assert certificates.reload_error == ""
    finally:
        served.stop()


def test_non_loopback_address_requires_certificates(loop: ServingLoop, key_pairs: tuple[Pair, Pair, Path]) -> None:
    _, pair, _ = key_pairs
    for tls in (None, GRPCCertificates(pair.certificate, pair.key)):
        served = QueueGRPCServer(loop, QueueQueries(service()), None, "0.0.0.0", 0, tls)
        with pytest.raises(HTTPAddressError, match="not a loopback address"):
            served.start()


def test_address_in_use_is_an_error(loop: ServingLoop) -> None:
    first = QueueGRPCServer(loop, QueueQueries(service()))
    first.start()
    try:
        with pytest.raises(HTTPAddressError, match=f"127.0.0.1 port {first.port}"):
            QueueGRPCServer(loop, QueueQueries(service()), None, "127.0.0.1", first.port).start()
    finally:
        first.stop()


def test_queries_above_the_concurrency_limit_are_rejected(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.parts.queues.accountant.grpc.MAX_UNDER_WAY", 1)
    accounts = BlockingService()
    site = start(accounts)
    first = site.stub.Simulate.future(v1.SimulateRequest(), timeout=SECONDS)
    assert accounts.searching.wait(SECONDS)
    code, _ = rpc_error_of(lambda: site.stub.ListQueues(v1.ListQueuesRequest(), timeout=SECONDS))
    accounts.go_on.set()
    assert (code, first.exception()) == (grpc.StatusCode.RESOURCE_EXHAUSTED, None)
