"""Finds mistakes in a pod file without any machine: refused fields, and requests that get no exclusive CPUs.

Each finding names the field and says what to do. Pods with pod-level resources (KEP-5526) have rules of their own.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from agent.model.pod import CPU, MEMORY, Container, ContainerKind, Pod, QOSClass, ResourceRequirements
from agent.model.quantity import ZERO
from agent.policy.admission.eligibility import ExclusiveRequests, exclusive_requests
from agent.policy.admission.pod_level import check_shared_pool
from agent.policy.cpumanager.static import exclusive_cpus
from agent.policy.feature_gates import FeatureGates
from agent.policy.pods.qos import container_equivalent_guaranteed, pod_qos, qos_class
from agent.policy.pods.requests import pod_level_resources_set
from agent.policy.pods.validation import validate_pod
from agent.policy.refusal import EmptyPodSharedPoolError
from agent.policy.topologymanager.options import TopologyScope


class LintSeverity(StrEnum):
    """ERROR: such a pod is refused. WARNING: it runs, but surely not as meant. NOTE: it runs, worth knowing."""

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class LintFinding:
    """One thing about a pod file. rule: a stable name, for filters and documents; advice: what to do about it."""

    rule: str
    severity: LintSeverity
    path: str
    message: str
    advice: str

    def __str__(self) -> str:
        return f"{self.severity}: {self.path}: {self.message} [{self.rule}]"


NEEDS_POD_SCOPE = "needs-pod-scope"
# how people write the names of resources, in small letters; the right names themselves are no mistake to begin with
_RESOURCES = {"cpu": CPU, "cpus": CPU, "cores": CPU, "mem": MEMORY, "memory": MEMORY, "ram": MEMORY}
_MANY_CPUS = 1024  # above the largest machines in use: the "m" of millicores is missing
_LITTLE_MEMORY = 1 << 20  # bytes; no process runs in less: a suffix is missing
_ORDER = (LintSeverity.ERROR, LintSeverity.WARNING, LintSeverity.NOTE)


def lint_pod(pod: Pod, gates: FeatureGates, scope: TopologyScope | None = None) -> tuple[LintFinding, ...]:
    """Everything noticed about a pod that has its defaults, the worst first.

    scope: the topology manager's, None where it is not known; then both are considered and the message says which is
    meant.
    """
    findings = [*_refused(pod, gates), *_odd_amounts(pod)]
    if gates.pod_level_resources and pod.resources is not None:
        findings += _lint_pod_level(pod, gates, scope)
    elif qos_class(pod, pod_level_resources=False) is QOSClass.GUARANTEED:
        findings += [*_fractions(pod), *_cancelled_out(pod)]
    else:
        findings += _almost_guaranteed(pod)
    if pod_level_resources_set(pod) and not gates.pod_level_resources:
        findings.append(_passed_over())
    return tuple(sorted(findings, key=lambda finding: _ORDER.index(finding.severity)))


def _refused(pod: Pod, gates: FeatureGates) -> Iterator[LintFinding]:
    for violation in validate_pod(pod, pod_level_resources=gates.pod_level_resources):
        rule = f"Invalid value: {violation.value}: {violation.rule}" if violation.value else violation.rule
        written = violation.path.rpartition("[")[2].rstrip("]")
        meant = _RESOURCES.get(written.lower(), written)
        advice = f"did you mean {meant}?" if meant != written else "correct the field; an API server refuses it too"
        yield LintFinding("invalid", LintSeverity.ERROR, violation.path, rule, advice)


def _odd_amounts(pod: Pod) -> Iterator[LintFinding]:
    holders = [(f"{path}.resources", container.resources) for path, container in pod.spec_paths()]
    if pod.resources is not None:
        holders.append(("spec.resources", pod.resources))
    for path, resources in holders:
        # a request that is only the limit's default is said once
        requests = {name: amount for name, amount in resources.requests.items() if resources.limits.get(name) != amount}
        for listed, amounts in (("limits", resources.limits), ("requests", requests)):
            cpus, memory = amounts.get(CPU, ZERO), amounts.get(MEMORY, ZERO)
            if cpus.number > _MANY_CPUS:
                message, advice = (
                    f"{cpus} CPUs are more than any machine has",
                    f"write {cpus.value()}m if millicores are meant",
                )
                yield LintFinding("too-many-cpus", LintSeverity.WARNING, f"{path}.{listed}[{CPU}]", message, advice)
            if 0 < memory.number < _LITTLE_MEMORY:
                message, advice = (
                    f"{memory} is less than any process needs",
                    "write Mi or Gi behind it; m is a thousandth",
                )
                yield LintFinding("too-few-bytes", LintSeverity.WARNING, f"{path}.{listed}[{MEMORY}]", message, advice)


def _fractions(pod: Pod) -> Iterator[LintFinding]:
    for path, container in pod.spec_paths():
        request = container.resources.requests.get(CPU, ZERO)
        if request and not exclusive_cpus(container):
            yield LintFinding(
                "fractional-cpu",
                LintSeverity.WARNING if request.number > 1 else LintSeverity.NOTE,
                f"{path}.resources.requests[{CPU}]",
                f"{request} is not a whole number, so {_called(container)} gets no exclusive CPUs and runs in the shared pool, "
                "although the pod is Guaranteed",
                f"ask for {request.value()} CPUs if they are to be exclusive",
            )


def _cancelled_out(pod: Pod) -> Iterator[LintFinding]:
    for path, container in pod.spec_paths():
        if not container_equivalent_guaranteed(container):
            yield LintFinding(
                "unequal-but-guaranteed",
                LintSeverity.WARNING,
                f"{path}.resources",
                f"requests and limits of {_called(container)} differ; the pod is Guaranteed only as the sums over all its "
                "containers happen to be equal",
                "make requests and limits equal in every container",
            )


def _almost_guaranteed(pod: Pod) -> Iterator[LintFinding]:
    """Why a pod is not Guaranteed, if some container looks as if it were meant to have CPUs of its own."""
    wanting = [container for container in pod.containers if _wants_exclusive(container)]
    if not wanting:
        yield from _requests_alone(pod)
        return
    cpus = sum(exclusive_cpus(container) for container in wanting)
    names = ", ".join(map(_called, wanting))
    lost = f"so the pod is not Guaranteed and {names} gets none of {cpus} exclusive CPU{'s' if cpus > 1 else ''}"
    for path, container in pod.spec_paths():
        for name in (CPU, MEMORY):
            request, limit = (
                each.get(name, ZERO) for each in (container.resources.requests, container.resources.limits)
            )
            if not limit:
                where, why = f"limits[{name}]", f"{_called(container)} has no {name} limit"
                advice = f"set it to the request, {request}" if request else "set a limit; the request defaults to it"
            elif request != limit:
                where, why = (
                    f"requests[{name}]",
                    f"{_called(container)} requests {request} {name} of its limit of {limit}",
                )
                advice = f"make them equal: {limit}"
            else:
                continue
            yield LintFinding(
                "not-guaranteed", LintSeverity.WARNING, f"{path}.resources.{where}", f"{why}, {lost}", advice
            )


def _requests_alone(pod: Pod) -> Iterator[LintFinding]:
    """Whole CPUs that are only requested: often meant, and easily taken for CPUs of one's own."""
    for path, container in pod.spec_paths():
        count = exclusive_cpus(container)
        if 0 < count <= _MANY_CPUS and CPU not in container.resources.limits:
            yield LintFinding(
                "requests-alone",
                LintSeverity.NOTE,
                f"{path}.resources.requests[{CPU}]",
                f"{_called(container)} has no cpu limit, so the pod is not Guaranteed and gets no CPUs of its own",
                "give cpu and memory limits that equal the requests if it is to have some",
            )


