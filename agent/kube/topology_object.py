"""Writes the NodeResourceTopology object of a node, and has it stay as it was written.

It goes by server-side apply, so that the API server itself names another owner of its fields. What a person has edited or removed
is written again. Another exporter is named and left alone until its object has gone, or has not changed for ten minutes.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from math import inf
from typing import Any
from urllib.parse import quote

from agent.errors import AgentError
from agent.formats.heartbeat import HEARTBEAT, Heartbeat, encode_heartbeat
from agent.formats.node_resource_topology import (
    API_VERSION,
    PLURAL,
    Fingerprints,
    SparseNUMAIdsError,
    check_schedulers,
    encode_node_resource_topology,
    is_emptied,
    offers_less,
)
from agent.kube.client import Server, StatusError
from agent.kube.newest_report import NewestReport
from agent.kube.objects import decode_json, metadata_text, uid_of
from agent.kube.report_parts import MANAGER, MAX_ANSWER, MAX_LIST, ForeignWriterError, WriterOptions, encode_body
from agent.model.occupancy import Occupancy
from agent.worker import backoff

_CHECK_SECONDS = 60.0
_QUIET_SECONDS = 600.0  # another exporter that has changed nothing for so long has gone
_OWNER_SECONDS = (60.0, 3600.0)
_BY_HAND = "kubectl"  # so begins the name of a person's edits
_OWNERS = re.compile(r'conflicts? with "([^"]+)"')
_UNKNOWN_FIELD = "field not declared in schema"
_DEFINITION = "examples/kubernetes/noderesourcetopology-crd.yaml"


class RestoredObjectError(AgentError):
    """Somebody has changed or removed the object, and it was written again."""

    hint = "nothing is to be done; reports.kubernetes.nodeResourceTopology: false has pinfold write none"


class TopologyObject:
    """One object of one node. reports: where the newest state is, for a write that had to wait.

    omitted: called with the reason why none is written for this machine. foreign: called where another exporter owns it. mended:
    called when it was written again. outdated: returns the problems for the heartbeat.
    """

    def __init__(
        self,
        server: Server,
        options: WriterOptions,
        reports: NewestReport,
        clock: Callable[[], float],
        *,
        omitted: Callable[[AgentError], None],
        foreign: Callable[[AgentError], None],
        rewritten: Callable[[AgentError], None],
        outdated: Callable[[], tuple[str, ...]] = tuple,
        unix_clock: Callable[[], float] = time.time,
    ) -> None:
        self._server = server
        self._options = options
        self._reports = reports
        self._clock = clock
        self._omitted = omitted
        self._foreign = foreign
        self._rewritten = rewritten
        self.check_seconds = options.resync_seconds or _CHECK_SECONDS
        if options.status:  # every check writes a heartbeat
            self.check_seconds = min(self.check_seconds, _CHECK_SECONDS)
        self._outdated = outdated
        self._unix_clock = unix_clock
        self._written: Mapping[str, Any] | None = None
        self._told: Occupancy | None = None  # what was written last is of this report
        self._renewed = False
        self._fingerprints = Fingerprints()
        self._unsure = True  # whether it may have become another one since
        self._uid = ""
        self._is_omitted = False
        self._owner_uid = ""
        self._owner_at = -inf  # when the Node is asked for again, while its UID is not known
        self._owner_attempts = 0
        self._left: tuple[str, float] | None = (
            None  # the version that another exporter wrote, and since when it is there
        )
        self._settled = 0  # how often the object was written once more after its last change
        self._settle_at = inf
        self._next_write = -inf

    def again_at(self) -> float:
        """When there is something to do without a new report."""
        waits_for_owner = not self._owner_uid and self._owner_attempts
        return min(self._settle_at, self._owner_at if waits_for_owner else inf)

    def check(self, node: str) -> None:
        """Have the object written again, whatever has become of it: the API server changes nothing where nothing differs."""
        self._unsure = True

    def write(self, report: Occupancy) -> None:
        """Bring the object up to this report. Raises AccessError."""
        try:
            if not self._options.sparse_numa_ids:
                check_schedulers(report)
        except SparseNUMAIdsError as reason:
            self._omit(report.node, reason)
            return
        self._is_omitted = False
        self._find_owner(report.node)
        if settling := self._clock() >= self._settle_at:
            self._settled, self._settle_at = self._settled + 1, inf
        wanted = self._encode(report, renewed=self._renewed)
        if not self._unsure and (wanted == self._written or self._left is not None):
            return
        interval = self._options.topology_interval_seconds
        earliest = self._next_write - (self._options.topology_burst - 1) * interval
        if self._clock() < earliest:
            self._reports.pause(earliest - self._clock())
            report = self._reports.newest or report  # more may have changed meanwhile
        renewed = self._renewed ^ self._caches_would_miss(report)
        wanted = self._encode(report, renewed=renewed)
        self._next_write = max(self._next_write, self._clock()) + interval
        is_news = wanted != self._written
        if self._apply(report.node, wanted):
            self._told, self._renewed = report, renewed
            if is_news and self._options.pods_fingerprint and not settling:
                self._settle_at = self._clock() + self._options.settled_seconds

    def _caches_would_miss(self, report: Occupancy) -> bool:
        told, running_only = self._told, self._options.running_pods_only
        return told is not None and (
            offers_less(told, report) or is_emptied(told, report, running_pods_only=running_only)
        )

    def _encode(self, report: Occupancy, *, renewed: bool) -> Mapping[str, Any]:
        return encode_node_resource_topology(
            report,
            node_uid=self._owner_uid,
            pods_fingerprint=self._options.pods_fingerprint,
            running_pods_only=self._options.running_pods_only,
            renewed=renewed,
            fingerprints=self._fingerprints,
            settled=f"{report.epoch}-{self._settled}" if self._settled else "",
        )

    def _apply(self, node: str, wanted: Mapping[str, Any]) -> bool:
        """Write the object; whether it is ours. Raises AccessError."""
        try:
            self._send(node, wanted, force=self._options.force)
        except StatusError as error:
            if error.status != HTTPStatus.CONFLICT:
                error.hint = _hint(error) or error.hint
                raise
            if not self._may_take(node, error):
                self._unsure = False  # until the next check
                return False
            self._send(node, wanted, force=True)
        self._written, self._unsure, self._left = wanted, False, None
        return True

    def _send(self, node: str, wanted: Mapping[str, Any], *, force: bool) -> None:
        if self._options.status:
            heartbeat = encode_heartbeat(Heartbeat(self._unix_clock(), self.check_seconds, self._outdated()))
            annotations = {**wanted["metadata"].get("annotations", {}), HEARTBEAT: heartbeat}
            wanted = {**wanted, "metadata": {**wanted["metadata"], "annotations": annotations}}
        query = {"fieldManager": MANAGER, "force": str(force).lower()}
        kind = "application/apply-patch+yaml"
        answer = self._server.send("PATCH", _path(node), encode_body(wanted), kind, query, limit=MAX_ANSWER)
        try:
            uid = uid_of(json.loads(answer))
        except ValueError:  # only its beginning was read
            uid = ""
        if uid and self._uid and uid != self._uid:
            self._rewritten(RestoredObjectError(f"NodeResourceTopology {node} had been removed"))
        self._uid = uid or self._uid

    def _may_take(self, node: str, conflict: StatusError) -> bool:
        """Whether the object is to be had from its other owner; one that may be an exporter is named once."""
        owners = _OWNERS.findall(str(conflict))
        if owners and all(owner.startswith(_BY_HAND) for owner in owners):
            self._rewritten(RestoredObjectError(f"NodeResourceTopology {node} had been changed by {', '.join(owners)}"))
            return True
        there: Mapping[str, object] = {}  # where it may not be read
        try:
            there = decode_json(self._server.get(_path(node), limit=MAX_LIST), _path(node))
        except StatusError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return True
            if error.status != HTTPStatus.FORBIDDEN:
                raise
        version, now = metadata_text(there, "resourceVersion"), self._clock()
        if self._left is None:
            self._foreign(ForeignWriterError(f"NodeResourceTopology {node}: {conflict}"))
        if self._left is None or self._left[0] != version:
            self._left = version, now
        return now - self._left[1] >= _QUIET_SECONDS

    def _find_owner(self, node: str) -> None:
        """The Node owns our object, so that both end together. It is asked for again while it cannot be read."""
        if self._owner_uid or self._clock() < self._owner_at:
            return
        path = f"/api/v1/nodes/{quote(node)}"
        try:
            self._owner_uid = uid_of(decode_json(self._server.get(path, limit=MAX_LIST), f"node {node}"))
        except StatusError as error:
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                raise
        first, longest = _OWNER_SECONDS
        self._owner_at = self._clock() + backoff(self._owner_attempts, longest_seconds=longest, first_seconds=first)
        self._owner_attempts += 1

    def _omit(self, node: str, reason: AgentError) -> None:
        """Have no object. One that an older pinfold has written goes, one of another exporter stays."""
        if self._unsure or self._written is not None:
            try:
                there = decode_json(self._server.get(_path(node), limit=MAX_LIST), _path(node))
                metadata = there.get("metadata")
                fields = metadata.get("managedFields") if isinstance(metadata, dict) else None
                if any(each.get("manager") == MANAGER for each in fields or () if isinstance(each, dict)):
                    body = encode_body({"preconditions": {"uid": uid_of(there)}})
                    self._server.send("DELETE", _path(node), body, "application/json", limit=MAX_ANSWER)
            except StatusError as error:
                if error.status == HTTPStatus.FORBIDDEN:
                    self._omitted(error)
                elif error.status != HTTPStatus.NOT_FOUND:
                    raise
            self._unsure, self._written = False, None
        if not self._is_omitted:
            self._is_omitted = True
            self._omitted(reason)


def _path(node: str) -> str:
    return f"/apis/{API_VERSION}/{PLURAL}/{quote(node)}"


def _hint(error: StatusError) -> str:
    """What to do where the cluster does not know such objects."""
    if error.status == HTTPStatus.NOT_FOUND:
        return f"apply {_DEFINITION}, or set reports.kubernetes.nodeResourceTopology to false"
    return f"the cluster has another version of it: apply {_DEFINITION}" if _UNKNOWN_FIELD in str(error) else ""
