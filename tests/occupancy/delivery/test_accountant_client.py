"""Reports converge even if the accountant is unreachable, loses its state, or responds late or never."""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

from pinfold.errors import AgentError
from pinfold.occupancy.delivery import accountant_client
from pinfold.occupancy.delivery.accountant_client import AccountantClient
from pinfold.occupancy.formats.report import encode_queue_answers
from pinfold.reconcile.queue_gate import Answer, QueueVerdict, describe_claim
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.harness.fake_accountant import Accountant, listening
from tests.harness.nodes import named
from tests.harness.pods import app
from tests.harness.waiting import wait_until
from tests.occupancy.formats.occupancy_reports import report_of, small_node
from tests.reconcile.resizing import Node, sizes


@contextmanager
def running_client(
    accountant: Accountant, beat_seconds: float = 60.0
) -> Iterator[tuple[AccountantClient, list[AgentError]]]:
    errors: list[AgentError] = []
    with listening(accountant) as url:
        client = AccountantClient(HTTPClient(ConnectionSettings(url)), errors.append, lambda: None, beat_seconds)
        client.worker.start()
        try:
            yield client, errors
        finally:
            client.worker.stop()


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accountant_client, "_FIRST_WAIT", 0.005)
    monkeypatch.setattr(accountant_client, "_LONGEST_WAIT", 0.01)


def accountant_matches_report(accountant: Accountant, node: Node) -> bool:
    """Return whether the accountant's state matches the node's report exactly."""
    report = report_of(node)
    wanted = {uid: to_nano_units(pod.terms.effective) for uid, pod in report.pods.items()}
    return accountant.stamp == report.stamp and wanted == {
        uid: {"cpu": pod.allocated.cpu, "memory": pod.allocated.memory} for uid, pod in accountant.pods.items()
    }


def to_nano_units(resources: Any) -> dict[str, int]:
    return {name: int(resources[name].number * 10**9) if name in resources else 0 for name in ("cpu", "memory")}


def burstable(name: str, cpu: str) -> Any:
    return named(name, app(f"cpu={cpu} memory=1Gi", "cpu=8 memory=8Gi"))


def test_sends_full_report_then_deltas() -> None:
    accountant, node = Accountant(), small_node()
    with running_client(accountant) as (client, errors):
        for cpu in ("1", "2", "500m"):
            node.want(burstable("a", "1"))
            node.want(sizes(burstable("a", "1"), f"cpu={cpu} memory=1Gi", "cpu=8 memory=8Gi"))
            node.kernel()
            client.submit(report_of(node))
            wait_until(lambda: accountant_matches_report(accountant, node))
        assert (accountant.whole, errors) == (1, [])


def test_resends_full_report_after_accountant_loses_state() -> None:
    accountant, node = Accountant(), small_node()
    with running_client(accountant) as (client, _):
        node.want(burstable("a", "1"))
        client.submit(report_of(node))
        wait_until(lambda: accountant_matches_report(accountant, node))
        accountant.stamp, accountant.pods = None, {}
        node.want(burstable("b", "1"))
        client.submit(report_of(node))
        wait_until(lambda: accountant_matches_report(accountant, node))
        assert accountant.taken[-2:] == ["gap", "applied"]


def test_heartbeats_keep_idle_node_from_going_stale() -> None:
    accountant, node = Accountant(), small_node()
    with running_client(accountant, beat_seconds=0.02) as (client, _):
        node.want(burstable("a", "1"))
        client.submit(report_of(node))
        wait_until(lambda: accountant.taken.count("old") > 2)
        assert accountant.whole == 1


def test_client_uses_heartbeat_interval_requested_by_accountant() -> None:
    accountant, began = Accountant(), time.monotonic()
    accountant.more = {"beatSeconds": 1}
    with running_client(accountant, beat_seconds=0.001) as (client, _):
        client.submit(report_of(small_node()))
        wait_until(lambda: "old" in accountant.taken)
    assert time.monotonic() - began >= 1


@pytest.mark.long(light=True)
@pytest.mark.parametrize("seed", range(6))
def test_reports_are_counted_exactly_once_despite_faults_and_restarts(seed: int) -> None:
    chance = random.Random(seed)
    accountant, node = Accountant(), small_node()
    accountant.chance = random.Random(seed + 100)
    for _ in range(3):  # each round is another agent process on the same state
        with running_client(accountant) as (client, _):
            for _ in range(chance.randint(3, 12)):
                name = chance.choice("abcd")
                if name in node.wanted and chance.random() < 0.3:
                    node.end(name)
                else:
                    cpu = chance.choice(["500m", "1", "2"])
                    node.want(sizes(burstable(name, "1"), f"cpu={cpu} memory=1Gi", "cpu=8 memory=8Gi"))
                if chance.random() < 0.5:
                    node.kernel()
                client.submit(report_of(node))
    accountant.chance = None
    with running_client(accountant) as (client, _):
        client.submit(report_of(node))
        wait_until(lambda: accountant_matches_report(accountant, node))


def test_pending_pod_that_the_accountant_does_not_answer_is_allowed_unchecked() -> None:
    accountant, node = Accountant(), small_node()
    node.want(burstable("a", "1"))
    asking = replace(describe_claim(burstable("b", "1"), None, "queue"), queue="prod", awaits_queue=True)
    with running_client(accountant) as (client, errors):
        client.submit(replace(report_of(node), pending={"b": asking}))
        ((_, verdict),) = wait_until(lambda: client.answers).values()
        assert (verdict.allowed, verdict.is_unchecked, errors) == (True, True, [])
        client.submit(report_of(node))
        assert client.answers == {}


def test_allowed_running_pod_is_not_checked_again_with_each_report() -> None:
    accountant, node = Accountant(), small_node()
    accountant.more = {"answers": encode_queue_answers({"recheck-0": QueueVerdict(Answer.ALLOWED, "prod")})}
    with running_client(accountant) as (client, _):
        client.set_rechecks({"a": replace(describe_claim(burstable("a", "1"), None, "queue"), queue="prod")})
        for name in "abc":
            node.want(burstable(name, "1"))
            client.submit(report_of(node))
            wait_until(lambda: accountant_matches_report(accountant, node))
        assert client.rechecked["a"][1].allowed
    assert accountant.whole == 2, "the first report, and one dry run"
