"""The agent's Prometheus metrics: gauges computed from the state at each scrape, and the counters of `pinfold.status.series`.

The `kubelet_*` and `resource_manager_*` metrics have the kubelet's names, so that its dashboards work. They can be disabled
if the node's kubelet exports them too. The `pinfold_*` metrics are always exported.

Kubernetes 1.37 added the label `priority_bucket` to `kubelet_pod_pending_resizes`. pinfold's metric lacks that label.

Source of the kubelet's names: cm/cpumanager/policy_static.go and pkg/kubelet/metrics/metrics.go of 1.36. The kubelet
increments and decrements its gauges, which can drift (k/k#141261); pinfold computes them from the CPU sets.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Self

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from pinfold import __version__
from pinfold.enforcement.rules.interference import (
    WHOLE_POD,
    InterferenceLevel,
    InterferenceMeasures,
    InterferenceReading,
    NodeInterference,
)
from pinfold.enforcement.rules.verification import EnforcementStatus, NodeVerification
from pinfold.model.cpuset import CPUSet, format_list, union
from pinfold.model.pod import ContainerKind
from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.state import PodPhase, ResizeState, State
from pinfold.occupancy.rules.shortage import REASONS, find_shortages
from pinfold.occupancy.rules.values import PodShortage
from pinfold.podresources.server import PodResourcesCallLabels
from pinfold.policies.memorymanager.missing_memory import Pool
from pinfold.status.series import Counters, Histogram, LabelValues, MetricDefinition
from pinfold.support.servers.health import SourceHealth
from pinfold.support.servers.routes import Request, Response, Route
from pinfold.topology.machine import Machine
lazy from pinfold.status.node_view import NodeView

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

type Labels = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class NodeMetricsInput:
    """A snapshot of the node from which the gauges are computed."""

    state: State  # the published state
    machine: Machine
    ready: bool
    sources: Mapping[str, SourceHealth] = frozendict()  # pod and device sources, by name
    rejected: int = 0  # currently rejected pods
    missing_memory: Mapping[Pool, int] = frozendict()  # allocated bytes that are taken
    mispinned: int = 0  # cgroups that differed from their allocation at the last check
    watchers: int = 0  # clients of the node service
    misaligned: int = 0  # pods whose devices are not NUMA-aligned with their CPUs
    nri_enabled: bool = False
    nri_connected: bool = False  # the runtime notifies the agent before containers start
    started_unpinned: int = 0  # running exclusive containers that started before their cpuset was applied
    verification: NodeVerification = field(default_factory=NodeVerification)
    paused: bool = False  # also true while the node is released
    released: bool = False
    interference: NodeInterference = field(default_factory=NodeInterference)
    has_startup_taint: bool = False
    problems: Sequence[Problem] = ()  # those of `pinfold status`
    shortages: Collection[PodShortage] = ()

    @classmethod
    def of(cls, view: NodeView) -> Self:
        """Return what a published view says. It knows nothing about the agent's connections, or about interference."""
        return cls(
            view.marked_state,
            view.managers.machine,
            view.ready,
            rejected=len(view.rejected),
            mispinned=view.mispinned,
            missing_memory=view.missing_memory,
            misaligned=len(view.misaligned),
            started_unpinned=sum(map(len, view.late_starts.values())),
            verification=view.verification,
            paused=view.paused,
            released=view.released,
            problems=view.list_problems(),
            shortages=find_shortages(view.managers, view.state).values(),
        )


