"""The evictor against an API server that accepts evictions, rejects them, is slow, or is unreachable."""

import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import pytest

from pinfold.daemon.evictions.evictor import EvictionOutcome, EvictionResult, Evictor
from pinfold.policies.pods.replicas import Workload, find_disruption, identify_workload
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.harness.faults import crash_once
from tests.harness.nodes import named
from tests.harness.waiting import TIMEOUT_SECONDS, wait_until
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer, served

POD = replace(named("web-1"), uid="u-1", namespace="shop")


@contextmanager
def running_evictor(
    status: int,
    headers: Mapping[str, str] | None = None,
    slow: threading.Event | None = None,
    timeout_seconds: float = TIMEOUT_SECONDS,
) -> Iterator[tuple[Evictor, RunningHTTPServer, list[EvictionResult]]]:
    """Run an evictor and a server that sends this response, immediately or once `slow` is set."""
    answers: list[EvictionResult] = []

    def answer(asked: Asked, to: Answer) -> None:
        if slow is not None:
            slow.wait(20)
        to.json({"kind": "Status", "message": f"said {status}"}, status, **(headers or {}))

    with served(answer) as part:
        evictor = Evictor(HTTPClient(ConnectionSettings(part.url, timeout_seconds=timeout_seconds)), answers.append)
        evictor.worker.start()
        try:
            yield evictor, part, answers
        finally:
            if slow is not None:
                slow.set()
            evictor.worker.stop()


def test_an_eviction_names_the_pod_and_its_uid() -> None:
    with running_evictor(201) as (evictor, part, answers):
        evictor.evict(POD)
        part.until(lambda: bool(answers))
        assert answers == [EvictionResult(POD, EvictionOutcome.EVICTED)]
        (asked,) = part.asked
        assert (asked.method, asked.path) == ("POST", "/api/v1/namespaces/shop/pods/web-1/eviction")
        assert asked.body == {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": "web-1", "namespace": "shop", "labels": {"app.kubernetes.io/managed-by": "pinfold"}},
            "deleteOptions": {"preconditions": {"uid": "u-1"}},
        }


@pytest.mark.parametrize(
    ("status", "headers", "outcome", "retry_after"),
    [
        pytest.param(404, {}, EvictionOutcome.GONE, None, id="there is no such pod"),
        pytest.param(409, {}, EvictionOutcome.REJECTED, None, id="another pod has the name"),
        pytest.param(429, {"Retry_After": "10"}, EvictionOutcome.REJECTED, 10.0, id="a disruption budget"),
        pytest.param(429, {}, EvictionOutcome.REJECTED, None, id="a budget without a time"),
        pytest.param(403, {}, EvictionOutcome.REJECTED, None, id="no rights"),
        pytest.param(400, {}, EvictionOutcome.REJECTED, None, id="a webhook"),
        pytest.param(500, {}, EvictionOutcome.FAILED, None, id="two budgets"),
        pytest.param(503, {"Retry_After": "5"}, EvictionOutcome.FAILED, 5.0, id="overloaded"),
    ],
)
def test_maps_error_statuses_to_outcomes(
    status: int, headers: dict[str, str], outcome: EvictionOutcome, retry_after: float | None
) -> None:
    with running_evictor(status, headers) as (evictor, part, answers):
        evictor.evict(POD)
        part.until(lambda: bool(answers))
        (answer,) = answers
        assert (answer.outcome, answer.retry_after) == (outcome, retry_after)
        assert f"said {status}" in answer.message
        assert ("`create` on pods/eviction" in answer.hint) is (status == 403)


def test_slow_server_times_out_and_retry_sends_same_request(monkeypatch) -> None:
    slow = threading.Event()
    with running_evictor(201, slow=slow, timeout_seconds=0.3) as (evictor, part, answers):
        evictor.evict(POD)
        part.until(lambda: bool(answers))
        assert answers[0].outcome is EvictionOutcome.FAILED
        assert "timed out after 0.3 s" in answers[0].message
        slow.set()
        monkeypatch.setattr(evictor, "_server", HTTPClient(ConnectionSettings(part.url)))  # with the usual timeout
        evictor.evict(POD)
        part.until(lambda: len(answers) == len(part.asked) == 2)
        assert answers[1].outcome is EvictionOutcome.EVICTED
        assert part.asked[0].body == part.asked[1].body


def test_unreachable_server_fails_eviction() -> None:
    with running_evictor(201) as (_, part, _answers):
        away = part.url
    answers: list[EvictionResult] = []
    evictor = Evictor(HTTPClient(ConnectionSettings(away)), answers.append)
    evictor.worker.start()
    evictor.evict(POD)
    wait_until(lambda: bool(answers))
    evictor.worker.stop()
    assert answers[0].outcome is EvictionOutcome.FAILED


def test_evictor_recovers_after_worker_crash(monkeypatch) -> None:
    monkeypatch.setattr(HTTPClient, "send", crash_once(lambda *_, **__: b"{}"))
    with running_evictor(201) as (evictor, _, answers):
        evictor.evict(POD)
        evictor.evict(POD)
        wait_until(lambda: len(answers) == 2)
    assert [each.outcome for each in answers] == [EvictionOutcome.FAILED, EvictionOutcome.EVICTED]


