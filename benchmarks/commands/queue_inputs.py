"""A seeded, full GPU cluster in which a job has to reclaim from other queues."""

import random
from collections.abc import Iterator

from benchmarks.commands.node_inputs import Object

HARD_JOB, EASY_JOB, RUNNING_POD, QUEUE = "ml/hard", "ml/easy", "ml/service-0-0", "team-0"
_GPUS = 8  # of each node


def make_cluster(nodes: int, chance: random.Random) -> list[Object]:
    """Return queues in three levels, and nodes on which two thirds of the teams use all GPUs.

    `HARD_JOB` needs a whole node, and its department has the most GPUs. Few sets of victims are then allowed, if any,
    so reclaim has to search. `EASY_JOB` needs two GPUs, and its department has the fewest.
    """
    teams, departments = 3 * nodes // 2, 1 + nodes // 16
    busy = [team for team in range(teams) if team % 3]
    objects: list[Object] = [
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "train"}, "value": 50},
        _make_queue("company", "", nodes * _GPUS),
    ]
    objects += [_make_queue(f"department-{n}", "company", nodes * _GPUS // departments) for n in range(departments)]
    objects += [_make_queue(f"team-{n}", f"department-{n // 3 % departments}", 2 if n % 3 else 4) for n in range(teams)]
    used = [0] * departments
    for number in range(nodes):
        node, free = f"node-{number}", _GPUS
        allocatable = {"cpu": "96", "memory": "768Gi", "nvidia.com/gpu": str(_GPUS), "pods": "110"}
        objects.append(
            {"apiVersion": "v1", "kind": "Node", "metadata": {"name": node}, "status": {"allocatable": allocatable}}
        )
        while free:
            team, gpus = chance.choice(busy), min(free, chance.choice((1, 1, 1, 2)))
            pods = 2 if 2 * gpus <= free and chance.random() < 0.2 else 1
            objects += _make_job(f"training-{number}-{free}", f"team-{team}", node, gpus, pods)
            used[team // 3 % departments] += gpus * pods
            free -= gpus * pods
        objects += _make_job(f"service-{number}", f"team-{chance.choice(busy)}", node, 0, 1)
        for batch in range(chance.randint(6, 12)):
            objects += _make_job(f"batch-{number}-{batch}", f"team-{chance.choice(busy)}", node, 0, 1)
    for name, department_gpus, gpus in (("hard", max(used), _GPUS), ("easy", min(used), 2)):
        objects.append(_make_queue(name, f"department-{used.index(department_gpus)}", gpus))
        objects += _make_job(name, name, "", gpus, 1)
    for number in range(nodes * 2 // 3):
        queue = f"team-{chance.randrange(teams)}"
        objects += _make_job(f"pending-{number}", queue, "", chance.choice((1, 2, 4)), chance.choice((1, 1, 2)))
    return objects


def _make_queue(name: str, parent: str, gpus: int) -> Object:
    quotas = {"cpu": -1, "memory": -1, "gpu": gpus}
    resources = {resource: {"quota": quota, "limit": -1, "overQuotaWeight": 1} for resource, quota in quotas.items()}
    return {
        "apiVersion": "scheduling.run.ai/v2",
        "kind": "Queue",
        "metadata": {"name": name},
        "spec": {"parentQueue": parent, "resources": resources},
    }


def _make_job(name: str, queue: str, node: str, gpus: int, pods: int) -> Iterator[Object]:
    """Yield a gang and its pods, which are pending if they have no node."""
    yield {
        "apiVersion": "scheduling.run.ai/v2alpha2",
        "kind": "PodGroup",
        "metadata": {"name": name, "namespace": "ml"},
        "spec": {"queue": queue, "priorityClassName": "train", "minMember": pods},
    }
    requests = {"cpu": str(2 + 4 * gpus), "memory": f"{8 + 32 * gpus}Gi", "nvidia.com/gpu": str(gpus)}
    containers = [{"name": "main", "resources": {"requests": requests}}]
    for pod in (f"{name}-{number}" for number in range(pods)):
        yield {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": pod, "namespace": "ml", "uid": pod, "annotations": {"pod-group-name": name}},
            "spec": {"schedulerName": "kai-scheduler", "nodeName": node, "containers": containers},
            "status": {"phase": "Running" if node else "Pending"},
        }
