"""The definitions and values of the agent's counters and histograms.

Gauges are in `pinfold.status.metrics`, which computes them from the state at every scrape so that they cannot drift.
Sources of the kubelet's names and labels: pkg/kubelet/metrics/metrics.go of 1.36, and k/k#138770 for the 1.37 names.
"""

import threading
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product

OTHER = "Other"  # the kubelet's label value for any reason that it does not list

_ALIGNMENT = frozendict(scope=("container", "pod"), boundary=("physical_cpu", "numa_node", "uncore_cache"))
_SOURCE = frozendict(resource_name=("cpu", "memory"), source=("node", "pod"))
_KUBELET_REASONS = (
    "TopologyAffinityError",
    "UnexpectedAdmissionError",
    "OutOfcpu",
    "OutOfmemory",
    "OutOfephemeral-storage",
    "OutOfpods",
    "InvalidNodeInfo",
    "PodFeatureUnsupported",
    "PodLevelResourcesNotSupported",
    "UnexpectedPredicateFailureType",
    "UnknownReason",
    OTHER,
)
_PINFOLD_REASONS = ("SMTAlignmentError", "EmptyPodSharedPoolError", "OverQueue", *_KUBELET_REASONS)
_INFEASIBLE = (
    "feature_gate_off",
    "plr_feature_gate_off",
    "swap_limitation",
    "guaranteed_pod_cpu_manager_static_policy",
    "guaranteed_pod_memory_manager_static_policy",
    OTHER,
)
_RETRY = ("pod_resized", "pod_updated", "pods_added", "pods_removed", "pod_terminated", "periodic_retry")
_RESIZE = frozendict(
    resource=("cpu", "memory"),
    requirement=("limits", "requests"),
    operation=("add", "remove", "increase", "decrease"),
)
_RESIZE_MS = (10, 50, 100, 500, 1000, 2000, 5000, 10000, 20000, 30000, 60000, 120000, 300000, 600000)
_TARGET = frozendict(target=("spool", "kubernetes", "queues", "accountant"))
_ADMISSION_MS = tuple(0.05 * 2**n for n in range(15))
_SECONDS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5)


@dataclass(frozen=True, slots=True)
class MetricDefinition:
    """The definition of a counter, or of a histogram if it has buckets."""

    name: str
    help: str
    # All values of each label, so that every series exists from the start and rate() works. An unlisted value is
    # counted as OTHER if the label has that value.
    labels: Mapping[str, Sequence[str]] = frozendict()
    buckets: tuple[float, ...] = ()  # upper bounds, ascending
    alias: str = ""  # the name of this metric in another kubelet version


