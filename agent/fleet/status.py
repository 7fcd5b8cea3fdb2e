"""The status that an agent publishes about itself and about a pod, and the JSON of their annotations.

Fields may be added within a schema, so readers ignore unknown ones.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeVar

from agent.formats.fields import Field, FieldError
from agent.formats.json_text import compact
from agent.formats.state import decode_set
from agent.model.cpuset import CPUSet

SCHEMA = 1
_E = TypeVar("_E", bound=StrEnum)


class PodState(StrEnum):
    """Whether a pod is pinned. Only PINNED and DEGRADED are confirmed by the kernel."""

    PINNED = "Pinned"
    DEGRADED = "Degraded"  # pinned to less than it requests
    UNVERIFIED = "Unverified"  # has an allocation that the agent cannot check
    NOT_APPLIED = "NotApplied"  # the kernel enforces something else
    UNPLACED = "Unplaced"  # there is no room for it
    NOT_PINNED = "NotPinned"  # requests exclusive CPUs, and its node gives none
    SHARED = "Shared"  # requests nothing exclusive
    PENDING = "Pending"
    FINISHED = "Finished"
    UNKNOWN = "Unknown"


class AgentMode(StrEnum):
    """Whether an agent pins new pods."""

    ENFORCING = "Enforcing"
    PAUSED = "Paused"
    RELEASED = "Released"
    OBSERVING = "Observing"  # it writes no cgroups


@dataclass(frozen=True, slots=True)
class ContainerPinning:
    """What one container holds. Empty sets mean the shared pool, and the memory of any NUMA node."""

    name: str
    cpus: CPUSet
    memory_nodes: CPUSet
    enforcement: str  # the kernel's verdict; "" if the container is not running


@dataclass(frozen=True, slots=True)
class PodPinning:
    """The status of one pod."""

    state: PodState
    reason: str = ""
    cpus: CPUSet = field(default_factory=CPUSet)
    cpu_nodes: CPUSet = field(default_factory=CPUSet)  # the NUMA nodes of `cpus`
    memory_nodes: CPUSet = field(default_factory=CPUSet)
    containers: tuple[ContainerPinning, ...] = ()


@dataclass(frozen=True, slots=True)
class AgentStatus:
    """The status of one agent."""

    version: str
    ready: bool
    mode: AgentMode
    not_enforced: str  # explains any other mode than ENFORCING
    problems: tuple[str, ...]
    in_pod: bool  # so the absence of its pod means that it is down
    pod_counts: Mapping[str, int]  # by PodState, of the pods that have a status
    static_pods: Mapping[
        str, PodPinning
    ]  # by the kubelet's UID: a mirror pod has another one, and is recreated at will


def encode_pinning(pinning: PodPinning) -> dict[str, Any]:
    """Return a pod's status as JSON values. CPUs and NUMA nodes are lists in the kernel's format."""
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
            }
            for each in pinning.containers
        ],
    }


def encode_pod_status(uid: str, pinning: PodPinning) -> str:
    """Return a pod's annotation. It names the UID, so that a copy on another pod has no effect."""
    return compact({"schema": SCHEMA, "uid": uid, **encode_pinning(pinning)})


def decode_pod_status(text: str, uid: str) -> PodPinning | None:
    """Read a pod's annotation; None if it was written for another pod. Raises FieldError."""
    root = parse_annotation(text)
    return _decode_pinning(root) if root["uid"].text() == uid else None


def _decode_pinning(root: Field) -> PodPinning:
    containers = (
        ContainerPinning(
            each["name"].text(),
            each["cpus"].decoded(decode_set),
            each["memoryNodes"].decoded(decode_set),
            each["enforcement"].text(),
        )
        for each in root["containers"].elements()
    )
    cpus, cpu_nodes, memory_nodes = (root[key].decoded(decode_set) for key in ("cpus", "cpuNodes", "memoryNodes"))
    return PodPinning(
        _member(PodState, root["state"]), root["reason"].text(), cpus, cpu_nodes, memory_nodes, tuple(containers)
    )


def encode_agent_status(status: AgentStatus) -> str:
    """Return the annotation of the node's NodeResourceTopology object."""
    return compact(
        {
            "schema": SCHEMA,
            "version": status.version,
            "ready": status.ready,
            "mode": str(status.mode),
            "notEnforced": status.not_enforced,
            "problems": list(status.problems),
            "inPod": status.in_pod,
            "pods": dict(status.pod_counts),
            "staticPods": {uid: encode_pinning(each) for uid, each in status.static_pods.items()},
        }
    )


def decode_agent_status(text: str) -> AgentStatus:
    """Read what `encode_agent_status` wrote. Raises FieldError."""
    root = parse_annotation(text)
    return AgentStatus(
        version=root["version"].text(),
        ready=root["ready"].value is True,
        mode=_member(AgentMode, root["mode"]),
        not_enforced=root["notEnforced"].text(),
        problems=tuple(each.text() for each in root["problems"].elements()),
        in_pod=root["inPod"].value is True,
        pod_counts={state: each.count() for state, each in root["pods"].entries()},
        static_pods={uid: _decode_pinning(each) for uid, each in root["staticPods"].entries()},
    )


def parse_annotation(text: str) -> Field:
    """Parse an annotation and check its schema. Raises FieldError."""
    try:
        root = Field(json.loads(text))
    except (ValueError, RecursionError) as error:
        raise FieldError("", "is not JSON") from error
    if (schema := root["schema"].count()) != SCHEMA:
        raise FieldError("schema", f"{schema} is not supported; upgrade the plugin")
    return root


def _member(kind: type[_E], value: Field) -> _E:
    try:
        return kind(value.text())
    except ValueError as error:
        raise value.error(f"{value.text()[:80]!r} is not known; upgrade the plugin") from error
