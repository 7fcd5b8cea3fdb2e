"""Why a container has no exclusive CPUs, and which field or setting to change.

`explain`, `status` and the kubectl plugin all report the result of `why_shared`. Each reason is the first obstacle: after its
change the container has exclusive CPUs, or there is a next reason. Whether the CPUs are free is a matter of admission.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from agent.model.pod import CPU, MEMORY, Container, ContainerKind, Pod, QOSClass, ResourceRequirements, aggregate
from agent.model.quantity import ZERO, Quantity
from agent.model.state import Grants, PodRecord
from agent.policy.admission.eligibility import exclusive_requests
from agent.policy.cpumanager.static import exclusive_cpus
from agent.policy.feature_gates import FeatureGates
from agent.policy.managers import Managers, why_nothing_is_pinned
from agent.policy.pods.qos import container_equivalent_guaranteed, pod_qos, qos_class
from agent.policy.pods.requests import pod_level_resources_set
from agent.policy.topologymanager.options import TopologyScope

_ANY_NODE = FeatureGates(pod_level_resource_managers=True)  # a pod that shares under these gates shares everywhere
_RECREATE = "recreate the pod"
_KINDS = {ContainerKind.INIT: "init container", ContainerKind.SIDECAR: "sidecar", ContainerKind.APP: "container"}


class SharingCause(StrEnum):
    """The kind of obstacle. The values are part of `explain -o json`."""

    CPU_POLICY = "cpu-policy"
    ALL_RESERVED = "all-reserved"
    FEATURE_GATE = "feature-gate"
    QOS_CLASS = "qos-class"
    FRACTIONAL_CPU = "fractional-cpu"
    TOPOLOGY_SCOPE = "topology-scope"
    CONTAINER_RESOURCES = "container-resources"  # in a pod with pod-level resources
    NO_ROOM = "no-room"
    ADMITTED_EARLIER = "admitted-earlier"


@dataclass(frozen=True, slots=True)
class Change:
    """One field of a pod, or one configuration key, and its new value."""

    field: str  # "spec.containers[0].resources.limits[cpu]", "topologyManagerScope"
    value: str | None  # None: the user has to choose an amount. "": remove the field


@dataclass(frozen=True, slots=True)
class SharingReason:
    """Why a container runs in a shared pool."""

    cause: SharingCause
    message: str
    advice: str = ""  # `changes` in words; "" if nothing can be changed
    changes: tuple[Change, ...] = ()

    def __str__(self) -> str:
        return f"{self.message}; {self.advice}" if self.advice else self.message


def why_shared(
    pod: Pod, managers: Managers | None = None, running: tuple[PodRecord, Grants] | None = None
) -> dict[str, SharingReason]:
    """Return the reason for every container without exclusive CPUs, by name.

    pod: with its defaults.
    managers: the node's; None for only the reasons that are in the pod.
    running: the pod's record and the node's grants, if it is admitted already. What it holds then counts.
    """
    reasons = {each.name: _reason(pod, each, managers) for each in pod.containers}
    if running is not None and managers is not None:
        reasons = {each.name: _while_running(each, reasons[each.name], managers, *running) for each in pod.containers}
    return {name: reason for name, reason in reasons.items() if reason is not None}


def main_reason(pod: Pod, reasons: Mapping[str, SharingReason]) -> SharingReason | None:
    """Return the reason of the container that is most likely meant to be pinned: the app that requests most CPU."""
    shared = [each for each in pod.containers if each.name in reasons]
    main = max(shared, key=lambda each: (each.kind is ContainerKind.APP, _cpu(each.resources).number), default=None)
    return None if main is None else reasons[main.name]


def looks_exclusive(resources: ResourceRequirements) -> bool:
    """Return whether resources look as if they were meant to get exclusive CPUs: request and limit are 1 CPU or more."""
    return _cpu(resources).number >= 1 and _cpu(resources) == resources.limits.get(CPU)


def _reason(pod: Pod, container: Container, managers: Managers | None) -> SharingReason | None:
    if managers is not None and (reason := _of_node(managers)) is not None:
        return reason
    gates = _ANY_NODE if managers is None else managers.gates
    pod_level = pod_level_resources_set(pod)
    if pod_level and not gates.pod_level_resources:
        return _gates_off("PodLevelResources", "PodLevelResourceManagers")
    if (qos := pod_qos(pod, pod_level_resources=gates.pod_level_resources)) is not QOSClass.GUARANTEED:
        return _not_guaranteed(pod, container, qos, gates)
    if not pod_level or pod.resources is None:
        return None if exclusive_cpus(container) else _fractional(pod, container)
    if not gates.pod_level_resource_managers:
        return _gates_off("PodLevelResourceManagers")
    return _in_pod_level_pod(pod, container, managers)


def _of_node(managers: Managers) -> SharingReason | None:
    if not (message := why_nothing_is_pinned(managers)):
        return None
    config, cpus = managers.config, managers.machine.topology.all
    reserve = Change("reservedSystemCPUs", str(min(cpus)))
    if managers.cpu is not None:
        return _setting(SharingCause.ALL_RESERVED, message, *([reserve] if len(cpus) > 1 else []))
    missing = [] if config.reserved_cpus or config.reserved_cpu_millis else [reserve]
    return _setting(SharingCause.CPU_POLICY, message, Change("cpuManagerPolicy", "static"), *missing)


def _gates_off(*names: str) -> SharingReason:
    message = f"the pod has pod-level resources, and the feature gate {names[0]} is off"
    return _setting(SharingCause.FEATURE_GATE, message, *(Change(f"featureGates.{name}", "true") for name in names))


def _setting(cause: SharingCause, message: str, *changes: Change) -> SharingReason:
    settings = " and ".join(f"{each.field}: {each.value}" for each in changes)
    return SharingReason(cause, message, f"set {settings} in the node's configuration" if changes else "", changes)


def _not_guaranteed(pod: Pod, container: Container, qos: QOSClass, gates: FeatureGates) -> SharingReason:
    cause, head = SharingCause.QOS_CLASS, f"QoS class {qos}"
    if qos_class(pod, pod_level_resources=gates.pod_level_resources) is QOSClass.GUARANTEED:
        return SharingReason(cause, f"{head}: status.qosClass was set when the pod was created", _RECREATE)
    if gates.pod_level_resources and pod.resources is not None:
        if pod_level_resources_set(pod):
            return _equalize(cause, head + ": {name} {facts}", pod, None)
        message = f"{head}: spec.resources is empty, and hides the containers' resources"
        return SharingReason(cause, message, "remove spec.resources", (Change("spec.resources", ""),))
    obstacle = next(each for each in (container, *pod.containers) if not container_equivalent_guaranteed(each))
    return _equalize(cause, head + ": {name} {facts}", pod, obstacle)


def _in_pod_level_pod(pod: Pod, container: Container, managers: Managers | None) -> SharingReason | None:
    """Return the reason in a Guaranteed pod with pod-level resources (KEP-5526)."""
    asked = exclusive_requests(pod, _ANY_NODE)
    pod_scope = managers is not None and managers.effective_scope is TopologyScope.POD
    if pod_scope and not asked.pod_cpus:
        return _fractional(pod, None)
    if container.name in asked.cpus:
        return None
    if managers is not None and not pod_scope and asked.pod_cpus and not looks_exclusive(container.resources):
        return _container_scope(managers)
    if container_equivalent_guaranteed(container):
        reason = _fractional(pod, container)
    else:
        message = "a container that {facts} runs in the " + ("pod's" if pod_scope else "node's") + " shared pool"
        reason = _equalize(SharingCause.CONTAINER_RESOURCES, message, pod, container)
    return replace(reason, advice=f"{reason.advice}, and leave room for the other containers in spec.resources")


def _container_scope(managers: Managers) -> SharingReason:
    changes, obstacle = [], "topologyManagerScope: container"
    if managers.config.topology_scope == TopologyScope.POD:
        obstacle = "topologyManagerPolicy: none, which ignores topologyManagerScope"
    else:
        changes.append(Change("topologyManagerScope", str(TopologyScope.POD)))
    if not managers.aligned:
        changes.append(Change("topologyManagerPolicy", "best-effort"))
    return _setting(
        SharingCause.TOPOLOGY_SCOPE, f"the CPUs of spec.resources are not allocated with {obstacle}", *changes
    )


def _fractional(pod: Pod, container: Container | None) -> SharingReason:
    """Return the reason for a CPU request that is no whole number. container: None for the pod's own."""
    name, path, resources = _holder(pod, container)
    whole = str(max(_cpu(resources).value(), 1))
    return SharingReason(
        SharingCause.FRACTIONAL_CPU,
        f"{name} requests {_cpu(resources)} cpu, which is not a whole number",
        f"set its cpu request and limit to {whole}",
        tuple(Change(f"{path}.{listed}[{CPU}]", whole) for listed in ("requests", "limits")),
    )


