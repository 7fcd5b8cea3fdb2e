"""Builds the built-in workload kinds of Kubernetes."""

from typing import Any

SPEC = {"containers": [{"name": "main", "resources": {"limits": {"cpu": 2, "memory": "1Gi"}}}]}


def workload(kind: str, metadata: dict[str, Any] | None = None, pod: object = SPEC, **fields: Any) -> dict[str, Any]:
    spec: Any = pod if kind == "Pod" else {"template": {"metadata": None, "spec": pod}, **fields}
    version = {"Pod": "v1", "Job": "batch/v1", "CronJob": "batch/v1", "Rollout": "argoproj.io/v1alpha1"}
    return {
        "apiVersion": version.get(kind, "apps/v1"),
        "kind": kind,
        "metadata": metadata or {"name": "web"},
        "spec": {"jobTemplate": {"spec": spec}} if kind == "CronJob" else spec,
    }
