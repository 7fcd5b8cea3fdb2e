"""Brings queue objects to the accountant, from files and from the API server."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Mapping, Sequence, Set
from pathlib import Path

from agent.accountant.kind_watch import KINDS, LABELS, POD, KindWatch, WatchedKind
from agent.accountant.object_files import ObjectFiles
from agent.accountant.service import AccountantService
from agent.errors import AgentError
from agent.formats.queue_objects import (
    QueueObjects,
    decode_objects,
    from_file,
    joined,
)
from agent.kube.access import Access
from agent.log import say
from agent.model.queue import QUEUE_LABEL
from agent.queues.accounting.known_objects import PodChanges
from agent.queues.scheduler.completion import completed
from agent.queues.scheduler.shards import part_of
from agent.serve.health import Check, HealthChecks

_log = logging.getLogger("pinfold")


class ClusterObjects:
    """All kinds together. pods: whether pods are followed too."""

    def __init__(self, access: Access, *, pods: bool = True, queue_label: str = QUEUE_LABEL) -> None:
        self._access = access
        self._labels = LABELS | {queue_label}
        self._watches = [self._watch(kind) for kind in KINDS if kind is not POD]
        self.pod_events = threading.Event()  # set when a pod changes
        self._pods = self._watch(POD) if pods else None
        self._seen: list[int] = []
        self._read: tuple[list[QueueObjects], QueueObjects] = ([], QueueObjects())  # the parts, and all of them joined

    def _watch(self, kind: WatchedKind) -> KindWatch:
        return KindWatch(self._access, kind, self._labels, self.pod_events.set if kind is POD else lambda: None)

    @property
    def _all(self) -> list[KindWatch]:
        return self._watches if self._pods is None else [*self._watches, self._pods]

    def start(self) -> None:
        """Begin to follow every kind."""
        for watch in self._all:
            watch.worker.start()

    def stop(self) -> None:
        """End all threads."""
        for watch in self._all:
            watch.worker.stop()

    def problems(self) -> Mapping[str, str]:
        """Kinds that cannot be followed now, and why."""
        return {watch.kind.name: watch.problem for watch in self._all if watch.problem}

    def silent_seconds(self) -> float:
        """For how long some kind may have changed without notice."""
        return max(watch.silent_seconds() for watch in self._all if not watch.kind.optional)

    def is_listed(self) -> bool:
        """Return whether every kind was listed."""
        return all(watch.now()[0] for watch in self._all)

    def changed(self) -> bool:
        """Whether `read` and `pods` would find something else than the last time."""
        found = [watch.now() for watch in self._all]
        return all(listed for listed, _ in found) and [changes for _, changes in found] != self._seen

    def read(self) -> QueueObjects | None:
        """Everything but pods as it is now, and the problems with pods; None while some kind has not been listed."""
        found = [watch.now() for watch in self._all]
        if not all(listed for listed, _ in found):
            return None
        self._seen = [changes for _, changes in found]
        parts = [watch.objects() for watch in self._watches]
        if self._pods is not None and (of_pods := self._pods.objects()).problems:
            parts.append(of_pods)
        if [*map(id, parts)] != [*map(id, self._read[0])]:
            self._read = parts, joined(parts)
        objects = self._read[1]
        if more := _labels_of(objects) - self._labels:
            self._keep_labels(more)
            return None
        return objects

    def _keep_labels(self, more: Set[str]) -> None:
        """KAI's settings name other labels now. Pods and pod groups were kept without them, so they are listed anew."""
        self._labels |= more
        self._seen = []
        self._watches = [self._anew(watch) if watch.kind.name == "PodGroup" else watch for watch in self._watches]
        if self._pods is not None:
            self._pods = self._anew(self._pods)

    def _anew(self, watch: KindWatch) -> KindWatch:
        watch.worker.stop()
        found = self._watch(watch.kind)
        found.put_back(watch.uids())
        found.worker.start()
        return found

    def pods(self) -> PodChanges | None:
        """Pods that are new, different or gone since the last time, of thousands; None where pods are not followed."""
        return None if self._pods is None else self._pods.drain()

    def last_pod_event(self) -> int:
        """Return the resourceVersion of the last pod event; 0 if there was none."""
        return 0 if self._pods is None else self._pods.last_event

    def pods_version(self) -> int:
        """Return the resourceVersion up to which all pod events were received."""
        return 0 if self._pods is None else self._pods.version()

    def put_back(self, changes: PodChanges) -> None:
        """What `pods` gave could not be taken: `pods` gives them again, as they are by then."""
        if self._pods is not None:
            self._pods.put_back(changes)
        self._seen = []


def _labels_of(objects: QueueObjects) -> set[str]:
    """Keys of labels that KAI's settings name."""
    settings = (objects.settings, *(shard.settings for shard in objects.shards))
    return {str(each[key]) for each in settings for key in ("queueLabelKey", "nodePoolLabelKey") if key in each}