def _called(container: Container) -> str:
    kind = {
        ContainerKind.INIT: "init container",
        ContainerKind.SIDECAR: "restartable init container",
        ContainerKind.APP: "container",
    }
    return f"{kind[container.kind]} {container.name}"


def _wants_exclusive(container: Container) -> bool:
    """Whether a container looks as if it were meant to have CPUs of its own: a whole CPU request that equals the limit."""
    return exclusive_cpus(container) > 0 and container.resources.requests[CPU] == container.resources.limits.get(CPU)


def _passed_over() -> LintFinding:
    return LintFinding(
        "pod-level-gate-off",
        LintSeverity.WARNING,
        "spec.resources",
        "is passed over, as the feature gate PodLevelResources is off",
        "turn the gate on, or give the containers what they need",
    )


def _lint_pod_level(pod: Pod, gates: FeatureGates, scope: TopologyScope | None) -> list[LintFinding]:
    """What is noticed about a pod with a `.spec.resources` object. The gate PodLevelResources is on."""
    if pod.resources is None:
        return []
    if not pod_level_resources_set(pod):
        return list(_empty_object(pod))
    qos = qos_class(pod, pod_level_resources=True)
    if qos is not QOSClass.GUARANTEED:
        return list(_not_guaranteed(pod, pod.resources, qos))
    asked = exclusive_requests(pod, replace(gates, pod_level_resource_managers=True))
    if not gates.pod_level_resource_managers:
        return list(_managers_off(asked))
    findings = list(_half_exclusive(pod))
    if scope is not TopologyScope.POD and asked.pod_cpus and not asked.cpus:
        findings.append(_needs_pod_scope(scope))
    if scope is not TopologyScope.CONTAINER:
        findings += _pod_level_allocation(pod, asked, "" if scope else "with topology manager scope pod, ")
    return findings


