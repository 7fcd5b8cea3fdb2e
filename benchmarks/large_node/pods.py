"""The kinds of pods on the node, and their API objects, which are as large as those of a typical Deployment."""

import hashlib
import uuid
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Self

from benchmarks.large_node.kernel import slice_path

NODE, NAMESPACE = "node-a", "shop"
PAUSE, INIT, SIDECAR, APP = "pause", "init", "sidecar", "app"
PINNED_CPUS = 4

_ENVIRONMENT = [{"name": f"SHOP_SETTING_{number}", "value": f"service-{number}.shop.svc:8080"} for number in range(20)]
_MOUNTS = [{"name": f"volume-{number}", "mountPath": f"/etc/shop/{number}"} for number in range(5)]
_VOLUMES = [{"name": mount["name"], "configMap": {"name": mount["name"], "defaultMode": 420}} for mount in _MOUNTS]
_PROBE = {"httpGet": {"path": "/", "port": 80}}
_MANAGED_FIELDS: dict[str, Any] = {
    f'k:{{"name":"{item["name"]}"}}': {".": {}, "f:name": {}, "f:value": {}} for item in (*_ENVIRONMENT, *_MOUNTS)
}


@dataclass(frozen=True)
class Pod:
    """A pod. `cpu_millis` has the request of each container, in the order of their starts."""

    name: str
    is_guaranteed: bool
    cpu_millis: Mapping[str, int]
    memory_mib: int = 256  # the request of each container
    pod_level_cpus: int = 0  # the request and limit in `spec.resources`, if any
    restarts: int = 0  # of the main container

    @cached_property
    def uid(self) -> str:
        return str(uuid.uuid5(uuid.NAMESPACE_DNS, self.name))

    @cached_property
    def slice(self) -> str:
        parent = "kubepods" if self.is_guaranteed else "kubepods-burstable"
        return f"{parent}-pod{self.uid.replace('-', '_')}.slice"

    @cached_property
    def labels(self) -> Mapping[str, str]:
        return {f"example.com/label-{number}": self.name for number in range(10)}

    def container_id(self, container: str) -> str:
        attempt = self.restarts if container == APP else 0
        return hashlib.sha256(f"{self.name}/{container}/{attempt}".encode()).hexdigest()

    def cgroup(self, container: str) -> str:
        return f"{slice_path(self.slice)}/cri-containerd-{self.container_id(container)}.scope"

    def exclusive_cpus(self, container: str) -> int:
        cpus, fraction = divmod(self.cpu_millis[container], 1000)
        return cpus if self.is_guaranteed and not fraction else 0

    def with_cpus(self, cpus: int) -> Self:
        """Return the pod with another request for its main container."""
        return replace(self, cpu_millis={**self.cpu_millis, APP: 1000 * cpus})


def burstable_pod(name: str) -> Pod:
    return Pod(f"burstable-{name}", False, {INIT: 100, APP: 250, "proxy": 100, "logs": 50})


def fractional_pod(name: str) -> Pod:
    return Pod(f"fractional-{name}", True, {INIT: 100, APP: 500, "proxy": 100})


def pinned_pod(name: str, *, has_init: bool = True) -> Pod:
    """Without an init container, the pinned container is the first to start, so the agent has the least time."""
    init = {INIT: 100} if has_init else {}
    return Pod(f"pinned-{name}", True, {**init, APP: 1000 * PINNED_CPUS, "proxy": 100})


def encode_pod(pod: Pod, started: Collection[str], version: int) -> dict[str, Any]:
    """Return the API object. An init container that has started has also finished."""
    spec: dict[str, Any] = {"nodeName": NODE, "volumes": _VOLUMES}
    status: dict[str, Any] = {
        "phase": "Running" if APP in started else "Pending",
        "qosClass": "Guaranteed" if pod.is_guaranteed else "Burstable",
    }
    if pod.pod_level_cpus:
        amounts = {"cpu": str(pod.pod_level_cpus), "memory": "4Gi"}
        spec["resources"] = {"requests": amounts, "limits": amounts}
    for name in pod.cpu_millis:
        prefix = "initContainer" if name in (INIT, SIDECAR) else "container"
        spec.setdefault(f"{prefix}s", []).append(_encode_container(pod, name))
        status.setdefault(f"{prefix}Statuses", []).append(_encode_status(pod, name, has_started=name in started))
    metadata = {
        "name": pod.name,
        "namespace": NAMESPACE,
        "uid": pod.uid,
        "resourceVersion": str(version),
        "labels": pod.labels,
        "managedFields": [{"manager": "controller", "fieldsV1": dict.fromkeys(pod.cpu_millis, _MANAGED_FIELDS)}],
    }
    return {"metadata": metadata, "spec": spec, "status": status}


def _encode_resources(pod: Pod, name: str) -> dict[str, Any]:
    requests = {"cpu": f"{pod.cpu_millis[name]}m", "memory": f"{pod.memory_mib}Mi"}
    return {"requests": requests, "limits": requests if pod.is_guaranteed else {"memory": "1Gi"}}


def _encode_container(pod: Pod, name: str) -> dict[str, Any]:
    resources = _encode_resources(pod, name)
    probes = {} if name == INIT else {"livenessProbe": _PROBE, "readinessProbe": _PROBE}
    return {
        "name": name,
        "image": "shop",
        "env": _ENVIRONMENT,
        "resources": resources,
        "volumeMounts": _MOUNTS,
        **probes,
        **({"restartPolicy": "Always"} if name == SIDECAR else {}),
    }


def _encode_status(pod: Pod, name: str, *, has_started: bool) -> dict[str, Any]:
    if not has_started:
        return {"name": name, "volumeMounts": _MOUNTS, "state": {"waiting": {}}}
    resources = _encode_resources(pod, name)
    return {
        "name": name,
        "volumeMounts": _MOUNTS,
        "containerID": f"containerd://{pod.container_id(name)}",
        "state": {"terminated": {"exitCode": 0}} if name == INIT else {"running": {}},
        "resources": resources,
        "allocatedResources": resources["requests"],
    }
