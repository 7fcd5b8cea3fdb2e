"""A watch cache for one kind of Kubernetes object, with a dedicated thread and API server connection.

If an update cannot be decoded, the object's last valid version is retained, and the error is reported. While the API
server is unreachable, the last known objects stay in use.
"""

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus
from math import inf

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.queue import QUEUE_LABEL
from pinfold.parts.queues.accounting.watched_pods import WatchedPodDecoder
from pinfold.parts.queues.formats.dra_gpus import CLAIM, DRA_API, SLICE, GPUCount
from pinfold.parts.queues.formats.invalid_objects import InvalidObject
from pinfold.parts.queues.formats.kai_settings import KAI_API, NODE_POOL_LABEL, TOPOLOGY_API
from pinfold.parts.queues.formats.queue_objects import (
    POD_GROUP_API,
    PRIORITY_CLASS_API,
    QUEUE_API,
    QueueObjects,
    decode_objects,
    joined,
    with_usable_parts,
)
from pinfold.parts.queues.formats.queue_warnings import BoundsEffect
from pinfold.parts.queues.rules.workloads import kept_once
from pinfold.parts.queues.values import PodGroup
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import StatusError
from pinfold.support.kube.list_watch import ListLimits
from pinfold.support.kube.objects import get_metadata_string, uid_of
from pinfold.support.kube.supervised_watch import SupervisedWatch

LIST_BOUNDS = ListLimits(page=100, page_bytes=128 << 20, pages=10_000)
_MAX_BACKOFF_SECONDS = 10.0  # maximum backoff; short because resizes are checked against these objects


@dataclass(frozen=True, slots=True)
class WatchedKind:
    """A kind of Kubernetes object that the accountant watches."""

    name: str
    # api_version, name: needed because list items omit them
    api_version: str
    path: str  # the URL path of the collection
    optional: bool = False  # the kind may be missing from the cluster
    is_checked: bool = True  # resize checks depend on it


POD = WatchedKind("Pod", "v1", "/api/v1/pods")
# These kinds only add GPUs, and the accountant's role may not allow listing them. Nothing waits or fails for them.
DRA_KINDS = (
    WatchedKind(SLICE, DRA_API, f"/apis/{DRA_API}/resourceslices", optional=True, is_checked=False),
    WatchedKind(CLAIM, DRA_API, f"/apis/{DRA_API}/resourceclaims", optional=True, is_checked=False),
)
KINDS = (
    WatchedKind("Queue", QUEUE_API, f"/apis/{QUEUE_API}/queues"),
    WatchedKind("PodGroup", POD_GROUP_API, f"/apis/{POD_GROUP_API}/podgroups"),
    WatchedKind("PriorityClass", PRIORITY_CLASS_API, f"/apis/{PRIORITY_CLASS_API}/priorityclasses"),
    WatchedKind("Node", "v1", "/api/v1/nodes"),
    WatchedKind("SchedulingShard", KAI_API, f"/apis/{KAI_API}/schedulingshards", optional=True, is_checked=False),
    WatchedKind("Config", KAI_API, f"/apis/{KAI_API}/configs", optional=True),
    WatchedKind("Topology", TOPOLOGY_API, f"/apis/{TOPOLOGY_API}/topologies", optional=True, is_checked=False),
    *DRA_KINDS,
    POD,
)


LABELS = frozenset({QUEUE_LABEL, NODE_POOL_LABEL})  # KAI's defaults


# Pods, pod groups and claims are numerous, so they are stored without a QueueObjects wrapper.
type _Decoded = QueueObjects | Pod | PodGroup | GPUCount
type _Entry = tuple[_Decoded | None, QueueObjects | None]  # an object, and the error in its latest version
_DELETED: _Entry = None, None


