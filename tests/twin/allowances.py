"""What each container of a pod shape may use: by the kubelet's rule, and according to the kernel.

Both are snapshots with the settings "CPU time" (millicores), "CPU weight" and "memory" (bytes). The first and the last are the
lowest of all bounds on the container, including its pod's and the size of its cpuset.
"""

from collections.abc import Mapping
from typing import Any

from tests.twin.compare import Allowed, Difference, Snapshot
from tests.twin.shapes import Shape, amount, is_ordinary_init, list_containers, list_lasting

UNLIMITED = 1 << 60
LOWEST_QUOTA_MILLIS = 10


def allowance(*, cpu_millis: int, weight: int | str, memory_bytes: int) -> dict[str, str]:
    return {"CPU time": str(cpu_millis), "CPU weight": str(weight), "memory": str(min(memory_bytes, UNLIMITED))}


def container_limit(shape: Shape, container: dict[str, Any], resource: str) -> int:
    """Return the limit of a container's cgroup: its own, or else the pod's. Zero is no limit."""
    return amount(container, "limits", resource) or amount(shape, "limits", resource) or UNLIMITED


def pod_limit(shape: Shape, resource: str) -> int:
    """Return the limit of a pod's cgroup: the pod-level one, or else the peak of the containers' limits."""
    limit = amount(shape, "limits", resource)
    if limit is not None:
        return limit or UNLIMITED
    limits = {one["name"]: amount(one, "limits", resource) or UNLIMITED for one in list_containers(shape)}
    return min(peak(shape, limits), UNLIMITED)


def peak(shape: Shape, amounts: Mapping[str, int]) -> int:
    """Return the highest total of the containers that run at the same time."""
    highest = started = 0
    for container in list_containers(shape):
        total = started + amounts[container["name"]]
        highest = max(highest, total)
        if not is_ordinary_init(shape, container):
            started = total
    return highest


def request_millis(container: dict[str, Any]) -> int | None:
    """Return a container's CPU request, which the API server defaults to its limit."""
    request = amount(container, "requests", "cpu")
    return amount(container, "limits", "cpu") if request is None else request


def by_kubelet_rule(shape: Shape, cpu_counts: Mapping[str, int]) -> Snapshot:
    """Return what the kubelet allows the containers whose cpusets have these sizes. The weight is `cpu.shares`."""
    allowances = {}
    for container in list_containers(shape):
        if container["name"] not in cpu_counts:
            continue
        quota = max(min(container_limit(shape, container, "cpu"), pod_limit(shape, "cpu")), LOWEST_QUOTA_MILLIS)
        request = request_millis(container)
        if request is None:
            request = amount(shape, "limits", "cpu") or 0
        allowances[container["name"]] = allowance(
            cpu_millis=min(quota, 1000 * cpu_counts[container["name"]]),
            weight=max(request * 1024 // 1000, 2),
            memory_bytes=min(container_limit(shape, container, "memory"), pod_limit(shape, "memory")),
        )
    return allowances


def count_cpus(cgroup: Mapping[str, str]) -> int:
    """Return the number of CPUs that the tasks in a cgroup's snapshot may run on."""
    count = 0
    for part in cgroup["task CPUs"].split(","):
        first, _, last = part.partition("-")
        count += int(last or first) - int(first) + 1
    return count


def in_kernel(shape: Shape, snapshot: Snapshot, pod: str) -> Snapshot:
    """Return what the sidecars and app containers may use, from a snapshot of `tests.twin.kernel`."""
    allowances = {}
    for container in list_lasting(shape):
        own, outer = snapshot[f"{pod}/{container['name']}"], snapshot[pod]
        allowances[container["name"]] = allowance(
            cpu_millis=min(_quota_millis(own), _quota_millis(outer), 1000 * count_cpus(own)),
            weight=own.get("cpu.shares") or own["cpu.weight"],
            memory_bytes=min(_memory_bytes(own), _memory_bytes(outer)),
        )
    return allowances


def _quota_millis(cgroup: Mapping[str, str]) -> int:
    quota, period = (cgroup.get("cpu.max") or f"{cgroup['cpu.cfs_quota_us']} {cgroup['cpu.cfs_period_us']}").split()
    return UNLIMITED if quota in ("max", "-1") else 1000 * int(quota) // int(period)


def _memory_bytes(cgroup: Mapping[str, str]) -> int:
    limit = cgroup.get("memory.max") or cgroup["memory.limit_in_bytes"]
    return UNLIMITED if limit == "max" else int(limit)


def allowed_reductions(shape: Shape, row: str) -> list[Allowed]:
    """Allow less CPU time in a pod with a pod-level limit, down to the bound that the manual's row states."""
    containers = {container["name"]: container for container in list_containers(shape)}

    def is_within_bound(difference: Difference) -> bool:
        bound = max(request_millis(containers[difference.subject]) or 0, 1000)
        return bound <= int(difference.pinfold) < int(difference.baseline)

    return [Allowed(row, "*", "CPU time", is_within_bound)] if amount(shape, "limits", "cpu") else []
