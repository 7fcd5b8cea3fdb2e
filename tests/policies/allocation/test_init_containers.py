"""An init container does not decide where its pod goes. The kubelet's order and brute force are the oracles."""

from collections import Counter
from functools import cache
from random import Random

import pytest

from pinfold.model.cpuset import CPUSet, node_ids, union
from pinfold.model.devices import PodDevices
from pinfold.model.pod import ContainerKind
from pinfold.model.state import CPUState, Grants, MemoryState, State, nodes_of
from pinfold.pods.desired import DesiredPod
from pinfold.policies.allocation.init_containers import is_better_aligned
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.grants import fresh, remove
from pinfold.policies.memorymanager.static import blocks_on
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.peak import find_peak, sum_blocks
from pinfold.policies.topologymanager.devices import device_hints
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import admitted, named, node
from tests.harness.pods import app, guaranteed, init, sidecar
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.policies.kubelet_rules import kubelet_order

POLICIES = ["best-effort", "restricted", "single-numa-node"]
OPTIONS = [None, None, "full-pcpus-only", "prefer-align-cpus-by-uncorecache", "distribute-cpus-across-cores"]
OPTIONS += ["distribute-cpus-across-numa"]
SEEDS = [pytest.param(range(10), id="quick"), pytest.param(range(10, 70), id="long", marks=pytest.mark.long)]


def size(cpus, gib=1):
    return 2 * [f"cpu={cpus} memory={gib}Gi"]


@cache
def boot(policy, numa=2, memory="None", option=None, strategy="none"):
    """Each NUMA node has 16 CPUs and 32 GiB. The first core is reserved."""
    return node(
        regular(16 * numa, sockets=2, numa=numa, smt=2, cache_cores=4),
        f"0,{8 * numa}",
        memory_gib=32,
        topology_policy=policy,
        memory_policy=memory,
        cpu_options={option: "true"} if option else {},
        topology_options={"numa-allocation-strategy": strategy},
        feature_gates={"CPUManagerPolicyAlphaOptions": True},
    )


def admit_in_kubelet_order(managers, grants, pod):
    with kubelet_order():
        return admit(managers, grants, pod)


def find_nodes(managers, grants, uid, container):
    cpus = grants.cpu.entries.get(uid, {}).get(container, CPUSet())
    memory = grants.memory.entries.get(uid, {}).get(container, ())
    return node_ids((numa_nodes_of(managers.machine.topology, cpus) or 0) | nodes_of(memory))


def place(managers, *containers, neighbor="10", devices=None):
    """Return the NUMA nodes of each container, beside a pod that leaves few CPUs on node 0."""
    grants = admitted(managers, named("first", guaranteed(neighbor)))
    result = admit(managers, grants, named("p", *containers), device_hints(managers.machine.numa_mask, devices))
    assert result.admitted, result.message
    return [find_nodes(managers, result.grants, "p", each.name) for each in containers]


@pytest.mark.parametrize("policy", POLICIES)
def test_small_init_container_follows_its_app_container_to_an_empty_numa_node(policy):
    assert place(boot(policy), init(*size(1)), guaranteed("12")) == [(1,), (1,)]


@pytest.mark.parametrize("memory", ["None", "Static"])
@pytest.mark.parametrize("app_cpus", ["2", "500m"])
def test_small_app_container_goes_where_the_largest_init_container_has_room(memory, app_cpus):
    containers = init(*size(1), "small"), init(*size(12), "large"), guaranteed(app_cpus)
    assert place(boot("single-numa-node", memory=memory), *containers)[:2] == [(1,), (1,)]


def test_containers_of_a_pod_that_fits_no_numa_node_use_two():
    containers = init(*size(3)), guaranteed("2", name="log"), guaranteed("16")
    assert place(boot("single-numa-node"), *containers) == [(1,), (0,), (1,)]


def test_init_container_that_needs_two_numa_nodes_does_not_split_its_app_container():
    assert place(boot("restricted"), init(*size(18)), guaranteed("4")) == [(0, 1), (0,)]


def test_init_container_does_not_keep_a_pod_from_its_devices():
    devices = PodDevices({"app": {"a.io/gpu": (0b10,)}}, {"a.io/gpu": (0b01, 0b10)})
    assert place(boot("single-numa-node"), init(*size(1)), guaranteed("4"), devices=devices) == [(1,), (1,)]


@pytest.mark.parametrize("sizes", [(1, 2), (2, 11)])
def test_no_init_container_gets_half_a_core(sizes):
    managers = boot("single-numa-node", option="full-pcpus-only")
    pod = named("p", *(init(*size(cpus), f"init{cpus}") for cpus in sizes), guaranteed("12"))
    grants = admitted(managers, named("first", guaranteed("10")))
    assert admit(managers, grants, pod) == admit_in_kubelet_order(managers, grants, pod)
    assert not admit(managers, grants, pod).admitted


@pytest.mark.parametrize("init_cpus", [1, 2])
def test_pod_on_cores_of_different_sizes_is_admitted_if_one_numa_node_has_whole_cores_for_it(init_cpus):
    """Each NUMA node has five cores with two threads, and three with one."""
    cores = [(numa, threads) for numa in (0, 1) for threads in (2, 2, 2, 2, 2, 1, 1, 1)]
    threads = [(core, numa) for core, (numa, count) in enumerate(cores) for _ in range(count)]
    topology = discover(RawCPU(cpu, core, numa, numa) for cpu, (core, numa) in enumerate(threads))
    managers = node(topology, "0-1", topology_policy="single-numa-node", cpu_options={"full-pcpus-only": "true"})
    for cpus in range(6, 14):
        assert place(managers, init(*size(init_cpus)), guaranteed(str(cpus)), neighbor="8") == [(1,), (1,)]


