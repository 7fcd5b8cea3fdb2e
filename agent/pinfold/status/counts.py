"""Updates the counters for admission decisions and resizes. `pinfold.status.series` defines their names and labels."""

from collections.abc import Iterator

from pinfold.model.cpuset import CPUSet
from pinfold.model.isolation import Isolation
from pinfold.model.pod import ContainerKind, Pod, ResourceList, ResourceRequirements
from pinfold.model.state import Grants
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.observation import Decision, DecisionKind
from pinfold.status.series import Counters
from pinfold.topology.machine import CPUTopology


def count_decision(counters: Counters, decision: Decision, managers: Managers, grants: Grants) -> None:
    """Update the counters for one decision.

    grants: the allocations in effect after the decision.
    """
    requests = exclusive_requests(decision.pod, managers.gates)
    match decision.event:
        case DecisionKind.ADMITTED:
            counters.add("pinfold_decisions_total", outcome="granted")
            _count_requests(counters, managers, requests)
            _count_admission(counters, decision, managers, grants, requests)
        case DecisionKind.REFUSED:
            counters.add("pinfold_decisions_total", outcome="refused")
            counters.add("kubelet_admission_rejections_total", reason=decision.reason)
            counters.add("pinfold_admission_rejections_total", reason=decision.reason)
            _count_requests(counters, managers, requests)
            _count_rejection(counters, decision, managers, requests)
        case DecisionKind.RELEASED:
            counters.add("pinfold_decisions_total", outcome="released")


def _count_requests(counters: Counters, managers: Managers, requests: ExclusiveRequests) -> None:
    if managers.cpu is not None:
        counters.add("kubelet_cpu_manager_pinning_requests_total", len(requests.cpus))
    if managers.memory is not None:
        counters.add("kubelet_memory_manager_pinning_requests_total", len(requests.memory))
    if managers.aligned:
        counters.add("kubelet_topology_manager_admission_requests_total")


def _count_rejection(counters: Counters, decision: Decision, managers: Managers, requests: ExclusiveRequests) -> None:
    source = "pod" if requests.pod_level and managers.effective_scope is TopologyScope.POD else "node"
    if decision.reason == "EmptyPodSharedPoolError":
        counters.add("resource_manager_allocation_errors_total", resource_name=decision.failed_manager, source=source)
        return
    if decision.reason == "TopologyAffinityError":
        counters.add("kubelet_topology_manager_admission_errors_total")
    elif decision.failed_manager == "memory":
        counters.add("kubelet_memory_manager_pinning_errors_total")
        counters.add("resource_manager_allocation_errors_total", resource_name="memory", source=source)
    elif decision.failed_manager == "cpu":
        counters.add("kubelet_cpu_manager_pinning_errors_total")
        counters.add("resource_manager_allocation_errors_total", resource_name="cpu", source=source)
        if decision.reason == "SMTAlignmentError":
            _count_alignment(counters, "physical_cpu", aligned=False)


def _count_admission(
    counters: Counters, decision: Decision, managers: Managers, grants: Grants, requests: ExclusiveRequests
) -> None:
    uid = decision.pod.uid
    pod_level = uid in grants.cpu.pod_entries or uid in grants.memory.pod_entries
    source = "pod" if pod_level else "node"
    for placed in placements(grants, decision.pod, managers.gates):
        if placed.assigned is not None:
            _count_cpu_assignment(counters, managers, placed.assigned, placed.isolation, source)
        if placed.memory:
            own = not pod_level or placed.container in requests.memory
            kind = ("pod_exclusive" if pod_level else "node_exclusive") if own else "pod_shared"
            counters.add("resource_manager_container_assignments", resource_name="memory", assignment_type=kind)
            if own:
                counters.add("resource_manager_allocations_total", resource_name="memory", source=source)


