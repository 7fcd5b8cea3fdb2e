"""One rule chooses the NUMA nodes of new, resized and repaired pods (`pinfold.policies.cpumanager.node_choice`)."""

from dataclasses import replace
from itertools import product

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.model.resource_claims import ClaimedDevice, PodClaims
from pinfold.model.state import nodes_of
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.managers import start
from tests.harness.claims import DRIVER
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.policies.cpu_machines import drawn, regular
from tests.reconcile.gpu_server import EIGHT_NODES, SMALL, TWO_NODES, Server
from tests.reconcile.kubelet_node import Node

TWO_SMALL_NODES = regular(80, sockets=2, numa=2, smt=2)
FOUR_NODES = regular(64, sockets=2, numa=4, smt=2)
DISTRIBUTE = {"distribute-cpus-across-numa": "true"}


def leave_free(server, free):
    """Fill these NUMA nodes with other pods, until so many CPUs are left on each."""
    manager = server.node.managers.cpu
    for numa, count in free.items():
        cpus = (server.state.grants.cpu.default - manager.reserved) & CPUSet(manager.topology.numa_masks[numa])
        assert server.put(f"filler{numa}", len(cpus) - count, [numa]).keys() == {numa}


def pod_level(cpus):
    total = f"cpu={cpus} memory=4Gi"
    return {"others": [app(name="log")], "resources": sized(total, total)}


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("memory", ["None", "Static"])
@pytest.mark.parametrize(("kind", "claims"), [("gpus", False), ("gpus", True), ("nics", False)])
@pytest.mark.parametrize("init_cpus", [2, 40, 50])
def test_a_pod_with_devices_holds_its_peak_request_while_its_init_container_runs(init_cpus, kind, claims, memory):
    server, size = Server(claims=claims, memory_policy=memory), f"cpu={init_cpus} memory=1Gi"
    assert server.put("a", 40, others=[init(size, size)], **{kind: [1]}) == {1: 40}
    grants = server.state.grants
    assert (len(grants.cpu.held), len(grants.cpu.entries["a"]["init"])) == (max(40, init_cpus), init_cpus)
    assert numa_nodes_of(TWO_NODES, grants.cpu.held) == server.state.pods["a"].affinities["init"].nodes == 0b10
    assert not grants.memory.machine or grants.memory.machine[0].memory["memory"].reserved == 0


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
@pytest.mark.parametrize(("cpus", "size"), [("500m", "cpu=4 memory=1Gi"), (8, "cpu=500m memory=8Gi")])
def test_an_init_container_has_its_cpus_and_memory_on_one_numa_node(cpus, size, policy):
    server = Server(policy=policy, memory_policy="Static")
    server.put("a", cpus, [1], others=[init(size, size)])
    grants = server.state.grants
    assert (numa_nodes_of(TWO_NODES, grants.cpu.held), nodes_of(grants.memory.entries["a"]["init"])) == (0b10, 0b10)


def test_an_init_container_runs_beside_the_sidecars_that_have_started():
    server, size = Server(), "cpu=10 memory=1Gi"
    server.put("a", 2, [1], others=[init(size, size, "first"), sidecar(SMALL, SMALL), init(size, size)])
    cpus = server.state.grants.cpu.entries["a"]
    assert (list(cpus), len(server.state.grants.cpu.held)) == (["first", "sidecar", "init", "app"], 12)
    assert not cpus["init"] & cpus["sidecar"]


def test_an_init_container_stays_beside_its_own_gpu():
    server = Server(claims=True)
    claimed = ClaimedDevice(DRIVER, "0", 0, ("init",)), ClaimedDevice(DRIVER, "1", 1, ("app",))
    server.devices.claims["a"] = PodClaims(claimed)
    assert (server.put("a", 8, others=[init(SMALL, SMALL)]), server.mark("a")) == ({1: 8}, "")


def test_a_gpu_on_a_numa_node_without_cpus_draws_them_to_the_nearest():
    server = Server()
    usual = server.node.managers
    memory = {**usual.machine.numa_memory, 2: {"memory": 1 << 30}}
    distances = {0: (10, 32, 40), 1: (32, 10, 14), 2: (40, 14, 10)}
    server.node = Node(start(replace(usual.machine, numa_memory=memory, distances=distances), usual.config))
    assert server.put("a", 8, [2]) == {1: 8}


