"""Lints a pod manifest, independently of any node: finds invalid fields, and requests that get no exclusive CPUs.

Each finding names the field and suggests a fix. Pods with pod-level resources (KEP-5526) have additional rules.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from pinfold.model.pod import (
    CPU,
    CPU_PREFERENCES,
    MEMORY,
    Container,
    ContainerKind,
    Pod,
    QOSClass,
    ResourceRequirements,
)
from pinfold.model.quantity import ZERO
from pinfold.model.queue import Preemptibility
from pinfold.model.text.spelling import is_similar
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.policies.allocation.pod_level import check_shared_pool
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.node_fit import in_words
from pinfold.policies.pods.cpu_limits import LimitExcess, find_limit_excess
from pinfold.policies.pods.cpu_preferences import InvalidPreferenceError, requested_preferences
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL
from pinfold.policies.pods.qos import container_equivalent_guaranteed, pod_qos, qos_class
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.pods.validation import validate_pod
from pinfold.policies.rejection import EmptyPodSharedPoolError
from pinfold.policies.topologymanager.options import TopologyScope

NEEDS_POD_SCOPE = "needs-pod-scope"
EXCEEDS_POD_LIMIT = "exceeds-pod-limit"
# lower-cased misspellings of resource names -> the correct name
_RESOURCE_ALIASES = frozendict(cpu=CPU, cpus=CPU, cores=CPU, mem=MEMORY, memory=MEMORY, ram=MEMORY)
_MAX_PLAUSIBLE_CPUS = 1024  # more CPUs than the largest machines have, so the suffix "m" is probably missing
_MIN_PLAUSIBLE_BYTES = 1 << 20  # bytes; no process runs in less memory, so a unit suffix is probably missing
_SEVERITY_ORDER = (LintSeverity.ERROR, LintSeverity.WARNING, LintSeverity.NOTE)


def lint_pod(
    pod: Pod,
    gates: FeatureGates,
    scope: TopologyScope | None = None,
    *,
    removes_pod_quota: bool = True,
    pins_memory: bool = False,
) -> tuple[LintFinding, ...]:
    """Return the lint findings for a pod, most severe first.

    pod: the pod to lint, with API defaults applied.
    scope: the topology manager's scope. If None, both scopes are checked, and each message names its scope.
    removes_pod_quota: whether the node removes the CFS quota of a pod with exclusive CPUs.
    pins_memory: whether the node is known to have the memory policy Static.
    """
    findings = [*_lint_invalid_fields(pod, gates), *_lint_implausible_amounts(pod), *_lint_cpu_tokens(pod)]
    findings += [*_lint_cpu_preferences(pod, gates), *lint_preemptibility(pod.labels)]
    if gates.pod_level_resources and pod.resources is not None:
        findings += _lint_pod_level_resources(pod, gates, scope, pins_memory=pins_memory)
        if removes_pod_quota and gates.disable_cpu_quota_with_exclusive_cpus and scope is not TopologyScope.POD:
            excess = find_limit_excess(pod, exclusive_requests(pod, gates).cpus)
            findings += lint_limit_excess(excess, "" if scope else "with topology manager scope container, ")
    elif qos_class(pod, pod_level_resources=False) is QOSClass.GUARANTEED:
        findings += [*_lint_fractional_cpu_requests(pod), *_lint_unequal_requests_and_limits(pod)]
    elif not (is_host_workload(pod.uid) and pod.status.qos_class == QOSClass.GUARANTEED):  # a pin without --memory
        findings += _lint_non_guaranteed_pod(pod)
    if pod_level_resources_set(pod) and not gates.pod_level_resources:
        findings.append(_build_disabled_gate_finding())
    return tuple(sorted(findings, key=lambda finding: _SEVERITY_ORDER.index(finding.severity)))


def _lint_invalid_fields(pod: Pod, gates: FeatureGates) -> Iterator[LintFinding]:
    for violation in validate_pod(pod, pod_level_resources=gates.pod_level_resources):
        rule = f"Invalid value: {violation.value}: {violation.rule}" if violation.value else violation.rule
        written = violation.path.rpartition("[")[2].rstrip("]")
        meant = _RESOURCE_ALIASES.get(written.lower(), written)
        advice = (
            f"did you mean {meant}?" if meant != written else "correct the field; the API server would also reject it"
        )
        yield LintFinding("invalid", LintSeverity.ERROR, violation.path, rule, advice)


def _lint_cpu_preferences(pod: Pod, gates: FeatureGates) -> Iterator[LintFinding]:
    rule, path = "cpu-preferences", "metadata.annotations"
    has_cpus = bool((asked := exclusive_requests(pod, gates)).cpus or asked.pod_cpus)
    try:
        wanted = requested_preferences(pod)
    except InvalidPreferenceError as error:
        severity = LintSeverity.ERROR if has_cpus or CPU_PREFERENCES in pod.annotations else LintSeverity.WARNING
        yield LintFinding(rule, severity, path, str(error), error.hint)
        return
    if wanted and not has_cpus:
        message = "CPU preferences apply only to exclusive CPUs, and the pod gets none"
        yield LintFinding(rule, LintSeverity.WARNING, path, message, "request exclusive CPUs, or remove the annotation")


def lint_preemptibility(labels: Mapping[str, str], path: str = "metadata.labels") -> Iterator[LintFinding]:
    """Yield a finding if the preemptibility label has a value that KAI-Scheduler and the queues ignore."""
    value = labels.get(PREEMPTIBILITY_LABEL)
    if value is None or (value and value in tuple(Preemptibility)):
        return
    meant = [each for each in Preemptibility if each and is_similar(value, each)]
    choices = " or ".join(meant[:1] or (Preemptibility.PREEMPTIBLE, Preemptibility.NON_PREEMPTIBLE))
    message = f"the value {value[:80]!r} has no effect; write {choices}"
    advice = "until then, the pod counts as one without this label"
    yield LintFinding("preemptibility", LintSeverity.WARNING, f"{path}[{PREEMPTIBILITY_LABEL}]", message, advice)


def _lint_cpu_tokens(pod: Pod) -> Iterator[LintFinding]:
    for path, container in pod.spec_paths():
        extended = [name for name in container.resources.limits if "/" in name]
        if container.kind is ContainerKind.INIT and extended == [CPU_TOKENS]:  # a device has the same effect
            yield LintFinding(
                "init-container-tokens",
                LintSeverity.WARNING,
                f"{path}.resources.limits[{CPU_TOKENS}]",
                "the running pod can fail when the kubelet restarts, because an ordinary init container requests this resource",
                "request it only for sidecars, app containers, and init containers that have a device",
            )


def _lint_implausible_amounts(pod: Pod) -> Iterator[LintFinding]:
    holders = [(f"{path}.resources", container.resources) for path, container in pod.spec_paths()]
    if pod.resources is not None:
        holders.append(("spec.resources", pod.resources))
    for path, resources in holders:
        # a request that defaults to its limit is reported only once
        requests = {name: amount for name, amount in resources.requests.items() if resources.limits.get(name) != amount}
        for listed, amounts in (("limits", resources.limits), ("requests", requests)):
            cpus, memory = amounts.get(CPU, ZERO), amounts.get(MEMORY, ZERO)
            if cpus.number > _MAX_PLAUSIBLE_CPUS:
                message, advice = (
                    f"{cpus} CPUs are more than any machine has",
                    f"write {cpus.value()}m if you mean millicores",
                )
                yield LintFinding("too-many-cpus", LintSeverity.WARNING, f"{path}.{listed}[{CPU}]", message, advice)
            if 0 < memory.number < _MIN_PLAUSIBLE_BYTES:
                message, advice = (
                    f"{memory} is too little memory to run any process",
                    "use the suffix Mi or Gi; m means a thousandth of a byte",
                )
                yield LintFinding("too-few-bytes", LintSeverity.WARNING, f"{path}.{listed}[{MEMORY}]", message, advice)


def _lint_fractional_cpu_requests(pod: Pod) -> Iterator[LintFinding]:
    for path, container in pod.spec_paths():
        request = container.resources.requests.get(CPU, ZERO)
        if request and not exclusive_cpus(container):
            yield LintFinding(
                "fractional-cpu",
                LintSeverity.WARNING if request.number > 1 else LintSeverity.NOTE,
                f"{path}.resources.requests[{CPU}]",
                f"{request} is not a whole number, so {describe_container(container)} gets no exclusive CPUs and runs "
                "in the shared pool, although the pod is Guaranteed",
                f"request {in_words(CPU, request.value())} for an exclusive allocation",
            )


def _lint_unequal_requests_and_limits(pod: Pod) -> Iterator[LintFinding]:
    for path, container in pod.spec_paths():
        if not container_equivalent_guaranteed(container):
            yield LintFinding(
                "unequal-but-guaranteed",
                LintSeverity.WARNING,
                f"{path}.resources",
                f"requests and limits of {describe_container(container)} differ; the pod is Guaranteed only "
                "because its total requests happen to equal its total limits",
                "make requests and limits equal in every container",
            )


def _lint_non_guaranteed_pod(pod: Pod) -> Iterator[LintFinding]:
    """Yield findings that explain why a pod is not Guaranteed, if one of its containers seems to want exclusive CPUs."""
    wanting = [container for container in pod.containers if _appears_to_request_exclusive_cpus(container)]
    if not wanting:
        yield from _lint_requests_without_limits(pod)
        return
    names = ", ".join(map(describe_container, wanting))
    lost = f"so the pod is not Guaranteed and no exclusive CPUs are allocated to {names}"
    for path, container in pod.spec_paths():
        for name in (CPU, MEMORY):
            request, limit = (
                each.get(name, ZERO) for each in (container.resources.requests, container.resources.limits)
            )
            if not limit:
                where, why = f"limits[{name}]", f"{describe_container(container)} has no {name} limit"
                advice = (
                    f"set the limit equal to the request ({request})"
                    if request
                    else "set a limit; the request defaults to the limit"
                )
            elif request != limit:
                where, why = (
                    f"requests[{name}]",
                    f"{describe_container(container)} requests {request} {name} with a limit of {limit}",
                )
                advice = f"set the request equal to the limit ({limit})"
            else:
                continue
            yield LintFinding(
                "not-guaranteed", LintSeverity.WARNING, f"{path}.resources.{where}", f"{why}, {lost}", advice
            )


def _lint_requests_without_limits(pod: Pod) -> Iterator[LintFinding]:
    """Yield a note for each container that has an integer CPU request but no CPU limit, and so gets no exclusive CPUs."""
    for path, container in pod.spec_paths():
        count = exclusive_cpus(container)
        if 0 < count <= _MAX_PLAUSIBLE_CPUS and CPU not in container.resources.limits:
            yield LintFinding(
                "requests-alone",
                LintSeverity.NOTE,
                f"{path}.resources.requests[{CPU}]",
                f"{describe_container(container)} has no cpu limit, so the pod is not Guaranteed and gets no exclusive CPUs",
                "for exclusive CPUs, set cpu and memory limits equal to the requests",
            )


def describe_container(container: Container) -> str:
    """Return a container's kind and name, such as "init container setup"."""
    kind = {
        ContainerKind.INIT: "init container",
        ContainerKind.SIDECAR: "restartable init container",
        ContainerKind.APP: "container",
    }
    return f"{kind[container.kind]} {container.name}"


