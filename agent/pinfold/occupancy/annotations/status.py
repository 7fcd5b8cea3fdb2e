"""The status that an agent publishes for itself and for each pod, and its JSON encoding in annotations.

Fields may be added within a schema version, so readers ignore unknown fields.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any

from pinfold.checkpoints.formats.state import decode_set
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import CheckedPod
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.support.parsing.fields import Field, FieldError
from pinfold.support.parsing.json_text import compact

SCHEMA = 1
POD_SCHEMA = 2  # 1 lacks `verified`


class AgentMode(StrEnum):
    """The mode of an agent, which determines whether it pins new pods."""

    ENFORCING = "Enforcing"
    PAUSED = "Paused"
    RELEASED = "Released"
    OBSERVING = "Observing"  # the agent does not write cgroups


@dataclass(frozen=True, slots=True)
class ContainerPinning:
    """The allocation of one container. Empty `cpus` means the shared pool; empty `memory_nodes` means any NUMA node."""

    name: str
    cpus: CPUSet
    memory_nodes: CPUSet
    enforcement: str  # the result of verifying its cgroup; "" if the container is not running
    memory_bytes: int = 0  # of pinned memory, without hugepages


@dataclass(frozen=True, slots=True)
class PodPinning:
    """The pinning status and allocation of one pod."""

    state: PodState
    reason: str = ""
    cpus: CPUSet = field(default_factory=CPUSet)
    cpu_nodes: CPUSet = field(default_factory=CPUSet)  # the NUMA nodes of `cpus`
    memory_nodes: CPUSet = field(default_factory=CPUSet)
    containers: tuple[ContainerPinning, ...] = ()
    is_pod_level: bool = False  # whether it has a pod-level allocation
    memory_bytes: int = 0  # of that allocation, without hugepages
    verified: CheckedPod | None = None  # set if its running containers have all the CPUs and memory that the node pins


@dataclass(frozen=True, slots=True)
class AgentStatus:
    """The status of one agent."""

    version: str
    ready: bool
    mode: AgentMode
    not_enforced: str  # the reason if the mode is not ENFORCING
    problems: tuple[str, ...]
    in_pod: bool  # the agent is deployed as a pod, so a missing pod means that it is down
    pod_counts: Mapping[str, int]  # the number of pods with a status annotation, by PodState
    # Keyed by the UID that the kubelet uses, because the mirror pod has a different UID and can be recreated at any
    # time.
    static_pods: Mapping[str, PodPinning]
    namespace: str = ""  # that of the agent's pod; "" if it is unknown


def encode_pinning(pinning: PodPinning) -> dict[str, Any]:
    """Encode a pod's pinning status as a JSON object. CPUs and NUMA nodes are strings such as "0-3,8"."""
    return {
        "state": str(pinning.state),
        "reason": pinning.reason,
        "cpus": str(pinning.cpus),
        "cpuNodes": str(pinning.cpu_nodes),
        "memoryNodes": str(pinning.memory_nodes),
        "containers": [
            {
                "name": each.name,
                "cpus": str(each.cpus),
                "memoryNodes": str(each.memory_nodes),
                "enforcement": each.enforcement,
                **_omit_unset(memoryBytes=each.memory_bytes),
            }
            for each in pinning.containers
        ],
        **_omit_unset(podLevel=pinning.is_pod_level, memoryBytes=pinning.memory_bytes),
    }


def _omit_unset(**fields: int) -> dict[str, int]:
    return {name: value for name, value in fields.items() if value}


def encode_pod_status(uid: str, pinning: PodPinning) -> str:
    """Encode a pod's status annotation.

    The value includes the pod UID, so that readers ignore the annotation if it is copied to another pod.
    """
    status = {"schema": POD_SCHEMA, "uid": uid, **encode_pinning(pinning)}
    if (verified := pinning.verified) is not None:  # last, for the comparison in `PodAnnotationWriter`
        container_ids = dict(sorted(verified.container_ids.items()))
        status["verified"] = {"generation": verified.generation, "containerIDs": container_ids}
    return compact(status)


def decode_pod_status(annotation: str, uid: str) -> PodPinning | None:
    """Decode a pod's status annotation. Return None if it was written for another pod. Raises FieldError."""
    root = parse_annotation(annotation, POD_SCHEMA)
    return _decode_pinning(root) if root["uid"].text() == uid else None


def _decode_verified(verified: Field) -> CheckedPod | None:
    if verified.value is None:
        return None
    container_ids = {name: each.text() for name, each in verified["containerIDs"].entries()}
    return CheckedPod(verified["generation"].count(), container_ids)


def _decode_memory_bytes(parent: Field) -> int:
    size = parent.get("memoryBytes")
    if size.value is None:
        return 0
    if not 0 <= size.number() < 2**63:
        raise size.error("is not a number of bytes")
    return int(size.number())


def _decode_pinning(root: Field) -> PodPinning:
    containers = (
        ContainerPinning(
            each["name"].text(),
            each["cpus"].decoded(decode_set),
            each["memoryNodes"].decoded(decode_set),
            each["enforcement"].text(),
            _decode_memory_bytes(each),
        )
        for each in root["containers"].elements()
    )
    cpus, cpu_nodes, memory_nodes = (root[key].decoded(decode_set) for key in ("cpus", "cpuNodes", "memoryNodes"))
    return PodPinning(
        _decode_enum(PodState, root["state"]),
        root["reason"].text(),
        cpus,
        cpu_nodes,
        memory_nodes,
        tuple(containers),
        bool(root.get("podLevel").boolean()),
        _decode_memory_bytes(root),
        _decode_verified(root.get("verified")),
    )


def encode_agent_status(status: AgentStatus) -> str:
    """Encode the agent's status as an annotation for the node's NodeResourceTopology object."""
    return compact(
        {
            "schema": SCHEMA,
            "version": status.version,
            "ready": status.ready,
            "mode": str(status.mode),
            "notEnforced": status.not_enforced,
            "problems": list(status.problems),
            "inPod": status.in_pod,
            **({"namespace": status.namespace} if status.namespace else {}),
            "pods": dict(status.pod_counts),
            "staticPods": {uid: encode_pinning(each) for uid, each in status.static_pods.items()},
        }
    )


def decode_agent_status(annotation: str) -> AgentStatus:
    """Decode the agent's status annotation. Raises FieldError."""
    root = parse_annotation(annotation)
    return AgentStatus(
        version=root["version"].text(),
        ready=root["ready"].value is True,
        mode=_decode_enum(AgentMode, root["mode"]),
        not_enforced=root["notEnforced"].text(),
        problems=tuple(each.text() for each in root["problems"].elements()),
        in_pod=root["inPod"].value is True,
        pod_counts={state: each.count() for state, each in root["pods"].entries()},
        static_pods={uid: _decode_pinning(each) for uid, each in root["staticPods"].entries()},
        namespace=root.get("namespace").text(),
    )


def parse_annotation(text: str, newest_schema: int = SCHEMA) -> Field:
    """Parse an annotation and check its schema. Raises FieldError."""
    try:
        root = Field(json.loads(text))
    except (ValueError, RecursionError) as error:
        raise FieldError("", "is not JSON") from error
    if not SCHEMA <= (schema := root["schema"].count()) <= newest_schema:
        raise FieldError("schema", f"{schema} is not supported; upgrade the plugin")
    return root


def _decode_enum[E: StrEnum](enum_type: type[E], value: Field) -> E:
    try:
        return enum_type(value.text())
    except ValueError as error:
        raise value.error(f"{value.text()[:80]!r} is not a known value; upgrade the plugin") from error
