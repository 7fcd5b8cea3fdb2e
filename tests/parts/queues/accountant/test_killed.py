"""Tests that no quota is admitted twice if `pinfold queues serve` is killed between an admission and its report."""

import http.client
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from shutil import rmtree
from typing import Any

import pytest

from pinfold.parts.queues.accountant.client import QueueServerError
from pinfold.parts.queues.accountant.webhook import PATH
from pinfold.parts.queues.accounting.node_report import encode_report
from tests.harness.certificates import Pair, make_ca, make_pair
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.clusters import node, pod, pod_group, post, queue, report, trusting, upsize
from tests.parts.queues.accountant.processes import RunningAccountant, serving, write_objects
from tests.parts.queues.accountant.scripted_cluster import KINDS, Cluster, stored
from tests.support.kube.servers import RunningHTTPServer, served

pytestmark = pytest.mark.long

FULL = encode_report(report(1, {"p1": 4.0, "p2": 4.0}))
RACERS, ROOM = 120, 17


@pytest.fixture(scope="module")
def key_pairs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Pair, Pair]:
    directory = tmp_path_factory.mktemp("tls")
    ca = make_ca(directory)
    return ca, make_pair(ca, directory, "server", "accountant")


def kill(site: RunningAccountant) -> None:
    site.process.send_signal(signal.SIGKILL)
    site.process.wait()


def has_read_all_objects(site: RunningAccountant) -> bool:
    """Return whether the accountant has read all objects from the API server."""
    try:
        return bool(site.get("/v1/queues")["complete"])
    except QueueServerError:
        return False


@contextmanager
def api_server() -> Iterator[tuple[Cluster, RunningHTTPServer]]:
    """Return an API server with queues, a pod group, a node, and two four-core pods in a queue limited to ten cores."""
    cluster = Cluster()
    cluster.items = {
        "queues": [stored(queue("dept"), "q1"), stored(queue("leaf", "dept", 10_000), "q2")],
        "podgroups": [stored(pod_group("pg", "leaf"), "g1")],
        "nodes": [stored(node("n1"), "n1")],
        "pods": [running_pod("p1", "4", 5), running_pod("p2", "4", 5)],
    }
    with served(cluster.answer) as part:
        try:
            yield cluster, part
        finally:
            for kind in KINDS:
                cluster.stream(kind).put(None)


def running_pod(name: str, cores: str, version: int) -> dict[str, Any]:
    return stored(pod(name, cores, nodeName="n1"), name, version)


def serving_with_api_server(tmp_path: Path, part: RunningHTTPServer, key_pairs: tuple[Pair, Pair]) -> Any:
    sources = {"apiserver": {"url": part.url}}
    return serving(tmp_path, *key_pairs, sources=sources, objects=[], apiserver=True)


def test_admitted_upsize_stays_counted_after_crash_and_ledger_loss(
    tmp_path: Path, key_pairs: tuple[Pair, Pair]
) -> None:
    with api_server() as (cluster, part):
        with serving_with_api_server(tmp_path, part, key_pairs) as site:
            wait_until(lambda: has_read_all_objects(site))
            assert site.send(FULL) == "applied"
            assert site.admits(upsize("p1", "4", "6"))
            cluster.items["pods"][0] = running_pod("p1", "6", 6)  # stored, and no agent has seen it
            kill(site)
        for kind in KINDS:
            cluster.stream(kind).put(None)  # close its watches, or they would consume the next process's events
        rmtree(tmp_path / "state")  # as when the pod restarts on another node
        with serving_with_api_server(tmp_path, part, key_pairs) as site:
            wait_until(lambda: has_read_all_objects(site))
            assert site.send(FULL) == "applied"
            assert not site.admits(upsize("p2", "4", "5"))
            assert site.send(encode_report(report(2, {"p1": 6.0, "p2": 4.0}))) == "applied"
            assert not site.get("/v1/reservations")["reservations"]
            assert not site.admits(upsize("p2", "4", "5"))
            cluster.stream("pods").put({"type": "DELETED", "object": running_pod("p2", "4", 12)})
            assert site.send(encode_report(report(3, {"p1": 6.0}))) == "applied"
            wait_until(lambda: site.admits(upsize("p1", "6", "7", dryRun=True)))


def test_upsize_persisted_after_accountant_restart_is_counted(tmp_path: Path, key_pairs: tuple[Pair, Pair]) -> None:
    with api_server() as (cluster, part), serving_with_api_server(tmp_path, part, key_pairs) as site:
        wait_until(lambda: has_read_all_objects(site))
        assert site.send(FULL) == "applied"
        cluster.stream("pods").put({"type": "MODIFIED", "object": running_pod("p1", "6", 11)})
        wait_until(lambda: not site.admits(upsize("p2", "4", "5", dryRun=True)))


def test_limit_holds_when_accountant_is_killed_during_concurrent_resizes(
    tmp_path: Path, key_pairs: tuple[Pair, Pair]
) -> None:
    limit = 1000 * (RACERS + ROOM)
    write_objects(
        tmp_path / "objects.yaml", [queue("dept"), queue("leaf", "dept", limit), pod_group("pg", "leaf"), node("n1")]
    )
    reported = encode_report(report(1, {f"p{number}": 1.0 for number in range(RACERS)}))
    admitted: set[int] = set()
    some = threading.Event()

    def send_upsize(site: RunningAccountant, number: int) -> None:
        try:
            connection = http.client.HTTPSConnection(
                "127.0.0.1", site.webhook_port, timeout=30, context=trusting(site.ca.certificate)
            )
            _, answer = post(connection, PATH, upsize(f"p{number}", "1", "2"))
        except OSError, http.client.HTTPException:
            return  # killed: the API server would not have stored it
        if answer["response"]["allowed"]:
            admitted.add(number)
            if len(admitted) > ROOM // 3:
                some.set()

    for killed in (True, True, False):
        some.clear()
        with serving(tmp_path, *key_pairs) as site, ThreadPoolExecutor(24) as pool:
            site.send(reported)
            racing = [pool.submit(send_upsize, site, number) for number in range(RACERS) if number not in admitted]
            if killed:
                some.wait(5)
                kill(site)
            for each in racing:
                each.result()
            if not killed:
                held = site.get("/v1/reservations")["byQueue"]["leaf"]["cpu"]
        assert len(admitted) <= ROOM
    assert held == ROOM * 1000, "all headroom is eventually admitted, possibly to a pod whose response was lost"
    assert admitted
