"""Builds the JSON output of `pinfold explain`."""

from collections.abc import Mapping
from typing import Any

from pinfold.explain.rules.derivation import Derivation, NUMAReport
from pinfold.explain.rules.queue_finding import QueueFinding
from pinfold.explain.rules.replicas import ReplicaFit
from pinfold.explain.rules.sharing_reasons import SharingReason
from pinfold.model.cpuset import node_ids
from pinfold.model.state import Grants
from pinfold.pods.formats.allocation_fields import block_objects, encode_core_types, encode_idle_cpus
from pinfold.pods.formats.manifests import PodManifest
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.allocation.shared_cpus import SpecialCPUs
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ResourceHints
from pinfold.reconcile.queue_gate import Answer


def encode_explanation(
    derivation: Derivation,
    grants: Grants,
    managers: Managers,
    manifest: PodManifest | None = None,
) -> dict[str, Any]:
    """Return the JSON output of `pinfold explain`, with CPU sets in kernel list format and memory in bytes.

    manifest: the pod's template, for the paths of its fields.
    """
    shared = {name: _encode_shared_pool_reason(reason, manifest) for name, reason in derivation.shared.items()}
    near, machine = derivation.nearest, managers.machine
    placed_containers = placements(grants, derivation.pod, managers.gates, SpecialCPUs.of(managers))
    return {
        "pod": derivation.pod.namespaced_name,
        "qos": str(derivation.exclusive_requests.qos),
        "admitted": derivation.admitted,
        "reason": derivation.reason,
        "message": derivation.message,
        "rule": derivation.rule,
        "hint": derivation.hint,
        "exact": derivation.exact,
        "containers": [
            {
                "name": placed.container,
                "cpus": str(placed.cpus),
                "isolation": str(placed.isolation),
                "memory": block_objects(placed.memory),
                "whyShared": shared.get(placed.container),
                **encode_core_types(machine, placed.cpus, placed.isolation),
                **encode_idle_cpus(machine, grants, derivation.pod, placed.container),
            }
            for placed in (placed_containers if derivation.admitted else ())
        ],
        "resources": [
            {
                "resource": report.resource,
                "asked": report.asked,
                "nodes": [_encode_numa_node(each) for each in report.nodes],
            }
            for report in derivation.resources
        ],
        "merges": [
            {
                "container": step.container,
                "best": _encode_hint(step.merged.best),
                "admit": step.merged.admit,
                "providers": [
                    {resource: _encode_hints(hints) for resource, hints in (provider or {}).items()}
                    for provider in step.providers
                ],
            }
            for step in derivation.merges
        ],
        "nearest": None
        if near is None
        else {"container": near.container, "resource": near.resource, "asked": near.asked, "fits": near.fits},
        "podsInTheWay": list(derivation.pods_in_the_way),
        "allInTheWay": list(derivation.all_in_the_way),
    }


def _encode_shared_pool_reason(reason: SharingReason, manifest: PodManifest | None) -> dict[str, Any]:
    changes = [
        {
            "field": manifest.locate(each.field) if manifest and each.field.startswith("spec.") else each.field,
            "value": each.value,
        }
        for each in reason.changes
    ]
    return {"cause": str(reason.cause), "message": reason.message, "advice": reason.advice, "changes": changes}


def _encode_numa_node(node: NUMAReport) -> dict[str, Any]:
    group = {"group": list(node_ids(node.group)), "freeInGroup": node.free_in_group} if node.group else {}
    set_aside = {"setAside": dict(node.set_aside)} if node.set_aside else {}
    return {
        "numa": node.node,
        "capacity": node.capacity,
        "free": node.free,
        "held": dict(node.held),
        **group,
        **set_aside,
    }


def _encode_hint(hint: Hint) -> Mapping[str, Any]:
    nodes = None if hint.affinity is None else list(node_ids(hint.affinity))
    return {"nodes": nodes, "preferred": hint.preferred}


def _encode_hints(hints: ResourceHints) -> Any:
    """Encode topology hints as a list.

    `CapacityHints` are encoded as constraints instead, because the list can grow exponentially with the NUMA node count.
    """
    if hints is None:
        return None
    if isinstance(hints, CapacityHints):
        return {
            "nodes": list(node_ids(hints.nodes)),
            "containing": list(node_ids(hints.required)),
            "preferredSize": hints.preferred_size,
            "needs": [{"atLeast": need.at_least, "have": dict(need.amounts)} for need in hints.needs],
        }
    return [_encode_hint(hint) for hint in hints]


def encode_replica_fit(replicas: ReplicaFit) -> dict[str, Any]:
    """Return the value of the field `capacity`."""
    return {
        "fit": replicas.fit,
        "reason": replicas.reason,
        "message": replicas.message,
        "fitOnEmptyNode": replicas.fit_if_empty,
        "nodesNeeded": replicas.nodes,
    }


def encode_queue_finding(finding: QueueFinding) -> dict[str, Any]:
    """Return the field `queue`, if the pod is in one."""
    verdict = finding.verdict
    if not verdict.queue:
        return {}
    victims = finding.wait.victims
    fields = {
        "name": verdict.queue,
        "allowed": None if verdict.answer is Answer.PENDING else verdict.allowed,
        "unchecked": verdict.is_unchecked,
        "message": verdict.message,
        "victims": [finding.names[victim.uid] for victim in victims],
        "victimUnits": {finding.names[victim.uid]: list(victim.units) for victim in victims if victim.units},
        "noReclaim": finding.wait.obstacle,
    }
    return {"queue": fields}