def test_eviction_is_not_sent_after_the_pods_turn() -> None:
    with running_evictor(201) as (evictor, part, answers):
        evictor.evict(POD, deadline_seconds=0)
        wait_until(lambda: answers)
    assert (answers[0].outcome, list(part.asked)) == (EvictionOutcome.REJECTED, [])


def replica(name, owner="web-old", kind="ReplicaSet", phase="Running", ready="True", **metadata):
    owners = [{"kind": kind, "name": owner, "controller": True}]
    labels = {"pod-template-hash": owner.rpartition("-")[2]}
    return {
        "metadata": {"name": name, "uid": name, "labels": labels, "ownerReferences": owners, **metadata},
        "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]},
    }


def list_replicas(workload, pods, controller_status=200, list_status=200, page_seconds=0.0):
    """Return the listing and the requests. The controller wants two replicas, and each page has one pod."""

    def answer(asked: Asked, to: Answer) -> None:
        if asked.path.startswith("/apis/apps/"):
            to.json({"spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}}}, controller_status)
        elif asked.path == "/api/v1/namespaces/shop/replicationcontrollers/web":
            to.json({"kind": "ReplicationController", "spec": {"replicas": 2, "selector": {"app": "web"}}})
        else:
            time.sleep(page_seconds)
            index = int(asked.query.get("continue", 0))
            metadata = {"continue": str(index + 1)} if pods[index + 1 :] else {}
            to.json({"metadata": metadata, "items": [pods[index]]}, list_status if index else 200)

    answers = []
    with served(answer) as part:
        evictor = Evictor(HTTPClient(ConnectionSettings(part.url)), answers.append)
        evictor.worker.start()
        evictor.list_replicas(POD, workload, 0.01)
        wait_until(lambda: answers)
        evictor.worker.stop()
    return answers[0], part.asked


WEB = Workload("Deployment", "web")


@pytest.mark.parametrize(
    ("others", "cause"),
    [
        pytest.param([replica("b")], "", id="ready"),
        pytest.param([replica("b", "web-new")], "", id="a rollout"),
        pytest.param([replica("b"), replica("c", "web-new", ready="False")], "c is not ready", id="a stuck rollout"),
        pytest.param([replica("b", phase="Pending")], "b is not ready", id="pending"),
        pytest.param([replica("b", ready="Unknown")], "b is not ready", id="on a lost node"),
        pytest.param([replica("b", deletionTimestamp="2030-01-01T00:00:00Z")], "b is terminating", id="terminating"),
        pytest.param([], "only 1 of 2 replicas", id="not created yet"),
        pytest.param([replica("b", phase="Failed")], "only 1 of 2 replicas", id="failed"),
        pytest.param([replica("b"), replica("c", phase="Failed")], "", id="failed and replaced"),
        pytest.param([replica("b"), replica("c", "web-cache-new", phase="Pending")], "", id="another Deployment"),
        pytest.param([replica("b", "web", "StatefulSet")], "only 1 of 2 replicas", id="another kind"),
    ],
)
def test_listing_finds_the_replicas_of_a_deployment_on_all_pages(others, cause) -> None:
    listing, asked = list_replicas(WEB, [replica("u-1", ready="False"), *others])
    assert find_disruption(listing).endswith(cause)
    assert bool(find_disruption(listing)) == bool(cause)
    assert asked[0].path == "/apis/apps/v1/namespaces/shop/deployments/web"
    assert (asked[1].path, asked[1].query) == (
        "/api/v1/namespaces/shop/pods",
        {"labelSelector": "app=web", "limit": "250"},
    )


@pytest.mark.parametrize(
    ("kind", "owner", "labels"),
    [
        ("ReplicationController", "web", {}),
        ("StatefulSet", "web", {}),
        ("ReplicaSet", "web", {}),
        pytest.param("ReplicaSet", "web-1", {"rollouts-pod-template-hash": "1"}, id="Argo Rollouts"),
    ],
)
def test_replica_that_its_controller_cannot_create_is_missed(kind, owner, labels) -> None:
    listing, asked = list_replicas(identify_workload(kind, owner, labels), [replica("u-1", owner, kind, labels=labels)])
    assert find_disruption(listing) == "its workload has only 1 of 2 replicas"
    assert asked[1].query["labelSelector"] == "app=web"


@pytest.mark.parametrize(("kind", "status"), [("StatefulSet", 200), ("StatefulSet", 404), ("Cluster", 403)])
def test_failed_pod_of_another_controller_is_a_replica_that_is_down(kind, status) -> None:
    pods = [replica("u-1", "db", kind), replica("db-1", "db", kind, phase="Failed")]
    listing, _ = list_replicas(Workload(kind, "db"), pods, status)
    assert find_disruption(listing) == "the replica db-1 is not ready"


def test_listing_says_how_long_all_its_pages_took() -> None:
    listing, _ = list_replicas(WEB, [replica("u-1"), replica("b")], page_seconds=0.05)
    assert listing.duration_seconds >= 0.1


@pytest.mark.parametrize("failure", [{"controller_status": 403}, {"list_status": 410}])
def test_listing_that_fails_halfway_is_an_error(failure) -> None:
    listing, _ = list_replicas(WEB, [replica("u-1"), replica("b")], **failure)
    assert f"HTTP {next(iter(failure.values()))}" in find_disruption(listing)
