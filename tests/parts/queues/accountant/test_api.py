"""Tests of the accountant's HTTP API over real connections: responses, write permissions and the web page."""

import http.client
import json
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from pinfold.parts.queues.accountant.api import MAX_RELEASE_BYTES, QueueAPI
from pinfold.parts.queues.accountant.auth import Authorizer
from pinfold.parts.queues.accountant.client import QueueClient, QueueRequestError, QueueServerError, ServerAddress
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueMetrics
from pinfold.parts.queues.accountant.queries import QueueQueries
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accounting import node_report, what_if
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from pinfold.support.servers.http import HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.routes import Request
from pinfold.support.servers.sockets import SocketAccess
from pinfold.support.servers.tls import ServerTLS
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.parts.queues.accountant.clusters import node, pod, pod_group, post, queue, report, service, trusting
from tests.parts.queues.accounting.node_reports import changes
from tests.support.kube.servers import served


class AccountantUnderTest:
    """One accountant on a unix socket, which needs no authorization."""

    def __init__(self, loop: ServingLoop, path: Path, found: AccountantService) -> None:
        self.service, self.counters, self.path = found, Counters(QUEUE_SERIES), path
        self.api = QueueAPI(QueueQueries(found), found, self.counters)
        posts = {**self.api.query_routes(), **self.api.write_routes()}
        self.server = HTTPServer(loop, "", 0, self.api.read_routes(), posts=posts, socket=SocketAccess(path))
        self.server.start()
        self.client = QueueClient(ServerAddress(str(path)))

    def get(self, path: str, **query: str) -> Any:
        return json.loads(self.client.get(path, **query))

    def post(self, path: str, document: Any) -> Any:
        return json.loads(self.client.post(path, document))

    def send(self, body: bytes) -> str:
        taken: str = self.post("/v1/reports", json.loads(body))["taken"]
        return taken


@pytest.fixture
def site(loop: ServingLoop, tmp_path: Path) -> Iterator[AccountantUnderTest]:
    found = AccountantUnderTest(
        loop, tmp_path / "run" / "queues.sock", service(AccountantOptions(ledger=LedgerOptions()))
    )
    yield found
    found.server.stop()


def queue_share(site: AccountantUnderTest, name: str) -> dict[str, Any]:
    found: dict[str, Any] = next(each for each in site.get("/v1/queues")["queues"] if each["name"] == name)
    return found


@pytest.mark.parametrize("value", ["true", "True", "1", "All"])
def test_dry_run_applies_no_report(site: AccountantUnderTest, value: str) -> None:
    site.client.post("/v1/reports", json.loads(encode_report(report(1, {"p1": 2.0}))), dryRun=value)
    assert site.service.get_shard_view().capture.nodes == {}


@pytest.mark.parametrize("query", [{"dryRun": "yes"}, {"dryRun": ""}, {"dryrun": "true"}, {"dry-run": "1"}])
def test_doubtful_dry_run_is_rejected(site: AccountantUnderTest, query: dict[str, str]) -> None:
    sent = report(1, {"p1": 2.0})
    with pytest.raises(QueueRequestError, match=next(iter(query))):
        site.client.post("/v1/reports", json.loads(encode_report(sent)), **query)
    assert site.send(encode_report(sent)) == "applied"
    with pytest.raises(QueueRequestError, match="not a parameter of /v1/release"):
        site.client.post("/v1/release", {"node": sent.node}, **query)
    assert list(site.service.get_shard_view().capture.nodes) == [sent.node]


def test_query_names_the_parameters_that_it_ignores(site: AccountantUnderTest) -> None:
    route = site.api.read_routes()["/v1/queues"]
    assert "Warning" not in route(Request("/v1/queues", {"output": "text"})).headers
    warning = route(Request("/v1/queues", {"Shard\r\n": "a", "output": "Text"})).headers["Warning"]
    assert warning.startswith('299 - "ignored: Shard%0D%0A; output, which must be one of')
    with pytest.raises(QueueRequestError, match="nowhere"):
        site.client.post("/v1/simulate", {}, shard="nowhere")


def test_report_is_acknowledged_and_charged_immediately(site: AccountantUnderTest) -> None:
    first = report(1, {"p1": 2.0, "p2": 1.0})
    second = report(2, {"p1": 3.0})
    assert site.post("/v1/reports", json.loads(encode_report(first))) == {
        "taken": "applied",
        "epoch": str(first.stamp[0]),
        "generation": 1,
    }
    assert queue_share(site, "dept")["allocated"]["cpu"] == 3000
    assert site.send(encode_report(changes(first, second))) == "applied"
    assert queue_share(site, "dept")["allocated"]["cpu"] == 3000
    assert site.get("/v1/nodes")["nodes"]["n1"]["generation"] == 2


