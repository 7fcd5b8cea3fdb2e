"""Tests that leader election never has two leaders under network and clock faults, and recovers afterwards."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from heapq import heappop, heappush
from itertools import pairwise
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pinfold.parts.queues.accounting.election import (
    ElectionOptions,
    Standing,
    claim,
    next_standing,
    release,
    remaining,
    written,
)
from pinfold.parts.queues.formats.lease import LeaseRecord

A, B = ElectionOptions("a"), ElectionOptions("b")
WALL, MOMENT = 1_800_000_000.0, "2027-01-15T08:00:00.000000Z"


def held_by(holder: str, version: str = "1", seconds: int = 15, renewed: str = "then") -> LeaseRecord:
    return LeaseRecord(holder, seconds, "once", renewed, 3, version)


GIVEN_BACK = held_by("", seconds=1)
MADE = LeaseRecord("", 15, "", "then", 0, "1")


def after_reading(found: LeaseRecord | None, now: float = 0.0, standing: Standing | None = None) -> Standing:
    return next_standing(standing or Standing(), found, A, now)


@pytest.mark.parametrize(
    ("found", "seconds"),
    [
        pytest.param(held_by("b"), 15, id="another holder's lease duration is respected"),
        pytest.param(held_by("b", seconds=40), 40, id="even if longer than the local duration"),
        pytest.param(held_by("b", seconds=0), 15, id="local duration is the default"),
        pytest.param(GIVEN_BACK, 0, id="released lease is acquired immediately"),
        pytest.param(MADE, 15, id="lease that never had a holder must expire"),
        pytest.param(replace(MADE, duration_seconds=1), 1, id="even with a short duration"),
        pytest.param(held_by(""), 15, id="lease with holder removed must expire"),
        pytest.param(LeaseRecord("", 0, "", "", 0, "1"), 15, id="manually created lease must expire"),
        pytest.param(held_by("a"), 0, id="own lease is renewed immediately"),
        pytest.param(None, 0, id="missing lease is created immediately"),
    ],
)
def test_lease_can_be_claimed_only_when_free_or_expired(found: LeaseRecord | None, seconds: float) -> None:
    standing = after_reading(found, 100.0)
    assert remaining(standing, A, 100.0) == seconds
    if seconds:
        assert claim(standing, A, 100.0 + seconds - 0.001, WALL) is None
    assert claim(standing, A, 100.0 + seconds, WALL) is not None


def test_lease_is_not_claimed_before_first_read() -> None:
    assert claim(Standing(), A, 1e9, WALL) is None


def test_expiry_timer_restarts_when_lease_changes() -> None:
    standing = after_reading(held_by("b", "2"), 14.0, after_reading(held_by("b", "1"), 0.0))
    assert claim(standing, A, 28.9, WALL) is None
    assert claim(after_reading(held_by("b", "2"), 28.9, standing), A, 29.0, WALL) is not None


def test_timestamps_of_other_machines_are_ignored() -> None:
    for renewed in ("1970-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z", "", "soon"):
        assert remaining(after_reading(held_by("b", renewed=renewed)), A, 5.0) == 10.0


def test_renew_deadline_counts_from_time_request_was_sent() -> None:
    standing = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=1.0, now=4.0)
    assert (standing.holds(10.9), standing.holds(11.0), standing.term) == (True, False, 1)
    assert (standing.seen, standing.seen_since) == (held_by("a", "2"), 4.0)
    for now in (11.0, 12.0):
        late = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=1.0, now=now)
        assert (late.holds(now), late.term) == (False, 0)


def test_renewal_after_leadership_expired_starts_new_term() -> None:
    standing = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=0.0, now=0.0)
    assert written(standing, held_by("a", "3"), A, sent=9.0, now=9.9).term == 1
    assert written(standing, held_by("a", "3"), A, sent=9.0, now=10.0).term == 2


def test_seeing_another_holder_revokes_leadership_immediately() -> None:
    standing = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=0.0, now=0.0)
    assert not after_reading(held_by("b", "3"), 1.0, standing).holds(1.0)


def test_holder_recreates_deleted_lease_immediately() -> None:
    standing = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=0.0, now=0.0)
    gone = after_reading(None, 2.0, standing)
    assert gone.holds(2.0)
    assert claim(gone, A, 2.0, WALL) == LeaseRecord("a", 15, MOMENT, MOMENT, 0)
    assert claim(gone, A, 10.0, WALL) == LeaseRecord("", 15, "", MOMENT, 0)


def test_newly_created_lease_cannot_be_acquired_until_it_expires() -> None:
    made = claim(after_reading(None, 1.0), A, 1.0, WALL)
    assert made == LeaseRecord("", 15, "", MOMENT, 0)
    standing = written(after_reading(None, 1.0), replace(made, version="1"), A, sent=1.0, now=3.0)
    assert (standing.holds(3.0), standing.term, remaining(standing, A, 3.0)) == (False, 0, 15.0)


def test_leader_reacquires_lease_recreated_by_another_candidate() -> None:
    standing = written(after_reading(GIVEN_BACK), held_by("a", "2"), A, sent=0.0, now=0.0)
    made = after_reading(MADE, 2.0, standing)
    assert made.holds(2.0)
    assert claim(made, A, 2.0, WALL) == LeaseRecord("a", 15, MOMENT, MOMENT, 1, "1")
    assert claim(made, A, 10.0, WALL) is None
    assert not after_reading(GIVEN_BACK, 2.0, standing).holds(2.0)


def test_candidate_recreates_missing_lease_without_holder() -> None:
    """b creates a Lease that is deleted between two reads by a, so b still leads when a finds it missing again."""
    standing = after_reading(None, 25.0, after_reading(None, 0.0))
    record = claim(standing, A, 25.0, WALL)
    assert record is not None
    assert record.holder == ""


def test_lease_record_has_expected_fields_after_acquire_renew_and_release() -> None:
    taken = claim(after_reading(held_by("b"), 0.0), A, 20.0, WALL)
    assert taken == LeaseRecord("a", 15, MOMENT, MOMENT, 4, "1")
    renewed = claim(after_reading(held_by("a", "7"), 0.0), A, 1.0, WALL)
    assert renewed == LeaseRecord("a", 15, "once", MOMENT, 3, "7")
    assert claim(after_reading(held_by("a", "7", seconds=40), 0.0), A, 1.0, WALL) == renewed
    assert release(after_reading(held_by("a", "8", renewed="x")), A, WALL) == LeaseRecord("", 1, "once", MOMENT, 3, "8")
    assert release(after_reading(held_by("b")), A, WALL) is None


def test_renew_time_changes_even_if_clock_has_not_advanced() -> None:
    record = claim(after_reading(held_by("a")), A, 0.0, WALL)
    assert record is not None
    again = claim(after_reading(record, 2.0), A, 2.0, WALL)
    assert again is not None
    assert again.renewed != record.renewed
    back = release(after_reading(record, 2.0), A, WALL)
    assert back is not None
    assert back.renewed != record.renewed


# --- simulation of the whole election ---


@dataclass
class APIServer:
    """A simulated API server with one Lease. As in etcd, a write that changes nothing does not change the version."""

    record: LeaseRecord | None = None
    version: int = 0

    def write(self, record: LeaseRecord) -> LeaseRecord | None:
        """Store the record. Return None on a conflict, or if the Lease already exists or is missing."""
        if (self.record.version if self.record is not None else "") != record.version:
            return None
        if self.record is None or replace(record, version="") != replace(self.record, version=""):
            self.version += 1
            self.record = replace(record, version=str(self.version))
        return self.record


@dataclass
class SimulatedCandidate:
    """A simulated candidate.

    rate, offset: the speed and offset of its monotonic clock.
    wall: its wall-clock time, which never advances.
    """

    options: ElectionOptions
    rate: float
    offset: float
    wall: float
    standing: Standing = field(default_factory=Standing)
    holds: list[tuple[float, float]] = field(default_factory=list)  # its leadership intervals in true time, in order

    def clock(self, now: float) -> float:
        return now * self.rate + self.offset

    def take(self, standing: Standing, now: float) -> None:
        """Adopt a new election state, and close the current leadership interval if leadership was lost."""
        if self.holds and self.holds[-1][1] > now:
            self.holds[-1] = self.holds[-1][0], now
        self.standing = standing
        if standing.holds(self.clock(now)):
            self.holds.append((now, (standing.held_until - self.offset) / self.rate))


@dataclass(frozen=True)
class NetworkConditions:
    """The network conditions for one request.

    lost: whether the request or its response is lost; "" if neither.
    """

    there: float
    back: float
    lost: str


TIMEOUT, PAUSE, END = 5.0, 2.0, 400.0
fast = st.floats(0.0, 0.3)
delays = st.one_of(fast, st.floats(0.0, 40.0))
weathers = st.builds(NetworkConditions, delays, delays, st.sampled_from(["", "", "", "request", "answer"]))


def run(
    machines: list[SimulatedCandidate], fates: Iterator[NetworkConditions], *deleted_at: float, until: float = END
) -> None:
    """Let every machine read and write the Lease repeatedly. Requests that time out may still arrive."""
    server, number = APIServer(), 0
    events: list[tuple[float, int, str, int, Any]] = []

    def at(time: float, what: str, machine: int, value: Any = None) -> None:
        nonlocal number
        number += 1
        heappush(events, (time, number, what, machine, value))

    for index in range(len(machines)):
        at(0.1 * index, "look", index)
    for moment in deleted_at:
        at(moment, "delete", 0)
    while events:
        now, _, what, index, value = heappop(events)
        if now > until:
            return
        machine = machines[index]
        here = machine.clock(now)
        match what, value:
            case "delete", _:
                server.record = None
            case "look", _:
                fate = next(fates)
                if fate.lost or fate.there + fate.back > TIMEOUT:
                    at(now + TIMEOUT + PAUSE, "look", index)
                else:
                    at(now + fate.there, "read", index, fate.back)
            case "read", back:
                at(now + back, "seen", index, (server.record,))
            case "seen", (found,):
                machine.take(next_standing(machine.standing, found, machine.options, here), now)
                record = claim(machine.standing, machine.options, here, machine.wall)
                fate = next(fates)
                if record is not None and fate.lost != "request":
                    at(now + fate.there, "write", index, (record, here, now, fate))
                if record is None or fate.lost or fate.there + fate.back > TIMEOUT:
                    at(now + (TIMEOUT if record is not None else 0) + PAUSE, "look", index)
            case "write", (record, sent, since, fate):
                done = server.write(record)
                if not fate.lost and fate.there + fate.back <= TIMEOUT:
                    at(since + fate.there + fate.back, "done", index, (done, sent))
            case "done", (done, sent):
                if done is not None:
                    machine.take(written(machine.standing, done, machine.options, sent, here), now)
                at(now + PAUSE, "look", index)
            case _:
                raise AssertionError(what)


def repeat_conditions(
    fates: list[NetworkConditions], then: NetworkConditions | None = None
) -> Iterator[NetworkConditions]:
    """Repeat the drawn network conditions. If `then` is set, yield them once and then repeat `then`."""
    while True:
        yield from fates
        while then is not None:
            yield then


machine_lists = st.lists(
    st.tuples(st.floats(0.85, 1.15), st.floats(0, 1e6), st.sampled_from([0.0, WALL, WALL, WALL + 1e6])),
    min_size=2,
    max_size=3,
).map(lambda found: [SimulatedCandidate(ElectionOptions(f"m{index}"), *each) for index, each in enumerate(found)])


@pytest.mark.long
@settings(max_examples=150, deadline=None)
@given(machine_lists, st.lists(weathers, min_size=1, max_size=60), st.lists(st.floats(0, 2 * END), max_size=4))
def test_two_candidates_never_lead_at_the_same_time(
    machines: list[SimulatedCandidate], fates: list[NetworkConditions], deleted_at: list[float]
) -> None:
    run(machines, repeat_conditions(fates), *deleted_at)
    holds = sorted((begin, end, each.options.identity) for each in machines for begin, end in each.holds)
    for (_, end, one), (begin, _, other) in pairwise(holds):
        assert one == other or begin >= end, holds


@pytest.mark.long
@settings(max_examples=100, deadline=None)
@given(machine_lists, st.lists(weathers, max_size=30))
def test_stable_leader_emerges_after_network_recovers(
    machines: list[SimulatedCandidate], fates: list[NetworkConditions]
) -> None:
    run(machines, repeat_conditions(fates, NetworkConditions(0.05, 0.05, "")), 2 * END, until=30 * 50.0 + 200)
    ends = [max(end for _, end in each.holds) for each in machines if each.holds]
    assert max(ends) > 30 * 50.0 + 195


@pytest.mark.long(light=True)
def test_election_simulation_detects_deliberately_broken_rule() -> None:
    """A control: the simulation detects a leadership term that outlasts the other candidates' wait."""
    chance = Random(1)
    overlaps = takeovers = 0
    for renew_seconds in (10.0, 30.0):
        for _ in range(30):
            kinds = [chance.choice(["", "", "request", "answer"]) for _ in range(200)]
            fates = [NetworkConditions(chance.uniform(0, 3), chance.uniform(0, 3), kind) for kind in kinds]
            machines = [
                SimulatedCandidate(ElectionOptions(f"m{each}", 15, renew_seconds), 1.0, 0.0, WALL) for each in range(2)
            ]
            run(machines, repeat_conditions(fates), 2 * END)
            holds = sorted((begin, end, each.options.identity) for each in machines for begin, end in each.holds)
            for (_, end, one), (begin, _, other) in pairwise(holds):
                takeovers += one != other
                overlaps += one != other and begin < end
                assert one == other or begin >= end or renew_seconds > 15
    assert takeovers > 40
    assert overlaps > 3
