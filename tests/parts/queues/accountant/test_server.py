"""Tests of the accountant as a `pinfold queues serve` process, and embedded in the agent."""

import http.client
import json
import os
import re
import signal
import socket
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from grpc_health.v1 import health_pb2, health_pb2_grpc

from pinfold.config.load import ConfigError
from pinfold.config.schema import QueuesSection
from pinfold.model.pod import Pod
from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
from pinfold.parts.queues.accountant.grpc import QueueGRPCServer
from pinfold.parts.queues.accountant.server import QueueServer, configured_total_capacity
from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.support.servers.loop import ServingLoop
from tests.harness.agents import PATIENCE_SECONDS, pod_text, running
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.harness.forked import start_process
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import post, queue, report, trusting, upsize
from tests.parts.queues.accountant.processes import CLUSTER, serving, write_objects
from tests.parts.queues.accounting.node_reports import changes


@pytest.fixture(scope="module")
def key_pairs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Pair, Pair]:
    directory = tmp_path_factory.mktemp("tls")
    ca = make_ca(directory)
    return ca, make_pair(ca, directory, "server", "accountant")


@pytest.mark.long
def test_server_restores_state_after_kill_and_reloads_object_files(
    tmp_path: Path, key_pairs: tuple[Pair, Pair]
) -> None:
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    first = report(1, {"p1": 4.0, "p2": 4.0})
    with serving(tmp_path, *key_pairs) as served:
        assert served.send(encode_report(first)) == "applied"
        assert served.admits(upsize("p1", "4", "6"))
        assert not served.admits(upsize("p2", "4", "5"))
        served.process.send_signal(signal.SIGKILL)
        served.process.wait()
    with serving(tmp_path, *key_pairs) as served:
        assert not served.admits(upsize("p2", "4", "5")), "the reservation outlived a kill"
        grown = report(2, {"p1": 5.0, "p2": 4.0})
        assert served.send(encode_report(changes(first, grown))) == "applied"
        assert served.get("/v1/reservations")["byQueue"]["leaf"]["cpu"] == 1000
        write_objects(tmp_path / "objects.yaml", [queue("dept"), queue("leaf", "dept", 20_000), *CLUSTER[2:]])
        wait_until(lambda: served.get("/v1/queue", name="leaf")["queue"]["limit"]["cpu"] == 20_000)
        assert served.admits(upsize("p2", "4", "5"))
        (tmp_path / "objects.yaml").write_text("a: [")
        wait_until(lambda: "objects.yaml" in served.client.get("/readyz", verbose=""))
        assert served.get("/v1/queue", name="leaf")["queue"]["limit"]["cpu"] == 20_000, "broken files change nothing"
        served.process.send_signal(signal.SIGHUP)  # has no effect, and must not terminate the process
        connection = http.client.HTTPConnection("127.0.0.1", served.api_port, timeout=30)
        connection.request("GET", "/readyz")
        assert connection.getresponse().read() == b"ok"
        assert (
            post(http.client.HTTPConnection("127.0.0.1", served.api_port, timeout=30), "/v1/reports", b"{}")[0] == 405
        )
        served.process.send_signal(signal.SIGTERM)
        assert served.process.wait(PATIENCE_SECONDS) == 0


def test_rejected_object_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """All objects are reread whenever any of them changes."""
    broken = queue("broken")
    broken["spec"]["parentQueue"] = 7
    path = tmp_path / "objects.yaml"
    write_objects(path, [*CLUSTER, broken])
    section = QueuesSection(objects=[str(path)], objectsPeriodSeconds=0.02, api={"port": 0})  # type: ignore[arg-type]

    def rejection_logs() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.getMessage() == "queue object refused"]

    caplog.set_level("INFO")
    with ServingLoop() as loop, QueueServer(section, loop) as server:
        wait_until(lambda: bool(rejection_logs()))
        for number in range(3):
            write_objects(path, [*CLUSTER, broken, queue(f"another-{number}", "dept")])
            name = f"another-{number}"
            wait_until(lambda name=name: name in server.service.get_shard_view().tree.queues)  # type: ignore[misc]
        assert len(rejection_logs()) == 1
        write_objects(path, [*CLUSTER, queue("other")])
        wait_until(lambda: "other" in server.service.get_shard_view().tree.queues)
        write_objects(path, [*CLUSTER, broken])
        wait_until(lambda: len(rejection_logs()) == 2)


