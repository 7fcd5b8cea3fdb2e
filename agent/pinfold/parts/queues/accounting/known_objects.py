"""The last known queue objects, and the changes between two versions of them.

Computing the changes is slow, so it is done before they are applied: applying them blocks resize admission reviews.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.model.pod import Pod
from pinfold.parts.queues.formats.dra_gpus import GPUCount, with_slice_gpus
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.tree import QueueProblem, QueueTree, build
from pinfold.parts.queues.rules.workloads import Directory, GroupKey, changed_groups, uid_of
from pinfold.parts.queues.values import PodGroup

type PodChanges = Mapping[str, Pod | None]  # added or changed pods by UID; None means deleted


def pod_changes(before: Iterable[Pod], after: Iterable[Pod]) -> dict[str, Pod | None]:
    """Return the changes that turn one collection of pods into another. For a duplicate UID, the last pod wins."""
    old, new = ({uid_of(pod): pod for pod in pods} for pods in (before, after))
    changes: dict[str, Pod | None] = dict.fromkeys(old.keys() - new.keys())
    for uid, pod in new.items():
        known = old.get(uid)
        if known is not pod and known != pod:
            changes[uid] = pod
    return changes


@dataclass(frozen=True, slots=True)
class KnownObjects:
    """The last known objects, with the queue tree and lookup index built from them."""

    objects: QueueObjects
    tree: QueueTree
    directory: Directory
    refused: tuple[QueueProblem, ...] = ()  # invalid queues, which the tree and directory omit
    gpu_counts: Mapping[str, GPUCount] = frozendict()  # by key

    @classmethod
    def none(cls) -> KnownObjects:
        """Return an empty instance, for use before any objects are read."""
        return cls(QueueObjects(), build(())[0], Directory())


@dataclass(frozen=True, slots=True)
class ObjectChanges:
    """The differences between two versions of the queue objects."""

    known: KnownObjects  # the new version
    groups: set[GroupKey] | None  # pod groups whose pod charges may have changed; None means all
    pods: PodChanges  # changes to the pods that are listed in the objects
    nodes: bool  # whether any node was added, deleted or changed
    claims: Collection[str] = ()  # the keys of the GPU counts that have changed


def compare(before: KnownObjects, objects: QueueObjects) -> ObjectChanges:
    """Return the changes from the known objects to the current ones. Unchanged parts are reused, not copied."""
    had = before.objects
    if objects is had:
        return ObjectChanges(before, set(), {}, nodes=False)
    if counts := {count.key: count for count in objects.gpu_counts}:
        objects = replace(objects, nodes=with_slice_gpus(objects.nodes, objects.gpu_counts))
    tree, rejected = (before.tree, before.refused) if objects.queues == had.queues else build(objects.queues)
    directory = before.directory
    if tree is not before.tree or (objects.pod_groups, objects.priority_classes, objects.topologies) != (
        had.pod_groups,
        had.priority_classes,
        had.topologies,
    ):
        directory = Directory.of(tree.queues.values(), (), objects.priority_classes, objects.topologies)
        directory = replace(directory, pod_groups=_index_pod_groups(objects.pod_groups, before))
        if tree is before.tree:  # cached per-queue sums are keyed by the identity of this mapping
            directory = replace(directory, queues=before.directory.queues)
    return ObjectChanges(
        KnownObjects(objects, tree, directory, rejected, gpu_counts=counts),
        changed_groups(before.directory, directory),
        pod_changes(had.pods, objects.pods),
        objects.nodes != had.nodes,
        claims={key for key, _ in counts.items() ^ before.gpu_counts.items()},
    )


def _index_pod_groups(groups: Sequence[PodGroup], previous: KnownObjects) -> Mapping[GroupKey, PodGroup]:
    """Index pod groups by namespace and name. The previous index is copied and updated, since few groups change at a time."""
    old, found = previous.objects.pod_groups, dict(previous.directory.pod_groups)
    if len(found) == len(old):
        had, has = set(map(id, old)), set(map(id, groups))
        for group in [each for each in old if id(each) not in has]:
            del found[group.namespace, group.name]
        found.update(((each.namespace, each.name), each) for each in groups if id(each) not in had)
        if len(found) == len(groups):
            return found
    return Directory.of((), groups).pod_groups  # a name occurs twice


def split_into_batches(
    changes: ObjectChanges, watched_pod_changes: PodChanges | None, batch_size: int
) -> Iterator[tuple[ObjectChanges, PodChanges | None]]:
    """Split object and pod changes into batches of at most `batch_size` pods or pod groups.

    Admission reviews can run between the batches.
    """
    groups, items = list(changes.groups or ()), list((watched_pod_changes or {}).items())
    none: PodChanges | None = None if watched_pod_changes is None else {}
    yield replace(changes, groups=None if changes.groups is None else set(groups[:batch_size])), none
    for start in range(batch_size, len(groups), batch_size):
        yield ObjectChanges(changes.known, set(groups[start : start + batch_size]), {}, nodes=False), none
    for start in range(0, len(items), batch_size):
        yield ObjectChanges(changes.known, set(), {}, nodes=False), dict(items[start : start + batch_size])
