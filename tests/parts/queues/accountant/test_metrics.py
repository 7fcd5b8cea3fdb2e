"""Tests that metrics cached between scrapes always equal freshly rendered ones."""

from typing import Any

import pytest

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, QueueGauges, QueueMetrics
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.pods.formats.pods import decode_pod
from pinfold.status.series import Counters
from tests.parts.queues.accountant.clusters import Clock, node, pod, pod_group, queue, report, service

TREE = [queue("dept"), queue("leaf", "dept", 8000, 4000), queue("other", "dept")]


def objects(*queues: dict[str, Any]) -> QueueObjects:
    return decode_objects([*(queues or TREE), pod_group("pg", "leaf"), node("n1"), node("n2")])


def with_display_name(document: dict[str, Any], name: str) -> dict[str, Any]:
    return {**document, "spec": {**document["spec"], "displayName": name}}


class ScrapedAccountant:
    """An accountant with a ledger, and one metrics renderer that is reused for all scrapes."""

    def __init__(self) -> None:
        self.clock = Clock()
        options = AccountantOptions(ledger=LedgerOptions(), silent_seconds=10)
        self.service: AccountantService = service(options, clock=self.clock, objects=objects())
        self.counters = Counters(QUEUE_SERIES)
        self.metrics = QueueMetrics(self.service, self.counters)

    def text(self) -> str:
        kept = self.metrics.render_metrics().decode()
        assert kept == QueueMetrics(self.service, self.counters).render_metrics().decode()
        return kept


@pytest.fixture
def scraped() -> ScrapedAccountant:
    """Return an accountant that has reports from both nodes and was scraped once."""
    found = ScrapedAccountant()
    for name in ("n1", "n2"):
        found.service.apply_node_report(report(1, {"p1": 2.0} if name == "n1" else {}, node_name=name))
    found.text()
    return found


def test_metrics_reflect_node_reports(scraped: ScrapedAccountant) -> None:
    assert 'pinfold_queue_allocated{queue="leaf",resource="cpu"} 2\n' in scraped.text()
    scraped.service.apply_node_report(report(2, {"p1": 3.5}))
    text = scraped.text()
    assert 'pinfold_queue_allocated{queue="leaf",resource="cpu"} 3.5\n' in text
    assert 'pinfold_queue_allocated{queue="dept",resource="cpu"} 3.5\n' in text


def test_metrics_reflect_reservation_and_its_release(scraped: ScrapedAccountant) -> None:
    old, new = decode_pod(pod("p1", "2")), decode_pod(pod("p1", "3"))
    assert scraped.service.review_resize(old, new).answer.allowed
    assert 'pinfold_queue_reserved{queue="dept",resource="cpu"} 1\n' in scraped.text()
    scraped.service.apply_node_report(report(2, {"p1": 3.0}))
    assert 'pinfold_queue_reserved{queue="dept",resource="cpu"} 0\n' in scraped.text()


def test_metrics_reflect_stale_node_and_its_recovery(scraped: ScrapedAccountant) -> None:
    assert "pinfold_queue_stale{" not in scraped.text()
    scraped.clock.now += 11
    scraped.service.run_periodic_tasks()
    assert 'pinfold_queue_stale{queue="dept",resource="cpu"} 2\n' in scraped.text()
    scraped.service.apply_node_report(report(2, {"p1": 2.0}))
    assert "pinfold_queue_stale{" not in scraped.text()


def test_metrics_reflect_added_and_deleted_queues(scraped: ScrapedAccountant) -> None:
    scraped.service.apply_object_changes(objects(*TREE, queue("new", "dept")))
    assert 'pinfold_queue_limit{queue="new",resource="cpu"} -1\n' in scraped.text()
    scraped.service.apply_object_changes(objects(*TREE[:2]))
    text = scraped.text()
    assert 'queue="new"' not in text
    assert 'queue="other"' not in text


def test_metrics_reflect_changed_display_name_limit_or_parent(scraped: ScrapedAccountant) -> None:
    scraped.service.apply_object_changes(
        objects(TREE[0], with_display_name(queue("leaf", "dept", 9000), "Leaves"), TREE[2])
    )
    text = scraped.text()
    assert 'queue_info{queue_name="leaf",queue_metadata_name="leaf",queue_display_name="Leaves"} 1\n' in text
    assert 'queue_display_name="leaf"' not in text
    assert 'pinfold_queue_limit{queue="leaf",resource="cpu"} 9\n' in text
    scraped.service.apply_object_changes(objects(TREE[0], queue("leaf", "other"), TREE[2]))
    assert 'pinfold_queue_allocated{queue="other",resource="cpu"} 2\n' in scraped.text()


def test_unchanged_metric_families_are_not_rendered_again(scraped: ScrapedAccountant) -> None:
    gauges = QueueGauges()
    before = gauges.render_gauges(scraped.service.get_shard_view())
    scraped.service.apply_node_report(report(2, {"p1": 3.0}))
    after = gauges.render_gauges(scraped.service.get_shard_view())
    anew = [text.split()[2].decode() for text, old in zip(after, before, strict=True) if text is not old]
    assert "pinfold_queue_allocated" in anew
    assert not {"queue_info", "pinfold_queue_limit", "pinfold_queue_quota", "pinfold_queue_stale"} & set(anew)
