"""The CFS quotas that the kubelet gives its cgroups, and which of them pinfold may write during a resize.

A container shrinks from 3500m to 500m. The kubelet accepts that, and writes the new quota later, or never if the memory limit
would be below the usage. Until the status shows the result, either quota can be the kubelet's, so pinfold replaces neither.

Outside a resize, pinfold enforces the kubelet's quota in every pass. A finite quota can be an outdated one that pinfold has
restored, and the kubelet would never correct that.

This applies to the pods that have or had exclusive CPUs:

| the resize | a quota that stays | any other quota, or none, becomes |
| --- | --- | --- |
| is pending | any | the allocated limit |
| is in progress, or has an error | from the allocated limit up to the actual one | the allocated limit |
| is unfinished at a release | the larger limit, or any higher quota while it is pending | the larger limit |

An increase therefore takes effect once the kubelet has accepted it, and so does a decrease that takes a container's exclusive
CPUs. The limits are the reported ones, even while the state cannot be saved. Until a source reports the request, the old quota
is restored.

cgroup v1 rejects a container's quota above its pod's, so a pod whose quota returns in a decrease gets the larger limit until the
resize ends. A pod also keeps its quota while a container lacks exclusive CPUs, or if only its finished init containers have any.

On cgroup v1 with the systemd driver, an exclusive container can have its CFS quota again after a daemon-reload or a decrease,
for up to one `enforcement.periodSeconds`.
"""

from dataclasses import dataclass

from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import MIN_QUOTA_US, NO_LIMIT, quota_of
from pinfold.model.pod import Container, Pod
from pinfold.model.state import PodRecord, ResizeState
from pinfold.policies.pods.cpu_limits import kubelet_limit_millis
from pinfold.policies.pods.requests import SizingOptions, pod_limits, pod_requests

_ANY_QUOTA_US = 1 << 64  # above every quota that the kernel accepts


@dataclass(frozen=True, slots=True)
class QuotaRange:
    """The quotas that are right for a cgroup, in microseconds."""

    wanted_us: int  # for a cgroup that has none of them
    lowest_us: int
    highest_us: int
    # The pod's new quota. If its cgroup has none now, the kubelet writes this first, or pinfold does. cgroup v1 rejects that
    # while a container has more.
    pod_us: int = _ANY_QUOTA_US

    def allows(self, found_us: int | None, *, is_pod_quota_kept: bool = True) -> bool:
        """Return whether a cgroup may keep this quota. None is a cgroup without the cpu controller."""
        if found_us is None:
            return True
        return self.lowest_us <= found_us <= self.highest_us and (is_pod_quota_kept or found_us <= self.pod_us)


def find_quota_range(key: PodCgroup | ContainerCgroup, reported: PodRecord, *, is_released: bool) -> QuotaRange | None:
    """Return the finite quotas that the pod's sizes allow; None if a size has no limit.

    reported: the pod as its source has last reported it.
    is_released: whether the node is. As for a force-deleted pod, pinfold may then never see the end of a resize.
    """
    allocated_us = find_kubelet_quota(key, reported.pod) or NO_LIMIT
    actual_us = find_kubelet_quota(key, reported.resize.actual or reported.pod) or NO_LIMIT
    if NO_LIMIT in (allocated_us, actual_us):
        return None
    larger_us = max(allocated_us, actual_us)
    may_have_newer_size = reported.resize.state is ResizeState.PENDING
    if is_released or reported.is_force_deleted:  # the larger quota is safe however the resize ends
        return QuotaRange(larger_us, larger_us, _ANY_QUOTA_US if may_have_newer_size else larger_us)
    # The kubelet's update of a container's memory repeats its old quota, which cgroup v1 rejects if the pod has less.
    wanted_us = larger_us if isinstance(key, PodCgroup) else allocated_us
    if may_have_newer_size:
        return QuotaRange(wanted_us, MIN_QUOTA_US, _ANY_QUOTA_US)
    pod_millis = compute_pod_request_and_limits(reported.pod).cpu_limit_millis
    return QuotaRange(wanted_us, allocated_us, larger_us, quota_of(pod_millis) if pod_millis else _ANY_QUOTA_US)


def find_kubelet_quota(key: PodCgroup | ContainerCgroup, pod: Pod) -> int | None:
    """Return the CFS quota that the kubelet sets for a pod of this size; None for a container that is not in its spec."""
    if isinstance(key, PodCgroup):
        return quota_for_limit(compute_pod_request_and_limits(pod).cpu_limit_millis)
    return next((find_container_quota(pod, each) for each in pod.containers if each.name == key.container), None)


def find_container_quota(pod: Pod, container: Container) -> int:
    """Return the CFS quota that the kubelet sets for one of the pod's containers."""
    return quota_for_limit(kubelet_limit_millis(pod, container))


def quota_for_limit(limit_millis: int | None) -> int:
    """Convert a CPU limit to a CFS quota. 0 and None mean no limit."""
    return quota_of(limit_millis) if limit_millis else NO_LIMIT


_SPEC = SizingOptions()  # a pod's record holds its allocated resources as the spec


@dataclass(frozen=True, slots=True)
class PodRequestAndLimits:
    """The total requests and limits for a pod's cgroup (kubelet cm/helpers_linux.go, ResourceConfigForPod).

    Each limit is the pod-level limit, if set. Otherwise, if every container has a limit, it is the peak sum of the
    limits of the containers that run at the same time.
    """

    cpu_request_millis: int  # for cpu.shares
    cpu_limit_millis: int | None  # None: no limit
    memory_limit_bytes: int | None


def compute_pod_request_and_limits(pod: Pod) -> PodRequestAndLimits:
    """Return the total requests and limits of a pod, including its overhead."""
    request = pod_requests(pod, _SPEC).get("cpu")
    limits = pod_limits(pod, _SPEC)
    return PodRequestAndLimits(
        cpu_request_millis=request.milli_value() if request else 0,
        cpu_limit_millis=limits["cpu"].milli_value() if _has_pod_wide_limit(pod, "cpu") else None,
        memory_limit_bytes=limits["memory"].value() if _has_pod_wide_limit(pod, "memory") else None,
    )


def _has_pod_wide_limit(pod: Pod, resource: str) -> bool:
    if pod.resources is not None and pod.resources.limits.get(resource):
        return True
    return bool(pod.containers) and all(one.resources.limits.get(resource) for one in pod.containers)
