"""Leader election with a Lease: which replica of the accountant answers. Rules: `agent.queues.accounting.election`.

Time alone decides whether this process holds the Lease. A hold ends even while the thread waits for a server. A new holder
answers after it has reserved the growth that its predecessor admitted.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from math import inf

from agent.accountant.service import AccountantService
from agent.errors import AgentError
from agent.formats.lease import API, MAX_BYTES, LeaseRecord, decode_lease, encode_lease
from agent.kube.access import Access
from agent.kube.client import Server, StatusError
from agent.log import say
from agent.queues.accounting.election import (
    ElectionOptions,
    Standing,
    claim,
    next_standing,
    release,
    remaining,
    written,
)
from agent.serve.health import Check
from agent.worker import Worker

log = logging.getLogger("pinfold")

_CONFLICT = 409  # another process has written or created it meanwhile
# what was admitted last is still on its way through the API server to where the next holder sees it
LINGER_SECONDS = 1.0
_GIVE_BACK_SECONDS = (
    1.0  # for an answer of the API server when the process ends; a Lease that is not given back runs out
)


def boot_seconds() -> float:
    """Seconds since the machine started, those asleep included: a hold must not outlive a suspended machine's sleep."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@dataclass(frozen=True, slots=True)
class LeaseName:
    """Which Lease."""

    namespace: str
    name: str

    @property
    def path(self) -> str:
        return f"{self.folder}/{self.name}"

    @property
    def folder(self) -> str:
        return f"/apis/{API}/namespaces/{self.namespace}/leases"

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class LeaseCandidate:
    """Stands between `start` and `stop`. began: called from its thread when a term has begun, `term` being the new one."""

    def __init__(
        self,
        access: Access,
        name: LeaseName,
        options: ElectionOptions,
        clock: Callable[[], float] = boot_seconds,
    ) -> None:
        # a read and a write must fit into one hold, or a slow server would end every hold
        self._access = replace(access, timeout_seconds=min(access.timeout_seconds, options.renew_seconds / 3))
        self._server = Server(self._access)
        self.name = name
        self.identity = options.identity
        self._options = options
        self._clock = clock
        self._standing = Standing()
        self._problem = ""
        self._held = False  # as it was said last
        self._announced_term = 0
        self._began: Callable[[], None] = lambda: None
        self._worker = Worker("lease", self._run, self._server.abort)

    def start(self, began: Callable[[], None] = lambda: None) -> None:
        """Start leader election."""
        self._began = began
        self._worker.start()

    def stop(self) -> None:
        """Give the Lease back, so that another takes it at once. By now nothing may be answered any more."""
        self._worker.stop()
        held = self._standing.term > 0
        self._standing = replace(self._standing, held_until=-inf)
        if not held:
            return
        try:
            access = replace(self._access, timeout_seconds=min(self._access.timeout_seconds, _GIVE_BACK_SECONDS))
            document = self._read_lease(server := Server(access))
            record = release(self._standing, self._options, time.time())
            if record is not None:
                self._send(server, record, document)
                say(log, logging.INFO, "lease released", lease=self.name)
        except AgentError as error:
            say(log, logging.WARNING, "lease not released", lease=self.name, error=error, hint="it will expire")

    def term(self) -> int:
        """The number of the term that runs now; 0 while this process does not hold the Lease."""
        standing = self._standing
        return standing.term if standing.holds(self._clock()) else 0

    def reason(self) -> str:
        """Why it does not hold the Lease; "" where it does."""
        standing, now = self._standing, self._clock()
        if standing.holds(now):
            return ""
        trouble = f"; {self._problem}" if self._problem else ""
        found = standing.seen
        if standing.seen_since is None:
            return f"lease {self.name} has not been read yet{trouble}"
        if found is None:
            return f"lease {self.name} does not exist yet{trouble}"
        if found.holder == self._options.identity:
            return f"lease {self.name} was not renewed within {self._options.renew_seconds:g} s{trouble}"
        if not found.holder:
            wait = remaining(standing, self._options, now)
            return f"lease {self.name} is without a holder yet, it may be taken in {wait:.0f} s{trouble}"
        since = now - standing.seen_since
        return f"lease {self.name} is held by {found.holder}, last renewed {since:.0f} s ago{trouble}"

    def _run(self) -> None:
        stopping = self._worker.stopping
        while not stopping.is_set():
            asked = 0.0  # seconds that the server asks to wait
            try:
                self._round()
                self._problem = ""
            except AgentError as error:
                if stopping.is_set():
                    return
                if str(error) != self._problem:
                    say(log, logging.WARNING, "lease update failed", lease=self.name, error=error)
                self._problem = str(error)
                asked = getattr(error, "retry_after", None) or 0.0
            self._tell()
            stopping.wait(max(self._pause(), asked))

    def _pause(self) -> float:
        """Read the Lease again when it runs out, if that is before the usual time."""
        wait = remaining(self._standing, self._options, self._clock())
        return min(self._options.retry_seconds, wait) if wait > 0 else self._options.retry_seconds

    def _round(self) -> None:
        """Read the Lease, and write it where the rules allow it. Raises AgentError."""
        document = self._read_lease(self._server)
        record = claim(self._standing, self._options, self._clock(), time.time())
        if record is None or self._worker.stopping.is_set():
            return
        sent = self._clock()
        try:
            made = self._send(self._server, record, document)
        except StatusError as error:
            if error.status == _CONFLICT:
                return  # the next reading shows who was faster
            raise
        self._standing = written(self._standing, made, self._options, sent, self._clock())
        if self._standing.term != self._announced_term:
            say(log, logging.INFO, "lease acquired", lease=self.name, holder=self.identity)
            self._held = True
            self._began()
            self._announced_term = self._standing.term  # last, so that a restarted worker repeats `began`

    def _read_lease(self, server: Server) -> dict[str, object] | None:
        """Read the Lease; the whole object, None where there is none."""
        try:
            record, document = decode_lease(server.get(self.name.path, limit=MAX_BYTES))
        except StatusError as error:
            if error.status != 404:
                raise
            self._standing = next_standing(self._standing, None, self._options, self._clock())
            return None
        self._standing = next_standing(self._standing, record, self._options, self._clock())
        return document

    def _send(self, server: Server, record: LeaseRecord, document: dict[str, object] | None) -> LeaseRecord:
        """The record as it is now, with its version. Raises AgentError."""
        body = encode_lease(record, self.name.namespace, self.name.name, document)
        method, path = ("POST", self.name.folder) if document is None else ("PUT", self.name.path)
        return decode_lease(server.send(method, path, body, "application/json", limit=MAX_BYTES))[0]

    def _tell(self) -> None:
        """Say once that a hold has ended."""
        if self._held and not self._standing.holds(self._clock()):
            self._held = False
            say(log, logging.WARNING, "lease lost", reason=self.reason())


