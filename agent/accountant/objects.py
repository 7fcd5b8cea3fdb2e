"""Brings queue objects to the accountant, from files and from the API server, which it follows by list and watch.

Each kind has a thread and a connection. An object that cannot be decoded is named and keeps its last readable form. When the
server cannot be reached, the accountant keeps what it knows.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from http import HTTPStatus
from pathlib import Path
from typing import Any

from agent.accountant.object_files import ObjectFiles
from agent.accountant.service import AccountantService
from agent.errors import AgentError
from agent.formats.kai_settings import KAI_API, NODE_POOL_LABEL, TOPOLOGY_API
from agent.formats.queue_objects import (
    POD_GROUP_API,
    PRIORITY_CLASS_API,
    QUEUE_API,
    QueueObjects,
    decode_objects,
    from_file,
    joined,
)
from agent.kube.access import Access, AccessError
from agent.kube.client import Server, StatusError
from agent.kube.list_watch import ListBounds, ListWatch
from agent.kube.objects import uid_of
from agent.log import say
from agent.model.queue import QUEUE_LABEL
from agent.queues.accounting.known_objects import PodChanges
from agent.queues.rules.workloads import slim
from agent.queues.scheduler.completion import completed
from agent.queues.scheduler.shards import part_of
from agent.serve.health import Check, HealthChecks
from agent.worker import Follower

log = logging.getLogger("pinfold")

# a page takes ten times its bytes while it is read, and every kind is listed at one time
LIST_BOUNDS = ListBounds(page=100, page_bytes=128 << 20, pages=10_000)
_MOST_SHARED = 200_000  # parts of pods
_log = logging.getLogger("pinfold")
_NOT_LISTED = "not listed yet"
_LONGEST_WAIT = 10.0  # seconds after failures: growth is judged by what is known here


@dataclass(frozen=True, slots=True)
class WatchedKind:
    """One kind of object."""

    name: str
    # api_version, name: elements of a list do not carry them
    api_version: str
    path: str  # of its list
    optional: bool = False  # a cluster may do without it


POD = WatchedKind("Pod", "v1", "/api/v1/pods")
KINDS = (
    WatchedKind("Queue", QUEUE_API, f"/apis/{QUEUE_API}/queues"),
    WatchedKind("PodGroup", POD_GROUP_API, f"/apis/{POD_GROUP_API}/podgroups"),
    WatchedKind("PriorityClass", PRIORITY_CLASS_API, f"/apis/{PRIORITY_CLASS_API}/priorityclasses"),
    WatchedKind("Node", "v1", "/api/v1/nodes"),
    WatchedKind("SchedulingShard", KAI_API, f"/apis/{KAI_API}/schedulingshards", optional=True),
    WatchedKind("Config", KAI_API, f"/apis/{KAI_API}/configs", optional=True),
    WatchedKind("Topology", TOPOLOGY_API, f"/apis/{TOPOLOGY_API}/topologies", optional=True),
    POD,
)


LABELS = frozenset({QUEUE_LABEL, NODE_POOL_LABEL})  # KAI's defaults


class KindWatch:
    """The objects of one kind, by UID, each decoded once for every form it had; followed by a thread of its own, `worker`."""

    def __init__(self, access: Access, kind: WatchedKind, labels: Collection[str] = LABELS) -> None:
        self.kind = kind
        self._labels = labels  # that are kept of pods and pod groups
        self._shared: dict[int, Any] = {}  # equal parts of pods
        self.problem = _NOT_LISTED
        server = Server(access)
        self._where = f"{access.url.rstrip('/')}{kind.path}"
        self._source = ListWatch(
            server, self._where, kind.path, self._items, LIST_BOUNDS, self._replace, self._change, self._heard
        )
        self._lock = threading.Lock()
        self._objects: dict[str, QueueObjects] = {}
        self._told: set[str] = set()  # UIDs that are new, different or gone since `drain`
        self._broken: set[str] = set()  # UIDs of objects with problems
        self._changes = 0
        self._listed = False
        self._follower = Follower(
            f"watch {kind.name}", self._source.follow, self._failed, server.abort, longest_seconds=_LONGEST_WAIT
        )
        self.worker = self._follower.worker

    def now(self) -> tuple[bool, int]:
        """Whether everything was listed once, and how many changes there were."""
        with self._lock:
            return self._listed, self._changes

    def silent_seconds(self) -> float:
        """For how long these objects may have changed without notice."""
        return self._source.silent_seconds()

    def objects(self) -> Sequence[QueueObjects]:
        """All of them."""
        with self._lock:
            return tuple(self._objects.values())

    def uids(self) -> Sequence[str]:
        """Those of all of them, and of those that are gone since `drain`."""
        with self._lock:
            return (*self._objects, *self._told)

    def drain(self) -> dict[str, QueueObjects | None]:
        """What is new, different or gone (None) since the last time, by UID."""
        with self._lock:
            told, self._told = self._told, set()
            return {uid: self._objects.get(uid) for uid in told}

    def put_back(self, uids: Iterable[str]) -> None:
        """`drain` is to give these again."""
        with self._lock:
            self._told.update(uids)

    def broken(self) -> Sequence[QueueObjects]:
        """The objects that have problems."""
        with self._lock:
            return [self._objects[uid] for uid in self._broken]

    def _failed(self, error: Exception) -> None:
        if self.kind.optional:
            self._listed = True  # there are none, as far as is known: nothing else waits for it
            if isinstance(error, StatusError) and error.status == HTTPStatus.NOT_FOUND:
                self.problem = ""
                return
        if str(error) != self.problem:
            defect = None if isinstance(error, AgentError) else error
            facts = {"kind": self.kind.name, "error": error, "hint": "the last known objects stay in use"}
            log.error("watch failed", exc_info=defect, extra={"facts": facts})
        self.problem = str(error) or type(error).__name__

    def _heard(self) -> None:
        self._follower.answered()
        if self.problem not in ("", _NOT_LISTED):
            say(log, logging.INFO, "watch recovered", kind=self.kind.name)
        self.problem = ""

    def _replace(self, items: Iterator[object]) -> None:
        """These are all objects. Those that are as they were take no more memory."""
        found = dict(self._decoded(item) for item in items)
        with self._lock:
            for uid in self._objects.keys() - found.keys():
                self._put(uid, None)
            for uid, decoded in found.items():
                self._put(uid, decoded)
            self._listed = True
            self._changes += 1

    def _items(self, page: Mapping[str, object]) -> list[object]:
        """null is an empty list, as Go writes it."""
        items = page.get("items")
        if page.get("kind") != f"{self.kind.name}List" or not isinstance(items, list | None):
            raise AccessError(f"{self._where}: not a {self.kind.name}List")
        return items or []

    def _change(self, kind: str, obj: Mapping[str, object]) -> None:
        uid, decoded = self._decoded(obj)
        with self._lock:
            if self._put(uid, None if kind == "DELETED" else decoded):
                self._changes += 1

    def _decoded(self, item: object) -> tuple[str, QueueObjects]:
        """An object by its UID. One that cannot be read keeps the form it had."""
        uid = uid_of(item)
        before = self._objects.get(uid)  # which only this thread changes
        document = (
            {**item, "apiVersion": self.kind.api_version, "kind": self.kind.name} if isinstance(item, dict) else item
        )
        decoded = decode_objects([document])
        if decoded.pods:
            if len(self._shared) > _MOST_SHARED:
                self._shared.clear()
            decoded = QueueObjects(pods=tuple(slim(pod, self._shared, *self._labels) for pod in decoded.pods))
        if decoded.pod_groups:
            groups = (
                replace(each, labels={key: value for key, value in each.labels.items() if key in self._labels})
                for each in decoded.pod_groups
            )
            decoded = replace(decoded, pod_groups=tuple(groups))
        return uid, before if before is not None and (decoded.problems or decoded == before) else decoded

    def _put(self, uid: str, decoded: QueueObjects | None) -> bool:
        """Keep an object, or forget it (None). Whether that makes a difference: most events change nothing for queues."""
        if decoded == self._objects.get(uid):
            return False
        self._told.add(uid)
        if decoded is None:
            del self._objects[uid]
        else:
            self._objects[uid] = decoded
        if decoded is not None and decoded.problems:
            self._broken.add(uid)
        else:
            self._broken.discard(uid)
        return True


class ClusterObjects:
    """All kinds together. pods: whether pods are followed too."""

    def __init__(self, access: Access, *, pods: bool = True, queue_label: str = QUEUE_LABEL) -> None:
        self._access = access
        self._labels = LABELS | {queue_label}
        self._watches = [KindWatch(access, kind, self._labels) for kind in KINDS if kind is not POD]
        self._pods = KindWatch(access, POD, self._labels) if pods else None
        self._seen: list[int] = []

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
        objects = joined(
            [
                *(objects for watch in self._watches for objects in watch.objects()),
                *(QueueObjects(problems=objects.problems) for objects in (self._pods.broken() if self._pods else ())),
            ]
        )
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
        found = KindWatch(self._access, watch.kind, self._labels)
        found.put_back(watch.uids())
        found.worker.start()
        return found

    def pods(self) -> PodChanges | None:
        """Pods that are new, different or gone since the last time, of thousands; None where pods are not followed."""
        if self._pods is None:
            return None
        drained = self._pods.drain()
        return {uid: None if objects is None else next(iter(objects.pods), None) for uid, objects in drained.items()}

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
        health_checks.set("objects", Check(False, "not read yet"))
        if cluster is not None:
            health_checks.watch("apiserver", lambda: _reachable(cluster, service))

    def poll(self) -> None:
        """Take what is new in files and cluster. Nothing before the files were read once: their queues would be missing."""
        silent = None if self._cluster is None else self._cluster.silent_seconds()
        self._take_changes()
        if silent is not None and self._service.has_objects:
            self._service.mark_objects_seen(silent)

    def _take_changes(self) -> None:
        changed = self._read_files()
        if (objects := self._from_files) is None:
            return
        if self._cluster is not None:
            changed = changed or self._cluster.changed()
            if (of_cluster := self._cluster.read() if changed else None) is None:
                return
            objects = joined([objects, of_cluster])
        if not changed:
            return
        self._take(objects)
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

    def _take(self, objects: QueueObjects) -> None:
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
