"""Tests of pod admission on one node: the resulting allocations and the rejection reasons."""

from dataclasses import replace
from typing import Any

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Container, Pod
from pinfold.model.state import CPUState, Grants, MemoryBlock
from pinfold.policies.allocation.scopes import admit, check_minimum_shared_pool
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.grants import container_started, fresh, remove
from pinfold.policies.rejection import AllocationError
from pinfold.policies.topologymanager.devices import DeviceHints
from pinfold.policies.topologymanager.hints import Hint
from pinfold.topology.machine import CPUTopology
from tests.harness.nodes import GIB, PODS_ON, admitted, cpus_of, memory_of, named, node, outcome
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.policies.cpu_machines import drawn, regular

T4 = regular(4)
T6 = regular(6)
T8S = regular(8, smt=2)
T8N2 = regular(8, numa=2)
U16 = regular(16, smt=2, cache_cores=4)


def cpu_and_memory(cpus: str, memory: str = "1Gi") -> str:
    return f"cpu={cpus} memory={memory}"


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        pytest.param(
            named("p", guaranteed("2")), "p/app=1-2 shared=0,3-7", id="a Guaranteed pod with whole CPUs gets them"
        ),
        pytest.param(named("p", guaranteed("1500m")), "shared=0-7", id="a fraction runs in the shared pool"),
        pytest.param(named("p", guaranteed("2000m")), "p/app=1-2 shared=0,3-7", id="2000m is 2"),
        pytest.param(
            named("p", app(cpu_and_memory("2"), "cpu=3 memory=1Gi")), "shared=0-7", id="a Burstable pod shares"
        ),
        pytest.param(named("p", app()), "shared=0-7", id="a BestEffort pod shares"),
        pytest.param(
            named("p", init(cpu_and_memory("3"), cpu_and_memory("3")), guaranteed("2")),
            "p/init=1-3 p/app=1-2 shared=0,4-7",
            id="an app container reuses what the init container had",
        ),
        pytest.param(
            named(
                "p",
                init(cpu_and_memory("4"), cpu_and_memory("4")),
                sidecar(cpu_and_memory("2"), cpu_and_memory("2")),
                guaranteed("2"),
            ),
            "p/init=1-4 p/sidecar=1-2 p/app=3-4 shared=0,5-7",
            id="a sidecar's CPUs are not reused (kubernetes#119447)",
        ),
        pytest.param(
            named("p", guaranteed("8")),
            "UnexpectedAdmissionError: Allocate failed due to not enough cpus available to satisfy request: "
            "requested=8, available=7, which is unexpected",
            id="reserved CPUs are never allocated",
        ),
    ],
)
def test_admission_allocates_exclusive_cpus_to_eligible_containers(pod: Pod, expected: str) -> None:
    managers = node(regular(8))
    assert outcome(admit(managers, fresh(managers), pod)) == expected


def test_rejection_for_too_few_free_cpus_has_a_hint() -> None:
    managers = node(T4)
    verdict = admit(managers, fresh(managers), named("p", guaranteed("4")))
    assert verdict.hint == "request fewer CPUs, or wait for other pods to terminate"


def test_rejection_leaves_allocations_unchanged() -> None:
    managers = node(T4)
    grants = admitted(managers, named("a", guaranteed("1")))
    verdict = admit(managers, grants, named("b", guaranteed("1"), guaranteed("2", name="second")))
    assert not verdict.admitted
    assert verdict.grants is grants


def test_already_allocated_pod_skips_capacity_checks() -> None:
    """kubernetes#129078: with full-pcpus-only and nothing free, the running pod is not rejected."""
    managers = node(T8S, cpu_options={"full-pcpus-only": "true"})
    pod = named("p", guaranteed("6"))
    grants = admitted(managers, pod)
    again = admit(managers, grants, pod)
    assert again.admitted
    assert again.grants is grants
    assert again.claims == exclusive_requests(pod, managers.gates)


@pytest.mark.parametrize(
    ("count", "expected"),
    [
        ("3", "SMT Alignment Error: requested 3 cpus not multiple cpus per core = 2"),
        (
            "8",
            (
                "SMT Alignment Error: not enough free physical CPUs: "
                "available physical CPUs = 6, requested CPUs = 8, CPUs per core = 2"
            ),
        ),
    ],
)
def test_full_pcpus_only_rejection_includes_cpu_counts(count: str, expected: str) -> None:
    managers = node(T8S, cpu_options={"full-pcpus-only": "true"})
    verdict = admit(managers, fresh(managers), named("p", guaranteed(count)))
    assert (verdict.reason, verdict.message) == ("SMTAlignmentError", expected)


