"""The objects and reports of a cluster with 1,000 queues and 30 pods on each node.

Ten pods of a node belong to DaemonSets, and twenty to pod groups of four. One pod in twenty has a unique size, as after
vertical autoscaling. A pod has 5 KB of JSON.
"""

from dataclasses import dataclass
from typing import Any

type Object = dict[str, Any]
PODS_PER_NODE = 30
DEPARTMENTS, TEAMS = 50, 950
_DAEMONS = 10
_MANAGED = [{"manager": "kubelet", "fieldsV1": {f"f:part-{number}": {"f:value": {}, ".": {}} for number in range(100)}}]
_STAMP = {"epoch": f"{1:012x}-{'0' * 16}", "generation": 1}
_ALLOCATABLE = {"cpu": "128", "memory": "512Gi", "pods": "110"}


def queue(number: int) -> Object:
    """Return a department or, from number 50 on, a team."""
    team = number - DEPARTMENTS
    bounds = {name: {"quota": -1, "limit": -1, "overQuotaWeight": 1} for name in ("cpu", "memory", "gpu")}
    if team < 0:
        return _object("Queue", f"dept-{number}", spec={"resources": bounds})
    bounds["cpu"] |= {"quota": 100_000, "limit": 10**7}
    return _object("Queue", f"team-{team}", spec={"parentQueue": f"dept-{team % DEPARTMENTS}", "resources": bounds})


def pod_group(number: int) -> Object:
    spec = {"queue": f"team-{number % TEAMS}", "minMember": 4}
    return _object("PodGroup", f"job-{number}", {"namespace": "prod"}, spec=spec)


def node(number: int) -> Object:
    labels = {f"feature.node.kubernetes.io/cpu-cpuid.F{each}": "true" for each in range(60)}
    return _object("Node", f"n{number}", {"labels": labels}, status={"allocatable": _ALLOCATABLE})


def _object(kind: str, name: str, metadata: Object | None = None, **parts: object) -> Object:
    return {"kind": kind, "metadata": {"name": name, "uid": f"{kind}-{name}", **(metadata or {})}, **parts}


def _uid(number: int) -> str:
    return f"{number:08x}-0000-4000-8000-000000000000"


def _sizes(number: int, more_millis: int = 0) -> dict[str, tuple[int, int]]:
    """Return millicores and bytes by container."""
    own = number if number % 20 == 0 else 0
    return {
        "main": (500 + 100 * (number // 4 % 20) + more_millis, (1 + number // 4 % 8 << 30) + own),
        "proxy": (100, 1 << 27),
    }


def _resources(millis: int, memory_bytes: int) -> Object:
    return {"cpu": f"{millis}m", "memory": str(memory_bytes)}


@dataclass(frozen=True, slots=True)
class Fleet:
    """A simulated cluster. Its pods are numbered from 0, starting with the DaemonSet pods."""

    nodes: int

    @property
    def pods(self) -> int:
        return self.nodes * PODS_PER_NODE

    @property
    def first_job_pod(self) -> int:
        return self.nodes * _DAEMONS

    @property
    def pod_groups(self) -> int:
        return (self.pods - self.first_job_pod) // 4

    def pod(self, number: int, more_millis: int = 0) -> Object:
        """Return a running pod, scaled up by `more_millis` millicores."""
        sizes = {name: _resources(*size) for name, size in _sizes(number, more_millis).items()}
        node_name, group = f"n{number % self.nodes}", self._group(number)
        metadata: Object = {
            "namespace": "prod",
            "uid": _uid(number),
            "generation": 1 + more_millis,
            "managedFields": _MANAGED,
        }
        spec: Object = {"nodeName": node_name, "schedulerName": "kai-scheduler" if group else "default-scheduler"}
        spec["containers"] = [{"name": name, "resources": {"requests": size}} for name, size in sizes.items()]
        if group:
            metadata["annotations"] = {"pod-group-name": group}
        else:
            metadata["ownerReferences"] = [{"kind": "DaemonSet", "name": f"daemon-{number // self.nodes}"}]
            term = {"matchFields": [{"key": "metadata.name", "operator": "In", "values": [node_name]}]}
            spec["affinity"] = {
                "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}
            }
        status = {
            "phase": "Running",
            "conditions": [{"type": each, "status": "True"} for each in ("Initialized", "Ready", "PodScheduled")],
            "containerStatuses": [
                {"name": name, "allocatedResources": size, "resources": {"requests": size}}
                for name, size in sizes.items()
            ],
        }
        return _object("Pod", f"worker-{number}", metadata, spec=spec, status=status)

    def report(self, number: int, *, full: bool) -> Object:
        """Return a node's full report, or its heartbeat."""
        resources = dict.fromkeys(("capacity", "allocatable", "reserved", "totals"), _ALLOCATABLE)
        head = {"schema": 1, "node": f"n{number}", **_STAMP, **resources}
        if not full:
            return {**head, "base": _STAMP, "pods": {}, "gone": []}
        return {**head, "pods": {_uid(each): self._reported(each) for each in range(number, self.pods, self.nodes)}}

    def _reported(self, number: int) -> Object:
        size = _resources(*map(sum, zip(*_sizes(number).values(), strict=True)))
        names = {"namespace": "prod", "name": f"worker-{number}", "podGroup": self._group(number)}
        return {**names, "phase": "running", **dict.fromkeys(("requested", "allocated", "actual", "effective"), size)}

    def _group(self, number: int) -> str:
        return f"job-{(number - self.first_job_pod) // 4}" if number >= self.first_job_pod else ""