def _needs_pod_scope(scope: TopologyScope | None) -> LintFinding:
    return LintFinding(
        NEEDS_POD_SCOPE,
        LintSeverity.NOTE if scope is None else LintSeverity.WARNING,
        f"spec.resources.requests[{CPU}]",
        "the pod gets these CPUs only with topologyManagerScope: pod; otherwise it runs in the node's shared pool",
        "set topologyManagerScope: pod and a topologyManagerPolicy other than none on the node",
    )


def _empty_object(pod: Pod) -> Iterator[LintFinding]:
    if pod_qos(pod, pod_level_resources=True) is not QOSClass.BEST_EFFORT:
        return  # the status has another class, as from Kubernetes 1.37 on
    if any(container.resources != ResourceRequirements() for container in pod.containers):
        yield LintFinding(
            "empty-pod-level",
            LintSeverity.WARNING,
            "spec.resources",
            "names no cpu, memory or hugepages, but makes the pod BestEffort whatever its containers ask for",
            "remove the object, or set cpu and memory in it",
        )


def _not_guaranteed(pod: Pod, budget: ResourceRequirements, qos: QOSClass) -> Iterator[LintFinding]:
    """Why the pod-level values give no Guaranteed pod, if some container would then own something."""
    if qos is QOSClass.BEST_EFFORT:
        message = "has hugepages alone, which makes the pod BestEffort"
        yield LintFinding("hugepages-alone", LintSeverity.WARNING, "spec.resources", message, "set cpu and memory too")
        return
    wanting = ", ".join(each.name for each in pod.containers if _wants_exclusive(each))
    if not wanting:
        return
    for name in (CPU, MEMORY):
        request, limit = budget.requests.get(name, ZERO), budget.limits.get(name, ZERO)
        if not limit or request != limit:
            yield LintFinding(
                "not-guaranteed",
                LintSeverity.WARNING,
                f"spec.resources.{'requests' if limit else 'limits'}[{name}]",
                f"the pod's {name} request ({request}) and limit ({limit}) are not equal and set, so it is {qos} and {wanting} "
                "gets nothing exclusive; the containers' own values do not count for that",
                f"set both to {limit or request}" if limit or request else f"set {name} requests and limits of the pod",
            )