def test_two_replicas_without_ledger_return_same_results(tmp_path: Path) -> None:
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    sections = [
        QueuesSection(objects=[str(tmp_path / "objects.yaml")], socket=str(tmp_path / f"{name}.sock"), api={"port": 0})  # type: ignore[arg-type]
        for name in "ab"
    ]
    sent = [report(number, {f"p{number}": float(number), "q": 1.3}) for number in (1, 2, 3)]
    orders = [(0, 1, 2), (0, 2, 1)]
    answers = []
    with ServingLoop() as loop:
        for section, order in zip(sections, orders, strict=True):
            with QueueServer(section, loop):
                client = QueueClient(ServerAddress(section.socket))
                for index in order:
                    client.post("/v1/reports", json.loads(encode_report(sent[index])))
                answers.append(re.sub(r'"time":"[^"]*",', "", client.get("/v1/queues")))
    assert answers[0] == answers[1]
    assert '"cpu":4300' in answers[0]


def test_accountant_is_ready_only_when_its_last_server_listens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    port, grpc_socket = reserve_port(), tmp_path / "grpc.sock"
    section = QueuesSection(
        objects=[str(tmp_path / "objects.yaml")], api={"port": port}, grpc={"socket": str(grpc_socket)}
    )
    statuses, start = [], QueueGRPCServer.start

    def probe() -> None:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            connection.request("GET", "/readyz")
            statuses.append(connection.getresponse().status)

    def start_after_a_probe(server: QueueGRPCServer) -> None:
        probe()
        start(server)

    monkeypatch.setattr(QueueGRPCServer, "start", start_after_a_probe)
    with ServingLoop() as loop, QueueServer(section, loop), grpc.insecure_channel(f"unix:{grpc_socket}") as channel:
        probe()
        health = health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=30)
    assert statuses == [503, 200]
    assert health.status == health_pb2.HealthCheckResponse.SERVING


