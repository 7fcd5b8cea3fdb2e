"""Determines a pod's QoS class, and which of its containers qualify for exclusive CPUs and pinned memory.

Source: kubernetes pkg/apis/core/v1/helper/qos, KEP-2837 (pod-level resources), KEP-5526 (their resource managers).
"""

from collections.abc import Sequence

from pinfold.model.pod import CPU, MEMORY, Container, Pod, QOSClass, ResourceList, ResourceRequirements, add

_QOS_RESOURCES = (CPU, MEMORY)  # no other resource affects the QoS class
_QOS_CLASSES = frozendict({qos.value: qos for qos in QOSClass})


def qos_class(pod: Pod, *, pod_level_resources: bool) -> QOSClass:
    """Compute the QoS class from the pod spec.

    Uses `.spec.resources` if it is set (even if empty), and otherwise all containers, including init containers. A zero
    amount counts as unset.

    - BestEffort: no requests or limits.
    - Guaranteed: all cpu and memory limits are set, and total requests equal total limits.
    - Burstable: all other pods.

    pod_level_resources: whether the PodLevelResources feature gate is enabled.
    """
    if pod_level_resources and pod.resources is not None:
        return _qos_class_of_resources([pod.resources])
    return _qos_class_of_resources([container.resources for container in pod.containers])


def _qos_class_of_resources(parts: Sequence[ResourceRequirements]) -> QOSClass:
    requests = [_nonzero_cpu_and_memory(part.requests) for part in parts]
    limits = [_nonzero_cpu_and_memory(part.limits) for part in parts]
    if not any(requests) and not any(limits):
        return QOSClass.BEST_EFFORT
    has_all_limits = all(len(amounts) == len(_QOS_RESOURCES) for amounts in limits)
    if has_all_limits and (requests == limits or add(*requests) == add(*limits)):  # exact sums are slow
        return QOSClass.GUARANTEED
    return QOSClass.BURSTABLE


def _nonzero_cpu_and_memory(resources: ResourceList) -> ResourceList:
    return {name: resources[name] for name in _QOS_RESOURCES if name in resources and resources[name].is_positive}


def pod_qos(pod: Pod, *, pod_level_resources: bool) -> QOSClass:
    """Return the QoS class that the managers use: the one in the pod's status, or else the one computed from the spec.

    The API server sets the class at creation, so a later edit of the resources never changes it. An invalid class in the
    status is ignored.
    """
    return _QOS_CLASSES.get(pod.status.qos_class) or qos_class(pod, pod_level_resources=pod_level_resources)


def has_qos_cgroup(pod: Pod) -> bool:
    """Return whether the pod's status says Burstable or BestEffort. Such a pod never gets exclusive resources."""
    return pod.status.qos_class in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT)


def container_equivalent_guaranteed(container: Container) -> bool:
    """Return whether this container alone would be Guaranteed: non-zero cpu and memory requests equal to the limits.

    In a pod with pod-level resources, only such containers can get exclusive CPUs and pinned memory.
    """
    requests, limits = (
        _nonzero_cpu_and_memory(container.resources.requests),
        _nonzero_cpu_and_memory(container.resources.limits),
    )
    return len(requests) == len(_QOS_RESOURCES) and requests == limits
