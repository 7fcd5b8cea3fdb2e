"""Pods with several GPUs, unpinned pods with GPUs, and the preference one-numa-node."""

from copy import deepcopy
from dataclasses import replace
from random import Random
from unittest.mock import patch

import pytest

from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.explain.display.explanation import explain_each
from pinfold.model.accelerators import is_accelerator
from pinfold.model.cpuset import CPUSet
from pinfold.model.devices import NodeDevices, PodDevices
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import PodProblem, State, nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation import device_causes
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.grants import fresh
from pinfold.policies.managers import policy_in_force, start
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.reconcile.devices import assigned as device_marks
from pinfold.reconcile.devices.assigned import find_unpinned_cpus
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.steps import lost_allocations, reconciliation, resizes
from tests.harness.nodes import GIB, named, node
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.harness.snapshots import snapshot_of
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.gpu_server import EIGHT, EIGHT_NODES, SMALL, TWO_NODES, Server
from tests.reconcile.kubelet_node import CAPACITY, GPU
from tests.reconcile.lifetime_model import NoDisk
from tests.reconcile.resizing import capacity


@pytest.mark.parametrize("claims", [False, True])
@pytest.mark.parametrize(
    ("topology", "gpus", "cpus", "expected"),
    [
        (TWO_NODES, EIGHT, 40, {0: 20, 1: 20}),
        (TWO_NODES, EIGHT, 100, {0: 50, 1: 50}),
        (TWO_NODES, EIGHT, 10, {0: 6, 1: 4}),
        (TWO_NODES, EIGHT, 190, {0: 94, 1: 96}),
        (TWO_NODES, [0, 1, 1, 1], 16, {0: 4, 1: 12}),
        (EIGHT_NODES, [5, 5, 7, 7], 20, {5: 10, 7: 10}),
        (EIGHT_NODES, [5], 40, {4: 8, 5: 32}),
    ],
)
def test_cpus_are_divided_like_the_gpus_and_then_taken_from_the_nearest_nodes(topology, gpus, cpus, expected, claims):
    server = Server(topology, claims=claims, memory_policy="Static")
    assert server.put("a", cpus, gpus) == expected
    assert (server.memory_nodes("a"), server.mark("a")) == (set(expected), "")
    assert topology.whole_cores_of(server.node.cpus) == server.node.cpus


@pytest.mark.parametrize("claims", [False, True])
def test_the_last_free_cpus_beside_a_gpu_are_used(claims):
    server = Server(claims=claims)
    server.put("other", 92, [1])
    assert server.put("a", 10, [1]) == {0: 6, 1: 4}


def test_a_strict_policy_keeps_a_pod_beside_some_of_its_claimed_gpus():
    server = Server(EIGHT_NODES, "single-numa-node", claims=True)
    assert server.put("a", 20, [1, 3]) == {3: 20}
    assert "use best-effort" in server.mark("a")


@pytest.mark.parametrize(("gpus", "nics", "numa"), [([], [0, 1], 0), ([1], [0], 1), ([0], [1], 0), ([1], [0, 1], 1)])
def test_nics_do_not_divide_a_container(gpus, nics, numa):
    server = Server()
    assert [server.put("a", cpus, gpus, nics) for cpus in (8, 16, 4)] == [{numa: 8}, {numa: 16}, {numa: 4}]
    assert "only GPUs divide" in server.mark("a")


