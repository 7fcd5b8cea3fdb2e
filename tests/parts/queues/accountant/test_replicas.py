"""Tests of failover among several `pinfold queues serve` processes that share one Lease."""

import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from pinfold.parts.queues.accountant.client import QueueServerError
from pinfold.parts.queues.accountant.grpc import SERVICE
from pinfold.parts.queues.accounting.node_report import encode_report
from pinfold.proto import queues_v1_pb2 as v1
from pinfold.proto.queues_v1_pb2_grpc import QueuesStub
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import node, pod, pod_group, queue, report, upsize
from tests.parts.queues.accountant.leases import LeaseStore, serve_leases
from tests.parts.queues.accountant.processes import RunningAccountant, serving, write_objects
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer

pytestmark = pytest.mark.long

SERVING, NOT_SERVING = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
REPORT = encode_report(report(1, {"p1": 4.0, "p2": 4.0}))


@pytest.fixture(scope="module")
def key_pairs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Pair, Pair]:
    directory = tmp_path_factory.mktemp("tls")
    ca = make_ca(directory)
    return ca, make_pair(ca, directory, "server", "accountant")


class Replicas:
    """A set of replicas with their shared API server and object files."""

    def __init__(
        self,
        directory: Path,
        key_pairs: tuple[Pair, Pair],
        part: RunningHTTPServer,
        store: LeaseStore,
        stack: ExitStack,
    ) -> None:
        self.store = store
        self._directory, self._pairs, self._part, self._stack = directory, key_pairs, part, stack
        self.apply(p1="4", p2="4")

    def apply(self, **cores: str) -> None:
        """Set the specs of the queue's pods at the API server. Each pod is allocated 4 cores."""
        pods = [self._pod(name, cpu) for name, cpu in cores.items()]
        objects = [queue("dept"), queue("leaf", "dept", 10_000), pod_group("pg", "leaf"), node("n1"), *pods]
        write_objects(self._directory / "objects.yaml", objects)

    def _pod(self, name: str, cpu: str) -> dict[str, Any]:
        found = {"apiVersion": "v1", "kind": "Pod", **pod(name, cpu, nodeName="n1")}
        given = {"name": "c", "allocatedResources": {"cpu": "4"}, "resources": {"requests": {"cpu": "4"}}}
        found["status"] = {"phase": "Running", "containerStatuses": [given]}
        return found

    def start(self, name: str, duration: int, deadline: float, **section: Any) -> RunningAccountant:
        folder = self._directory / name
        folder.mkdir(exist_ok=True)
        lease = {"name": "queues", "namespace": "pinfold", "durationSeconds": duration, "retrySeconds": 0.1}
        return self._stack.enter_context(
            serving(
                folder,
                *self._pairs,
                sources={"apiserver": {"url": self._part.url}},
                objects=[str(self._directory / "objects.yaml")],
                lease={**lease, "renewDeadlineSeconds": deadline},
                grpc={"socket": str(folder / "g.sock")},
                **section,
            )
        )


@contextmanager
def cluster(directory: Path, key_pairs: tuple[Pair, Pair]) -> Iterator[Replicas]:
    store = LeaseStore()
    store.put("", 1)
    with serve_leases(store) as part, ExitStack() as stack:
        yield Replicas(directory, key_pairs, part, store, stack)


def ready(served: RunningAccountant) -> bool:
    return served.readiness() == ""


def health(served: RunningAccountant) -> int:
    """Return the status that the accountant's gRPC health service reports."""
    with grpc.insecure_channel(f"unix:{served.directory}/g.sock") as channel:
        request = health_pb2.HealthCheckRequest(service=SERVICE)
        return int(health_pb2_grpc.HealthStub(channel).Check(request, timeout=30).status)


