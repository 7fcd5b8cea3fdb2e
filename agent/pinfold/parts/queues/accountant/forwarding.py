"""Forwarding of requests from a standby replica to the leader, whose address is part of its Lease identity.

The standby authorizes the caller, then calls the leader's `api` port with its own credentials. A request is
forwarded at most once: a replica that is not the leader rejects a forwarded request with 421.

A new leader needs about a second to catch up with the API server. It also gets the requests that were forwarded to a leader
that hangs.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import replace
from http import HTTPStatus

from pinfold.errors import AgentError
from pinfold.parts.queues.accountant.lease import LeaseCandidate
from pinfold.parts.queues.accountant.queries import Standby, StandbyError
from pinfold.parts.queues.accounting.election import address_from_identity
from pinfold.parts.queues.accounting.ledger_file import LedgerHandover, decode_handover
from pinfold.parts.queues.display.page import HEADERS as PAGE_HEADERS
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient, Reply
from pinfold.support.log import log_event
from pinfold.support.servers.routes import VIA, Request, Response

log = logging.getLogger("pinfold")

REVIEW_PATH = "/v1/replica/review"
LEDGER_PATH = "/v1/replica/ledger"
WAIT_SECONDS = 2.0  # timeout for a leader to appear, and again for its response to a review
_RETRY_SECONDS = 0.05
_CONNECT_SECONDS = 3.0  # a handshake cannot be interrupted when the leader changes
_MAX_BYTES = 256 * 1024 * 1024
_FORWARDING_FAILURES = (HTTPStatus.MISDIRECTED_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)

# Forwards a request, given a deadline and a timeout; see `Forwarder.forward`.
type Forward = Callable[[Request, float, float], Response | None]


class Forwarder:
    """A thread-safe client that forwards requests to the leader. Each thread has its own connection.

    connection: the credentials and the CA to use. Its URL is replaced with the leader's URL.
    """

    def __init__(self, connection: ConnectionSettings, lease: LeaseCandidate) -> None:
        self._access = replace(connection, proxy="", headers=(("Via", VIA),), connect_timeout_seconds=_CONNECT_SECONDS)
        self._in_flight: dict[HTTPClient, str] = {}  # the leader that each forwarded request was sent to
        lease.on_read = self._cancel_requests_to_former_leaders
        self._lease = lease
        self._local = threading.local()
        self.problem = ""  # why the last forwarded request failed

    def forward(
        self, request: Request, standby_reason: Standby, deadline: float, timeout_seconds: float
    ) -> Response | None:
        """Forward a request and return the leader's response, or None if this replica is the leader.

        deadline: the `time.monotonic` value at which to stop waiting for a leader.

        Raises StandbyError if no leader is available by the deadline.
        """
        wait_seconds = deadline - time.monotonic()
        while why := standby_reason():
            if holder := self._lease.observed_holder():
                try:
                    reply = self._send_to_replica(holder, request, timeout_seconds)
                except AgentError as error:
                    why = f"{why}; the leader is unreachable"
                    self._record_forwarding_error(str(error))
                    if holder != self._lease.observed_holder():  # its successor gets the same time
                        deadline = time.monotonic() + wait_seconds
                else:
                    self._record_forwarding_error("")
                    headers = {name: reply.headers[name] for name in PAGE_HEADERS if name in reply.headers}
                    return Response(reply.body, reply.headers.get("Content-Type", ""), reply.status, headers)
            self._lease.poll_now()
            if time.monotonic() >= deadline:
                raise StandbyError(why, hint="try again: another replica is taking over")
            time.sleep(_RETRY_SECONDS)
        self.problem = ""
        return None

    def fetch_ledger(self, leader_identity: str) -> LedgerHandover:
        """Fetch the reservation ledger from a previous leader. Raises AgentError on failure."""
        reply = self._send_to_replica(leader_identity, Request(LEDGER_PATH), WAIT_SECONDS)
        if reply.status != HTTPStatus.OK:
            raise _unexpected_reply_error(leader_identity, reply)
        return decode_handover(reply.body)

    def _send_to_replica(self, identity: str, request: Request, timeout_seconds: float) -> Reply:
        if not (address := address_from_identity(identity)):
            raise AccessError(f"the address of replica {identity or '(unknown)'} is not known")
        if getattr(self._local, "key", None) != (key := (address, timeout_seconds)):
            self._local.server = HTTPClient(
                replace(self._access, url=f"https://{address}", timeout_seconds=timeout_seconds)
            )
            self._local.key = key
        server: HTTPClient = self._local.server
        method = "POST" if request.method == "POST" else "GET"
        if request.path != LEDGER_PATH:
            self._in_flight[server] = identity
        try:
            reply = server.request_json(method, request.path, request.query, request.body, limit=_MAX_BYTES)
        finally:
            self._in_flight.pop(server, None)
        if reply.status in _FORWARDING_FAILURES:
            raise _unexpected_reply_error(identity, reply)
        return reply

    def _cancel_requests_to_former_leaders(self) -> None:
        """Interrupt the requests to a replica that has lost the Lease to another one, because it may hang."""
        holder = self._lease.observed_holder()
        for server, identity in self._in_flight.copy().items() if holder or self._lease.leadership_term() else ():
            if identity != holder:
                server.abort()

    def _record_forwarding_error(self, message: str) -> None:
        if message and not self.problem:
            log_event(log, logging.WARNING, "forwarding to the lease holder failed", error=message)
        self.problem = message


def _unexpected_reply_error(identity: str, reply: Reply) -> AccessError:
    return AccessError(f"replica {identity}: HTTP {reply.status}: {reply.body[:300].decode(errors='replace').strip()}")
