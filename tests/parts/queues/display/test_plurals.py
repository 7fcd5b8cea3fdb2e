"""Tests that counts in the queue output agree with their nouns."""

from dataclasses import replace

import pytest

from pinfold.parts.queues.accounting.ledger import Ledger, LedgerOptions
from pinfold.parts.queues.rules.quantities import format_amount
from pinfold.parts.queues.values import ResourceName
from tests.parts.queues import build
from tests.parts.queues.accounting.accountants import accountant, report_all_nodes, shown, view
from tests.parts.queues.manifests import node, queue, run, template, workload
from tests.parts.queues.rules.ledgers import directory_of, grow
from tests.parts.queues.simulator import cycles


def test_simulation_pluralizes_round_count() -> None:
    cluster = [node("n1"), queue("team")]
    assert "1 round: no further changes" in run(cluster, "simulate").stdout.splitlines()
    assert "2 rounds: no further changes" in run([*cluster, workload("Job")], "simulate").stdout.splitlines()


@pytest.mark.parametrize(("pods", "text"), [(1, "1 of 1 pending pod"), (2, "1 of 2 pending pods")])
def test_reclaim_pluralizes_pending_pod_count(pods: int, text: str) -> None:
    documents = [node("n1"), queue("team"), workload("Job", parallelism=pods)]
    assert run(documents, "reclaim", "--job", "w").stdout.splitlines()[0].endswith(text)


@pytest.mark.parametrize(("others", "text"), [(11, "and 1 more queue;"), (12, "and 2 more queues;")])
def test_reclaim_pluralizes_omitted_queue_count(others: int, text: str) -> None:
    names = [f"q{number}" for number in range(others)]
    queues = [queue(name, quota=1) for name in ("team", *names)]
    running = [each for name in names for each in cycles.job(name, name, on="n1", gpu=1)]
    documents = [cycles.node(gpu=others), *queues, *running, workload("Job", template(1))]
    assert text in run(documents, "reclaim", "--job", "w").stdout


@pytest.mark.parametrize(
    ("nodes", "missing", "stale"),
    [
        (["a"], "1 node has not reported", "1 stale node, still charged"),
        (["a", "b"], "2 nodes have not reported", "2 stale nodes, still charged"),
    ],
)
def test_page_pluralizes_missing_and_stale_node_counts(nodes: list[str], missing: str, stale: str) -> None:
    whole = view(report_all_nodes(accountant()))
    capture = replace(whole.capture, complete=False, missing=frozenset(nodes), stale_since=dict.fromkeys(nodes, 0.0))
    text = shown(replace(whole, capture=capture))
    assert missing in text
    assert stale in text


@pytest.mark.parametrize(("count", "text"), [(1, "1 limit or quota exceeded"), (2, "2 limits or quotas exceeded")])
def test_page_pluralizes_exceeded_limit_count(count: int, text: str) -> None:
    over = view(report_all_nodes(accountant(), cores=5))
    assert text in shown(replace(over, violations=over.violations[:1] * count))


def test_full_ledger_message_pluralizes_resize_count() -> None:
    directory, limits = directory_of(build.queue("leaf")), LedgerOptions(capacity=1)
    _, ledger = grow(Ledger(), directory, "p1", 1, 2, allocated=0, limits=limits)
    rejected, _ = grow(ledger, directory, "p2", 1, 2, allocated=0, limits=limits)
    assert "with 1 admitted resize in progress" in rejected.message


@pytest.mark.parametrize(("amount", "text"), [(0, "0 bytes"), (1, "1 byte"), (2, "2 bytes")])
def test_memory_amount_pluralizes_bytes(amount: float, text: str) -> None:
    assert format_amount(ResourceName.MEMORY, amount) == text