def test_full_pcpus_only_handles_mixed_core_sizes_on_hybrid_cpu() -> None:
    """kubernetes#140495: one thread of a two-thread core is reserved, so no CPU of that core is allocated."""
    managers = node(drawn("0+1 2+3 4 5 6 7 8 9"), cpu_options={"full-pcpus-only": "true"})
    grants = admitted(managers, named("p", guaranteed("8")))
    assert grants.cpu.entries["p"]["app"] == CPUSet.parse("2-9")
    refused = admit(managers, grants, named("q", guaranteed("1")))
    assert refused.reason in ("SMTAlignmentError", "UnexpectedAdmissionError")


def test_topology_policy_decides_whether_pod_may_span_numa_nodes() -> None:
    """kubernetes#84597: three NUMA nodes have two of six CPUs free each, and the pod requests four."""
    held = named("held", *(guaranteed(count, name=f"c{index}") for index, count in enumerate(("3", "4", "4"))))
    for policy, expected in (
        ("restricted", "TopologyAffinityError: Resources cannot be allocated with Topology locality"),
        ("best-effort", "held/c0=1-3 held/c1=6-9 held/c2=12-15 p/app=4-5,10-11 shared=0,16-17"),
    ):
        managers = node(regular(18, numa=3), topology_policy=policy)
        grants = admitted(managers, held)
        got = outcome(admit(managers, grants, named("p", guaranteed("4"))))
        assert got.startswith(expected), policy


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_shared_container_is_admitted_without_free_cpus(scope: str) -> None:
    managers = node(T4, topology_policy="restricted", topology_scope=scope)
    pod = named("p", guaranteed("3"), guaranteed("500m", name="side"))
    assert cpus_of(admitted(managers, pod)) == "p/app=1-3 shared=0"


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_single_cpu_request_produces_topology_hints(scope: str) -> None:
    managers = node(T8N2, memory_policy="Static", topology_policy="restricted", topology_scope=scope)
    grants = admitted(managers, named("first", guaranteed("3")), named("p", guaranteed("1", "1Gi")))
    assert cpus_of(grants).startswith("first/app=1-3 p/app=4 ")
    assert memory_of(grants, "p") == "app=1@1"


def test_container_without_exclusive_request_produces_no_hints() -> None:
    managers = node(T8N2, memory_policy="Static", topology_policy="restricted")
    (step,) = admit(managers, fresh(managers), named("p", app(cpu_and_memory("1"), cpu_and_memory("2")))).merges
    assert step.providers == (None, None, None)


def test_multi_numa_memory_does_not_force_cpus_across_numa_nodes() -> None:
    """Devices on both nodes would spread the CPUs, but memory does not."""
    spread = {"distribute-cpus-across-numa": "true"}
    managers = node(
        regular(16, numa=2), cpu_options=spread, memory_policy="Static", topology_policy="best-effort", memory_gib=10
    )
    grants = admitted(managers, named("p", guaranteed("4", "15Gi")))
    assert memory_of(grants, "p") == "app=15@0,1"
    assert cpus_of(grants).startswith("p/app=8-11 ")


@pytest.mark.parametrize(("option", "expected"), [("true", "p/app=1-4 "), ("false", "TopologyAffinityError")])
def test_align_by_socket_option_allows_spanning_numa_nodes_within_socket(option: str, expected: str) -> None:
    """Four NUMA nodes of four CPUs in two sockets, three free in each: a request of four fits into no node, but into a socket."""
    managers = node(
        regular(16, sockets=2, numa=4),
        cpu_options={"align-by-socket": option},
        topology_policy="restricted",
        feature_gates={"CPUManagerPolicyAlphaOptions": True},
    )
    grants = Grants(CPUState(CPUSet.parse("0-6,8-10,12-14"), {}, {}), fresh(managers).memory)
    assert outcome(admit(managers, grants, named("p", guaranteed("4")))).startswith(expected)


