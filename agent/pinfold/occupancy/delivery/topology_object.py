"""Writes the node's NodeResourceTopology object, and reverts manual edits and deletions.

Writes use server-side apply, so the API server detects conflicts with other field managers. If another exporter owns the
object, pinfold reports the conflict. pinfold takes ownership only after the object is deleted or has been unchanged for
ten minutes.
"""

import json
import re
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from math import inf
from typing import Any
from urllib.parse import quote

from pinfold.errors import AgentError
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import MANAGER, MAX_ANSWER, WriterConflictError, WriterOptions, encode_body
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, Heartbeat, encode_heartbeat
from pinfold.occupancy.formats.node_resource_topology import (
    API_VERSION,
    PLURAL,
    PodFingerprintCache,
    SparseNUMAIdsError,
    check_schedulers,
    encode_node_resource_topology,
    is_emptied,
    offers_less,
)
from pinfold.occupancy.rules.values import Occupancy
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.objects import decode_json, get_metadata_string, uid_of
from pinfold.support.kube.paged_list import MAX_LIST
from pinfold.support.process.worker import backoff_seconds

_CHECK_SECONDS = 60.0
_EXPORTER_IDLE_SECONDS = 600.0  # another exporter that has written nothing for this long is considered gone
_OWNER_SECONDS = (60.0, 3600.0)
_MANUAL_EDIT_PREFIX = "kubectl"  # the prefix of the field managers of manual edits
_OWNERS = re.compile(r'conflicts? with "([^"]+)"')
_UNKNOWN_FIELD = "field not declared in schema"
_CRD = "the NodeResourceTopology CRD (see `pinfold docs occupancy`)"


class RestoredObjectError(AgentError):
    """The NodeResourceTopology object was changed or deleted by someone else, and has been restored."""

    hint = "no action is needed; to stop pinfold from writing the object, set reports.kubernetes.nodeResourceTopology: false"