class QueueIntake:
    """files: and directories of objects. cluster: objects of an API server besides, which is started and stopped elsewhere."""

    def __init__(
        self,
        files: Sequence[Path],
        cluster: ClusterObjects | None,
        service: AccountantService,
        health_checks: HealthChecks,
    ) -> None:
        self._files = ObjectFiles(files)
        self._cluster = cluster
        self._service = service
        self._health_checks = health_checks
        # None: there are some, and they could not be read yet
        self._from_files = None if self._files.changed() else QueueObjects()
        self._said = ""
        self._refused: frozenset[str] = frozenset()  # as logged
        self.pods_version = 0  # the resourceVersion up to which pod events were applied
        self._polling = threading.Lock()
        self._taken: tuple[QueueObjects, QueueObjects] | None = (
            None  # the objects of files and cluster that were applied
        )
        health_checks.set("objects", Check(False, "not read yet"))
        if cluster is not None:
            health_checks.watch("apiserver", lambda: _reachable(cluster, service))

    def poll(self) -> None:
        """Take what is new in files and cluster. Nothing before the files were read once: their queues would be missing."""
        with self._polling:
            silent = None if self._cluster is None else self._cluster.silent_seconds()
            version = 0 if self._cluster is None else self._cluster.pods_version()
            self._take_changes()
            if self._cluster is not None and self._cluster.is_listed():
                self.pods_version = version
            if silent is not None and self._service.has_objects:
                self._service.mark_objects_seen(silent)

    def poll_pods(self) -> None:
        """Apply changed pods at once. Other objects wait for `poll`, because their changes cost more."""
        with self._polling:
            if self._cluster is not None and self._taken is not None and self._cluster.is_listed():
                version = self._cluster.pods_version()
                self._take(None)
                self.pods_version = version

    def last_pod_event(self) -> int:
        """Return the resourceVersion of the last pod event that was received; 0 if there was none."""
        return 0 if self._cluster is None else self._cluster.last_pod_event()

    def _take_changes(self) -> None:
        changed = self._read_files()
        if (objects := self._from_files) is None:
            return
        if self._cluster is not None:
            changed = changed or self._cluster.changed()
            if (of_cluster := self._cluster.read() if changed else None) is None:
                return
            if self._taken is not None and self._taken[0] is objects and self._taken[1] is of_cluster:
                self._take(None)
                return
            parts = objects, of_cluster
            self._take(objects := joined(parts))
            self._taken = parts
        elif changed:
            self._take(objects)
        else:
            return
        problems = "; ".join([*filter(None, [self._said]), *map(str, objects.problems[:5])])
        self._health_checks.set("objects", Check(True, problems))
        level = logging.INFO if self._cluster is None else logging.DEBUG
        say(_log, level, "queue objects read", queues=len(objects.queues), pod_groups=len(objects.pod_groups))
        refused = frozenset(map(str, objects.problems))
        for problem in sorted(refused - self._refused):  # objects are read at every change of any of them
            say(_log, logging.WARNING, "queue object refused", problem=problem)
        self._refused = refused

    def _read_files(self) -> bool:
        """Whether files were read that have changed. Broken ones leave what was read before in force, and are named."""
        if not self._files.changed():
            return False
        try:
            objects = joined([from_file(each, str(path)) for path, each in self._files.read_each(decode_objects)])
            self._from_files = (
                objects
                if self._cluster is not None
                else completed(objects, part_of(objects), self._service.options.queues.profile, time.time())
            )
        except AgentError as error:
            read_before = self._from_files is not None
            said = f"{error}; what was read before stays in force" if read_before else str(error)
            self._health_checks.set("objects", Check(read_before, said))
            if said != self._said:
                say(_log, logging.ERROR, "queue objects not read", error=error, hint=error.hint)
            self._said = said
            return False
        self._said = ""
        return True

    def _take(self, objects: QueueObjects | None) -> None:
        """Apply the changed pods, and the other objects unless they are unchanged (None)."""
        pods = None if self._cluster is None else self._cluster.pods()
        try:
            self._service.take_objects(objects, pods)
        except BaseException:
            if self._cluster is not None and pods is not None:
                self._cluster.put_back(pods)
            raise


def _reachable(cluster: ClusterObjects, service: AccountantService) -> Check:
    """What was known stays when the server cannot be reached. After a while it is too old to answer by."""
    problems = "; ".join(f"{kind}: {problem}" for kind, problem in cluster.problems().items())
    if service.has_objects and cluster.silent_seconds() > service.options.silent_seconds:
        return Check(False, f"not in sync for {cluster.silent_seconds():.0f} s: {problems or 'no answer'}")
    return Check(True, problems)