@pytest.mark.parametrize("options", [{}, DISTRIBUTE])
def test_a_gpu_that_is_local_to_two_numa_nodes_does_not_split_a_small_container(options):
    server = Server(FOUR_NODES, cpu_options=options)
    server.devices.pods["a"] = {"app": {"example.com/gpu": (0b1100,)}}
    assert [len(server.put("a", cpus)) for cpus in (4, 8, 20, 4)] == [1, 1, 2, 1]


def test_a_pod_without_devices_keeps_the_kubelets_cpus_for_its_init_container():
    server, size = Server(TWO_SMALL_NODES), "cpu=1 memory=1Gi"
    server.put("half-core", 1)
    server.put("a", 2, others=[init(size, size)])
    assert len(server.state.grants.cpu.held_by("a")) == 3


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("memory", ["None", "Static"])
@pytest.mark.parametrize("nic", [0, 1])
def test_a_container_that_does_not_fit_beside_its_nic_stays_whole_with_its_memory(nic, memory, scope):
    server, other = Server(TWO_SMALL_NODES, memory_policy=memory, topology_scope=scope), 1 - nic
    assert server.put("first", 32, nics=[nic]) == {nic: 32}
    for cpus in (32, 36, 4):
        assert server.put("a", cpus, nics=[nic]) == {other: cpus}
        assert memory == "None" or server.memory_nodes("a") == {other}
    assert f"CPUs on NUMA node {other}" in server.mark("a")


@pytest.mark.parametrize(("size", "expected"), [(20, {0: 20}), (6, {1: 6})])
def test_a_decrease_makes_a_container_with_a_nic_whole(size, expected):
    server = Server(TWO_SMALL_NODES)
    leave_free(server, {1: 6})
    assert server.put("a", 42, nics=[1]) == {0: 36, 1: 6}
    assert server.put("a", size, nics=[1]) == expected


@pytest.mark.parametrize("shape", [{}, pod_level(12)], ids=["containers", "pod-level"])
@pytest.mark.parametrize("kind", ["gpus", "nics"])
def test_a_container_is_not_scattered_over_the_remainders_near_its_full_numa_node(kind, shape):
    server = Server(FOUR_NODES, topology_scope="pod")
    leave_free(server, {2: 4, 3: 0})
    server.put("a", 10 if shape else 12, **{kind: [3]}, **shape)
    assert numa_nodes_of(FOUR_NODES, server.state.grants.cpu.held_by("a")) == 0b0001


def test_the_socket_of_the_devices_ranks_before_fewer_numa_nodes():
    server = Server(FOUR_NODES)
    leave_free(server, {2: 8, 3: 6})
    assert server.put("a", 12, nics=[3]) == {2: 6, 3: 6}


@pytest.mark.parametrize("kind", ["gpus", "nics"])
def test_distributed_cpus_are_even_although_the_devices_are_on_one_numa_node(kind):
    server = Server(regular(96, sockets=2, numa=2), cpu_options=DISTRIBUTE)
    sizes = [server.put("a", cpus, **{kind: [0]}) for cpus in (64, 80, 50, 20, 60)]
    assert sizes == [{0: 32, 1: 32}, {0: 40, 1: 40}, {0: 25, 1: 25}, {0: 20}, {0: 30, 1: 30}]


@pytest.mark.parametrize("sizes", [[40], [20, 40]])
@pytest.mark.parametrize("kind", ["gpus", "nics"])
def test_further_cpus_come_from_a_numa_node_on_which_the_container_can_have_memory(kind, sizes):
    server = Server(EIGHT_NODES, memory_policy="Static")
    server.put("small", 2, [0])
    for cpus in sizes:
        split = server.put("a", cpus, **{kind: [3]})
    assert (split, server.memory_nodes("a"), server.mark("a")) == ({1: 8, 3: 32}, {1, 3}, "")


def test_a_repair_adds_a_numa_node_on_which_the_container_can_have_memory():
    server = Server(EIGHT_NODES, memory_policy="Static")
    server.put("small", 2, [0])
    server.put("a", 32, [3])
    repaired = server.repair(CPUSet.of([max(server.node.cpus)]))
    assert (server.split(repaired, "a"), nodes_of(repaired.memory.entries["a"]["app"])) == ({1: 2, 3: 30}, 0b1010)


