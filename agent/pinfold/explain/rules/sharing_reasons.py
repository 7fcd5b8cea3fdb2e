"""Explains why a container has no exclusive CPUs, and which field or setting to change.

`explain`, `status` and the kubectl plugin all report the result of `find_sharing_reasons`. Only the first reason
is reported for each container, so fixing it may reveal another. Admission, not this module, checks whether enough
CPUs are free.

Most containers are meant to run in a shared pool, so a fix is suggested only where the spec suggests otherwise. `pinfold status`
without a pod name shows a reason only for pods whose CPU request is at least 1 and equals the limit.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.model.pod import (
    CPU,
    MEMORY,
    Container,
    ContainerKind,
    Pod,
    QOSClass,
    ResourceList,
    ResourceRequirements,
    aggregate,
    maximum,
)
from pinfold.model.quantity import ZERO, Quantity
from pinfold.model.state import Grants, PodPhase, PodRecord
from pinfold.policies.admission.earlier_pins import advise_on_pin
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.rejection_hints import refer_to_explain
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.eligibility import exclusive_requests, exclusive_requests_in_scope, has_slice
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import Managers, why_nothing_is_pinned
from pinfold.policies.memorymanager.tables import blocks_by_owner
from pinfold.policies.memorymanager.widened import MEMORY_NOT_CONFINED
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.pin_commands import advise_release
from pinfold.policies.pods.qos import container_equivalent_guaranteed, pod_qos, qos_class
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.policies.topologymanager.options import TopologyScope

# The most permissive feature gates. If they give a container no exclusive CPUs, neither will any node.
_PERMISSIVE_GATES = FeatureGates(pod_level_resource_managers=True)
_SIDECAR_SIZE = frozendict(
    {CPU: Quantity.parse("100m"), MEMORY: Quantity.parse("256Mi")}
)  # assumed if a container states none
_RELEASED_EARLY = "the pod was deleted, and its allocation was released for another pod"
_ADMITTED_EARLIER = "the pod was admitted under an earlier configuration of the node"
_RECREATE = "recreate the pod"
_KINDS = frozendict(
    {ContainerKind.INIT: "init container", ContainerKind.SIDECAR: "sidecar", ContainerKind.APP: "container"}
)


class SharedPoolCause(StrEnum):
    """The reason code for why a container runs in a shared pool. The values appear in `explain -o json`."""

    CPU_POLICY = "cpu-policy"
    ALL_RESERVED = "all-reserved"
    FEATURE_GATE = "feature-gate"
    QOS_CLASS = "qos-class"
    FRACTIONAL_CPU = "fractional-cpu"
    TOPOLOGY_SCOPE = "topology-scope"
    CONTAINER_RESOURCES = "container-resources"  # in a pod with pod-level resources
    NO_ROOM = "no-room"
    ADMITTED_EARLIER = "admitted-earlier"
    SUSPENDED = "suspended"  # see suspension.py


# The node's status and the other findings say so.
_SHOWN_ELSEWHERE = (SharedPoolCause.CPU_POLICY, SharedPoolCause.ALL_RESERVED, SharedPoolCause.NO_ROOM)


@dataclass(frozen=True, slots=True)
class SuggestedChange:
    """A suggested change to one pod field or configuration key."""

    field: str  # "spec.containers[0].resources.limits[cpu]", "topologyManagerScope"
    value: str | None  # None if the user must choose an amount; "" to remove the field


@dataclass(frozen=True, slots=True)
class SharingReason:
    """The reason why a container runs in a shared pool, with a suggested fix."""

    cause: SharedPoolCause
    message: str
    advice: str = ""  # a description of `changes`; "" if nothing can or should be changed
    changes: tuple[SuggestedChange, ...] = ()
    # Nothing in the pod's spec asks for exclusive CPUs. The advice is then an option, not a fix.
    is_optional: bool = False
    # Another fix: the requests and limits of a `spec.resources` that pins this container, and what else that takes.
    pod_resources: ResourceList | None = field(default=None, hash=False)
    pod_resources_step: str = ""

    def __str__(self) -> str:
        return f"{self.message}; {self.advice}" if self.advice and not self.is_optional else self.message


@dataclass(frozen=True, slots=True)
class _SpecResourcesField:
    """The `resources` field of a container or of the pod."""

    name: str  # for messages
    path: str
    resources: ResourceRequirements
    least: ResourceList  # the smallest amounts that are valid


def find_sharing_reasons(
    pod: Pod,
    managers: Managers | None = None,
    running: tuple[PodRecord, Grants] | None = None,
    suspension: SharingReason | None = None,
    node: AdmissionNode | None = None,
) -> dict[str, SharingReason]:
    """Return, by container name, why each container without exclusive CPUs runs in a shared pool.

    pod: the pod to examine, with API defaults applied.
    managers: the node's resource managers; None to report only reasons in the pod spec.
    running: the pod's record and the node's allocations, if the pod is already admitted. The reasons then reflect
        the pod's actual allocation.
    suspension: why none of the node's allocations is in force.
    node: on which the advice for a pin is tried. Without it, the advice refers to `pinfold explain`.
    """
    reasons = _reasons_for_new_pod(pod, managers)
    if not any(map(appears_to_request_exclusive_cpus, _list_resources(pod))):
        reasons = {name: replace(reason, is_optional=True) for name, reason in reasons.items()}
    if running is None or managers is None:
        return reasons
    return dict(_reasons_for_running_pod(reasons, managers, *running, suspension, node))


def find_unexpected_sharing(
    managers: Managers, grants: Grants, record: PodRecord, suspension: SharingReason | None, node: AdmissionNode | None
) -> SharingReason | None:
    """Return why a running pod that appears to request exclusive CPUs has none, unless that is shown elsewhere."""
    pod = record.pod
    if not any(map(appears_to_request_exclusive_cpus, _list_resources(pod))) or grants.cpu.held_by(pod.uid):
        return None
    reasons = find_sharing_reasons(pod, managers, (record, grants), suspension, node)
    for reason in reasons.values():
        if reason.cause is SharedPoolCause.SUSPENDED:
            return None
        if reason.cause is SharedPoolCause.ADMITTED_EARLIER:
            return reason
    main = main_sharing_reason(pod, reasons)
    return None if main is None or main.cause in _SHOWN_ELSEWHERE else main


def main_sharing_reason(pod: Pod, reasons: Mapping[str, SharingReason]) -> SharingReason | None:
    """Return the main reason why a pod has no exclusive CPUs.

    Of the containers in `reasons`, the app container with the largest CPU request determines the result.
    """
    shared = [each for each in pod.containers if each.name in reasons]
    main = max(
        shared, key=lambda each: (each.kind is ContainerKind.APP, _cpu_request(each.resources).number), default=None
    )
    return None if main is None else reasons[main.name]


def appears_to_request_exclusive_cpus(resources: ResourceRequirements) -> bool:
    """Return whether the resources appear intended for exclusive CPUs: the CPU request is at least 1 and equals the limit."""
    limit = resources.limits.get(CPU)
    return limit is not None and limit.number >= 1 and limit == _cpu_request(resources)


def _list_resources(pod: Pod) -> list[ResourceRequirements]:
    return [*(each.resources for each in pod.containers), *([pod.resources] if pod.resources else [])]


def _is_auxiliary(container: Container, pod: Pod, *, has_pod_pool: bool = False) -> bool:
    """Return whether a container appears meant to share CPUs, in a pod whose exclusive CPUs are meant for something else.

    That is the case beside another container that asks for exclusive CPUs, and in a pod shared pool. The exceptions are
    a container that asks for whole CPUs itself, and one with a fractional request that is the largest in its pod.
    """
    requests = [
        _cpu_request(each.resources).number
        for each in pod.containers
        if each is not container and appears_to_request_exclusive_cpus(each.resources)
    ]
    if not appears_to_request_exclusive_cpus(container.resources):
        return has_pod_pool or bool(requests)
    if exclusive_cpus(container):
        return False
    return has_pod_pool or any(each > _cpu_request(container.resources).number for each in requests)


def _without_advice(reason: SharingReason) -> SharingReason:
    return replace(reason, advice="", changes=())


def _reasons_for_new_pod(pod: Pod, managers: Managers | None) -> dict[str, SharingReason]:
    gates = _PERMISSIVE_GATES if managers is None else managers.gates
    pod_level = pod_level_resources_set(pod)
    if managers is not None and (reason := _node_config_reason(managers)) is not None:
        return _assign_reason_to_all_containers(pod, reason)
    if pod_level and not gates.pod_level_resources:
        return _assign_reason_to_all_containers(
            pod, _disabled_gates_reason("PodLevelResources", "PodLevelResourceManagers")
        )
    if (qos := pod_qos(pod, pod_level_resources=gates.pod_level_resources)) is not QOSClass.GUARANTEED:
        reasons = _qos_class_reasons(pod, qos, gates)
        return reasons if managers is None or pod_level else _offer_pod_level_resources(pod, reasons, managers)
    if not pod_level:
        return dict(_container_level_reasons(pod))
    if not gates.pod_level_resource_managers:
        return _assign_reason_to_all_containers(pod, _disabled_gates_reason("PodLevelResourceManagers"))
    return dict(_pod_level_reasons(pod, managers))


def _assign_reason_to_all_containers(pod: Pod, reason: SharingReason) -> dict[str, SharingReason]:
    return {each.name: reason for each in pod.containers}


def _node_config_reason(managers: Managers) -> SharingReason | None:
    if not (message := why_nothing_is_pinned(managers)):
        return None
    config, cpus = managers.config, managers.machine.topology.all
    reserve = SuggestedChange("reservedSystemCPUs", str(min(cpus)))
    if managers.cpu is not None:
        return _build_reason_with_config_fix(
            SharedPoolCause.ALL_RESERVED, message, *([reserve] if len(cpus) > 1 else [])
        )
    missing = [] if config.reserved_cpus or config.reserved_cpu_millis else [reserve]
    return _build_reason_with_config_fix(
        SharedPoolCause.CPU_POLICY, message, SuggestedChange("cpuManagerPolicy", "static"), *missing
    )


def _disabled_gates_reason(*gate_names: str) -> SharingReason:
    message = f"the pod has pod-level resources, and the feature gate {gate_names[0]} is off"
    return _build_reason_with_config_fix(
        SharedPoolCause.FEATURE_GATE, message, *(SuggestedChange(f"featureGates.{name}", "true") for name in gate_names)
    )


def _build_reason_with_config_fix(cause: SharedPoolCause, message: str, *changes: SuggestedChange) -> SharingReason:
    settings = " and ".join(map(_format_setting_as_yaml, changes))
    return SharingReason(cause, message, f"set {settings} in the node's configuration" if changes else "", changes)


def _format_setting_as_yaml(change: SuggestedChange) -> str:
    """Return a setting as it is written in the configuration file."""
    section, dot, key = change.field.rpartition(".")
    setting = f'{key}: "{change.value}"' if str(change.value).isdigit() else f"{key}: {change.value}"
    return f"{section}: {{{setting}}}" if dot else setting


def _qos_class_reasons(pod: Pod, qos: QOSClass, gates: FeatureGates) -> dict[str, SharingReason]:
    """Return, for each container, the reason why its pod is not Guaranteed.

    For a container whose own requests equal its limits, the reason names the first container in which they differ.
    """
    cause, head = SharedPoolCause.QOS_CLASS, f"QoS class {qos}: "
    if qos_class(pod, pod_level_resources=gates.pod_level_resources) is QOSClass.GUARANTEED:
        return _assign_reason_to_all_containers(
            pod,
            SharingReason(
                cause, head + "status.qosClass was set when the pod was created, and cannot change", _RECREATE
            ),
        )
    if gates.pod_level_resources and pod_level_resources_set(pod):
        return _assign_reason_to_all_containers(
            pod, _unequal_request_and_limit_reason(cause, head + "{name} {facts}", _describe_pod_level_resources(pod))
        )
    if gates.pod_level_resources and pod.resources is not None:
        message = head + "spec.resources is set but empty, and takes precedence over the containers' resources"
        return _assign_reason_to_all_containers(
            pod, SharingReason(cause, message, "remove spec.resources", (SuggestedChange("spec.resources", ""),))
        )
    own = {
        each.name: _unequal_request_and_limit_reason(
            cause, head + "{name} {facts}", holder, is_auxiliary=_is_auxiliary(each, pod)
        )
        for each, holder in _iter_container_resources(pod)
        if not container_equivalent_guaranteed(each)
    }
    return {each.name: own.get(each.name) or next(iter(own.values())) for each in pod.containers}


def _offer_pod_level_resources(
    pod: Pod, reasons: dict[str, SharingReason], managers: Managers
) -> dict[str, SharingReason]:
    """Add `pod_resources` for the app containers that only other containers keep from being pinned."""
    apps = [each for each in pod.containers if each.kind is ContainerKind.APP]
    pinnable = [each.name for each in apps if container_equivalent_guaranteed(each) and exclusive_cpus(each)]
    if not pinnable or managers.cpu is None or all(map(container_equivalent_guaranteed, pod.containers)):
        return reasons
    sizes = []
    for container in pod.containers:
        stated = maximum(container.resources.requests, container.resources.limits)
        sizes.append((container.kind, {name: stated.get(name) or guess for name, guess in _SIDECAR_SIZE.items()}))
    total = aggregate(sizes)
    cpus = total[CPU].value()
    if managers.cpu.options.full_pcpus_only and managers.effective_scope is TopologyScope.POD:
        cpus += -cpus % managers.cpu.topology.cpus_per_core
    amounts = {CPU: Quantity.of(cpus), MEMORY: total[MEMORY]}
    step = ""
    if not managers.gates.pod_level_resource_managers:
        required = () if managers.gates.pod_level_resources else ("PodLevelResources",)
        step = _disabled_gates_reason(*required, "PodLevelResourceManagers").advice
    return reasons | {name: replace(reasons[name], pod_resources=amounts, pod_resources_step=step) for name in pinnable}


def _container_level_reasons(pod: Pod) -> Iterator[tuple[str, SharingReason]]:
    """Yield (container name, reason) for each container without exclusive CPUs.

    pod: a Guaranteed pod without pod-level resources.
    """
    for container, holder in _iter_container_resources(pod):
        if not exclusive_cpus(container):
            reason = _fractional_cpu_reason(holder)
            yield container.name, _without_advice(reason) if _is_auxiliary(container, pod) else reason


def _pod_level_reasons(pod: Pod, managers: Managers | None) -> Iterator[tuple[str, SharingReason]]:
    """Yield (container name, reason) for each container without exclusive CPUs.

    pod: a Guaranteed pod with pod-level resources (KEP-5526).
    """
    asked = exclusive_requests(pod, _PERMISSIVE_GATES)
    pod_scope = managers is not None and managers.effective_scope is TopologyScope.POD
    if pod_scope and not asked.pod_cpus:
        yield from _assign_reason_to_all_containers(
            pod, _fractional_cpu_reason(_describe_pod_level_resources(pod))
        ).items()
        return
    unequal = "a container that {facts} runs in the " + ("pod's" if pod_scope else "node's") + " shared pool"
    for container, holder in _iter_container_resources(pod):
        if container.name in asked.cpus:
            continue
        is_auxiliary = _is_auxiliary(container, pod, has_pod_pool=pod_scope)
        if (
            managers is not None
            and not pod_scope
            and asked.pod_cpus
            and not appears_to_request_exclusive_cpus(container.resources)
        ):
            reason = _container_scope_reason(managers)
            # a pod scope that is configured but has no effect is a mistake, whatever the pod intends
            is_intended = is_auxiliary and managers.config.topology_scope != TopologyScope.POD
            yield container.name, _without_advice(reason) if is_intended else reason
            continue
        is_equal = container_equivalent_guaranteed(container)
        reason = (
            _fractional_cpu_reason(holder)
            if is_equal
            else _unequal_request_and_limit_reason(SharedPoolCause.CONTAINER_RESOURCES, unequal, holder)
        )
        advice = f"{reason.advice}, and leave room for the other containers in spec.resources"
        yield container.name, _without_advice(reason) if is_auxiliary else replace(reason, advice=advice)


def _container_scope_reason(managers: Managers) -> SharingReason:
    changes, obstacle = [], "topologyManagerScope: container"
    if managers.config.topology_scope == TopologyScope.POD:
        obstacle = "topologyManagerPolicy: none, which ignores topologyManagerScope"
    else:
        changes.append(SuggestedChange("topologyManagerScope", str(TopologyScope.POD)))
    if not managers.aligned:
        changes.append(SuggestedChange("topologyManagerPolicy", "best-effort"))
    return _build_reason_with_config_fix(
        SharedPoolCause.TOPOLOGY_SCOPE, f"pod-level CPUs (spec.resources) are not pinned with {obstacle}", *changes
    )


def _fractional_cpu_reason(resources_field: _SpecResourcesField) -> SharingReason:
    name, path, resources = resources_field.name, resources_field.path, resources_field.resources
    whole = str(max(_cpu_request(resources).value(), 1))
    return SharingReason(
        SharedPoolCause.FRACTIONAL_CPU,
        f"{name} requests {_cpu_request(resources)} cpu, which is not a whole number",
        f"set its cpu request and limit to {whole}",
        tuple(SuggestedChange(f"{path}.{listed}[{CPU}]", whole) for listed in ("requests", "limits")),
    )


def _unequal_request_and_limit_reason(
    cause: SharedPoolCause, message_template: str, resources_field: _SpecResourcesField, *, is_auxiliary: bool = False
) -> SharingReason:
    """Explain that a container runs in a shared pool because requests and limits differ.

    message_template: the template of the explanation, with the placeholders `{name}` and `{facts}`.
    is_auxiliary: whether the container is meant to share CPUs, so that it needs no whole number of them.
    """
    name, path, resources = resources_field.name, resources_field.path, resources_field.resources
    facts, steps, changes = list[str](), list[str](), list[SuggestedChange]()
    unlimited = [each for each in (CPU, MEMORY) if not resources.limits.get(each)]
    if unlimited:
        facts.append(f"has no {' or '.join(unlimited)} limit")
    for resource in (CPU, MEMORY):
        request, limit = resources.requests.get(resource, ZERO), resources.limits.get(resource, ZERO)
        needs_whole = resource == CPU and not is_auxiliary
        if limit and request == limit and (limit.is_whole or not needs_whole):
            continue
        if limit and request != limit:
            facts.append(f"requests {request} {resource} with a limit of {limit}")
        amount = max(limit, request, resources_field.least.get(resource, ZERO))
        if needs_whole:
            amount = Quantity.of(amount.value())
        value = str(amount) if amount else None
        unknown = "the same whole number" if needs_whole else "the same amount"
        steps.append(f"{resource} request and limit to {value or unknown}")
        changes += [SuggestedChange(f"{path}.{listed}[{resource}]", value) for listed in ("requests", "limits")]
    advice = f"set its {' and its '.join(steps)}"
    if changes[2:] and not any(each.value for each in changes):
        advice = "set cpu and memory limits, and set the requests equal to the limits"
    return SharingReason(cause, message_template.format(name=name, facts=" and ".join(facts)), advice, tuple(changes))


def _iter_container_resources(pod: Pod) -> Iterator[tuple[Container, _SpecResourcesField]]:
    for path, each in pod.spec_paths():
        yield each, _SpecResourcesField(f"{_KINDS[each.kind]} {each.name}", f"{path}.resources", each.resources, {})


def _describe_pod_level_resources(pod: Pod) -> _SpecResourcesField:
    """Return the pod's `spec.resources` field, together with the minimum amounts that would cover its containers."""
    requests = aggregate((each.kind, each.resources.requests) for each in pod.containers)
    least = maximum(requests, *(each.resources.limits for each in pod.containers))
    return _SpecResourcesField("spec.resources", "spec.resources", pod.resources or ResourceRequirements(), least)


