"""A pod preempts once, although kube-scheduler retries it before the extender sees its room. Two full nodes."""

import pytest

from pinfold.parts.scheduler.rules.forecast import PREEMPTING
from pinfold.parts.scheduler.rules.placement import PodPlacer
from pinfold.parts.scheduler.rules.preemptions import MEMORY_SECONDS, RETRY_SECONDS
from tests.occupancy.cluster.agents import NOW
from tests.parts.scheduler.rules.kubelets import Node, document, job, pending

URGENT = job("urgent", 4, priority=10)
BOTH, OTHER = {"n1": ["n1-large"], "n2": ["n2-large"]}, {"n2": ["n2-large"]}


@pytest.fixture
def node():
    """The node n1, after the extender has allowed a preemption on either node."""
    placement = PodPlacer()
    nodes = [
        Node(name=name, placement=placement).run(job(f"{name}-large", 4), job(f"{name}-small", 3)) for name in BOTH
    ]
    assert placement.select_victims(pending(URGENT), "", BOTH, NOW) == BOTH
    return nodes[0]


def retry(node, nominated="n1", now=NOW):
    return node.placement.select_victims(pending(URGENT), nominated, OTHER, now)


def woken(node, now):
    node.placement.expire(now)
    return [each.name for each in iter(node.placement.pop_pod_with_room, None)]


@pytest.mark.parametrize("nominated", ["n1", ""], ids=["nominated", "nomination not seen"])
def test_no_further_pod_is_preempted_at_any_stage_of_the_victims_end(node, nominated):
    running = document(node.pods["n1-large"], "n1", containerStatuses=[{"name": "app", "state": {"running": {}}}])
    for step in (
        lambda: None,  # the extender's watch is behind the scheduler's
        lambda: node.terminate("n1-large"),
        lambda: node.placement.put_pod(running, NOW, is_deleted=True),
        lambda: node.end("n1-large", is_shown=False),
        node.reconcile,
        node.report,
    ):
        step()
        assert retry(node, nominated) == {}


def test_pod_preempts_again_if_its_room_is_taken(node):
    node.end("n1-large")
    node.run(job("thief", 4))
    assert retry(node) == OTHER


def test_pod_preempts_again_if_its_victim_is_never_deleted(node):
    assert retry(node) == {}
    assert [woken(node, NOW + each) for each in (1, RETRY_SECONDS + 1, RETRY_SECONDS + 2)] == [[], ["urgent"], []]
    assert woken(node, later := NOW + MEMORY_SECONDS + 1) == ["urgent"]
    assert retry(node, now=later) == OTHER


def test_victim_may_terminate_for_longer_than_the_extender_remembers_it(node):
    node.terminate("n1-large")
    woken(node, later := NOW + MEMORY_SECONDS + 1)
    assert retry(node, now=later) == {}
    node.end("n1-large")
    assert retry(node, now=later) == {}


def test_room_is_kept_although_the_scheduler_drops_the_nomination(node):
    for status in ({"nominatedNodeName": "n1"}, {}):
        node.placement.put_pod(document(URGENT, **status), NOW)
    node.end("n1-large")
    node.reconcile()
    node.report()
    assert node.reason(job("low", 4)) == PREEMPTING
    assert woken(node, NOW + MEMORY_SECONDS + 1) == ["urgent"]
    node.placement.put_pod(document(URGENT), NOW)  # the extender's own update
    assert node.reason(job("low", 4)) == ""


def test_preemption_is_retried_if_the_nodes_report_was_missing():
    node = Node().run(job("grows", 1), job("victim", 4))
    node.resize(job("grows", 2))
    assert node.placement.select_victims(pending(URGENT), "", {"n1": ["victim"]}, NOW) == {}
    assert woken(node, NOW + RETRY_SECONDS + 1) == ["urgent"]


def test_bound_pod_is_forgotten(node):
    node.show(URGENT)
    assert woken(node, NOW + MEMORY_SECONDS + 1) == []