def test_out_of_sequence_reports_are_not_applied(site: AccountantUnderTest) -> None:
    first, second, third = (report(number, {"p1": float(number)}) for number in (1, 2, 3))
    assert site.send(encode_report(changes(first, second))) == "gap"
    assert site.send(encode_report(first)) == "applied"
    assert site.send(encode_report(changes(second, third))) == "gap"
    assert site.send(encode_report(third)) == "applied"
    for late in (first, changes(first, second), third):
        assert site.send(encode_report(late)) == "old"
    assert queue_share(site, "leaf")["allocated"]["cpu"] == 3000


def test_reporting_resumes_after_accountant_restart(loop: ServingLoop, tmp_path: Path) -> None:
    sent = [report(number, {"p1": float(number)}) for number in (1, 2, 3)]
    with AccountantStore(tmp_path / "state") as store:
        site = AccountantUnderTest(loop, tmp_path / "q.sock", service(store=store))
        assert site.send(encode_report(sent[0])) == "applied"
        site.server.stop()
    with AccountantStore(tmp_path / "state") as store:
        site = AccountantUnderTest(loop, tmp_path / "q.sock", service(store=store))
        assert site.get("/v1/queues")["staleNodes"] == ["n1"]
        assert queue_share(site, "leaf")["allocated"]["cpu"] == 1000
        assert queue_share(site, "leaf")["stale"]["cpu"] == 1000
        assert site.send(encode_report(changes(sent[0], sent[1]))) == "applied"
        assert site.get("/v1/queues")["staleNodes"] == []
        site.server.stop()


def test_administrator_can_release_a_node(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 2.0})))
    assert site.post("/v1/release", {"node": "n1"}) == {"released": "n1"}
    assert queue_share(site, "leaf")["allocated"]["cpu"] == 0
    with pytest.raises(QueueRequestError, match="no such node: n9"):
        site.post("/v1/release", {"node": "n9"})


def test_queue_response_includes_ancestors_jobs_and_fair_share_explanation(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 2.0})))
    found = site.get("/v1/queue", name="leaf")
    assert [each["name"] for each in found["path"]] == ["leaf", "dept"]
    assert found["jobs"][0]["name"] == "prod/pg"
    assert {step["queue"] for step in found["fairShare"]} == {"dept", "leaf"}
    assert site.get("/v1/fair-shares")["fairShare"]["leaf"]["cpu"] == 2000
    with pytest.raises(QueueRequestError, match="no such queue"):
        site.get("/v1/queue", name="other")


def test_what_if_resize_does_not_reserve_quota(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 4.0})))
    question = {"oldPod": pod("p1", "4"), "newPod": pod("p1", "20")}
    answer = site.post("/v1/check-resize", question)
    assert (answer["allowed"], answer["rejection"]["room"], answer["unready"]) == (False, 6000, None)
    assert site.post("/v1/check-resize", {**question, "newPod": pod("p1", "9")})["allowed"]
    assert site.get("/v1/reservations")["reservations"] == []


def test_pending_reservations_are_shown(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 4.0})))
    site.service.review_resize(decode_pod(pod("p1", "4")), decode_pod(pod("p1", "6")))
    found = site.get("/v1/reservations")
    assert [(each["pod"], each["held"]["cpu"]) for each in found["reservations"]] == [("prod/p1", 2000)]
    assert found["byQueue"]["dept"]["cpu"] == 2000
    assert queue_share(site, "leaf")["reserved"]["cpu"] == 2000


def test_what_if_reclaim_returns_victims(loop: ServingLoop, tmp_path: Path) -> None:
    objects = decode_objects(
        [queue("mine", cpu_quota=40_000), queue("theirs", cpu_quota=10_000), pod_group("pg", "theirs"), node("n1")]
    )
    site = AccountantUnderTest(loop, tmp_path / "q.sock", service(objects=objects))
    site.send(encode_report(report(1, {"p1": 30.0, "p2": 30.0})))
    asked = {"queue": "mine", "preemptible": True, "resources": {"cpu": 20_000}}
    answer = site.post("/v1/reclaim", asked)
    assert answer["possible"] is True, (
        "like a pending job, it adds to its queue's request and therefore to its fair share"
    )
    assert len(answer["victims"]) == 1
    with pytest.raises(QueueRequestError, match="prod/none has no pending or running pods"):
        site.post("/v1/reclaim", {"job": "prod/none"})
    with pytest.raises(QueueRequestError, match="queue other does not exist"):
        site.post("/v1/reclaim", {"queue": "other"})
    site.server.stop()


