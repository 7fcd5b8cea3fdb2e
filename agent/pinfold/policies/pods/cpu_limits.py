"""Decides the CPU limits of the shared containers in a pod that has a pod-level limit and exclusive CPUs (scope `container`).

The pod's CFS quota would throttle its exclusive containers, so pinfold removes it. Each shared container may then use the rest of
the pod's limit, but at least a minimum. Only those minimums let the pod exceed its limit.

No cgroup contains only the shared containers. If several of them could exceed the rest together, the pod therefore keeps its
quota, as under the kubelet. Quotas that followed their usage would stay too low after a kill of the agent.

All amounts are millicores. `exclusive` names the containers that have exclusive CPUs.

Ordinary init containers and debug containers keep the kubelet's quota, and debug containers are not counted. A sandboxed pod is
marked like any other, but keeps its own quota.

If a pod's limit includes CPU from a resource claim (`DRANodeAllocatableResources`, alpha), pinfold removes the pod's quota
without lowering the quotas of its shared containers. The removed quota returns only when the pod is recreated, even after
`pinfold release`.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from fractions import Fraction

from pinfold.model.pod import CPU, Container, ContainerKind, Pod, ResourceList
from pinfold.model.quantity import Quantity

# No limit is lowered below one CPU, so a single thread is never slower than under the kubelet.
LOWEST_SHARE_MILLIS = 1000
_LOWEST_LIMIT_MILLIS = 10  # the kernel's minimum quota
_STEP_MILLIS = 10  # systemd stores a quota in whole percents


@dataclass(frozen=True, slots=True)
class LimitExcess:
    """Why a pod can use more CPU time than its pod-level limit, and how to prevent that."""

    message: str
    advice: str
    is_lasting: bool  # False if it is possible only while an init container runs

    def __str__(self) -> str:
        return f"{self.message}; {self.advice}"


def pod_limit_millis(pod: Pod) -> int:
    """Return the CPU limit in `spec.resources`; 0 if there is none."""
    return 0 if pod.resources is None else _cpu_millis(pod.resources.limits)


def kubelet_limit_millis(pod: Pod, container: Container) -> int:
    """Return a container's limit under the kubelet: the lower of its own and the pod's; 0 if there is none.

    Only an init container or a sidecar can have a higher limit than its pod. cgroup v1 rejects such a quota.
    """
    return min(filter(None, (_cpu_millis(container.resources.limits), pod_limit_millis(pod))), default=0)


def needs_no_pod_quota(pod: Pod, exclusive: Collection[str]) -> bool:
    """Return whether the pod's quota is to be removed for the sake of its exclusive containers.

    An ordinary init container is no reason to give up a pod-level limit for the pod's whole life.
    """
    containers = _list_lasting_containers(pod) if pod_limit_millis(pod) else pod.containers
    return any(container.name in exclusive for container in containers)


def list_limit_sharers(pod: Pod, exclusive: Collection[str]) -> list[Container]:
    """Return the containers that share the rest of the pod's limit once its own quota is removed."""
    if not pod_limit_millis(pod) or pod.facts.has_claimed_cpu or not needs_no_pod_quota(pod, exclusive):
        return []
    return _list_shared_containers(pod, exclusive)


def shared_limit_millis(pod: Pod, exclusive: Collection[str], container: Container) -> int:
    """Return a container's limit in a pod with exclusive CPUs; 0 means no limit.

    A shared sidecar or app container gets the rest of the pod's limit. All other containers keep the kubelet's limit.
    """
    usual = kubelet_limit_millis(pod, container)
    if container not in list_limit_sharers(pod, exclusive):
        return usual
    least = _least_share_millis(pod, container)
    steps = max(_remaining_millis(pod, exclusive) - least, 0) // _STEP_MILLIS
    return min(least + steps * _STEP_MILLIS, usual)


def needs_quota_for_sharers(pod: Pod, exclusive: Collection[str]) -> bool:
    """Return whether the pod must keep its quota, because its shared containers could exceed both the rest and their minimums."""
    sharers = list_limit_sharers(pod, exclusive)
    together = sum(shared_limit_millis(pod, exclusive, container) for container in sharers)
    minimums = sum(_least_share_millis(pod, container) for container in sharers)
    return together > max(_remaining_millis(pod, exclusive), minimums)