@pytest.mark.parametrize(("kind", "numa"), [("gpus", 1), ("nics", 0)])
def test_memory_that_cannot_cover_the_cpus_is_beside_the_gpus_or_else_beside_most_of_them(kind, numa):
    server = Server(TWO_SMALL_NODES, memory_policy="Static")
    leave_free(server, {0: 30, 1: 6})
    assert (server.put("a", 34, **{kind: [1]}), server.memory_nodes("a")) == ({0: 28, 1: 6}, {numa})


def test_cpus_avoid_a_numa_node_without_room_for_their_memory():
    server = Server(TWO_SMALL_NODES, memory_policy="Static")
    free = server.state.grants.memory.machine[1].memory["memory"].free
    server.devices.pods["cache"] = {"other": {"example.com/gpu": (0b10,)}}
    server.put("cache", "100m", others=[guaranteed(2, str(free), name="other")])
    assert (server.put("a", 4, nics=[1]), server.memory_nodes("a")) == ({0: 4}, {0})


@pytest.mark.parametrize("memory", ["None", "Static"])
def test_scope_pod_chooses_once_for_a_new_pod(memory):
    server = Server(TWO_SMALL_NODES, topology_scope="pod", memory_policy=memory)
    leave_free(server, {1: 6})
    fraction = "cpu=500m memory=1Gi"
    server.put("a", 32, nics=[1], others=[sidecar(SMALL, SMALL), sidecar(fraction, fraction, "log")])
    grants = server.state.grants
    assert numa_nodes_of(TWO_SMALL_NODES, grants.cpu.held_by("a")) == 0b01
    assert {nodes_of(blocks) for blocks in grants.memory.entries.get("a", {}).values()} <= {0b01}


@pytest.mark.parametrize("is_repair", [False, True])
def test_scope_pod_chooses_once_for_a_running_pod(is_repair):
    server = Server(EIGHT_NODES, topology_scope="pod")
    server.put_pair(16, 16)
    assert server.node.cpus <= CPUSet(EIGHT_NODES.numa_masks[7])
    leave_free(server, {4: 2, 5: 4, 6: 0})
    if is_repair:
        grants = server.repair(CPUSet.of(map(min, server.state.grants.cpu.entries["a"].values())))
    else:
        server.put_pair(18, 18)
        grants = server.state.grants
    assert numa_nodes_of(EIGHT_NODES, grants.cpu.held_by("a")) == 1 << 7 | 1 << 5


def test_a_decrease_keeps_the_cpus_beside_its_pinned_memory_even_on_more_numa_nodes():
    server = Server(TWO_NODES, memory_policy="Static")
    leave_free(server, {1: 4})
    assert (server.put("a", 4), server.put("a", 40), server.memory_nodes("a")) == ({1: 4}, {0: 36, 1: 4}, {1})
    assert server.put("a", 12) == {0: 8, 1: 4}


def test_a_strict_policy_gives_a_container_its_first_cpus_near_its_claimed_device():
    server = Server(FOUR_NODES, "restricted", claims=True)
    leave_free(server, {3: 8})
    server.put("a", "500m", [0], others=[sidecar(SMALL, SMALL)])
    assert server.put("a", 20, [0], others=[sidecar(SMALL, SMALL)]).keys() == {0, 1}


def test_the_odd_cpu_of_an_even_distribution_is_beside_the_gpu():
    server = Server(TWO_SMALL_NODES, cpu_options=DISTRIBUTE)
    assert server.put("a", 41, gpus=[1], nics=[0]) == {0: 20, 1: 21}


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_every_container_gets_its_size_from_cores_of_different_sizes(scope):
    topology = drawn("0 1 2 |; 3 4+5 6+7 8+9 10+11")
    for init_cpus, side, cpus in product((1, 2, 3), (2, 4), (2, 3, 4)):
        server = Server(topology, "restricted", topology_scope=scope, cpu_options={"full-pcpus-only": "true"})
        first, second = (2 * [f"cpu={count} memory=1Gi"] for count in (side, init_cpus))
        server.put("a", cpus, [1], others=[sidecar(*first), init(*second)])
        sizes = [len(own) for own in server.state.grants.cpu.entries.get("a", {}).values()]
        assert sizes in ([], [side, init_cpus, cpus])
