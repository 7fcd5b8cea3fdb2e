"""KAI's design of priority-based in-quota reclaim, with the option that grants deserved quota in priority order."""

import click
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.values import QueueShare
from tests.harness.contended_queues import contended_cluster
from tests.parts.queues.manifests import Document, answer, gpu_shares, run
from tests.parts.queues.rules.shares import gpus, requesting_queue

ORDERED = QueueOptions(quota_by_priority=True)
DESIGN = ("--quota-by-priority", "--in-quota-priority")


@pytest.mark.parametrize(
    ("total", "shares", "expected"),
    [
        pytest.param(
            8,
            [
                requesting_queue("high", 6, 6, priority=200),
                requesting_queue("low", 6, 6),
                requesting_queue("last", 6, 6, priority=1),
            ],
            {"high": 6, "low": 2, "last": 0},
            id="high priority in quota, then low priority in quota",
        ),
        pytest.param(
            10,
            [requesting_queue("high", 10, 4, priority=200), requesting_queue("low", 10, 4)],
            {"high": 6, "low": 4},
            id="low priority in quota comes before high priority over quota",
        ),
        pytest.param(
            8,
            [requesting_queue("high", 3, 8, priority=200), requesting_queue("low", 8, 8)],
            {"high": 3, "low": 5},
            id="quota that is not requested goes to the next priority",
        ),
        pytest.param(
            8,
            [requesting_queue("high", 9, -1, 5, priority=200), requesting_queue("low", 8, 8)],
            {"high": 5, "low": 3},
            id="an unlimited quota is bounded by the limit",
        ),
        pytest.param(
            8,
            [requesting_queue("high", 2, 2, priority=200), requesting_queue("a", 8, 8), requesting_queue("b", 4, 4)],
            {"high": 2, "a": 4, "b": 2},
            id="equal priorities share in proportion",
        ),
        pytest.param(
            8,
            [
                requesting_queue("high", 6, 6, priority=200),
                requesting_queue("low", 6, 6),
                requesting_queue("humble", 6, 6, parent="high", priority=1),
                requesting_queue("proud", 3, 3, parent="low", priority=999),
                requesting_queue("other", 3, 3, parent="low"),
            ],
            {"high": 6, "low": 2, "humble": 6, "proud": 2, "other": 0},
            id="priorities are compared among siblings",
        ),
        pytest.param(
            0,
            [requesting_queue("high", 1, 1, priority=200), requesting_queue("idle", 0)],
            {"high": 0, "idle": 0},
            id="no GPUs",
        ),
    ],
)
def test_quota_is_granted_in_priority_order(total: float, shares: list[QueueShare], expected: dict[str, float]) -> None:
    assert gpus(total, *shares, options=ORDERED) == expected


@given(st.integers(0, 40), st.lists(st.tuples(st.integers(0, 12), st.integers(0, 12), st.integers(0, 2)), max_size=6))
def test_priority_ordering_matters_only_when_quotas_exceed_capacity(
    total: int, queues: list[tuple[int, int, int]]
) -> None:
    shares = [
        requesting_queue(f"q{n}", request, quota, priority=rank) for n, (request, quota, rank) in enumerate(queues)
    ]
    ordered = gpus(total, *shares, options=ORDERED)
    if sum(min(request, quota) for request, quota, _ in queues) <= total:
        assert ordered == gpus(total, *shares)
    else:
        assert sum(ordered.values()) == pytest.approx(total)


@pytest.mark.parametrize(
    ("options", "low"), [((), 8), (("--in-quota-priority",), 8), (("--quota-by-priority",), 0), (DESIGN, 0)]
)
def test_quota_by_priority_applies_only_when_explicitly_enabled(options: tuple[str, ...], low: int) -> None:
    assert gpu_shares(answer(contended_cluster(), "status", *options)[1]) == {"high": 8, "low": low}


@pytest.mark.parametrize(
    ("cluster", "options", "victims"),
    [
        pytest.param(contended_cluster(), DESIGN, ["default/running"], id="higher priority reclaims in-quota work"),
        pytest.param(contended_cluster(), DESIGN[:1], [], id="the order alone leaves the quota protected"),
        pytest.param(contended_cluster(high_quota=7), DESIGN, [], id="the reclaimer must stay in quota"),
        pytest.param(contended_cluster(high_priority=100), DESIGN, [], id="the priority must be strictly higher"),
        pytest.param(
            contended_cluster(preemptibility="non-preemptible"), DESIGN, [], id="the victim must be preemptible"
        ),
    ],
)
def test_reclaim_follows_kai_design_examples(
    cluster: list[Document], options: tuple[str, ...], victims: list[str]
) -> None:
    _, output = answer(cluster, "reclaim", "--job", "urgent", *options)
    assert ([each["job"] for each in output["victims"]], output["possible"]) == (victims, bool(victims))


def test_evicted_job_cannot_reclaim_its_resources_back() -> None:
    status, output = answer(contended_cluster(), "simulate", *DESIGN)
    assert (status, [each["job"] for each in output["events"]]) == (0, ["default/urgent"])
    assert list(output["waiting"]) == ["default/running"]


def test_fair_share_explanation_shows_reduced_quota() -> None:
    for name, reduced in (("low", True), ("high", False)):
        options = ("--queue", name, "--quota-by-priority")
        assert ("assigned by priority" in run(contended_cluster(), "status", *options).stdout) is reduced
        rules = [step["rule"] for step in answer(contended_cluster(), "status", *options)[1]]
        assert ("DESERVED_BY_PRIORITY" in rules) is reduced


def test_quota_by_priority_flag_conflicts_with_server_flag() -> None:
    with pytest.raises(click.UsageError, match="--quota-by-priority cannot be used with --server"):
        run([], "check-resize", "--pod", "p", "--quota-by-priority", "--server", "http://127.0.0.1:1")
