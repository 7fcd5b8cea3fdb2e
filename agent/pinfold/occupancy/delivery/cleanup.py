"""API server requests for uninstalling pinfold: finding its DaemonSets and deleting the reports that it published."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from http import HTTPStatus
from urllib.parse import quote

from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.occupancy.delivery.options import MANAGER, MAX_ANSWER, encode_body, is_pod_update_denied
from pinfold.occupancy.formats.node_resource_topology import API_VERSION, PLURAL
from pinfold.support.kube.client import HTTPClient, StatusError
from pinfold.support.kube.objects import decode_json
from pinfold.support.kube.paged_list import MAX_LIST, Object, list_items

AGENTS = "app.kubernetes.io/name=pinfold"
DEVICE_PLUGINS = "app.kubernetes.io/name=pinfold-device-plugin"
CLEANUP = "app.kubernetes.io/name=pinfold-cleanup"


def list_daemonsets(server: HTTPClient, selector: str) -> list[Object]:
    """Return the DaemonSets in all namespaces that match a label selector and are not being deleted. Raises AccessError."""
    found = list_items(server, "/apis/apps/v1/daemonsets", {"labelSelector": selector})
    return [each for each in found if not each["metadata"].get("deletionTimestamp")]


def list_agent_daemonsets(server: HTTPClient, own_namespace: str | None) -> list[Object]:
    """Return the DaemonSets of agents. Raises AccessError.

    Any owner can set their label. Outside `own_namespace`, one therefore counts only if it has pods with `hostPID`.
    """
    agents = []
    for each in list_daemonsets(server, AGENTS):
        has_host_pid = each.get("spec", {}).get("template", {}).get("spec", {}).get("hostPID")
        has_pods = each.get("status", {}).get("currentNumberScheduled")
        if own_namespace in (None, each["metadata"]["namespace"]) or (has_host_pid and has_pods):
            agents.append(each)
    return agents


def is_rolled_out(daemonset: Object) -> bool:
    """Return whether the controller has observed the DaemonSet's generation and all of its pods are ready."""
    status = daemonset.get("status", {})
    is_current = status.get("observedGeneration", 0) >= daemonset["metadata"].get("generation", 1)
    return bool(is_current and status.get("numberReady", 0) >= status.get("desiredNumberScheduled", 0))


def list_cleanup_pods(server: HTTPClient, namespace: str) -> list[Object]:
    """Return the cleanup pods that are not being deleted. Raises AccessError."""
    pods = list_items(server, f"/api/v1/namespaces/{quote(namespace)}/pods", {"labelSelector": CLEANUP})
    return [each for each in pods if not each["metadata"].get("deletionTimestamp")]


def are_pods_queued(daemonsets: Sequence[Object], pods: Sequence[Object]) -> bool:
    """Return whether the DaemonSets have all their pods, and the scheduler has tried each of them."""
    statuses = [each.get("status", {}) for each in daemonsets]
    tried = sum(bool(each["spec"].get("nodeName") or _scheduling_failure(each)) for each in pods)
    return all(each.get("observedGeneration") for each in statuses) and tried >= sum(
        each.get("desiredNumberScheduled", 0) for each in statuses
    )


def is_applied_by_kubectl(obj: Object) -> bool:
    """Return whether kubectl has written an object, as it does with the hooks in the output of `helm template`."""
    return any(each.get("manager", "").startswith("kubectl") for each in obj["metadata"].get("managedFields") or ())


def delete_daemonset(server: HTTPClient, daemonset: Object) -> None:
    """Delete a DaemonSet and its pods. Raises AccessError."""
    namespace, name = (quote(daemonset["metadata"][key]) for key in ("namespace", "name"))
    path = f"/apis/apps/v1/namespaces/{namespace}/daemonsets/{name}"
    _send_ignoring_not_found(server, "DELETE", path, {"propagationPolicy": "Background"}, "application/json")


def find_unready_cleanup_pods(server: HTTPClient, namespace: str) -> Mapping[str, str]:
    """Return the reason why each cleanup pod is not ready, keyed by node name. Raises AccessError."""
    pods = list_cleanup_pods(server, namespace)
    return {
        _node_name_of_pod(pod): _unready_reason(pod) for pod in pods if pod.get("status", {}).get("phase") != "Running"
    }


def read_node_warnings(server: HTTPClient, namespace: str) -> Mapping[str, Sequence[str]]:
    """Return the lines of each successful cleanup's termination message, by node name. Raises AccessError."""
    warnings = {}
    for pod in list_cleanup_pods(server, namespace):
        for status in pod.get("status", {}).get("initContainerStatuses", ()):
            ended = status.get("state", {}).get("terminated", {})
            if ended.get("exitCode") == 0 and ended.get("message"):
                warnings[_node_name_of_pod(pod)] = ended["message"].splitlines()
    return warnings


