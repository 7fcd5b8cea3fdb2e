"""Tests of the resize webhook over HTTPS on loopback, with recorded reviews, concurrency and certificate renewal."""

import asyncio
import errno
import http.client
import json
import os
import shutil
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, REVIEWS
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accountant.webhook import LARGE_REVIEW_BYTES, PATH, WEBHOOK_LIMITS, ResizeWebhook
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.formats.admission_review import MAX_BYTES
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.resize_admission import ResizeOptions
from pinfold.status.series import Counters
from pinfold.support.servers.http import HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.routes import Request, Response
from pinfold.support.servers.tls import CertificateError, ServerTLS
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.harness.shared import SHARED
from tests.parts.queues.accountant.clusters import (
    cluster,
    node,
    pod,
    pod_group,
    post,
    queue,
    report,
    review,
    service,
    trusting,
    upsize,
)

RECORDED = sorted((SHARED / "samples" / "admission").glob("*.review.json"))
LEDGER = AccountantOptions(ledger=LedgerOptions())


@pytest.fixture(scope="session")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Pair:
    return make_ca(tmp_path_factory.mktemp("ca"))


@pytest.fixture(scope="session")
def server_pair(ca: Pair, tmp_path_factory: pytest.TempPathFactory) -> Pair:
    return make_pair(ca, tmp_path_factory.mktemp("server"), "server", "accountant")


@dataclass
class WebhookUnderTest:
    server: HTTPServer
    service: AccountantService
    counters: Counters
    ca: Pair

    def connect(self) -> http.client.HTTPSConnection:
        context = trusting(self.ca.certificate)
        return http.client.HTTPSConnection("127.0.0.1", self.server.port, timeout=30, context=context)

    def ask(self, body: bytes) -> dict[str, Any]:
        """Send a review and return its response."""
        status, answer = post(self.connect(), f"{PATH}?timeout=5s", body)
        assert status == 200
        assert (answer["apiVersion"], answer["kind"]) == ("admission.k8s.io/v1", "AdmissionReview")
        response: dict[str, Any] = answer["response"]
        return response

    def allows(self, body: bytes) -> bool:
        return bool(self.ask(body)["allowed"])


Start = Callable[..., WebhookUnderTest]


@pytest.fixture
def start(loop: ServingLoop, ca: Pair, server_pair: Pair) -> Iterator[Start]:
    hooks: list[WebhookUnderTest] = []

    def start(
        found: AccountantService | None = None, *, fail_open: bool = True, pair: Pair = server_pair
    ) -> WebhookUnderTest:
        counters, accounts = Counters(QUEUE_SERIES), found or service()
        webhook = ResizeWebhook(accounts, counters, fail_open=fail_open)
        tls = ServerTLS(pair.certificate, pair.key)
        posts = {PATH: webhook.build_post_route()}
        server = HTTPServer(loop, "127.0.0.1", 0, {}, WEBHOOK_LIMITS, posts=posts, tls=tls)
        server.start()
        hooks.append(WebhookUnderTest(server, accounts, counters, ca))
        return hooks[-1]

    yield start
    for hook in hooks:
        hook.server.stop()


def service_with_report(options: AccountantOptions | None = None, **cores: float) -> AccountantService:
    found = service(options)
    found.apply_node_report(report(1, cores))
    return found


