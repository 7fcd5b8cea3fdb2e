"""Builds workloads, and asks whether they fit on a simulated node."""

import json
from typing import Any

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.cluster.nodes import FleetNode
from pinfold.parts.queues.formats.queue_objects import decode_node
from pinfold.tools.kubectl.rules.fit import NodeFit, evaluate_workload_fit
from pinfold.tools.kubectl.rules.workloads import Workload, decode_workloads
from tests.occupancy.cluster.agents import Worker

GPU = "example.com/gpu"
ALLOCATABLE = {GPU: "8", CPU_TOKENS: "15"}


def spec(cpu: str = "2", limits: dict[str, str] | None = None, **fields: Any) -> dict[str, Any]:
    resources = {"limits": {"cpu": cpu, "memory": "1Gi", **(limits or {})}}
    return {"containers": [{"name": "app", "image": "x", "resources": resources}], **fields}


def manifest(kind: str, pod_spec: dict[str, Any], **fields: Any) -> dict[str, Any]:
    body = pod_spec if kind == "Pod" else {"template": {"spec": pod_spec}, **fields}
    body = {"jobTemplate": {"spec": body}} if kind == "CronJob" else body
    return {"apiVersion": "v1", "kind": kind, "metadata": {"name": "web"}, "spec": body}


def workload(document: dict[str, Any]) -> Workload:
    (found,) = decode_workloads(json.dumps(document).encode(), "web.yaml")
    return found


def fit_on_node(worker: Worker, pod_spec: dict[str, Any], agent: FleetNode | None = None, **node: Any) -> NodeFit:
    nodes = [(decode_node(worker.node(**node)), agent or worker.node_view())]
    return evaluate_workload_fit(workload(manifest("Pod", pod_spec)), nodes).nodes[0]


def fit(worker, cpus, limits, **options):
    return fit_on_node(worker, spec(str(cpus), limits), allocatable=ALLOCATABLE, **options)
