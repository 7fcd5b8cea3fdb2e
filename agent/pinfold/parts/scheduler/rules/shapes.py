"""Reduces a pod to its shape: the fields that determine its allocation. Equal pods share one shape, and so their results."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import NamedTuple

from pinfold.model.pod import MEMORY, PLACEMENT_ANNOTATIONS, Pod, QOSClass, most_at_once
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.formats.pods import JSONObject, decode_pod
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.devices.assigned import asks_for_a_place, requested_device_resources, requested_tokens
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact


@dataclass(frozen=True, slots=True, eq=False)
class Shape:
    """A nameless pod. Shapes are compared by identity, which makes them fast as keys."""

    pod: Pod
    needs: dict[str, Needs | None] = field(default_factory=dict)  # the results of `find_needs`, by `needs_key`
    has_claims: bool = False  # the pod has resource claims (DRA)


class Amount(NamedTuple):
    """A number of exclusive CPUs, and bytes of pinned memory."""

    cpus: int
    memory: int


class DeviceNeeds(NamedTuple):
    """The devices of the first container that has any."""

    counts: tuple[tuple[str, int], ...]  # by resource
    beside: Amount  # what is aligned with them
    is_alone: bool  # no other container has devices, not even an init container
    has_tokens: bool  # the pod requests CPU tokens


class Needs(NamedTuple):
    """What a shape needs under one node's policies."""

    total: Amount
    unit: Amount  # the largest part that is aligned together: a container, or the pod in scope pod
    devices: DeviceNeeds | None = None


def decode_shape(document: JSONObject, *, or_devices: bool = False) -> Shape | None:
    """Return a pod's shape; None if its QoS class rules out an allocation. Raises BadInputError.

    or_devices: also return the shape of such a pod if it may have devices.
    """
    root = Field(document)
    qos = root.get("status").get("qosClass").text()
    if qos in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT) and not (or_devices and _may_have_devices(root["spec"])):
        return None
    spec, annotations = root["spec"], root["metadata"].get("annotations").entries()
    containers = {
        kind: [
            {key: each.get(key).value for key in ("name", "resources", "restartPolicy")} for each in listed.elements()
        ]
        for kind in ("initContainers", "containers")
        if (listed := spec.get(kind)).present
    }
    kept = {key: each.value for key, each in annotations if key.startswith(PLACEMENT_ANNOTATIONS)}
    return _decode_shape(
        compact(
            {
                "metadata": {"name": "pod", "annotations": kept},
                "spec": {**containers, "resources": spec.get("resources").value},
                "status": {"qosClass": qos},
            }
        ),
        has_claims=bool(
            spec.get("resourceClaims").value or root.get("status").get("extendedResourceClaimStatus").value
        ),
    )


def _may_have_devices(spec: Field) -> bool:
    containers = (*spec.get(kind).elements() for kind in ("initContainers", "containers"))
    return any("/" in name for each in containers for name, _ in each.get("resources").get("limits").entries())


@lru_cache(maxsize=4096)
def _decode_shape(text: str, *, has_claims: bool) -> Shape:
    return Shape(decode_pod(json.loads(text)), has_claims=has_claims)


def find_needs(managers: Managers, shape: Shape) -> Needs | None:
    """Return what a shape needs on a node; None if it gets no allocation there."""
    if not asks_for_a_place(managers, shape.pod):
        return None
    asked = exclusive_requests_in_scope(managers, shape.pod)

    def amount(cpus: int, memory: int) -> Amount:
        return Amount(cpus if managers.cpu is not None else 0, memory if managers.memory is not None else 0)

    parts = [
        (each.kind, amount(asked.cpus.get(each.name, 0), asked.memory.get(each.name, {}).get(MEMORY, 0)))
        for each in shape.pod.containers
    ]
    total = amount(
        asked.pod_cpus or most_at_once((kind, each.cpus) for kind, each in parts),
        (asked.pod_memory or {}).get(MEMORY, 0) or most_at_once((kind, each.memory) for kind, each in parts),
    )
    is_pod_scope = managers.effective_scope is TopologyScope.POD
    devices = _find_device_needs(shape.pod, [total if is_pod_scope else each for _, each in parts])
    return Needs(total, total if is_pod_scope else max(each for _, each in parts), devices)


def _find_device_needs(pod: Pod, aligned: Sequence[Amount]) -> DeviceNeeds | None:
    """aligned: what is aligned with the devices of each container."""
    found = []
    for container, beside in zip(pod.containers, aligned, strict=True):
        if names := [name for name in requested_device_resources(container) if name != CPU_TOKENS]:
            found.append((tuple((name, container.resources.limits[name].value()) for name in names), beside))
    equipped = [container for container in pod.containers if any("/" in name for name in container.resources.limits)]
    return DeviceNeeds(*found[0], len(equipped) == 1, bool(requested_tokens(pod))) if found else None


def needs_key(managers: Managers) -> str:
    """Return a key that is equal for nodes on which every shape has the same needs."""
    return str((managers.gates, managers.effective_scope, managers.cpu is None, managers.memory is None))
