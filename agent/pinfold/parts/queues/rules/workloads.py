"""Resolution of a pod's pod group, queue and preemptibility, as in KAI-Scheduler."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

from pinfold.model.pod import Container, ContainerStatus, Pod, PodStatus, ResourceList, ResourceRequirements, maximum
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL, SCHEDULER_NAME, Preemptibility, PriorityClass
from pinfold.parts.queues.values import PodGroup, Queue, Topology
from pinfold.policies.pods.kai import NON_PREEMPTIBLE_PRIORITY, is_queue_annotation
from pinfold.policies.pods.requests import RESIZE_PENDING

DEFAULT_PRIORITY = 50  # used if neither the named class nor a global default exists
type GroupKey = tuple[str, str]  # namespace and name of a pod group


@dataclass(frozen=True, slots=True)
class Directory:
    """An index of the objects needed to resolve a pod's queue and priority.

    queues: the valid queues by name.
    pod_groups: the pod groups by (namespace, name).
    """

    queues: Mapping[str, Queue] = frozendict()
    pod_groups: Mapping[tuple[str, str], PodGroup] = frozendict()
    priority_classes: Mapping[str, PriorityClass] = frozendict()
    topologies: Mapping[str, Topology] = frozendict()  # empty if the input has none

    def levels(self, topology: str, level: str) -> tuple[str, ...]:
        """Return the node label keys of a topology's levels, from the widest level down to `level` (a label key or its alias).

        The result is empty if `level` is empty.
        """
        if not level:
            return ()
        known = self.topologies.get(topology)
        names = [] if known is None else [label for label, _ in known.levels]
        asked = next((n for n, each in enumerate(known.levels) if level in each), None) if known is not None else None
        return (level,) if asked is None else tuple(names[: asked + 1])

    def lost_topologies(self, group: PodGroup) -> list[str]:
        """Return the missing topologies that a pod group refers to. If the input has no Topology objects, return []."""
        named = [group.topology, *(each.topology for each in group.subgroups)]
        return [name for name in named if name and self.topologies and name not in self.topologies]

    @classmethod
    def of(
        cls,
        queues: Iterable[Queue] = (),
        pod_groups: Iterable[PodGroup] = (),
        priority_classes: Iterable[PriorityClass] = (),
        topologies: Iterable[Topology] = (),
    ) -> Directory:
        """Build the index from these objects. For a duplicate name, the first object wins."""
        directory: tuple[dict[str, Queue], dict[tuple[str, str], PodGroup], dict[str, PriorityClass]] = ({}, {}, {})
        for queue in queues:
            directory[0].setdefault(queue.name, queue)
        for group in pod_groups:
            directory[1].setdefault((group.namespace, group.name), group)
        for priority_class in priority_classes:
            directory[2].setdefault(priority_class.name, priority_class)
        return cls(*directory, {each.name: each for each in topologies})


_NO_RESOURCES: ResourceList = frozendict()
_LABELS = ("priorityClassName", "training.kubeflow.org/job-role", "ray.io/node-type")


@lru_cache(20_000)
def kept_once(text: str) -> str:
    """Intern a string, such as a name that thousands of pods share."""
    return text


def slim(pod: Pod, shared: dict[int, Any], *kept_labels: str) -> Pod:
    """Return a compact copy of a pod with only the fields that queues need.

    This saves memory in large clusters: with 50,000 pods, the unused fields would take most of it. Resource limits are
    dropped, and so are the container statuses if they match the spec.

    shared: a cache, keyed by hash, through which pods share equal field values, such as those from one pod template.
    kept_labels: the label keys to retain in addition to KAI's own.
    """

    def deduplicate[T](value: T, key: object) -> T:
        place = hash(key)
        if (found := shared.get(place)) == value:
            same: T = found
            return same
        shared[place] = value
        return value

    def compact_container(container: Container) -> Container:
        requests = container.resources.requests
        found = Container(container.name, container.kind, ResourceRequirements(requests, _NO_RESOURCES))
        return deduplicate(found, (container.name, container.kind, tuple(requests.items())))

    spec = {each.name: each for each in pod.containers}
    reported = [status for status in pod.status.container_statuses if status.resources is not None]
    if all(_status_matches_spec(status, spec.get(status.name)) for status in reported):
        reported = []  # otherwise, the pod's totals need all of them
    statuses = tuple(
        ContainerStatus(
            each.name, each.allocated_resources, each.resources and _without_limits(each.resources), listed=each.listed
        )
        for each in reported
    )
    conditions = tuple(
        replace(each, message="") for each in pod.status.conditions if each.type in ("PodScheduled", RESIZE_PENDING)
    )
    status = PodStatus(
        pod.status.phase,
        "",
        conditions,
        statuses,
        pod.status.allocated_resources,
        pod.status.resources,
        observed_generation=pod.status.observed_generation,
    )
    if not statuses and status.allocated_resources is None and status.resources is None:
        status = deduplicate(status, (status.phase, conditions, status.observed_generation))
    labels, annotations = filter_queue_labels(pod.labels, kept_labels), filter_queue_annotations(pod.annotations)
    return replace(
        pod,
        namespace=deduplicate(pod.namespace, pod.namespace),
        node_name=deduplicate(pod.node_name, pod.node_name),
        containers=tuple(compact_container(each) for each in pod.containers),
        labels=deduplicate(labels, ("labels", *labels.items())),
        annotations=deduplicate(annotations, ("annotations", *annotations.items())),
        status=status,
        overhead=deduplicate(pod.overhead, ("overhead", *pod.overhead.items())),
        node_selector=deduplicate(pod.node_selector, ("selector", *pod.node_selector.items())),
        node_affinity=deduplicate(pod.node_affinity, pod.node_affinity),
        tolerations=deduplicate(pod.tolerations, pod.tolerations),
        priority_class_name=deduplicate(pod.priority_class_name, pod.priority_class_name),
        scheduler_name=deduplicate(pod.scheduler_name, pod.scheduler_name),
        restart_policy="",
        ephemeral_containers=(),
    )


def filter_queue_labels[T](labels: Mapping[str, T], extra_keys: Collection[str]) -> dict[str, T]:
    """Return the pod labels that queue accounting uses: KAI's labels, plus the keys in `extra_keys`."""
    return {
        key: value
        for key, value in labels.items()
        if key in extra_keys or key in _LABELS or key.startswith("runai-gpu-group") or "kai.scheduler/" in key
    }


