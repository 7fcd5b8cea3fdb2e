"""Metrics: computed from the state at the scrape, under the kubelet's names, types and labels."""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.parser import text_string_to_metric_families

from pinfold.checkpoints.formats.kubelet.cpu_manager import cpu_state, read_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.memory_manager import memory_state, read_memory_checkpoint
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container, ContainerKind, Pod
from pinfold.model.state import (
    CPUState,
    Grants,
    MemoryState,
    MemoryTable,
    NUMANodeState,
    PodPhase,
    PodProblem,
    PodRecord,
    PolicyInForce,
    Resize,
    ResizeState,
    State,
)
from pinfold.podresources.server import PodResourcesCallLabels
from pinfold.status.metrics import (
    CONTENT_TYPE,
    NodeCollector,
    NodeMetricsInput,
    build_gauge_family,
    format_metrics,
    metrics_route,
)
from pinfold.status.series import SERIES, Counters
from pinfold.support.servers.routes import Request
from pinfold.topology.machine import Machine, RawCPU, discover
from tests.harness.states import EPOCH

EIGHT = Machine(discover(RawCPU(cpu, cpu // 2, cpu // 4, cpu // 4, cpu // 4) for cpu in range(8)), {}, {})
Samples = Mapping[tuple[str, frozenset[tuple[str, str]]], float]


def state(default: str = "0-7", reserved: str = "0-1", pod_entries: dict[str, str] | None = None, **held: str) -> State:
    """Return a static-policy state on eight CPUs, in which the containers of pod u1 have these CPUs."""
    return State(
        EPOCH,
        policy=PolicyInForce("static", reserved_cpus=CPUSet.parse(reserved)),
        grants=Grants(
            CPUState(
                CPUSet.parse(default),
                {"u1": {name: CPUSet.parse(cpus) for name, cpus in held.items()}} if held else {},
                {uid: CPUSet.parse(cpus) for uid, cpus in (pod_entries or {}).items()},
            )
        ),
    )


def scrape(
    observed: State,
    counters: Counters | None = None,
    calls: Mapping[PodResourcesCallLabels, int] | None = None,
    *,
    kubelet_names: bool = True,
    machine: Machine = EIGHT,
) -> str:
    """The text of one scrape."""
    registry = CollectorRegistry()
    registry.register(
        NodeCollector(
            lambda: NodeMetricsInput(observed, machine, True),
            counters or Counters(),
            lambda: calls or {},
            kubelet_names=kubelet_names,
        )
    )
    response = metrics_route(registry)(Request("/metrics"))
    assert response.content_type == CONTENT_TYPE
    assert isinstance(response.body, str)
    return response.body


def samples(text: str) -> Samples:
    """Parse a scrape into values by (name, labels)."""
    found = {}
    for line in text.splitlines():
        if not line.startswith("#"):
            name, labels, value = re.fullmatch(r"([a-zA-Z_:]+)(?:\{(.*)\})? (\S+)", line).groups()  # type: ignore[union-attr]
            key = name, frozenset(re.findall(r'(\w+)="([^"]*)"', labels or ""))
            assert key not in found, f"twice: {line}"
            found[key] = float(value)
    return found


def value(text: str, name: str, **labels: str) -> float:
    return samples(text)[name, frozenset(labels.items())]


def test_shared_pool_and_exclusive_cpu_gauges_are_computed_from_cpusets() -> None:
    text = scrape(state("0-1,6-7", main="2-3", side="4-5"))
    assert value(text, "kubelet_cpu_manager_shared_pool_size_millicores") == 2000
    assert value(text, "kubelet_cpu_manager_exclusive_cpu_allocation_count") == 4
    assert value(text, "kubelet_cpu_manager_allocation_per_numa", numa_node="0") == 2
    assert value(text, "kubelet_cpu_manager_allocation_per_numa", numa_node="1") == 2


def test_cpus_reused_from_init_container_are_counted_once() -> None:
    text = scrape(state("0-1,6-7", init="2-5", app="2-5"))
    assert value(text, "kubelet_cpu_manager_exclusive_cpu_allocation_count") == 4


def test_empty_machine_reports_zero_allocations_for_every_numa_node() -> None:
    text = scrape(state())
    assert value(text, "kubelet_cpu_manager_shared_pool_size_millicores") == 6000
    assert value(text, "kubelet_cpu_manager_allocation_per_numa", numa_node="1") == 0


def test_cpu_policy_none_has_no_shared_pool_or_numa_series() -> None:
    text = scrape(State(EPOCH, grants=Grants(CPUState(CPUSet.parse("0-7")))))
    assert value(text, "kubelet_cpu_manager_shared_pool_size_millicores") == 0
    assert "allocation_per_numa{" not in text
    assert value(text, "pinfold_leaked_cpus") == 0


@given(st.integers(0, 255), st.integers(0, 255), st.integers(0, 255), st.integers(0, 3))
def test_allocated_reserved_and_free_cpus_add_up_to_online_cpus(
    held: int, pod_cpus: int, default: int, reserved: int
) -> None:
    text = scrape(
        state(str(CPUSet(default)), str(CPUSet(reserved)), {"u2": str(CPUSet(pod_cpus))}, main=str(CPUSet(held)))
    )
    for node in "01":
        parts = [value(text, "pinfold_numa_cpus", numa_node=node, state=part) for part in ("held", "reserved", "free")]
        assert sum(parts) == 4


def test_cpu_missing_from_all_pools_is_counted_as_leaked() -> None:
    assert value(scrape(state("0-1,6-7", main="2-3")), "pinfold_leaked_cpus") == 2
    assert value(scrape(state("2-7", "0-1")), "pinfold_leaked_cpus") == 0  # strict reservation


def test_unusable_cpus_of_pod_level_allocation_are_counted_as_idle() -> None:
    containers = (Container("init", ContainerKind.INIT), Container("app"))
    held = state("0-1", pod_entries={"u1": "2-7"}, init="4-5", app="2-3")
    with_pod = State(
        EPOCH, policy=held.policy, grants=held.grants, pods={"u1": PodRecord(Pod("u1", "p", containers=containers))}
    )
    assert value(scrape(with_pod), "pinfold_bubble_idle_cpus") == 4
    assert value(scrape(with_pod), "pinfold_grants", resource_name="cpu", level="pod") == 1
    assert value(scrape(with_pod), "pinfold_grants", resource_name="cpu", level="container") == 2


def test_memory_is_reported_per_numa_node_and_memory_type() -> None:
    tables = {"memory": MemoryTable(100, 10, 90, 30, 60), "hugepages-2Mi": MemoryTable(8, 0, 8, 8, 0)}
    text = scrape(State(EPOCH, grants=Grants(memory=MemoryState({1: NUMANodeState(1, 2, tables)}))))
    found = {part: value(text, "pinfold_numa_memory_bytes", numa_node="1", type="memory", state=part)
             for part in ("held", "free", "system_reserved")}  # fmt: skip
    assert found == {"held": 30, "free": 60, "system_reserved": 10}
    assert value(text, "pinfold_numa_memory_bytes", numa_node="1", type="hugepages-2Mi", state="held") == 8


def test_gauges_report_pod_and_resize_counts() -> None:
    records = {
        "a": PodRecord(Pod("a", "a"), resize=Resize(ResizeState.DEFERRED)),
        "b": PodRecord(Pod("b", "b"), resize=Resize(ResizeState.INFEASIBLE), phase=PodPhase.RUNNING),
        "c": PodRecord(Pod("c", "c"), resize=Resize(ResizeState.ERROR), degraded=PodProblem("CPUOffline", "gone")),
        "d": PodRecord(Pod("d", "d"), resize=Resize(ResizeState.IN_PROGRESS), unplaced=PodProblem("NoRoom", "full")),
    }
    text = scrape(State(EPOCH, pods=records))
    assert value(text, "kubelet_pod_pending_resizes", reason="deferred") == 1
    assert value(text, "kubelet_pod_pending_resizes", reason="infeasible") == 1
    assert value(text, "kubelet_pod_in_progress_resizes") == 2
    assert value(text, "pinfold_pods", phase="admitted") == 3
    assert value(text, "pinfold_marked_pods", mark="unplaced") == 1
    assert value(text, "pinfold_marked_pods", mark="degraded") == 1


def test_renamed_series_are_served_under_both_names() -> None:
    counters = Counters()
    counters.add("resource_manager_allocations_total", 3, resource_name="cpu", source="pod")
    text = scrape(state(), counters)
    for name in ("resource_manager_allocations_total", "kubelet_resource_manager_allocations_total"):
        assert value(text, name, resource_name="cpu", source="pod") == 3
        assert value(text, name, resource_name="memory", source="node") == 0


def test_every_label_set_is_initialized_at_startup() -> None:
    text = scrape(state())
    assert value(text, "kubelet_container_aligned_compute_resources_count", scope="pod", boundary="uncore_cache") == 0
    assert value(text, "kubelet_admission_rejections_total", reason="TopologyAffinityError") == 0
    assert value(text, "pinfold_admission_rejections_total", reason="SMTAlignmentError") == 0
    assert value(text, "kubelet_pod_resize_duration_milliseconds_count", success="false") == 0


def test_unknown_rejection_reason_is_counted_as_other() -> None:
    counters = Counters()
    counters.add("kubelet_admission_rejections_total", reason="SMTAlignmentError")
    counters.add("pinfold_admission_rejections_total", reason="SMTAlignmentError")
    text = scrape(state(), counters)
    assert value(text, "kubelet_admission_rejections_total", reason="Other") == 1
    assert value(text, "pinfold_admission_rejections_total", reason="SMTAlignmentError") == 1


@pytest.mark.parametrize(
    ("name", "labels"),
    [
        ("no_such_series", {}),
        ("kubelet_admission_rejections_total", {}),
        ("kubelet_cpu_manager_pinning_errors_total", {"reason": "x"}),
        ("resource_manager_allocations_total", {"resource_name": "cpu", "source": "moon"}),
    ],
)
def test_rejects_undefined_metric(name: str, labels: dict[str, str]) -> None:
    with pytest.raises(KeyError):
        Counters().add(name, **labels)


def test_a_histogram_has_cumulative_buckets_with_inclusive_bounds() -> None:
    counters = Counters()
    for millis in (0.05, 0.06, 1000):
        counters.observe("kubelet_topology_manager_admission_duration_ms", millis)
    text = scrape(state(), counters)
    name = "kubelet_topology_manager_admission_duration_ms"
    bounds = [dict(labels)["le"] for found, labels in samples(text) if found == f"{name}_bucket"]
    assert " ".join(bounds) == "0.05 0.1 0.2 0.4 0.8 1.6 3.2 6.4 12.8 25.6 51.2 102.4 204.8 409.6 819.2 +Inf"
    assert [value(text, f"{name}_bucket", le=le) for le in ("0.05", "0.1", "819.2", "+Inf")] == [1, 2, 2, 3]
    assert value(text, f"{name}_count") == 3
    assert value(text, f"{name}_sum") == pytest.approx(1000.11)


CALLS = {
    PodResourcesCallLabels("default", "v1", "List", "OK"): 5,
    PodResourcesCallLabels("dcgm", "v1", "List", "OK"): 2,
    PodResourcesCallLabels("dcgm", "v1", "List", "RESOURCE_EXHAUSTED"): 100,
    PodResourcesCallLabels("default", "v1", "Get", "OK"): 3,
    PodResourcesCallLabels("default", "v1", "Get", "UNKNOWN"): 1,
    PodResourcesCallLabels("default", "v1alpha1", "List", "OK"): 4,
}


def test_podresources_call_counters_follow_kubelet_semantics() -> None:
    text = scrape(state(), calls=CALLS)
    prefix = "kubelet_pod_resources_endpoint"
    assert value(text, f"{prefix}_requests_total", server_api_version="v1") == 11
    assert value(text, f"{prefix}_requests_total", server_api_version="v1alpha1") == 4
    found = {name: value(text, f"{prefix}_{name}", server_api_version="v1") for name in (
        "requests_list", "requests_get", "requests_get_allocatable", "errors_list", "errors_get", "errors_get_allocatable",
    )}  # fmt: skip
    assert list(found.values()) == [7, 4, 0, 0, 1, 0]
    assert value(
        text,
        "pinfold_podresources_calls_total",
        client_group="dcgm",
        server_api_version="v1",
        method="List",
        code="RESOURCE_EXHAUSTED",
    ) == 100  # fmt: skip


def test_kubelet_metric_names_can_be_disabled() -> None:
    names = {name for name, _ in samples(scrape(state(), calls=CALLS, kubelet_names=False))}
    assert names
    assert all(name.startswith("pinfold_") for name in names)


def test_prometheus_parser_accepts_output() -> None:
    text = scrape(state("0-1", main="2-7"), calls=CALLS)
    families = list(text_string_to_metric_families(text))
    assert sum(len(family.samples) for family in families) == len(samples(text))


def test_process_metrics_can_be_exported() -> None:
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    text = format_metrics(registry.collect())
    assert declared_metrics(text)["process_cpu_seconds_total"][0] == "counter"
    assert value(text, "process_resident_memory_bytes") > 0


def test_metric_names_and_help_texts_pass_promtool_lint_rules() -> None:
    for name, (kind, help_text) in declared_metrics(scrape(state(), calls=CALLS)).items():
        assert help_text
        if name.startswith("pinfold_"):
            assert (kind == "counter") == name.endswith("_total")
            assert not name.endswith(("_count", "_sum", "_bucket"))
            assert not re.search(r"_(milliseconds|ms|minutes|kb|counter|gauge)(_|$)", name)


def declared_metrics(text: str) -> dict[str, tuple[str, str]]:
    """Return the (type, help) of each metric by name."""
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M))
    helps = dict(re.findall(r"^# HELP (\S+) (.*)$", text, re.M))
    assert types.keys() == helps.keys()
    return {name: (types[name], helps[name]) for name in types}


@given(st.text(max_size=20), st.text(max_size=20))
def test_newlines_in_labels_and_help_text_are_escaped(label: str, help_text: str) -> None:
    text = format_metrics([build_gauge_family("x", help_text, [({"l": label}, 1.5)])])
    (family,) = text_string_to_metric_families(text)
    assert len(re.findall("\n", text)) == 3
    assert [(sample.labels, sample.value) for sample in family.samples] == [({"l": label}, 1.5)]


def test_metric_names_are_unique() -> None:
    names = [name for series in SERIES for name in (series.name, series.alias) if name]
    assert len(names) == len(set(names))


RESOURCE_SERIES = re.compile(
    r"kubelet_(cpu_manager|memory_manager|topology_manager|container_aligned|container_requested|admission_rej|pod_)|"
    "resource_manager"
)


def label_names_except(labels: Iterable[tuple[str, str]], *names: str) -> frozenset[str]:
    return frozenset(name for name, _ in labels if name not in names)


@pytest.mark.shared
def test_metric_types_labels_and_buckets_match_real_kubelet(shared_dir: Path) -> None:
    ours = scrape(state(), calls=CALLS)
    our_types = {name: kind for name, (kind, _) in declared_metrics(ours).items()}
    our_labels = {(name, label_names_except(labels)) for name, labels in samples(ours)}
    our_buckets = {(name, dict(labels).get("le")) for name, labels in samples(ours)}
    excerpts = list((shared_dir / "samples" / "kubelet").glob("*/metrics-excerpt.txt"))
    assert excerpts
    for excerpt in excerpts:
        text = "".join(line for line in excerpt.read_text().splitlines(True) if RESOURCE_SERIES.search(line))
        for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.M):
            assert our_types[name] == kind, name
        for name, labels in samples(text):
            assert (name, label_names_except(labels)) in our_labels
            assert (name, dict(labels).get("le")) in our_buckets


@pytest.mark.shared
def test_gauge_values_match_real_kubelet_for_same_state(shared_dir: Path) -> None:
    node = shared_dir / "samples" / "kubelet" / "vm-v2-2numa-smt"
    grants = Grants(
        cpu_state(read_cpu_checkpoint((node / "cpu_manager_state").read_bytes())),
        memory_state(read_memory_checkpoint((node / "memory_manager_state").read_bytes())),
    )
    policy = PolicyInForce("static", reserved_cpus=CPUSet.parse("0-1"))
    ours = samples(scrape(State(EPOCH, policy=policy, grants=grants)))
    theirs = samples((node / "metrics-excerpt.txt").read_text())
    gauges = [
        key for key in theirs if re.search(r"shared_pool_size|exclusive_cpu_allocation|allocation_per_numa", key[0])
    ]
    assert len(gauges) == 4
    assert {key: ours[key] for key in gauges} == {key: theirs[key] for key in gauges}
