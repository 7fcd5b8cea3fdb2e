"""After a rollback, a model of the kubelet starts and keeps every running pod."""

from dataclasses import replace
from itertools import product

import pytest

from pinfold.checkpoints.formats.kubelet.allocated_pods import PodAllocation
from pinfold.checkpoints.formats.kubelet.handover import read_files
from pinfold.config.schema import Config
from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import without_key
from pinfold.model.state import MemoryBlock, PodProblem
from pinfold.tools.migration.rollback import plan_rollback
from pinfold.tools.migration.running_node import list_running_pods
from pinfold.tools.migration.settings import RequiredKubeletSettings
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import app, init, sidecar, sized
from tests.policies.cpu_machines import regular
from tests.tools.migration.rolled_back import (
    BEST_EFFORT,
    CASES,
    GATE,
    MEMORY,
    NO_GATE,
    POD_SCOPE,
    RESTRICTED,
    SINGLE,
    STATIC,
    WHOLE_CORES,
    generate_nodes,
    pinned,
    pod_level,
    run,
    size,
)

GPU = "example.com/gpu"


def check_rollback(node, minor=36):
    """Assert that no pod is harmed or moved, and that each weakened policy was harmful. Return the weakened settings."""
    plan, wanted = node.plan(minor), node.current | node.wanted(minor).values
    settings, files = node.current | plan.settings.values, plan.checkpoints.files
    assert not plan.obstacles
    assert not node.find_harm_now_or_later(settings, files, minor)
    exported, text = read_files(files).grants.cpu, "\n".join(plan.settings.warnings)
    assert sum(len(exported.held_by(uid)) for uid in exported.entries) == len(exported.held), "two pods share a CPU"
    for uid, cpusets in node.state.grants.cpu.entries.items():
        for name, cpus in cpusets.items():
            if online := cpus & node.machine.topology.all:
                assert exported.entries[uid][name] == online
    weakened = {key: value for key, value in settings.items() if value != wanted.get(key)}
    for key in weakened.keys() & {"topologyManagerPolicy", "topologyManagerScope", "cpuManagerPolicyOptions"}:
        harm = node.find_harm_now_or_later(settings | {key: wanted[key]}, files, minor)
        # The model omits the hints of a restored pod-level allocation, so pinfold makes more checks than the model.
        assert harm or exported.pod_entries or read_files(files).grants.memory.pod_entries, (
            f"no pod needs another {key}"
        )
        assert all(f"default/{name}" in text for name in harm.keys() - {"kubelet"})
    # This is the check that the chart's migration makes once the kubelet has the settings.
    again = plan_rollback(node.running(minor), settings, RequiredKubeletSettings({}))
    assert (again.settings.values, again.checkpoints.files) == ({}, files)
    return weakened


@pytest.mark.parametrize("minor", [36, 37, 38])
def test_spreading_is_passed_only_to_a_kubelet_that_has_the_option(minor):
    spreading = {"topologyManagerPolicyOptions": {"numa-allocation-strategy": "least-allocated"}}
    node = run(SINGLE | POD_SCOPE | MEMORY | spreading, pinned("db", 4), pinned("web", "500m"))
    assert check_rollback(node, minor) == {}
    settings, has_option = node.plan(minor).settings, minor >= 38
    assert (spreading.items() <= settings.values.items()) == has_option
    assert any("numa-allocation-strategy, so it is omitted" in text for text in settings.warnings) != has_option


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("name", CASES)
def test_only_the_settings_that_would_harm_a_pod_are_weakened(name):
    case = CASES[name]
    node = case.run()
    assert node.find_harm(*node.unchecked()).keys() == case.harmed
    assert check_rollback(node, 36) == case.weakened
    assert check_rollback(node, 37) == without_key(case.weakened, "cpuManagerPolicyOptions")
    text = "\n".join(node.plan().settings.warnings)
    assert all(f"default/{pod}" in text for pod in case.harmed)
    assert ("to restore a weakened setting" in text) == bool(case.weakened)