def _appears_to_request_exclusive_cpus(container: Container) -> bool:
    """Return whether a container appears intended for exclusive CPUs: its integer CPU request equals its limit."""
    return exclusive_cpus(container) > 0 and container.resources.requests[CPU] == container.resources.limits.get(CPU)


def _build_disabled_gate_finding() -> LintFinding:
    return LintFinding(
        "pod-level-gate-off",
        LintSeverity.WARNING,
        "spec.resources",
        "the pod-level resources are ignored because the feature gate PodLevelResources is off",
        "enable the feature gate, or set the resources on the containers",
    )


def _lint_pod_level_resources(
    pod: Pod, gates: FeatureGates, scope: TopologyScope | None, *, pins_memory: bool = False
) -> list[LintFinding]:
    """Return the findings for a pod that sets `.spec.resources`. Assumes that PodLevelResources is enabled."""
    if pod.resources is None:
        return []
    if not pod_level_resources_set(pod):
        return list(_lint_empty_pod_level_resources(pod))
    qos = qos_class(pod, pod_level_resources=True)
    if qos is not QOSClass.GUARANTEED:
        return list(_lint_pod_level_qos_class(pod, pod.resources, qos))
    asked = exclusive_requests(pod, replace(gates, pod_level_resource_managers=True))
    if not gates.pod_level_resource_managers:
        return list(_lint_disabled_pod_level_managers(asked))
    findings = list(_lint_container_eligibility(pod, pins_memory=pins_memory))
    if scope is not TopologyScope.POD and asked.pod_cpus and not asked.cpus:
        findings.append(_build_pod_scope_finding(scope))
    if scope is not TopologyScope.CONTAINER:
        findings += _lint_pod_level_allocation(pod, asked, "" if scope else "with topology manager scope pod, ")
    return findings


