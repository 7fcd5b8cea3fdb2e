"""Loading of queues, pod groups and related objects from files and the API server into the accountant."""

import logging
import threading
from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import replace
from math import inf
from pathlib import Path

from pinfold.errors import AgentError, BadInputError
from pinfold.model.problems import Problem
from pinfold.model.queue import QUEUE_LABEL
from pinfold.parts.queues.accountant.kind_watch import KINDS, LABELS, POD, KindWatch, WatchedKind
from pinfold.parts.queues.accountant.object_files import ObjectFiles
from pinfold.parts.queues.accountant.object_input import find_unused_input, read_object_files
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.known_objects import PodChanges
from pinfold.parts.queues.accounting.mistakes import Mistakes, find_mistakes
from pinfold.parts.queues.formats.queue_objects import QueueObjects, joined
from pinfold.parts.queues.formats.queue_warnings import ObjectWarning
from pinfold.support.kube.access import ConnectionSettings
from pinfold.support.log import log_event
from pinfold.support.servers.health import HealthCheckResult, HealthChecks

_log = logging.getLogger("pinfold")


class ClusterObjectCache:
    """A cache of the API server's queue-related objects, with one watch for each kind.

    pods: whether to watch pods as well.
    """

    def __init__(self, connection: ConnectionSettings, *, pods: bool = True, queue_label: str = QUEUE_LABEL) -> None:
        self._access = connection
        self._labels = LABELS | {queue_label}
        self.pod_events = threading.Event()  # set when a pod changes, and after a sync
        self._watches = [self._create_watch(kind) for kind in KINDS if kind is not POD]
        self._pods = self._create_watch(POD) if pods else None
        self._seen: list[int] = []
        self._pod_errors: QueueObjects | None = None
        # the per-kind objects and their union
        self._read: tuple[list[QueueObjects], QueueObjects] = ([], QueueObjects())

    def _create_watch(self, kind: WatchedKind) -> KindWatch:
        on_change = self.pod_events.set if kind is POD else lambda: None
        return KindWatch(self._access, kind, self._labels, on_change, self.pod_events.set)

    @property
    def _all_watches(self) -> list[KindWatch]:
        return self._watches if self._pods is None else [*self._watches, self._pods]

    def start(self) -> None:
        """Start watching every kind."""
        for watch in self._all_watches:
            watch.worker.start()

    def stop(self) -> None:
        """Stop all watch threads."""
        for watch in self._all_watches:
            watch.worker.stop()

    def watch_errors(self) -> Mapping[str, str]:
        """Return the error of each kind whose watch is currently failing."""
        return {watch.kind.name: watch.problem for watch in self._all_watches if watch.problem}

    def seconds_since_sync(self) -> float:
        """Return the longest time, in seconds, that a kind which resize checks need has been out of sync."""
        return max(watch.seconds_since_sync() for watch in self._checked_watches)

    @property
    def _checked_watches(self) -> list[KindWatch]:
        return [watch for watch in self._all_watches if watch.kind.is_checked]

    def stalled_kinds(self) -> list[str]:
        """Return the kinds that resize checks need and whose watch has stalled."""
        return [watch.kind.name for watch in self._checked_watches if watch.is_stalled()]

    def request_sync(self) -> None:
        """Catch up with the API server on new connections."""
        for watch in self._checked_watches:
            watch.request_sync()

    def synced_at(self) -> float:
        """Return the time on the monotonic clock up to which every change that resize checks need has been received."""
        return min(watch.synced_at() for watch in self._checked_watches)

    def has_new_errors(self) -> bool:
        """Return whether the invalid pods have changed since the last `read`."""
        errors = self._pods.cached_objects() if self._pods is not None else None
        return errors is not self._pod_errors

    def has_synced(self) -> bool:
        """Return whether the initial list of every object kind is complete."""
        return all(watch.sync_progress()[0] for watch in self._all_watches)

    def has_changed(self) -> bool:
        """Return whether any object changed since the last `read`."""
        found = [watch.sync_progress() for watch in self._all_watches]
        return all(listed for listed, _ in found) and [changes for _, changes in found] != self._seen

    def read(self) -> QueueObjects | None:
        """Return all current objects except pods, or None until the initial list of every kind is complete.

        The result includes the decoding errors of invalid pods.
        """
        found = [watch.sync_progress() for watch in self._all_watches]
        if not all(listed for listed, _ in found):
            return None
        self._seen = [changes for _, changes in found]
        parts = [watch.cached_objects() for watch in self._watches]
        if self._pods is not None:
            self._pod_errors = self._pods.cached_objects()
            parts.append(self._pod_errors)
        if [*map(id, parts)] != [*map(id, self._read[0])]:
            notes = QueueObjects()
            if self._pods is None and any(count.gpus and not count.node for part in parts for count in part.gpu_counts):
                notes = QueueObjects(
                    others=("the GPUs of ResourceClaims are not counted, because pods are not watched",)
                )
            self._read = parts, joined([*parts, notes])
        objects = self._read[1]
        if more := _configured_label_keys(objects) - self._labels:
            self._relist_with_labels(more)
            return None
        return objects

    def _relist_with_labels(self, label_keys: Set[str]) -> None:
        """Restart the pod and pod group watches so that they also cache the labels with these keys."""
        self._labels |= label_keys
        self._seen = []
        self._watches = [
            self._restart_watch(watch) if watch.kind.name == "PodGroup" else watch for watch in self._watches
        ]
        if self._pods is not None:
            self._pods = self._restart_watch(self._pods)

    def _restart_watch(self, watch: KindWatch) -> KindWatch:
        watch.worker.stop()
        found = self._create_watch(watch.kind)
        found.requeue(watch.known_uids())
        found.worker.start()
        return found

    def pop_pod_changes(self) -> PodChanges | None:
        """Return the pods added, changed or deleted since the last call, or None if pods are not watched."""
        return None if self._pods is None else self._pods.pop_pod_changes()

    def last_pod_event_version(self) -> int:
        """Return the resourceVersion of the last pod event; 0 if there was none."""
        return 0 if self._pods is None else self._pods.last_event

    def requeue_pod_changes(self, changes: PodChanges) -> None:
        """Requeue pod changes that could not be applied, for the next call of `pop_pod_changes`."""
        if self._pods is not None:
            self._pods.requeue(changes)
        self._seen = []