@pytest.mark.parametrize(
    ("name", "warning"),
    [
        ("waiting resize", "pod default/a: container app has only 8 CPUs for a request of 10"),
        ("waiting memory", "pod default/a: container app has less memory on NUMA node 0 than it requests"),
        ("unplaced memory", "and has no pinned memory until the pod is recreated"),
        ("no free CPUs", "pod default/b: container app has no exclusive CPUs"),
        ("large pod shared pool", "pod default/a: its pod-level allocation is lost"),
    ],
)
def test_pod_that_loses_its_pinning_is_named(name, warning):
    assert warning in "\n".join(CASES[name].run().plan().settings.warnings)


@pytest.mark.parametrize(
    ("pods", "warning"),
    [
        ([pod_level("a", 4, 2), pinned("b", 10), pod_level("a", 12, 10)], "has only 2 CPUs for a request of 10"),
        ([pod_level("a", 4), pinned("b", 10), pod_level("a", 12)], "its allocation stays degraded"),
        ([pinned("b", 10), pinned("c", 12), pod_level("a", 6, 2)], "pod default/a: it stays in the shared pool"),
    ],
)
def test_pod_level_pod_that_lacks_cpus_is_named(pods, warning):
    assert warning in "\n".join(run(SINGLE | POD_SCOPE, *pods).plan().settings.warnings)


@pytest.mark.parametrize(("minor", "is_kept"), [(36, False), (37, True), (38, True)])
@pytest.mark.parametrize("cpus", [pytest.param(16, id="more than are free"), pytest.param(3, id="part of a core")])
def test_full_pcpus_only_is_kept_from_1_37(cpus, minor, is_kept):
    node = run(WHOLE_CORES, pinned("a", cpus))
    assert check_rollback(node, minor) == ({} if is_kept else {"cpuManagerPolicyOptions": {}})
    assert any("drain the node" in text for text in node.plan(minor).settings.warnings) != is_kept


def test_pod_level_allocation_keeps_full_pcpus_only_and_its_gate_in_1_38():
    containers = init(), sidecar(), app(*size(2)), app(name="log")
    pod = named("a", *containers, resources=sized(*size(16, "256Mi")))
    assert check_rollback(run(SINGLE | POD_SCOPE | WHOLE_CORES | GATE, pod), 38) == {}


def test_gate_is_disabled_if_1_38_would_discard_a_pod_level_allocation_that_lacks_a_container():
    node = run(BEST_EFFORT | POD_SCOPE | GATE, pod_level("a", 4, 2))
    record = node.state.pods["a"]
    adopted = replace(record, pod=replace(record.pod, containers=(init(), *record.pod.containers)))
    assert check_rollback(replace(node, state=replace(node.state, pods={"a": adopted})), 38) == NO_GATE


@pytest.mark.parametrize(("minor", "weakened"), [(37, {}), (38, BEST_EFFORT)])
def test_memory_of_a_pod_with_several_containers_must_be_aligned_from_1_38(minor, weakened):
    sizes = [named("a", sidecar(*size("100m")), app(*size(cpus, "70Gi"))) for cpus in (18, 2)]
    assert check_rollback(run(RESTRICTED | POD_SCOPE | MEMORY, *sizes), minor) == weakened


def test_gate_that_endangers_only_later_pods_gets_a_warning():
    node = run(GATE, pinned("a", 2))
    assert "set PodLevelResourceManagers to false" in node.plan(37).settings.warnings[0]
    assert not node.plan(38).settings.warnings


def plan_after_outage(node, uid, **cpus):
    """Plan for a node whose kubelet has started or resized a pod while the agent was down."""
    allocated = {uid: PodAllocation({name: sized(*size(count)) for name, count in cpus.items()})}
    pods = list_running_pods(node.state, allocated, [*node.state.pods, uid])
    return plan_rollback(replace(node.running(36), pods=pods), {}, node.wanted(36))


def test_resize_to_a_fraction_that_the_agent_has_missed_is_named():
    (warning,) = plan_after_outage(run(SINGLE, pinned("a", 2)), "a", app="7500m").settings.warnings
    assert "has only 2 CPUs for a request of 7500m" in warning


