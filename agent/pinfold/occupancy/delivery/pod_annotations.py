"""Writes pod annotations: a pod's exclusive resources per NUMA node, why it is not pinned or lacks a part, and its status.

Each merge patch includes the pod's UID, so it never affects a new pod with the same name. An annotation that another program
has copied, changed or removed is corrected when the pod watch or a resync shows it. If that program writes it again, the
conflict is reported, and each further correction waits longer.

The kubelet handles one update of a pod each second, and a patch is such an update. In a pod's first seconds, it delays a resize.
So the status shares a patch with the placement, and a pod without exclusive resources gets that patch after its start.

The first correction takes at most 20 seconds. Without `sources.apiserver`, only `resyncSeconds` finds a change. During a
conflict, a new value is still written at once. With `resyncSeconds` and without `force`, the pod's `kai.scheduler` annotations
are instead left to the other program. While the kubelet still pins, they are left to KAI's exporter.

With the chart's defaults, a correction takes at most five minutes if a pod's owner keeps writing the annotation. Nothing
corrects a forged `pinfold.dev/room-found`, which pinfold never reads. A forged `pinfold.dev/exclusive-cpus-added` also stays,
and makes `pinfold doctor` assume that the device plugin's policy works.
"""

import json
import threading
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Any, NamedTuple
from urllib.parse import quote

from pinfold.errors import AgentError
from pinfold.model.derived import IncrementalCache
from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, SHORTAGE_ANNOTATION, STATUS_ANNOTATION
from pinfold.model.state import PodPhase
from pinfold.model.text.plurals import format_count
from pinfold.occupancy.delivery.newest_report import ReportMailbox
from pinfold.occupancy.delivery.options import (
    MANAGER,
    MAX_ANSWER,
    WriterConflictError,
    WriterOptions,
    encode_body,
    is_pod_update_denied,
)
from pinfold.occupancy.formats.report import MEMORY_GROUPS, OBSERVED, encode_kai_annotations
from pinfold.occupancy.rules.shortage import UNPLACED
from pinfold.occupancy.rules.values import Occupancy, Pinning
from pinfold.pods.formats.node_pods import uid_on_node
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.list_reader import ListReader
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.paged_list import MAX_LIST
from pinfold.support.process.worker import backoff_seconds

_FOREIGN_WINDOW_SECONDS = 600.0  # a conflict is over once a correction has lasted this long
_CONFLICT_BACKOFF_SECONDS = (20.0, 300.0)  # the first and the longest wait before a repeated correction
_CONFLICT_HINT = "stop the other program from writing this annotation, or turn it off under reports.kubernetes"
_MAX_REPLACED = 4  # of a pod's earlier values; without a watch, nothing else limits them
_TURN_SECONDS = 1.0  # then the other annotations get their turn, and this one continues with the newest report
_FINISHED = ("Succeeded", "Failed")
_TRIES = 5
_MIRROR_BACKOFF_SECONDS = 600.0  # the longest wait before a missing mirror pod is looked for again
_POD_CHANGED = (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY)

type Values = tuple[str | None, ...]  # one for each key; None for no annotation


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
    # the field managers of the keys, other than pinfold; a watch event has none, because its decoder skips them
    managers: tuple[str, ...]