def test_growth_is_admitted_up_to_the_limit_and_rejected_beyond(start: Start) -> None:
    hook = start(service_with_report(p1=4, p2=4))
    assert hook.ask(upsize("p1", "4", "6")) == {
        "uid": "review-p1",
        "allowed": True,
        "auditAnnotations": {"reason": "FITS", "queue": "leaf"},
    }
    response = hook.ask(upsize("p1", "4", "7"))
    assert not response["allowed"]
    assert response["status"]["code"] == 403
    message = response["status"]["message"]
    for part in (
        "pod prod/p1",
        "PodGroup pg",
        "queue leaf",
        "cpu",
        "allocated 8",
        "growth 3",
        "limit 10",
        "2 cores more",
    ):
        assert part in message


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    "body",
    [
        pytest.param(review(pod("p1", "9"), pod("p1", "1")), id="downsize"),
        pytest.param(review(pod("p1", "9"), pod("p1", "9")), id="nothing"),
        pytest.param(review(pod("p1", "9", group="none"), pod("p1", "99", group="none")), id="unknown pod group"),
        pytest.param(review(pod("p1", "9", group="stray"), pod("p1", "99", group="stray")), id="unknown queue"),
        pytest.param(
            review(pod("p1", "9", scheduler="x", group=""), pod("p1", "99", scheduler="x", group="")),
            id="other scheduler",
        ),
        pytest.param(upsize("p1", "9", "99", subResource="status"), id="no resize"),
        pytest.param(upsize("p1", "9", "99", operation="CREATE"), id="no update"),
    ],
)
def test_admits_requests_outside_webhook_scope(start: Start, body: bytes) -> None:
    objects = decode_objects(
        [queue("dept"), queue("leaf", "dept", 9000), pod_group("pg", "leaf"), node("n1"), pod_group("stray", "gone")]
    )
    found = service(objects=objects)
    found.apply_node_report(report(1, {"p1": 9}))
    assert start(found, fail_open=False).allows(body)


@pytest.mark.parametrize("scheduler", ["pinfold", "default-scheduler"])
def test_pod_of_another_scheduler_is_checked_if_its_pod_group_charges_it(start: Start, scheduler: str) -> None:
    hook, before = start(service_with_report(LEDGER, p1=4, p2=4)), pod("p1", "4", scheduler=scheduler)
    assert "exceeds limit" in hook.ask(review(before, pod("p1", "7", scheduler=scheduler)))["status"]["message"]
    assert hook.allows(review(before, pod("p1", "6", scheduler=scheduler)))
    assert not hook.allows(upsize("p2", "4", "5")), "its growth is reserved"


def two_containers(first: str, second: str, **limits: Any) -> dict[str, Any]:
    sizes = {"c": first, "d": second}
    containers = [{"name": name, "resources": {"requests": {"cpu": cpu}, **limits}} for name, cpu in sizes.items()]
    return pod("p1", "1", containers=containers)


def test_webhook_checks_only_increases_in_total_pod_requests(start: Start) -> None:
    hook = start(service_with_report(p1=10))
    assert hook.allows(review(two_containers("5", "5"), two_containers("9", "1")))
    assert hook.allows(review(two_containers("5", "5"), two_containers("5", "5", limits={"cpu": "20"})))
    assert not hook.allows(review(two_containers("5", "5"), two_containers("6", "5")))


def test_growth_after_infeasible_resize_is_measured_from_allocated_resources(start: Start) -> None:
    hook = start(service_with_report(p1=2))

    def infeasible(cpu: str) -> dict[str, Any]:
        actual = {"name": "c", "resources": {"requests": {"cpu": "2"}}, "allocatedResources": {"cpu": "2"}}
        condition = {"type": "PodResizePending", "status": "True", "reason": "Infeasible"}
        status = {"phase": "Running", "conditions": [condition], "containerStatuses": [actual]}
        return {**pod("p1", cpu), "status": status}

    assert hook.allows(review(infeasible("50"), infeasible("50")))
    assert hook.allows(review(infeasible("50"), infeasible("10")))
    assert not hook.allows(review(infeasible("50"), infeasible("11")))


def test_growth_of_pod_level_requests_is_checked(start: Start) -> None:
    hook = start(service_with_report(p1=2))
    old, new = (pod("p1", "1", resources={"requests": {"cpu": size}}) for size in ("2", "11"))
    assert "growth 9" in hook.ask(review(old, new))["status"]["message"]


def test_strict_mode_rejects_upsize_in_queue_with_limit_or_quota(start: Start) -> None:
    strict = AccountantOptions(resize=ResizeOptions(block_upsize_on_bounded_queues=True))
    response = start(service_with_report(strict, p1=1)).ask(upsize("p1", "1", "2"))
    assert not response["allowed"]
    for part in ("blockUpsizeOnBoundedQueues", "queue leaf", "limit 10", "allocated 1", "growth 1"):
        assert part in response["status"]["message"]


