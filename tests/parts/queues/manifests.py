"""Builders for small clusters and manifests, and runners for the `pinfold queues` commands."""

import json
from typing import Any

from click.testing import CliRunner, Result

from pinfold.commands.queues.command import command

type Document = dict[str, Any]
QUEUE = "kai.scheduler/queue"


def node(name: str, gpus: int = 8, **labels: str) -> Document:
    allocatable = {"cpu": "64", "memory": "512Gi", "nvidia.com/gpu": str(gpus)}
    metadata = {"name": name, "labels": labels}
    return {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"allocatable": allocatable}}


def queue(name: str, quota: float = 0, limit: float = -1, **spec: Any) -> Document:
    """Build a queue with a GPU quota and limit. CPU and memory are unlimited."""
    unlimited = {"quota": -1, "limit": -1, "overQuotaWeight": 1}
    resources = {"cpu": unlimited, "memory": unlimited, "gpu": {"quota": quota, "limit": limit, "overQuotaWeight": 1}}
    spec = {"resources": resources, **spec}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}, "spec": spec}


def template(
    gpus: int = 1, labels: Document | None = None, annotations: Document | None = None, **spec: Any
) -> Document:
    """Build a pod template, by default for the queue `team`."""
    container = {"name": "main", "resources": {"limits": {"nvidia.com/gpu": gpus}}}
    return {
        "metadata": {"labels": {QUEUE: "team"} if labels is None else labels, "annotations": annotations or {}},
        "spec": {"schedulerName": "kai-scheduler", "containers": [container], **spec},
    }


def pod(name: str, of: Document | None = None, **metadata: Any) -> Document:
    of = of or template()
    metadata = {**of["metadata"], **({"name": name} if name else {}), **metadata}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": of["spec"]}


def workload(kind: str, of: Document | None = None, metadata: Document | None = None, **spec: Any) -> Document:
    """Build a workload, by default named `w`."""
    version = {"Job": "batch/v1", "CronJob": "batch/v1", "ReplicationController": "v1"}.get(kind, "apps/v1")
    spec = spec if kind == "CronJob" else {"template": of or template(), **spec}
    return {"apiVersion": version, "kind": kind, "metadata": {"name": "w", **(metadata or {})}, "spec": spec}


def usage(**queues: object) -> Document:
    return {"apiVersion": "pinfold.dev/v1", "kind": "QueueUsage", "queues": queues}


def run(documents: list[Document], name: str, *options: str) -> Result:
    """Run a command with the documents on standard input. Its exception, if any, is raised."""
    arguments = [name, "-", *options]
    return CliRunner().invoke(command, arguments, json.dumps(documents), catch_exceptions=False, standalone_mode=False)


def answer(documents: list[Document], name: str, *options: str) -> tuple[int, Any]:
    """Return the exit status and the JSON output."""
    result = run(documents, name, *options, "-o", "json")
    return result.return_value, json.loads(result.stdout)


def gpu_shares(output: Document) -> dict[str, float]:
    return {each["name"]: each["fairShare"]["gpu"] for each in output["queues"]}
