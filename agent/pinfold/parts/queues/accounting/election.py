"""The rules of Lease-based leader election among accountant replicas, as pure functions.

The rules are those of client-go, with four differences. They ensure that two accountants never hold the Lease at
the same time, provided that clock rates differ by less than a factor of lease_seconds / renew_seconds (1.5 by default):

* Leadership lasts for `renew_seconds` from the moment the leader *sent* its last successful write, even if its
  thread is blocked.
* Another candidate acquires the Lease once it has been unchanged for the Lease's duration, by that candidate's own
  clock. The timestamps in the Lease come from another machine's clock, so they are never compared.
* Every write changes the Lease, even if the clock has not advanced, because an unchanged Lease can be acquired.
* A missing Lease may have been deleted while it had a holder. It is therefore created without a holder, and
  acquired only after it has been unchanged for its duration. The previous holder reacquires it immediately.

Source: client-go tools/leaderelection; coordination.k8s.io/v1.
"""

from dataclasses import dataclass, replace
from math import inf

from pinfold.parts.queues.formats.lease import LeaseRecord, micro_time

RELEASED_SECONDS = 1  # leaseDurationSeconds of a Lease without a holder, as client-go writes it; 0 is not valid


@dataclass(frozen=True, slots=True)
class ElectionOptions:
    """The identity and election timing of one candidate."""

    identity: str  # unique to this process
    lease_seconds: int = 15  # how long other candidates wait before they take over
    renew_seconds: float = 10.0  # how long leadership lasts after a successful write; less than lease_seconds
    retry_seconds: float = 2.0  # interval between reads of the Lease


@dataclass(frozen=True, slots=True)
class Standing:
    """One candidate's view of the election."""

    seen: LeaseRecord | None = None  # the last Lease read; None if it does not exist
    # when the Lease last changed, on the candidate's clock; None before the first read
    seen_since: float | None = None
    held_until: float = -inf  # when this candidate's leadership expires
    term: int = 0  # how many times this candidate became the leader

    def holds(self, now: float) -> bool:
        """Return whether this candidate is the leader at time `now`."""
        return now < self.held_until


def next_standing(standing: Standing, found: LeaseRecord | None, options: ElectionOptions, now: float) -> Standing:
    """Return the candidate's election state after it has read the Lease.

    Leadership ends immediately if the Lease has another holder or was cleanly released. An empty holder field alone
    does not end leadership.

    found: the Lease that was read, or None if it does not exist.
    now: the time at which the API server's response arrived.
    """
    lost = found is not None and (found.holder not in ("", options.identity) or is_lease_released(found))
    return replace(
        standing,
        seen=found,
        seen_since=now if standing.seen_since is None or found != standing.seen else standing.seen_since,
        held_until=-inf if lost else standing.held_until,
    )


def remaining(standing: Standing, options: ElectionOptions, now: float) -> float:
    """Return the seconds until the candidate may acquire or create the Lease; 0 means now."""
    if standing.seen_since is None:
        return inf
    found = standing.seen
    if found is None or found.holder == options.identity:
        return 0.0
    if is_lease_released(found) or (not found.holder and standing.holds(now)):
        term = 0
    else:
        term = found.duration_seconds if found.duration_seconds > 0 else options.lease_seconds
    return max(0.0, standing.seen_since + term - now)


def claim(standing: Standing, options: ElectionOptions, now: float, wall: float) -> LeaseRecord | None:
    """Return the record to write to acquire or renew the Lease, or None if another candidate may still hold the Lease.

    wall: the Unix time, used only for the informational timestamps.
    """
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
    """Return the candidate's election state after it has successfully written the Lease.

    A new term starts when the candidate acquires the Lease, or renews it after its leadership has lapsed.

    record: the Lease as the API server stored it, with its resourceVersion.
    sent: the time at which the write request was sent.
    """
    if record.holder != options.identity:
        return replace(standing, seen=record, seen_since=now)
    held_until = sent + options.renew_seconds
    begins = now < held_until and not standing.holds(now)
    return Standing(record, now, held_until, standing.term + begins)


def is_lease_released(lease: LeaseRecord) -> bool:
    """Return whether the last holder released the Lease cleanly.

    A Lease that never had a holder, or whose holder was removed by an edit, does not count as released. It must
    expire before a candidate can acquire it.
    """
    return not lease.holder and bool(lease.acquired) and lease.duration_seconds <= RELEASED_SECONDS


def release(
    standing: Standing, options: ElectionOptions, wall: float, last_claim: LeaseRecord | None = None
) -> LeaseRecord | None:
    """Return the record that releases the Lease at shutdown, or None if this candidate is not the holder.

    last_claim: the last claim that the candidate sent. While the Lease has the version that it claims, the API server may
        still store it, so the candidate counts as the holder. The release changes the version, which invalidates the claim.
    """
    found = standing.seen
    if found is not None and last_claim is not None and last_claim.version == found.version:
        found = last_claim
    if found is None or found.holder != options.identity:
        return None
    renewed = micro_time(wall, unlike=found.renewed)
    return LeaseRecord("", RELEASED_SECONDS, found.acquired, renewed, found.transitions, found.version)


def format_identity(name: str, address: str) -> str:
    """Return a candidate's holder identity for the Lease: NAME@HOST:PORT, or only the name if there is no address.

    address: the HOST:PORT at which other replicas can reach the candidate, or "".
    """
    return f"{name}@{address}" if address else name


def address_from_identity(identity: str) -> str:
    """Return the HOST:PORT part of a Lease holder identity, or "" if the identity has no address."""
    return identity.partition("@")[2]


def find_previous_leader(last_held_lease: LeaseRecord | None, overwritten_lease: LeaseRecord) -> str | None:
    """Return the identity of the previous leader, or None if it did not release the Lease cleanly.

    The result is "" if the Lease was released but its last holder is unknown.

    last_held_lease: the last version of the Lease in which this candidate saw a holder.
    overwritten_lease: the version of the Lease that this candidate overwrote to become the leader.
    """
    if not is_lease_released(overwritten_lease):
        return None
    return (
        last_held_lease.holder
        if last_held_lease is not None and last_held_lease.transitions == overwritten_lease.transitions
        else ""
    )