def test_rejects_second_accountant_on_same_ledger(tmp_path: Path) -> None:
    section = QueuesSection(stateDirectory=str(tmp_path), ledger=True, api={"port": 0})  # type: ignore[arg-type]
    with (
        ServingLoop() as loop,
        QueueServer(section, loop),
        pytest.raises(Exception, match="another accountant"),
        QueueServer(section, loop),
    ):
        pass


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({"webhook": {"port": 9443}}, "over https only"),
        ({"webhook": {"port": 9443, "certificate": "a"}}, "must be set together"),
        ({"ledger": True}, "set stateDirectory"),
        ({"lease": {}}, "lease: leader election is needed only if ledger"),
        (
            {"lease": {}, "ledger": True, "stateDirectory": "/x", "enabled": True},
            "lease: leader election is not supported for an accountant",
        ),
        ({"lease": {"renewDeadlineSeconds": 15}}, "retrySeconds < renewDeadlineSeconds < durationSeconds"),
        ({"lease": {"retrySeconds": 11}}, "retrySeconds < renewDeadlineSeconds < durationSeconds"),
        ({"lease": {"name": "../x"}}, "name"),
        ({"lease": {"namespace": "a/b"}}, "namespace"),
        ({"grpc": {"certificate": "a"}}, "certificate and key must be set together"),
        (
            {"grpc": {"address": "0.0.0.0", "port": 9559}},
            "a non-loopback address requires certificate, key and clientCA",
        ),
        ({"profile": "0.17"}, "0.18"),
    ],
)
def test_rejects_invalid_configuration_section(values: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        QueuesSection.model_validate(values)


def test_total_capacity_setting_is_parsed_and_validated() -> None:
    assert configured_total_capacity(QueuesSection()) is None
    assert configured_total_capacity(QueuesSection(total="cpu=2,memory=1Gi,gpu=1")) == (2000, 2**30, 1)
    for text in ("cpu", "disk=1", "cpu=lots"):
        with pytest.raises(ConfigError, match=r"queues\.total"):
            configured_total_capacity(QueuesSection(total=text))


@pytest.mark.long(light=True)
def test_non_loopback_api_requires_certificates(tmp_path: Path, key_pairs: tuple[Pair, Pair]) -> None:
    pair = key_pairs[1]
    bare = QueuesSection.model_validate({"api": {"address": "0.0.0.0", "port": 19999}})
    half = QueuesSection.model_validate(
        {"api": {"address": "0.0.0.0", "port": 19999, "certificate": str(pair.certificate), "key": str(pair.key)}}
    )
    with ServingLoop() as loop:
        for section, why in ((bare, "not a loopback address"), (half, "clientCA")):
            with pytest.raises(Exception, match=why), QueueServer(section, loop):
                pass


@pytest.mark.long(light=True)
def test_embedded_accountant_charges_pods_of_local_node(tmp_path: Path) -> None:
    objects = tmp_path / "objects.yaml"
    write_objects(objects, [queue("dept"), queue("leaf", "dept", 3000)])
    path = str(tmp_path / "q.sock")
    section = {
        "enabled": True,
        "objects": [str(objects)],
        "socket": path,
        "api": {"port": 0},
        "settleSeconds": 0,
    }
    with running(tmp_path / "agent", queues=section) as agent:
        text = pod_text("web", "2", uid="u1").replace("metadata:", "metadata:\n  labels: {kai.scheduler/queue: leaf}")
        (agent.manifests / "web.yaml").write_text(text)
        client = QueueClient(ServerAddress(path))

        def allocated_cpu() -> float:
            shown = json.loads(client.get("/v1/queue", name="leaf"))
            return float(shown["queue"]["allocated"]["cpu"])

        wait_until(lambda: allocated_cpu() == 2000)
        (agent.manifests / "web.yaml").unlink()
        wait_until(lambda: allocated_cpu() == 0)
        assert json.loads(client.get("/v1/queues"))["complete"] is True


@pytest.mark.long(light=True)
def test_pod_from_manifest_file_cannot_exceed_queue_limit(tmp_path: Path) -> None:
    objects, path = tmp_path / "objects.yaml", str(tmp_path / "q.sock")
    write_objects(objects, [queue("dept"), queue("leaf", "dept", 3000)])
    section = {"enabled": True, "objects": [str(objects)], "socket": path, "api": {"port": 0}, "settleSeconds": 0}
    with running(tmp_path / "agent", queues=section) as agent:

        def request_cpu(cpu: str) -> None:
            text = pod_text("web", cpu, uid="u1").replace(
                "metadata:", "metadata:\n  labels: {kai.scheduler/queue: leaf}"
            )
            (agent.manifests / "web.yaml").write_text(text)

        def allocated_cpu() -> float:
            shown = json.loads(QueueClient(ServerAddress(path)).get("/v1/queue", name="leaf"))
            return float(shown["queue"]["allocated"]["cpu"])

        request_cpu("2")
        wait_until(lambda: allocated_cpu() == 2000)
        request_cpu("4")
        wait_until(lambda: "exceeds limit 3 cores" in agent.log())
        assert allocated_cpu() == 2000
        request_cpu("3")  # fits the queue, so the node decides
        wait_until(lambda: allocated_cpu() == 3000)


def test_pods_from_files_are_charged_like_api_server_pods(tmp_path: Path) -> None:
    example = Path(__file__).resolve().parents[4] / "examples" / "queues" / "cluster.yaml"
    pods: tuple[Pod, ...] = decode_objects(yaml.safe_load_all(example.read_text())).pods
    section = QueuesSection(objects=[str(example)], api={"port": 0})  # type: ignore[arg-type]
    with ServingLoop() as loop, QueueServer(section, loop) as server:
        view = server.service.get_shard_view()
    assert len(pods) > 2
    assert view.shares["research"].allocated.gpu == 6.5
    assert view.capture.complete


def test_systemd_watchdog_is_pinged_from_webhook_event_loop(tmp_path: Path) -> None:
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    values = {"objects": [str(tmp_path / "objects.yaml")], "socket": str(tmp_path / "q.sock"), "api": {"port": 0}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"queues": values}))
    command = [sys.executable, "-m", "pinfold", "queues", "serve", "--config", str(tmp_path / "config.yaml")]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(PATIENCE_SECONDS)
        told = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "150000"}
        environment = {key: value for key, value in os.environ.items() if key != "WATCHDOG_PID"}
        with (tmp_path / "log").open("wb") as log:
            process = start_process(command, log, log, environment | told)
            try:
                assert systemd.recv(999).startswith(b"READY=1")
                assert [systemd.recv(999) for _ in range(3)] == [b"WATCHDOG=1"] * 3
                process.terminate()
                assert process.wait(PATIENCE_SECONDS) == 0
            finally:
                process.kill()