SERIES = (
    MetricDefinition("kubelet_cpu_manager_pinning_requests_total", "Allocation requests for exclusive CPUs."),
    MetricDefinition("kubelet_cpu_manager_pinning_errors_total", "Failed allocation requests for exclusive CPUs."),
    MetricDefinition("kubelet_memory_manager_pinning_requests_total", "Allocation requests for NUMA-pinned memory."),
    MetricDefinition(
        "kubelet_memory_manager_pinning_errors_total", "Failed allocation requests for NUMA-pinned memory."
    ),
    MetricDefinition(
        "kubelet_topology_manager_admission_requests_total", "Admission requests that required NUMA alignment."
    ),
    MetricDefinition(
        "kubelet_topology_manager_admission_errors_total",
        "Admission requests whose resources could not be NUMA-aligned.",
    ),
    MetricDefinition(
        "kubelet_topology_manager_admission_duration_ms",
        "Duration of pod admission in milliseconds.",
        buckets=_ADMISSION_MS,
    ),
    MetricDefinition(
        "kubelet_container_aligned_compute_resources_count",
        "Allocations that are aligned to the hardware boundary named in the boundary label.",
        _ALIGNMENT,
    ),
    MetricDefinition(
        "kubelet_container_aligned_compute_resources_failure_count",
        "Allocations that could not be aligned to the hardware boundary named in the boundary label.",
        _ALIGNMENT,
    ),
    MetricDefinition(
        "resource_manager_allocations_total",
        "Exclusive allocations, by resource and source (the node, or a pod-level allocation).",
        _SOURCE,
        alias="kubelet_resource_manager_allocations_total",
    ),
    MetricDefinition(
        "resource_manager_allocation_errors_total",
        "Failed exclusive allocations, by resource and source (the node, or a pod-level allocation).",
        _SOURCE,
        alias="kubelet_resource_manager_allocation_errors_total",
    ),
    MetricDefinition(
        "resource_manager_container_assignments",
        "Admitted containers, by resource and assignment type.",
        {"resource_name": ("cpu", "memory"), "assignment_type": ("node_exclusive", "pod_exclusive", "pod_shared")},
        alias="kubelet_resource_manager_container_assignments",
    ),
    MetricDefinition(
        "kubelet_admission_rejections_total", "Pod admission rejections, by reason.", {"reason": _KUBELET_REASONS}
    ),
    MetricDefinition(
        "kubelet_container_requested_resizes_total", "Requested changes to container requests and limits.", _RESIZE
    ),
    MetricDefinition(
        "kubelet_pod_resize_duration_milliseconds",
        "Time taken to actuate a pod resize, in milliseconds.",
        {"success": ("true", "false")},
        _RESIZE_MS,
    ),
    MetricDefinition(
        "kubelet_pod_infeasible_resizes_total", "Infeasible resizes, by reason.", {"reason_detail": _INFEASIBLE}
    ),
    MetricDefinition(
        "kubelet_pod_deferred_accepted_resizes_total",
        "Deferred resizes that were later accepted, by retry trigger.",
        {"retry_trigger": _RETRY},
    ),
    MetricDefinition(
        "pinfold_admission_rejections_total",
        "Pod admission rejections, by reason. "
        "Also lists SMTAlignmentError and EmptyPodSharedPoolError, which the kubelet's metric counts as Other.",
        {"reason": _PINFOLD_REASONS},
    ),
    MetricDefinition(
        "pinfold_decisions_total",
        "Pod decisions, by outcome: granted (admitted), refused (rejected), released or resized.",
        {"outcome": ("granted", "refused", "released", "resized")},
    ),
    MetricDefinition(
        "pinfold_decision_duration_seconds",
        "Time taken to make a decision, including the state write.",
        buckets=_SECONDS,
    ),
    MetricDefinition(
        "pinfold_isolation_gap_seconds",
        "Longest time that an exclusive CPU was shared with other containers during a cgroup update.",
        buckets=_SECONDS,
    ),
    MetricDefinition(
        "pinfold_state_write_duration_seconds", "Time taken to write the state to disk.", buckets=_SECONDS
    ),
    MetricDefinition(
        "pinfold_drift_repairs_total",
        "Cgroup settings restored after another program changed them, by the program suspected of making the change. "
        "A resize does not count.",
        {"writer": ("systemd", "kernel", "unknown")},
    ),
    MetricDefinition(
        "pinfold_container_starts_total",
        "Container starts seen through NRI, by outcome. `held` counts each rejected CreateContainer call. "
        "`unknown` (no pod source reported the pod), `late` and `failed` count containers that started unpinned.",
        {"outcome": ("pinned", "shared", "unplaced", "held", "unknown", "late", "failed")},
    ),
    MetricDefinition(
        "pinfold_starts_before_neighbors_total",
        "Containers that started before the busy agent had moved other pods off their CPUs, "
        "or had given more NUMA nodes to the pods whose memory they could take.",
    ),
    MetricDefinition(
        "pinfold_start_wait_seconds",
        "Time that a container start waited for its cpuset to be applied.",
        buckets=_SECONDS,
    ),
    MetricDefinition(
        "pinfold_evictions_total",
        "Eviction requests, by outcome. A PodDisruptionBudget usually causes `refused`. After `failed`, the result is unknown.",
        {"outcome": ("evicted", "gone", "refused", "failed")},
    ),
    MetricDefinition(
        "pinfold_reclaim_evictions_total",
        "Pods that were evicted for a pod of another queue (`queues.reclaim`), by the rule that allowed it.",
        {"rule": ("MaintainFairShare", "GuaranteeDeservedQuota", "InQuotaQueuePriority")},
    ),
    MetricDefinition("pinfold_reports_total", "Occupancy reports delivered.", _TARGET),
    MetricDefinition("pinfold_report_failures_total", "Occupancy reports that could not be delivered.", _TARGET),
    MetricDefinition(
        "pinfold_reports_dropped_total", "Occupancy reports dropped because they were not consumed in time.", _TARGET
    ),
    MetricDefinition(
        "pinfold_report_delay_seconds",
        "Time from observing a change to delivering its occupancy report.",
        _TARGET,
        _SECONDS,
    ),
    MetricDefinition(
        "pinfold_state_write_failures_total",
        "Failed writes of the state file. A decision that cannot be saved is not applied.",
    ),
)