def _kubelet_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the kubelet's CPU Manager and pod resize gauges."""
    state, machine = snapshot.state, snapshot.machine
    static = state.policy.cpu_policy == "static"
    held = state.grants.cpu.held
    pool = len(state.grants.cpu.default - state.policy.reserved_cpus) if static else 0
    yield build_gauge_family(
        "kubelet_cpu_manager_shared_pool_size_millicores",
        "Size of the shared pool in millicores, excluding reserved CPUs.",
        [({}, 1000 * pool)],
    )
    yield build_gauge_family(
        "kubelet_cpu_manager_exclusive_cpu_allocation_count", "Exclusively allocated CPUs.", [({}, len(held))]
    )
    yield build_gauge_family(
        "kubelet_cpu_manager_allocation_per_numa",
        "Exclusively allocated CPUs per NUMA node.",
        [
            ({"numa_node": str(node)}, len(held & CPUSet(mask)))
            for node, mask in machine.topology.numa_masks.items()
            if static
        ],
    )
    resizes = Counter(record.resize.state for record in state.pods.values())
    yield build_gauge_family(
        "kubelet_pod_pending_resizes",
        "Pods with a deferred or infeasible resize.",
        [
            ({"reason": "deferred"}, resizes[ResizeState.DEFERRED]),
            ({"reason": "infeasible"}, resizes[ResizeState.INFEASIBLE]),
        ],
    )
    in_progress = resizes[ResizeState.IN_PROGRESS] + resizes[ResizeState.ERROR]
    yield build_gauge_family(
        "kubelet_pod_in_progress_resizes", "Pods whose resize is allocated but not yet actuated.", [({}, in_progress)]
    )


def _pinfold_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the `pinfold_*` metrics that are computed from the snapshot, except those for interference."""
    yield from _agent_gauges(snapshot)
    yield from _pod_gauges(snapshot)
    yield from _connection_gauges(snapshot)
    yield from _enforcement_metrics(snapshot)
    yield from _allocation_gauges(snapshot)


def _agent_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    yield build_gauge_family(
        "pinfold_build_info",
        "Always 1. The version label contains the agent's version.",
        [({"version": __version__}, 1)],
    )
    yield build_gauge_family(
        "pinfold_ready", "1 if all readiness checks pass, otherwise 0.", [({}, int(snapshot.ready))]
    )
    yield build_gauge_family(
        "pinfold_state_generation",
        "Generation of the current state, which increases with every change.",
        [({}, snapshot.state.generation)],
    )


def _pod_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the numbers of pods, and of what is wrong with them."""
    records = snapshot.state.pods.values()
    phases = Counter(record.phase for record in records)
    yield build_gauge_family(
        "pinfold_pods",
        "Pods admitted to this node, by phase.",
        [({"phase": str(phase)}, phases[phase]) for phase in PodPhase],
    )
    marked = [
        ({"mark": "unplaced"}, sum(record.unplaced is not None for record in records)),
        ({"mark": "degraded"}, sum(record.degraded is not None for record in records)),
        ({"mark": "misaligned"}, snapshot.misaligned),
    ]
    yield build_gauge_family(
        "pinfold_marked_pods",
        "Pods that lack the exclusive resources they requested (unplaced), lack their size or break a policy (degraded), "
        "or are not known to be NUMA-aligned with their devices (misaligned).",
        marked,
    )
    yield build_gauge_family("pinfold_refused_pods", "Pods that are currently rejected.", [({}, snapshot.rejected)])
    kinds = Counter(problem.kind for problem in snapshot.problems)
    yield build_gauge_family(
        "pinfold_problems",
        "Problems that `pinfold status` lists, by kind.",
        [({"kind": str(kind)}, kinds[kind]) for kind in ProblemKind],
    )
    resizes = Counter(record.resize.state for record in records)
    yield build_gauge_family(
        "pinfold_resizes",
        "Pods with an unfinished resize, by resize state.",
        [({"state": str(each)}, resizes[each]) for each in ResizeState if each is not ResizeState.NONE],
    )
    shortages = Counter(shortage.reason for shortage in snapshot.shortages)
    yield build_gauge_family(
        "pinfold_shortages",
        "Pods with fewer exclusive CPUs or less pinned memory than they were granted, by reason. "
        "ResizeDoesNotFit and PinsKept count the resizes that the kubelet has accepted and that are not pinned.",
        [({"reason": reason}, shortages[reason]) for reason in REASONS],
    )
    yield build_gauge_family(
        "pinfold_mispinned_cgroups",
        "Cgroups whose settings did not match their allocation at the last check.",
        [({}, snapshot.mispinned)],
    )