@pytest.mark.parametrize(("scope", "merges", "refused"), [("container", ["app", "side"], ["app"]), ("pod", [""], [""])])
def test_admission_result_includes_topology_hint_of_each_container(
    scope: str, merges: list[str], refused: list[str]
) -> None:
    managers = node(T8N2, topology_policy="single-numa-node", topology_scope=scope)
    pod = named("p", guaranteed("2"), guaranteed("1", name="side"))
    verdict = admit(managers, fresh(managers), pod)
    assert verdict.claims == exclusive_requests(pod, managers.gates)
    assert verdict.affinities == {"app": Hint(0b01, True), "side": Hint(0b01, True)}
    assert [step.container for step in verdict.merges] == merges
    assert all(step.merged.best == Hint(0b01, True) for step in verdict.merges)
    assert verdict.exact
    pod = named("p", guaranteed("5"), guaranteed("1", name="side"))
    too_large = admit(managers, fresh(managers), pod)
    assert too_large.claims == exclusive_requests(pod, managers.gates)
    assert too_large.message.startswith("Resources cannot be allocated with Topology locality: cpu: requested ")
    assert [step.container for step in too_large.merges] == refused
    assert too_large.rule.startswith("topologyManagerPolicy single-numa-node requires ")


def test_pod_scope_aligns_total_memory_of_all_containers() -> None:
    """Node 0 has the CPUs for both containers, but not the memory of both."""
    managers = node(
        T8N2, memory_policy="Static", topology_policy="single-numa-node", topology_scope="pod", memory_gib=10
    )
    grants = admitted(managers, named("first", guaranteed("500m", "6Gi")))
    assert memory_of(grants, "first") == "app=6@0"
    grants = admitted(managers, named("p", guaranteed("1", "2Gi"), guaranteed("1", "2Gi", name="b")), grants=grants)
    assert memory_of(grants, "p") == "app=2@1 b=2@1"
    assert cpus_of(grants).startswith("p/app=4 p/b=5 ")


def test_pod_scope_does_not_align_memory_of_non_guaranteed_pod() -> None:
    managers = node(
        T8N2, memory_policy="Static", topology_policy="single-numa-node", topology_scope="pod", memory_gib=10
    )
    verdict = admit(managers, fresh(managers), named("p", app("cpu=1 memory=15Gi", "cpu=2 memory=15Gi")))
    assert outcome(verdict) == "shared=0-7"
    assert verdict.grants.memory.entries == {}


def test_prefer_closest_option_allocates_memory_on_nearest_numa_nodes() -> None:
    """Node 2 is closer to node 1 than node 0 is, so a two-node request gets nodes 1 and 2."""
    rows = {0: (10, 30, 30), 1: (30, 10, 12), 2: (30, 12, 10)}
    for closest, nodes in (("true", "1,2"), ("false", "0,1")):
        managers = node(
            regular(12, numa=3),
            memory_policy="Static",
            memory_gib=10,
            topology_policy="restricted",
            topology_options={"prefer-closest-numa-nodes": closest},
        )
        managers = replace(managers, machine=replace(managers.machine, distances=rows))
        assert memory_of(admitted(managers, named("p", guaranteed("1500m", "15Gi"))), "p") == f"app=15@{nodes}"


def test_memory_rejection_reports_requested_and_free_amounts() -> None:
    managers = node(T8N2, cpu_policy="none", memory_policy="Static", topology_policy="single-numa-node", memory_gib=10)
    verdict = admit(managers, fresh(managers), named("p", guaranteed("1", "15Gi")))
    assert verdict.reason == "TopologyAffinityError"
    assert (
        f"memory: requested {15 * GIB} (15 GiB); NUMA node 0 has {9 * GIB} (9 GiB) of {9 * GIB} allocatable bytes free"
        in verdict.message
    )
    assert verdict.hint


def test_cpus_are_spread_over_numa_nodes_that_have_pod_devices() -> None:
    """kubernetes#139430: the pod gets five CPUs on each of the four NUMA nodes that have its devices."""
    managers = node(
        regular(32, numa=4), cpu_options={"distribute-cpus-across-numa": "true"}, topology_policy="best-effort"
    )
    devices = DeviceHints({"app": {"example.com/nic": (Hint(0b1111, True),)}})
    verdict = admit(managers, fresh(managers), named("p", guaranteed("20")), devices)
    given = verdict.grants.cpu.entries["p"]["app"]
    assert [(given.mask & mask).bit_count() for mask in managers.machine.topology.numa_masks.values()] == [5, 5, 5, 5]


