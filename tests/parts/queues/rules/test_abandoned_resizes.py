"""Tests that the reservation of a resize that never happens is released as soon as the API server shows that."""

from dataclasses import replace

import pytest

from pinfold.model.pod import Pod
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.ledger import SHOW_SECONDS, STORE_SECONDS, Ledger
from pinfold.parts.queues.accounting.ledger_file import encode_head, encode_line, read_journal
from pinfold.parts.queues.accounting.resize_check import decide
from pinfold.parts.queues.rules.charge import NANO
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from tests.parts.queues.accounting.accountants import accountant, full, objects, reported
from tests.parts.queues.accounting.resizes import ask, stored


def two_pods(*, reports: bool = False) -> Accountant:
    """Return an accountant with the pods x and y, each with 2 of the queue's 10 cores."""
    found = accountant(ledger=True)
    found.take_objects(objects(), 0, {uid: stored(uid, 2, 1) for uid in ("x", "y")})
    if reports:
        found.take_report(full("n0", 1, x=reported(2, "x"), y=reported(2, "y")), 0)
    found.objects_seen = 0
    return found


def pass_time(found: Accountant, now: float) -> None:
    found.objects_seen = now
    found.tick(now)


@pytest.mark.parametrize("reports", [False, True], ids=["API server alone", "with a node report"])
@pytest.mark.parametrize(
    "after",
    [
        pytest.param(stored("x", 2, 3), id="reverted immediately"),
        pytest.param(stored("x", 8, 2, actual=2, reason="Infeasible", about=2), id="infeasible"),
        pytest.param(stored("x", 8, 2, actual=2, reason="Infeasible"), id="infeasible, without a generation"),
    ],
)
def test_reservation_of_reverted_resize_is_released_immediately(after: Pod, reports: bool) -> None:
    found = two_pods(reports=reports)
    assert ask(found, stored("x", 2, 1), 8) is ResizeReason.FITS
    assert ask(found, stored("y", 2, 1), 6) is ResizeReason.REJECTED
    found.take_objects(objects(), 2, {"x": after})
    assert not found.ledger.reservations
    assert ask(found, stored("y", 2, 1), 6, now=2) is ResizeReason.FITS


def test_pending_resize_stays_reserved_until_node_reports_it() -> None:
    found = two_pods(reports=True)
    assert ask(found, stored("x", 2, 1), 8) is ResizeReason.FITS
    found.take_objects(objects(), 2, {"x": stored("x", 8, 2, actual=2)})
    pass_time(found, 50)
    assert ask(found, stored("y", 2, 1), 6, now=50) is ResizeReason.REJECTED
    found.take_report(full("n0", 2, x=reported(8, "x"), y=reported(2, "y")), 51)
    assert not found.ledger.reservations


def test_older_infeasible_condition_does_not_release_new_reservation() -> None:
    found = two_pods(reports=True)
    wished = stored("x", 20, 2, actual=2, reason="Infeasible", about=2)
    found.take_objects(objects(), 1, {"x": wished})
    assert ask(found, wished, 8) is ResizeReason.FITS
    found.take_objects(objects(), 2, {"x": stored("x", 8, 3, actual=2, reason="Infeasible", about=2)})
    assert ask(found, stored("y", 2, 1), 6, now=2) is ResizeReason.REJECTED


def test_reservation_is_released_despite_stale_deferred_condition() -> None:
    found = two_pods()
    assert ask(found, stored("x", 2, 1), 8) is ResizeReason.FITS
    found.take_objects(objects(), 2, {"x": stored("x", 2, 2, reason="Deferred", about=1)})  # another change was stored
    assert not found.ledger.reservations


def test_reservation_is_released_if_api_server_never_stores_the_resize() -> None:
    found = two_pods()
    assert ask(found, stored("x", 2, 1), 8, now=1) is ResizeReason.FITS
    pass_time(found, STORE_SECONDS)
    assert ask(found, stored("y", 2, 1), 6, now=STORE_SECONDS) is ResizeReason.REJECTED
    pass_time(found, STORE_SECONDS + 1)
    assert ask(found, stored("y", 2, 1), 6, now=STORE_SECONDS + 1) is ResizeReason.FITS


def test_reservation_is_retained_while_api_server_is_unreachable() -> None:
    found = two_pods()
    assert ask(found, stored("x", 2, 1), 8, now=1) is ResizeReason.FITS
    found.tick(STORE_SECONDS + 60)
    assert ask(found, stored("y", 2, 1), 6, now=STORE_SECONDS + 60) is ResizeReason.REJECTED


def test_reservation_generation_survives_restart() -> None:
    found = two_pods()
    ask(found, stored("x", 2, 1), 8)
    lines = [encode_line(uid, each) for uid, each in found.ledger.reservations.items()]
    again = two_pods()
    again.ledger = Ledger(read_journal(b"".join([encode_head(len(lines)), *lines])).found)
    assert again.ledger == found.ledger
    again.take_objects(objects(), 2, {"x": stored("x", 2, 3)})
    assert not again.ledger.reservations