def find_creation_failure(server: HTTPClient, daemonset: Object) -> str:
    """Return why the API server last rejected a pod of a DaemonSet; "" if it has all of its pods. Raises AccessError."""
    metadata, status = daemonset["metadata"], daemonset.get("status", {})
    if status.get("currentNumberScheduled", 0) >= status.get("desiredNumberScheduled", 0):
        return ""
    query = {"fieldSelector": f"involvedObject.uid={metadata.get('uid')},reason=FailedCreate"}
    events = list_items(server, f"/api/v1/namespaces/{quote(metadata['namespace'])}/events", query)
    latest: Object = max(events, key=lambda each: each.get("lastTimestamp") or "", default={})
    return " ".join(latest.get("message", "").split())[:600]


def _node_name_of_pod(pod: Object) -> str:
    """Return a DaemonSet pod's node name, falling back to the node affinity if the pod is not scheduled yet."""
    spec = pod["spec"]
    required = (
        spec.get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution", {})
    )
    fields = (*term.get("matchFields", ()) for term in required.get("nodeSelectorTerms", ()))
    return str(spec.get("nodeName") or next((field["values"][0] for field in fields), pod["metadata"]["name"]))


def _unready_reason(pod: Object) -> str:
    for status in pod.get("status", {}).get("initContainerStatuses", ()):
        for state in (*status.get("lastState", {}).values(), *status.get("state", {}).values()):
            if text := state.get("message") or state.get("reason"):
                return " ".join(text.split())[-300:]
        return "the cleanup is still running"
    if failure := _scheduling_failure(pod):
        return f"the cleanup pod cannot be scheduled: {' '.join(failure.split())[:300]}"
    return pod.get("status", {}).get("message") or "the cleanup pod has not started; is the node ready?"


def _scheduling_failure(pod: Object) -> str:
    conditions = pod.get("status", {}).get("conditions") or ()
    failed = (each for each in conditions if each.get("type") == "PodScheduled" and each.get("status") == "False")
    return next((each.get("message") or each.get("reason") or "no reason is given" for each in failed), "")


def remove_node_reports(
    server: HTTPClient, node: str, on_denied: Callable[[StatusError], None] = lambda error: None
) -> Iterator[str]:
    """Delete the NodeResourceTopology object and the pod annotations that pinfold wrote for a node.

    Yield a description of each deleted item. Raises AccessError.

    on_denied: called for a pod whose update a webhook or policy denies. That pod keeps its annotations.
    """
    path = f"/apis/{API_VERSION}/{PLURAL}/{quote(node)}"
    if _is_topology_written_by_pinfold(server, path) and _send_ignoring_not_found(
        server, "DELETE", path, {}, "application/json"
    ):
        yield f"NodeResourceTopology {node}"
    yield from remove_pod_annotations(server, node, on_denied)


def remove_pod_annotations(server: HTTPClient, node: str, on_denied: Callable[[StatusError], None]) -> Iterator[str]:
    """Delete only the pod annotations; see `remove_node_reports`."""
    for pod in list(list_items(server, "/api/v1/pods", {"fieldSelector": f"spec.nodeName={node}"})):
        metadata = pod["metadata"]
        own = [fields.get("f:metadata", {}).get("f:annotations", {}) for fields in _fields_managed_by_pinfold(pod)]
        keys = [field.removeprefix("f:") for written in own for field in written if field.startswith("f:")]
        if STATUS_ANNOTATION in (metadata.get("annotations") or {}) and STATUS_ANNOTATION not in keys:
            keys.append(STATUS_ANNOTATION)  # `kubectl pinfold wait` believes it, even if its field manager is lost
        path = f"/api/v1/namespaces/{quote(metadata['namespace'])}/pods/{quote(metadata['name'])}"
        patch = {"metadata": {"annotations": dict.fromkeys(keys)}}
        try:
            if keys and _send_ignoring_not_found(server, "PATCH", path, patch, "application/merge-patch+json"):
                yield f"{', '.join(keys)} of pod {metadata['namespace']}/{metadata['name']}"
        except StatusError as error:
            if not is_pod_update_denied(error):
                raise
            on_denied(error)


def _is_topology_written_by_pinfold(server: HTTPClient, path: str) -> bool:
    try:
        return bool(_fields_managed_by_pinfold(decode_json(server.get(path, limit=MAX_LIST), path)))
    except StatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:  # the object, or its CRD
            return False
        raise


def _fields_managed_by_pinfold(obj: Object) -> list[Object]:
    entries = obj["metadata"].get("managedFields") or ()
    return [each.get("fieldsV1", {}) for each in entries if each.get("manager") == MANAGER]


def _send_ignoring_not_found(server: HTTPClient, method: str, path: str, body: object, content_type: str) -> bool:
    """Send a write request; return False if the object no longer exists."""
    try:
        server.send(method, path, encode_body(body), content_type, limit=MAX_ANSWER)
    except StatusError as error:
        if error.status == HTTPStatus.NOT_FOUND:
            return False
        raise
    return True