# --- memory ---------------------------------------------------------------------------------------------------------------


def test_reused_init_container_memory_is_not_counted_twice() -> None:
    """kubernetes#100838: reused memory is charged once, and the init container keeps a zero-sized block as in the kubelet."""
    managers = node(T8N2, memory_policy="Static", topology_policy="best-effort")
    one = named("one", init(cpu_and_memory("1", "2Gi"), cpu_and_memory("1", "2Gi")), guaranteed("1", "2Gi"))
    two = named("two", init(cpu_and_memory("1", "1Gi"), cpu_and_memory("1", "1Gi")), guaranteed("1", "3Gi"))
    grants = admitted(managers, one, two)
    assert memory_of(grants, "one") == "init=0@0 app=2@0"
    assert memory_of(grants, "two") == "init=0@0 app=3@0"
    assert grants.memory.machine[0].memory["memory"].reserved == 5 * GIB


def test_container_start_releases_memory_of_earlier_init_containers() -> None:
    managers = node(T8N2, memory_policy="Static")
    pod = named("p", init(cpu_and_memory("1", "5Gi"), cpu_and_memory("1", "5Gi")), guaranteed("1", "2Gi"))
    grants = admitted(managers, pod)
    after = container_started(grants, pod, "app")
    assert memory_of(after, "p") == "app=2@0"
    assert after.memory.machine[0].memory["memory"].reserved == 2 * GIB
    assert after.cpu == grants.cpu


def test_small_pod_joins_existing_multi_numa_memory_group() -> None:
    managers = node(T8N2, memory_policy="Static", topology_policy="best-effort", memory_gib=10)
    grants = admitted(managers, named("wide", guaranteed("1", "15Gi")))
    assert memory_of(grants, "wide") == "app=15@0,1"
    refused = admit(managers, grants, named("small", guaranteed("1", "1Gi")))
    assert refused.admitted
    assert memory_of(refused.grants, "small") == "app=1@0,1"


def test_removing_pods_in_any_order_releases_all_memory() -> None:
    """kubernetes#113130: no memory leaks, although the per-node amounts depend on the order of earlier allocations."""
    managers = node(T8N2, memory_policy="Static", topology_policy="best-effort", memory_gib=23)
    start = fresh(managers)
    grants = admitted(managers, named("p1", guaranteed("1", "24Gi")), named("p2", guaranteed("1", "2Gi")))
    grants = remove(managers, grants, "p2")
    grants = admitted(managers, named("p3", guaranteed("1", "1Gi")), grants=grants)
    for uid in ("p1", "p3"):
        grants = remove(managers, grants, uid)
    assert grants == start


# --- pods with pod-level resources -------------------------------------------------------------------------------------------


def pod_with_pod_level_resources(cpus: str, *containers: Container, memory: str = "4Gi") -> Pod:
    return named("b", *containers, resources=sized(cpu_and_memory(cpus, memory), cpu_and_memory(cpus, memory)))