def test_rebuilt_reservation_is_released_when_resize_is_reverted() -> None:
    found = accountant(ledger=True)
    found.rebuild_ledger(0)
    found.take_objects(replace(objects(), pods=(stored("x", 8, 2, actual=2),)), 0)
    found.take_report(full("n0", 1, x=reported(2, "x")), 1)
    assert found.ledger.reservations["x"].held.cpu_millis == 6 * NANO // 10**6
    found.take_objects(replace(objects(), pods=(stored("x", 2, 3),)), 2)
    assert not found.ledger.reservations


def test_objects_become_outdated_while_api_server_is_unreachable() -> None:
    found = two_pods()
    old, new = stored("x", 2, 1), stored("x", 3, 2, actual=2)
    assert decide(found, old, new, found.options.silent_seconds)[1] is None
    assert found.is_complete(found.options.silent_seconds)
    late = found.options.silent_seconds + 1
    assert decide(found, old, new, late)[1] is not None
    assert not found.is_complete(late)
    assert decide(found, old, stored("x", 99, 2, actual=2), late)[0].reason is ResizeReason.REJECTED


@pytest.mark.parametrize("reports", [False, True], ids=["API server alone", "with a node report"])
def test_upsize_right_after_downsize_reserves_only_uncharged_amount(reports: bool) -> None:
    found = two_pods(reports=reports)
    assert ask(found, stored("x", 1, 2), 8) is ResizeReason.FITS  # 8 + 2 of 10, though x is still charged for 2
    assert ask(found, stored("y", 2, 1), 3) is ResizeReason.REJECTED


@pytest.mark.parametrize("reports", [False, True], ids=["API server alone", "with a node report"])
def test_late_downsize_report_preserves_reservation_of_newer_upsize(reports: bool) -> None:
    found = two_pods(reports=reports)
    assert ask(found, stored("x", 1, 2), 2) is ResizeReason.FITS
    found.take_report(full("n0", 2, x=reported(2, "x"), y=reported(2, "y")), 1)  # predates the downsize
    found.take_report(full("n0", 3, x=reported(1, "x"), y=reported(2, "y")), 1)
    assert ask(found, stored("y", 2, 1), 9) is ResizeReason.REJECTED
    assert ask(found, stored("y", 2, 1), 8) is ResizeReason.FITS


def test_report_from_before_a_downsize_does_not_complete_the_next_upsize() -> None:
    def list_pods(x: Pod, now: float) -> None:
        found.take_objects(objects(pods=(x, stored("y", 2, 1))), now)

    found = accountant(ledger=True)  # without a watch of the pods, their nodes' reports count
    list_pods(stored("x", 2, 2), 0)
    found.take_report(full("n0", 1, x=reported(8, "x"), y=reported(2, "y")), 0)  # predates the downsize
    assert ask(found, stored("x", 2, 2), 8) is ResizeReason.FITS
    list_pods(stored("x", 8, 3, actual=2), 2)
    found.take_report(full("n0", 2, x=reported(2, "x"), y=reported(2, "y")), 3)
    assert ask(found, stored("y", 2, 1), 3, now=3) is ResizeReason.REJECTED


def test_resize_check_prefers_node_report_to_outdated_pod_status() -> None:
    found = accountant(ledger=True, taken=replace(objects(), pods=(stored("x", 2, 1), stored("y", 2, 1))))
    found.take_report(full("n0", 2, x=reported(1, "x"), y=reported(2, "y")), 1)
    assert ask(found, stored("y", 2, 1), 9) is ResizeReason.FITS  # uses the core that x has released
    assert ask(found, stored("x", 1, 2, actual=2), 2) is ResizeReason.REJECTED


def test_reservation_is_released_when_pod_regains_its_previous_size() -> None:
    found = two_pods()
    assert ask(found, stored("x", 1, 2), 2) is ResizeReason.FITS
    assert found.ledger.reservations
    found.take_objects(objects(), 2, {"x": stored("x", 2, 3)})
    assert not found.ledger.reservations


def test_review_of_outdated_pod_generation_reserves_nothing() -> None:
    found = two_pods()
    found.take_objects(objects(), 1, {"x": stored("x", 3, 2)})
    # cannot be stored, because the API server has a newer pod
    assert ask(found, stored("x", 2, 1), 8) is ResizeReason.FITS
    assert not found.ledger.reservations
    assert ask(found, stored("x", 3, 2), 8) is ResizeReason.FITS
    assert found.ledger.reservations


def test_reservation_of_nonexistent_pod_is_released() -> None:
    found = two_pods(reports=True)
    assert ask(found, stored("gone", 2, 1), 6) is ResizeReason.FITS
    pass_time(found, 1 + SHOW_SECONDS)
    assert not found.ledger.reservations
