"""Builds the objects of a scheduling cycle, and predicts its result."""

from typing import Any

from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.cycle import JobAnswer, ask
from pinfold.parts.queues.simulator.simulation import SimulationOutcome, simulate
from pinfold.parts.queues.simulator.snapshot import take_snapshot

RESOURCES = {"cpu": "cpu", "gpu": "nvidia.com/gpu"}


def queue(name: str, parent: str = "", priority: int = 100, **bounds: tuple[float, float]) -> dict[str, Any]:
    """Build a queue.

    bounds: (quota, limit) by resource; an omitted resource is unlimited.
    """
    resources = {
        each: dict(zip(("quota", "limit", "overQuotaWeight"), (*bounds.get(each, (-1, -1)), 1), strict=True))
        for each in ("cpu", "memory", "gpu")
    }
    spec = {"parentQueue": parent, "priority": priority, "resources": resources}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}, "spec": spec}


def node(name: str = "n1", cpu: int = 64, gpu: int = 0, **status: Any) -> dict[str, Any]:
    allocatable = {"cpu": str(cpu), "memory": "256Gi", "nvidia.com/gpu": str(gpu)}
    return {
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": name},
        "status": {"allocatable": allocatable, **status},
    }


def job(
    name: str, of: str, pods: int = 1, on: str = "", priority: int = 50, day: int = 1, spec: Any = (), **sizes: float
) -> list[dict[str, Any]]:
    """Build a pod group with its pods.

    on: the node that the pods run on, or "" if they are pending.
    spec: extra fields of the pod group's spec.
    """
    made = f"2026-01-{day:02}T00:00:00Z"
    group = {"queue": of, "priorityClassName": f"p{priority}", "minMember": 1, **dict(spec)}
    requests = {RESOURCES[resource]: str(size) for resource, size in sizes.items()}
    members = [
        {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": f"{name}-{number}", "namespace": "t", "annotations": {"pod-group-name": name}},
            "spec": {
                "schedulerName": "kai-scheduler",
                "nodeName": on,
                "containers": [{"name": "main", "resources": {"requests": requests}}],
            },
            "status": {"phase": "Running" if on else "Pending"},
        }
        for number in range(pods)
    ]
    metadata = {"name": name, "namespace": "t", "creationTimestamp": made}
    return [
        {"apiVersion": "scheduling.run.ai/v2alpha2", "kind": "PodGroup", "metadata": metadata, "spec": group},
        {
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": f"p{priority}"},
            "value": priority,
        },
        *members,
    ]


def read(*parts: Any) -> QueueObjects:
    objects = decode_objects([each for part in parts for each in (part if isinstance(part, list) else [part])])
    assert not objects.problems
    return objects


def answer(objects: QueueObjects, name: str, now: float = 0.0, **options: Any) -> JobAnswer:
    chosen = QueueOptions(**options)
    found = take_snapshot(objects, chosen)
    return ask(f"t/{name}", found.tree, found.jobs, found.shares, found.total, found.room, chosen, now)


def play(objects: QueueObjects) -> SimulationOutcome:
    found = take_snapshot(objects, QueueOptions())
    return simulate(found.tree, found.jobs, found.total, QueueOptions(), room=found.room)


def victims(found: JobAnswer) -> list[str]:
    return [pod.name for piece in found.victims for pod in piece.pods]