class _ForeignChanges(NamedTuple):
    """The recent changes of one pod's annotation by another program."""

    repeats: int  # 0 after the first change; any more is a conflict
    correct_at: float  # when the last one may be corrected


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

    on_conflict: called when another program begins to compete for the annotation, or updates begin to be denied.
    passenger: the writer of another annotation in the same thread, whose changes are added to the patches of this one.
    """

    def __init__(
        self,
        annotation: Annotation,
        server: HTTPClient,
        options: WriterOptions,
        reports: ReportMailbox,
        clock: Callable[[], float],
        on_conflict: Callable[[AgentError], None],
        passenger: PodAnnotationWriter | None = None,
    ) -> None:
        self._passenger = passenger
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
        self._unconfirmed: set[str] = set()  # pods whose last update has failed, but may have been applied
        self._retries: dict[str, tuple[float, int]] = {}  # the next retry time and the number of attempts
        self._add_at: dict[str, float] = {}  # when the delay ends, for the pods that lack the annotation
        self._starts: dict[str, tuple[PodPhase, float]] = {}  # of starting pods: the phase, and the end of its wait
        self._denied: dict[str, AgentError] = {}
        self._changes: dict[str, _ForeignChanges] = {}
        self._overwritten: dict[str, Values] = {}  # the values that are to be restored after such a change
        self._replaced: dict[str, list[Values]] = {}  # earlier values, which a late watch may still show
        self._patched_at: dict[str, float] = {}
        self._given_up: set[str] = set()  # pods whose annotation is left to the other writer
        self._conflict: WriterConflictError | None = None
        self._rivals = ""  # the other programs in that conflict
        self.has_backlog = False  # whether the last `write` has left updates for the next one
        self._next_write = -inf
        self._watched = _WatchedPods(options.watch_lag_seconds, clock, reports.wake)

    @property
    def denial(self) -> AgentError | None:
        """The error of an admission policy or webhook that is blocking an annotation update."""
        return next(iter(self._denied.values()), None)

    @property
    def obstacle(self) -> AgentError | None:
        """Why the annotation of some pod is out of date, although the others are written."""
        return self.denial or self._conflict

    def next_retry_at(self) -> float:
        """Return the monotonic time of the next retry or comparison; infinity if none is scheduled."""
        if self.has_backlog:
            return -inf
        times = [self._watched.next_due, *(at for at, _ in self._retries.values())]
        for uid, changes in self._changes.items():
            if uid not in self._overwritten:
                times.append(changes.correct_at + _FOREIGN_WINDOW_SECONDS)
            elif uid not in self._retries:
                times.append(changes.correct_at)
        return min(times)

    def observe_pod(self, pod: Mapping[str, Any], *, is_deleted: bool) -> None:
        """Note the annotation of a Pod object that the pod watch has received. The watch's thread calls this."""
        try:
            uid, listed = self._read_listed_pod(pod)
            is_finished = (pod.get("status") or {}).get("phase") in _FINISHED
        except KeyError, TypeError, AttributeError:
            return  # the pod source reports an invalid pod
        if is_deleted or is_finished:
            self._watched.discard(uid)
        else:
            self._watched.put(uid, listed)

    def _follow_watch(self, report: Occupancy) -> None:
        """Take over the values that another program has left, so that `write` corrects them."""
        for uid, listed in self._watched.take_due(report.pods).items():
            if listed.values == self._values.get(uid, self._none):
                self._replaced.pop(uid, None)  # the watch has caught up
                continue
            if self._annotation.is_for_kai and report.pinning is Pinning.OFF:
                self._foreign.add(uid)
            elif listed.values in self._replaced.get(uid, ()):
                self._replaced[uid].remove(listed.values)  # if it returns after the next write, the watch is not late
            else:
                self._record_foreign_change(uid, listed)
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
                self._record_foreign_change(uid, listed)
            self._remember_pod(uid, listed)
        self._absent.clear()
        self._unconfirmed.clear()
        self._retries.clear()

    def _remember_pod(self, uid: str, listed: _ListedPod) -> None:
        self._values[uid], self._names[uid] = listed.values, listed.name
        if listed.managers:
            self._foreign.add(uid)
        if listed.object_uid != uid:
            self._mirrors[uid] = listed.object_uid

    def write(self, report: Occupancy) -> None:
        """Update the annotations to match a report, for one turn. Call this again while `has_backlog`. Raises AccessError."""
        self._follow_watch(report)
        wanted = self._wanted.update(
            lambda uid: self._annotation.values(report, uid), report.pods, _status_annotations_by_uid(report)
        )
        known, none = self._values, self._none
        if self._annotation.is_for_kai and report.pinning is Pinning.OFF:
            wanted = {uid: known[uid] if uid in self._foreign else none for uid in wanted}
        due = [uid for uid, values in wanted.items() if values != known.get(uid, none) or uid in self._retries]
        if self._annotation is STATUS:
            due = [uid for uid in due if uid in self._retries or not self._lacks_only_verified(uid, wanted[uid])]
        lacking = [uid for uid in due if wanted[uid] != none and known.get(uid, none) == none]
        if self._annotation.is_delayed:
            self._add_at = {uid: self._add_at.get(uid, self._clock() + self._options.delay_seconds) for uid in lacking}
        else:
            self._wait_for_starts(report, lacking)
        # a new value is no correction, and so does not wait
        self._overwritten = {uid: wanted[uid] for uid in due if self._overwritten.get(uid) == wanted[uid]}
        for uid in due:
            self._names.setdefault(uid, (report.pods[uid].namespace, report.pods[uid].name))
            if self._annotation.is_for_kai and report.pods[uid].is_static:
                self._mirrors.setdefault(uid, None)
        due += self._list_ended_pods(report)
        self._update_conflict()
        self.has_backlog, turn_ends = False, self._clock() + _TURN_SECONDS
        for uid in sorted(due, key=self._rank_update):
            if self._clock() > turn_ends:
                self.has_backlog = True
                return
            self._patch_annotation(report, uid, wanted.get(uid, none))
            if uid not in wanted:
                self._forget_pod(uid)

    def _wait_for_starts(self, report: Occupancy, lacking: Iterable[str]) -> None:
        """Postpone the first value of each starting pod that has no exclusive resources, and lacks none."""
        earlier, self._starts = self._starts, {}
        for uid in lacking:
            pod = report.pods[uid]
            is_starting = pod.phase is PodPhase.ADMITTED or uid in earlier
            if is_starting and not (pod.held or pod.devices or pod.unplaced):
                is_same_phase = uid in earlier and earlier[uid][0] is pod.phase
                ends = earlier[uid][1] if is_same_phase else self._clock() + self._options.start_seconds
                self._starts[uid] = pod.phase, ends
        for uid in earlier.keys() - self._starts.keys():
            if self._retries.get(uid) == (earlier[uid][1], 0):
                del self._retries[uid]
        self._add_at = {uid: ends for uid, (_, ends) in self._starts.items()}

    def _lacks_only_verified(self, uid: str, wanted: Values) -> bool:
        """An agent that starts can check a pod's cgroups before a source lists the pod. That is worth no update."""
        (new,), (old,) = wanted, self._values.get(uid, self._none)
        return new is not None and old is not None and old.startswith(new.removesuffix("}") + ',"verified":')

    def _rank_update(self, uid: str) -> tuple[int, bool, float]:
        """Failed updates, corrections and pods that keep changing come last, so that they cannot hold up the others."""
        return self._retries.get(uid, (0.0, 0))[1], uid in self._overwritten, self._patched_at.get(uid, -inf)

    def _list_ended_pods(self, report: Occupancy) -> list[str]:
        """Return the pods that have terminated or are no longer managed, and must lose the annotation. Forget the others."""
        self._unreported.difference_update(report.pods)
        if self._unreported:  # such a pod may have terminated while no agent ran
            finished = {(pod.namespace, pod.name) for pod in report.bound or () if pod.phase in _FINISHED}
            self._unreported = {uid for uid in self._unreported if self._names[uid] not in finished}
        annotated = []
        for uid in [uid for uid in self._names if uid not in report.pods and uid not in self._unreported]:
            has_value = self._values.get(uid, self._none) != self._none or uid in self._unconfirmed
            is_kept = self._annotation.outlives_pod or uid in self._foreign
            if has_value and not is_kept and _pod_may_still_exist(report, *self._names[uid]):
                annotated.append(uid)
            else:
                self._forget_pod(uid)
        return annotated

    def _forget_pod(self, uid: str) -> None:
        for known in (self._values, self._names, self._mirrors, self._retries, self._denied, self._patched_at):
            known.pop(uid, None)
        for history in (self._changes, self._overwritten, self._replaced):
            history.pop(uid, None)
        for uids in (self._absent, self._unconfirmed, self._foreign, self._given_up):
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
            tuple(*_other_field_managers(managed_fields, key) for key in keys if key in annotations),
        )

    def _record_foreign_change(self, uid: str, listed: _ListedPod) -> None:
        """Record that another program has changed the annotation. Call this before the new value is remembered.

        The first change is corrected at once. Further ones are corrected with a backoff, because the other program may be the
        pod's owner. With `resync_seconds` and without `force`, the agent leaves KAI-Scheduler's annotations to that program.
        """
        if uid in self._unconfirmed:  # the change may be the agent's own
            return
        if listed.object_uid != self._mirrors.get(uid, uid):  # the kubelet has recreated a mirror pod
            return
        self._foreign.add(uid)
        if uid in self._overwritten:  # further changes do not postpone the correction
            return
        self._overwritten[uid] = self._values.get(uid, self._none)
        now, last = self._clock(), self._changes.get(uid)
        if last is None or now >= last.correct_at + _FOREIGN_WINDOW_SECONDS:
            self._changes[uid] = _ForeignChanges(0, now)
            return
        first, longest = _CONFLICT_BACKOFF_SECONDS
        wait_seconds = backoff_seconds(last.repeats, max_backoff_seconds=longest, initial_backoff_seconds=first)
        self._changes[uid] = _ForeignChanges(last.repeats + 1, now + wait_seconds)
        if self._annotation.is_for_kai and self._options.resync_seconds and not self._options.force:
            self._given_up.add(uid)

    def _update_conflict(self) -> None:
        """Describe the conflicts of all pods in one error, and report it when it begins."""
        now = self._clock()
        for uid, changes in list(self._changes.items()):
            if uid not in self._overwritten and now >= changes.correct_at + _FOREIGN_WINDOW_SECONDS:
                del self._changes[uid]
        contested = self._given_up.union(uid for uid, changes in self._changes.items() if changes.repeats)
        if not contested:
            self._conflict = None
            return
        example, is_new = min(contested, key=self._names.__getitem__), self._conflict is None
        if is_new:
            self._rivals = self._name_other_writers(example)
        others = f" and {format_count(len(contested) - 1, 'other pod')}" if len(contested) > 1 else ""
        text = (
            f"pod {'/'.join(self._names[example])}{others}: "
            f"annotation {' or '.join(self._annotation.keys)} is also written by {self._rivals}"
        )
        if text != str(self._conflict):
            self._conflict = WriterConflictError(text, hint=_CONFLICT_HINT)
            if is_new:
                self._on_conflict(self._conflict)

    def _name_other_writers(self, uid: str) -> str:
        """Return the field managers of a pod's annotation. A program that has removed it leaves no trace."""
        with suppress(AccessError):  # the conflict is reported without the name
            if (listed := self._read_pod(uid)) is not None and listed.managers:
                return ", ".join(dict.fromkeys(listed.managers))
        return "another program"

    def _find_object_uid(self, uid: str) -> str | None:
        """Return the UID of the object to annotate; None if a static pod has no mirror pod yet. Raises AccessError."""
        if self._mirrors.get(uid, uid) is None and (listed := self._read_pod(uid)) is not None:
            self._remember_pod(uid, listed)
        return self._mirrors.get(uid, uid)

    def _read_pod(self, uid: str) -> _ListedPod | None:
        """Read one pod from the API server; None if it does not exist. Raises AccessError."""
        namespace, name = self._names[uid]
        return self._list_pod_annotations(f"metadata.namespace={namespace},metadata.name={name}").get(uid)

    def _await_mirror_pod(self, uid: str, attempts: int) -> None:
        delay = backoff_seconds(attempts, max_backoff_seconds=_MIRROR_BACKOFF_SECONDS, initial_backoff_seconds=1.0)
        self._mirrors[uid], self._retries[uid] = None, (self._clock() + delay, attempts + 1)

    def _patch_annotation(self, report: Occupancy, uid: str, values: Values) -> None:
        is_current = values == self._values.get(uid, self._none) and uid not in self._unconfirmed
        if is_current or uid in self._absent or uid in self._given_up:
            self._retries.pop(uid, None)
            self._denied.pop(uid, None)
            self._overwritten.pop(uid, None)
            return
        if uid in self._overwritten and self._clock() < self._changes[uid].correct_at:
            self._retries.pop(uid, None)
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
        updates = {self: values}
        if self._passenger is not None and not tries and (carried := self._passenger._find_change(report, uid)):
            updates[self._passenger] = carried
        annotations: dict[str, str | None] = {}
        for writer, new in updates.items():
            annotations |= writer._begin_update(uid, (namespace, name), new)
        patch = encode_body({"metadata": {"uid": object_uid, "annotations": annotations}})
        path, query = f"/api/v1/namespaces/{quote(namespace)}/pods/{quote(name)}", {"fieldManager": MANAGER}
        try:
            self._server.send("PATCH", path, patch, "application/merge-patch+json", query, limit=MAX_ANSWER)
        except AccessError as error:
            if isinstance(error, StatusError) and is_pod_update_denied(error):
                if len(updates) > 1:  # separate patches show which annotation is denied
                    self._retries[uid] = self._clock(), 1
                else:
                    self._schedule_retry_after_denial(uid, error, tries)
                return
            if not isinstance(error, StatusError) or error.status not in _POD_CHANGED:
                self._retries[uid] = self._clock(), tries + 1
                if not isinstance(error, StatusError) or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                    for writer in updates:
                        writer._unconfirmed.add(uid)
                raise
            self._retries.pop(uid, None)
            if uid in self._mirrors:  # the kubelet recreates it
                self._await_mirror_pod(uid, tries)
            elif error.status == HTTPStatus.CONFLICT and tries < _TRIES:  # a concurrent update of the pod won
                self._retries[uid] = (self._clock() + 2.0**tries, tries + 1)
            else:
                self._absent.add(uid)  # a manifest pod, a deleted pod, or a different pod with the same name
            return
        for writer, new in updates.items():
            writer._record_update(uid, new)

    def _find_change(self, report: Occupancy, uid: str) -> Values | None:
        """Return a pod's new values for another writer's patch; None if there are none, or they need a patch of their own."""
        if uid not in report.pods or uid in self._changes or self._retries.get(uid, (0.0, 0))[1]:
            return None
        values = self._annotation.values(report, uid)
        is_current = values == self._values.get(uid, self._none) or self._lacks_only_verified(uid, values)
        return None if is_current else values

    def _begin_update(self, uid: str, name: tuple[str, str], values: Values) -> dict[str, str | None]:
        """Return the annotations that a patch must set."""
        self._names.setdefault(uid, name)
        self._watched.discard(uid)  # it predates this write
        keys = zip(self._annotation.keys, self._values.get(uid, self._none), values, strict=True)
        return {key: new for key, old, new in keys if old != new or uid in self._unconfirmed}

    def _record_update(self, uid: str, values: Values) -> None:
        self._retries.pop(uid, None)
        self._denied.pop(uid, None)
        if self._overwritten.pop(uid, None) is None:
            self._replaced[uid] = [*self._replaced.get(uid, ()), self._values.get(uid, self._none)][-_MAX_REPLACED:]
        self._values[uid], self._patched_at[uid] = values, self._clock()
        self._unconfirmed.discard(uid)
        self._foreign.discard(uid)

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
