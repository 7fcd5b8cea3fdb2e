"""Builders for the tests of the accountant's servers: a small cluster, reports, reviews, and an https client."""

import http.client
import json
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.node_report import NodeReport, ReportedPod
from pinfold.parts.queues.formats.queue_objects import QueueObjects, decode_objects
from pinfold.parts.queues.rules.charge import NANO, QueueAmounts
from pinfold.support.kube.access import create_tls_client_context

EPOCH = Epoch(1, "0" * 16)
CORES = {"cpu": Quantity.parse("64"), "memory": Quantity.parse("256Gi")}


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 1_000_000.0

    def __call__(self) -> float:
        return self.now


def queue(name: str, parent: str = "", cpu_limit: float = -1, cpu_quota: float = -1) -> dict[str, Any]:
    resources = {
        "cpu": {"quota": cpu_quota, "limit": cpu_limit, "overQuotaWeight": 1},
        "memory": {"quota": -1, "limit": -1, "overQuotaWeight": 1},
        "gpu": {"quota": -1, "limit": -1, "overQuotaWeight": 1},
    }
    metadata = {"name": name}
    spec = {"parentQueue": parent, "resources": resources}
    return {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": metadata, "spec": spec}


def pod_group(name: str, queue_name: str, namespace: str = "prod") -> dict[str, Any]:
    metadata = {"name": name, "namespace": namespace}
    return {
        "apiVersion": "scheduling.run.ai/v2alpha2",
        "kind": "PodGroup",
        "metadata": metadata,
        "spec": {"queue": queue_name},
    }


def node(name: str) -> dict[str, Any]:
    allocatable = {"cpu": "64", "memory": "256Gi"}
    return {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"allocatable": allocatable}}


def cluster(limit: float = 10_000) -> QueueObjects:
    """Return a cluster with the queues dept > leaf, one pod group in leaf, and one node."""
    return decode_objects([queue("dept"), queue("leaf", "dept", limit), pod_group("pg", "leaf"), node("n1")])


def service(
    options: AccountantOptions | None = None,
    *,
    clock: Clock | None = None,
    store: AccountantStore | None = None,
    objects: QueueObjects | None = None,
) -> AccountantService:
    found = AccountantService(options or AccountantOptions(), clock or Clock(), store)
    found.apply_object_changes(objects or cluster())
    return found


def report(
    generation: int, cores: Mapping[str, float], *, node_name: str = "n1", base: int | None = None
) -> NodeReport:
    """Build a node report.

    cores: the cores allocated to each pod of the pod group, by UID.
    """
    pods = {uid: reported_pod(uid, count) for uid, count in cores.items()}
    before = None if base is None else (EPOCH, base)
    return NodeReport(node_name, (EPOCH, generation), before, pods, allocatable={} if before else CORES)


def reported_pod(name: str, cores: float, group: str = "pg") -> ReportedPod:
    cost = QueueAmounts(cpu=round(cores * NANO))
    return ReportedPod("prod", name, "", group, None, cost, cost)


def pod(uid: str, cpu: str, *, group: str = "pg", scheduler: str = "kai-scheduler", **spec: Any) -> dict[str, Any]:
    metadata = {"name": uid, "namespace": "prod", "uid": uid, "annotations": {"pod-group-name": group}}
    container = {"name": "c", "resources": {"requests": {"cpu": cpu}}}
    spec = {"schedulerName": scheduler, "containers": [container], **spec}
    return {"metadata": metadata, "spec": spec, "status": {"phase": "Running"}}


def review(old: dict[str, Any], new: dict[str, Any], **changes: Any) -> bytes:
    request = {
        "uid": f"review-{old['metadata']['uid']}",
        "operation": "UPDATE",
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "subResource": "resize",
        "namespace": "prod",
        "name": old["metadata"]["name"],
        "oldObject": old,
        "object": new,
        **changes,
    }
    return json.dumps({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}).encode()


def upsize(uid: str, before: str, after: str, **changes: Any) -> bytes:
    return review(pod(uid, before), pod(uid, after), **changes)


def trusting(ca: Path, client: tuple[Path, Path] | None = None) -> ssl.SSLContext:
    context = create_tls_client_context(ca)
    if client is not None:
        context.load_cert_chain(*client)
    return context


def post(connection: http.client.HTTPConnection, path: str, body: bytes) -> tuple[int, Any]:
    """Send a POST request, and return the status with the decoded body, or its text if it is not JSON."""
    connection.request("POST", path, body, {"Content-Type": "application/json"})
    answer = connection.getresponse()
    text = answer.read().decode()
    return answer.status, json.loads(text) if answer.headers["Content-Type"] == "application/json" else text