def config_with_scope(scope: str, policy: str = "best-effort") -> dict[str, Any]:
    return {"topology_policy": policy, "topology_scope": scope, "feature_gates": PODS_ON}


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        pytest.param(
            pod_with_pod_level_resources("4", guaranteed("2", name="main"), app(name="side1"), app(name="side2")),
            "b/main=1-2 b/side1=3-4 b/side2=3-4 b=1-4 shared=0,5-7",
            id="slices and a shared pool",
        ),
        pytest.param(
            pod_with_pod_level_resources("4", guaranteed("2", name="main")),
            "b/main=1-2 b=1-4 shared=0,5-7",
            id="what is left over is kept",
        ),
        pytest.param(
            pod_with_pod_level_resources("2", guaranteed("2", name="main"), app(name="side")),
            "EmptyPodSharedPoolError: pod rejected, sum of exclusive container cpu requests equals pod budget, "
            "leaving no cpus for shared containers",
            id="an empty shared pool is rejected",
        ),
        pytest.param(
            pod_with_pod_level_resources("2", sidecar(cpu_and_memory("2"), cpu_and_memory("2")), init(), app()),
            "EmptyPodSharedPoolError: pod rejected, pod has shared init containers but no cpus available for them",
            id="a shared init container needs what the sidecars leave",
        ),
        pytest.param(
            pod_with_pod_level_resources("2", guaranteed("2", name="one"), guaranteed("1", name="two")),
            "UnexpectedAdmissionError: Allocate failed due to not enough cpus available to satisfy request: "
            "requested=1, available=0, which is unexpected",
            id="oversized slices change nothing",
        ),
        pytest.param(
            pod_with_pod_level_resources("3500m", guaranteed("2", name="main")),
            "shared=0-7",
            id="fractional pod-level CPU gets no allocation",
        ),
    ],
)
def test_pod_scope_creates_pod_level_allocation(pod: Pod, expected: str) -> None:
    managers = node(regular(8), **config_with_scope("pod"))
    assert outcome(admit(managers, fresh(managers), pod)) == expected


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_pod_level_memory_is_divided_among_containers(policy: str) -> None:
    managers = node(T8N2, memory_policy="Static", memory_gib=10, **config_with_scope("pod", policy))
    first = admitted(managers, named("first", guaranteed("500m", "6Gi")))
    pod = pod_with_pod_level_resources("2", guaranteed("1", "1Gi", name="main"), app(name="side"), memory="4Gi")
    verdict = admit(managers, first, pod)
    assert outcome(verdict) == "b/main=4 b/side=5 b=4-5 shared=0-3,6-7"
    assert [step.container for step in verdict.merges] == [""]
    assert verdict.affinities == dict.fromkeys(["main", "side"], Hint(0b10, True))
    assert verdict.grants.memory.pod_entries == {"b": (MemoryBlock("memory", 4 * GIB, 0b10),)}
    assert memory_of(verdict.grants, "b").startswith("main=1@1")
    assert verdict.grants.memory.machine[1].memory["memory"].reserved == 4 * GIB
    assert remove(managers, verdict.grants, "b") == first


def test_rejection_message_names_pod_scope_topology_manager() -> None:
    managers = node(T8N2, **config_with_scope("pod", "single-numa-node"))
    verdict = admit(
        managers, fresh(managers), pod_with_pod_level_resources("5", guaranteed("2", name="main"), app(name="side"))
    )
    assert verdict.message.startswith(
        "Pod Scope pod with pod-level resources failed admission under pod-scope topology manager: cpu: requested 5; "
    )


def test_memory_shortage_error_takes_precedence_over_empty_cpu_pool_error() -> None:
    managers = node(
        T8N2, cpu_policy="none", memory_policy="Static", memory_gib=10, **config_with_scope("pod", "single-numa-node")
    )
    pod = pod_with_pod_level_resources("2", guaranteed("2", name="main"), app(name="side"), memory="15Gi")
    verdict = admit(managers, fresh(managers), pod)
    assert (
        f": memory: requested {15 * GIB} (15 GiB); NUMA node 0 has {9 * GIB} (9 GiB) of {9 * GIB} allocatable bytes free"
        in verdict.message
    )


def test_cpu_shortage_error_takes_precedence_over_empty_memory_pool_error() -> None:
    managers = node(T8N2, **config_with_scope("pod", "single-numa-node"))
    pod = pod_with_pod_level_resources("5", guaranteed("2", "4Gi", name="main"), app(name="side"), memory="4Gi")
    assert (
        ": cpu: requested 5; NUMA node 0 has 3 of 3 assignable CPUs free"
        in admit(managers, fresh(managers), pod).message
    )


@pytest.mark.parametrize(
    ("cpus", "said"),
    [
        pytest.param("1", True, id="integer CPU is aligned"),
        pytest.param("1500m", False, id="fractional CPU is not aligned"),
    ],
)
def test_pod_level_allocation_records_its_numa_affinity(cpus: str, *, said: bool) -> None:
    managers = node(T8N2, **config_with_scope("pod", "restricted"))
    verdict = admit(managers, fresh(managers), pod_with_pod_level_resources(cpus, app(name="one"), app(name="two")))
    assert verdict.admitted, verdict.message
    (step,) = verdict.merges
    assert (step.providers[1] is not None) is said