class TopologyObjectWriter:
    """Maintains the NodeResourceTopology object of one node.

    reports: provides the newest report after a write was delayed by the rate limit.
    on_skipped: called with the reason why no object is written for this machine.
    on_conflict: called if another exporter owns the object.
    on_restored: called when the object has been restored.
    get_staleness_reasons, get_pod_problem: return the problems to include in the heartbeat.
    """

    def __init__(
        self,
        server: HTTPClient,
        options: WriterOptions,
        reports: ReportMailbox,
        clock: Callable[[], float],
        *,
        on_skipped: Callable[[AgentError], None],
        on_conflict: Callable[[AgentError], None],
        on_restored: Callable[[AgentError], None],
        get_staleness_reasons: Callable[[], tuple[str, ...]] = tuple,
        unix_clock: Callable[[], float] = time.time,
        get_pod_problem: Callable[[], str] = str,
    ) -> None:
        self._server = server
        self._options = options
        self._reports = reports
        self._clock = clock
        self._on_skipped = on_skipped
        self._on_conflict = on_conflict
        self._on_restored = on_restored
        self.check_seconds = options.resync_seconds or _CHECK_SECONDS
        if options.status:  # every check writes a heartbeat
            self.check_seconds = min(self.check_seconds, _CHECK_SECONDS)
        self._get_staleness_reasons = get_staleness_reasons
        self._get_pod_problem = get_pod_problem
        self._unix_clock = unix_clock
        self._written: Mapping[str, Any] | None = None
        self._last_report: Occupancy | None = None  # the report that was last written
        self._renewed = False
        self._fingerprints = PodFingerprintCache()
        self._needs_write = True  # whether the object may have changed since the last write
        self._uid = ""
        self._is_omitted = False
        self._owner_uid = ""
        self._owner_at = -inf  # when to fetch the Node again while its UID is unknown
        self._owner_attempts = 0
        # the resourceVersion that another exporter wrote, and when it was first seen
        self._foreign_version: tuple[str, float] | None = None
        self.obstacle: AgentError | None = None  # why the object is withheld, or left to another exporter
        self._settled = 0  # the number of extra writes that were made to trigger a scheduler retry
        self._settle_at = inf
        self._next_write = -inf

    def next_retry_at(self) -> float:
        """Return the monotonic time of the next scheduled write or Node lookup; infinity if there is none."""
        waits_for_owner = not self._owner_uid and self._owner_attempts
        return min(self._settle_at, self._owner_at if waits_for_owner else inf)

    def resync_with_server(self, node: str) -> None:
        """Make the next `write` send the NodeResourceTopology object even if the report is unchanged."""
        self._needs_write = True

    def write(self, report: Occupancy) -> None:
        """Update the object to match a report. Raises AccessError."""
        try:
            if not self._options.sparse_numa_ids:
                check_schedulers(report)
        except SparseNUMAIdsError as reason:
            self._skip_and_delete_object(report.node, reason)
            return
        self._is_omitted = False
        self._look_up_node_uid(report.node)
        if settling := self._clock() >= self._settle_at:
            self._settled, self._settle_at = self._settled + 1, inf
        wanted = self._encode(report, renewed=self._renewed)
        if not self._needs_write and (wanted == self._written or self._foreign_version is not None):
            return
        interval = self._options.topology_interval_seconds
        earliest = self._next_write - (self._options.topology_burst - 1) * interval
        if self._clock() < earliest:
            self._reports.sleep_unless_stopped(earliest - self._clock())
            report = self._reports.latest_report or report  # more may have changed meanwhile
        renewed = self._renewed ^ self._needs_scheduler_cache_invalidation(report)
        wanted = self._encode(report, renewed=renewed)
        self._next_write = max(self._next_write, self._clock()) + interval
        is_changed = wanted != self._written
        if self._apply(report.node, wanted):
            self._last_report, self._renewed = report, renewed
            if is_changed and self._options.pods_fingerprint and not settling:
                self._settle_at = self._clock() + self._options.settled_seconds

    def _needs_scheduler_cache_invalidation(self, report: Occupancy) -> bool:
        previous, running_only = self._last_report, self._options.running_pods_only
        return previous is not None and (
            offers_less(previous, report) or is_emptied(previous, report, running_pods_only=running_only)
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

    def _apply(self, node: str, desired_object: Mapping[str, Any]) -> bool:
        """Write the object with server-side apply; return False if another exporter owns it. Raises AccessError."""
        try:
            self._send(node, desired_object, force=self._options.force)
        except StatusError as error:
            if error.status != HTTPStatus.CONFLICT:
                error.hint = _hint_for_crd_error(error) or error.hint
                raise
            if not self._should_force_ownership(node, error):
                self._needs_write = False  # until the next check
                return False
            self._send(node, desired_object, force=True)
        self._written, self._needs_write, self._foreign_version = desired_object, False, None
        self.obstacle = None
        return True

    def _send(self, node: str, desired_object: Mapping[str, Any], *, force: bool) -> None:
        if self._options.status:
            heartbeat = encode_heartbeat(
                Heartbeat(
                    self._unix_clock(), self.check_seconds, self._get_staleness_reasons(), self._get_pod_problem()
                )
            )
            annotations = {**desired_object["metadata"].get("annotations", {}), HEARTBEAT: heartbeat}
            desired_object = {**desired_object, "metadata": {**desired_object["metadata"], "annotations": annotations}}
        query = {"fieldManager": MANAGER, "force": str(force).lower()}
        kind = "application/apply-patch+yaml"
        response = self._server.send(
            "PATCH", _topology_api_path(node), encode_body(desired_object), kind, query, limit=MAX_ANSWER
        )
        try:
            uid = uid_of(json.loads(response))
        except ValueError:  # the response was truncated
            uid = ""
        if uid and self._uid and uid != self._uid:
            self._on_restored(RestoredObjectError(f"NodeResourceTopology {node} was deleted"))
        self._uid = uid or self._uid

    def _should_force_ownership(self, node: str, conflict: StatusError) -> bool:
        """Return whether to force ownership of the object after an apply conflict.

        If another exporter appears to own the object, the conflict is reported once.
        """
        owners = _OWNERS.findall(str(conflict))
        if owners and all(owner.startswith(_MANUAL_EDIT_PREFIX) for owner in owners):
            self._on_restored(RestoredObjectError(f"NodeResourceTopology {node} was changed by {', '.join(owners)}"))
            return True
        current: Mapping[str, object] = {}  # stays empty if reading the object is forbidden
        try:
            current = decode_json(self._server.get(_topology_api_path(node), limit=MAX_LIST), _topology_api_path(node))
        except StatusError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return True
            if error.status != HTTPStatus.FORBIDDEN:
                raise
        version, now = get_metadata_string(current, "resourceVersion"), self._clock()
        if self._foreign_version is None:
            self.obstacle = WriterConflictError(f"NodeResourceTopology {node}: {conflict}")
            self._on_conflict(self.obstacle)
        if self._foreign_version is None or self._foreign_version[0] != version:
            self._foreign_version = version, now
        return now - self._foreign_version[1] >= _EXPORTER_IDLE_SECONDS

    def _look_up_node_uid(self, node: str) -> None:
        """Look up the Node's UID for the owner reference, so that the object is deleted with the Node. Retries with backoff."""
        if self._owner_uid or self._clock() < self._owner_at:
            return
        path = f"/api/v1/nodes/{quote(node)}"
        try:
            self._owner_uid = uid_of(decode_json(self._server.get(path, limit=MAX_LIST), f"node {node}"))
        except StatusError as error:
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                raise
        first, longest = _OWNER_SECONDS
        self._owner_at = self._clock() + backoff_seconds(
            self._owner_attempts, max_backoff_seconds=longest, initial_backoff_seconds=first
        )
        self._owner_attempts += 1

    def _skip_and_delete_object(self, node: str, reason: AgentError) -> None:
        """Report why no NodeResourceTopology object is written, and delete the one that pinfold wrote earlier, if any.

        An object written by another exporter is not deleted.
        """
        if self._needs_write or self._written is not None:
            try:
                current = decode_json(
                    self._server.get(_topology_api_path(node), limit=MAX_LIST), _topology_api_path(node)
                )
                metadata = current.get("metadata")
                fields = metadata.get("managedFields") if isinstance(metadata, dict) else None
                if any(each.get("manager") == MANAGER for each in fields or () if isinstance(each, dict)):
                    body = encode_body({"preconditions": {"uid": uid_of(current)}})
                    self._server.send("DELETE", _topology_api_path(node), body, "application/json", limit=MAX_ANSWER)
            except StatusError as error:
                if error.status == HTTPStatus.FORBIDDEN:
                    self._on_skipped(error)
                elif error.status != HTTPStatus.NOT_FOUND:
                    raise
            self._needs_write, self._written = False, None
        if not self._is_omitted:
            self._is_omitted, self.obstacle = True, reason
            self._on_skipped(reason)


def _topology_api_path(node: str) -> str:
    return f"/apis/{API_VERSION}/{PLURAL}/{quote(node)}"


def _hint_for_crd_error(error: StatusError) -> str:
    """Return a hint for an error caused by a missing or outdated CRD; empty for other errors."""
    if error.status == HTTPStatus.NOT_FOUND:
        return f"install {_CRD}, or set reports.kubernetes.nodeResourceTopology to false"
    # the API server has no status code or reason of its own for an unknown field
    return f"the cluster has a different schema version: update {_CRD}" if _UNKNOWN_FIELD in str(error) else ""
