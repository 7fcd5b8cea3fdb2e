"""The API server's validation of pod resources and resizes, for manifests that do not pass through an API server.

Source of the rules and messages: kubernetes 1.36 pkg/apis/core/validation (ValidateResourceRequirements,
validatePodResources, ValidatePodResize). Field paths are more precise than upstream's: they name the
resource, and the container that exceeds a pod-level limit.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from pinfold.errors import BadInputError
from pinfold.model.pod import (
    CPU,
    HUGEPAGES_PREFIX,
    MEMORY,
    ContainerKind,
    Pod,
    ResourceList,
    ResourceRequirements,
    aggregate,
    is_hugepages,
    is_pod_level_resource,
)
from pinfold.model.quantity import Quantity, QuantityError
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.qos import pod_qos, qos_class

EPHEMERAL_STORAGE = "ephemeral-storage"
_OVERCOMMITTABLE = (CPU, MEMORY, EPHEMERAL_STORAGE)
_PIDS = "pids"  # a pod-level limit from 1.38 (PerPodPIDLimit), which only the kubelet applies
_RESIZABLE = ("cpu", "memory")


@dataclass(frozen=True, slots=True)
class Violation:
    """One validation error: the field path, its value ("" if there is none to show), and the violated rule."""

    path: str
    value: str
    rule: str

    def __str__(self) -> str:
        return f'{self.path}: Invalid value: "{self.value}": {self.rule}' if self.value else f"{self.path}: {self.rule}"


class InvalidPodError(BadInputError):
    """A pod that the API server would reject. `violations` lists all its validation errors."""

    hint = "correct these fields; the API server would also reject them"

    def __init__(self, pod: Pod, violations: Sequence[Violation]) -> None:
        super().__init__(f"pod {pod.namespaced_name} is invalid: {'; '.join(map(str, violations))}")
        self.violations = tuple(violations)


def require_valid(pod: Pod, *, pod_level_resources: bool) -> None:
    """Raise InvalidPodError if the pod's resources are invalid."""
    if violations := validate_pod(pod, pod_level_resources=pod_level_resources):
        raise InvalidPodError(pod, violations)


def validate_pod(pod: Pod, *, pod_level_resources: bool) -> tuple[Violation, ...]:
    """Return all validation errors in a pod's resources.

    pod: the pod to validate, with API defaults applied by `pinfold.pods.formats.manifests`.
    pod_level_resources: whether the PodLevelResources feature gate is enabled. If not, `.spec.resources` is ignored.
    """
    return tuple(_find_pod_violations(pod, pod_level_resources))


def _find_pod_violations(pod: Pod, pod_level_resources: bool) -> Iterator[Violation]:
    if not any(path.startswith("spec.containers") for path, _ in pod.spec_paths()):
        yield Violation("spec.containers", "", "Required value")
    for path, container in pod.spec_paths():
        yield from _validate_requirements(f"{path}.resources", container.resources, _container_resource_name_error)
    yield from _validate_amounts("spec.overhead", pod.overhead, _container_resource_name_error)
    if pod_level_resources and pod.resources is not None:
        yield from _validate_requirements("spec.resources", pod.resources, _pod_resource_name_error)
        yield from validate_containers_within_pod(pod, pod.resources)


def _validate_requirements(
    path: str, resources: ResourceRequirements, check_name: Callable[[str], str]
) -> Iterator[Violation]:
    yield from _validate_amounts(f"{path}.limits", resources.limits, check_name)
    yield from _validate_amounts(f"{path}.requests", resources.requests, check_name)
    for name, request in resources.requests.items():
        limit = resources.limits.get(name)
        if limit is None:
            if not _is_overcommittable(name):
                yield Violation(f"{path}.limits[{name}]", "", "Limit must be set for non overcommitable resources")
        elif not _is_overcommittable(name) and request != limit:
            yield Violation(f"{path}.requests[{name}]", str(request), f"must be equal to {name} limit of {limit}")
        elif request > limit:
            rule = f"must be less than or equal to {name} limit of {limit}"
            yield Violation(f"{path}.requests[{name}]", str(request), rule)
    named = {*resources.requests, *resources.limits}
    if any(map(is_hugepages, named)) and not named & {CPU, MEMORY}:
        yield Violation(path, "", "HugePages require cpu or memory")


def _is_overcommittable(name: str) -> bool:
    """Return whether a resource is native and is not hugepages. Its request may be fractional, and below its limit."""
    return name in _OVERCOMMITTABLE or "kubernetes.io/" in name


