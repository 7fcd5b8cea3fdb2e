"""A cache of the pods that a pod source reports for one node, with an error message for each invalid object.

If an update of a pod cannot be decoded, its last valid version is kept: invalid data does not mean that the pod terminated.
"""

import hashlib
import marshal
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any

from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.problems import Problem, ProblemKind, describe_failure, limit_problems
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.node_pods import NodePod, decode_node_pod, without_details
from pinfold.pods.formats.pods import describe
from pinfold.pods.lint.findings import LintFinding
from pinfold.pods.lint.metadata import is_problem, lint_metadata
from pinfold.pods.sources.source import SourceView
from pinfold.policies.pods.metadata import used_annotations, used_labels
from pinfold.policies.pods.source_kinds import CONFIG_SOURCE, source_traits
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.objects import uid_of

MAX_PODS = 4096  # pods that have not finished; more than any real node runs
# Finished pods stay bound to their node until the cluster has 12,500 of them (--terminated-pod-gc-threshold).
MAX_LISTED_PODS = 50_000
MAX_CONTAINERS = 100_000  # each takes about 3 KiB; the largest pod that the API server accepts has about half as many
MAX_PROBLEMS = 20
_REPORT_HINT = "upgrade pinfold, or report this with the output of `pinfold gather`"
MAX_IGNORED_KEYS = 3  # per pod
MAX_DELETED = 32  # the loop reads each view within a second; older deletions count as merely missing from the list


@dataclass(frozen=True, slots=True)
class UnchangedPod:
    """An element of a list that stands for the cached version of a pod."""

    uid: str


@dataclass(frozen=True, slots=True)
class DeletedPod:
    """An element of a list that withdraws an earlier element."""

    uid: str


@dataclass(frozen=True, slots=True)
class _PodEntry:
    pod: NodePod | None = None
    problem: Problem | None = None
    has_lint_failed: bool = False
    ignored_keys: tuple[LintFinding, ...] = ()

    @property
    def is_active(self) -> bool:
        return self.pod is None or not self.pod.terminal

    @property
    def containers(self) -> int:
        return len(self.pod.pod.containers) if self.pod is not None else 0


class _PodIndex:
    """The pod index from which a `SourceView` is built. It is updated one pod at a time.

    Pods are keyed by the UID of their API object. A static pod is therefore keyed by the UID of its mirror pod.
    """

    def __init__(self) -> None:
        self.batch = 0  # counts the lists and watch events
        self._batches: dict[str, int] = {}  # the batch in which each pod arrived
        self._order: list[tuple[int, str, str, str]] = []  # sorted; parallel to `wanted`
        self.wanted: list[DesiredPod] = []
        self._instances: dict[str, tuple[tuple[str, ContainerCgroup], ...]] = {}
        self._running: dict[str, str] = {}
        self._merged: tuple[Mapping[str, ContainerCgroup], frozenset[str]] | None = None

    def update(self, key: str, old_pod: NodePod | None, new_pod: NodePod | None, source: str) -> None:
        had = self._instances.pop(key, ()), self._running.pop(key, "")
        batch = self._batches.pop(key, self.batch)
        if old_pod is not None:
            position = bisect_left(self._order, _sort_key(batch, key, old_pod))
            del self._order[position], self.wanted[position]
        if new_pod is not None:
            position = bisect_left(self._order, rank := _sort_key(batch, key, new_pod))
            self._batches[key] = batch
            self._order.insert(position, rank)
            self.wanted.insert(position, _to_desired_pod(new_pod, source))
            self._instances[key] = tuple(
                (found, ContainerCgroup(new_pod.pod.uid, name)) for found, name in new_pod.instances.items()
            )
            if new_pod.running:
                self._running[key] = new_pod.pod.uid
        if had != (self._instances.get(key, ()), self._running.get(key, "")):
            self._merged = None

    def containers_and_running_pods(self) -> tuple[Mapping[str, ContainerCgroup], frozenset[str]]:
        """Return all containers by ID, and the UIDs of the pods that have a running container."""
        if self._merged is None:
            self._merged = dict(chain.from_iterable(self._instances.values())), frozenset(self._running.values())
        return self._merged