def test_pod_whose_init_containers_are_unknown_comes_with_a_remedy():
    node = run(SINGLE, pinned("a", 14))
    assert "start the agent once" in plan_after_outage(node, "new", init=10, main=10).obstacles[0]
    assert "start the agent once" in plan_after_outage(node, "new", main=2).settings.warnings[-1]


def test_policy_admits_a_shrunk_pod_after_the_kubelet_has_dropped_its_init_container():
    sizes = [named("a", init(*size(1)), app(*size(cpus, "70Gi"))) for cpus in (18, 2)]
    assert check_rollback(run(RESTRICTED | POD_SCOPE | MEMORY, *sizes)) == BEST_EFFORT


def test_blocks_on_an_overcommitted_numa_node_add_up_to_its_table():
    node = run(SINGLE | MEMORY, pinned("a", 2, "25Gi"), pinned("b", 2, "25Gi"))
    node = replace(node, config=Config.model_validate(STATIC | SINGLE | CASES["full memory"].settings))
    assert check_rollback(node) == {}
    memory = read_files(node.safe()[1]).grants.memory
    assert sum(memory.entries[uid]["app"][0].size for uid in "ab") == memory.machine[0].memory["memory"].reserved
    assert "pod default/b: container app has less memory" in node.plan().settings.warnings[0]


def test_empty_entries_of_a_rollback_are_not_imported_as_allocations():
    case = CASES["no free CPUs"]
    files = run(case.settings | MEMORY, *case.pods).safe()[1]
    assert b'"b":{"app":""}' in files["cpu_manager_state"]
    assert read_files(files).grants.holders == ("a",)


def test_memory_of_a_pod_shared_pool_is_charged_once():
    memory = read_files(CASES["large pod shared pool"].run().safe()[1]).grants.memory
    assert memory.machine[0].memory["memory"].reserved == 40 * GIB


@pytest.mark.parametrize(("minor", "is_kept"), [(34, False), (37, False), (38, True)])
def test_pod_level_allocation_and_its_gate_are_exported_from_1_38(minor, is_kept):
    settings, files = run(SINGLE | POD_SCOPE | MEMORY, pod_level("a", 4, 2)).safe(minor)
    assert ("featureGates" in settings, bool(read_files(files).grants.cpu.pod_entries)) == (is_kept, is_kept)


@pytest.mark.parametrize(
    ("current", "pod", "printed"),
    [
        (SINGLE | WHOLE_CORES | GATE, pinned("a", 2), {}),
        (WHOLE_CORES, pinned("a", 3), {"cpuManagerPolicyOptions": {}}),
        (SINGLE, pinned("a", 20), RESTRICTED),
        (SINGLE | POD_SCOPE, named("a", app(*size(14)), app(*size(2), "b")), {"topologyManagerScope": "container"}),
        (GATE, pod_level("a", 4, 2), NO_GATE),
        (
            {"featureGates": {"AllAlpha": True}},
            pod_level("a", 4),
            {"featureGates": {"AllAlpha": True} | NO_GATE["featureGates"]},
        ),
        (MEMORY, pinned("a", 2), {"memoryManagerPolicy": "None"}),
        ({"kubeReservedCgroup": "/runtime"}, pinned("a", 2), {"kubeReservedCgroup": ""}),
        (
            {"systemReservedCgroup": "/system", "enforceNodeAllocatable": ["pods", "system-reserved-compressible"]},
            pinned("a", 2),
            {"systemReservedCgroup": "", "enforceNodeAllocatable": ["pods"]},
        ),
    ],
)
def test_setting_that_only_the_kubelet_has_is_overridden_if_it_is_harmful(current, pod, printed):
    node = replace(run({}, pod), current=current)
    check_rollback(node)
    assert node.plan().settings.values == STATIC | printed