def test_simulation_starts_from_running_jobs(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 4.0})))
    outcome = site.post("/v1/simulate", {"rounds": 5})
    assert (outcome["looped"], outcome["events"], outcome["waiting"]) == (False, [], {})


@pytest.mark.parametrize(
    ("path", "document", "why"),
    [
        ("/v1/simulate", {"rounds": 0}, "rounds: must be between 1 and"),
        ("/v1/reports", {"schema": 9}, "schema: 9 is not supported"),
        ("/v1/check-resize", {"pod": "prod/p1"}, "pod not found"),
        ("/v1/check-resize", {"oldPod": 7}, "oldPod: must be a Pod object"),
        ("/v1/check-resize", [], "must be an object"),
        ("/v1/reclaim", {}, "queue: is required"),
        ("/v1/reclaim", {"queue": "leaf", "resources": {"cpu": -1}}, "resources.cpu"),
        ("/v1/release", [], "must be an object"),
    ],
)
def test_invalid_request_error_names_the_field(site: AccountantUnderTest, path: str, document: Any, why: str) -> None:
    with pytest.raises(QueueRequestError, match=why):
        site.post(path, document)


def test_unreachable_server_raises_queue_server_error(tmp_path: Path) -> None:
    for target in (str(tmp_path / "none.sock"), "http://127.0.0.1:1", "ftp://here"):
        with pytest.raises(QueueServerError, match=r"none\.sock|127\.0\.0\.1|expected http"):
            QueueClient(ServerAddress(target)).get("/v1/queues")


def test_client_uses_plain_http_for_any_host_name_and_ignores_the_path_of_the_url() -> None:
    with served(lambda asked, to: to.json({"path": asked.path})) as server:
        url = (
            f"http://127.1:{urlsplit(server.url).port}/page"  # only the resolver knows that this is a loopback address
        )
        assert json.loads(QueueClient(ServerAddress(url)).get("/v1/queues")) == {"path": "/v1/queues"}


def test_page_shows_queue_tree_and_escapes_object_names(loop: ServingLoop, tmp_path: Path) -> None:
    evil = "<script>alert(1)</script>"
    named = queue("leaf", "dept", 1000)
    named["spec"]["displayName"] = evil
    objects = decode_objects([queue("dept"), named, pod_group("pg", "leaf"), node("n1"), queue(evil, "nowhere")])
    site = AccountantUnderTest(loop, tmp_path / "q.sock", service(objects=objects))
    site.send(encode_report(report(1, {"p1": 2.0})))
    page = site.client.get("/")
    assert "<script" not in page
    assert "&lt;script&gt;" in page
    for part in (
        "over: queue leaf: cpu allocated 2 CPUs, limit 1 CPU",
        "2 · quota",
        "every node accounted for",
        "Pending jobs (0)",
        '<i class="held over"',
    ):
        assert part in page
    site.server.stop()


def test_text_response_matches_command_output(site: AccountantUnderTest) -> None:
    site.send(encode_report(report(1, {"p1": 2.0})))
    assert "QUEUE" in site.client.get("/v1/queues", output="text")
    both = site.get("/v1/queues", output="both")
    assert both["answer"]["complete"] is True
    assert "leaf" in both["text"]


def metrics(found: AccountantService) -> dict[str, float]:
    text = QueueMetrics(found, Counters(QUEUE_SERIES)).render_metrics().decode()
    lines = [line.rpartition(" ") for line in text.splitlines() if not line.startswith("#")]
    return {name: float(value) for name, _, value in lines}