def _equalize(cause: SharingCause, message: str, pod: Pod, container: Container | None) -> SharingReason:
    """Return the reason for requests that differ from their limits.

    message: a format with the fields `name`, of what has the resources, and `facts`.
    container: None for the pod's own resources.
    """
    name, path, resources = _holder(pod, container)
    facts, steps, changes = list[str](), list[str](), list[Change]()
    unlimited = [each for each in (CPU, MEMORY) if not resources.limits.get(each)]
    if unlimited:
        facts.append(f"has no {' or '.join(unlimited)} limit")
    for resource in (CPU, MEMORY):
        request, limit = resources.requests.get(resource, ZERO), resources.limits.get(resource, ZERO)
        if limit and request == limit:
            continue
        if limit:
            facts.append(f"requests {request} {resource} with a limit of {limit}")
        amount = max(limit, request, _least_for_pod(pod, resource) if container is None else ZERO)
        value = str(amount) if amount else None
        steps.append(f"{resource} request and limit to {value or 'the same amount'}")
        changes += [Change(f"{path}.{listed}[{resource}]", value) for listed in ("requests", "limits")]
    advice = f"set its {' and its '.join(steps)}"
    if changes[2:] and not any(each.value for each in changes):
        advice = "give it cpu and memory limits with equal requests"
    return SharingReason(cause, message.format(name=name, facts=" and ".join(facts)), advice, tuple(changes))


