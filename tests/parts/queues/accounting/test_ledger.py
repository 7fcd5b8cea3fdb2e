from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.quantity import Quantity
from pinfold.parts.queues.accounting.ledger import (
    Ledger,
    LedgerOptions,
    Reservation,
    admit,
    expire,
    follow,
    rebuild,
    settle,
    with_reserved,
)
from pinfold.parts.queues.accounting.queue_status import StatusWatch
from pinfold.parts.queues.rules.charge import Totals
from pinfold.parts.queues.rules.resize_admission import QueueCharge, ResizeOptions, ResizeReason
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.values import QueueStatus
from tests.parts.queues.build import queue
from tests.parts.queues.pods import pod
from tests.parts.queues.rules.ledgers import cores, directory_of, grow

TIGHT = directory_of(queue("leaf", "dept", cpu=(-1, 10000)), queue("dept", cpu=(-1, 11000)))


def test_two_upsizes_cannot_claim_same_quota() -> None:
    first, ledger = grow(Ledger(), TIGHT, "p1", 2, 4, allocated=8)
    second, after = grow(ledger, TIGHT, "p2", 2, 4, allocated=8)
    assert first.allowed
    assert not second.allowed
    assert after == ledger
    assert second.rejection is not None
    assert (second.rejection.queue, second.rejection.reserved) == ("leaf", 2000)


def test_upsize_is_also_reserved_in_ancestor_queues() -> None:
    wide = directory_of(queue("leaf", "dept"), queue("dept", cpu=(-1, 11000)))
    _, ledger = grow(Ledger(), wide, "p1", 2, 4, allocated=8)
    second, _ = grow(ledger, wide, "p2", 2, 4, allocated=8)
    assert second.rejection is not None
    assert second.rejection.queue == "dept"


def test_reservation_shrinks_as_reports_show_growth() -> None:
    _, ledger = grow(Ledger(), TIGHT, "p1", 2, 4, allocated=4)
    assert with_reserved({}, ledger, TIGHT)["dept"].reserved == cores(2)
    ledger = settle(ledger, {"p1": cores(3), "other": cores(9)})
    assert with_reserved({}, ledger, TIGHT)["dept"].reserved == cores(1)
    assert settle(ledger, {"p1": cores(4)}) == Ledger()
    assert settle(ledger, {}, ["p1"]) == Ledger()
    assert settle(ledger, {"other": cores(1)}) is ledger


def test_reservation_expires() -> None:
    _, ledger = grow(Ledger(), TIGHT, "p1", 2, 4, allocated=8, limits=LedgerOptions(ttl_seconds=60))
    assert expire(ledger, 59) is ledger
    assert expire(ledger, 60) == Ledger()
    answer, _ = grow(ledger, TIGHT, "p2", 2, 4, allocated=8, now=60)
    assert answer.allowed


@pytest.mark.parametrize(
    ("before", "after", "seen", "reserved"),
    [
        pytest.param(4, 6, 2, 4, id="second resize before the first is reported"),
        pytest.param(2, 5, 2, 3, id="two resizes from one size, larger last"),
        pytest.param(2, 3, 2, 2, id="two resizes from one size, smaller last"),
        pytest.param(4, 3, 2, 2, id="downsize retains the earlier reservation"),
    ],
)
def test_repeated_resizes_of_one_pod_share_one_reservation(before: int, after: int, seen: int, reserved: int) -> None:
    _, ledger = grow(Ledger(), TIGHT, "p1", 2, 4, allocated=2)
    answer, ledger = grow(ledger, TIGHT, "p1", before, after, allocated=2, seen=seen)
    assert answer.allowed
    assert ledger.reservations["p1"].held == cores(reserved)


def test_existing_reservation_of_resized_pod_is_not_counted_twice() -> None:
    _, ledger = grow(Ledger(), TIGHT, "p1", 2, 4, allocated=2)
    again, _ = grow(ledger, TIGHT, "p1", 4, 10, allocated=2, seen=2)  # 2 charged + 8 reserved is exactly the limit
    assert again.allowed
    more, _ = grow(ledger, TIGHT, "p1", 4, 11, allocated=2, seen=2)
    assert not more.allowed
    same, _ = grow(ledger, TIGHT, "p1", 2, 10, allocated=2, seen=2)
    assert same.allowed


def test_only_non_preemptible_reservations_count_against_quota() -> None:
    for preemptible, reserved in ((True, 0), (False, 2000)):
        directory = directory_of(queue("leaf", cpu=(10000, -1)), preemptible=preemptible)
        _, ledger = grow(Ledger(), directory, "p1", 2, 4, allocated=2)
        assert with_reserved({}, ledger, directory)["leaf"].reserved_non_preemptible.cpu_millis == reserved


def test_resize_without_growth_reserves_nothing() -> None:
    _, ledger = grow(Ledger(), TIGHT, "p1", 4, 2, allocated=8)
    assert ledger == Ledger()
    old = pod({"cpu": "1"}, scheduler="other", group="")
    answer, ledger = admit(
        Ledger(),
        old,
        pod({"cpu": "9"}, scheduler="other", group=""),
        TIGHT,
        ResizeOptions(),
        LedgerOptions(),
        {},
        cores(1),
        0,
    )
    assert answer.reason is ResizeReason.NOT_MANAGED
    assert ledger == Ledger()