def _cpu_request(resources: ResourceRequirements) -> Quantity:
    return resources.requests.get(CPU, ZERO)


def _reasons_for_running_pod(
    reasons: Mapping[str, SharingReason],
    managers: Managers,
    record: PodRecord,
    grants: Grants,
    suspension: SharingReason | None,
    node: AdmissionNode | None,
) -> Iterator[tuple[str, SharingReason]]:
    """Yield the reason why each container of a running pod is in a shared pool, based on the pod's actual allocation.

    The allocation may reflect an earlier configuration, because configuration changes apply only to new pods.
    """
    pod, mark = record.pod, record.unplaced or record.degraded
    lacks_pool = (
        managers.effective_scope is TopologyScope.POD
        and pod.uid not in grants.cpu.pod_entries
        and exclusive_requests(pod, managers.gates).pod_cpus
        and not why_nothing_is_pinned(managers)
    )
    for container in pod.containers:
        name, reason = container.name, reasons.get(container.name)
        if has_slice(grants.cpu, pod, container):
            continue
        if reason is not None and not lacks_pool:
            is_resize = reason.cause is SharedPoolCause.FRACTIONAL_CPU and record.source in KUBELET_SOURCES
            needs_restart = reason.changes and not is_resize
            yield name, replace(reason, advice=_add_restart_to_advice(reason, pod)) if needs_restart else reason
        elif mark is not None and mark.reason != MEMORY_NOT_CONFINED:
            yield name, SharingReason(SharedPoolCause.NO_ROOM, mark.message)
        elif record.is_force_deleted:
            yield name, SharingReason(SharedPoolCause.NO_ROOM, _RELEASED_EARLY)
        elif suspension is not None:
            yield name, suspension
        elif container.kind is not ContainerKind.INIT:  # an init container may have terminated
            advice = _advise_on_earlier_admission(node, record, CPU)
            yield name, SharingReason(SharedPoolCause.ADMITTED_EARLIER, _ADMITTED_EARLIER, advice)