def _managers_off(asked: ExclusiveRequests) -> Iterator[LintFinding]:
    if asked.cpus or asked.pod_cpus:
        yield LintFinding(
            "managers-gate-off",
            LintSeverity.WARNING,
            "spec.resources",
            "a pod with pod-level resources gets nothing exclusive while the feature gate PodLevelResourceManagers is off",
            "turn the gate on, or remove the pod-level resources",
        )


def _half_exclusive(pod: Pod) -> Iterator[LintFinding]:
    """Containers whose CPUs look exclusive while their memory does not, and sidecars that share."""
    for path, container in pod.spec_paths():
        if container_equivalent_guaranteed(container):
            request = container.resources.requests[CPU]
            if not exclusive_cpus(container):
                yield LintFinding(
                    "fractional-cpu",
                    LintSeverity.NOTE,
                    f"{path}.resources.requests[{CPU}]",
                    f"{request} is not a whole number: {container.name} has memory of its own, but shares its CPUs",
                    f"ask for {request.value()} CPUs if they are to be exclusive",
                )
        elif _wants_exclusive(container):
            yield LintFinding(
                "memory-not-equal",
                LintSeverity.WARNING,
                f"{path}.resources.requests[{MEMORY}]",
                f"memory requests and limits of {container.name} are not set and equal, so its "
                f"{exclusive_cpus(container)} CPUs are not exclusive either",
                "set memory requests and limits to the same amount",
            )
        elif container.kind is ContainerKind.SIDECAR:
            yield LintFinding(
                "sidecar-shares",
                LintSeverity.NOTE,
                f"{path}.resources",
                f"the restartable init container {container.name} has no CPUs of its own: it shares with all containers that "
                "have none",
                "set cpu and memory requests equal to limits, cpu whole, if it is to have its own",
            )


def _pod_level_allocation(pod: Pod, asked: ExclusiveRequests, when: str) -> Iterator[LintFinding]:
    """The pod-level allocation, in scope pod."""
    if not asked.pod_cpus:
        request = pod.resources.requests[CPU] if pod.resources is not None else ZERO
        yield LintFinding(
            "fractional-budget",
            LintSeverity.WARNING,
            f"spec.resources.requests[{CPU}]",
            f"{when}{request} is not a whole number, so the pod gets no CPUs of its own and no container in it does",
            f"ask for {request.value()} CPUs",
        )
    else:
        yield from _shared_pool(pod, CPU, asked.cpus, asked.pod_cpus, when)
        yield from _idle(pod, asked, when)
    for resource, size in (asked.pod_memory or {}).items():
        slices = {name: request.get(resource, 0) for name, request in asked.memory.items()}
        yield from _shared_pool(pod, resource, slices, size, f"{when}with memory manager policy Static, ")


def _shared_pool(pod: Pod, resource: str, slices: Mapping[str, int], budget: int, when: str) -> Iterator[LintFinding]:
    try:
        check_shared_pool(resource, pod.containers, slices, budget)
    except EmptyPodSharedPoolError as error:
        yield LintFinding(
            "empty-shared-pool",
            LintSeverity.ERROR,
            f"spec.resources.requests[{resource}]",
            f"{when}{error}",
            error.hint,
        )


def _idle(pod: Pod, asked: ExclusiveRequests, when: str) -> Iterator[LintFinding]:
    staying = [each for each in pod.containers if each.kind is not ContainerKind.INIT]
    left = asked.pod_cpus - sum(asked.cpus.get(each.name, 0) for each in staying)
    if left > 0 and all(each.name in asked.cpus for each in staying):
        yield LintFinding(
            "idle-cpus",
            LintSeverity.NOTE,
            f"spec.resources.requests[{CPU}]",
            f"{when}{left} of the pod's {asked.pod_cpus} CPUs belong to no container once it runs, and no other pod gets them",
            f"ask for {asked.pod_cpus - left} CPUs, or give them to a container",
        )
