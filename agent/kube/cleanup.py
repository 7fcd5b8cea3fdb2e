"""The requests to the API server that the removal of pinfold needs: its DaemonSets, and the reports that a node has left."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from http import HTTPStatus
from urllib.parse import quote

from agent.formats.node_resource_topology import API_VERSION, PLURAL
from agent.kube.client import Server, StatusError
from agent.kube.objects import decode_json
from agent.kube.paged_list import Object, list_items
from agent.kube.report_parts import MANAGER, MAX_ANSWER, MAX_LIST, encode_body

AGENTS = "app.kubernetes.io/name=pinfold"
CLEANUP = "app.kubernetes.io/name=pinfold-cleanup"


def daemonsets(server: Server, selector: str) -> list[Object]:
    """Return the matching DaemonSets of all namespaces, except those that are being deleted. Raises AccessError."""
    found = list_items(server, "/apis/apps/v1/daemonsets", {"labelSelector": selector})
    return [each for each in found if not each["metadata"].get("deletionTimestamp")]


def is_rolled_out(daemonset: Object) -> bool:
    """Return whether its controller has seen it, and each of its nodes has a ready pod."""
    status = daemonset.get("status", {})
    is_current = status.get("observedGeneration", 0) >= daemonset["metadata"].get("generation", 1)
    return bool(is_current and status.get("numberReady", 0) >= status.get("desiredNumberScheduled", 0))


def unready_nodes(server: Server, namespace: str) -> Mapping[str, str]:
    """Return, by node, why its cleanup pod is not ready. Raises AccessError."""
    pods = list_items(server, f"/api/v1/namespaces/{quote(namespace)}/pods", {"labelSelector": CLEANUP})
    return {_node_of(pod): _state_of(pod) for pod in pods if pod.get("status", {}).get("phase") != "Running"}


def _node_of(pod: Object) -> str:
    """A DaemonSet's pod names its node in an affinity until it is scheduled."""
    spec = pod["spec"]
    required = (
        spec.get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution", {})
    )
    fields = (field for term in required.get("nodeSelectorTerms", ()) for field in term.get("matchFields", ()))
    return str(spec.get("nodeName") or next((field["values"][0] for field in fields), pod["metadata"]["name"]))


def _state_of(pod: Object) -> str:
    for status in pod.get("status", {}).get("initContainerStatuses", ()):
        for state in (*status.get("lastState", {}).values(), *status.get("state", {}).values()):
            if text := state.get("message") or state.get("reason"):
                return " ".join(text.split())[-300:]
        return "still running"
    return "its pod has not started"


def remove_reports(server: Server, node: str) -> Iterator[str]:
    """Remove the node's topology object and its pods' annotations, if pinfold wrote them; yield what was removed.

    Raises AccessError.
    """
    path = f"/apis/{API_VERSION}/{PLURAL}/{quote(node)}"
    if _has_own_topology(server, path) and _change(server, "DELETE", path, {}, "application/json"):
        yield f"NodeResourceTopology {node}"
    for pod in list(list_items(server, "/api/v1/pods", {"fieldSelector": f"spec.nodeName={node}"})):
        metadata = pod["metadata"]
        own = [fields.get("f:metadata", {}).get("f:annotations", {}) for fields in _own_fields(pod)]
        keys = [field.removeprefix("f:") for written in own for field in written if field.startswith("f:")]
        path = f"/api/v1/namespaces/{quote(metadata['namespace'])}/pods/{quote(metadata['name'])}"
        patch = {"metadata": {"annotations": dict.fromkeys(keys)}}
        if keys and _change(server, "PATCH", path, patch, "application/merge-patch+json"):
            yield f"{', '.join(keys)} of pod {metadata['namespace']}/{metadata['name']}"


def _has_own_topology(server: Server, path: str) -> bool:
    try:
        return bool(_own_fields(decode_json(server.get(path, limit=MAX_LIST), path)))
    except StatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:  # the object, or its CRD
            return False
        raise


def _own_fields(found: Object) -> list[Object]:
    entries = found["metadata"].get("managedFields") or ()
    return [each.get("fieldsV1", {}) for each in entries if each.get("manager") == MANAGER]


def _change(server: Server, method: str, path: str, body: object, content_type: str) -> bool:
    """Return False if the object was deleted meanwhile."""
    try:
        server.send(method, path, encode_body(body), content_type, limit=MAX_ANSWER)
    except StatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return False
        raise
    return True