def _count_cpu_assignment(
    counters: Counters, managers: Managers, cpus: CPUSet, isolation: Isolation, source: str
) -> None:
    kind = "pod_shared" if isolation is Isolation.POD else f"{source}_exclusive"
    counters.add("resource_manager_container_assignments", resource_name="cpu", assignment_type=kind)
    if isolation is not Isolation.CONTAINER or managers.cpu is None:
        return
    counters.add("resource_manager_allocations_total", resource_name="cpu", source=source)
    topology = managers.cpu.topology
    if managers.cpu.options.full_pcpus_only:
        _count_alignment(
            counters,
            "physical_cpu",
            aligned=_count_spanned_topology_units(topology, cpus, "core") * topology.cpus_per_core <= len(cpus),
        )
    if managers.topology.name.is_strict:
        _count_alignment(counters, "numa_node", aligned=_count_spanned_topology_units(topology, cpus, "numa") == 1)
    if managers.cpu.options.prefer_uncore:
        _count_alignment(counters, "uncore_cache", aligned=_count_spanned_topology_units(topology, cpus, "uncore") == 1)


def _count_spanned_topology_units(topology: CPUTopology, cpus: CPUSet, level: str) -> int:
    """Return the number of cores, NUMA nodes or uncore caches that the CPUs span."""
    return len({getattr(topology.by_id[cpu], level) for cpu in cpus})


def _count_alignment(counters: Counters, boundary: str, *, aligned: bool) -> None:
    name = "kubelet_container_aligned_compute_resources"
    counters.add(f"{name}_{'count' if aligned else 'failure_count'}", scope="container", boundary=boundary)


class ResizeMetrics:
    """Updates the pod resize metrics. Tracks when each resize started, in order to measure its duration."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._started: dict[str, float] = {}

    def record_decision(self, decision: Decision, now: float) -> None:
        """Update the resize metrics for one decision.

        now: monotonic time in seconds.
        """
        uid = decision.pod.uid
        match decision.event:
            case DecisionKind.RESIZE_REQUESTED if decision.before is not None:
                for resource, requirement, operation in _iter_resource_changes(decision.before, decision.pod):
                    self._counters.add(
                        "kubelet_container_requested_resizes_total",
                        resource=resource,
                        requirement=requirement,
                        operation=operation,
                    )
            case DecisionKind.RESIZE_INFEASIBLE:
                self._counters.add("kubelet_pod_infeasible_resizes_total", reason_detail=decision.reason)
            case DecisionKind.RESIZE_STARTED:
                self._counters.add("pinfold_decisions_total", outcome="resized")
                self._started[uid] = now
                if decision.reason:
                    self._counters.add("kubelet_pod_deferred_accepted_resizes_total", retry_trigger=decision.reason)
            case DecisionKind.RESIZE_COMPLETED | DecisionKind.RESIZE_ERROR:
                started = self._started.pop(uid, None)
                if started is not None:
                    success = "true" if decision.event is DecisionKind.RESIZE_COMPLETED else "false"
                    name = "kubelet_pod_resize_duration_milliseconds"
                    self._counters.observe(name, 1000 * (now - started), success=success)
            case DecisionKind.RELEASED:
                self._started.pop(uid, None)


def _iter_resource_changes(before: Pod, after: Pod) -> Iterator[tuple[str, str, str]]:
    """Yield (resource, requirement, operation) for each changed request or limit of a pod's containers."""
    sizes = {container.name: container.resources for container in before.containers}
    for container in after.containers:
        if container.kind is ContainerKind.INIT:
            continue
        had = sizes.get(container.name, ResourceRequirements())
        for resource in ("cpu", "memory"):
            for requirement, old, new in (
                ("limits", had.limits, container.resources.limits),
                ("requests", had.requests, container.resources.requests),
            ):
                operation = _classify_resize_operation(resource, old, new)
                if operation:
                    yield resource, requirement, operation


def _classify_resize_operation(resource: str, old: ResourceList, new: ResourceList) -> str:
    had, has = old.get(resource), new.get(resource)
    if had == has:
        return ""
    if had is None or has is None:
        return "add" if had is None else "remove"
    return "increase" if has > had else "decrease"
