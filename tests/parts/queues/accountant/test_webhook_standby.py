"""Tests that a standby's webhook never checks growth against its own state, and reports why."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.parts.queues.accountant.metrics import QUEUE_SERIES, REVIEWS
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.webhook import PATH, ResizeWebhook
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.ledger import LedgerOptions
from pinfold.status.series import Counters
from pinfold.support.servers.routes import Request
from tests.parts.queues.accountant.clusters import pod, report, review, service, upsize

WHY = "lease pinfold/queues is held by b"


def nearly_full_service() -> AccountantService:
    """Return an accountant with 8 of 10 cores allocated."""
    found = service(AccountantOptions(ledger=LedgerOptions()))
    found.apply_node_report(report(1, {"p1": 4.0, "p2": 4.0}))
    return found


def send_review(
    found: AccountantService,
    body: bytes,
    standby: Callable[[], str],
    counters: Counters | None = None,
    *,
    fail_open: bool,
) -> dict[str, Any]:
    hook = ResizeWebhook(found, counters or Counters(QUEUE_SERIES), fail_open=fail_open, standby_reason=standby)
    answer = asyncio.run(hook.handle_review(Request(PATH, method="POST", body=body)))
    response: dict[str, Any] = json.loads(answer.body)["response"]
    return response


@pytest.mark.parametrize("after", ["5", "99"], ids=["would fit", "would not fit"])
def test_standby_does_not_check_growth_against_its_own_ledger(after: str) -> None:
    found, counters = nearly_full_service(), Counters(QUEUE_SERIES)
    opened = send_review(found, upsize("p1", "4", after), lambda: WHY, counters, fail_open=True)
    assert opened["allowed"]
    assert opened["warnings"] == [f"pinfold: admitted without a queue quota check: {WHY}"]
    closed = send_review(found, upsize("p1", "4", after), lambda: WHY, counters, fail_open=False)
    assert (closed["allowed"], closed["status"]["code"]) == (False, 503)
    assert closed["status"]["message"] == f"resize rejected: pod prod/p1: cannot be checked: {WHY}; try again later"
    assert found.get_shard_view().capture.ledger.reservations == {}
    (reviews,) = [counts for series, counts in counters.totals() if series.name == REVIEWS]
    counts = {labels: count for labels, count in reviews.items() if count}
    assert counts == {("admitted", "STANDBY"): 1, ("rejected", "STANDBY"): 1}


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(review(pod("p1", "4"), pod("p1", "1")), id="downsize"),
        pytest.param(upsize("p1", "4", "99", subResource="status"), id="no resize"),
        pytest.param(
            review(pod("p1", "4", scheduler="other", group=""), pod("p1", "99", scheduler="other", group="")),
            id="not scheduled by KAI",
        ),
    ],
)
def test_standby_admits_reviews_that_need_no_accounting(body: bytes) -> None:
    response = send_review(nearly_full_service(), body, lambda: WHY, fail_open=False)
    assert response["allowed"]
    assert "warnings" not in response


@pytest.mark.parametrize(
    "said",
    [
        pytest.param(["", WHY], id="lease lost during the decision"),
        pytest.param([WHY, ""], id="lease acquired during the decision"),
    ],
)
def test_resize_is_rejected_if_leadership_changes_during_review(said: list[str]) -> None:
    left = iter(said)
    response = send_review(nearly_full_service(), upsize("p1", "4", "5"), lambda: next(left), fail_open=False)
    assert not response["allowed"]
    assert WHY in response["status"]["message"]


@pytest.mark.parametrize("after", ["5", "3"], ids=["growth", "a shrink"])
@pytest.mark.parametrize(("standby", "last"), [(WHY, True), ("", False)])
def test_standby_closes_the_connection(standby: str, last: bool, after: str) -> None:
    hook = ResizeWebhook(nearly_full_service(), Counters(QUEUE_SERIES), standby_reason=lambda: standby)
    answer = asyncio.run(hook.handle_review(Request(PATH, method="POST", body=upsize("p1", "4", after))))
    assert answer.last is last