@pytest.mark.parametrize("options", [{}, {"distribute-cpus-across-numa": "true"}, {"full-pcpus-only": "true"}])
@pytest.mark.parametrize(("scope", "claims"), [("container", False), ("pod", True)])
def test_a_resize_keeps_the_division(options, scope, claims):
    server = Server(cpu_options=options, topology_scope=scope, claims=claims)
    for cpus in (128, 64, 32, 64, 4):
        before = server.node.cpus
        assert server.put("a", cpus, EIGHT) == {0: cpus // 2, 1: cpus // 2}
        assert before <= server.node.cpus or server.node.cpus <= before


@pytest.mark.parametrize("claims", [False, True])
def test_a_resize_keeps_the_division_before_a_restarted_agent_knows_the_devices(claims):
    server = Server(claims=claims)
    server.put("a", 64, [0, 1, 1, 1])
    size = "cpu=32 memory=1Gi" + ("" if claims else f" {GPU}=4")
    unknown = NodeDevices(claims={"a": PodClaims(unknown="not read yet")} if claims else {})
    server.node.reconcile(unknown, named("a", app(size, size)))
    assert server.split(server.state.grants, "a") == {0: 8, 1: 24}


def test_a_pod_level_allocation_and_its_slice_are_divided():
    server = Server(topology_scope="pod")
    for cpus in (40, 80, 20):
        total = f"cpu={cpus + 4} memory=4Gi"
        split = server.put("a", cpus, EIGHT, others=[app(name="log")], resources=sized(total, total))
        assert split == {0: cpus // 2, 1: cpus // 2}


@pytest.mark.parametrize("cpus", [8, "7500m"])
def test_slices_without_gpus_leave_a_core_beside_each_gpu(cpus):
    server = Server(EIGHT_NODES, topology_scope="pod")
    total = "cpu=12 memory=4Gi"
    others = [sidecar(SMALL, SMALL), guaranteed("2", name="proxy")]
    assert server.put("a", cpus, [1, 3, 5, 7], others=others, resources=sized(total, total)) == {1: 2, 3: 2, 5: 2, 7: 2}


def test_a_slice_with_half_a_core_gets_room_beside_its_own_gpu():
    server = Server(topology_scope="pod", cpu_options={"full-pcpus-only": "true"})
    server.devices.pods["a"] = {"other": {GPU: (0b01,)}, "app": {GPU: (0b10,)}}
    total = "cpu=24 memory=4Gi"
    assert server.put("a", 19, others=[guaranteed(4, name="other")], resources=sized(total, total)) == {1: 19}


@pytest.mark.parametrize("options", [{}, {"full-pcpus-only": "true"}])
def test_pod_level_resizes_and_repairs_keep_each_slice_beside_its_own_gpu(options):
    server = Server(topology_scope="pod", cpu_options=options)
    server.devices.pods["a"] = {"other": {GPU: (0b01,)}, "app": {GPU: (0b10,)}}
    for other, cpus, total in ((4, 4, 8), (4, 20, 24), (20, 4, 24), (3, 19, 24), (5, 39, 46), (24, 2, 26), (4, 20, 24)):
        assert (server.put_pair(other, cpus, total), server.mark("a")) == ({1: cpus}, "")
    assert server.split(server.repair(CPUSet.of(list(server.node.cpus)[:4])), "a") == {1: 20}


def test_slices_that_must_share_a_core_are_told_to_request_whole_ones():
    server = Server(topology_scope="pod", cpu_options={"full-pcpus-only": "true"})
    server.devices.pods["a"] = {"other": {GPU: (0b01,)}, "app": {GPU: (0b10,)}}
    assert server.put_pair(5, 19, 24) == {0: 1, 1: 18}
    assert "a multiple of 2 CPUs for each" in server.mark("a")
    assert (server.put_pair(6, 18, 24), server.mark("a")) == ({1: 18}, "")


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("is_resize", [False, True])
def test_an_earlier_container_leaves_the_cpus_beside_the_gpu_of_a_later_one(scope, is_resize):
    server = Server(topology_scope=scope)
    server.devices.pods["a"] = {"app": {GPU: (0b01,)}}
    if is_resize:
        server.put_pair(2, 2)
    assert (server.put_pair(90, 20), server.mark("a")) == ({0: 20}, "")


def test_an_earlier_container_leaves_the_memory_beside_the_gpu_of_a_later_one():
    server = Server(memory_policy="Static")
    free = server.state.grants.memory.machine[0].memory["memory"].free
    server.put("a", 4, [0], others=[guaranteed(2, str(free), name="other")])
    assert (server.memory_nodes("a"), server.mark("a")) == ({0}, "")


def test_containers_that_exceed_the_numa_node_of_their_gpus_are_told_to_request_less():
    server = Server()
    server.devices.pods["a"] = {"other": {GPU: (0b10,)}, "app": {GPU: (0b10,)}}
    assert server.put_pair(96, 20) == {0: 18, 1: 2}
    assert "request fewer" in server.mark("a")
    server.delete("a")
    assert (server.put_pair(76, 20), server.mark("a")) == ({1: 20}, "")
    server.put_pair(80, 20)
    assert "request fewer" in server.mark("a")


@pytest.mark.parametrize("sizes", [[40], [20, 40]])
@pytest.mark.parametrize("others", [[], [sidecar(SMALL, SMALL)]])
def test_memory_follows_the_cpus_to_a_numa_node_without_gpus(sizes, others):
    server = Server(EIGHT_NODES, memory_policy="Static")
    for cpus in sizes:
        assert set(server.put("a", cpus, [0], others=others)) == server.memory_nodes("a")
    assert server.mark("a") == ""


@pytest.mark.parametrize("driver", ["dra.net", "gpu.nvidia.com"])
@pytest.mark.parametrize("sizes", [[40, 20], [40, "500m"]])
def test_memory_that_stays_on_a_numa_node_after_a_decrease_is_marked(driver, sizes):
    server = Server(EIGHT_NODES, claims=True, memory_policy="Static")
    server.devices.claims["a"] = PodClaims((ClaimedDevice(driver, "0", 3, ("app",)),))
    for cpus in sizes[:-1]:
        server.put("a", cpus)
        assert server.mark("a") == ""
    server.put("a", sizes[-1])
    assert server.memory_nodes("a") > {3}
    assert "on NUMA node 3, but is allocated memory on NUMA node" in server.mark("a")


@pytest.mark.parametrize("last", [8, 20, "500m"])
@pytest.mark.parametrize("others", [[], [sidecar(SMALL, SMALL)], [init(*2 * ["cpu=2 memory=4Gi"])]])
def test_memory_returns_to_its_first_numa_node_with_the_cpus(others, last):
    server = Server(EIGHT_NODES, memory_policy="Static")
    for cpus, width in ((8, 1), (40, 2), (36, 2), (last, 1)):
        server.put("a", cpus, nics=[0], others=others)
        assert server.memory_nodes("a") == set(range(width))
    assert server.state.grants.memory.machine[1].assignments == 0
    assert server.mark("a") == ""


def test_memory_stays_in_a_group_that_another_pod_has_joined():
    server = Server(memory_policy="Static")
    for cpus in (8, 100):
        server.put("a", cpus, nics=[0])
    server.put("web", 2)
    assert (server.put("a", 8, nics=[0]), server.memory_nodes("a")) == ({0: 8}, {0, 1})


@pytest.mark.parametrize("memory", ["None", "Static"])
@pytest.mark.parametrize("sizes", [[8, 104, 8], [104, 8]])
def test_a_pod_level_allocation_shrinks_to_the_socket_of_its_nic(sizes, memory):
    server = Server(topology_scope="pod", memory_policy=memory)
    for cpus in sizes:
        total = f"cpu={cpus} memory=4Gi"
        server.put("a", cpus - 2, nics=[1], others=[app(name="log")], resources=sized(total, total))
    grants = server.state.grants
    assert grants.cpu.pod_entries["a"] <= CPUSet(TWO_NODES.numa_masks[1])
    assert server.mark("a") == ""
    if memory == "Static":
        assert server.memory_nodes("a") == ({1} if sizes[0] == 8 else {0, 1})


@pytest.mark.parametrize("is_pod_level", [False, True])
@pytest.mark.parametrize(("cpus", "gib", "nodes"), [(16, 40, 0b10), (16, 39, 0b10), (100, 39, 0b11)])
def test_memory_below_its_first_size_leaves_a_group_unless_the_cpus_still_need_it(cpus, gib, nodes, is_pod_level):
    server = Server(policy="restricted", topology_scope="pod", memory_policy="Static")
    for size in ("cpu=16 memory=40Gi", "cpu=120 memory=100Gi", f"cpu={cpus} memory={gib}Gi"):
        pod = named("a", app(), resources=sized(size, size)) if is_pod_level else named("a", app(size, size))
        server.node.reconcile(server.devices, pod)
    assert nodes_of(server.state.grants.memory.entries["a"]["app"]) == nodes


def test_resized_pod_stays_marked_if_its_memory_lacks_the_numa_node_of_its_claim():
    server = Server(EIGHT_NODES, claims=True, memory_policy="Static")
    server.put("a", "500m")
    server.devices.claims["a"] = PodClaims((ClaimedDevice("dra.net", "0", 3, ("app",)),))
    server.put("a", "600m")
    assert "is allocated memory on NUMA node 7" in server.mark("a")


def put_packed_pod(server):
    """Pack a pod into one NUMA node, because its GPUs on the other one are reported too late."""
    assert server.put("a", 40, [0]) == {0: 40}
    assert server.put("a", 40, EIGHT) == {0: 40}


def test_the_repair_of_a_packed_pod_adds_cpus_and_memory_beside_its_other_gpus():
    server = Server(memory_policy="Static")
    put_packed_pod(server)
    repaired = server.repair(CPUSet.of([min(server.node.cpus)]))
    assert (server.split(repaired, "a"), nodes_of(repaired.memory.entries["a"]["app"])) == ({0: 38, 1: 2}, 0b11)


def test_memory_that_cannot_follow_an_increase_is_marked_with_the_cause():
    server = Server(memory_policy="Static")
    server.put("a", 20, [0])
    server.put("logs", "100m")
    server.put("a", 100)
    assert "CPUs on NUMA node 0-1, but is allocated memory on NUMA node 0 (the memory of default/logs" in server.mark(
        "a"
    )


def test_a_claim_pod_in_the_memory_group_of_another_is_told_when_to_be_recreated():
    server = Server(memory_policy="Static", claims=True)
    server.put("large", 40, EIGHT)
    server.put("a", 4, [1])
    assert "the memory of default/large makes these nodes one group" in server.mark("a")
    server.delete("large")
    assert "default/large" not in server.mark("a")
    server.delete("a")
    assert (server.put("a", 4, [1]), server.mark("a")) == ({1: 4}, "")


def test_the_mark_of_a_pod_in_a_large_memory_group_does_not_count_its_members():
    server = Server(memory_policy="Static", claims=True)
    server.put("a", 40, EIGHT)
    for name in "bcde":
        server.put(name, 2, [1])
    assert "the memory of default/a, default/c, default/d and other pods makes" in server.mark("b")


@pytest.mark.parametrize("total", [0, 8])
def test_the_mark_of_a_small_pod_needs_no_trial_allocation(total):
    server = Server(topology_scope="pod", cpu_options={"full-pcpus-only": "true"})
    server.put("full", 96, [1])
    server.devices.pods["a"] = {"other": {GPU: (0b10,)}, "app": {GPU: (0b10,)}}
    with patch.object(device_causes, "serve_demands", wraps=device_causes.serve_demands) as trial:
        server.put_pair(4, 4, total)
    assert "is allocated CPUs on NUMA node 0" in server.mark("a")
    assert trial.call_count == 0


@pytest.mark.parametrize("claims", [False, True])
def test_the_agent_checks_only_the_devices_of_a_pod_that_has_changed(claims):
    server = Server(claims=claims, memory_policy="Static")
    server.put("full", 96, [1])
    for name in "abc":
        server.put(name, 2, [1])
    managers = server.node.managers
    rules = NodeRules(managers, CAPACITY, policy_in_force(managers, managers.config), "")
    agent = StateManager(NoDisk(), rules, server.state, stored=True)

    def count_checks(*changed):
        pods = server.pods | {pod.name: pod for pod in changed}
        wanted = [DesiredPod(pod, "kubelet") for pod in pods.values()]
        with patch.object(device_marks, "describe_remote_memory", wraps=device_causes.describe_remote_memory) as check:
            agent.reconcile(Observation(wanted, devices=deepcopy(server.devices)))
        assert set(agent.misaligned) == set("abc")
        return check.call_count

    assert count_checks() == 4
    assert count_checks(named("shared", app())) == count_checks(named("pinned", guaranteed(2))) == count_checks() == 0
    assert count_checks(named("a", guaranteed(4))) == 1


def test_pods_that_wait_for_new_allocations_share_one_search_for_unpinned_pods():
    def count_searches(names):
        server = Server(claims=True)
        for name in names:
            server.put(name, 2, [1])
        mark = PodProblem("HardwareGone", "its CPUs are gone")
        pods = {uid: replace(record, degraded=mark) for uid, record in server.state.pods.items()}
        server.node.plan = replace(server.node.plan, state=replace(server.state, pods=pods))
        with (
            patch.object(lost_allocations, "find_unpinned_cpus", wraps=find_unpinned_cpus) as search,
            patch.object(reconciliation, "find_unpinned_cpus", search),
            patch.object(resizes, "find_unpinned_cpus", search),
        ):
            server.node.reconcile(server.devices, *server.pods.values())
        return search.call_count

    assert count_searches("abcd") == count_searches("a") > 0


def test_a_slice_with_a_claim_is_not_marked_for_memory_beside_the_other_cpus_of_its_pod():
    server = Server(memory_policy="Static", topology_scope="pod", claims=True)
    total = "cpu=100 memory=4Gi"
    assert (server.put("a", 20, [1], resources=sized(total, total)), server.mark("a")) == ({1: 20}, "")


def test_memory_grows_in_place_after_the_policy_was_tightened():
    server = Server(memory_policy="Static")
    server.put("logs", "100m")
    server.put("a", "1500m", EIGHT)
    server.node.managers = Server(policy="single-numa-node", memory_policy="Static").node.managers
    server.node.reconcile(server.devices, server.pods["logs"], named("a", guaranteed("1500m", "2Gi")))
    assert server.state.pods["a"].degraded is None


@pytest.mark.parametrize(("total", "reserved"), [("", "0-1,48-53"), ("cpu=88 memory=4Gi", "0-23,48-71")])
def test_a_repair_keeps_the_division(total, reserved):
    server = Server(topology_scope="pod" if total else "container")
    server.put("a", 40, EIGHT, resources=sized(total, total) if total else None)
    assert server.split(server.repair(CPUSet.parse(reserved)), "a") == {0: 20, 1: 20}


def test_a_packed_pod_stays_and_grows_beside_its_other_gpus():
    server = Server()
    put_packed_pod(server)
    assert server.put("a", 60, EIGHT) == {0: 40, 1: 20}


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("kind", [init, sidecar])
def test_the_memory_of_an_earlier_container_does_not_prevent_the_division(kind, scope):
    server = Server(memory_policy="Static", topology_scope=scope)
    assert server.put("a", 40, EIGHT, others=[kind(SMALL, SMALL)]) == {0: 20, 1: 20}
    assert (server.memory_nodes("a"), server.mark("a")) == ({0, 1}, "")


def test_the_mark_names_the_pod_whose_memory_is_in_the_way_and_its_advice_works():
    server = Server(memory_policy="Static")
    server.put("logs", "100m")
    assert server.put("a", 40, EIGHT) == {0: 20, 1: 20}
    assert "default/logs" in server.mark("a")
    assert "recreate" not in server.mark("a")
    server.delete("logs")
    assert "recreate" in server.mark("a")
    server.delete("a")
    server.put("b", 40, EIGHT)
    server.put("later", "100m")
    assert (server.memory_nodes("b"), server.mark("b"), server.state.pods["later"].unplaced) == ({0, 1}, "", None)


def test_a_pod_with_too_few_cores_is_told_how_many_it_needs():
    server = Server(EIGHT_NODES, memory_policy="Static")
    server.put("a", 4, [1, 3, 5, 7])
    assert "at least 8 CPUs" in server.mark("a")
    server.put("a", 8)
    assert server.mark("a") == ""


def test_explain_warns_of_memory_on_a_numa_node_without_cpus():
    plain = node(regular(8), memory_gib=8, memory_policy="Static")
    memory = {**plain.machine.numa_memory, 1: {"memory": 64 * GIB}}
    managers = start(replace(plain.machine, numa_memory=memory), plain.config)
    pods = [named("small", guaranteed("1", "1Gi")), named("large", guaranteed("1", "20Gi"))]
    results = explain_each(
        snapshot_of(managers, capacity("cpu=8 memory=70Gi"), State(EPOCH, grants=fresh(managers))),
        map(DesiredPod, pods),
    )
    assert ["NUMA node 1, which has no CPUs" in result.text for result in results] == [False, True]


@pytest.mark.parametrize(("claims", "prefer"), [(False, ""), (True, ""), (False, "one-numa-node")])
def test_pinned_pods_leave_room_beside_the_gpu_of_an_unpinned_pod(claims, prefer):
    server = Server(claims=claims)
    server.put("server", "9500m", [1])
    server.put("first", 64)
    assert server.put("second", 32, prefer=prefer) == {0: 32}
    server.put("third", 60)
    assert server.mark("server") == ""
    assert server.put("last", 32) == {1: 32}
    assert "no CPU left" in server.mark("server")
    server.delete("last")
    assert server.mark("server") == ""


@pytest.mark.parametrize("claims", [False, True])
def test_cpus_that_do_not_fit_beside_a_gpu_leave_room_beside_that_of_an_unpinned_pod(claims):
    server = Server(EIGHT_NODES, claims=claims)
    server.put("server", "9500m", [4])
    assert (server.put("large", 64, [5]), server.mark("server")) == ({5: 32, 6: 32}, "")


@pytest.mark.parametrize("claims", [False, True])
@pytest.mark.parametrize(
    ("policy", "sizes"), [("best-effort", [94]), ("single-numa-node", [94]), ("best-effort", [190, 150])]
)
def test_a_pinned_container_leaves_room_beside_the_gpu_of_an_unpinned_one_in_its_pod(policy, sizes, claims):
    server = Server(policy=policy, claims=claims)
    numa = len(sizes) - 1  # the NUMA node that the pinned container would fill
    for cpus in sizes:
        server.put("a", "9500m", [numa], others=[guaranteed(cpus, name="other")])
    assert len(server.state.grants.cpu.held) == sizes[-1]
    assert len(server.state.grants.cpu.default & CPUSet(TWO_NODES.numa_masks[numa])) >= 10


def test_a_pod_on_two_numa_nodes_leaves_room_beside_the_gpu_of_an_unpinned_pod():
    server = Server()
    server.put("server", "9500m", [1])
    assert server.put("large", 150)[1] <= 86


@pytest.mark.parametrize("policy", ["best-effort", "restricted"])
@pytest.mark.parametrize("gpus", [[], [7]])
def test_an_increase_leaves_room_beside_the_gpus_of_an_unpinned_pod(policy, gpus):
    server = Server(EIGHT_NODES, policy)
    server.put("server", "9500m", [1, 4])
    server.put("a", 20, gpus)
    assert (list(server.put("a", 64).values()), server.mark("server")) == ([32, 32], "")


@pytest.mark.parametrize("numa", [0, 1])
def test_a_decrease_returns_the_cpus_beside_the_gpu_of_an_unpinned_pod(numa):
    server = Server()
    server.put("server", "9500m", [numa])
    full = server.put("a", 190)
    assert server.put("a", 150)[numa] <= full[numa] - 10


@pytest.mark.parametrize(("gpus", "numa"), [([], 0), ([], 4), ([7], 4)])
def test_a_repair_leaves_room_beside_the_gpu_of_an_unpinned_pod(gpus, numa):
    server = Server(EIGHT_NODES)
    assert server.put("a", 16, gpus) == {7: 16}
    server.put("neighbor", 16, [7])
    server.put("other", 22, [numa])
    server.put("server", "9500m", [numa])
    assert numa not in server.split(server.repair(CPUSet.of(list(server.node.cpus)[:4])), "a")


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
def test_one_numa_node_is_met_or_the_pod_waits(policy):
    server = Server(policy=policy)
    splits = [server.put(name, 60, prefer="one-numa-node") for name in "abc"]
    assert splits == [{0: 60}, {1: 60}, {}]
    assert "requires CPUs on one NUMA node" in server.state.pods["c"].unplaced.message
    assert server.put("a", 100, prefer="one-numa-node") == {0: 60}


def test_one_numa_node_packs_a_pod_beside_most_of_its_gpus():
    server = Server(EIGHT_NODES, memory_policy="Static")
    assert server.put("a", 20, [5, 7, 7], prefer="one-numa-node") == {7: 20}
    assert server.memory_nodes("a") == {7}
    assert "remove the preference one-numa-node" in server.mark("a")


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_the_division_rejects_no_pod_and_a_strict_policy_admits_no_other(policy):
    random = Random(policy)
    for scope in ("container", "pod") * 5:
        managers = node(
            regular(32, numa=4, smt=2), topology_policy=policy, topology_scope=scope, memory_policy="Static"
        )
        packing, grants = replace(managers, divides_cpus=False), fresh(managers)
        for uid in "abcde":
            pod = named(uid, guaranteed(random.randint(1, 12)), guaranteed(random.randint(1, 6), name="other"))
            gpus = tuple(sorted(random.sample([1, 2, 4, 8], random.randint(1, 2))))
            hints = device_hints(
                0b1111, PodDevices({random.choice(["app", "other"]): {GPU: gpus}}, unpinned={random.randrange(4): 6})
            )
            new, old = admit(managers, grants, pod, hints), admit(packing, grants, pod, hints)
            assert (new.admitted, new.message) == (old.admitted, old.message) or (
                new.admitted and policy == "best-effort"
            )
            grants = new.grants


def test_accelerators_are_recognized_by_their_names():
    accelerators = """nvidia.com/gpu nvidia.com/gpu.shared nvidia.com/mig-1g.10gb nvidia.com/GH100_H100_SXM5 gpu.nvidia.com
        amd.com/gpu amd.com/cpx_nps4 gpu.intel.com/i915 habana.ai/gaudi google.com/tpu aws.amazon.com/neuroncore
        huawei.com/Ascend910 cambricon.com/mlu370 example.net/gpu"""
    others = """nvidia.com/hostdev nvidia.com/mlnxnics nvidia.com/gpu0_rail rdma/gpu0 intel.com/sriov_netdevice dra.net
        vpc.amazonaws.com/efa compute-domain.nvidia.com example.com/input example.com/output"""
    assert [name for name in f"{accelerators} {others}".split() if is_accelerator(name)] == accelerators.split()