def _least_for_pod(pod: Pod, resource: str) -> Quantity:
    """Return the smallest pod-level amount that covers the containers' requests and each of their limits."""
    requests = aggregate((each.kind, each.resources.requests) for each in pod.containers)
    return max([requests.get(resource, ZERO), *(each.resources.limits.get(resource, ZERO) for each in pod.containers)])


def _holder(pod: Pod, container: Container | None) -> tuple[str, str, ResourceRequirements]:
    """Return the name for messages, the path and the value of a `resources` field."""
    if container is None:
        return "spec.resources", "spec.resources", pod.resources or ResourceRequirements()
    path = next(path for path, each in pod.spec_paths() if each is container)
    return f"{_KINDS[container.kind]} {container.name}", f"{path}.resources", container.resources


def _cpu(resources: ResourceRequirements) -> Quantity:
    return resources.requests.get(CPU, ZERO)


def _while_running(
    container: Container, reason: SharingReason | None, managers: Managers, record: PodRecord, grants: Grants
) -> SharingReason | None:
    """Correct a reason by what the pod holds, which may stem from another configuration. Only a new pod gets more."""
    uid, asked = record.pod.uid, exclusive_requests(record.pod, managers.gates)
    in_pool = uid in grants.cpu.pod_entries
    if container.name in grants.cpu.entries.get(uid, {}) and (not in_pool or container.name in asked.cpus):
        return None
    lacks_pool = asked.pod_cpus and managers.effective_scope is TopologyScope.POD and not in_pool
    if reason is not None and (not lacks_pool or why_nothing_is_pinned(managers)):
        recreate = f"{reason.advice}, then {_RECREATE}" if reason.changes else reason.advice
        return replace(reason, advice=recreate)
    if (mark := record.unplaced or record.degraded) is not None:
        return SharingReason(SharingCause.NO_ROOM, mark.message)
    if container.kind is ContainerKind.INIT:  # it returns its CPUs when it has finished
        return None
    message = "the pod was admitted under an earlier configuration of the node"
    return SharingReason(SharingCause.ADMITTED_EARLIER, message, _RECREATE)
