"""The agent removes its startup taint and no other, and says why if it cannot."""

import threading
from contextlib import contextmanager

import pytest

from pinfold.daemon.publish.taint_remover import StartupTaintRemover, poll_seconds
from pinfold.model.problems import Problem
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from tests.daemon.publish.tainted_node import DEDICATED, STARTUP, TaintedNode
from tests.harness.waiting import wait_for_value, wait_until
from tests.support.kube.servers import served

UNREACHABLE = {"key": "node.kubernetes.io/unreachable", "effect": "NoExecute", "timeAdded": "2026-01-01T00:00:00Z"}


@contextmanager
def removing(answer, get_reason=lambda: None, timeout_seconds=30.0):
    with served(answer) as server:
        client = HTTPClient(ConnectionSettings(server.url, timeout_seconds=timeout_seconds))
        remover = StartupTaintRemover(client, "n1", get_reason, lambda: None)
        remover.worker.start()
        try:
            yield remover
        finally:
            remover.worker.stop()
    assert (remover.worker.is_alive(), remover.worker.crash_error) == (False, "")


def test_taint_is_removed_with_any_value_and_effect_and_other_taints_stay():
    similar = STARTUP | {"key": f"{STARTUP['key']}-2"}
    node = TaintedNode([STARTUP, UNREACHABLE, STARTUP | {"effect": "NoExecute", "value": "true"}, similar])
    with removing(node.answer) as remover:
        wait_for_value(lambda: (node.taints, remover.is_tainted), ([UNREACHABLE, similar], False))
    assert (len(node.patches), remover.problem) == (1, None)


def test_taint_stays_while_there_is_a_reason():
    node, reasons = TaintedNode([STARTUP]), [Problem("it rains")]
    with removing(node.answer, lambda: reasons[-1]) as remover:
        wait_until(lambda: str(remover.problem).endswith("because it rains"))
        reasons.append(Problem("it snows"))
        wait_until(lambda: str(remover.problem).endswith("because it snows"))
        assert (remover.is_tainted, node.patches) == (True, [])
        reasons.append(None)
        wait_for_value(lambda: (node.taints, remover.problem), ([], None))


def test_problem_ends_when_an_administrator_removes_the_taint():
    node = TaintedNode([STARTUP])
    with removing(node.answer, lambda: Problem("it rains")) as remover:
        wait_until(lambda: remover.problem)
        node.taints = []
        wait_for_value(lambda: (remover.is_tainted, remover.problem), (False, None))


def test_taint_that_another_program_adds_during_the_removal_stays():
    node = TaintedNode([STARTUP])
    node.before_patch = lambda: node.add(DEDICATED) if len(node.patches) == 1 else None
    with removing(node.answer):
        wait_until(lambda: node.patches and STARTUP not in node.taints)
    assert node.taints == [DEDICATED]


@pytest.mark.parametrize("taints", [None, [DEDICATED]], ids=["not registered", "not tainted"])
def test_node_is_not_written_until_the_taint_appears(taints):
    node = TaintedNode(taints)
    with removing(node.answer) as remover:
        wait_until(lambda: node.reads)
        assert (node.patches, remover.problem) == ([], None)
        node.add(STARTUP)
        wait_for_value(lambda: node.taints, taints or [])


@pytest.mark.parametrize(
    ("status", "message", "hint"),
    [
        (403, 'nodes "n1" is forbidden: User "pinfold" cannot patch resource "nodes"', "allow the agent to patch"),
        (422, "ValidatingAdmissionPolicy 'pinfold-own-node' denied request", "the agent retries"),
    ],
)
def test_denied_removal_is_a_problem_until_it_succeeds(status, message, hint):
    node = TaintedNode([STARTUP], before_patch=lambda: (status, message))
    with removing(node.answer) as remover:
        wait_until(lambda: f"{message} ({hint}" in str(remover.problem))
        assert remover.problem.remedy.startswith(hint)
        assert remover.is_tainted
        node.before_patch = lambda: None
        wait_for_value(lambda: (node.taints, remover.problem), ([], None))


def test_taint_that_a_webhook_restores_is_a_problem():
    node = TaintedNode([STARTUP])
    node.after_patch = lambda: node.add(STARTUP)
    with removing(node.answer) as remover:
        wait_until(lambda: "has restored the taint" in str(remover.problem))


@pytest.mark.parametrize(("status", "body"), [(403, {"message": "forbidden"}), (200, {"items": []}), (200, [])])
def test_node_that_cannot_be_read_is_logged_once_and_is_no_problem(status, body, caplog):
    reads = []

    def answer(asked, to):
        reads.append(asked)
        to.json(body, status)

    with removing(answer) as remover:
        wait_until(lambda: len(reads) > 2)
    assert (remover.is_tainted, remover.problem) == (False, None)
    assert caplog.messages == ["cannot check for a startup taint"]


@contextmanager
def hanging_patches():
    release = threading.Event()
    try:
        yield TaintedNode([STARTUP], before_patch=lambda: release.wait() and (504, "timeout"))
    finally:
        release.set()


def test_removal_is_repeated_after_the_api_server_has_hung():
    with hanging_patches() as node, removing(node.answer, timeout_seconds=0.3) as remover:
        wait_until(lambda: "timed out" in str(remover.problem))
        node.before_patch = lambda: None
        wait_for_value(lambda: node.taints, [])


def test_hanging_api_server_does_not_delay_the_shutdown():
    with hanging_patches() as node, removing(node.answer) as remover:
        wait_until(lambda: node.patches)
        remover.worker.stop()
        assert not remover.worker.is_alive()


def test_node_is_read_often_at_first_and_then_twice_a_minute():
    assert [poll_seconds(uptime) for uptime in (0, 20, 120, 86400)] == [1, 5, 30, 30]