def test_upsize_is_rejected_when_reservation_ledger_is_full() -> None:
    open_queue = directory_of(queue("leaf"))
    limits = LedgerOptions(capacity=2)
    ledger = Ledger()
    for name in ("p1", "p2"):
        _, ledger = grow(ledger, open_queue, name, 1, 2, allocated=0, limits=limits)
    answer, after = grow(ledger, open_queue, "p3", 1, 2, allocated=0, limits=limits)
    assert (answer.allowed, answer.reason) == (False, ResizeReason.LEDGER_FULL)
    assert after == ledger
    assert grow(ledger, open_queue, "p1", 2, 3, allocated=0, limits=limits)[0].allowed
    assert grow(ledger, open_queue, "p3", 2, 1, allocated=0, limits=limits)[0].allowed


def test_rebuilt_ledger_reserves_requests_that_are_not_charged_yet() -> None:
    def make_reservation(target: int, seen: int) -> Reservation:
        return Reservation("prod/p", "leaf", True, cores(target), cores(seen), 100)

    wanted = {
        "grows": make_reservation(4, 2),
        "there": make_reservation(4, 4),
        "smaller": make_reservation(2, 4),
        "most": make_reservation(9, 1),
    }
    assert set(rebuild(Ledger(), wanted).reservations) == {"grows", "most"}


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(1, 6)), max_size=40), st.integers(0, 20), st.booleans())
def test_concurrent_resizes_never_exceed_the_limit(
    requests: list[tuple[int, int]], bound: int, preemptible: bool
) -> None:
    """No report arrives in between: every pod is charged one core all the time."""
    directory = directory_of(
        queue("leaf", "dept"), queue("dept", cpu=(bound * 1000, bound * 1000)), preemptible=preemptible
    )
    ledger, sizes = Ledger(), dict.fromkeys(range(10), 1)
    for number, more in requests:
        before = sizes[number]
        answer, ledger = grow(ledger, directory, f"p{number}", before, before + more, allocated=10, seen=1)
        if answer.allowed:
            sizes[number] += more
    assert sum(sizes.values()) <= max(bound, 10)
    assert with_reserved({}, ledger, directory).get("dept", QueueCharge()).reserved == cores(sum(sizes.values()) - 10)


def test_queue_status_field_is_fallback_for_unreliable_node_reports() -> None:
    found = replace(queue("a"), status=QueueStatus({"cpu": Quantity.parse("5")}))
    tree, _ = build([found])
    totals, watch = Totals(tree), StatusWatch(patience_seconds=60)
    watch.update(totals, 0)
    empty = totals.of("a")
    assert watch.charge(found, empty, complete=False, now=0).allocated == cores(5)
    assert watch.charge(found, empty, complete=True, now=59).allocated == cores(0)
    watch.update(totals, 59)
    assert watch.charge(found, empty, complete=True, now=60).allocated == cores(5)
    assert watch.differing() == {"a": 0}


def test_pods_without_uids_have_separate_reservations() -> None:
    """Manifests may omit the UID; pods are then identified by name."""
    charges, ledger = {"leaf": QueueCharge(cores(8)), "dept": QueueCharge(cores(8))}, Ledger()
    admitted = []
    for name in ("p1", "p2"):
        old, new = (replace(pod({"cpu": str(size)}), uid="", name=name) for size in (2, 4))
        answer, ledger = admit(ledger, old, new, TIGHT, ResizeOptions(), LedgerOptions(), charges, cores(2), 0)
        admitted.append(answer.allowed)
    assert admitted == [True, False]
    assert set(ledger.reservations) == {"prod/p1"}


def test_reservation_moves_when_pod_changes_queue() -> None:
    directory = directory_of(queue("leaf", "dept"), queue("dept"), queue("other"))
    _, ledger = grow(Ledger(), directory, "p1", 2, 4, allocated=2)
    assert follow(ledger, {"p1": ("leaf", True)}) is ledger
    moved = with_reserved({}, follow(ledger, {"p1": ("other", False)}), directory)
    assert moved == {"other": QueueCharge(reserved=cores(2), reserved_non_preemptible=cores(2))}


RESERVATIONS = st.builds(
    Reservation,
    pod=st.just("prod/p"),
    queue=st.sampled_from(["leaf", "dept", "other", "nowhere"]),
    preemptible=st.booleans(),
    target=st.integers(0, 9).map(cores),
    seen=st.integers(0, 9).map(cores),
    expires=st.integers(1, 20).map(float),
)


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.none() | RESERVATIONS, st.integers(0, 20)), max_size=30))
def test_cached_totals_match_sum_of_reservations(
    steps: list[tuple[str, Reservation | None, int]],
) -> None:
    directory = directory_of(queue("leaf", "dept"), queue("dept"), queue("other"))
    ledger = Ledger()
    for uid, reservation, number in steps:
        assert with_reserved({}, ledger, directory) == with_reserved({}, Ledger(ledger.reservations), directory)
        ledger = settle(
            expire(ledger.changed({uid: reservation}), number), {"a": cores(number % 10)}, "d"[number % 2 :]
        )
    assert with_reserved({}, ledger, directory) == with_reserved({}, Ledger(ledger.reservations), directory)
    elsewhere = directory_of(queue("leaf"), queue("dept"))
    assert with_reserved({}, ledger, elsewhere) == with_reserved({}, Ledger(ledger.reservations), elsewhere)
