"""Leader election among accountant replicas, using a Lease. The rules are in `pinfold.parts.queues.accounting.election`.

The leader checks its last renewal time against the local clock. Its leadership therefore expires on time even if the
election thread is blocked on the API server.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf

from pinfold.errors import AgentError
from pinfold.parts.queues.accounting.election import (
    ElectionOptions,
    Standing,
    claim,
    find_previous_leader,
    next_standing,
    release,
    remaining,
    written,
)
from pinfold.parts.queues.formats.lease import API, MAX_BYTES, LeaseRecord, decode_lease, encode_lease
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.log import log_event
from pinfold.support.process.worker import Worker

log = logging.getLogger("pinfold")

_CONFLICT = 409  # another process updated or created the Lease first
_REFRESH_SECONDS = 0.1  # the minimum interval between two reads
_RELEASE_TIMEOUT_SECONDS = 1.0  # at shutdown; a Lease that is not released expires
_RELEASE_ATTEMPTS = 3
_CLOCK_BOOTTIME = 7  # linux/time.h; a Python that was built for an old C library lacks time.CLOCK_BOOTTIME


def seconds_since_boot() -> float:
    """Return the seconds since boot, including suspended time, so that leadership expires during a suspend."""
    return time.clock_gettime(_CLOCK_BOOTTIME)


@dataclass(frozen=True, slots=True)
class LeaseName:
    """The namespace and name of a Lease."""

    namespace: str
    name: str

    @property
    def path(self) -> str:
        return f"{self.collection_path}/{self.name}"

    @property
    def collection_path(self) -> str:
        return f"/apis/{API}/namespaces/{self.namespace}/leases"

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class LeaseCandidate:
    """A leader election candidate, which acquires and renews a Lease in a background thread."""

    def __init__(
        self,
        connection: ConnectionSettings,
        lease_name: LeaseName,
        options: ElectionOptions,
        clock: Callable[[], float] = seconds_since_boot,
    ) -> None:
        # One read and one write must fit into the renew deadline, or a slow API server would make every renewal fail.
        self._access = replace(connection, timeout_seconds=min(connection.timeout_seconds, options.renew_seconds / 3))
        self._server = HTTPClient(self._access)
        self.name = lease_name
        self.identity = options.identity
        self._options = options
        self._clock = clock
        self._standing = Standing()
        self._problem = ""
        self._held = False  # the last logged state
        self._announced_term = 0
        self._on_term_start: Callable[[], None] = lambda: None
        self._eligible: Callable[[], bool] = lambda: True
        self.on_read: Callable[[], None] = lambda: None  # called after each read or write of the Lease
        self._last_held: LeaseRecord | None = None
        self._last_claim: LeaseRecord | None = None  # the last one sent, whether or not a response arrived
        self.predecessor: str | None = None  # of the current term; see `election.find_previous_leader`
        self._due = threading.Event()
        self._worker = Worker("lease", self._run, self._interrupt_worker)

    @property
    def options(self) -> ElectionOptions:
        """This candidate's identity and election timing."""
        return self._options

    def start(
        self, on_started_leading: Callable[[], None] = lambda: None, is_eligible: Callable[[], bool] = lambda: True
    ) -> None:
        """Start leader election.

        on_started_leading: called from the election thread each time this candidate becomes the leader.
        is_eligible: while it returns False, the candidate releases the Lease and only observes the leader.
        """
        self._on_term_start, self._eligible = on_started_leading, is_eligible
        self._worker.start()

    def poll_now(self) -> None:
        """Read the Lease now instead of at the next interval."""
        self._due.set()

    def _interrupt_worker(self) -> None:
        self._due.set()
        self._server.abort()

    def observed_holder(self) -> str:
        """Return the last observed Lease holder; "" if the Lease has no holder or this replica holds it."""
        found = self._standing.seen
        return "" if found is None or found.holder == self.identity else found.holder

    def stop(self) -> None:
        """Stop leader election, and release the Lease so that another replica can acquire it immediately.

        The caller must stop serving requests before calling this. The API server may still store a write that this call
        interrupts. The release then fails with a conflict, and is repeated.
        """
        self._worker.stop()
        if self._last_claim is None:
            return
        self._standing = replace(self._standing, held_until=-inf)
        access = replace(self._access, timeout_seconds=min(self._access.timeout_seconds, _RELEASE_TIMEOUT_SECONDS))
        for _ in range(_RELEASE_ATTEMPTS):
            try:
                self._release(server := HTTPClient(access), self._read_lease(server))
            except AgentError as error:
                failure = error
            else:
                return
        log_event(log, logging.WARNING, "lease not released", lease=self.name, error=failure, hint="it will expire")

    def _release(self, client: HTTPClient, lease_object: dict[str, object] | None) -> None:
        """Step down as leader, then release the Lease if this candidate holds it. Raises AgentError on failure."""
        self._standing, self._held = replace(self._standing, held_until=-inf), False
        if (record := release(self._standing, self._options, time.time(), self._last_claim)) is not None:
            self._observe_lease(self._write_lease(client, record, lease_object))
            log_event(log, logging.INFO, "lease released", lease=self.name)

    def leadership_term(self) -> int:
        """Return the number of the current leadership term, or 0 if this process does not hold the Lease."""
        standing = self._standing
        return standing.term if standing.holds(self._clock()) else 0

    def standby_reason(self) -> str:
        """Return why this process does not hold the Lease, or "" if it does."""
        standing, now = self._standing, self._clock()
        if standing.holds(now):
            return ""
        error_suffix = f"; {self._problem}" if self._problem else ""
        found = standing.seen
        if standing.seen_since is None:
            return f"lease {self.name} has not been read yet{error_suffix}"
        if found is None:
            return f"lease {self.name} does not exist yet{error_suffix}"
        if found.holder == self._options.identity:
            return f"lease {self.name} was not renewed within {self._options.renew_seconds:g} s{error_suffix}"
        if not found.holder:
            wait = remaining(standing, self._options, now)
            return f"lease {self.name} has no holder and can be acquired in {wait:.0f} s{error_suffix}"
        since = now - standing.seen_since
        return f"lease {self.name} is held by {found.holder}, last renewed {since:.0f} s ago{error_suffix}"

    def _run(self) -> None:
        stopping = self._worker.stopping
        while not stopping.is_set():
            retry_after = 0.0  # the server's Retry-After, in seconds
            try:
                self._try_acquire_or_renew()
                self._problem = ""
            except AgentError as error:
                if stopping.is_set():
                    return
                if str(error) != self._problem:
                    log_event(log, logging.WARNING, "lease update failed", lease=self.name, error=error)
                self._problem = str(error)
                retry_after = getattr(error, "retry_after", None) or 0.0
            self._log_leadership_loss()
            pause = self._seconds_until_next_poll()
            least = max(min(pause, _REFRESH_SECONDS), retry_after)
            if not stopping.wait(least):
                self._due.wait(pause - least)
            self._due.clear()

    def _seconds_until_next_poll(self) -> float:
        """Return the delay until the next read: the retry period, or less if the Lease expires sooner."""
        wait = remaining(self._standing, self._options, self._clock())
        return min(self._options.retry_seconds, wait) if wait > 0 else self._options.retry_seconds

    def _try_acquire_or_renew(self) -> None:
        """Read the Lease, then acquire or renew it if the election rules allow. Raises AgentError on failure."""
        document = self._read_lease(self._server)
        if not self._eligible():
            self._release(self._server, document)
            return
        claimed = self._standing.seen
        record = claim(self._standing, self._options, self._clock(), time.time())
        if record is None or self._worker.stopping.is_set():
            return
        sent, self._last_claim = self._clock(), record
        try:
            made = self._write_lease(self._server, record, document)
        except StatusError as error:
            if error.status == _CONFLICT:
                return  # the next read shows which candidate won
            raise
        if claimed is None or claimed.holder != self.identity:
            self.predecessor = None if claimed is None else find_previous_leader(self._last_held, claimed)
        self._standing = written(self._standing, made, self._options, sent, self._clock())
        self.on_read()
        if self._standing.term != self._announced_term:
            log_event(log, logging.INFO, "lease acquired", lease=self.name, holder=self.identity)
            self._held = True
            self._on_term_start()
            self.predecessor = None
            self._announced_term = self._standing.term  # set last, so that a restarted worker calls the callback again

    def _read_lease(self, client: HTTPClient) -> dict[str, object] | None:
        """Read the Lease and return the full object, or None if it does not exist."""
        try:
            record, document = decode_lease(client.get(self.name.path, limit=MAX_BYTES))
        except StatusError as error:
            if error.status != 404:
                raise
            self._observe_lease(None)
            return None
        self._observe_lease(record)
        return document

    def _observe_lease(self, record: LeaseRecord | None) -> None:
        self._standing = next_standing(self._standing, record, self._options, self._clock())
        if record is not None and record.holder:
            self._last_held = record
        self.on_read()

    def _write_lease(
        self, client: HTTPClient, record: LeaseRecord, current_object: dict[str, object] | None
    ) -> LeaseRecord:
        """Create or update the Lease, and return the stored record with its version. Raises AgentError on failure."""
        body = encode_lease(record, self.name.namespace, self.name.name, current_object)
        method, path = ("POST", self.name.collection_path) if current_object is None else ("PUT", self.name.path)
        return decode_lease(client.send(method, path, body, "application/json", limit=MAX_BYTES))[0]

    def _log_leadership_loss(self) -> None:
        """Log that this replica has lost the Lease, once per loss."""
        if self._held and not self._standing.holds(self._clock()):
            self._held = False
            log_event(log, logging.WARNING, "lease lost", reason=self.standby_reason())