def test_fail_open_setting_decides_upsizes_until_all_nodes_report(start: Start) -> None:
    response = start(service()).ask(upsize("p1", "1", "2"))
    assert response["allowed"]
    assert "not every node has reported" in response["warnings"][0]
    closed = start(service(), fail_open=False)
    response = closed.ask(upsize("p1", "1", "2"))
    assert (response["allowed"], response["status"]["code"]) == (False, 503)
    assert "not every node has reported" in response["status"]["message"]
    assert closed.allows(upsize("p1", "2", "1"))


def test_fail_open_setting_decides_reviews_with_invalid_pod(start: Start) -> None:
    body = review(pod("p1", "1"), pod("p1", "a lot"))
    response = start(service_with_report(p1=1)).ask(body)
    assert (response["allowed"], "a lot" in response["warnings"][0]) == (True, True)
    response = start(service_with_report(p1=1), fail_open=False).ask(body)
    assert (response["allowed"], response["status"]["code"]) == (False, 400)


@pytest.mark.parametrize(("part", "key"), [("object", "spec"), ("oldObject", "spec"), ("oldObject", "status")])
def test_incomplete_admission_review_returns_warning_without_reserving(start: Start, part: str, key: str) -> None:
    body = json.loads(upsize("p1", "1", "2"))
    del body["request"][part][key]
    hook = start(service_with_report(LEDGER, p1=1))
    assert "incomplete review" in hook.ask(json.dumps(body).encode())["warnings"][0]
    assert not hook.service.get_shard_view().capture.ledger.reservations


def test_malformed_review_gets_http_error(start: Start) -> None:
    hook = start()
    assert post(hook.connect(), PATH, b"{}")[0] == 400
    assert post(hook.connect(), PATH, b"")[0] == 400
    assert post(hook.connect(), "/elsewhere", b"{}")[0] == 405
    assert hook.allows(upsize("p1", "2", "1"))


def test_response_uses_api_version_of_review(start: Start) -> None:
    older = {**json.loads(upsize("p1", "4", "99")), "apiVersion": "admission.k8s.io/v1beta1"}
    status, answer = post(start(service_with_report(p1=4)).connect(), PATH, json.dumps(older).encode())
    assert (status, answer["apiVersion"], answer["response"]["allowed"]) == (200, "admission.k8s.io/v1beta1", False)


def test_reviews_are_counted_by_result_and_reason(start: Start) -> None:
    hook = start(service_with_report(p1=9))
    hook.ask(upsize("p1", "9", "10"))
    hook.ask(upsize("p1", "9", "11"))
    counted = {
        key: count
        for series, values in hook.counters.totals()
        if series.name == REVIEWS
        for key, count in values.items()
    }
    assert {key: count for key, count in counted.items() if count} == {
        ("admitted", "FITS"): 1,
        ("rejected", "REJECTED"): 1,
    }


@pytest.mark.shared
@pytest.mark.parametrize("path", RECORDED, ids=lambda path: path.name)
def test_webhook_admits_recorded_reviews_of_non_kai_pods(start: Start, path: Path) -> None:
    document = json.loads(path.read_bytes())
    response = start(service_with_report(p1=10), fail_open=False).ask(path.read_bytes())
    assert (response["uid"], response["allowed"]) == (document["request"]["uid"], True)


@pytest.mark.shared
@pytest.mark.parametrize("path", RECORDED, ids=lambda path: path.name)
def test_recorded_upsizes_of_kai_pods_are_checked_against_queue_limit(start: Start, path: Path) -> None:
    """The recorded pods have the default scheduler and no pod group. Once both are set, only the growth decides."""
    document = json.loads(path.read_bytes())
    request = document["request"]
    cpu = []
    for name in ("oldObject", "object"):
        request[name]["spec"]["schedulerName"] = "kai-scheduler"
        request[name]["metadata"]["annotations"] = {"pod-group-name": "pg"}
        cpu.append(request[name]["spec"]["containers"][0]["resources"]["requests"]["cpu"])
    objects = decode_objects([queue("team-a", cpu_limit=0), pod_group("pg", "team-a", "team-a"), node("n1")])
    found = service(objects=objects)
    found.apply_node_report(report(1, {}))
    grows = decode_quantity(cpu[1]) > decode_quantity(cpu[0])
    response = start(found, fail_open=False).ask(json.dumps(document).encode())
    assert response["allowed"] is not grows


