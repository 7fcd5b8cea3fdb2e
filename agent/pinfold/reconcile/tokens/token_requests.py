"""Finds the pinned pods with devices that request no CPU tokens, and why the chart's admission policy has added none.

The policy leaves a request that the pod's author wrote unchanged, and corrects its own if a webhook changes the pod.
Kubernetes 1.37 completes `spec.resources` only after the policy has run. A pod without limits there gets no tokens, and one
without requests gets them even if it becomes Burstable. A pod with an ignored resource still gets tokens if it also has a
device.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum, auto

from pinfold.model.devices import NodeDevices
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import PodPhase, PodRecord, State
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.pods.source_kinds import source_traits
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.beside_kubelet import is_static_pod
from pinfold.reconcile.devices.assigned import requested_device_resources, requested_tokens

# These names are those of charts/pinfold/templates/cpu-tokens-policy.yaml.
POLICY_NAME = "pinfold-exclusive-cpus"  # of the MutatingAdmissionPolicy and of its binding
NAMESPACE_LABEL = "pinfold/align-devices"
ADDED_ANNOTATION = "pinfold.dev/exclusive-cpus-added"
_SETTLING_SECONDS = 10.0  # an API server reads policies and namespaces from caches, and timestamps are whole seconds


class TokenRequest(Enum):
    """Where a pod's request for tokens comes from, or why it has none."""

    ADDED = auto()  # by the admission policy
    WRITTEN = auto()  # by the pod's author, or by another webhook
    TOO_SMALL = auto()  # written, but it does not cover the CPUs beside a device
    STATIC = auto()  # missing in a static pod, which no admission policy changes
    MISSING = auto()


@dataclass(frozen=True, slots=True)
class NamespaceLabel:
    """A namespace's NAMESPACE_LABEL, or a label that resembles it."""

    key: str
    value: str
    set_seconds: float | None = None  # a Unix time by which the label was set; None if unknown

    @property
    def is_correct(self) -> bool:
        return (self.key, self.value) == (NAMESPACE_LABEL, "true")


@dataclass(frozen=True, slots=True)
class AdmissionPolicy:
    """The chart's admission policy and its binding, as the API server has them."""

    is_served: bool = True  # the API server has the kind MutatingAdmissionPolicy
    missing_kinds: tuple[str, ...] = ()
    created_seconds: float | None = None  # the Unix time since which both objects exist; None if unknown
    selects_by_label: bool = True  # False if the binding was changed to select other pods

    @property
    def is_installed(self) -> bool:
        return self.is_served and not self.missing_kinds


def classify_token_requests(
    managers: Managers, state: State, local_resources: Collection[str]
) -> Iterator[tuple[Pod, TokenRequest]]:
    """Yield the kubelet's pods that have or await exclusive CPUs, and request one of these device resources."""
    for record in state.pods.values():
        if record.phase in (PodPhase.TERMINATING, PodPhase.TERMINAL):
            continue
        if not source_traits(record.source).is_beside_kubelet:
            continue
        needed = _count_needed_tokens(managers, record, local_resources)
        if any(needed.values()):
            yield record.pod, _classify(record.pod, needed)


def _count_needed_tokens(managers: Managers, record: PodRecord, local_resources: Collection[str]) -> dict[str, int]:
    """Return the CPUs that are aligned with devices: by container, or under "" for the whole pod.

    A resize cannot change the request for tokens, so CPUs that the pod got later do not count.
    """
    asked = exclusive_requests_in_scope(managers, record.pod)
    cpus = {}
    equipped = []
    for container in record.pod.containers:
        if container.kind is ContainerKind.INIT:
            continue
        count = asked.cpus.get(container.name, 0)
        first = record.first.cpus.get(container.name)
        cpus[container.name] = min(count, len(first)) if first else count
        if any(resource in local_resources for resource in requested_device_resources(container)):
            equipped.append(container.name)
    if not equipped:
        return {}
    if asked.pod_cpus:
        return {"": min(asked.pod_cpus, len(record.first.pod_cpus)) if record.first.pod_cpus else asked.pod_cpus}
    if managers.effective_scope is TopologyScope.POD:
        return {"": sum(cpus.values())}
    return {name: cpus[name] for name in equipped}


def _classify(pod: Pod, needed: Mapping[str, int]) -> TokenRequest:
    if not (total := requested_tokens(pod)):
        return TokenRequest.STATIC if is_static_pod(pod) else TokenRequest.MISSING
    if ADDED_ANNOTATION in pod.annotations:
        return TokenRequest.ADDED
    requested = {"": total}
    for container in pod.containers:
        if (amount := container.resources.limits.get(CPU_TOKENS)) is not None:
            requested[container.name] = amount.value()
    is_short = any(requested.get(name, 0) < count for name, count in needed.items())
    return TokenRequest.TOO_SMALL if is_short else TokenRequest.WRITTEN


def find_needless_tokens(state: State, devices: NodeDevices) -> dict[str, list[Pod]]:
    """Return the pods that have tokens although no device plugin provides their extended resources, by resource."""
    if devices.allocatable is None:
        return {}
    pods: dict[str, list[Pod]] = {}
    for uid, record in state.pods.items():
        resources: set[str] = set()
        for container in record.pod.containers:
            resources.update(requested_device_resources(container))
        has_devices = any(devices.pods.get(uid, {}).values()) or not resources.isdisjoint(devices.allocatable)
        if CPU_TOKENS in resources and not has_devices:
            for resource in resources - {CPU_TOKENS}:
                pods.setdefault(resource, []).append(record.pod)
    return pods


def predates_policy(created_seconds: float, policy: AdmissionPolicy, label: NamespaceLabel) -> bool:
    """Return whether the known times show that a pod may be older than the policy's effect on its namespace."""
    times = (policy.created_seconds, label.set_seconds)
    return any(seconds is not None and created_seconds <= seconds + _SETTLING_SECONDS for seconds in times)
