"""A one-off list of the active pods in the API server, as JSON objects."""

from collections.abc import Iterator

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.support.kube.client import HTTPClient
from pinfold.support.kube.paged_list import Object, list_items


def list_active_pods(server: HTTPClient, node: str = "") -> Iterator[Object]:
    """Yield the pods of a node, or of the cluster, that are not ending. Raises AccessError."""
    selector = "status.phase!=Succeeded,status.phase!=Failed" + (node and f",spec.nodeName={node}")
    for pod in list_items(server, "/api/v1/pods", {"fieldSelector": selector}):
        if not pod["metadata"].get("deletionTimestamp"):
            yield pod


def list_containers(pod: Object) -> list[Object]:
    """Return a pod's init and app containers."""
    spec = pod.get("spec", {})
    return [*spec.get("initContainers", ()), *spec.get("containers", ())]


def requests_tokens(pod: Object) -> bool:
    """Return whether any container of a pod requests CPU tokens."""
    limits = (container.get("resources", {}).get("limits", {}) for container in list_containers(pod))
    return any(amounts.get(CPU_TOKENS, "0") != "0" for amounts in limits)