def _connection_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the gauges of the agent's clients, its sources, the runtime and the Node."""
    yield build_gauge_family(
        "pinfold_node_service_watchers", "Open watch streams of the node service.", [({}, snapshot.watchers)]
    )
    yield from _source_gauges(snapshot.sources)
    yield build_gauge_family(
        "pinfold_nri_enabled", "1 if enforcement.nri is configured, otherwise 0.", [({}, int(snapshot.nri_enabled))]
    )
    text = "1 if the agent is connected to the runtime through NRI, so that containers start only after their cpuset is applied."
    yield build_gauge_family("pinfold_nri_connected", text, [({}, int(snapshot.nri_connected))])
    text = "1 if the agent's Node has the startup taint, which keeps new pods off it."
    yield build_gauge_family("pinfold_startup_taint", text, [({}, int(snapshot.has_startup_taint))])


def _enforcement_metrics(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the metrics that show whether the workloads get their allocations."""
    text = "Running exclusive containers that started before their cpuset was applied."
    yield build_gauge_family("pinfold_containers_started_unpinned", text, [({}, snapshot.started_unpinned)])
    counts = snapshot.verification.count_by_outcome(snapshot.state)
    yield build_gauge_family(
        "pinfold_containers",
        "Running containers, by whether the kernel enforces their allocation.",
        [({"enforcement": each.name.lower()}, counts[each]) for each in EnforcementStatus],
    )
    tables = snapshot.state.grants.memory.machine
    missing = {(1 << node, resource): 0 for node, numa in tables.items() for resource in numa.memory}
    missing.update(snapshot.missing_memory)
    yield build_gauge_family(
        "pinfold_numa_memory_shortage_bytes",
        "Allocated but unused memory that a NUMA node, or a group of them, cannot provide. Page cache counts as free.",
        [({"numa_node": format_list(nodes), "type": resource}, size) for (nodes, resource), size in missing.items()],
    )
    pins = snapshot.verification.pins
    text = "Services of `pinfold pin` whose unit has failed."
    yield build_gauge_family("pinfold_pin_failed_units", text, [({}, pins.failed_units)])
    text = "Processes that the OOM killer has killed in the slices of `pinfold pin`."
    yield build_counter_family("pinfold_pin_oom_kills_total", text, [({}, pins.total_oom_kills)])
    reasons = {
        "no_backend": bool(snapshot.verification.disabled),
        "paused": snapshot.paused and not snapshot.released,
        "released": snapshot.released,
    }
    text = "1 if pinning is disabled for all containers (no_backend, released) or for new pods (paused)."
    yield build_gauge_family(
        "pinfold_not_enforced", text, [({"reason": name}, int(on)) for name, on in reasons.items()]
    )


def _allocation_gauges(snapshot: NodeMetricsInput) -> Iterator[Metric]:
    """Yield the gauges of the allocated and the free CPUs and memory."""
    state, grants = snapshot.state, snapshot.state.grants
    held = grants.cpu.held
    levels = {
        ("cpu", "container"): sum(map(len, grants.cpu.entries.values())),
        ("cpu", "pod"): len(grants.cpu.pod_entries),
        ("memory", "container"): sum(map(len, grants.memory.entries.values())),
        ("memory", "pod"): len(grants.memory.pod_entries),
    }
    yield build_gauge_family(
        "pinfold_grants",
        "Current allocations, by resource and level (container or pod).",
        [({"resource_name": resource, "level": level}, count) for (resource, level), count in levels.items()],
    )
    yield build_gauge_family(
        "pinfold_numa_cpus",
        "Online CPUs per NUMA node, by state: held (exclusively allocated), reserved or free.",
        _numa_cpu_samples(snapshot, held),
    )
    yield build_gauge_family(
        "pinfold_numa_memory_bytes",
        "Memory and hugepages per NUMA node under the Static memory policy, by state: held (allocated), free or system_reserved.",
        _numa_memory_samples(state),
    )
    yield build_gauge_family(
        "pinfold_bubble_idle_cpus",
        "CPUs that are allocated at the pod level but that none of the pod's containers can use.",
        [({}, _count_idle_pod_level_cpus(state))],
    )
    leaked = snapshot.machine.topology.all - grants.cpu.default - held - state.policy.reserved_cpus
    leaks = len(leaked - snapshot.machine.isolated) if state.policy.cpu_policy == "static" else 0
    yield build_gauge_family(
        "pinfold_leaked_cpus",
        "CPUs that are not shared, reserved or allocated. Any value above 0 indicates a bug.",
        [({}, leaks)],
    )


_INTERFERENCE_HELP = frozendict(
    lost="Time during which a container or pod was runnable while other tasks ran on its exclusive CPUs.",
    others="CPU time that other tasks and interrupts used on exclusive CPUs, summed over the CPUs.",
    steal="CPU time that the hypervisor took from exclusive CPUs, summed over the CPUs.",
)


def _interference_metrics(snapshot: NodeMetricsInput, *, pod_names: bool) -> Iterator[Metric]:
    """Yield the interference metrics of running containers and pods with exclusive CPUs. Unknown values are omitted."""
    owners: dict[tuple[tuple[str, str], ...], InterferenceReading] = {}  # keyed by label set, which must be unique
    for pod, name, reading in snapshot.interference.iter_readings(snapshot.state, snapshot.verification):
        labels = {"cpus": str(reading.cpus), "level": "pod" if name == WHOLE_POD else "container"}
        if pod_names:  # Prometheus uses `namespace`, `pod` and `container` for the agent's own pod
            labels |= {"pod_namespace": pod.namespace, "pod_name": pod.name, "container_name": name}
        owners[tuple(labels.items())] = reading
    for index, measure in enumerate(InterferenceMeasures._fields):
        totals = [(dict(key), total) for key, each in owners.items() if (total := each.totals[index]) is not None]
        yield build_counter_family(f"pinfold_interference_{measure}_seconds_total", _INTERFERENCE_HELP[measure], totals)
    levels = {key: each.level for key, each in owners.items()}
    yield build_gauge_family(
        "pinfold_interference_disturbed",
        "1 if interference on the exclusive CPUs reached a threshold in the last minute; absent if unknown.",
        [
            (dict(key), int(each is InterferenceLevel.DISTURBED))
            for key, each in levels.items()
            if each is not InterferenceLevel.UNKNOWN
        ],
    )
    counts = Counter(levels.values())
    yield build_gauge_family(
        "pinfold_interference_owners",
        "Running containers and pods with exclusive CPUs, by interference level in the last minute.",
        [({"state": str(each)}, counts[each]) for each in InterferenceLevel],
    )


def _source_gauges(sources: Mapping[str, SourceHealth]) -> Iterator[Metric]:
    readable = [({"source": name}, int(each.readable)) for name, each in sources.items()]
    ages = [({"source": name}, each.age_seconds) for name, each in sources.items() if each.age_seconds is not None]
    yield build_gauge_family(
        "pinfold_source_readable",
        "1 if a pod source or the upstream PodResources server is readable, otherwise 0.",
        readable,
    )
    yield build_gauge_family(
        "pinfold_source_age_seconds",
        "Time since a pod source or the upstream PodResources server last responded.",
        ages,
    )


def _numa_cpu_samples(snapshot: NodeMetricsInput, allocated: CPUSet) -> Iterator[tuple[Labels, float]]:
    reserved = snapshot.state.policy.reserved_cpus - allocated
    for node, mask in snapshot.machine.topology.numa_masks.items():
        cpus = CPUSet(mask)
        parts = {"held": cpus & allocated, "reserved": cpus & reserved, "free": cpus - allocated - reserved}
        for part, ids in parts.items():
            yield {"numa_node": str(node), "state": part}, len(ids)


def _numa_memory_samples(state: State) -> Iterator[tuple[Labels, float]]:
    for node, tables in sorted(state.grants.memory.machine.items()):
        for kind, table in sorted(tables.memory.items()):
            parts = {"held": table.reserved, "free": table.free, "system_reserved": table.system_reserved}
            for part, size in parts.items():
                yield {"numa_node": str(node), "type": kind, "state": part}, size


def _count_idle_pod_level_cpus(state: State) -> int:
    idle = CPUSet()
    for uid, pod_cpus in state.grants.cpu.pod_entries.items():
        record, entries = state.pods.get(uid), state.grants.cpu.entries.get(uid, {})
        # A regular init container releases its CPUs, but its entry remains for the lifetime of the pod.
        done = {one.name for one in record.pod.containers if one.kind is ContainerKind.INIT} if record else set()
        idle |= pod_cpus - union(cpus for name, cpus in entries.items() if name not in done)
    return len(idle)


def build_gauge_family(name: str, help_text: str, samples: Iterable[tuple[Labels, float]]) -> Metric:
    """Build a gauge family from (labels, value) pairs."""
    family = GaugeMetricFamily(name, help_text)
    for labels, value in samples:
        family.add_sample(name, dict(labels), value)
    return family


class NodeCollector(Collector):
    """The Prometheus collector of the agent's metrics.

    get_snapshot: returns a snapshot of the node; called at every scrape, from another thread.
    get_call_counts: returns the call counts of the PodResources server.
    kubelet_names: include the metrics that have the kubelet's names.
    pod_names: add pod name labels to the interference metrics.
    """

    def __init__(
        self,
        get_snapshot: Callable[[], NodeMetricsInput],
        counters: Counters,
        get_call_counts: Callable[[], Mapping[PodResourcesCallLabels, int]],
        *,
        kubelet_names: bool,
        pod_names: bool = False,
    ) -> None:
        self._observe = get_snapshot
        self._counters = counters
        self._calls = get_call_counts
        self._kubelet_names = kubelet_names
        self._pod_names = pod_names

    def collect(self) -> Iterator[Metric]:
        snapshot, calls = self._observe(), self._calls()
        yield from _pinfold_gauges(snapshot)
        yield from _interference_metrics(snapshot, pod_names=self._pod_names)
        yield _podresources_calls_counter(calls)
        yield from (family for family in counter_families(self._counters) if family.name.startswith("pinfold_"))
        if self._kubelet_names:
            yield from _kubelet_gauges(snapshot)
            yield from _kubelet_podresources_counters(calls)
            yield from (family for family in counter_families(self._counters) if not family.name.startswith("pinfold_"))


def _podresources_calls_counter(call_counts: Mapping[PodResourcesCallLabels, int]) -> Metric:
    samples = [
        (
            {
                "client_group": kind.client_group,
                "server_api_version": kind.api_version,
                "method": kind.method,
                "code": kind.code,
            },
            count,
        )
        for kind, count in call_counts.items()
    ]
    return build_counter_family(
        "pinfold_podresources_calls_total",
        "PodResources calls, by client group, API version, method and gRPC status code.",
        samples,
    )


def _kubelet_podresources_counters(call_counts: Mapping[PodResourcesCallLabels, int]) -> Iterator[Metric]:
    """Yield the kubelet's PodResources counters. As in the kubelet, rate-limited calls are not counted."""
    served = [(kind, count) for kind, count in call_counts.items() if kind.code != "RESOURCE_EXHAUSTED"]

    def count_calls(version: str, method: str = "", *, errors: bool = False) -> int:
        return sum(
            count
            for kind, count in served
            if kind.api_version == version and method in ("", kind.method) and not (errors and kind.code == "OK")
        )

    name = "kubelet_pod_resources_endpoint_requests_total"
    by_version = [({"server_api_version": version}, count_calls(version)) for version in ("v1", "v1alpha1")]
    yield build_counter_family(name, "PodResources requests, by API version.", by_version)
    suffixes = {"List": "list", "Get": "get", "GetAllocatableResources": "get_allocatable"}
    for method, suffix in suffixes.items():
        for what, count in (
            ("requests", count_calls("v1", method)),
            ("errors", count_calls("v1", method, errors=True)),
        ):
            name = f"kubelet_pod_resources_endpoint_{what}_{suffix}"
            yield build_counter_family(
                name, f"Number of PodResources {method} {what}.", [({"server_api_version": "v1"}, count)]
            )


def counter_families(counters: Counters) -> Iterator[Metric]:
    """Yield the metric families of all counters and histograms."""
    for series, values in counters.totals():
        for name in filter(None, (series.name, series.alias)):
            yield build_counter_family(
                name, series.help, [(_label_names_to_values(series, key), count) for key, count in values.items()]
            )
    for series, histograms in counters.histograms():
        yield _build_histogram_family(series, histograms)


def _label_names_to_values(definition: MetricDefinition, values: LabelValues) -> Labels:
    return dict(zip(definition.labels, values, strict=True))


def _build_histogram_family(definition: MetricDefinition, values: Mapping[LabelValues, Histogram]) -> Metric:
    family = HistogramMetricFamily(definition.name, definition.help, labels=list(definition.labels))
    bounds = [f"{bound:g}" for bound in definition.buckets] + ["+Inf"]
    for key, histogram in values.items():
        below, buckets = 0, []
        for bound, count in zip(bounds, histogram.counts, strict=True):
            below += count
            buckets.append((bound, float(below)))
        family.add_metric(key, buckets=buckets, sum_value=histogram.total)
    return family


def build_counter_family(name: str, help_text: str, samples: Iterable[tuple[Labels, float]]) -> Metric:
    """Build a counter metric family with exactly this name; prometheus-client's own class would append `_total`."""
    family = Metric(name, help_text, "counter")
    for labels, value in samples:
        family.add_sample(name, dict(labels), value)
    return family


def metrics_route(collector: Collector) -> Route:
    """Return a route that serves the collector's metrics in the Prometheus text format 0.0.4."""

    def serve_metrics(_: Request) -> Response:
        return Response(format_metrics(collector.collect()), CONTENT_TYPE)

    return serve_metrics


def format_metrics(families: Iterable[Metric]) -> str:
    """Format metric families in the Prometheus text format, without changing their names.

    prometheus-client's own writer appends `_total` to every counter, but several of the kubelet's counters lack that suffix.
    """
    return "".join(*_format_family_lines(family) for family in families)


def _format_family_lines(family: Metric) -> Iterator[str]:
    name = family.samples[0].name if family.type == "counter" and family.samples else family.name
    yield format_family_header(name, family.type, family.documentation)
    for sample in family.samples:
        if not sample.name.endswith("_created"):  # an OpenMetrics sample that prometheus-client's own collectors add
            yield format_sample_line(sample.name, format_label_set(sample.labels), sample.value)


def format_metric_family(name: str, metric_type: str, help_text: str, samples: Iterable[tuple[str, float]]) -> str:
    """Format a metric family from (formatted labels, value) pairs, without building an object per sample."""
    return format_family_header(name, metric_type, help_text) + "".join(
        [format_sample_line(name, labels, value) for labels, value in samples]
    )


def format_family_header(name: str, metric_type: str, help_text: str) -> str:
    """Format the HELP and TYPE lines of a metric family."""
    return f"# HELP {name} {_escape_text(help_text)}\n# TYPE {name} {metric_type}\n"


def format_sample_line(name: str, labels: str, value: float) -> str:
    """Format one sample line, given its formatted labels."""
    return f"{name}{labels} {_format_number(value)}\n"


def format_label_set(labels: Mapping[str, str]) -> str:
    """Format labels as {name="value",...}. Return an empty string if there are no labels."""
    if not labels:
        return ""
    pairs = (f'{name}="{_escape_text(value, quoted=True)}"' for name, value in labels.items())
    return "{" + ",".join(pairs) + "}"


def _escape_text(text: str, *, quoted: bool = False) -> str:
    text = text.replace("\\", "\\\\").replace("\n", "\\n")
    return text.replace('"', '\\"') if quoted else text


def _format_number(value: float) -> str:
    value = float(value)
    return str(int(value)) if value.is_integer() else repr(value)