def _validate_amounts(path: str, resources: ResourceList, check_name: Callable[[str], str]) -> Iterator[Violation]:
    for name, amount in resources.items():
        where = f"{path}[{name}]"
        if why := check_name(name):
            yield Violation(where, name, why)
        if amount.number < 0:
            yield Violation(where, str(amount), "must be greater than or equal to 0")
        if is_hugepages(name):
            if not _is_multiple_of_page_size(name, amount):
                yield Violation(where, str(amount), f"{amount} is not positive integer multiple of {name}")
        elif not _is_overcommittable(name) and not amount.is_whole:
            yield Violation(where, str(amount), "must be an integer")


def _is_multiple_of_page_size(hugepage_resource: str, amount: Quantity) -> bool:
    try:
        page = Quantity.parse(hugepage_resource.removeprefix(HUGEPAGES_PREFIX))
    except QuantityError:
        return False
    return page.is_whole and page.number > 0 and amount.value() % page.value() == 0


def _container_resource_name_error(name: str) -> str:
    if "/" not in name:
        known = name in _OVERCOMMITTABLE or is_hugepages(name)
        return "" if known else "must be a standard resource for containers"
    extended = "kubernetes.io/" not in name
    return "doesn't follow extended resource name standard" if extended and name.startswith("requests.") else ""


def _pod_resource_name_error(name: str) -> str:
    return "" if is_pod_level_resource(name) or name == _PIDS else "must be a standard resource for pods"


def validate_containers_within_pod(pod: Pod, pod_resources: ResourceRequirements) -> Iterator[Violation]:
    """Check that the containers' total requests, individual limits and total hugepages limits fit the pod-level resources."""
    for name, total in aggregate((each.kind, each.resources.requests) for each in pod.containers).items():
        if name in pod_resources.requests and total > pod_resources.requests[name]:
            rule = f"must be greater than or equal to aggregate container requests of {total}"
            yield Violation(f"spec.resources.requests[{name}]", str(pod_resources.requests[name]), rule)
    for name, total in aggregate((each.kind, each.resources.limits) for each in pod.containers).items():
        if is_hugepages(name) and name in pod_resources.limits and total > pod_resources.limits[name]:
            rule = f"must be greater than or equal to aggregate container limits of {total}"
            yield Violation(f"spec.resources.limits[{name}]", str(pod_resources.limits[name]), rule)
    for path, container in pod.spec_paths():
        if not path.startswith("spec.containers"):
            continue  # upstream lets an init container's limit exceed the pod's, which caps it anyway
        for name, limit in container.resources.limits.items():
            if name in pod_resources.limits and limit > pod_resources.limits[name]:
                rule = f"must be less than or equal to pod limits of {pod_resources.limits[name]}"
                yield Violation(f"{path}.resources.limits[{name}]", str(limit), rule)


def resize_violations(allocated: Pod, desired: Pod, *, pod_level_resources: bool) -> tuple[Violation, ...]:
    """Return all validation errors of a resize; () if the API server would accept it."""
    return tuple(_find_resize_violations(allocated, desired, pod_level_resources))


def _find_resize_violations(allocated: Pod, desired: Pod, pod_level_resources: bool) -> Iterator[Violation]:
    yield from validate_pod(desired, pod_level_resources=pod_level_resources)
    # The memory limit of a pin is optional, so its manifest may state the QoS class.
    is_pin = is_host_workload(desired.uid)
    before = pod_qos(allocated, pod_level_resources=pod_level_resources)
    after = (pod_qos if is_pin else qos_class)(desired, pod_level_resources=pod_level_resources)
    if before is not after:
        yield Violation("spec", str(after), "Pod QOS Class may not change as a result of resizing")
    old = {container.name: container for container in allocated.containers}
    for path, container in desired.spec_paths():
        had = old[container.name].resources if container.name in old else ResourceRequirements()
        if container.kind is ContainerKind.INIT and container.resources != had:
            yield Violation(f"{path}.resources", "", "resources for non-sidecar init containers are immutable")
        if not is_pin:
            yield from _validate_no_resources_removed(f"{path}.resources", had, container.resources)
    if pod_level_resources and allocated.resources is not None:
        yield from _validate_no_resources_removed(
            "spec.resources", allocated.resources, desired.resources or ResourceRequirements()
        )


def _validate_no_resources_removed(
    path: str, before: ResourceRequirements, after: ResourceRequirements
) -> Iterator[Violation]:
    for name in _RESIZABLE:
        if name in before.limits and name not in after.limits:
            yield Violation(f"{path}.limits", "", "resource limits cannot be removed")
        if name in before.requests and name not in after.requests:
            yield Violation(f"{path}.requests", "", "resource requests cannot be removed")