def _sort_key(batch: int, key: str, node_pod: NodePod) -> tuple[int, str, str, str]:
    return batch, node_pod.pod.creation_timestamp, node_pod.pod.namespaced_name, key


@dataclass(slots=True)
class PodCache:
    """The pods that one pod source currently reports, by UID."""

    source: str  # the source's name, stored in the pod records
    node: str = ""  # pods bound to other nodes are ignored; empty if the source lists only this node's pods
    queue_label: str = QUEUE_LABEL  # the configurable label to keep
    _entries: dict[str, _PodEntry] = field(default_factory=dict)
    _deleted: tuple[str, ...] = ()  # UIDs, the newest last
    _problems: dict[str, Problem] = field(default_factory=dict, init=False)
    # by UID, with the pod's name; `_ignored_by_name` is derived from it, and None after a change
    _ignored_keys: dict[str, tuple[str, tuple[LintFinding, ...]]] = field(default_factory=dict, init=False)
    _ignored_by_name: Mapping[str, tuple[LintFinding, ...]] | None = field(default=None, init=False)
    _digests: dict[str, bytes] = field(default_factory=dict, init=False)  # hashes of the objects in the last list
    _active: int = field(default=0, init=False)  # the number of pods that have not finished
    _containers: int = field(default=0, init=False)
    _index: _PodIndex = field(default_factory=_PodIndex, init=False)

    def put(self, obj: object) -> None:
        """Add or update a pod. Raises AccessError if there are too many pods."""
        uid = uid_of(obj)
        before = self._entries.get(uid)
        entry = self._with_ignored_keys(_decode_pod_entry(self._without_unused_metadata(obj), before, self.node), obj)
        if before is None:
            self._check_count(
                self._active + entry.is_active, len(self._entries) + 1, self._containers + entry.containers
            )
        self._index.batch += 1
        self._store_or_remove_entry(uid, entry)

    def _check_count(self, active: int, total: int, containers: int) -> None:
        if containers > MAX_CONTAINERS:
            hint = "delete the pods on this node that have thousands of containers"
            raise AccessError(f"source {self.source}: more than {MAX_CONTAINERS} containers on one node", hint=hint)
        if active > MAX_PODS:
            hint = "look for a controller that binds pods to this node with spec.nodeName, and delete those pods"
            raise AccessError(f"source {self.source}: more than {MAX_PODS} unfinished pods on one node", hint=hint)
        if total > MAX_LISTED_PODS:
            hint = "delete finished pods: `kubectl delete pods -A --field-selector status.phase=Failed`"
            raise AccessError(f"source {self.source}: more than {MAX_LISTED_PODS} pods on one node", hint=hint)

    def __contains__(self, uid: str) -> bool:
        """Return whether the cache contains a pod with this UID."""
        return uid in self._entries

    def record_decode_error(self, error: AgentError) -> None:
        """Record that a message from the source could not be decoded.

        No pod is changed. The error is reported until the next `replace`.
        """
        problem = Problem(f"{error}; known pods keep their last valid version", remedy=error.hint or _REPORT_HINT)
        self._store_or_remove_entry("", _PodEntry(problem=problem))

    def mark_deleted(self, uid: str) -> None:
        """Remove a pod and record that it was explicitly deleted, not merely missing from a list."""
        self._store_or_remove_entry(uid, None)
        self._deleted = (*self._deleted[1 - MAX_DELETED :], uid)

    def replace(self, objects: Iterable[object], decode_errors: Sequence[AgentError] = ()) -> None:
        """Replace all cached pods with a new list of JSON objects, `UnchangedPod`s and `DeletedPod`s.

        If the list contains an object that is unreadable or has no UID, that object could be any cached pod. In that case,
        pods that are missing from the list stay in the cache.

        Raises AccessError if there are too many pods. The cache is then unchanged, as it is if `objects` raises an error.
        """
        listed: dict[str, tuple[bytes, _PodEntry]] = {}
        active = total = containers = 0
        for obj in objects:
            if isinstance(obj, DeletedPod):
                if withdrawn := listed.pop(obj.uid, None):
                    active, containers = active - withdrawn[1].is_active, containers - withdrawn[1].containers
                continue
            uid, digest, entry = self._decode_if_changed(obj)
            del obj  # a large pod must not stay in memory while the next one is decoded
            listed[uid], active, total = (digest, entry), active + entry.is_active, total + 1
            containers += entry.containers
            self._check_count(active, total, containers)
        self._index.batch += 1
        incomplete = bool(decode_errors) or "" in listed
        for uid in self._entries.keys() - listed.keys():
            if not incomplete or self._entries[uid].pod is None:
                self._store_or_remove_entry(uid, None)
        for uid, (digest, entry) in listed.items():
            if entry is not self._entries.get(uid):
                self._store_or_remove_entry(uid, entry)
                self._digests[uid] = digest
        for error in decode_errors:
            self.record_decode_error(error)

    def _decode_if_changed(self, obj: object) -> tuple[str, bytes, _PodEntry]:
        """Return the UID, hash and entry of a listed pod."""
        if isinstance(obj, UnchangedPod):
            return obj.uid, b"", self._entries[obj.uid]
        kept = self._without_unused_metadata(obj)
        uid, digest = uid_of(obj), _hash_json([kept, _list_metadata_keys(obj)])
        entry = self._entries.get(uid)
        if entry is None or entry.has_lint_failed or not digest or digest != self._digests.get(uid):
            entry = self._with_ignored_keys(_decode_pod_entry(kept, entry, self.node), obj)
        return uid, digest, entry

    def _with_ignored_keys(self, entry: _PodEntry, obj: object) -> _PodEntry:
        """Add the warnings about the pod's labels and annotations, most of which the entry does not keep."""
        if entry.pod is None or entry.pod.terminal or not isinstance(obj, dict):
            return entry
        try:
            warnings = list(filter(is_problem, lint_metadata(obj, self.queue_label)))
        except Exception as error:  # noqa: BLE001 - the pod is pinned without its warnings
            failure = describe_failure(f"pod {describe(obj)}: its labels and annotations are not checked", error)
            return replace(entry, problem=entry.problem or failure.with_pods([describe(obj)]), has_lint_failed=True)
        return replace(entry, ignored_keys=tuple(warnings[:MAX_IGNORED_KEYS])) if warnings else entry

    def _without_unused_metadata(self, obj: object) -> object:
        """Return a pod without its node selector, and with only the labels and annotations that the agent reads."""
        if not isinstance(obj, dict) or not isinstance(metadata := obj.get("metadata"), dict):
            return obj
        kept = {**obj, "metadata": dict(metadata)}
        if isinstance(labels := metadata.get("labels"), dict):
            kept["metadata"]["labels"] = used_labels(labels, self.queue_label)
        if isinstance(annotations := metadata.get("annotations"), dict):
            kept["metadata"]["annotations"] = used_annotations(annotations)
            if source_traits(self.source).is_watch:  # in a Pod object, the owner may have written it
                kept["metadata"]["annotations"].pop(CONFIG_SOURCE, None)
        if isinstance(spec := obj.get("spec"), dict):
            kept["spec"] = {**spec, "nodeSelector": None}
        return kept

    def build_source_view(self, last_contact: float) -> SourceView:
        """Return a snapshot of the pods in the kubelet's admission order: by arrival, and within one list by creation time."""
        instances, running = self._index.containers_and_running_pods()
        if self._ignored_by_name is None:
            self._ignored_by_name = dict(self._ignored_keys.values())
        return SourceView(
            wanted=tuple(self._index.wanted),
            synced=True,
            problems=tuple(limit_problems(list(self._problems.values()), MAX_PROBLEMS, "listed pods")),
            ignored_keys=self._ignored_by_name,
            instances=instances,
            running=running,
            deleted=frozenset(self._deleted),
            heard=last_contact,
        )

    def _store_or_remove_entry(self, uid: str, entry: _PodEntry | None) -> None:
        """Store a pod's entry, or remove it if `entry` is None. If the pod is unchanged, the existing object is reused."""
        self._digests.pop(uid, None)
        self._active += (entry is not None and entry.is_active) - (
            uid in self._entries and self._entries[uid].is_active
        )
        before, now = self._entries.pop(uid, _PodEntry()), entry or _PodEntry()
        self._containers += now.containers - before.containers
        if before.pod != now.pod:
            self._index.update(uid, before.pod, now.pod, self.source)
        if entry is not None:
            self._entries[uid] = before if before == entry else entry
        if before.ignored_keys != now.ignored_keys:
            self._ignored_by_name = None
            self._ignored_keys.pop(uid, None)
            if now.pod is not None and now.ignored_keys:
                self._ignored_keys[uid] = now.pod.pod.namespaced_name, now.ignored_keys
        if now.problem:
            self._problems[uid] = now.problem
        else:
            self._problems.pop(uid, None)