def decode_quantity(text: str) -> float:
    return float(text.removesuffix("m")) / 1000 if text.endswith("m") else float(text)


def test_a_dry_run_reserves_nothing(start: Start) -> None:
    hook = start(service_with_report(LEDGER, p1=4, p2=4))
    assert hook.allows(upsize("p1", "4", "6", dryRun=True))
    assert not hook.service.get_shard_view().capture.ledger.reservations
    assert hook.allows(upsize("p1", "4", "6"))
    assert not hook.allows(upsize("p2", "4", "5", dryRun=True))


@pytest.mark.long
@pytest.mark.parametrize("durable", [False, True])
def test_concurrent_upsizes_are_admitted_only_up_to_the_limit(start: Start, tmp_path: Path, *, durable: bool) -> None:
    pods = {f"p{number}": 1.0 for number in range(300)}
    with AccountantStore(tmp_path) as store:
        found = service(LEDGER, store=store if durable else None, objects=cluster(limit=320_000))
        found.apply_node_report(report(1, pods))
        hook = start(found)
        barrier, admitted, lock = threading.Barrier(30), list[str](), threading.Lock()

        def client(first: int) -> None:
            connection = hook.connect()
            connection.connect()
            barrier.wait()
            for number in range(first, first + 10):
                _, answer = post(connection, PATH, upsize(f"p{number}", "1", "2"))
                if answer["response"]["allowed"]:
                    with lock:
                        admitted.append(f"p{number}")

        threads = [threading.Thread(target=client, args=(first,)) for first in range(0, 300, 10)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(admitted) == len(set(admitted)) == 20
        assert found.get_shard_view().reserved["leaf"].cpu_millis == 20_000
        grown = {**pods, **dict.fromkeys(admitted, 2.0)}
        found.apply_node_report(report(2, grown))
        assert not found.get_shard_view().capture.ledger.reservations


def test_reservations_survive_a_restart_of_the_accountant(start: Start, tmp_path: Path) -> None:
    with AccountantStore(tmp_path) as store:
        found = service(LEDGER, store=store)
        found.apply_node_report(report(1, {"p1": 4, "p2": 4}))
        assert start(found).allows(upsize("p1", "4", "6"))
    with AccountantStore(tmp_path) as store:
        again = start(service(LEDGER, store=store))
        response = again.ask(upsize("p2", "4", "5"))
        assert not response["allowed"]
        assert "reserved by admitted resizes 2" in response["status"]["message"]


def test_upsize_is_rejected_if_reservation_cannot_be_saved(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_with_enospc(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with AccountantStore(tmp_path) as store:
        found = service(LEDGER, store=store)
        found.apply_node_report(report(1, {"p1": 4}))
        hook = start(found)
        with monkeypatch.context() as patched:
            patched.setattr(os, "fdatasync", fail_with_enospc)
            response = hook.ask(upsize("p1", "4", "6"))
            assert (response["allowed"], response["status"]["code"]) == (False, 500)
        assert hook.allows(upsize("p1", "4", "6"))


def served_certificate(hook: WebhookUnderTest, ca: Pair) -> bytes:
    context = trusting(ca.certificate)
    connection = http.client.HTTPSConnection("127.0.0.1", hook.server.port, timeout=30, context=context)
    connection.connect()
    assert isinstance(connection.sock, ssl.SSLSocket)
    found = connection.sock.getpeercert(binary_form=True)
    assert found is not None
    connection.close()
    return found


@pytest.mark.long(light=True)
def test_renewed_certificate_is_served_and_invalid_one_is_ignored(
    start: Start, ca: Pair, server_pair: Pair, tmp_path: Path
) -> None:
    used = Pair(tmp_path / "tls.crt", tmp_path / "tls.key")
    shutil.copy(server_pair.certificate, used.certificate)
    shutil.copy(server_pair.key, used.key)
    hook = start(pair=used)
    first, kept = served_certificate(hook, ca), hook.connect()
    assert post(kept, PATH, upsize("p1", "2", "1"))[0] == 200
    renewed = make_pair(ca, tmp_path, "renewed", "accountant")
    renewed.certificate.rename(used.certificate)
    assert served_certificate(hook, ca) == first, "a partially renewed key pair is ignored"
    renewed.key.rename(used.key)
    assert served_certificate(hook, ca) != first
    used.certificate.write_text("nonsense")
    assert served_certificate(hook, ca) != first
    assert post(kept, PATH, upsize("p1", "2", "1"))[0] == 200, "connections live on"


def test_rejects_invalid_certificate_files_at_startup(tmp_path: Path) -> None:
    broken = tmp_path / "tls.crt"
    broken.write_text("nonsense")
    for path in (broken, tmp_path / "absent"):
        with pytest.raises(CertificateError, match=path.name) as refusal:
            ServerTLS(path, path).context()
        assert "PEM" in refusal.value.hint


def test_response_header_and_body_are_sent_in_one_tls_record(start: Start) -> None:
    """Two packets would cost 40 ms (Nagle's algorithm and delayed acknowledgements)."""
    connection = start(service_with_report(p1=1)).connect()
    connection.request("POST", PATH, upsize("p1", "1", "2"))
    head, _, body = connection.sock.recv(1 << 16).partition(b"\r\n\r\n")  # TLS returns one record at a time
    assert head.startswith(b"HTTP/1.1 200")
    assert json.loads(body)["response"]["allowed"]


def test_missing_request_body_times_out(loop: ServingLoop, ca: Pair, server_pair: Pair) -> None:
    webhook = ResizeWebhook(service(), Counters(QUEUE_SERIES))
    tls = ServerTLS(server_pair.certificate, server_pair.key)
    limits = replace(WEBHOOK_LIMITS, body_seconds=0.2)
    server = HTTPServer(loop, "127.0.0.1", 0, {}, limits, posts={PATH: webhook.build_post_route()}, tls=tls)
    server.start()
    hook = WebhookUnderTest(server, service(), Counters(QUEUE_SERIES), ca)
    connection = hook.connect()
    connection.putrequest("POST", PATH)
    connection.putheader("Content-Length", "100")
    connection.endheaders()
    assert connection.getresponse().status == 408
    connection = hook.connect()
    connection.putrequest("POST", PATH)
    connection.putheader("Content-Length", str(1 << 30))
    connection.endheaders()
    assert connection.getresponse().status == 413
    server.stop()


def test_idle_connection_stays_open(loop: ServingLoop, ca: Pair, server_pair: Pair) -> None:
    """An API server keeps idle connections for 90 seconds; a new one costs a handshake."""
    webhook = ResizeWebhook(service_with_report(p1=1), Counters(QUEUE_SERIES))
    tls = ServerTLS(server_pair.certificate, server_pair.key)
    limits = replace(WEBHOOK_LIMITS, response_seconds=0.2)
    server = HTTPServer(loop, "127.0.0.1", 0, {}, limits, posts={PATH: webhook.build_post_route()}, tls=tls)
    server.start()
    connection = WebhookUnderTest(server, service(), Counters(QUEUE_SERIES), ca).connect()
    for _ in range(4):
        connection.request("POST", PATH, upsize("p1", "1", "2"))
        assert connection.getresponse().read()
        time.sleep(0.5)  # longer than a client is allowed for reading a response
        connection.auto_open = 0
    server.stop()


def test_oversized_review_gets_413_before_its_body_is_sent(start: Start) -> None:
    connection = start().connect()
    connection.request("POST", PATH, b"", {"Content-Length": str(MAX_BYTES + 1)})
    assert connection.getresponse().status == 413


def test_large_reviews_are_decoded_one_at_a_time() -> None:
    waiting, most = [], []

    async def forward(request: Request) -> Response:
        waiting.append(request)
        await asyncio.sleep(0)
        most.append(len(waiting))
        waiting.pop()
        return Response("")

    async def concurrent_reviews(padding: int) -> int:
        hook = ResizeWebhook(
            service_with_report(p1=1), Counters(QUEUE_SERIES), standby_reason=lambda: "standby", forward_review=forward
        )
        request = Request(PATH, {}, "POST", upsize("p1", "1", "2") + b" " * padding)
        await asyncio.gather(hook.handle_review(request), hook.handle_review(request))
        return max(most.pop(), most.pop())

    assert [asyncio.run(concurrent_reviews(each)) for each in (0, LARGE_REVIEW_BYTES)] == [2, 1]
