"""Which of several accountants answers: the rules of an election by a Lease. These are pure functions of what was read and when.

The rules are those of client-go's leader election, with four differences. With them two accountants never hold the Lease at one
time, as long as no clock runs faster than another by lease_seconds / renew_seconds (half as fast again, as configured):

* A holder holds for `renew_seconds` from the moment at which it *sent* its last successful write, whatever its thread does
  meanwhile.
* Another one takes a Lease that did not change, by its own clock, for as long as the Lease says. Times in the Lease come from
  another machine's clock, so they are never compared with anything.
* Every write changes the Lease, even with a clock that stands still. A Lease that does not change is taken.
* A missing Lease may have been deleted under its holder. So it is first created without a holder, and taken when it did not
  change for as long as it says. The holder of the deleted Lease takes it at once.

Source: client-go tools/leaderelection; coordination.k8s.io/v1.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from agent.formats.lease import LeaseRecord, micro_time

RELEASED_SECONDS = 1  # leaseDurationSeconds of a Lease without a holder, as client-go writes it; 0 is not valid


@dataclass(frozen=True, slots=True)
class ElectionOptions:
    """One candidate's name and times."""

    identity: str  # of this process and no other
    lease_seconds: int = 15  # for how long others leave it alone
    renew_seconds: float = 10.0  # for how long it holds after a successful write, less than lease_seconds
    retry_seconds: float = 2.0  # between two looks


@dataclass(frozen=True, slots=True)
class Standing:
    """What one candidate knows."""

    seen: LeaseRecord | None = None  # the Lease, None where there is none
    # since when it has been like that, on the candidate's clock; None before the first look
    seen_since: float | None = None
    held_until: float = -inf  # when its own hold ends
    term: int = 0  # how often a hold began

    def holds(self, now: float) -> bool:
        """Whether it may answer now."""
        return now < self.held_until


def next_standing(standing: Standing, found: LeaseRecord | None, options: ElectionOptions, now: float) -> Standing:
    """The Lease was read, None: it does not exist. now: when the answer was there.

    Another holder ends the own hold at once, and so does a Lease given back, which others take at once; not one that only
    lacks a holder.
    """
    lost = found is not None and (found.holder not in ("", options.identity) or given_back(found))
    return replace(
        standing,
        seen=found,
        seen_since=now if standing.seen_since is None or found != standing.seen else standing.seen_since,
        held_until=-inf if lost else standing.held_until,
    )


def remaining(standing: Standing, options: ElectionOptions, now: float) -> float:
    """Seconds until it may be claimed, or made if it does not exist; 0: now."""
    if standing.seen_since is None:
        return inf
    found = standing.seen
    if found is None or found.holder == options.identity:
        return 0.0
    if given_back(found) or (not found.holder and standing.holds(now)):
        term = 0
    else:
        term = found.duration_seconds if found.duration_seconds > 0 else options.lease_seconds
    return max(0.0, standing.seen_since + term - now)


def claim(standing: Standing, options: ElectionOptions, now: float, wall: float) -> LeaseRecord | None:
    """What to write, in the place of the version that was seen; None while another may hold it. wall: Unix time, for people."""
    if remaining(standing, options, now) > 0:
        return None
    found = standing.seen
    renewed = micro_time(wall, unlike="" if found is None else found.renewed)
    if found is None:
        holder, acquired = (options.identity, renewed) if standing.holds(now) else ("", "")
        return LeaseRecord(holder, options.lease_seconds, acquired, renewed, 0)
    if found.holder == options.identity:
        return replace(found, duration_seconds=options.lease_seconds, renewed=renewed)
    transitions = found.transitions + 1
    return LeaseRecord(options.identity, options.lease_seconds, renewed, renewed, transitions, found.version)


def written(standing: Standing, record: LeaseRecord, options: ElectionOptions, sent: float, now: float) -> Standing:
    """The claim was written. record: as it is now, with its version. sent: when the write was begun. A hold that begins anew,
    or after a gap however short, is a new term. One without a holder begins none.
    """
    if record.holder != options.identity:
        return replace(standing, seen=record, seen_since=now)
    held_until = sent + options.renew_seconds
    begins = now < held_until and not standing.holds(now)
    return Standing(record, now, held_until, standing.term + begins)


def given_back(found: LeaseRecord) -> bool:
    """Whether its holder has ended in order. One that never had a holder, or whose holder was edited away, is waited for."""
    return not found.holder and bool(found.acquired) and found.duration_seconds <= RELEASED_SECONDS


def release(standing: Standing, options: ElectionOptions, wall: float) -> LeaseRecord | None:
    """What to write at an orderly end, once nothing is answered any more; None where there is nothing to give back."""
    found = standing.seen
    if found is None or found.holder != options.identity:
        return None
    renewed = micro_time(wall, unlike=found.renewed)
    return LeaseRecord("", RELEASED_SECONDS, found.acquired, renewed, found.transitions, found.version)


def identity_of(name: str, address: str) -> str:
    """Return a candidate's identity. address: HOST:PORT at which other replicas reach it; empty if they do not."""
    return f"{name}@{address}" if address else name


def address_of(identity: str) -> str:
    """Return the HOST:PORT in an identity; empty if it has none."""
    return identity.partition("@")[2]


def predecessor(held: LeaseRecord | None, claimed: LeaseRecord) -> str | None:
    """Return who had the Lease before a claim: None if it expired, an identity if it was released, empty if that is unknown.

    held: the last record with a holder that the candidate has seen. claimed: the record that its claim replaced.
    """
    if not given_back(claimed):
        return None
    return held.holder if held is not None and held.transitions == claimed.transitions else ""