def test_removed_socket_files_are_recreated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.parts.queues.accountant.server.TICK_SECONDS", 0.05)
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    paths = [tmp_path / "q.sock", tmp_path / "grpc.sock"]
    values = {"objects": [str(tmp_path / "objects.yaml")], "socket": str(paths[0]), "grpc": {"socket": str(paths[1])}}
    section = QueuesSection.model_validate({**values, "api": {"port": 0}})
    with ServingLoop() as loop, QueueServer(section, loop):
        for path in paths:
            path.unlink()
        wait_until(lambda: all(path.is_socket() for path in paths))
        asked = QueueClient(ServerAddress(str(paths[0])))
        assert {each["name"] for each in json.loads(asked.get("/v1/queues"))["queues"]} >= {"dept", "leaf"}


FEW_CONNECTIONS = """
import pinfold.support.servers.connections as limits
limits.QUEUE_API, limits.QUEUE_REPORTS, limits.WEBHOOK = 3, 5, 7
import pinfold.commands.cli
pinfold.commands.cli.main()
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("listener", "header", "connections"), [("api", 16384, 3), ("reports", 16384, 5), ("webhook", 8192, 7)]
)
def test_each_listener_has_its_header_and_connection_limits(
    tmp_path: Path, key_pairs: tuple[Pair, Pair], listener: str, header: int, connections: int
) -> None:
    ca, pair = key_pairs
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    api = {"port": reserve_port(), "certificate": str(pair.certificate), "key": str(pair.key)}
    api |= {"clientCA": str(ca.certificate)} if listener == "reports" else {}
    with serving(tmp_path, ca, pair, launcher=("-c", FEW_CONNECTIONS), api=api) as server, ExitStack() as stack:
        port = server.webhook_port if listener == "webhook" else server.api_port

        def get(connection: http.client.HTTPSConnection, size: int = 0) -> int:
            connection.request("GET", "/healthz", headers={"X": "x" * size})
            (response := connection.getresponse()).read()
            return response.status

        context = trusting(ca.certificate)
        oldest, *others, extra = (
            http.client.HTTPSConnection("127.0.0.1", port, timeout=30, context=context) for _ in range(connections + 1)
        )
        for each in (oldest, *others, extra):
            stack.callback(each.close)
        assert {get(each, header - 200) for each in (oldest, *others, extra)} <= {200, 404}
        assert oldest.sock.recv(1) == b""
        assert get(others[0], header) == 431
