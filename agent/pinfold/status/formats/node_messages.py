"""Encodes the node's state as messages of the node gRPC service (agent/pinfold/proto/node_v1.proto)."""

from collections.abc import Mapping
from typing import Any

from pinfold.enforcement.rules.verification import ContainerVerdict
from pinfold.explain.rules.findings import Findings
from pinfold.model.cpuset import node_ids
from pinfold.model.isolation import Isolation
from pinfold.model.state import Affinity, Blocks, Grants, PodRecord, State
from pinfold.model.status_keys import NUMAEntry, RejectedPodEntry, Status
from pinfold.occupancy.rules.values import Occupancy
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.qos import pod_qos
from pinfold.proto import node_v1_pb2 as v1
from pinfold.status.formats.findings import encode_finding, encode_finding_fields

_ISOLATION = frozendict(
    {
        Isolation.HOST: v1.Container.HOST,
        Isolation.POD: v1.Container.POD,
        Isolation.CONTAINER: v1.Container.CONTAINER,
    }
)


def position_message(state: State | Occupancy) -> v1.Position:
    """Return the gRPC Position message, which identifies a version of the node's state by epoch and generation."""
    return v1.Position(epoch=str(state.epoch), generation=state.generation)


def node_message(status: Status, name: str, boot_id: str, version: str) -> v1.NodeState:
    """Return the gRPC NodeState message, without the node's pods."""
    policy = status["policy"]
    return v1.NodeState(
        name=name,
        boot_id=boot_id,
        agent_version=version,
        ready=status["ready"],
        paused=status["paused"],
        problems=status["problems"],
        problem_details=[v1.ProblemDetails(**each) for each in status["problemDetails"]],
        policy=v1.Policy(
            cpu_manager_policy=policy["cpuManagerPolicy"],
            memory_manager_policy=policy["memoryManagerPolicy"],
            topology_manager_policy=policy["topologyManagerPolicy"],
            topology_manager_scope=policy["topologyManagerScope"],
        ),
        online_cpus=status["cpus"]["online"],
        reserved_cpus=status["cpus"]["reserved"],
        shared_cpus=status["cpus"]["shared"],
        numa=[_encode_numa_node(node) for node in status["numa"]],
        refused=map(_encode_refusal, status["refused"]),
        drift=status["drift"],
        not_enforced=status["notEnforced"],
    )


def _encode_refusal(pod: RejectedPodEntry) -> v1.Refusal:
    return v1.Refusal(
        uid=pod["uid"],
        namespace=pod["namespace"],
        name=pod["name"],
        reason=pod["reason"],
        message=pod["message"],
        hint=pod["hint"],
        asked=pod["asked"],
    )


def _encode_numa_node(node: NUMAEntry) -> v1.NUMANode:
    return v1.NUMANode(
        node=node["node"],
        cpus=node["cpus"],
        reserved_cpus=node["reserved"],
        shared_cpus=node["shared"],
        held_cpus=[v1.HeldCPUs(pod=each["pod"], cpus=each["cpus"]) for each in node["held"]],
        memory=[
            v1.NUMAMemory(
                type=table["type"],
                allocatable=table["allocatable"],
                free=table["free"],
                held=[v1.HeldMemory(pod=each["pod"], size=each["size"], numa=each["numa"]) for each in table["held"]],
            )
            for table in node["memory"]
        ],
    )


def pod_message(
    record: PodRecord, grants: Grants, gates: FeatureGates, findings: Findings, verdicts: Mapping[str, ContainerVerdict]
) -> v1.Pod:
    """Return the gRPC Pod message for one pod. The message depends only on this pod's own allocation."""
    pod, affinities = record.pod, record.affinities
    texts = encode_finding_fields(findings)
    containers = [
        v1.Container(
            name=placed.container,
            isolation=_ISOLATION[placed.isolation],
            cpus="" if placed.isolation is Isolation.HOST else str(placed.cpus),
            memory=_encode_memory_blocks(placed.memory),
            hint=_encode_topology_hint(affinities.get(placed.container)),
        )
        for placed in placements(grants, pod, gates)
    ]
    for container in containers:
        if verdict := verdicts.get(container.name):
            container.enforcement, container.enforcement_reason = str(verdict.outcome), verdict.reason
    return v1.Pod(
        uid=pod.uid,
        namespace=pod.namespace,
        name=pod.name,
        qos=str(pod_qos(pod, pod_level_resources=gates.pod_level_resources)),
        phase=str(record.phase),
        cpus=str(grants.cpu.pod_entries.get(pod.uid, "")),
        memory=_encode_memory_blocks(grants.memory.pod_entries.get(pod.uid, ())),
        resize=str(record.resize.state),
        resize_message=texts["resizeMessage"],
        unplaced=texts["unplaced"],
        degraded=texts["degraded"],
        misaligned=texts["misaligned"],
        findings=[v1.Finding(**encode_finding(each)) for each in findings.values()],
        containers=containers,
        hint=_encode_topology_hint(affinities.get("")),
    )


def _encode_memory_blocks(blocks: Blocks) -> list[v1.MemoryBlock]:
    return [v1.MemoryBlock(type=block.type, size=block.size, numa=node_ids(block.nodes)) for block in blocks]


def _encode_topology_hint(affinity: Affinity | None) -> v1.Hint | None:
    return None if affinity is None else v1.Hint(numa=node_ids(affinity.nodes or 0), preferred=affinity.preferred)


def explanation_message(text: str, encoded: Mapping[str, Any], json_text: str) -> v1.Explanation:
    """Return the gRPC Explanation message for a pod.

    encoded: the explanation as a JSON object, built by `pinfold.explain.display.encoding`.
    json_text: the same explanation, serialized as JSON text.
    """
    near = encoded["nearest"]
    return v1.Explanation(
        pod=encoded["pod"],
        admitted=encoded["admitted"],
        reason=encoded["reason"],
        message=encoded["message"],
        hint=encoded["hint"],
        resources=[
            v1.ResourceReport(
                resource=report["resource"],
                asked=report["asked"],
                numa=[
                    v1.NUMAReport(node=each["numa"], capacity=each["capacity"], free=each["free"], held=each["held"])
                    for each in report["nodes"]
                ],
            )
            for report in encoded["resources"]
        ],
        nearest=None if near is None else v1.Nearest(**near),
        pods_in_the_way=encoded["podsInTheWay"],
        text=text,
        json=json_text,
    )