def test_unrequested_pod_level_hugepages_go_to_shared_containers() -> None:
    managers = node(
        T8N2,
        memory_policy="Static",
        memory_gib=10,
        hugepages={"2Mi": 1},
        **config_with_scope("pod", "single-numa-node"),
    )
    amounts = "cpu=2 memory=4Gi hugepages-2Mi=512Mi"
    pod = named("b", guaranteed("1", "1Gi", name="main"), app(name="side"), resources=sized(amounts, amounts))
    verdict = admit(managers, fresh(managers), pod)
    assert verdict.admitted, verdict.message
    assert verdict.grants.memory.entries["b"]["side"] == (
        MemoryBlock("hugepages-2Mi", GIB // 2, 0b1),
        MemoryBlock("memory", 3 * GIB, 0b1),
    )


def test_rejection_has_hint_when_containers_exceed_pod_level_allocation() -> None:
    managers = node(regular(8), **config_with_scope("pod"))
    pod = pod_with_pod_level_resources("2", guaranteed("2", name="one"), guaranteed("1", name="two"))
    assert admit(managers, fresh(managers), pod).hint == "request fewer CPUs, or wait for other pods to terminate"


def test_pod_level_cpus_span_numa_nodes_required_by_devices() -> None:
    spread = {"distribute-cpus-across-numa": "true"}
    managers = node(regular(16, numa=2), cpu_options=spread, **config_with_scope("pod"))
    devices = DeviceHints(pod={"example.com/nic": (Hint(0b11, True),)})
    pod = pod_with_pod_level_resources("4", guaranteed("2", name="main"), app(name="side"))
    assert admit(managers, fresh(managers), pod, devices).grants.cpu.pod_entries["b"] == CPUSet.parse("1-2,8-9")
    assert admit(managers, fresh(managers), pod).grants.cpu.pod_entries["b"] == CPUSet.parse("1-4")


def test_restricted_policy_reports_empty_pod_shared_pool_as_affinity_error() -> None:
    managers = node(regular(8), **config_with_scope("pod", "restricted"))
    verdict = admit(
        managers, fresh(managers), pod_with_pod_level_resources("2", guaranteed("2", name="main"), app(name="side"))
    )
    assert verdict.reason == "TopologyAffinityError"
    assert verdict.message == (
        "Pod Scope pod with pod-level resources failed admission under pod-scope topology manager: pod rejected, sum of "
        "exclusive container cpu requests equals pod budget, leaving no cpus for shared containers"
    )


EMPTY_MEMORY = (
    "pod rejected, sum of exclusive container memory requests equals pod budget, "
    "leaving no memory for shared containers"
)


@pytest.mark.parametrize(
    ("policy", "memory_policy", "reason", "message"),
    [
        ("best-effort", "Static", "EmptyPodSharedPoolError", EMPTY_MEMORY),
        (
            "restricted",
            "Static",
            "TopologyAffinityError",
            f"Pod Scope pod with pod-level resources failed admission under pod-scope topology manager: {EMPTY_MEMORY}",
        ),
        ("restricted", "None", "", ""),
    ],
)
def test_pod_level_allocation_must_leave_memory_for_shared_containers(
    policy: str, memory_policy: str, reason: str, message: str
) -> None:
    managers = node(regular(8), memory_policy=memory_policy, **config_with_scope("pod", policy))
    pod = pod_with_pod_level_resources("4", guaranteed("2", "4Gi", name="main"), app(name="side"), memory="4Gi")
    verdict = admit(managers, fresh(managers), pod)
    assert (verdict.reason, verdict.message) == (reason, message)
    if reason:
        assert verdict.hint.startswith("increase memory in .spec.resources")
        assert verdict.rule.startswith("exclusive containers must leave")


def test_none_cpu_policy_skips_pod_shared_cpu_pool_check() -> None:
    managers = node(regular(8), cpu_policy="none", memory_policy="Static", **config_with_scope("pod", "restricted"))
    pod = pod_with_pod_level_resources("2", guaranteed("2", "1Gi", name="main"), app(name="side"))
    (entry,) = admitted(managers, pod).memory.pod_entries.values()
    assert entry == (MemoryBlock("memory", 4 * GIB, 0b1),)


def test_removing_pod_level_allocation_does_not_affect_other_pods() -> None:
    managers = node(T8N2, memory_policy="Static", **config_with_scope("pod"))
    first = named(
        "first", guaranteed("1", "1Gi"), resources=sized(cpu_and_memory("2", "2Gi"), cpu_and_memory("2", "2Gi"))
    )
    grants = admitted(managers, first)
    after = remove(
        managers, admitted(managers, pod_with_pod_level_resources("2", guaranteed("1", "1Gi")), grants=grants), "b"
    )
    assert after == grants
    assert after.cpu.pod_entries.keys() == after.memory.pod_entries.keys() == {"first"}


def test_pinned_memory_stays_allocated_until_pod_is_removed() -> None:
    managers = node(T8N2, cpu_policy="none", memory_policy="Static")
    pod = named("p", guaranteed("1", "2Gi"))
    grants = admitted(managers, pod)
    assert admit(managers, grants, pod).grants is grants
    assert remove(managers, grants, "p") == fresh(managers)
    assert remove(managers, grants, "q") is grants


def test_doubly_allocated_cpu_is_released_only_after_both_pods_are_removed() -> None:
    managers = node(regular(8))
    both = {"a": {"app": CPUSet.parse("1-2")}, "b": {"app": CPUSet.parse("2-3")}}
    grants = Grants(CPUState(CPUSet.parse("0,4-7"), both, {}), fresh(managers).memory)
    one = remove(managers, grants, "a")
    assert cpus_of(one) == "b/app=2-3 shared=0-1,4-7"
    assert cpus_of(remove(managers, one, "b")) == "shared=0-7"


@pytest.mark.parametrize(
    ("config", "shared", "held", "after"),
    [
        pytest.param({}, "0,3-7", "1-2,9", "0-7", id="an offline CPU is not returned"),
        pytest.param(
            {"cpu_options": {"strict-cpu-reservation": "true"}},
            "3-7",
            "0-2",
            "1-7",
            id="a newly reserved CPU is not returned",
        ),
        pytest.param({"cpu_policy": "none"}, "0,3-7", "1-2,9", "0-7", id="CPUs are returned under policy none too"),
        pytest.param({"cpu_policy": "none"}, "", "1-2", "", id="no shared pool to return to"),
        pytest.param({"cpu_policy": "none"}, "0,4-7", "1-3", "0-2,4-7", id="CPUs of another pod are not returned"),
    ],
)
def test_only_managed_cpus_return_to_shared_pool(config: dict[str, Any], shared: str, held: str, after: str) -> None:
    managers = node(regular(8), **config)
    others = {"q": {"app": CPUSet.parse("3")}} if after == "0-2,4-7" else {}
    cpu = CPUState(CPUSet.parse(shared), {"p": {"app": CPUSet.parse(held)}, **others}, {})
    left = remove(managers, Grants(cpu, fresh(managers).memory), "p")
    assert str(left.cpu.default) == after


def test_container_scope_allocates_exclusive_cpus_directly_from_node() -> None:
    managers = node(regular(8), **config_with_scope("container"))
    verdict = admit(
        managers, fresh(managers), pod_with_pod_level_resources("4", guaranteed("2", name="main"), app(name="side"))
    )
    assert outcome(verdict) == "b/main=1-2 shared=0,3-7"


def test_rejection_message_names_container_scope_topology_manager() -> None:
    managers = node(T8N2, **config_with_scope("container", "single-numa-node"))
    verdict = admit(
        managers, fresh(managers), pod_with_pod_level_resources("6", guaranteed("5", name="main"), app(name="side"))
    )
    assert verdict.reason == "TopologyAffinityError"
    assert verdict.message.startswith(
        "Pod Scope pod with pod-level resources failed admission with a container-level topology manager: cpu: requested 5; "
    )


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted", "single-numa-node"])
def test_shared_container_is_not_rejected_for_memory_alignment(policy: str) -> None:
    """The kubelet 1.36 rejects such pods once any NUMA node holds a single-node block (docs/reference/differences.md)."""
    managers = node(T8N2, memory_policy="Static", **config_with_scope("container", policy))
    grants = admitted(managers, named("first", guaranteed("1")))
    verdict = admit(managers, grants, pod_with_pod_level_resources("4", guaranteed("1", name="main"), app(name="side")))
    assert verdict.admitted, verdict.message


def test_pod_level_cpus_are_not_pinned_when_feature_gate_is_off() -> None:
    managers = node(regular(8), topology_policy="restricted", topology_scope="pod")
    verdict = admit(managers, fresh(managers), pod_with_pod_level_resources("4", guaranteed("2", name="main")))
    assert outcome(verdict) == "shared=0-7"


@pytest.mark.parametrize("machine", [T4, T6], ids=["T4", "T6"])
def test_readmission_preserves_pod_level_allocation(machine: CPUTopology) -> None:
    """kubernetes#140989: readmitting the pod twice moves nothing."""
    managers = node(machine, **config_with_scope("pod", "restricted"))
    pod = named("a", guaranteed("2", name="main"), resources=sized(cpu_and_memory("2"), cpu_and_memory("2")))
    held = CPUSet.parse("1-2")
    cpu = CPUState(fresh(managers).cpu.default - held, {"a": {"main": held}}, {"a": held})
    grants = Grants(cpu, fresh(managers).memory)
    for _ in range(2):
        verdict = admit(managers, grants, pod)
        assert verdict.admitted
        assert verdict.grants is grants


# --- minimum shared pool -----------------------------------------------------------------------------------------------------


def test_strict_reservation_leaves_one_cpu_in_shared_pool() -> None:
    """kubernetes#141196: the kubelet lets the shared pool become empty, and an empty set means "no change" to a runtime."""
    managers = node(T4, cpu_options={"strict-cpu-reservation": "true"})
    verdict = admit(managers, fresh(managers), named("p", guaranteed("3")))
    assert verdict.reason == "UnexpectedAdmissionError"
    assert verdict.message.startswith(
        "Allocate failed due to not enough cpus available to satisfy request: requested=3, available=2"
    )
    assert "the minimum is 1" in verdict.message
    assert cpus_of(admitted(managers, named("p", guaranteed("2")))) == "p/app=1-2 shared=3"


@pytest.mark.parametrize(
    ("before", "after", "why"),
    [
        pytest.param("0-7", "0-3", None, id="exactly the minimum remains"),
        pytest.param("0-7", "0-2", "requested=5, available=3", id="one fewer"),
        pytest.param("0-3", "0", "requested=3, available=0", id="no CPU was allocatable"),
        pytest.param("0-2", "0-2", None, id="a shared pod is admitted below the minimum"),
        pytest.param("", "", None, id="a shared pod is admitted with an empty pool"),
    ],
)
def test_allocation_preserves_minimum_shared_pool_size(before: str, after: str, why: str | None) -> None:
    managers = replace(node(regular(8)), min_shared_cpus=4)
    pools = CPUSet.parse(before), CPUSet.parse(after)
    if why is None:
        check_minimum_shared_pool(managers, *pools, named("p"))
        return
    with pytest.raises(AllocationError, match=why) as refused:
        check_minimum_shared_pool(managers, *pools, named("p"))
    assert refused.value.rule.startswith("the pod's exclusive CPUs must leave at least node.minSharedCPUs")
    assert refused.value.hint.startswith("request fewer CPUs, or lower node.minSharedCPUs")


def test_reserved_cpus_remain_shared_without_strict_reservation() -> None:
    assert cpus_of(admitted(node(T4), named("p", guaranteed("3")))) == "p/app=1-3 shared=0"


def test_removing_pod_with_init_containers_releases_everything() -> None:
    """kubernetes#107906: CPUs that an init and an app container both used are released once, with the pod."""
    managers = node(T6)
    pod = named("j", init(cpu_and_memory("1"), cpu_and_memory("1")), guaranteed("2"))
    grants = admitted(managers, pod)
    assert cpus_of(container_started(grants, pod, "app")) == cpus_of(grants)
    assert cpus_of(remove(managers, grants, "j")) == "shared=0-5"


def test_odd_cpu_count_is_aligned_to_one_uncore_cache() -> None:
    """kubernetes#131610."""
    managers = node(U16, cpu_options={"prefer-align-cpus-by-uncorecache": "true"})
    assert cpus_of(admitted(managers, named("p", guaranteed("7")))) == "p/app=1-3,8-11 shared=0,4-7,12-15"


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted", "single-numa-node"])
def test_machine_with_34_numa_nodes_admits_pods_under_every_policy(policy: str) -> None:
    """The kubelet enumerates 2^34 sets of nodes here, with policy none for every container."""
    managers = node(regular(68, numa=34), memory_policy="Static", memory_gib=4, topology_policy=policy)
    grants = admitted(managers, named("p", guaranteed("2", "4Gi")))
    assert memory_of(grants, "p") == "app=4@1"
    wide = admit(managers, grants, named("w", guaranteed("20", "40Gi")))
    assert wide.admitted == (policy != "single-numa-node")
    if wide.admitted:
        assert len(wide.grants.cpu.entries["w"]["app"]) == 20
        [block] = wide.grants.memory.entries["w"]["app"]
        assert block.nodes.bit_count() == 10
