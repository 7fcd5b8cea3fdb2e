"""Tests of leader election over real connections, with an API server that is healthy, slow, faulty or disconnecting."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from pinfold.parts.queues.accountant.lease import LeaseCandidate, LeaseName, seconds_since_boot
from pinfold.parts.queues.accounting.election import ElectionOptions
from pinfold.support.kube.access import ConnectionSettings
from tests.harness.faults import crash_once
from tests.harness.waiting import wait_until
from tests.parts.queues.accountant.leases import PATH, LeaseStore, serve_leases
from tests.support.kube.servers import Answer, Asked, RunningHTTPServer

NAME = LeaseName("pinfold", "queues")


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@contextmanager
def make_candidate(
    part: RunningHTTPServer,
    identity: str = "a",
    *,
    clock: Callable[[], float] = seconds_since_boot,
    began: Callable[[], None] = lambda: None,
    lease_seconds: int = 15,
    renew_seconds: float = 10.0,
) -> Iterator[LeaseCandidate]:
    options = ElectionOptions(identity, lease_seconds, renew_seconds, retry_seconds=0.02)
    candidate = LeaseCandidate(ConnectionSettings(part.url), NAME, options, clock)
    candidate.start(began)
    try:
        yield candidate
    finally:
        candidate.stop()


@pytest.fixture
def store() -> LeaseStore:
    return LeaseStore()


def test_candidate_acquires_renews_and_releases_free_lease(store: LeaseStore) -> None:
    store.put("", 1, leaseTransitions=4, strategy="OldestEmulationVersion")
    with serve_leases(store) as part:
        with make_candidate(part) as candidate:
            wait_until(lambda: candidate.leadership_term() == 1)
            first = store.spec()
            assert (first["holderIdentity"], first["leaseDurationSeconds"], first["leaseTransitions"]) == ("a", 15, 5)
            assert first["strategy"] == "OldestEmulationVersion", "unknown fields are preserved"
            wait_until(lambda: store.spec()["renewTime"] != first["renewTime"])
            assert store.spec()["acquireTime"] == first["acquireTime"]
            assert candidate.standby_reason() == ""
        assert (store.holder(), store.spec()["leaseDurationSeconds"]) == ("", 1)
        assert candidate.leadership_term() == 0


def test_candidate_creates_missing_lease_and_waits_before_acquiring_it(store: LeaseStore) -> None:
    clock = Clock()
    with serve_leases(store) as part, make_candidate(part, clock=clock) as candidate:
        wait_until(lambda: "has no holder" in candidate.standby_reason())
        assert candidate.standby_reason() == "lease pinfold/queues has no holder and can be acquired in 15 s"
        assert store.spec().keys() == {"holderIdentity", "leaseDurationSeconds", "renewTime", "leaseTransitions"}
        clock.now += 14
        part.asked.clear()
        wait_until(lambda: len(part.asked) > 2)
        assert (store.holder(), candidate.leadership_term()) == ("", 0)
        clock.now += 1
        wait_until(lambda: candidate.leadership_term() == 1)
        assert store.spec()["leaseTransitions"] == 1


def test_failure_to_create_lease_is_reported(store: LeaseStore) -> None:
    def fault_hook(asked: Asked, to: Answer) -> bool:
        if asked.method == "POST":
            forbidden(asked, to)
        return asked.method == "POST"

    store.fault_hook = fault_hook
    with serve_leases(store) as part, make_candidate(part) as candidate:
        wait_until(lambda: "403" in candidate.standby_reason())
        assert candidate.standby_reason().startswith("lease pinfold/queues does not exist yet; ")


def test_lease_expiry_is_measured_with_local_clock(store: LeaseStore) -> None:
    store.put("b", 15, renewTime="1999-01-01T00:00:00.000000Z")
    clock = Clock()
    with serve_leases(store) as part, make_candidate(part, clock=clock) as candidate:
        wait_until(lambda: "held by b" in candidate.standby_reason())
        clock.now += 14
        part.asked.clear()
        wait_until(lambda: len(part.asked) > 2)
        assert store.holder() == "b"
        assert candidate.standby_reason() == "lease pinfold/queues is held by b, last renewed 14 s ago"
        store.put("b", 15, renewTime="2000-01-01T00:00:00.000000Z")
        part.asked.clear()
        wait_until(lambda: len(part.asked) > 2)
        clock.now += 14
        assert store.holder() == "b"
        clock.now += 1
        wait_until(lambda: candidate.leadership_term() == 1)
        assert (store.holder(), store.spec()["leaseTransitions"]) == ("a", 1)


def test_only_one_candidate_leads_at_a_time(store: LeaseStore) -> None:
    store.put("")
    with serve_leases(store) as part:
        holds = [make_candidate(part, name) for name in "abcd"]
        candidates = [each.__enter__() for each in holds]
        for left in range(4, 0, -1):
            wait_until(lambda: any(each.leadership_term() for each in candidates))
            (holder,) = [index for index, each in enumerate(candidates) if each.leadership_term()]
            candidates.pop(holder)
            holds.pop(holder).__exit__(None, None, None)
            assert len(holds) == left - 1
        assert store.spec()["leaseTransitions"] == 4


def conflict(asked: Asked, to: Answer) -> None:
    to.json({"kind": "Status", "message": "the object has been modified"}, 409)


def server_error(asked: Asked, to: Answer) -> None:
    to.json({"kind": "Status", "message": "etcdserver: leader changed"}, 500)


def forbidden(asked: Asked, to: Answer) -> None:
    to.json({"kind": "Status", "message": "leases is forbidden"}, 403)


def cut_connection(asked: Asked, to: Answer) -> None:
    to.open()


def malformed_lease(asked: Asked, to: Answer) -> None:
    to.json({"kind": "Lease", "spec": 7})


def lease_without_version(asked: Asked, to: Answer) -> None:
    to.json({"kind": "Lease", "metadata": {}, "spec": {"holderIdentity": "a"}})


@pytest.mark.parametrize("method", ["GET", "PUT"])
@pytest.mark.parametrize(
    "answer", [conflict, server_error, forbidden, cut_connection, malformed_lease, lease_without_version]
)
def test_leader_steps_down_until_renewal_succeeds_again(
    store: LeaseStore, method: str, answer: Callable[[Asked, Answer], None]
) -> None:
    store.put("")
    clock, terms = Clock(), list[int]()
    wrong = threading.Event()

    def fault_hook(asked: Asked, to: Answer) -> bool:
        if wrong.is_set() and asked.method == method:
            answer(asked, to)
            return True
        return False

    store.fault_hook = fault_hook
    with serve_leases(store) as part, make_candidate(part, clock=clock, began=lambda: terms.append(1)) as candidate:
        wait_until(lambda: candidate.leadership_term() == 1)
        wrong.set()
        part.asked.clear()
        wait_until(lambda: [each.method for each in part.asked].count(method) > 2)
        assert candidate.leadership_term() == 1
        clock.now += 10
        assert candidate.leadership_term() == 0, "leadership expires by the clock, even if the thread is blocked"
        assert "not renewed within 10 s" in candidate.standby_reason()
        wrong.clear()
        wait_until(lambda: candidate.leadership_term() == 2)
        wait_until(lambda: len(terms) == 2)


def test_request_timeout_is_shorter_than_renew_deadline(store: LeaseStore) -> None:
    store.put("")
    clock, slow = Clock(), threading.Event()
    go_on = threading.Event()

    def fault_hook(asked: Asked, to: Answer) -> bool:
        if slow.is_set() and asked.method == "PUT":
            go_on.wait(20)
        return False

    store.fault_hook = fault_hook
    with serve_leases(store) as part, make_candidate(part, clock=clock, renew_seconds=0.6) as candidate:
        wait_until(lambda: candidate.leadership_term() == 1)
        slow.set()
        clock.now += 1
        wait_until(lambda: "timed out after 0.2 s" in candidate.standby_reason())
        slow.clear()
        go_on.set()
        wait_until(lambda: candidate.leadership_term() == 2)


def test_candidate_retries_lease_update_when_response_is_lost(store: LeaseStore) -> None:
    store.put("")
    lost = threading.Event()

    def fault_hook(asked: Asked, to: Answer) -> bool:
        if asked.method == "PUT" and not lost.is_set():
            store.apply(asked)
            lost.set()
            return True
        return False

    store.fault_hook = fault_hook
    with serve_leases(store) as part, make_candidate(part) as candidate:
        wait_until(lambda: candidate.leadership_term() == 1)
        assert [each.method for each in part.asked].count("PUT") >= 2
        assert store.holder() == "a"


def test_leadership_is_lost_when_another_candidate_acquires_lease(store: LeaseStore) -> None:
    store.put("")
    with serve_leases(store) as part, make_candidate(part) as candidate:
        wait_until(lambda: candidate.leadership_term() == 1)
        store.put("b", 3600)
        wait_until(lambda: candidate.leadership_term() == 0)
        assert "held by b" in candidate.standby_reason()
    assert store.holder() == "b", "another holder's lease is not released"


@pytest.mark.parametrize("is_renewal", [False, True], ids=["acquisition", "renewal"])
@pytest.mark.parametrize("stored", ["before the read", "before the release", "after the stop"])
def test_stop_releases_lease_whenever_the_interrupted_write_is_stored(
    store: LeaseStore, stored: str, is_renewal: bool
) -> None:
    """Closing the connection does not withdraw a request that the API server has received."""
    store.put("")
    interrupted, end = list[Asked](), threading.Event()

    def store_interrupted_write(moment: str) -> None:
        if moment == stored:
            store.apply(interrupted[0])

    def fault_hook(asked: Asked, to: Answer) -> bool:
        if asked.method == "GET":
            if interrupted:
                store_interrupted_write("before the read")
        elif not asked.body["spec"]["holderIdentity"]:
            store_interrupted_write("before the release")
        elif not is_renewal or store.holder():
            interrupted.append(asked)
            end.wait()
            return True
        return False

    store.fault_hook = fault_hook
    with serve_leases(store) as part, ExitStack() as stack:
        stack.callback(end.set)
        with make_candidate(part, lease_seconds=3600, renew_seconds=1800):
            wait_until(lambda: interrupted)
        store.apply(interrupted[0])  # a conflict, unless the Lease is unchanged
        assert (store.holder(), store.spec()["leaseDurationSeconds"]) == ("", 1)


@pytest.mark.parametrize("answer", [server_error, cut_connection])
def test_failed_release_is_repeated(store: LeaseStore, answer: Callable[[Asked, Answer], None]) -> None:
    store.put("")
    failed = threading.Event()

    def fault_hook(asked: Asked, to: Answer) -> bool:
        if asked.method == "GET" or asked.body["spec"]["holderIdentity"] or failed.is_set():
            return False
        failed.set()
        answer(asked, to)
        return True

    store.fault_hook = fault_hook
    with serve_leases(store) as part, make_candidate(part) as candidate:
        wait_until(candidate.leadership_term)
    assert (failed.is_set(), store.holder()) == (True, "")


def test_stop_does_not_wait_long_for_unresponsive_server(store: LeaseStore) -> None:
    store.put("")
    dead, end = threading.Event(), threading.Event()

    def fault_hook(asked: Asked, to: Answer) -> bool:
        return dead.is_set() and not end.wait(20)

    store.fault_hook = fault_hook
    with serve_leases(store) as part:
        with make_candidate(part, clock=Clock(), renew_seconds=0.6) as candidate:
            wait_until(lambda: candidate.leadership_term() == 1)
            dead.set()
        assert store.holder() == "a", "it runs out"
        end.set()


def test_lease_url_path_includes_lease_name() -> None:
    assert NAME.path == f"{PATH}/queues"


def test_leadership_callback_is_retried_after_it_raises(store: LeaseStore) -> None:
    store.put("", 1)
    calls = []
    with (
        serve_leases(store) as part,
        make_candidate(part, began=crash_once(lambda: calls.append("began"))) as candidate,
    ):
        wait_until(lambda: calls)
        assert (calls, candidate.leadership_term()) == (["began"], 1)