def draw_pod(random, name, step):
    def draw_size(most):
        cpus = "500m" if random.random() < 0.15 else step * random.randint(1, most // step)
        return size(cpus, random.choice([1, 1, 2, 4, 12]))

    starting = [init(*draw_size(random.choice([2, 2, 14])), f"init{index}") for index in range(random.randint(1, 2))]
    starting += [sidecar(*draw_size(4))] * (random.random() < 0.3)
    random.shuffle(starting)
    apps = [app(*draw_size(random.choice([6, 14, 20])), f"app{index}") for index in range(random.choice([1, 1, 2]))]
    return named(name, *starting, *apps)


def has_room_on_one_node(managers, grants, peak):
    for numa, mask in managers.machine.topology.numa_masks.items():
        free = managers.cpu.usable((grants.cpu.default - managers.cpu.reserved) & CPUSet(mask))
        tables = grants.memory.machine.get(numa)
        has_memory = tables is None or (
            tables.cells == 1 << numa and tables.memory["memory"].free >= peak.memory["memory"]
        )
        if len(free) >= peak.cpus and has_memory:
            return True
    return False


def check_reordered(managers, grants, pod, requests, peak):
    """The pod holds only its peak request, and no two containers that run together share a CPU."""
    cpus = grants.cpu.entries.get(pod.uid, {})
    assert {name: len(own) for name, own in cpus.items()} == requests.cpus
    assert len(union(cpus.values())) == peak.cpus
    if managers.memory is not None:
        assert sum_blocks(*grants.memory.entries[pod.uid].values()) == Counter(peak.memory)
    running = CPUSet()
    for container in pod.containers:
        own = cpus.get(container.name, CPUSet())
        assert not own & running
        assert managers.cpu.usable(own) == own
        if container.kind is not ContainerKind.INIT:
            running |= own
        if managers.topology.name == "single-numa-node":
            assert len(find_nodes(managers, grants, pod.uid, container.name)) <= 1


def check_admission(managers, grants, pod):
    """Return the admission, and whether it differs from the kubelet's."""
    result, usual = admit(managers, grants, pod), admit_in_kubelet_order(managers, grants, pod)
    requests = exclusive_requests(pod, managers.gates)
    peak = find_peak(pod, requests.cpus, requests.memory)
    lasting = [each.name for each in pod.containers if each.kind is not ContainerKind.INIT]
    spans, usual_spans = (
        [len(find_nodes(managers, each.grants, pod.uid, name)) for name in lasting] for each in (result, usual)
    )
    if not usual.admitted and usual.reason != "TopologyAffinityError":
        assert result == usual
    elif has_room_on_one_node(managers, grants, peak):
        assert result.admitted
        assert max(spans) <= 1
    if result != usual:
        assert result.admitted
        assert not usual.admitted or sum(spans) < sum(usual_spans)
        check_reordered(managers, result.grants, pod, requests, peak)
    return result, result != usual


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("policy", POLICIES)
def test_no_pod_is_split_or_rejected_beside_a_numa_node_with_room_and_others_keep_the_kubelets_cpus(policy, seeds):
    changed = 0
    for seed in seeds:
        random = Random(seed)
        option, strategy = random.choice(OPTIONS), random.choice(["none", "none", "least-allocated", "most-allocated"])
        managers = boot(policy, random.choice([2, 4]), random.choice(["None", "Static"]), option, strategy)
        grants = fresh(managers)
        for step in range(12):
            pod = draw_pod(random, f"seed{seed}-{step}", 2 if option == "full-pcpus-only" else 1)
            result, is_changed = check_admission(managers, grants, pod)
            grants, changed = result.grants, changed + is_changed
            if not result.admitted and grants.holders:
                grants = remove(managers, grants, random.choice(sorted(grants.holders)))
    assert changed > len(seeds) / 4


def test_upgrade_moves_no_pod_that_the_kubelets_order_has_split():
    managers, capacity = boot("best-effort"), NodeCapacity({}, {}, has_kubelet=True)
    pods = named("first", guaranteed("10")), named("p", init(*size(1)), guaranteed("12"))
    seen = Observation([DesiredPod(pod, "kubelet", running="app") for pod in pods])
    with kubelet_order():
        before = decide(managers, capacity, State(EPOCH, grants=fresh(managers)), seen, {}).state
    assert find_nodes(managers, before.grants, "p", "app") == (0, 1)
    after = decide(managers, capacity, before, seen, {}).state
    assert (after.grants, after.pods["p"].degraded) == (before.grants, None)


def test_fewer_numa_nodes_are_not_worth_memory_beside_none_of_the_cpus():
    managers, pod = boot("best-effort", 4, "Static"), named("p", init(*size(1)), guaranteed("2"))

    def allocated(cpus, memory_nodes):
        memory = MemoryState(entries={"p": {"app": blocks_on(memory_nodes, {"memory": 1})}})
        grants = Grants(CPUState(entries={"p": {"app": CPUSet.parse(cpus)}}), memory)
        return AdmissionResult(True, grants, exclusive_requests(pod, managers.gates))

    wide = allocated("2,10", 0b1111)
    assert is_better_aligned(managers, pod, allocated("2,10", 0b0001), wide)
    assert not is_better_aligned(managers, pod, allocated("2,10", 0b0100), wide)