def test_admitted_upsizes_stay_counted_after_leader_crash(tmp_path: Path, key_pairs: tuple[Pair, Pair]) -> None:
    with cluster(tmp_path, key_pairs) as site:
        first = site.start("a", 8, 6.0)
        wait_until(lambda: ready(first))
        second = site.start("b", 8, 6.0, failOpen=True)
        identity = site.store.holder()
        wait_until(lambda: f"lease pinfold/queues is held by {identity}" in second.readiness())
        assert ready(first)

        assert first.send(REPORT) == "applied"
        for ask in (lambda: second.send(REPORT), lambda: second.get("/v1/queues")):
            with pytest.raises(QueueServerError, match=f"503 this replica is not the leader.*held by {identity}"):
                ask()
        with (
            grpc.insecure_channel(f"unix:{second.directory}/g.sock") as channel,
            pytest.raises(grpc.RpcError, match=f"UNAVAILABLE(.|\n)*held by {identity}"),
        ):
            QueuesStub(channel).ListQueues(v1.ListQueuesRequest(), timeout=30)
        assert "pinfold_queue_answers 1\n" in first.client.get("/metrics")
        shown = second.client.get("/metrics")
        assert "pinfold_queue_answers 0\n" in shown
        assert "pinfold_queue_allocated" not in shown

        assert first.admits(upsize("p1", "4", "6"))
        assert not first.admits(upsize("p2", "4", "5"))
        unchecked = second.review(upsize("p2", "4", "5"))
        assert unchecked["allowed"], "fail-open"
        assert "without a queue quota check: lease pinfold/queues is held by" in unchecked["warnings"][0]
        site.apply(p1="6", p2="4")  # the API server stores this once all webhooks have admitted it

        first.process.send_signal(signal.SIGKILL)
        first.process.wait()
        wait_until(lambda: ready(second))
        assert site.store.spec()["leaseTransitions"] == 2
        assert second.send(REPORT) == "applied"
        held = second.get("/v1/reservations")["reservations"]
        assert [(each["pod"], each["held"]["cpu"]) for each in held] == [("prod/p1", 2000)]
        refused = second.review(upsize("p2", "4", "5"))
        assert not refused["allowed"]
        assert "reserved by admitted resizes" in refused["status"]["message"]
        assert second.admits(upsize("p2", "4", "3"))


def test_graceful_shutdown_hands_over_immediately(tmp_path: Path, key_pairs: tuple[Pair, Pair]) -> None:
    """Without a release, the Lease would last an hour."""
    with cluster(tmp_path, key_pairs) as site:
        first = site.start("a", 3600, 1800.0)
        wait_until(lambda: ready(first))
        wait_until(lambda: health(first) == SERVING)
        second = site.start("b", 3600, 1800.0)
        wait_until(lambda: "is held by" in second.readiness(), second.readiness)
        closed = second.review(upsize("p2", "4", "5"))
        assert (closed["allowed"], closed["status"]["code"]) == (False, 503)
        assert "cannot be checked: lease pinfold/queues is held by" in closed["status"]["message"]
        assert second.admits(upsize("p2", "4", "3")), "a resize without growth needs no check"
        assert [health(each) for each in (first, second)] == [SERVING, NOT_SERVING]
        first.process.send_signal(signal.SIGTERM)
        assert first.process.wait(30) == 0
        assert "lease not released" not in "".join(first.log())
        wait_until(lambda: ready(second), second.readiness)
        wait_until(lambda: health(second) == SERVING)


def test_leader_that_cannot_renew_stops_serving_before_another_starts(
    tmp_path: Path, key_pairs: tuple[Pair, Pair]
) -> None:
    with cluster(tmp_path, key_pairs) as site:
        first = site.start("a", 4, 1.0)
        wait_until(lambda: ready(first))
        leader, is_cut_off, at_takeover = site.store.holder(), threading.Event(), list[str]()

        def fault_hook(asked: Asked, to: Answer) -> bool:
            """Let only the leader write until it is cut off, and then only its successor."""
            if asked.method != "PUT":
                return False
            is_leader = asked.body["spec"]["holderIdentity"] == leader
            if is_leader == is_cut_off.is_set():
                to.json({"kind": "Status", "message": "etcdserver: request timed out"}, 500)
                return True
            if is_leader or site.store.holder() != leader:
                return False
            readiness = first.readiness()
            stored, status = site.store.apply(asked)
            if status == 200:
                at_takeover.append(readiness)
            to.json(stored, status)
            return True

        site.store.fault_hook = fault_hook
        second = site.start("b", 4, 1.0)
        is_cut_off.set()
        wait_until(lambda: ready(second), second.readiness)
        (readiness,) = wait_until(lambda: at_takeover)
        assert "was not renewed within 1 s" in readiness
        assert "timed out" in readiness
        assert not ready(first)