type LabelValues = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Histogram:
    """The observations of one histogram."""

    counts: tuple[int, ...]  # per bucket; the last bucket counts values above all bounds
    total: float = 0.0  # sum of the observed values


class Counters:
    """The values of counters and histograms since the process started. Thread-safe."""

    def __init__(self, definitions: Sequence[MetricDefinition] = SERIES) -> None:
        self._lock = threading.Lock()
        self._series = {each.name: each for each in definitions}
        self._counters: dict[str, dict[LabelValues, int]] = {}
        self._histograms: dict[str, dict[LabelValues, Histogram]] = {}
        for each in definitions:
            label_sets = list(product(*each.labels.values()))
            if each.buckets:
                empty = Histogram((0,) * (len(each.buckets) + 1))
                self._histograms[each.name] = dict.fromkeys(label_sets, empty)
            else:
                self._counters[each.name] = dict.fromkeys(label_sets, 0)

    def add(self, name: str, count: int = 1, /, **labels: str) -> None:
        """Increment a counter.

        Raises KeyError if the metric, a label or a label value is not defined.
        """
        key = self._resolve_label_values(name, labels)
        with self._lock:
            self._counters[name][key] += count

    def observe(self, name: str, value: float, /, **labels: str) -> None:
        """Record a value in a histogram. The value must use the unit in the metric's name, such as seconds.

        Raises KeyError if the metric, a label or a label value is not defined.
        """
        key, bucket = self._resolve_label_values(name, labels), bisect_left(self._series[name].buckets, value)
        with self._lock:
            old = self._histograms[name][key]
            counts = (*old.counts[:bucket], old.counts[bucket] + 1, *old.counts[bucket + 1 :])
            self._histograms[name][key] = Histogram(counts, old.total + value)

    def totals(self) -> list[tuple[MetricDefinition, dict[LabelValues, int]]]:
        """Return each counter with its values by label set, in definition order."""
        with self._lock:
            return [(self._series[name], dict(values)) for name, values in self._counters.items()]

    def histograms(self) -> list[tuple[MetricDefinition, dict[LabelValues, Histogram]]]:
        """Return each histogram with its values by label set, in definition order."""
        with self._lock:
            return [(self._series[name], dict(values)) for name, values in self._histograms.items()]

    def _resolve_label_values(self, name: str, labels: Mapping[str, str]) -> LabelValues:
        known = self._series[name].labels
        if labels.keys() != known.keys():
            raise KeyError(f"metric {name} requires labels {sorted(known)}, but got {sorted(labels)}")
        return tuple(
            labels[one] if labels[one] in values or OTHER not in values else OTHER for one, values in known.items()
        )
