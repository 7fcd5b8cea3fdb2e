"""Determines from a pod's status annotation whether the pod is pinned.

The annotation is not trusted if the agent's data is stale.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from pinfold.errors import BadInputError
from pinfold.model.occupancy import NOT_PINNED_ANNOTATION, STATUS_ANNOTATION
from pinfold.model.pod import QOSClass
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import AgentMode, PodPinning, decode_pod_status
from pinfold.occupancy.cluster.nodes import AGENT_LABEL, AgentHealth, FleetNode
from pinfold.pods.formats.node_pods import MIRROR, container_id
from pinfold.pods.formats.pods import JSONObject, decode_pod
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.json_text import compact
from pinfold.tools.kubectl.rules.pinned_size import describe_unverified_start
lazy from pinfold.explain.rules.sharing_reasons import find_sharing_reasons, main_sharing_reason
lazy from pinfold.policies.pods.qos import pod_qos

_OWN_POD = "pinfold's own pod needs no exclusive CPUs"


@dataclass(frozen=True, slots=True)
class FleetPod:
    """A pod in the cluster, with its pinning status."""

    namespace: str
    name: str
    node: str  # "" if it is not scheduled
    pinning: PodPinning


def read_node_name(document: JSONObject) -> str:
    """Return the node of a Pod object; "" if it is not scheduled. Raises FieldError."""
    return Field(document).get("spec").get("nodeName").text()


def decode_fleet_pod(document: JSONObject, get_node: Callable[[str], FleetNode]) -> FleetPod:
    """Return the pinning status of a Pod object. Raises FieldError if it has no name."""
    root = Field(document)
    metadata, node = root["metadata"], read_node_name(document)
    try:
        pinning = _determine_pinning_status(root, get_node(node) if node else None)
    except BadInputError as error:
        pinning = PodPinning(PodState.UNKNOWN, f"the pod cannot be read: {error}")
    return FleetPod(metadata.get("namespace").text(), metadata["name"].text(), node, pinning)


def _determine_pinning_status(pod_object: Field, node: FleetNode | None) -> PodPinning:
    status = pod_object.get("status")
    if (phase := status.get("phase").text()) in ("Succeeded", "Failed"):
        details = (phase, status.get("reason").text(), status.get("message").text())
        return PodPinning(PodState.FINISHED, ": ".join(filter(None, details)))
    if node is None:
        why = (
            each.get("message").text()
            for each in status.get("conditions").elements()
            if each.get("type").value == "PodScheduled"
        )
        return PodPinning(PodState.PENDING, ": ".join(filter(None, ("not scheduled", *why))))
    reported, agent = _read_pinning_annotation(pod_object["metadata"], node), node.published.status
    if reported is not None and node.has_current_pod_annotations and agent is not None:
        # the agent updates the node's annotation first, so the pod's annotation may be outdated
        if agent.mode is AgentMode.RELEASED and (reported.cpus or reported.memory_nodes):
            return PodPinning(PodState.NOT_PINNED, agent.not_enforced)
        if restart := describe_unverified_start(reported, _read_running_ids(status)):
            return PodPinning(PodState.UNKNOWN, restart)
        return reported
    if (reported is None or reported.state is PodState.SHARED) and (
        shared := _why_pod_uses_shared_pool(_pod_resources_cache_key(pod_object))
    ):
        return PodPinning(PodState.SHARED, _OWN_POD if _is_own_pod(pod_object["metadata"], node) else shared)
    if node.health is AgentHealth.NO_AGENT:
        return PodPinning(PodState.UNKNOWN, f"node {node.name} has no agent")
    if node.has_current_pod_annotations and agent is not None:
        return PodPinning(PodState.UNKNOWN, "the agent has not reported this pod yet")
    return PodPinning(
        PodState.UNKNOWN,
        f"the agent is {node.health} ({node.reason}){_format_last_reported_status(pod_object, reported)}",
    )


def _read_running_ids(status: Field) -> dict[str, str]:
    """Return the IDs of the running containers by name. Decoding whole pods would be too slow for a cluster."""
    statuses = (*status.get("initContainerStatuses").elements(), *status.get("containerStatuses").elements())
    running = (each for each in statuses if each.get("state").get("running").value is not None)
    return {each.get("name").text(): container_id(each.get("containerID").text()) for each in running}


def _is_own_pod(metadata: Field, node: FleetNode) -> bool:
    """Return whether a pod is the node's agent, or has its label and its namespace, as in a rollout."""
    if node.pod is None:
        return False
    namespace, _, name = node.pod.name.partition("/")
    has_label = metadata.get("labels").get(AGENT_LABEL[0]).value == AGENT_LABEL[1]
    return metadata.get("namespace").text() == namespace and (has_label or metadata["name"].text() == name)


def _read_pinning_annotation(metadata: Field, node: FleetNode) -> PodPinning | None:
    annotations, agent = metadata.get("annotations"), node.published.status
    if mirrored := annotations.get(MIRROR).text():
        return agent.static_pods.get(mirrored) if agent is not None else None
    if not (text := annotations.get(STATUS_ANNOTATION).text()):
        return None
    try:
        return decode_pod_status(text, metadata["uid"].text())
    except FieldError as error:
        raise FieldError(f"annotation {STATUS_ANNOTATION}", str(error)) from error


def _format_last_reported_status(pod_object: Field, reported_status: PodPinning | None) -> str:
    if reported_status is not None:
        return f"; last report: {reported_status.state}" + (
            f" on CPUs {reported_status.cpus}" if reported_status.cpus else ""
        )
    unplaced = pod_object["metadata"].get("annotations").get(NOT_PINNED_ANNOTATION).text()
    return f"; last report: {PodState.UNPLACED}: {unplaced}" if unplaced else ""


def _pod_resources_cache_key(pod_object: Field) -> str:
    """Return the pod's resources and QoS class as a cache key. These fields decide whether the pod uses the shared pool."""
    spec = pod_object["spec"]
    containers = {
        listed: [
            {key: each.get(key).value for key in ("name", "resources", "restartPolicy")}
            for each in spec.get(listed).elements()
        ]
        for listed in ("initContainers", "containers")
    }
    return compact(
        {
            "metadata": {"name": "pod"},
            "spec": {**containers, "resources": spec.get("resources").value},
            "status": {"qosClass": pod_object.get("status").get("qosClass").value},
        }
    )


@lru_cache(maxsize=4096)
def _why_pod_uses_shared_pool(pod_resources_json: str) -> str:
    """Return why a pod would use the shared pool regardless of its node. Return "" if some node could pin the pod."""
    pod = decode_pod(json.loads(pod_resources_json))
    if pod_qos(pod, pod_level_resources=True) is QOSClass.GUARANTEED:  # a Guaranteed pod's memory may be pinned
        return ""
    return str(main_sharing_reason(pod, find_sharing_reasons(pod)) or "")
