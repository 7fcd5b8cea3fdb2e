"""Decodes a workload's replicas from its controller and from the pods of its namespace."""

from collections.abc import Iterable

from pinfold.pods.formats.node_pods import get_controller
from pinfold.pods.formats.pods import JSONObject
from pinfold.policies.pods.replicas import Replica, Workload, identify_workload
from pinfold.support.parsing.fields import Field

_KEEPS_FINISHED_PODS = ("ReplicaSet", "ReplicationController")  # beside their replacements


def decode_controller(obj: JSONObject) -> tuple[int, str]:
    """Return `spec.replicas`, and a label selector that matches at least the controller's pods. Raises FieldError."""
    spec = Field(obj).get("spec")
    selector = spec.get("selector")
    labels = (selector if obj.get("kind") == "ReplicationController" else selector.get("matchLabels")).entries()
    return spec.get("replicas").integer() or 0, ",".join(f"{key}={value.text()}" for key, value in labels)


def decode_replicas(pods: Iterable[JSONObject], workload: Workload) -> tuple[Replica, ...]:
    """Return those of the Pod objects that belong to the workload. Raises FieldError."""
    replicas = []
    for obj in pods:
        metadata, status = Field(obj).get("metadata"), Field(obj).get("status")
        labels = {key: value.text() for key, value in metadata.get("labels").entries()}
        controller, name = get_controller(obj)
        phase = status.get("phase").text()
        is_replaced = phase in ("Succeeded", "Failed") and controller in _KEEPS_FINISHED_PODS
        if is_replaced or identify_workload(controller, name, labels) != workload:
            continue
        is_ready = phase == "Running"
        for condition in status.get("conditions").elements():
            if condition.get("type").text() == "Ready" and condition.get("status").text() != "True":
                is_ready = False
        is_terminating = metadata.get("deletionTimestamp").present
        created = metadata.get("creationTimestamp").text()
        replicas.append(Replica(metadata["uid"].text(), metadata["name"].text(), is_ready, is_terminating, created))
    return tuple(replicas)
