"""Node predicates: labels, affinity, taints, GPU memory and other countable resources.

Source: KAI-Scheduler pkg/scheduler/k8s_internal/predicates, api/node_info.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from pinfold.model.pod import CPU, MEMORY, NodeRequirement, Pod, Taint, Toleration
from pinfold.parts.queues.values import ClusterNode
from pinfold.policies.pods.kai import DRA_GPUS, is_gpu, shared_gpu_request
from pinfold.policies.pods.requests import SizingOptions, pod_requests

PODS = "pods"  # the resource name for a node's maximum number of pods
_BLOCKING_EFFECTS = ("NoSchedule", "NoExecute")


@dataclass(frozen=True, slots=True)
class NodeNeeds:
    """A pod's requirements for its node, other than CPU, memory and GPUs."""

    affinity: tuple[tuple[NodeRequirement, ...], ...] = ()  # node selector terms; at least one must match
    tolerations: tuple[Toleration, ...] = ()
    extras: tuple[tuple[str, float], ...] = ((PODS, 1.0),)  # other resources
    gpu_memory: bool = False  # the pod requests GPU memory, so the node must publish its GPU memory size
    grows_on: str = ""  # the node of the deferred resize for which the pod stands in
    dra_gpus: bool = False  # the pod claims GPUs, which a device plugin cannot provide
    shared_claims: tuple[tuple[str, int], ...] = ()  # claims without a template, and their GPUs


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A node's scheduling properties, other than CPU, memory and GPUs."""

    labels: Mapping[str, str] = frozendict()
    taints: tuple[Taint, ...] = ()
    not_ready: str = ""  # why the node is unschedulable, if it is
    gpu_memory: bool = True  # the node publishes its GPU memory size
    extras: Mapping[str, float] = frozendict()  # other allocatable resources
    dra_gpus: bool = False  # its ResourceSlices have GPUs

    @classmethod
    def of(cls, node: ClusterNode) -> NodeFacts:
        """Extract the scheduling properties of a Node object."""
        extras = {name: float(amount.number) for name, amount in node.allocatable.items() if _is_extra_resource(name)}
        return cls(
            node.labels,
            node.taints,
            node.not_ready,
            node.gpu_memory_mib is not None,
            extras,
            dra_gpus=DRA_GPUS in node.allocatable,
        )


NO_NEEDS = NodeNeeds()


def needs_of(pod: Pod) -> NodeNeeds:
    """Return a pod's requirements for its node."""
    extras: list[tuple[str, float]] = []
    if any(_is_extra_resource(name) for each in pod.containers for name in each.resources.requests):
        requests = pod_requests(pod, SizingOptions())
        extras = sorted((name, float(amount.number)) for name, amount in requests.items() if _is_extra_resource(name))
    memory = shared_gpu_request(pod).memory is not None
    if not (pod.node_affinity or pod.tolerations or extras or memory or pod.claims):
        return NO_NEEDS
    shared = tuple((claim.key, claim.gpus) for claim in pod.claims if claim.gpus and not claim.template)
    resources = ((PODS, 1.0), *extras)
    return _needs(
        pod.node_affinity, pod.tolerations, resources, memory, dra_gpus=pod.claimed_gpus > 0, shared_claims=shared
    )


_needs = lru_cache(10_000)(NodeNeeds)  # interns equal values


def _is_extra_resource(name: str) -> bool:
    return name not in (CPU, MEMORY) and not is_gpu(name)


def why_not(selector: tuple[tuple[str, str], ...], needs: NodeNeeds, node: NodeFacts, free: Mapping[str, float]) -> str:
    """Return why a pod cannot run on a node, or "" if it can.

    free: the node's free amounts of resources other than CPU, memory and GPUs.
    """
    if node.not_ready:
        return node.not_ready
    for key, value in selector:
        if node.labels.get(key) != value:
            return f"the node does not have the label {key}={value}"
    if needs.affinity and not any(
        all(_matches_requirement(each, node.labels) for each in term) for term in needs.affinity
    ):
        wanted = needs.affinity[0][0]
        return f"the node does not match the pod's node affinity ({wanted.key} {wanted.operator} {', '.join(wanted.values)})"
    for taint in node.taints:
        if taint.effect in _BLOCKING_EFFECTS and not any(_tolerates_taint(each, taint) for each in needs.tolerations):
            return f"the pod does not tolerate the node's taint {taint.key}{f'={taint.value}' if taint.value else ''}"
    for name, amount in needs.extras:
        missing = amount - free.get(name, 0.0)
        if missing > 0 and (name in free or name != PODS):
            return (
                "the node has reached its pod limit"
                if name == PODS
                else f"the node has insufficient {name} ({missing:g} more needed)"
            )
    if needs.dra_gpus and not node.dra_gpus:
        return "the node has no ResourceSlice with GPUs"
    if needs.gpu_memory and not node.gpu_memory:
        return "the node does not publish its GPU memory size (label nvidia.com/gpu.memory)"
    return ""


def _tolerates_taint(toleration: Toleration, taint: Taint) -> bool:
    if toleration.effect not in ("", taint.effect):
        return False
    if toleration.operator == "Exists":
        return toleration.key in ("", taint.key)
    return (toleration.key, toleration.value) == (taint.key, taint.value)


def _matches_requirement(requirement: NodeRequirement, labels: Mapping[str, str]) -> bool:
    value = labels.get(requirement.key)
    match requirement.operator:
        case "In":
            return value in requirement.values
        case "NotIn":
            return value not in requirement.values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
        case "Gt" | "Lt" if (
            value is not None and value.isdecimal() and requirement.values and requirement.values[0].isdecimal()
        ):
            return (
                int(value) > int(requirement.values[0])
                if requirement.operator == "Gt"
                else int(value) < int(requirement.values[0])
            )
        case _:
            return False
