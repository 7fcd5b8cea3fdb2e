"""Writes an annotation of each pod: what it holds exclusively on which NUMA nodes, why it is not pinned, or its status.

By merge patches with the pod's UID, so that a new pod of the same name is never meant. Another writer of the annotation is named
and left alone, unless `force` is set.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Any
from urllib.parse import quote

from agent.errors import AgentError
from agent.formats.occupancy import OBSERVED, encode_placement
from agent.kube.access import AccessError
from agent.kube.client import Server, StatusError
from agent.kube.newest_report import NewestReport
from agent.kube.report_parts import MANAGER, MAX_ANSWER, MAX_LIST, ForeignWriterError, WriterOptions, encode_body
from agent.model.derived import Derived
from agent.model.occupancy import STATUS_ANNOTATION, Occupancy
from agent.worker import backoff

_FOREIGN_WINDOW_SECONDS = 600.0
_TRIES = 5
_DENIED = "denied request"  # by a ValidatingAdmissionPolicy, which responds with the same status as a wrong UID


@dataclass(frozen=True, slots=True)
class Annotation:
    """One annotation that pinfold maintains."""

    key: str
    value: Callable[[Occupancy, str], str | None]  # of the pod with this UID; None: it has none
    outlives_pod: bool = False  # a finished pod keeps it


PLACEMENT = Annotation(OBSERVED, lambda report, uid: encode_placement(report.pods[uid].held))
NOT_PINNED = Annotation(
    "pinfold.dev/not-pinned", lambda report, uid: report.pods[uid].unplaced or None, outlives_pod=True
)
STATUS = Annotation(STATUS_ANNOTATION, lambda report, uid: _statuses(report).get(uid))


class PodAnnotations:
    """One annotation of one node's pods, by UID.

    foreign: called with every pod whose annotation has another writer, and when an admission policy denies it.
    """

    def __init__(
        self,
        annotation: Annotation,
        server: Server,
        options: WriterOptions,
        reports: NewestReport,
        clock: Callable[[], float],
        foreign: Callable[[AgentError], None],
    ) -> None:
        self._annotation = annotation
        self._server = server
        self._options = options
        self._reports = reports
        self._clock = clock
        self._foreign = foreign
        self.check_seconds = options.resync_seconds or inf
        self._wanted: Derived[str, str | None] = Derived()
        self._values: dict[str, str | None] = {}  # as far as they are known; None where the pod has none
        self._names: dict[str, tuple[str, str]] = {}  # namespace and name
        self._absent: set[str] = set()  # the API server does not have these pods
        self._ours: set[str] = set()
        self._refused: dict[str, tuple[float, int]] = {}  # when to try again, and how often that was
        self._denied: dict[str, str] = {}  # the message of the admission policy
        self._changed: dict[str, float] = {}  # when another writer changed the annotation last
        self._given_up: set[str] = set()  # left to that writer
        self._next_write = -inf

    @property
    def denial(self) -> str:
        """Why an admission policy keeps some pod's annotation outdated; "" if none does."""
        return next(iter(self._denied.values()), "")

    def again_at(self) -> float:
        """When there is something to do without a new report."""
        return min((at for at, _ in self._refused.values()), default=inf)

    def check(self, node: str) -> None:
        """Read what the pods have. Raises AccessError."""
        for uid, (name, value, managers) in self._list(node).items():
            if uid in self._values and self._values[uid] != value:
                self._note_foreign(uid, f"pod {name[0]}/{name[1]}", managers)
            self._values[uid], self._names[uid] = value, name
        self._absent.clear()
        self._refused.clear()

    def write(self, report: Occupancy) -> None:
        """Bring the annotations up to this report. Raises AccessError."""
        wanted = self._wanted.update(lambda uid: self._annotation.value(report, uid), report.pods, _statuses(report))
        for uid, value in wanted.items():
            if value != self._values.get(uid) or uid in self._refused:
                self._names.setdefault(uid, (report.pods[uid].namespace, report.pods[uid].name))
                self._annotate(uid, value)
        for uid in [uid for uid in self._names if uid not in report.pods]:
            if uid in self._ours and not self._annotation.outlives_pod and _may_exist(report, *self._names[uid]):
                self._annotate(uid, None)  # it has ended, or is none of ours any more
            self._forget(uid)

    def _forget(self, uid: str) -> None:
        for known in (self._values, self._names, self._changed, self._refused, self._denied):
            known.pop(uid, None)
        for uids in (self._absent, self._ours, self._given_up):
            uids.discard(uid)

    def _list(self, node: str) -> dict[str, tuple[tuple[str, str], str | None, str]]:
        """UID -> name, annotation, who wrote it last; of the pods that are bound to this node."""
        query = {"fieldSelector": f"spec.nodeName={node}"}
        try:
            items = json.loads(self._server.get("/api/v1/pods", query, limit=MAX_LIST)).get("items") or []
            return {
                str(each["metadata"]["uid"]): (
                    (str(each["metadata"]["namespace"]), str(each["metadata"]["name"])),
                    (each["metadata"].get("annotations") or {}).get(self._annotation.key),
                    _writers(each["metadata"].get("managedFields") or [], self._annotation.key),
                )
                for each in items
            }
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise AccessError(f"pods of node {node}: not a list of pods") from error

    def _note_foreign(self, uid: str, what: str, managers: str) -> None:
        """A value of ours was changed: mended once, left alone when it happens again within ten minutes."""
        now = self._clock()
        again = now - self._changed.get(uid, -inf) < _FOREIGN_WINDOW_SECONDS
        self._changed[uid] = now
        if again and not self._options.force:
            self._given_up.add(uid)
            self._foreign(ForeignWriterError(f"{what}: annotation {self._annotation.key} is written by {managers} too"))

    def _annotate(self, uid: str, wanted: str | None) -> None:
        if wanted == self._values.get(uid) or uid in self._absent or uid in self._given_up:
            self._refused.pop(uid, None)
            self._denied.pop(uid, None)
            return
        at, tries = self._refused.get(uid, (-inf, 0))
        if self._clock() < at:
            return
        namespace, name = self._names[uid]
        self._reports.pause(self._next_write - self._clock())
        self._next_write = self._clock() + 1 / self._options.pods_per_second
        patch = encode_body({"metadata": {"uid": uid, "annotations": {self._annotation.key: wanted}}})
        path, query = f"/api/v1/namespaces/{quote(namespace)}/pods/{quote(name)}", {"fieldManager": MANAGER}
        try:
            self._server.send("PATCH", path, patch, "application/merge-patch+json", query, limit=MAX_ANSWER)
        except StatusError as error:
            if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY):
                raise
            if error.status == HTTPStatus.UNPROCESSABLE_ENTITY and _DENIED in str(error):
                self._retry_denied(uid, error, tries)
                return
            self._refused.pop(uid, None)
            if error.status == HTTPStatus.CONFLICT and tries < _TRIES:  # lost against other writers of the pod
                self._refused[uid] = (self._clock() + 2.0**tries, tries + 1)
            else:
                self._absent.add(uid)  # a manifest's pod, one that has ended, or another one of this name
            return
        self._refused.pop(uid, None)
        self._denied.pop(uid, None)
        self._values[uid] = wanted
        self._ours.add(uid)

    def _retry_denied(self, uid: str, error: StatusError, tries: int) -> None:
        """Back off for this pod alone, and report the first denial of a series."""
        if not self._denied:
            error.hint = f"allow the annotation {self._annotation.key} in that policy"
            self._foreign(error)
        self._denied[uid] = str(error)
        self._refused[uid] = (self._clock() + backoff(tries, longest_seconds=60.0, first_seconds=1.0), tries + 1)


def _statuses(report: Occupancy) -> Mapping[str, str | None]:
    return report.status.pods if report.status is not None else {}


def _may_exist(report: Occupancy, namespace: str, name: str) -> bool:
    """Whether the API server may still have this pod: a finished pod stays bound, a deleted one does not."""
    return report.bound is None or any(pod.name == name and pod.namespace == namespace for pod in report.bound)


def _writers(managed_fields: Any, key: str) -> str:
    """The field managers that have the annotation, by metadata.managedFields."""
    names = [
        str(each.get("manager"))
        for each in managed_fields
        if isinstance(each, Mapping)
        and each.get("manager") != MANAGER
        and f"f:{key}" in json.dumps(each.get("fieldsV1") or {})
    ]
    return ", ".join(names) or "an unnamed writer"