def lint_limit_excess(excess: LimitExcess | None, message_prefix: str = "") -> Iterator[LintFinding]:
    """Yield the finding for a pod that can exceed its pod-level CPU limit."""
    if excess is not None:
        severity = LintSeverity.WARNING if excess.is_lasting else LintSeverity.NOTE
        path = f"spec.resources.limits[{CPU}]"
        yield LintFinding(EXCEEDS_POD_LIMIT, severity, path, message_prefix + excess.message, excess.advice)


def _build_pod_scope_finding(scope: TopologyScope | None) -> LintFinding:
    return LintFinding(
        NEEDS_POD_SCOPE,
        LintSeverity.NOTE if scope is None else LintSeverity.WARNING,
        f"spec.resources.requests[{CPU}]",
        "the pod-level CPU request gets exclusive CPUs only with topologyManagerScope: pod; otherwise the pod runs "
        "in the node's shared pool",
        "set topologyManagerScope: pod and a topologyManagerPolicy other than none on the node",
    )


def _lint_empty_pod_level_resources(pod: Pod) -> Iterator[LintFinding]:
    if pod_qos(pod, pod_level_resources=True) is not QOSClass.BEST_EFFORT:
        return  # the status has a different class, as in Kubernetes 1.37 and later
    if any(container.resources != ResourceRequirements() for container in pod.containers):
        yield LintFinding(
            "empty-pod-level",
            LintSeverity.WARNING,
            "spec.resources",
            "the pod-level resources have no cpu, memory or hugepages, which makes the pod BestEffort "
            "regardless of its containers' requests",
            "remove spec.resources, or set cpu and memory in it",
        )


