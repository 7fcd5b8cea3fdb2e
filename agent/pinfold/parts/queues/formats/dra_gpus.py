"""Counts the GPUs of dynamic resource allocation (DRA) as KAI-Scheduler does, and adds them to nodes and pods.

A pod has the GPUs of its ResourceClaim, or else of the ResourceClaimTemplate if a file has it. These are the `exactly` requests
whose class has `gpu` in its name; `All` counts as 1, and `firstAvailable` as 0. A shared claim counts against the queue for each
pod, and against the node once. A node has the devices of its ResourceSlices whose driver has `gpu` in its name. Classes and
selectors are not matched to devices, and fractions are not kept off these GPUs. Both kinds are read from resource.k8s.io/v1, and
are optional. Node reports have no claims.

Source: KAI-Scheduler pkg/common/resources/dra.go and pkg/scheduler/cache/cluster_info.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import NamedTuple

from pinfold.model.pod import Pod, PodClaim
from pinfold.model.quantity import Quantity
from pinfold.parts.queues.values import ClusterNode
from pinfold.pods.formats.resource_claims import decode_claim_names
from pinfold.policies.pods.kai import DRA_GPUS, is_gpu_class
from pinfold.support.parsing.fields import Field, FieldError

DRA_API = "resource.k8s.io/v1"
SLICE = "ResourceSlice"
CLAIM = "ResourceClaim"
TEMPLATE = "ResourceClaimTemplate"
_EXTENDED_RESOURCE_CLAIM = "resource.kubernetes.io/extended-resource-claim"


class GPUCount(NamedTuple):
    """The GPUs of a ResourceSlice, a ResourceClaim or a ResourceClaimTemplate."""

    key: str  # "KIND/NAMESPACE/NAME"
    gpus: int
    node: str = ""  # of a slice
    is_plain: bool = False  # the claim asks for nothing but a number of GPUs


def decode_gpu_count(root: Field) -> GPUCount:
    """Decode one of the three kinds. Raises FieldError."""
    kind = root["kind"].text()
    metadata = root.get("metadata")
    key = f"{kind}/{metadata.get('namespace').text() or 'default'}/{metadata.get('name').text()}"
    spec = root.get("spec").get("spec") if kind == TEMPLATE else root.get("spec")
    if kind == SLICE:
        has_gpus = is_gpu_class(spec.get("driver").text()) and not spec.get("allNodes").boolean()
        return GPUCount(key, len(list(spec.get("devices").elements())) if has_gpus else 0, spec.get("nodeName").text())
    if metadata.get("annotations").get(_EXTENDED_RESOURCE_CLAIM).value == "true":
        return GPUCount(key, 0, is_plain=True)  # the pod's requests already have these GPUs
    gpus = 0
    is_plain = not spec.get("devices").get("constraints").value
    for request in spec.get("devices").get("requests").elements():
        exact = request.get("exactly") if "exactly" in request else request  # v1beta1 lacks this level
        mode = exact.get("allocationMode").text() or "ExactCount"
        is_gpu = is_gpu_class(exact.get("deviceClassName").text())
        if is_gpu and mode in ("ExactCount", "All"):  # All has no count
            gpus += max(exact.get("count").wide_integer() or 1, 1)
        is_plain &= is_gpu and mode == "ExactCount" and not exact.get("selectors").value
    return GPUCount(key, gpus, is_plain=is_plain)


def decode_pod_claims(document: Mapping[str, object], namespace: str) -> tuple[PodClaim, ...]:
    """Return a pod's claims, without their GPUs. Invalid entries count as one claim that is unknown."""
    spec = Field(document).get("spec")
    claims = {}
    try:
        names = decode_claim_names(spec, Field(document).get("status"))
        for index, entry in enumerate(spec.get("resourceClaims").elements()):
            if (name := names.get(entry.get("name").text())) is not None:
                template = entry.get("resourceClaimTemplateName").text()
                template_key = template and f"{TEMPLATE}/{namespace}/{template}"
                claims[name or index] = PodClaim(f"{CLAIM}/{namespace}/{name}", template_key)
    except FieldError:
        return (PodClaim("", ""),)
    return tuple(claims.values())


def with_claimed_gpus(pod: Pod, counts: Mapping[str, GPUCount]) -> Pod:
    """Return the pod with the GPUs of each claim, or else of its template. counts: by key."""
    claims = []
    for key, template, *_ in pod.claims:
        count = counts.get(key) or counts.get(template)
        claims.append(PodClaim(key, template, count.gpus, count.is_plain) if count else PodClaim(key, template))
    return replace(pod, claims=tuple(claims)) if claims else pod


def with_slice_gpus(nodes: Iterable[ClusterNode], counts: Iterable[GPUCount]) -> tuple[ClusterNode, ...]:
    """Return the nodes with the GPUs of their ResourceSlices among their allocatable resources."""
    by_node = Counter[str]()
    for count in {count for count in counts if count.node}:  # two files may list the same slice
        by_node[count.node] += count.gpus
    result = []
    for node in nodes:
        if gpus := by_node[node.name]:
            node = replace(node, allocatable={**node.allocatable, DRA_GPUS: Quantity.of(gpus)})
        result.append(node)
    return tuple(result)
