"""The agent's metrics for Prometheus: gauges computed from the state at every scrape, and the counters of `agent.serve.series`.

`kubelet_*` and `resource_manager_*` series carry the kubelet's names so that its dashboards work; they are left out on a
node whose kubelet serves them itself. `pinfold_*` are always there.

Source of the kubelet's names: cm/cpumanager/policy_static.go and pkg/kubelet/metrics/metrics.go of 1.36. The kubelet adds and
subtracts (and lets drift, k/k#141261); here the sets themselves are counted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from prometheus_client.core import GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector
from prometheus_client.samples import Sample

from agent import __version__
from agent.model.cpuset import CPUSet, union
from agent.model.machine import Machine
from agent.model.pod import ContainerKind
from agent.model.state import PodPhase, ResizeState, State
from agent.policy.cgroups.interference import WHOLE_POD, Amounts, Interference, Level, Reading
from agent.policy.cgroups.verification import Outcome, Verification
from agent.serve.health import SourceHealth
from agent.serve.podresources import CallKind
from agent.serve.routes import Request, Response, Route
from agent.serve.series import Counters, Histogram, LabelValues, Series

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels = Mapping[str, str]


@dataclass(frozen=True, slots=True)
class GaugedNode:
    """The input of the gauges."""

    state: State  # in force
    machine: Machine
    ready: bool
    sources: Mapping[str, SourceHealth] = field(default_factory=dict)  # of pods and devices, by name
    refused: int = 0  # pods that are wanted here and were refused
    mispinned: int = 0  # cgroups that the last check found with other values than they should have
    watchers: int = 0  # clients of the node service
    misaligned: int = 0  # pods whose devices are far from their CPUs
    nri_enabled: bool = False
    nri_connected: bool = False  # the runtime tells of containers before they start
    started_unpinned: int = 0  # running exclusive containers that started before their cpuset was applied
    verification: Verification = field(default_factory=Verification)
    paused: bool = False  # also while released
    released: bool = False
    interference: Interference = field(default_factory=Interference)


def _kubelet_gauges(observed: GaugedNode) -> Iterator[Metric]:
    """The gauges of the kubelet's CPU manager and of its pods' resizes."""
    state, machine = observed.state, observed.machine
    static = state.policy.cpu_policy == "static"
    held = state.grants.cpu.held
    pool = len(state.grants.cpu.default - state.policy.reserved_cpus) if static else 0
    yield gauge(
        "kubelet_cpu_manager_shared_pool_size_millicores",
        "Shared pool without the reserved CPUs, in thousandths of a CPU.",
        [({}, 1000 * pool)],
    )
    yield gauge("kubelet_cpu_manager_exclusive_cpu_allocation_count", "CPUs held exclusively.", [({}, len(held))])
    yield gauge(
        "kubelet_cpu_manager_allocation_per_numa",
        "CPUs held exclusively, per NUMA node.",
        [
            ({"numa_node": str(node)}, len(held & CPUSet(mask)))
            for node, mask in machine.topology.numa_masks.items()
            if static
        ],
    )
    resizes = Counter(record.resize.state for record in state.pods.values())
    yield gauge(
        "kubelet_pod_pending_resizes",
        "Resizes that wait or can never be granted.",
        [
            ({"reason": "deferred"}, resizes[ResizeState.DEFERRED]),
            ({"reason": "infeasible"}, resizes[ResizeState.INFEASIBLE]),
        ],
    )
    in_progress = resizes[ResizeState.IN_PROGRESS] + resizes[ResizeState.ERROR]
    yield gauge(
        "kubelet_pod_in_progress_resizes", "Resizes that are granted and not in force yet.", [({}, in_progress)]
    )


def _own_gauges(observed: GaugedNode) -> Iterator[Metric]:
    """What the node holds, per NUMA node and in all."""
    state = observed.state
    grants, records = state.grants, state.pods.values()
    phases = Counter(record.phase for record in records)
    held = state.grants.cpu.held
    yield gauge("pinfold_build_info", "Always 1; the version is a label.", [({"version": __version__}, 1)])
    yield gauge("pinfold_ready", "Whether every readiness check is fine.", [({}, int(observed.ready))])
    yield gauge("pinfold_state_generation", "Generation of the state in force.", [({}, state.generation)])
    yield gauge(
        "pinfold_pods", "Pods that hold a place here.", [({"phase": str(phase)}, phases[phase]) for phase in PodPhase]
    )
    marked = [
        ({"mark": "unplaced"}, sum(record.unplaced is not None for record in records)),
        ({"mark": "degraded"}, sum(record.degraded is not None for record in records)),
        ({"mark": "misaligned"}, observed.misaligned),
    ]
    yield gauge(
        "pinfold_marked_pods", "Pods with less than they asked for or were granted, or far from their devices.", marked
    )
    yield gauge("pinfold_refused_pods", "Pods that are wanted here and were refused.", [({}, observed.refused)])
    resizes = Counter(record.resize.state for record in records)
    yield gauge(
        "pinfold_resizes",
        "Pods by how far their resize has come.",
        [({"state": str(each)}, resizes[each]) for each in ResizeState if each is not ResizeState.NONE],
    )
    yield gauge(
        "pinfold_mispinned_cgroups",
        "Cgroups that the last check found with other values than they should have.",
        [({}, observed.mispinned)],
    )
    yield gauge("pinfold_node_service_watchers", "Clients that watch the node service.", [({}, observed.watchers)])
    yield from _sources(observed.sources)
    yield gauge("pinfold_nri_enabled", "Whether enforcement.nri is configured.", [({}, int(observed.nri_enabled))])
    text = "Whether the runtime tells of containers through NRI before they start."
    yield gauge("pinfold_nri_connected", text, [({}, int(observed.nri_connected))])
    text = "Running exclusive containers that started before their cpuset was applied."
    yield gauge("pinfold_containers_started_unpinned", text, [({}, observed.started_unpinned)])
    counts = observed.verification.counts(observed.state)
    yield gauge(
        "pinfold_containers",
        "Running containers by whether the kernel enforces their allocation.",
        [({"enforcement": each.name.lower()}, counts[each]) for each in Outcome],
    )
    reasons = {
        "no_backend": bool(observed.verification.disabled),
        "paused": observed.paused and not observed.released,
        "released": observed.released,
    }
    text = "Whether the node pins no container (no_backend, released) or no new pod (paused)."
    yield gauge("pinfold_not_enforced", text, [({"reason": name}, int(on)) for name, on in reasons.items()])
    levels = {
        ("cpu", "container"): sum(map(len, grants.cpu.entries.values())),
        ("cpu", "pod"): len(grants.cpu.pod_entries),
        ("memory", "container"): sum(map(len, grants.memory.entries.values())),
        ("memory", "pod"): len(grants.memory.pod_entries),
    }
    yield gauge(
        "pinfold_grants",
        "Grants in force, of containers and of whole pods (pod-level resources).",
        [({"resource_name": resource, "level": level}, count) for (resource, level), count in levels.items()],
    )
    yield gauge("pinfold_numa_cpus", "Online CPUs by what they are used for.", _numa_cpus(observed, held))
    yield gauge(
        "pinfold_numa_memory_bytes", "Memory under the memory manager by what it is used for.", _numa_memory(state)
    )
    yield gauge(
        "pinfold_bubble_idle_cpus",
        "Pod-level CPUs that no container of the pod may use.",
        [({}, _idle_pod_cpus(state))],
    )
    leaked = observed.machine.topology.all - grants.cpu.default - held - state.policy.reserved_cpus
    leaks = len(leaked - observed.machine.isolated) if state.policy.cpu_policy == "static" else 0
    yield gauge(
        "pinfold_leaked_cpus", "CPUs that are in no set of the state; always 0 unless there is a bug.", [({}, leaks)]
    )


_INTERFERENCE_HELP = {
    "lost": "Time in which the owner of exclusive CPUs was runnable while other tasks ran there.",
    "others": "CPU time that other tasks and interrupts used on exclusive CPUs.",
    "steal": "CPU time that the hypervisor took from exclusive CPUs.",
}


def _interference(observed: GaugedNode, *, pod_names: bool) -> Iterator[Metric]:
    """The series of each running owner of exclusive CPUs. A measure that is unknown has no series."""
    owners: dict[tuple[tuple[str, str], ...], Reading] = {}  # by labels, which must be unique
    if not observed.released:
        for pod, name, reading in observed.interference.readings(observed.state, observed.verification):
            labels = {"cpus": str(reading.cpus), "level": "pod" if name == WHOLE_POD else "container"}
            if pod_names:  # Prometheus uses `namespace`, `pod` and `container` for the agent's own pod
                labels |= {"pod_namespace": pod.namespace, "pod_name": pod.name, "container_name": name}
            owners[tuple(labels.items())] = reading
    for index, measure in enumerate(Amounts._fields):
        totals = [(dict(key), total) for key, each in owners.items() if (total := each.totals[index]) is not None]
        yield counter(f"pinfold_interference_{measure}_seconds_total", _INTERFERENCE_HELP[measure], totals)
    levels = {key: each.level for key, each in owners.items()}
    yield gauge(
        "pinfold_interference_disturbed",
        "Whether the owner of exclusive CPUs was disturbed during the last minute; absent if that is unknown.",
        [(dict(key), int(each is Level.DISTURBED)) for key, each in levels.items() if each is not Level.UNKNOWN],
    )
    counts = Counter(levels.values())
    yield gauge(
        "pinfold_interference_owners",
        "Running containers and pods with exclusive CPUs, by their interference during the last minute.",
        [({"state": str(each)}, counts[each]) for each in Level],
    )


def _sources(sources: Mapping[str, SourceHealth]) -> Iterator[Metric]:
    readable = [({"source": name}, int(each.readable)) for name, each in sources.items()]
    ages = [({"source": name}, each.age_seconds) for name, each in sources.items() if each.age_seconds is not None]
    yield gauge("pinfold_source_readable", "Whether a pod source can be read now.", readable)
    yield gauge("pinfold_source_age_seconds", "Time since a pod source's last sign of life.", ages)


def _numa_cpus(observed: GaugedNode, held: CPUSet) -> Iterator[tuple[Labels, float]]:
    reserved = observed.state.policy.reserved_cpus - held
    for node, mask in observed.machine.topology.numa_masks.items():
        cpus = CPUSet(mask)
        parts = {"held": cpus & held, "reserved": cpus & reserved, "free": cpus - held - reserved}
        for part, ids in parts.items():
            yield {"numa_node": str(node), "state": part}, len(ids)


def _numa_memory(state: State) -> Iterator[tuple[Labels, float]]:
    for node, tables in sorted(state.grants.memory.machine.items()):
        for kind, table in sorted(tables.memory.items()):
            parts = {"held": table.reserved, "free": table.free, "system_reserved": table.system_reserved}
            for part, size in parts.items():
                yield {"numa_node": str(node), "type": kind, "state": part}, size


def _idle_pod_cpus(state: State) -> int:
    idle = CPUSet()
    for uid, pod_cpus in state.grants.cpu.pod_entries.items():
        record, entries = state.pods.get(uid), state.grants.cpu.entries.get(uid, {})
        # An ordinary init container gives its CPUs back, yet keeps its entry for the life of the pod.
        done = {one.name for one in record.pod.containers if one.kind is ContainerKind.INIT} if record else set()
        idle |= pod_cpus - union(cpus for name, cpus in entries.items() if name not in done)
    return len(idle)


def gauge(name: str, text: str, samples: Iterable[tuple[Labels, float]]) -> Metric:
    """A family of type gauge: (labels, value) each."""
    family = GaugeMetricFamily(name, text)
    for labels, value in samples:
        family.add_sample(name, dict(labels), value)
    return family


class NodeCollector(Collector):
    """Register in a prometheus_client.CollectorRegistry.

    observe: called at every scrape, from another thread. calls: of the PodResources server. kubelet_names: include the series
    with the kubelet's names. pod_names: label the series of interference with the names of pods.
    """

    def __init__(
        self,
        observe: Callable[[], GaugedNode],
        counters: Counters,
        calls: Callable[[], Mapping[CallKind, int]],
        *,
        kubelet_names: bool,
        pod_names: bool = False,
    ) -> None:
        self._observe = observe
        self._counters = counters
        self._calls = calls
        self._kubelet_names = kubelet_names
        self._pod_names = pod_names

    def collect(self) -> Iterator[Metric]:
        observed, calls = self._observe(), self._calls()
        yield from _own_gauges(observed)
        yield from _interference(observed, pod_names=self._pod_names)
        yield _calls(calls)
        yield from (family for family in tallied(self._counters) if family.name.startswith("pinfold_"))
        if self._kubelet_names:
            yield from _kubelet_gauges(observed)
            yield from _kubelet_calls(calls)
            yield from (family for family in tallied(self._counters) if not family.name.startswith("pinfold_"))


def _calls(calls: Mapping[CallKind, int]) -> Metric:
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
        for kind, count in calls.items()
    ]
    return counter("pinfold_podresources_calls_total", "PodResources calls by client group and answer.", samples)


def _kubelet_calls(calls: Mapping[CallKind, int]) -> Iterator[Metric]:
    """The kubelet counts a call when its method begins: one that the rate limit refuses is in none of these."""
    served = [(kind, count) for kind, count in calls.items() if kind.code != "RESOURCE_EXHAUSTED"]

    def total(version: str, method: str = "", *, errors: bool = False) -> int:
        return sum(
            count
            for kind, count in served
            if kind.api_version == version and method in ("", kind.method) and not (errors and kind.code == "OK")
        )

    name = "kubelet_pod_resources_endpoint_requests_total"
    by_version = [({"server_api_version": version}, total(version)) for version in ("v1", "v1alpha1")]
    yield counter(name, "PodResources calls by API version.", by_version)
    suffixes = {"List": "list", "Get": "get", "GetAllocatableResources": "get_allocatable"}
    for method, suffix in suffixes.items():
        for what, count in (("requests", total("v1", method)), ("errors", total("v1", method, errors=True))):
            name = f"kubelet_pod_resources_endpoint_{what}_{suffix}"
            yield counter(name, f"PodResources {method}: {what}.", [({"server_api_version": "v1"}, count)])


def tallied(counters: Counters) -> Iterator[Metric]:
    """Every counter and histogram."""
    for series, values in counters.totals():
        for name in filter(None, (series.name, series.alias)):
            yield counter(name, series.help, [(_named(series, key), count) for key, count in values.items()])
    for series, histograms in counters.histograms():
        yield _histogram(series, histograms)


def _named(series: Series, values: LabelValues) -> Labels:
    return dict(zip(series.labels, values, strict=True))


def _histogram(series: Series, values: Mapping[LabelValues, Histogram]) -> Metric:
    family = HistogramMetricFamily(series.name, series.help, labels=list(series.labels))
    bounds = [f"{bound:g}" for bound in series.buckets] + ["+Inf"]
    for key, histogram in values.items():
        below, buckets = 0, []
        for bound, count in zip(bounds, histogram.counts, strict=True):
            below += count
            buckets.append((bound, float(below)))
        family.add_metric(key, buckets=buckets, sum_value=histogram.total)
    return family


def counter(name: str, text: str, samples: Iterable[tuple[Labels, float]]) -> Metric:
    """A family of type counter whose samples have exactly this name (prometheus-client's own class adds `_total`)."""
    family = Metric(name, text, "counter")
    for labels, value in samples:
        family.add_sample(name, dict(labels), value)
    return family


def metrics_route(collector: Collector) -> Route:
    """/metrics: the metrics of `collector` (a CollectorRegistry, say) in Prometheus' text format 0.0.4."""

    def metrics(_: Request) -> Response:
        return Response(write_metrics(collector.collect()), CONTENT_TYPE)

    return metrics


def write_metrics(families: Iterable[Metric]) -> str:
    """The families as text, under exactly the names of their samples.

    prometheus-client's own writer renames every counter to `..._total`, and several of the kubelet's do not end so.
    """
    return "".join(line + "\n" for family in families for line in _lines(family))


def _lines(family: Metric) -> Iterator[str]:
    name = family.samples[0].name if family.type == "counter" and family.samples else family.name
    yield f"# HELP {name} {_escape(family.documentation)}"
    yield f"# TYPE {name} {family.type}"
    for sample in family.samples:
        if not sample.name.endswith("_created"):  # an OpenMetrics extra of prometheus-client's own collectors
            yield f"{sample.name}{_labels(sample)} {_number(sample.value)}"


def family_text(name: str, kind: str, text: str, samples: Iterable[tuple[str, float]]) -> str:
    """One family whose samples all have its name, by the text of their labels; for families of thousands of samples."""
    return family_head(name, kind, text) + "".join([sample_text(name, labels, value) for labels, value in samples])


def family_head(name: str, kind: str, text: str) -> str:
    """The two lines before a family's samples."""
    return f"# HELP {name} {_escape(text)}\n# TYPE {name} {kind}\n"


def sample_text(name: str, labels: str, value: float) -> str:
    """One sample's line, by the text of its labels."""
    return f"{name}{labels} {_number(value)}\n"


def _labels(sample: Sample) -> str:
    return label_text(sample.labels)


def label_text(labels: Mapping[str, str]) -> str:
    """Labels with their values, as they stand between name and number."""
    if not labels:
        return ""
    pairs = (f'{name}="{_escape(value, quoted=True)}"' for name, value in labels.items())
    return "{" + ",".join(pairs) + "}"


def _escape(text: str, *, quoted: bool = False) -> str:
    text = text.replace("\\", "\\\\").replace("\n", "\\n")
    return text.replace('"', '\\"') if quoted else text


def _number(value: float) -> str:
    value = float(value)
    return str(int(value)) if value.is_integer() else repr(value)