def filter_queue_annotations[T](annotations: Mapping[str, T]) -> dict[str, T]:
    """Return the pod annotations that queue accounting uses."""
    return {key: value for key, value in annotations.items() if is_queue_annotation(key)}


def _without_limits(resources: ResourceRequirements) -> ResourceRequirements:
    return ResourceRequirements(resources.requests, _NO_RESOURCES)


def _status_matches_spec(status: ContainerStatus, container: Container | None) -> bool:
    """Return whether a container's status matches its spec requests."""
    if container is None or status.resources is None:
        return False
    return maximum(status.resources.requests, status.allocated_resources or {}) == container.resources.requests


def changed_groups(before: Directory, after: Directory) -> set[GroupKey]:
    """Return the pod groups that were added, removed or edited.

    This includes groups whose preemptibility changed because a PriorityClass changed.
    """
    old, new = before.pod_groups, after.pod_groups
    if old is new and before.priority_classes is after.priority_classes:
        return set()
    changed = {key for key, group in new.items() if (known := old.get(key)) is not group and known != group}
    changed.update(old.keys() - new.keys())
    if before.priority_classes != after.priority_classes:
        names = {group.priority_class for group in new.values()}
        moved = {name for name in names if priority_of(name, before) != priority_of(name, after)}
        concerned = ((key, group) for key, group in new.items() if group.priority_class in moved)
        changed.update(key for key, group in concerned if is_preemptible(group, before) != is_preemptible(group, after))
    return changed


def pod_group_of(pod: Pod, directory: Directory) -> PodGroup | None:
    """Return the pod group that the pod's annotation names, or None if there is no annotation or no such group."""
    name = pod.annotations.get(POD_GROUP_ANNOTATION, "")
    return directory.pod_groups.get((pod.namespace, name)) if name else None


def queue_of(
    pod: Pod, group: PodGroup | None, queue_label: str = QUEUE_LABEL, scheduler_name: str = SCHEDULER_NAME
) -> str:
    """Return a pod's queue from its pod group, falling back to its queue label, or "" if there is neither.

    The label is ignored for pods of other schedulers, because KAI creates no groups for them.
    """
    if group is not None and group.queue:
        return group.queue
    return pod.labels.get(queue_label, "") if pod.scheduler_name in ("", scheduler_name) else ""


def priority_of(class_name: str, directory: Directory) -> int:
    """Return the value of the named PriorityClass, falling back to the global default class and then to 50."""
    if (named := directory.priority_classes.get(class_name)) is not None:
        return named.value
    default = next((each for each in directory.priority_classes.values() if each.global_default), None)
    return DEFAULT_PRIORITY if default is None else default.value


def is_preemptible(group: PodGroup, directory: Directory) -> bool:
    """Return whether a pod group is preemptible. Without an explicit setting, it is preemptible if its priority is below 100."""
    if group.preemptibility in (Preemptibility.PREEMPTIBLE, Preemptibility.NON_PREEMPTIBLE):
        return group.preemptibility is Preemptibility.PREEMPTIBLE
    return priority_of(group.priority_class, directory) < NON_PREEMPTIBLE_PRIORITY


def is_marked_preemptible(label: bool | None, group: PodGroup | None, directory: Directory) -> bool:
    """Return whether a manifest pod is preemptible with `queues.reclaim`, for the quota and as a victim alike.

    Its label or its group must say so, and neither may contradict the other.

    label: the result of `labeled_preemptibility`.
    """
    if label is False or (group is not None and not is_preemptible(group, directory)):
        return False
    return label or (group is not None and group.preemptibility is Preemptibility.PREEMPTIBLE)


def uid_of(pod: Pod) -> str:
    """Return the pod's UID, or "namespace/name" if its manifest has none."""
    return pod.uid or pod.namespaced_name