def _configured_label_keys(objects: QueueObjects) -> set[str]:
    """Return the queue and node pool label keys that are set in KAI's configuration."""
    settings = (objects.settings, *(shard.settings for shard in objects.shards))
    return {str(each[key]) for each in settings for key in ("queueLabelKey", "nodePoolLabelKey") if key in each}


class QueueObjectPoller:
    """The poller that applies object changes from files and the API server to the accountant.

    files: the files and directories that contain objects.
    cluster: the API server watches, if any; the caller starts and stops them.
    on_change: called when the files' objects or `problems` have changed.
    """

    def __init__(
        self,
        files: Sequence[Path],
        cluster: ClusterObjectCache | None,
        service: AccountantService,
        health_checks: HealthChecks,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_change = on_change
        self._files = ObjectFiles(files)
        self._cluster = cluster
        self._service = service
        self._health_checks = health_checks
        # None means that there are files, but they have not been read successfully yet.
        self._from_files = None if self._files.has_changed() else QueueObjects()
        self._unused: tuple[ObjectWarning, ...] = ()  # the warnings that depend on no file's content
        self._mistakes = Mistakes()  # of `_from_files`
        self._file_error = ""
        self._logged_problems: frozenset[str] = frozenset()  # the rejections already logged
        # the time on the monotonic clock up to which the API server's changes are proven to be applied
        self.synced_at = inf if cluster is None else -inf
        self._polling = threading.Lock()
        # the objects last applied from the files and from the cluster
        self._applied: tuple[QueueObjects, QueueObjects] | None = None
        health_checks.set("objects", HealthCheckResult(False, "not read yet"))
        if cluster is not None:
            health_checks.register_probe("apiserver", lambda: _check_api_server(cluster, service))

    def problems(self) -> list[Problem]:
        """Return the mistakes in the files, each with its remedy. Any thread may call this."""
        errors = filter(None, [self._service.file_error])
        return Mistakes((*errors, *self._mistakes.errors), (*self._mistakes.warnings, *self._unused)).problems()

    def poll(self) -> None:
        """Apply object changes from the files and the cluster.

        Nothing is applied until the files have been read successfully once, because the queues that they define would
        be missing.
        """
        with self._polling:
            if (cluster := self._cluster) is None:
                self._apply_changes()
                return
            silent, synced_at, stalled = cluster.seconds_since_sync(), cluster.synced_at(), cluster.stalled_kinds()
            self._apply_changes()
            if self._service.has_loaded_objects:
                self._service.record_objects_synced(silent, is_stalled=bool(stalled))
                if cluster.has_synced():
                    self.synced_at = synced_at

    def request_sync(self) -> None:
        """Catch up with the API server. `synced_at` is not before the time of this call once that is complete."""
        if self._cluster is not None:
            self._cluster.request_sync()

    def poll_pods(self) -> None:
        """Apply only the pod changes. Changes to other objects are slower to apply, so they wait for the next `poll`.

        After a sync, or if a pod cannot be decoded, everything is applied at once.
        """
        if (cluster := self._cluster) is None or not cluster.has_synced():
            return
        if cluster.synced_at() > self.synced_at or cluster.has_new_errors():
            self.poll()
        elif self._applied is not None:
            with self._polling:
                self._apply_objects_and_pods(None)

    def last_pod_event_version(self) -> int:
        """Return the resourceVersion of the last pod event that was received; 0 if there was none."""
        return 0 if self._cluster is None else self._cluster.last_pod_event_version()

    def _apply_changes(self) -> None:
        error_before = self._file_error
        changed = self._read_files()
        if self._from_files is not None:
            changed |= self._check_unused_input(self._from_files)
            self._apply_objects(self._from_files, changed=changed)
        if changed or self._file_error != error_before:
            self._on_change()

    def _check_unused_input(self, objects: QueueObjects) -> bool:
        """Look for files that are not read, and return whether the result has changed."""
        before = self._unused
        self._unused = find_unused_input(self._files.paths, objects, is_partial=self._cluster is not None)
        if self._unused != before:
            self._applied = None
        return self._unused != before

    def _apply_objects(self, objects: QueueObjects, *, changed: bool) -> None:
        if self._cluster is not None:
            changed = changed or self._cluster.has_changed()
            if (of_cluster := self._cluster.read() if changed else None) is None:
                return
            if self._applied is not None and self._applied[0] is objects and self._applied[1] is of_cluster:
                self._apply_objects_and_pods(None)
                return
            parts = objects, of_cluster
            self._apply_objects_and_pods(objects := joined([*parts, QueueObjects(warnings=self._unused)]))
            self._applied = parts
        elif changed:
            self._apply_objects_and_pods(objects := replace(objects, warnings=(*objects.warnings, *self._unused)))
        else:
            return
        problems = "; ".join([*filter(None, [self._file_error]), *map(str, objects.problems[:5])])
        self._health_checks.set("objects", HealthCheckResult(True, problems))
        level = logging.INFO if self._cluster is None else logging.DEBUG
        log_event(_log, level, "queue objects read", queues=len(objects.queues), pod_groups=len(objects.pod_groups))
        rejected = frozenset(map(str, (*objects.problems, *self._service.rejected_queues)))
        remarks = frozenset(map(str, (*objects.unknown_keys, *objects.warnings)))
        for remark in sorted(remarks - self._logged_problems):
            log_event(_log, logging.WARNING, "queue object has an ignored value", problem=remark)
        new_problems = rejected - self._logged_problems  # all objects are reread on every change
        for problem in sorted(new_problems):
            log_event(_log, logging.WARNING, "queue object refused", problem=problem)
        self._logged_problems = rejected | remarks

    def _read_files(self) -> bool:
        """Reread the files if they changed, and return whether new contents were loaded.

        If a file is invalid, the error is reported and the previously read objects stay in effect.
        """
        if not self._files.has_changed():
            return False
        is_partial = self._cluster is not None
        try:
            objects = read_object_files(self._files, self._service.options.queues.profile, is_partial=is_partial)
        except AgentError as error:
            read_before = self._from_files is not None
            message = f"{error}; the previously read objects stay in effect" if read_before else str(error)
            self._health_checks.set("objects", HealthCheckResult(read_before, message))
            if message != self._file_error:
                log_event(_log, logging.ERROR, "queue objects not read", error=error, hint=error.hint)
                self._service.record_file_error(BadInputError(message, hint=error.hint))
            self._file_error = message
            return False
        self._from_files = objects
        self._mistakes = find_mistakes(objects, is_partial=is_partial)
        self._file_error = ""
        self._service.record_file_error(None)
        return True

    def _apply_objects_and_pods(self, objects: QueueObjects | None) -> None:
        """Pass pod changes and the other objects to the accountant. `objects` is None if only pods changed."""
        pods = None if self._cluster is None else self._cluster.pop_pod_changes()
        try:
            self._service.apply_object_changes(objects, pods)
        except BaseException:
            if self._cluster is not None and pods is not None:
                self._cluster.requeue_pod_changes(pods)
            raise


def _check_api_server(cluster: ClusterObjectCache, service: AccountantService) -> HealthCheckResult:
    """Return the health check for the API server connection, which fails once the cached objects are stale."""
    problems = "; ".join(f"{kind}: {problem}" for kind, problem in cluster.watch_errors().items())
    if stalled := cluster.stalled_kinds():
        return HealthCheckResult(False, f"the watch of {', '.join(stalled)} has stalled: {problems or 'no response'}")
    if service.has_loaded_objects and cluster.seconds_since_sync() > service.options.silent_seconds:
        return HealthCheckResult(
            False, f"not in sync for {cluster.seconds_since_sync():.0f} s: {problems or 'no response'}"
        )
    return HealthCheckResult(True, problems)