class Replica:
    """lease: None where there are no others. linger_seconds: between the end of answering and giving the Lease back."""

    def __init__(
        self, service: AccountantService, lease: LeaseCandidate | None, linger_seconds: float = LINGER_SECONDS
    ) -> None:
        self._service = service
        self._lease = lease
        self._linger_seconds = linger_seconds
        self._taking = threading.Lock()
        self._term = 0  # the last one whose ledger was rebuilt

    def start(self) -> None:
        """Stand for election."""
        if self._lease is not None:
            self._lease.start(self._take_over)

    def stop(self) -> None:
        """Give the Lease back; nothing is answered any more by now."""
        if self._lease is not None:
            if self._lease.term():
                time.sleep(self._linger_seconds)
            self._lease.stop()

    def standby(self) -> str:
        """Why this replica does not answer; "" where it does. To be asked after a decision too, which may have taken long."""
        if self._lease is None:
            return ""
        if self._lease.term() not in (0, self._term):
            return "it has just got the lease, and rebuilds the reservation ledger"
        return self._lease.reason()

    def check(self) -> Check:
        """For readiness."""
        why = self.standby()
        return Check(not why, why or ("" if self._lease is None else f"lease {self._lease.name} is held"))

    def _take_over(self) -> None:
        """A term has begun. Before anything is answered in it, growth that others admitted is reserved here too."""
        with self._taking:
            if self._lease is not None and (term := self._lease.term()):
                self._service.take_over()
                self._term = term
