"""Conversion of the cases in fixtures/kai/cycles.jsonl to Kubernetes objects, and the result of one cycle on them."""

from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.simulator.cycle import Cycle
from pinfold.parts.queues.simulator.snapshot import take_snapshot

GPU = "nvidia.com/gpu"


def _object(api, kind, name, age=0, metadata=None, **rest):
    created = f"2026-01-01T{age // 3600 % 24:02}:{age // 60 % 60:02}:{age % 60:02}Z"
    metadata = {"name": name, "uid": name, "creationTimestamp": created, **(metadata or {})}
    return {"apiVersion": api, "kind": kind, "metadata": metadata, **rest}


def _node(name, cpus, gpus, rack):
    has = {"cpu": str(cpus), "memory": "256Gi", "pods": "110", **({GPU: str(gpus)} if gpus else {})}
    status = {"allocatable": has, "capacity": has, "conditions": [{"type": "Ready", "status": "True"}]}
    labels = {"rack": rack, "host": name, **({f"{GPU}.count": str(gpus), f"{GPU}.memory": "40000"} if gpus else {})}
    return _object("v1", "Node", name, metadata={"labels": labels}, status=status)


def _queue(name, age, queue):
    resources = {
        resource: dict(zip(("quota", "limit", "overQuotaWeight"), queue.get(resource, (-1, -1, 1)), strict=True))
        for resource in ("cpu", "memory", "gpu")
    }
    spec = {"parentQueue": queue.get("parent", ""), "priority": queue.get("priority", 100), "resources": resources}
    return _object("scheduling.run.ai/v2", "Queue", name, age, spec=spec)


def _pod(group, job, number, place):
    node, _, device = place.removeprefix("-").partition("/")
    metadata = {"namespace": "t", "annotations": {"pod-group-name": group}, "labels": {}}
    amounts = {"cpu": str(job["cpu"])}
    if 0 < job["gpu"] < 1:
        metadata["annotations"]["gpu-fraction"] = str(job["gpu"])
        if node:
            metadata["labels"]["runai-gpu-group"] = f"{node}-{device}"
            metadata["annotations"]["received-resource-type"] = "Fraction"
    elif job["gpu"]:
        amounts[GPU] = str(job["gpu"])
    if parts := job.get("spec", {}).get("subGroups"):
        metadata["labels"]["kai.scheduler/subgroup-name"] = parts[number % len(parts)]["name"]
    if place.startswith("-"):
        metadata["deletionTimestamp"] = "2026-01-02T00:00:00Z"
    spec = {
        "schedulerName": "kai-scheduler",
        "nodeName": node,
        "priorityClassName": f"p{job['priority']}",
        "nodeSelector": job.get("selector", {}),
        "containers": [{"name": "main", "resources": {"requests": amounts, "limits": amounts}}],
    }
    status = {"phase": "Running" if node else "Pending"}
    return _object("v1", "Pod", f"{group}-{number}", number, metadata, spec=spec, status=status)


def objects_of(case):
    levels = {"levels": [{"nodeLabel": "rack"}, {"nodeLabel": "host"}]}
    yield _object("kai.scheduler/v1alpha1", "Topology", "racks", spec=levels)
    if "shard" in case:
        yield _object("kai.scheduler/v1", "SchedulingShard", "default", spec=case["shard"])
    yield from (_node(name, *node) for name, node in case["nodes"].items())
    yield from (_queue(name, age, queue) for age, (name, queue) in enumerate(case["queues"].items()))
    for priority in sorted({job["priority"] for job in case["jobs"].values()}):
        yield _object("scheduling.k8s.io/v1", "PriorityClass", f"p{priority}", value=priority)
    for age, (name, job) in enumerate(case["jobs"].items()):
        spec = {"queue": job["queue"], "priorityClassName": f"p{job['priority']}", "minMember": job["min"]}
        spec |= job.get("spec", {})
        yield _object("scheduling.run.ai/v2alpha2", "PodGroup", name, age, {"namespace": "t"}, spec=spec)
        yield from (_pod(name, job, number, place) for number, place in enumerate(job["pods"]))


def cycle_of(case, **given):
    objects = decode_objects(objects_of(case))
    options = QueueOptions(**given).with_settings(objects.shards[0].settings if objects.shards else {})
    snapshot = take_snapshot(objects, options)
    return Cycle(snapshot.tree, snapshot.jobs, snapshot.shares, snapshot.total, snapshot.room, options)


def changes(case):
    """Return the new node of each pod that one cycle starts or moves, and "" for each evicted pod."""
    cycle = cycle_of(case)
    before = {pod.name: pod.node for job in cycle.jobs() for pod in job.pods}
    list(cycle.run())
    after = (pod for job in cycle.jobs() for pod in job.pods)
    return {pod.name.removeprefix("t/"): pod.node or "" for pod in after if pod.node != before[pod.name]}
