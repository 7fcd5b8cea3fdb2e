"""Kubernetes Events for kubelet-managed pods that a change has unpinned or split.

The Events for a pod's findings are in `pinfold.daemon.publish.pod_events`.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from pinfold.model.derived import find_changed_keys
from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import CPUState, PodPhase, PodRecord, State
from pinfold.model.text.plurals import format_numa_nodes
from pinfold.policies.managers import Managers
from pinfold.policies.pods.foreign_annotations import IRQ_BALANCING, disables_irq_balancing
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.policies.resize.splits import find_new_splits


@dataclass(frozen=True, slots=True)
class PodEvent:
    """A Kubernetes Event about a pod."""

    pod: Pod
    reason: str  # in CamelCase, as is conventional for Events
    message: str
    warning: bool


def unpinned_event(record: PodRecord, before: CPUState, after: CPUState) -> PodEvent | None:
    """Return a warning if a resize has moved containers of the pod to the shared pool."""
    if not record.first.is_unpinned:
        return None
    uid = record.pod.uid
    lost = before.entries.get(uid, {}).keys() - after.entries.get(uid, {}).keys()
    names = [each.name for each in record.pod.containers if each.name in lost and each.kind is not ContainerKind.INIT]
    if not names:
        return None
    text = (
        f"container {', '.join(names)} moved to the shared pool, because the new CPU request is not a whole number; "
        "resize it to a whole number of CPUs to pin it again"
    )
    return PodEvent(record.pod, "Unpinned", text, True)


def untuned_event(record: PodRecord, before: CPUState, after: CPUState) -> PodEvent | None:
    """Return a warning if a running container has other exclusive CPUs than CRI-O has tuned."""
    pod = record.pod
    if record.phase is not PodPhase.RUNNING or not disables_irq_balancing(pod):
        return None
    old, new = before.entries.get(pod.uid, {}), after.entries.get(pod.uid, {})
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    if not old or all(old.get(name) == new.get(name) for name in lasting):
        return None
    text = (
        f"the pod's exclusive CPUs have changed, but CRI-O applies {IRQ_BALANCING} only when a container starts: new CPUs "
        "still get interrupts, and released ones stay banned; recreate the pod"
    )
    return PodEvent(pod, "InterruptsNotMoved", text, True)


def split_events(managers: Managers, before: State, after: State, devices: NodeDevices) -> Iterator[PodEvent]:
    """Yield a warning for each pod that a resize has split across NUMA nodes between two states."""
    for uid in find_changed_keys(before.pods, after.pods):
        splits = list(find_new_splits(managers, before, after, uid, devices))
        if not splits or not admitted_by_kubelet(after.pods[uid].source):
            continue
        places = []
        for container, nodes in splits:
            subject = f"container {container}" if container else "the pod"
            places.append(f"{subject} uses {format_numa_nodes(nodes)}")
        text = (
            f"after the resize, {' and '.join(places)}, although the new size fits on one empty NUMA node; "
            "recreate the pod if remote memory access slows it down"
        )
        yield PodEvent(after.pods[uid].pod, "SplitByResize", text, True)
