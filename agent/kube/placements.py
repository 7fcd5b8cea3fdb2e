"""Writes pod annotations: a pod's exclusive resources per NUMA node, why it is not pinned or lacks a part, and its status.

Each merge patch includes the pod's UID, so it never affects a new pod with the same name. An annotation that another program
has copied, changed or removed is corrected when the pod watch or a resync shows it.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Container, Mapping
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Any, NamedTuple
from urllib.parse import quote

from agent.errors import AgentError
from agent.formats.served.occupancy import MEMORY_GROUPS, OBSERVED, encode_kai_annotations
from agent.formats.workloads.node_pods import uid_on_node
from agent.kube.access import AccessError
from agent.kube.client import HTTPClient, StatusError
from agent.kube.list_reader import ListReader
from agent.kube.newest_report import ReportMailbox
from agent.kube.objects import decode_json
from agent.kube.report_parts import (
    MANAGER,
    MAX_ANSWER,
    MAX_LIST,
    WriterConflictError,
    WriterOptions,
    encode_body,
    is_pod_update_denied,
)
from agent.model.derived import IncrementalCache
from agent.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION, Occupancy, Pinning
from agent.policy.shortage import UNPLACED
from agent.process.worker import backoff_seconds

_FOREIGN_WINDOW_SECONDS = 600.0
_TRIES = 5
_MIRROR_BACKOFF_SECONDS = 600.0  # the longest wait before a missing mirror pod is looked for again
_POD_CHANGED = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY)

Values = tuple[str | None, ...]  # one for each key; None for no annotation


@dataclass(frozen=True, slots=True)
class Annotation:
    """One annotation that pinfold maintains, or several that must change together."""

    keys: tuple[str, ...]
    values: Callable[[Occupancy, str], Values]  # for a pod UID
    outlives_pod: bool = False  # whether a terminated pod keeps the annotation
    # Whether it stands in for KAI-Scheduler's exporter. Like that program, pinfold then annotates mirror pods too. While
    # pinfold does not pin, the exporter's values are the true ones.
    is_for_kai: bool = False
    # Whether it is added only after `WriterOptions.delay_seconds`. Changes and removals never wait.
    is_delayed: bool = False


def _shortage_reason(report: Occupancy, uid: str) -> Values:
    """A pod that is unplaced from its start has NOT_PINNED, and needs no second write."""
    shortage = report.pods[uid].shortage
    return (None if shortage is None or shortage.reason == UNPLACED else shortage.reason,)


PLACEMENT = Annotation((OBSERVED, MEMORY_GROUPS), encode_kai_annotations, is_for_kai=True)
NOT_PINNED = Annotation(
    (NOT_PINNED_ANNOTATION,), lambda report, uid: (report.pods[uid].unplaced or None,), outlives_pod=True
)
SHORTAGE = Annotation((SHORTAGE_ANNOTATION,), _shortage_reason, is_delayed=True)
STATUS = Annotation((STATUS_ANNOTATION,), lambda report, uid: (_status_annotations_by_uid(report).get(uid),))


class _ListedPod(NamedTuple):
    name: tuple[str, str]  # namespace and name
    object_uid: str  # of a static pod: its mirror's
    values: Values
    managers: tuple[tuple[str, ...], ...]  # for each key, its field managers other than pinfold


class _WatchedPods:
    """The newest annotations that the pod watch has shown, until the writer has compared them. Thread-safe.

    The watch can show a value that the writer has just replaced. So the values are due only after `lag_seconds`, when the
    watch has also shown that write. They are due in batches, so that a burst of pods wakes the writer once.
    """

    def __init__(self, lag_seconds: float, clock: Callable[[], float], wake_writer: Callable[[], None]) -> None:
        self._lag_seconds = lag_seconds
        self._clock = clock
        self._wake_writer = wake_writer
        self._lock = threading.Lock()
        self._pods: dict[str, tuple[float, _ListedPod]] = {}  # with the time at which each is due
        self.next_due = inf

    def put(self, uid: str, listed: _ListedPod) -> None:
        due = (self._clock() // self._lag_seconds + 2) * self._lag_seconds
        with self._lock:
            if uid in self._pods:  # a pod that keeps changing is due all the same
                due = min(due, self._pods[uid][0])
            self._pods[uid] = due, listed
            is_first, self.next_due = due < self.next_due, min(due, self.next_due)
        if is_first:
            self._wake_writer()

    def discard(self, uid: str) -> None:
        with self._lock:
            self._pods.pop(uid, None)

    def take_due(self, reported: Container[str]) -> dict[str, _ListedPod]:
        """Remove and return the pods that are due. One that is not `reported` yet stays if it has the annotation."""
        now, taken = self._clock(), {}
        with self._lock:
            self.next_due = inf
            for uid, (due, listed) in list(self._pods.items()):
                if due > now:
                    self.next_due = min(due, self.next_due)
                elif uid in reported:
                    taken[uid] = self._pods.pop(uid)[1]
                elif all(value is None for value in listed.values):
                    del self._pods[uid]
        return taken


class PodAnnotationWriter:
    """Keeps one annotation up to date on all pods of a node.

    on_conflict: called when another program also writes a pod's annotation, or a pod's update is denied.
    """

    def __init__(
        self,
        annotation: Annotation,
        server: HTTPClient,
        options: WriterOptions,
        reports: ReportMailbox,
        clock: Callable[[], float],
        on_conflict: Callable[[AgentError], None],
    ) -> None:
        self._annotation = annotation
        self._server = server
        self._options = options
        self._reports = reports
        self._clock = clock
        self._on_conflict = on_conflict
        self.check_seconds = options.resync_seconds or inf
        self._none: Values = (None,) * len(annotation.keys)
        self._wanted: IncrementalCache[str, Values] = IncrementalCache()
        self._values: dict[str, Values] = {}  # the last known values
        self._mirrors: dict[str, str | None] = {}  # static pod's UID -> that of its mirror pod; None if it is not known
        self._foreign: set[str] = set()  # pods whose annotation another program had written
        self._names: dict[str, tuple[str, str]] = {}  # namespace and name
        # Listed pods that no report has had since. An agent's first report precedes the response of its pod sources.
        self._unreported: set[str] = set()
        self._absent: set[str] = set()  # pods that do not exist in the API server
        self._ours: set[str] = set()
        self._unconfirmed: set[str] = set()  # pods whose last update has failed, but may have been applied
        self._retries: dict[str, tuple[float, int]] = {}  # the next retry time and the number of attempts
        self._add_at: dict[str, float] = {}  # when the delay ends, for the pods that lack the annotation
        self._denied: dict[str, AgentError] = {}
        self._changed: dict[str, float] = {}  # when another writer last changed the annotation
        self._given_up: set[str] = set()  # pods whose annotation is left to the other writer
        self._next_write = -inf
        self._watched = _WatchedPods(options.watch_lag_seconds, clock, reports.wake)

    @property
    def policy_denial_message(self) -> str:
        """The message of an admission policy or webhook that is blocking an annotation update; empty if there is none."""
        return str(self.obstacle or "")

    @property
    def obstacle(self) -> AgentError | None:
        """Why the annotation of some pod is out of date, although the others are written."""
        return next(iter(self._denied.values()), None)

    def next_retry_at(self) -> float:
        """Return the monotonic time of the next retry or comparison; infinity if none is scheduled."""
        return min([self._watched.next_due, *(at for at, _ in self._retries.values())])

    def observe_pod(self, pod: Mapping[str, Any], *, is_deleted: bool) -> None:
        """Note the annotation of a Pod object that the pod watch has received. The watch's thread calls this."""
        try:
            uid, listed = self._read_listed_pod(pod)
            is_finished = (pod.get("status") or {}).get("phase") in ("Succeeded", "Failed")
        except (KeyError, TypeError, AttributeError):
            return  # the pod source reports an invalid pod
        if is_deleted or is_finished:
            self._watched.discard(uid)
        else:
            self._watched.put(uid, listed)

    def _follow_watch(self, report: Occupancy) -> None:
        """Take over the values that another program has left, so that `write` corrects them."""
        for uid, listed in self._watched.take_due(report.pods).items():
            if listed.values == self._values.get(uid, self._none):
                continue
            if self._annotation.is_for_kai and report.pinning is Pinning.OFF:
                self._foreign.add(uid)
            elif uid in self._values and any(listed.managers):  # otherwise, it may be an earlier value of the agent
                self._record_writer_conflict(uid, listed)
            self._remember_pod(uid, listed)
            self._absent.discard(uid)

    def resync_with_server(self, node: str) -> None:
        """Read the current annotations of the node's pods from the API server. Raises AccessError."""
        pods = self._list_pod_annotations(f"spec.nodeName={node}")
        for uid in self._unreported:
            self._forget_pod(uid)
        self._unreported = pods.keys() - self._names.keys()
        for uid, listed in pods.items():
            if uid in self._values and self._values[uid] != listed.values:
                self._record_writer_conflict(uid, listed)
            self._remember_pod(uid, listed)
        self._absent.clear()
        self._unconfirmed.clear()
        self._retries.clear()

    def _remember_pod(self, uid: str, listed: _ListedPod) -> None:
        self._values[uid], self._names[uid] = listed.values, listed.name
        if any(listed.managers):
            self._foreign.add(uid)
        if listed.object_uid != uid:
            self._mirrors[uid] = listed.object_uid

    def write(self, report: Occupancy) -> None:
        """Update the annotations to match a report. Raises AccessError."""
        self._follow_watch(report)
        wanted = self._wanted.update(
            lambda uid: self._annotation.values(report, uid), report.pods, _status_annotations_by_uid(report)
        )
        self._unreported.difference_update(report.pods)
        known, none = self._values, self._none
        if self._annotation.is_for_kai and report.pinning is Pinning.OFF:
            wanted = {uid: known[uid] if uid in self._foreign else none for uid in wanted}
        due = [uid for uid, values in wanted.items() if values != known.get(uid, none) or uid in self._retries]
        if self._annotation.is_delayed:
            lacking = [uid for uid in due if wanted[uid] != none and known.get(uid, none) == none]
            self._add_at = {uid: self._add_at.get(uid, self._clock() + self._options.delay_seconds) for uid in lacking}
        # an update that has failed comes last, so that it cannot hold up the others
        for uid in sorted(due, key=lambda uid: self._retries.get(uid, (0.0, 0))[1]):
            self._names.setdefault(uid, (report.pods[uid].namespace, report.pods[uid].name))
            if self._annotation.is_for_kai and report.pods[uid].is_static:
                self._mirrors.setdefault(uid, None)
            self._patch_annotation(uid, wanted[uid])
        for uid in [uid for uid in self._names if uid not in report.pods and uid not in self._unreported]:
            if (
                uid in self._ours
                and not self._annotation.outlives_pod
                and _pod_may_still_exist(report, *self._names[uid])
            ):
                self._patch_annotation(uid, self._none)  # the pod has terminated, or pinfold no longer manages it
            self._forget_pod(uid)

    def _forget_pod(self, uid: str) -> None:
        for known in (self._values, self._names, self._mirrors, self._changed, self._retries, self._denied):
            known.pop(uid, None)
        for uids in (self._absent, self._ours, self._unconfirmed, self._foreign, self._given_up):
            uids.discard(uid)

    def _list_pod_annotations(self, selector: str) -> dict[str, _ListedPod]:
        """List the pods that match a field selector, by the UID that they have in the reports.

        They are decoded one at a time. A whole list of 250 pods takes 20 MiB, which the process would never return.
        """
        found, where = {}, f"pods with {selector}"
        with (
            self._server.open("/api/v1/pods", {"fieldSelector": selector}, limit=MAX_LIST) as read,
            closing(ListReader(read, "PodList", where).items(lambda text: decode_json(text, where))) as pods,
        ):
            try:
                for pod in pods:
                    uid, listed = self._read_listed_pod(pod)
                    found[uid] = listed
            except (KeyError, TypeError, AttributeError) as error:
                raise AccessError(f"{where}: the response is not a list of pods") from error
        return found

    def _read_listed_pod(self, pod: Mapping[str, Any]) -> tuple[str, _ListedPod]:
        """Return the UID that a pod has in the reports, and what is kept of the pod."""
        metadata, keys = pod["metadata"], self._annotation.keys
        annotations, object_uid = metadata.get("annotations") or {}, str(metadata["uid"])
        managed_fields = metadata.get("managedFields") or []
        uid = uid_on_node(object_uid, annotations) if self._annotation.is_for_kai else object_uid
        return uid, _ListedPod(
            (str(metadata["namespace"]), str(metadata["name"])),
            object_uid,
            tuple(map(annotations.get, keys)),
            tuple(_other_field_managers(managed_fields, key) if key in annotations else () for key in keys),
        )

    def _record_writer_conflict(self, uid: str, listed: _ListedPod) -> None:
        """Record that another program changed the annotation.

        A second change within ten minutes is reported as a conflict. The agent still reverts it, because the other program
        may be the pod's owner. With `resync_seconds` and without `force`, it leaves KAI-Scheduler's annotations to that program.
        """
        now = self._clock()
        again = now - self._changed.get(uid, -inf) < _FOREIGN_WINDOW_SECONDS
        self._changed[uid] = now
        if again and not self._options.force:
            if self._annotation.is_for_kai and self._options.resync_seconds:
                self._given_up.add(uid)
            keys = zip(self._annotation.keys, self._values[uid], listed.values, listed.managers, strict=True)
            key, managers = next((key, managers) for key, ours, theirs, managers in keys if ours != theirs)
            writers = ", ".join(managers) or "an unknown writer"
            self._on_conflict(
                WriterConflictError(f"pod {'/'.join(listed.name)}: annotation {key} is also written by {writers}")
            )

    def _find_object_uid(self, uid: str) -> str | None:
        """Return the UID of the object to annotate; None if a static pod has no mirror pod yet. Raises AccessError."""
        if self._mirrors.get(uid, uid) is None:
            namespace, name = self._names[uid]
            listed = self._list_pod_annotations(f"metadata.namespace={namespace},metadata.name={name}")
            if uid in listed:
                self._remember_pod(uid, listed[uid])
        return self._mirrors.get(uid, uid)

    def _await_mirror_pod(self, uid: str, attempts: int) -> None:
        delay = backoff_seconds(attempts, max_backoff_seconds=_MIRROR_BACKOFF_SECONDS, initial_backoff_seconds=1.0)
        self._mirrors[uid], self._retries[uid] = None, (self._clock() + delay, attempts + 1)

    def _patch_annotation(self, uid: str, values: Values) -> None:
        is_current = values == self._values.get(uid, self._none) and uid not in self._unconfirmed
        if is_current or uid in self._absent or uid in self._given_up:
            self._retries.pop(uid, None)
            self._denied.pop(uid, None)
            return
        if self._clock() < self._add_at.get(uid, -inf):
            self._retries[uid] = self._add_at[uid], 0
            return
        at, tries = self._retries.get(uid, (-inf, 0))
        if self._clock() < at:
            return
        if (object_uid := self._find_object_uid(uid)) is None:
            self._await_mirror_pod(uid, tries)
            return
        namespace, name = self._names[uid]
        self._reports.sleep_unless_stopped(self._next_write - self._clock())
        self._next_write = self._clock() + 1 / self._options.pods_per_second
        keys = zip(self._annotation.keys, self._values.get(uid, self._none), values, strict=True)
        annotations = {key: new for key, old, new in keys if old != new or uid in self._unconfirmed}
        patch = encode_body({"metadata": {"uid": object_uid, "annotations": annotations}})
        path, query = f"/api/v1/namespaces/{quote(namespace)}/pods/{quote(name)}", {"fieldManager": MANAGER}
        self._watched.discard(uid)  # it predates this write
        try:
            self._server.send("PATCH", path, patch, "application/merge-patch+json", query, limit=MAX_ANSWER)
        except AccessError as error:
            if isinstance(error, StatusError) and is_pod_update_denied(error):
                self._schedule_retry_after_denial(uid, error, tries)
                return
            if not isinstance(error, StatusError) or error.status not in _POD_CHANGED:
                self._retries[uid] = self._clock(), tries + 1
                if not isinstance(error, StatusError) or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                    self._unconfirmed.add(uid)
                raise
            self._retries.pop(uid, None)
            if uid in self._mirrors:  # the kubelet recreates it
                self._await_mirror_pod(uid, tries)
            elif error.status == HTTPStatus.CONFLICT and tries < _TRIES:  # a concurrent update of the pod won
                self._retries[uid] = (self._clock() + 2.0**tries, tries + 1)
            else:
                self._absent.add(uid)  # a manifest pod, a deleted pod, or a different pod with the same name
            return
        self._retries.pop(uid, None)
        self._denied.pop(uid, None)
        self._values[uid] = values
        self._unconfirmed.discard(uid)
        self._foreign.discard(uid)
        self._ours.add(uid)

    def _schedule_retry_after_denial(self, uid: str, error: StatusError, attempts: int) -> None:
        """Schedule a retry with per-pod backoff after a patch was denied. Repeated denials are reported once."""
        keys = " and ".join(self._annotation.keys)
        error.hint = f"allow the annotation {keys} in the admission policy or webhook that denied the update"
        if not self._denied:
            self._on_conflict(error)
        self._denied.setdefault(uid, error)
        self._retries[uid] = (
            self._clock() + backoff_seconds(attempts, max_backoff_seconds=60.0, initial_backoff_seconds=1.0),
            attempts + 1,
        )


def _status_annotations_by_uid(report: Occupancy) -> Mapping[str, str | None]:
    return report.status.pods if report.status is not None else {}


def _pod_may_still_exist(report: Occupancy, namespace: str, name: str) -> bool:
    """Return whether the Pod object may still exist in the API server, which keeps terminated pods until they are deleted."""
    return report.bound is None or any(pod.name == name and pod.namespace == namespace for pod in report.bound)


def _other_field_managers(managed_fields: Any, key: str) -> tuple[str, ...]:
    """Return the other field managers that own the annotation, according to metadata.managedFields."""
    names = [
        str(each.get("manager"))
        for each in managed_fields
        if isinstance(each, Mapping)
        and each.get("manager") != MANAGER
        and f"f:{key}" in json.dumps(each.get("fieldsV1") or {})
    ]
    return tuple(names)
