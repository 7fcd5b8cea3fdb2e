"""Tests that hundreds of resizes at two replicas are admitted exactly up to the limit while the leader changes."""

import json
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from pinfold.parts.queues.accountant.client import QueueClient, QueueServerError, ServerAddress
from pinfold.parts.queues.accountant.lease import LeaseCandidate, LeaseName
from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES
from pinfold.parts.queues.accountant.replica import Replica
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accountant.webhook import PATH, ResizeWebhook
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.election import ElectionOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.status.series import Counters
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.servers.http import HTTPServer
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import node, pod, pod_group, queue, upsize
from tests.parts.queues.accountant.leases import LeaseStore, serve_leases
from tests.support.kube.servers import RunningHTTPServer

pytestmark = pytest.mark.long

PODS, ROOM = 200, 40  # one-core pods, and how many of them can grow to two cores


class FakePodStore:
    """The API server's pods. Every replica sees a change shortly after it is written."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        pods = [_running_pod(f"p{each}", "1") for each in range(PODS)]
        bound = (PODS + ROOM) * 1000
        self.now: QueueObjects = decode_objects(
            [queue("dept"), queue("leaf", "dept", bound), pod_group("pg", "leaf"), node("n1"), *pods]
        )
        assert not self.now.problems
        self.watchers: list[AccountantService] = []

    def write(self, name: str) -> None:
        """Set the pod's request to two cores."""
        (grown,) = decode_objects([_running_pod(name, "2")]).pods
        with self._lock:
            pods = tuple(grown if each.name == name else each for each in self.now.pods)
            self.now = replace(self.now, pods=pods)
            for each in self.watchers:
                each.apply_object_changes(self.now)


def _running_pod(name: str, cpu: str) -> dict[str, object]:
    found = {"apiVersion": "v1", "kind": "Pod", **pod(name, cpu, nodeName="n1")}
    given = {"name": "c", "allocatedResources": {"cpu": "1"}, "resources": {"requests": {"cpu": "1"}}}
    found["status"] = {"phase": "Running", "containerStatuses": [given]}
    return found


@dataclass
class ReplicaUnderTest:
    """The parts of one replica under test: its accounting state, election candidate and webhook."""

    service: AccountantService
    replica: Replica
    server: HTTPServer
    client: QueueClient

    def stop(self) -> None:
        self.server.stop()
        self.replica.stop()
        self.service.close()


def start_replica(
    loop: ServingLoop, part: RunningHTTPServer, objects: FakePodStore, store: AccountantStore, name: str
) -> ReplicaUnderTest:
    found = AccountantService(AccountantOptions(ledger=LedgerOptions()), time.time, store)
    found.apply_object_changes(objects.now)
    objects.watchers.append(found)
    options = ElectionOptions(name, retry_seconds=0.02)
    replica = Replica(found, LeaseCandidate(ConnectionSettings(part.url), LeaseName("pinfold", "queues"), options))
    replica.start()
    hook = ResizeWebhook(found, Counters(QUEUE_SERIES), fail_open=False, standby_reason=replica.standby_reason)
    path = store.directory / "hook.sock"
    server = HTTPServer(loop, "", 0, {}, posts={PATH: hook.build_post_route()}, socket=SocketAccess(path))
    server.start()
    return ReplicaUnderTest(found, replica, server, QueueClient(ServerAddress(str(path))))


@pytest.mark.parametrize("seed", range(2))
def test_leader_handover_never_overcommits_quota(tmp_path: Path, seed: int) -> None:
    lease, objects = LeaseStore(), FakePodStore()
    lease.put("", 1)
    admitted: list[str] = []
    with (
        serve_leases(lease) as part,
        ServingLoop() as one,
        ServingLoop() as other,
        AccountantStore(tmp_path / "a") as store_a,
        AccountantStore(tmp_path / "b") as store_b,
    ):
        first = start_replica(one, part, objects, store_a, "a")
        wait_until(lambda: first.replica.standby_reason() == "")
        second = start_replica(other, part, objects, store_b, "b")
        sides = [first, second]

        def resize(name: str) -> int:
            """Send a resize review, retrying until there is a response, and return its status code."""
            chance = random.Random(f"{seed} {name}")
            while True:
                try:
                    text = chance.choice(sides).client.post(PATH, json.loads(upsize(name, "1", "2")))
                except QueueServerError:  # failurePolicy: Fail
                    time.sleep(0.01)
                    continue
                response = json.loads(text)["response"]
                if response["allowed"]:
                    admitted.append(name)
                    time.sleep(chance.uniform(0, 0.1))
                    objects.write(name)
                    return 200
                if response["status"]["code"] == 403:
                    return 403
                time.sleep(0.01)

        with ThreadPoolExecutor(12) as clients:
            answers = [clients.submit(resize, f"p{each}") for each in range(PODS)]
            wait_until(lambda: len(admitted) >= ROOM // 2)
            sides.remove(first)
            first.stop()
            codes = [each.result() for each in answers]
        holder = lease.holder()
        second.stop()
    assert len(admitted) == ROOM
    assert (codes.count(200), codes.count(403)) == (ROOM, PODS - ROOM)
    assert holder == "b"