def test_align_by_socket_is_taken_into_account():
    option = {
        "cpuManagerPolicyOptions": {"align-by-socket": "true"},
        "featureGates": {"CPUManagerPolicyAlphaOptions": True},
    }
    node = run(option, *(pinned(name, 5) for name in "ab"), machine=machine(regular(32, sockets=2, numa=4)))
    assert check_rollback(replace(node, current=RESTRICTED)) == {}
    assert replace(node, current=SINGLE).plan().settings.values["topologyManagerPolicy"] == "none"


@pytest.mark.parametrize(
    ("count", "minor", "printed"),
    [
        (8, 36, {}),
        (12, 36, {"topologyManagerPolicyOptions": {"max-allowable-numa-nodes": "12"}}),
        (12, 30, {"topologyManagerPolicy": "none"}),
        (24, 36, {"topologyManagerPolicy": "none"}),
    ],
)
def test_kubelet_starts_on_many_numa_nodes(count, minor, printed):
    node = run(BEST_EFFORT, pinned("a", 2), machine=machine(regular(4 * count, numa=count)))
    assert node.plan(minor).settings.values == STATIC | BEST_EFFORT | printed
    assert not node.find_harm(*node.safe(minor))


@pytest.mark.parametrize(
    ("masks", "weakened"), [((0b01,), {}), ((0b11,), {}), ((0b10,), BEST_EFFORT), ((0b01, 0b10), BEST_EFFORT)]
)
def test_device_on_another_numa_node_weakens_the_policy(masks, weakened):
    assert check_rollback(replace(run(SINGLE, pinned("a", 2)), devices={("a", "app"): {GPU: masks}})) == weakened


def keeps_restricted(node, devices, registered):
    """Return whether the plan keeps `restricted`, although another policy has chosen these GPUs."""
    by_container = {key: {GPU: (0b01,) * first + (0b10,) * second} for key, (first, second) in devices.items()}
    running = replace(node.running(36), devices=by_container, device_counts={GPU: registered})
    return RESTRICTED.items() <= plan_rollback(running, {}, node.wanted(36)).settings.values.items()


def test_restricted_stays_exactly_if_no_position_of_the_free_devices_lets_one_numa_node_suffice():
    node = run(RESTRICTED, named("a", app("cpu=1")), named("b", app("cpu=1")))
    for first, second, other, free in product((1, 3, 4), (1, 2, 4), (0, 2), (0, 1, 2)):
        is_safe = all(
            first + second > max(first + beside_first, second + other + free - beside_first)
            for beside_first in range(free + 1)
        )
        devices = {("a", "app"): (first, second), ("b", "app"): (0, other)}
        assert keeps_restricted(node, devices, first + second + other + free) == is_safe, (devices, free)


def test_devices_that_an_init_container_shares_with_an_app_container_count_once():
    node = run(RESTRICTED | POD_SCOPE, named("a", init("cpu=1"), app("cpu=1")))
    devices = {("a", "init"): (1, 1), ("a", "app"): (1, 1)}
    assert keeps_restricted(node, devices, 2)
    assert not keeps_restricted(node, devices, 4)


@pytest.mark.parametrize(("mark", "printed"), [(None, SINGLE), (PodProblem("Misaligned", ""), BEST_EFFORT)])
def test_unknown_devices_count_as_remote_only_in_a_marked_pod(mark, printed):
    node = run(SINGLE, pinned("a", 2))
    record = replace(node.state.pods["a"], pod=pinned("a", 2, f"64Mi {GPU}=1"), degraded=mark)
    node = replace(node, state=replace(node.state, pods={"a": record}), devices=None)
    assert node.plan().settings.values == STATIC | printed


