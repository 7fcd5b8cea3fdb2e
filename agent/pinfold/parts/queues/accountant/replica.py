"""The leadership state of one accountant replica, and the handover of the reservation ledger between leaders.

A new leader must count the resizes that the previous leader admitted. It serves only after a sync has proven that it has
seen the cluster as of the takeover, because its watches may have stalled (`pinfold.support.kube.list_watch`). In addition:

* If the previous leader crashed, the API server stores those resizes before the Lease expires.
* If the previous leader released the Lease, the new leader fetches the ledger from it. If the fetch fails, the new
  leader waits as long as it would after a crash.
* If forwarding is disabled, no ledger is fetched. Instead, the previous leader waits before it releases the Lease.

With the default timing, a failed fetch rejects growth for `durationSeconds` - `renewDeadlineSeconds` (5 seconds), and a crash for
up to `durationSeconds` + `retrySeconds` (17 seconds). The Service sends requests to a crashed replica until Kubernetes marks it
unready. A leader that loses its watches, or cannot write the ledger, becomes unready and releases the Lease. One that cannot save
a node's report only shows the error in `/readyz?verbose`, and retries. Without a ledger, all replicas give the same answers.
"""

import logging
import time
from collections.abc import Callable
from math import inf

from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.lease import LeaseCandidate
from pinfold.parts.queues.accountant.object_loading import QueueObjectPoller
from pinfold.parts.queues.accountant.queries import StandbyError
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.ledger_file import LedgerHandover
from pinfold.support.log import log_event
from pinfold.support.servers.health import HealthCheckResult

log = logging.getLogger("pinfold")

LINGER_SECONDS = 1.0  # time for the last admitted resize to reach the next leader's watch
type _FetchLedger = Callable[[str], LedgerHandover]


class Replica:
    """One accountant replica, which is either the leader or a standby.

    lease: the election candidate, or None if there are no other replicas.
    release_delay_seconds: how long to wait at shutdown between the last response and the release of the Lease.
    intake: applies the API server's objects.
    fetch_ledger: returns the ledger of the replica with this identity, or raises AgentError; None without forwarding.
    """

    def __init__(
        self,
        service: AccountantService,
        lease: LeaseCandidate | None,
        release_delay_seconds: float = LINGER_SECONDS,
        intake: QueueObjectPoller | None = None,
        fetch_ledger: _FetchLedger | None = None,
    ) -> None:
        self._service = service
        self._lease = lease
        self._linger_seconds = release_delay_seconds
        self._intake = intake
        self._fetch_ledger = fetch_ledger
        self._term = 0  # the last term whose takeover completed
        self._taking_over = False
        self._not_before = -inf  # when the API server has stored the resizes of a predecessor whose ledger is unknown
        self._sync_requested_at = -inf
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
            return HealthCheckResult(self._fetch_ledger is not None, why)
        return HealthCheckResult(True, "" if self._lease is None else f"lease {self._lease.name} is held")

    def export_ledger(self) -> LedgerHandover:
        """Return the reservations and the last pod resourceVersion for the next leader.

        Raises StandbyError if this replica still holds the Lease or its ledger may be incomplete.
        """
        if self._lease is None or self._intake is None or self._lease.leadership_term():
            raise StandbyError("this replica has not released the lease")
        reservations = self._service.reservations_if_complete()
        if not self._term or self._taking_over or self._is_catching_up() or reservations is None:
            raise StandbyError("the ledger of this replica may be incomplete")
        # Read the last pod event after the reservations: it may have released some of them.
        return LedgerHandover(reservations, self._intake.last_pod_event_version())

    def _is_eligible_to_lead(self) -> bool:
        """Return whether this replica may be the leader.

        If forwarding is enabled, a replica is not eligible while it is shutting down or cannot check resizes.
        """
        return self._fetch_ledger is None or (not self._draining and self._service.can_lead())

    def _is_catching_up(self) -> bool:
        is_behind = self._intake is not None and self._intake.synced_at < self._sync_requested_at
        return is_behind or time.monotonic() < self._not_before

    def _start_leadership_term(self) -> None:
        """Restore the reservations of earlier leaders. Runs when this replica becomes the leader, before it serves requests.

        It runs in the thread that renews the Lease, so it does not wait for the sync.
        """
        if self._lease is None or not (term := self._lease.leadership_term()):
            return
        self._taking_over = True
        if self._fetch_ledger is not None and self._lease.predecessor is not None:
            self._import_previous_ledger(self._lease, self._fetch_ledger, self._lease.predecessor)
        # after the fetch, because the predecessor has released reservations for the pod events that it had seen by then
        self._sync_requested_at = time.monotonic()
        if self._intake is not None:
            self._intake.request_sync()
        self._service.rebuild_ledger_as_leader()
        self._term, self._taking_over = term, False

    def _import_previous_ledger(self, lease: LeaseCandidate, fetch: _FetchLedger, predecessor: str) -> None:
        try:
            found = fetch(predecessor)
        except AgentError as error:
            seconds = lease.options.lease_seconds - lease.options.renew_seconds
            log_event(log, logging.WARNING, "ledger not handed over", error=error, wait_seconds=seconds)
            self._not_before = time.monotonic() + seconds
        else:
            self._service.import_reservations(found.reservations)
            self._not_before = -inf
            log_event(log, logging.INFO, "ledger handed over", source=predecessor, reservations=len(found.reservations))