def _lint_pod_level_qos_class(pod: Pod, pod_resources: ResourceRequirements, qos: QOSClass) -> Iterator[LintFinding]:
    """Yield the reasons why the pod-level resources are not Guaranteed.

    Unequal requests and limits are reported only if a container appears intended for exclusive CPUs.
    """
    if qos is QOSClass.BEST_EFFORT:
        message = "the pod-level resources have only hugepages, which makes the pod BestEffort"
        yield LintFinding(
            "hugepages-alone",
            LintSeverity.WARNING,
            "spec.resources",
            message,
            "also set cpu and memory in spec.resources",
        )
        return
    wanting = ", ".join(each.name for each in pod.containers if _appears_to_request_exclusive_cpus(each))
    if not wanting:
        return
    for name in (CPU, MEMORY):
        request, limit = pod_resources.requests.get(name, ZERO), pod_resources.limits.get(name, ZERO)
        if not limit or request != limit:
            yield LintFinding(
                "not-guaranteed",
                LintSeverity.WARNING,
                f"spec.resources.{'requests' if limit else 'limits'}[{name}]",
                f"the pod's {name} request ({request}) and limit ({limit}) are missing or unequal, so the pod is {qos} "
                f"and {wanting} gets no exclusive CPUs; the containers' resources do not affect the QoS class",
                f"set the request and the limit to {limit or request}"
                if limit or request
                else f"set the pod's {name} request and limit",
            )


def _lint_disabled_pod_level_managers(requests: ExclusiveRequests) -> Iterator[LintFinding]:
    if requests.cpus or requests.pod_cpus:
        yield LintFinding(
            "managers-gate-off",
            LintSeverity.WARNING,
            "spec.resources",
            "a pod with pod-level resources gets no exclusive CPUs while the feature gate PodLevelResourceManagers is off",
            "enable the feature gate, or remove the pod-level resources",
        )