def _add_restart_to_advice(reason: SharingReason, pod: Pod) -> str:
    if not is_host_workload(pod.uid):
        return f"{reason.advice}, then {_RECREATE}"
    if reason.cause is SharedPoolCause.FRACTIONAL_CPU:
        return f"for exclusive CPUs, {advise_release(pod)}, then pin it with --cpu {reason.changes[0].value}"
    return f"{reason.advice}, then pin it again with --cpu"


def _advise_on_earlier_admission(node: AdmissionNode | None, record: PodRecord, resource: str) -> str:
    if not is_host_workload(record.pod.uid):
        return _RECREATE
    return refer_to_explain(record.pod.namespaced_name) if node is None else advise_on_pin(node, record, resource)


def describe_unpinned_memory(managers: Managers, record: PodRecord, grants: Grants, node: AdmissionNode | None) -> str:
    """Return the advice for a pod whose memory would be pinned if it were admitted now, but is not; otherwise ""."""
    pod = record.pod
    if managers.memory is None or managers.machine.nodes_with_memory.bit_count() < 2:
        return ""
    has_other_reason = record.phase is PodPhase.TERMINAL or record.unplaced or record.degraded
    if has_other_reason or blocks_by_owner(grants.memory, pod.uid) or record.is_force_deleted:
        return ""
    asked = exclusive_requests_in_scope(managers, pod)
    lasting = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    requests = [asked.pod_memory or {}, *(asked.memory.get(name, {}) for name in lasting)]
    if not any(request.get(MEMORY) for request in requests):
        return ""
    return f"{_ADMITTED_EARLIER}; {_advise_on_earlier_admission(node, record, MEMORY)}"