def describe_lowered_limits(pod: Pod, exclusive: Collection[str]) -> str:
    """Name the containers whose limit is below the kubelet's; "" if there is none."""
    texts = []
    for container in pod.containers:
        usual = kubelet_limit_millis(pod, container)
        if (limit := shared_limit_millis(pod, exclusive, container)) < usual:
            texts.append(f"{container.name} {_format_millis(limit)} instead of {_format_millis(usual)}")
    return ", ".join(texts)


def find_limit_excess(pod: Pod, exclusive: Collection[str]) -> LimitExcess | None:
    """Return how the pod can exceed its pod-level CPU limit once its quota is removed; None if it cannot."""
    pod_limit = pod_limit_millis(pod)
    if not pod_limit or not needs_no_pod_quota(pod, exclusive) or needs_quota_for_sharers(pod, exclusive):
        return None

    def sum_limits(containers: Sequence[Container]) -> int:
        return sum(shared_limit_millis(pod, exclusive, container) for container in containers)

    if sum_limits(_list_lasting_containers(pod)) > pod_limit:
        return _describe_lasting_excess(pod, exclusive)
    sidecars = []
    for container in pod.containers:
        if container.kind is ContainerKind.SIDECAR:
            sidecars.append(container)
        elif container.kind is ContainerKind.INIT and sum_limits([*sidecars, container]) > pod_limit:
            return LimitExcess(
                f"the pod can exceed its CPU limit of {_format_millis(pod_limit)} while init container {container.name} runs",
                f"set CPU limits for it and for the sidecars before it that add up to at most {_format_millis(pod_limit)}",
                is_lasting=False,
            )
    return None


def _describe_lasting_excess(pod: Pod, exclusive: Collection[str]) -> LimitExcess:
    pod_limit = pod_limit_millis(pod)
    remaining = _remaining_millis(pod, exclusive)
    shared = _list_shared_containers(pod, exclusive)
    names = ", ".join(container.name for container in shared)
    summary = f"the pod can exceed its CPU limit of {_format_millis(pod_limit)}"
    own_limits = f"set CPU limits for {names} that add up to at most {_format_millis(remaining)}"
    advice = "raise the CPU request and limit in spec.resources"
    if pod.facts.has_claimed_cpu:
        message = f"{summary}: it has CPU from a resource claim, so the quotas of {names} are not lowered"
        advice = f"set CPU limits for {names}, and {advice}" if remaining < _sum_lowest_limits(shared) else own_limits
        return LimitExcess(message, advice, is_lasting=True)
    rest = f"only {_format_millis(remaining)}" if remaining > 0 else "nothing"
    message = f"{summary}: its exclusive CPUs leave {rest} for {names}, but no quota is lowered below one CPU"
    needed = pod_limit - remaining + sum(_least_share_millis(pod, container) for container in shared)
    advice += f" to {_format_millis(needed)}"
    if remaining >= _sum_lowest_limits(shared):
        advice += f", or {own_limits}"
    return LimitExcess(message, advice, is_lasting=True)


def _least_share_millis(pod: Pod, container: Container) -> int:
    """Return the lowest limit that a shared container may get: its request or one CPU, unless the kubelet's limit is lower."""
    request = _cpu_millis(container.resources.requests)
    return min(max(request, LOWEST_SHARE_MILLIS), kubelet_limit_millis(pod, container))


def _sum_lowest_limits(containers: Sequence[Container]) -> int:
    return sum(max(_cpu_millis(container.resources.requests), _LOWEST_LIMIT_MILLIS) for container in containers)


def _remaining_millis(pod: Pod, exclusive: Collection[str]) -> int:
    """Return the pod-level limit minus the limits of the exclusive sidecars and app containers.

    A container can have more or fewer CPUs than its limit after a resize, but its quota then holds it to that limit.
    """
    remaining = pod_limit_millis(pod)
    for container in _list_lasting_containers(pod):
        if container.name in exclusive:
            remaining -= kubelet_limit_millis(pod, container)
    return remaining


def _list_lasting_containers(pod: Pod) -> list[Container]:
    return [container for container in pod.containers if container.kind is not ContainerKind.INIT]


def _list_shared_containers(pod: Pod, exclusive: Collection[str]) -> list[Container]:
    return [container for container in _list_lasting_containers(pod) if container.name not in exclusive]


def _cpu_millis(resources: ResourceList) -> int:
    return resources[CPU].milli_value() if CPU in resources else 0


def _format_millis(millis: int) -> str:
    return str(Quantity.of(Fraction(millis, 1000)))