def _lint_container_eligibility(pod: Pod, *, pins_memory: bool) -> Iterator[LintFinding]:
    """Yield findings for containers that almost qualify for exclusive CPUs, and for sidecars in a shared pool."""
    for path, container in pod.spec_paths():
        if container_equivalent_guaranteed(container):
            request = container.resources.requests[CPU]
            if not exclusive_cpus(container):
                outcome = "pinned memory, but no exclusive CPUs" if pins_memory else "no exclusive CPUs"
                yield LintFinding(
                    "fractional-cpu",
                    LintSeverity.NOTE,
                    f"{path}.resources.requests[{CPU}]",
                    f"{request} is not a whole number: {container.name} gets {outcome}",
                    f"request {in_words(CPU, request.value())} for an exclusive allocation",
                )
        elif _appears_to_request_exclusive_cpus(container):
            yield LintFinding(
                "memory-not-equal",
                LintSeverity.WARNING,
                f"{path}.resources.requests[{MEMORY}]",
                f"memory requests and limits of {container.name} are missing or unequal, so it gets no exclusive CPUs",
                "set memory requests and limits to the same amount",
            )
        elif container.kind is ContainerKind.SIDECAR:
            yield LintFinding(
                "sidecar-shares",
                LintSeverity.NOTE,
                f"{path}.resources",
                f"the restartable init container {container.name} has no exclusive CPUs and runs in a shared pool",
                "for exclusive CPUs, request a whole number of CPUs and set cpu and memory limits equal to the requests",
            )


def _lint_pod_level_allocation(pod: Pod, requests: ExclusiveRequests, message_prefix: str) -> Iterator[LintFinding]:
    """Yield lint findings about the pod-level CPU and memory allocation under `topologyManagerScope: pod`."""
    if not requests.pod_cpus:
        request = pod.resources.requests[CPU] if pod.resources is not None else ZERO
        yield LintFinding(
            "fractional-budget",
            LintSeverity.WARNING,
            f"spec.resources.requests[{CPU}]",
            f"{message_prefix}{request} is not a whole number, so neither the pod nor its containers get exclusive CPUs",
            f"request {in_words(CPU, request.value())}",
        )
    else:
        yield from _lint_empty_pod_shared_pool(pod, CPU, requests.cpus, requests.pod_cpus, message_prefix)
        yield from _lint_unused_pod_cpus(pod, requests, message_prefix)
    for resource, size in (requests.pod_memory or {}).items():
        slices = {name: request.get(resource, 0) for name, request in requests.memory.items()}
        yield from _lint_empty_pod_shared_pool(
            pod, resource, slices, size, f"{message_prefix}with memory manager policy Static, "
        )


def _lint_empty_pod_shared_pool(
    pod: Pod, resource: str, exclusive_by_container: Mapping[str, int], pod_amount: int, message_prefix: str
) -> Iterator[LintFinding]:
    try:
        check_shared_pool(resource, pod.containers, exclusive_by_container, pod_amount)
    except EmptyPodSharedPoolError as error:
        yield LintFinding(
            "empty-shared-pool",
            LintSeverity.ERROR,
            f"spec.resources.requests[{resource}]",
            f"{message_prefix}{error}",
            error.hint,
        )


def _lint_unused_pod_cpus(pod: Pod, requests: ExclusiveRequests, message_prefix: str) -> Iterator[LintFinding]:
    staying = [each for each in pod.containers if each.kind is not ContainerKind.INIT]
    left = requests.pod_cpus - sum(requests.cpus.get(each.name, 0) for each in staying)
    if left > 0 and all(each.name in requests.cpus for each in staying):
        yield LintFinding(
            "idle-cpus",
            LintSeverity.NOTE,
            f"spec.resources.requests[{CPU}]",
            f"{message_prefix}{left} of the pod's {requests.pod_cpus} CPUs would be idle: no app container or sidecar uses "
            "them, and they are unavailable to other pods",
            f"request {in_words(CPU, requests.pod_cpus - left)} for the pod, or increase a container's request",
        )