class KindWatch:
    """A cache of the objects of one kind by UID, updated by the `worker` thread.

    label_keys: the label keys to retain on pods and pod groups.
    on_change: called after each change.
    on_sync: called after each list or sync.
    """

    def __init__(
        self,
        connection: ConnectionSettings,
        kind: WatchedKind,
        label_keys: Collection[str] = LABELS,
        on_change: Callable[[], None] = lambda: None,
        on_sync: Callable[[], None] = lambda: None,
    ) -> None:
        self.kind = kind
        self._labels = label_keys
        self._notify = on_change
        self._pods = WatchedPodDecoder(label_keys)
        self._joined: tuple[object, QueueObjects] = (
            -1,
            QueueObjects(),
        )  # the result of `cached_objects`, with its version
        self.last_event = 0  # the resourceVersion of the last event; 0 if there was none or it is not a number
        self._lock = threading.Lock()
        self._objects: dict[str, _Decoded] = {}
        self._dirty: set[str] = set()  # UIDs added, changed or deleted since the last `pop_pod_changes`
        self._invalid: Mapping[str, QueueObjects] = {}  # the errors by UID; never changed in place
        self._changes = 0
        self._listed = kind in DRA_KINDS
        if self._listed:  # until the first list replaces it
            self._invalid = {"": note_unlisted_gpus(kind, "the API server has not responded yet")}
        self._is_absent = False  # the last request showed that the cluster does not have this kind
        self._watch = SupervisedWatch(
            connection,
            kind.name,
            kind.path,
            LIST_BOUNDS,
            self._replace_cache,
            self._apply_watch_event,
            hint="the last known objects stay in use",
            max_backoff_seconds=_MAX_BACKOFF_SECONDS,
            on_contact=self._on_success,
            on_sync=on_sync,
            on_failure=self._on_failure,
        )
        self._source, self.worker = self._watch.source, self._watch.worker

    @property
    def problem(self) -> str:
        """Why the last request failed; "" if it did not."""
        return self._watch.problem

    def sync_progress(self) -> tuple[bool, int]:
        """Return whether the initial list is complete, and the number of changes so far."""
        with self._lock:
            return self._listed, self._changes

    def seconds_since_sync(self) -> float:
        """Return the seconds since the cache was last known to be in sync with the API server."""
        return 0.0 if self._is_unknown or self._is_absent else self._source.seconds_since_contact()

    def is_stalled(self) -> bool:
        """Return whether the watch has stalled, and a new connection has not helped."""
        return self._watch.is_stalled()

    def request_sync(self) -> None:
        """Catch up with the API server on a new connection."""
        self._watch.request_sync()

    def synced_at(self) -> float:
        """Return the time on the monotonic clock up to which the cache is proven to have every change."""
        return inf if self._is_unknown else self._source.synced_at

    @property
    def _is_unknown(self) -> bool:
        """Whether the kind has never been listed, and `cached_objects` says so."""
        return self._listed and self._source.synced_at == -inf and bool(self._invalid)

    def cached_objects(self) -> QueueObjects:
        """Return the cached objects. The same instance is returned until the cache changes.

        For the Pod kind, the result contains only the decoding errors. Use `pop_pod_changes` to get the pods.
        """
        with self._lock:
            if (version := self._invalid if self.kind is POD else self._changes) == self._joined[0]:
                return self._joined[1]
            parts = [*(() if self.kind is POD else self._objects.values()), *self._invalid.values()]
        groups = QueueObjects(pod_groups=tuple([each for each in parts if isinstance(each, PodGroup)]))
        counts = QueueObjects(gpu_counts=tuple([part for part in parts if isinstance(part, GPUCount)]))
        self._joined = version, joined([groups, counts, *[each for each in parts if isinstance(each, QueueObjects)]])
        return self._joined[1]

    def known_uids(self) -> Sequence[str]:
        """Return the UIDs of cached objects and of objects deleted since the last `pop_pod_changes`."""
        with self._lock:
            return (*self._objects, *self._dirty)

    def pop_pod_changes(self) -> dict[str, Pod | None]:
        """Return the pods that were added, changed or deleted (None) since the last call, by UID."""
        with self._lock:
            dirty, self._dirty = self._dirty, set()
            return {uid: pod if isinstance(pod := self._objects.get(uid), Pod) else None for uid in dirty}

    def requeue(self, uids: Iterable[str]) -> None:
        """Mark the pods with the given UIDs as changed, so that the next `pop_pod_changes` returns them again."""
        with self._lock:
            self._dirty.update(uids)

    def _on_failure(self, error: Exception) -> bool:
        if self.kind.optional and isinstance(error, StatusError) and error.status == HTTPStatus.NOT_FOUND:
            self._source.record_empty()
            self._is_absent = True
            return True
        self._is_absent = False
        if self.kind.optional and self._source.synced_at == -inf:
            self._record_failed_list(error)
        return False

    def _record_failed_list(self, error: Exception) -> None:
        """Report an optional kind as unknown, so that the other kinds need not wait for it."""
        problem = AccessError(f"{self.kind.name} objects cannot be listed: {error}", hint=getattr(error, "hint", None))
        unknown = QueueObjects(problems=(problem,), invalid=(InvalidObject(self.kind.name),))
        if self.kind in DRA_KINDS:
            unknown = note_unlisted_gpus(self.kind, error)
        with self._lock:
            self._changes += self._store_or_delete("", (None, unknown))
            self._listed = True

    def _on_success(self) -> None:
        self._is_absent &= not self._source.resource_version

    def _replace_cache(self, items: Iterator[object]) -> None:
        """Replace the cache with a full list. Unchanged objects are reused to save memory."""
        found = dict(self._decode_with_cache_fallback(item) for item in items)
        with self._lock:
            gone = dict.fromkeys((self._objects.keys() | self._invalid.keys()) - found.keys(), _DELETED)
            changes = sum(self._store_or_delete(uid, entry) for uid, entry in (gone | found).items())
            self._changes += bool(changes) or not self._listed
            self._listed = True
        self._notify()

    def _apply_watch_event(self, event_type: str, obj: Mapping[str, object]) -> None:
        uid, entry = self._decode_with_cache_fallback(obj)
        with self._lock:
            changed = self._store_or_delete(uid, _DELETED if event_type == "DELETED" else entry)
            self._changes += changed
            self.last_event = _parse_resource_version(get_metadata_string(obj, "resourceVersion"))
        if changed:
            self._notify()

    def _decode_with_cache_fallback(self, item: object) -> tuple[str, _Entry]:
        """Decode an object and return it with its UID.

        Of an invalid object, the part that a resize check uses is kept if that is valid, and otherwise the cached version.
        """
        uid = uid_of(item)
        before = self._objects.get(uid)  # no lock needed: only this thread writes
        decoded, invalid = self._decode(item), None
        if isinstance(decoded, QueueObjects) and decoded.problems:
            invalid = QueueObjects(problems=decoded.problems, invalid=decoded.invalid)
            if not decoded.invalid or (usable := decoded.invalid[0].usable) is None:
                return uid, (before, invalid)
            decoded = (
                usable if isinstance(usable, Pod) else replace(with_usable_parts(invalid), problems=(), invalid=())
            )
        return uid, (before if decoded == before else decoded, invalid)

    def _decode(self, item: object) -> _Decoded:
        if not isinstance(item, dict):
            return replace(decode_objects([item]), invalid=(InvalidObject(self.kind.name),))
        document = {**item, "apiVersion": self.kind.api_version, "kind": self.kind.name}
        if self.kind is POD:
            try:
                return self._pods.decode_watched_pod(document)
            except AgentError:
                return decode_objects([document])
        decoded = decode_objects([document])
        if decoded.unknown_keys:  # the API server has validated them, so they belong to a newer version
            keys = (replace(key, is_problem=False, effect=BoundsEffect.NONE) for key in decoded.unknown_keys)
            decoded = replace(decoded, unknown_keys=tuple(keys))
        if decoded.gpu_counts:
            return decoded.gpu_counts[0]
        if decoded.pod_groups:
            (group,) = decoded.pod_groups
            group = replace(group, labels={key: value for key, value in group.labels.items() if key in self._labels})
            has_remarks = decoded != QueueObjects(pod_groups=decoded.pod_groups)
            return replace(decoded, pod_groups=(group,)) if has_remarks else group
        if decoded.nodes:  # most labels are the same on thousands of nodes
            nodes = (
                replace(each, labels={kept_once(key): kept_once(value) for key, value in each.labels.items()})
                for each in decoded.nodes
            )
            return replace(decoded, nodes=tuple(nodes))
        return decoded

    def _store_or_delete(self, uid: str, entry: _Entry) -> bool:
        """Store an object and its error, or delete them.

        Returns whether the cache changed. Usually it does not, because most events affect only fields that are not cached.
        """
        decoded, invalid = entry
        is_changed = _identify(invalid) != _identify(self._invalid.get(uid))
        if is_changed:
            others = {each: found for each, found in self._invalid.items() if each != uid}
            self._invalid = others if invalid is None else {**others, uid: invalid}
        if decoded == self._objects.get(uid):
            return is_changed
        if self.kind is POD:
            self._dirty.add(uid)
        if decoded is None:
            del self._objects[uid]
        else:
            self._objects[uid] = decoded
        return True


def note_unlisted_gpus(kind: WatchedKind, cause: Exception | str) -> QueueObjects:
    """Return the note for one of `DRA_KINDS` that cannot be listed."""
    return QueueObjects(others=(f"{kind.name} objects cannot be listed, so their GPUs are not counted: {cause}",))


def _identify(invalid: QueueObjects | None) -> object:
    """Return a value by which the errors of two versions of an object can be compared."""
    return invalid and ([*map(str, invalid.problems)], invalid.invalid, invalid.others)


def _parse_resource_version(version: str) -> int:
    return int(version) if version.isdecimal() else 0
