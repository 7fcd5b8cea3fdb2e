"""The leadership state of one accountant replica, and the handover of the reservation ledger between leaders.

A new leader must count the resizes that the previous leader admitted:

* If the previous leader crashed, the API server stores those resizes before the Lease expires.
* If the previous leader released the Lease, the new leader fetches the ledger from it and catches up with its pod events.
  If the fetch fails, the new leader waits as long as it would after a crash.
* If forwarding is disabled, no ledger is fetched. Instead, the previous leader waits before it releases the Lease.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass

from agent.accountant.lease import LeaseCandidate
from agent.accountant.objects import QueueObjectPoller
from agent.accountant.queries import StandbyError
from agent.accountant.service import AccountantService
from agent.errors import AgentError
from agent.log import log_event
from agent.queues.accounting.ledger import STORE_SECONDS
from agent.queues.accounting.ledger_file import LedgerHandover
from agent.serve.health import HealthCheckResult

log = logging.getLogger("pinfold")

LINGER_SECONDS = 1.0  # time for the last admitted resize to reach the next leader's watch


@dataclass(frozen=True, slots=True)
class ForwardingDependencies:
    """The components that a replica needs for the ledger handover when request forwarding is enabled.

    fetch: returns the ledger of the replica with the given identity, or raises AgentError.
    """

    intake: QueueObjectPoller
    fetch: Callable[[str], LedgerHandover]


class Replica:
    """One accountant replica, which is either the leader or a standby.

    lease: the election candidate, or None if there are no other replicas.
    release_delay_seconds: how long to wait at shutdown between the last response and the release of the Lease.
    """

    def __init__(
        self,
        service: AccountantService,
        lease: LeaseCandidate | None,
        release_delay_seconds: float = LINGER_SECONDS,
        forwarding: ForwardingDependencies | None = None,
    ) -> None:
        self._service = service
        self._lease = lease
        self._linger_seconds = release_delay_seconds
        self._forwarding = forwarding
        self._term = 0  # the last term whose takeover completed
        self._taking_over = False
        self._wait = (0.0, 0)  # serve requests after this time, or once this pod resourceVersion is applied
        self._draining = False

    def start(self) -> None:
        """Start leader election."""
        if self._lease is not None:
            self._lease.start(self._start_leadership_term, self._is_eligible_to_lead)

    def step_down(self) -> None:
        """Release the Lease and report not ready, but continue to forward requests to the new leader."""
        self._draining = True
        if self._lease is not None:
            self._lease.poll_now()

    def stop(self) -> None:
        """Release the Lease. The caller must stop the servers first."""
        if self._lease is not None:
            if self._lease.leadership_term():
                time.sleep(self._linger_seconds)
            self._lease.stop()

    def standby_reason(self) -> str:
        """Return why this replica is a standby, or "" if it is the leader.

        Call this both before and after a resize check, because leadership can expire during the check.
        """
        if self._lease is None:
            return ""
        if self._lease.leadership_term() not in (0, self._term):
            return "the new lease holder is rebuilding the reservation ledger"
        if why := self._lease.standby_reason():
            return why
        return (
            "the new lease holder is waiting until the API server shows the resizes that the previous holder admitted"
            if self._is_catching_up()
            else ""
        )

    def check_readiness(self) -> HealthCheckResult:
        """Return this replica's readiness based on leader election. A standby is ready only if it can forward requests."""
        if self._draining:
            return HealthCheckResult(False, "terminating")
        if why := self.standby_reason():
            return HealthCheckResult(self._forwarding is not None, why)
        return HealthCheckResult(True, "" if self._lease is None else f"lease {self._lease.name} is held")

    def export_ledger(self) -> LedgerHandover:
        """Return the reservations and the last pod resourceVersion for the next leader.

        Raises StandbyError if this replica still holds the Lease or its ledger may be incomplete.
        """
        if self._lease is None or self._forwarding is None or self._lease.leadership_term():
            raise StandbyError("this replica has not released the lease")
        reservations = self._service.reservations_if_complete()
        if not self._term or self._taking_over or self._is_catching_up() or reservations is None:
            raise StandbyError("the ledger of this replica may be incomplete")
        # Read the last pod event after the reservations: it may have released some of them.
        return LedgerHandover(reservations, self._forwarding.intake.last_pod_event_version())

    def _is_eligible_to_lead(self) -> bool:
        """Return whether this replica may be the leader.

        If forwarding is enabled, a replica is not eligible while it is shutting down or cannot check resizes.
        """
        return self._forwarding is None or (not self._draining and self._service.can_lead())

    def _is_catching_up(self) -> bool:
        until, event = self._wait
        caught_up = event and self._forwarding is not None and self._forwarding.intake.pods_version >= event
        return not caught_up and time.monotonic() < until

    def _start_leadership_term(self) -> None:
        """Restore the reservations of earlier leaders. Runs when this replica becomes the leader, before it serves requests."""
        if self._lease is None or not (term := self._lease.leadership_term()):
            return
        self._taking_over = True
        if self._forwarding is not None:
            if self._lease.predecessor is not None:
                self._import_previous_ledger(self._lease, self._forwarding, self._lease.predecessor)
            self._forwarding.intake.poll()
        self._service.rebuild_ledger_as_leader()
        self._term, self._taking_over = term, False

    def _import_previous_ledger(
        self, lease: LeaseCandidate, forwarding: ForwardingDependencies, predecessor: str
    ) -> None:
        try:
            found = forwarding.fetch(predecessor)
        except AgentError as error:
            seconds = lease.options.lease_seconds - lease.options.renew_seconds
            log_event(log, logging.WARNING, "ledger not handed over", error=error, wait_seconds=seconds)
            self._wait = time.monotonic() + seconds, 0
        else:
            self._service.import_reservations(found.reservations)
            self._wait = time.monotonic() + STORE_SECONDS if found.pod_event else 0.0, found.pod_event
            log_event(log, logging.INFO, "ledger handed over", source=predecessor, reservations=len(found.reservations))