def test_settings_suit_a_machine_with_sparse_numa_nodes_and_uneven_cores():
    topology = discover(RawCPU(cpu, cpu // 2, 0, cpu // 4 * 8) for cpu in range(7))
    settings = {
        "reservedSystemCPUs": "",
        "kubeReserved": {"cpu": "1"},
        "topologyManagerPolicyOptions": {"prefer-closest-numa-nodes": "true"},
    }
    node = run(BEST_EFFORT | settings, pinned("a", 2), machine=machine(topology))
    assert check_rollback(node) == {
        "topologyManagerPolicyOptions": {},
        "reservedSystemCPUs": str(node.state.policy.reserved_cpus),
    }


def test_finished_init_container_without_an_allocation_reuses_that_of_its_pod():
    node = run(SINGLE | POD_SCOPE | MEMORY, pinned("a", 4))
    adopted = replace(node.state.pods["a"], pod=named("a", init(*size(2)), app(*size(4))))
    node = replace(node, state=replace(node.state, pods={"a": adopted}))
    assert check_rollback(node) == {}
    assert read_files(node.safe()[1]).grants.cpu.default == node.state.grants.cpu.default


def test_container_that_loses_the_cpus_of_its_init_container_is_named():
    def list_warnings(cpus):
        return run(SINGLE, named("a", init(*size(4)), app(*size(cpus)))).plan().settings.warnings

    assert "pod default/a: container app loses CPUs 1-2,17-18 of the finished init containers" in list_warnings("4500m")
    assert "default/a" not in str(list_warnings(2))


def test_memory_block_within_a_group_gets_the_whole_group():
    node = run(BEST_EFFORT | MEMORY, pinned("a", 2, "70Gi"), pinned("b", 2, "1Gi"))
    grants = node.state.grants
    memory = replace(
        grants.memory, entries={**grants.memory.entries, "b": {"app": (MemoryBlock("memory", GIB, 0b01),)}}
    )
    node = replace(node, state=replace(node.state, grants=replace(grants, memory=memory)))
    assert "kubelet" in node.find_harm(*node.unchecked())
    assert check_rollback(node) == {}


def test_pods_keep_their_cpus_if_the_policies_have_been_disabled():
    node = replace(run(MEMORY, pinned("a", 2)), config=Config())
    check_rollback(node)
    assert node.plan().settings.values == STATIC


def test_strict_reservation_is_omitted_if_the_shared_pool_is_empty():
    strict = Config.model_validate(STATIC | {"cpuManagerPolicyOptions": {"strict-cpu-reservation": "true"}})
    assert check_rollback(replace(run({}, pinned("a", 30)), config=strict)) == {"cpuManagerPolicyOptions": {}}


def test_pod_that_no_setting_saves_is_an_obstacle():
    (obstacle,) = run({}, pinned("a", 30), named("web", app("cpu=2"))).plan().obstacles
    assert obstacle.startswith("would terminate default/web: the node's allocatable cpu")


def test_reservation_that_exceeds_its_numa_node_is_an_obstacle():
    settings = {
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "71780Mi"}}],
        "kubeReserved": {"memory": "70Gi"},
    }
    (obstacle,) = run(MEMORY | settings).plan().obstacles
    assert "reservedMemory exceeds the memory of NUMA node 0" in obstacle


def test_pod_that_started_while_the_agent_was_down_gets_the_cpus_of_one_that_ended():
    node = run(SINGLE, pinned("a", 14), pinned("finished", 16))
    allocated = dict.fromkeys(("new", "finished"), PodAllocation({"app": sized(*size(2))}))
    running = replace(node.running(36), pods=list_running_pods(node.state, allocated, ["a", "new"]))
    entries = read_files(plan_rollback(running, {}, node.wanted(36)).checkpoints.files).grants.cpu.entries
    assert entries == {"a": node.state.grants.cpu.entries["a"], "new": {"app": CPUSet.parse("8,24")}}


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1), id="quick"),
        pytest.param(range(1, 12), id="long", marks=pytest.mark.long),
        pytest.param(range(1000), id="exhaustive", marks=pytest.mark.exhaustive),
    ],
)
def test_every_state_of_the_lifetime_model_can_be_rolled_back(seeds):
    for seed in seeds:
        for index, node in enumerate(generate_nodes(seed)):
            print("seed", seed, "state", index)
            minor = 36 + index % 3
            if node.plan(minor).obstacles:
                # The machine has lost so much that the pods exceed it. Even the model's kubelet has no room for them.
                assert node.plan(minor).terminated
                assert node.find_harm(*node.safe(minor), minor)
            else:
                check_rollback(node, minor)