def _list_metadata_keys(obj: object) -> list[list[str]]:
    metadata = obj.get("metadata") if isinstance(obj, dict) else None
    maps = [metadata.get("labels"), metadata.get("annotations")] if isinstance(metadata, dict) else []
    return [list(entries) if isinstance(entries, dict) else [] for entries in maps]


def _hash_json(obj: Any) -> bytes:
    """Return a hash of a JSON value, used to detect unchanged pods. Return empty bytes if the value is nested too deeply."""
    try:
        return hashlib.sha256(marshal.dumps(obj, 2)).digest()  # later versions also encode which objects are shared
    except ValueError:
        return b""


def _to_desired_pod(node_pod: NodePod, source: str) -> DesiredPod:
    return DesiredPod(
        node_pod.pod,
        source,
        terminal=node_pod.terminal,
        running=node_pod.running,
        controller=node_pod.controller,
        controller_name=node_pod.controller_name,
        resize=node_pod.resize,
        phase=node_pod.phase,
        unconfirmed=node_pod.unconfirmed,
        restartable=node_pod.restartable,
        running_containers=tuple(ContainerCgroup(node_pod.pod.uid, *each) for each in node_pod.running_containers),
        claims=node_pod.claims,
        is_finishing=node_pod.is_finishing,
        awaits_restart=node_pod.awaits_restart,
        applied_generation=node_pod.applied_generation,
        finished_init_containers=tuple(
            ContainerCgroup(node_pod.pod.uid, *container) for container in node_pod.finished_init_containers
        ),
    )


def _decode_pod_entry(obj: object, previous: _PodEntry | None, node: str) -> _PodEntry:
    try:
        if not isinstance(obj, dict) or not uid_of(obj):
            raise AccessError(f"pod {describe(obj)}: has no uid")
        found = decode_node_pod(obj)
        if node and found.pod.node_name not in ("", node):
            message = f"pod {describe(obj)}: is bound to node {found.pod.node_name[:80]}; it is ignored"
            remedy = "check the node's name and the source's address in the configuration"
            return _PodEntry(None, Problem(message, ProblemKind.MANIFESTS, [describe(obj)], remedy=remedy))
        return _PodEntry(without_details(found) if found.terminal and not found.running else found)
    except AgentError as error:
        kept = previous.pod if previous is not None else None
        effect = "the pod's last valid version is used" if kept else "it is ignored"
        return _PodEntry(
            kept, Problem(f"{error}; {effect}", ProblemKind.MANIFESTS, [describe(obj)], remedy=_REPORT_HINT)
        )