def test_metrics_include_kai_and_pinfold_names(loop: ServingLoop) -> None:
    found = service(
        objects=decode_objects(
            [queue("dept"), queue("leaf", "dept", 1000, 4000), pod_group("pg", "leaf"), node("n1"), node("n2")]
        )
    )
    found.apply_node_report(report(1, {"p1": 2.0}))
    shown = metrics(found)
    labels = '{queue_name="leaf",queue_metadata_name="leaf",queue_display_name="leaf"}'
    assert shown[f"queue_info{labels}"] == 1
    assert shown[f"queue_quota_cpu_cores{labels}"] == 4
    assert shown[f"queue_quota_memory_bytes{labels}"] == -1
    assert shown[f"queue_allocated_cpu_cores{labels}"] == 2
    assert {
        f"queue_{name}{labels}" for name in ("deserved_gpus", "allocated_gpus", "allocated_memory_bytes")
    } <= shown.keys()
    assert shown['pinfold_queue_allocated{queue="dept",resource="cpu"}'] == 2
    assert shown['pinfold_queue_limit{queue="leaf",resource="cpu"}'] == 1
    assert shown['pinfold_queue_over_bound{queue="leaf",resource="cpu",bound="limit"}'] == 1
    assert shown['pinfold_queue_nodes{state="missing"}'] == 1
    assert shown["pinfold_queue_in_sync"] == 0


@pytest.mark.long(light=True)
def test_reports_over_tcp_require_the_node_certificate(loop: ServingLoop, tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    server_pair = make_pair(ca, tmp_path, "server", "accountant")
    own = make_pair(ca, tmp_path, "n1", "system:node:n1")
    collector = make_pair(ca, tmp_path, "collector", "reports")
    stranger = make_pair(make_ca(tmp_path, "other"), tmp_path, "stranger", "system:node:n1")
    found = service()
    api = QueueAPI(QueueQueries(found), found, Counters(QUEUE_SERIES))
    tls = ServerTLS(server_pair.certificate, server_pair.key, ca.certificate)
    posts = {**api.query_routes(), **api.write_routes()}
    server = HTTPServer(
        loop, "127.0.0.1", 0, api.read_routes(), posts=posts, tls=tls, guard=Authorizer(None, None).authorize_request
    )
    server.start()

    def send(pair: Pair | None, path: str, body: bytes) -> int:
        client = None if pair is None else (pair.certificate, pair.key)
        context = trusting(ca.certificate, client)
        return post(http.client.HTTPSConnection("127.0.0.1", server.port, timeout=20, context=context), path, body)[0]

    mine, other = encode_report(report(1, {})), encode_report(report(1, {}, node_name="n2"))
    assert send(None, "/v1/reports", mine) == 403
    assert send(own, "/v1/reports", mine) == 200
    assert send(own, "/v1/reports", other) == 403
    assert send(collector, "/v1/reports", other) == 200
    assert send(own, "/v1/release", b'{"node": "n2"}') == 403
    assert send(collector, "/v1/release", b'{"node": "n2"}') == 200
    with pytest.raises(OSError, match=r"alert|reset|EOF|closed|pipe"):
        send(stranger, "/v1/reports", mine)
    server.stop()


def post_status(site: AccountantUnderTest, path: str, body: bytes = b"", length: int = 0) -> tuple[int, str]:
    with closing(http.client.HTTPConnection("localhost")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(site.path))
        connection.request("POST", path, body, {"Content-Length": str(length or len(body))})
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.mark.parametrize(
    ("path", "limit"),
    [
        ("/v1/reports", node_report.MAX_BYTES),
        ("/v1/release", MAX_RELEASE_BYTES),
        *((f"/v1/{query}", what_if.MAX_BYTES) for query in ("check-resize", "reclaim", "simulate")),
    ],
)
def test_oversized_request_gets_413_before_its_body_is_sent(site: AccountantUnderTest, path: str, limit: int) -> None:
    assert post_status(site, path, length=limit + 1) == (413, f"the request body exceeds {limit} bytes\n")


@pytest.mark.parametrize(("limit", "why"), [("MAX_PODS", "pods: "), ("MAX_VALUES", "more than 1 values")])
def test_report_above_a_limit_gets_400(
    site: AccountantUnderTest, monkeypatch: pytest.MonkeyPatch, limit: str, why: str
) -> None:
    monkeypatch.setattr(node_report, limit, 1)
    status, text = post_status(site, "/v1/reports", encode_report(report(1, {"p1": 1.0, "p2": 1.0})))
    assert (status, why in text) == (400, True)


def test_simulation_with_too_many_rounds_gets_400(site: AccountantUnderTest) -> None:
    status, text = post_status(site, "/v1/simulate", b'{"rounds": %d}' % (what_if.MAX_ROUNDS + 1))
    assert (status, "between 1 and 1000" in text) == (400, True)


def test_release_that_is_explicitly_no_dry_run_is_accepted(site: AccountantUnderTest) -> None:
    sent = report(1, {"p1": 2.0})
    site.send(encode_report(sent))
    site.client.post("/v1/release", {"node": sent.node}, dryRun="false")
    assert site.service.get_shard_view().capture.nodes == {}
