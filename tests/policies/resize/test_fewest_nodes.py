"""A resized cpuset has the fewest sockets and NUMA nodes that its running CPUs allow. Brute force is the oracle."""

from dataclasses import replace
from functools import cache
from itertools import combinations
from random import Random

import pytest

from pinfold.model.cpuset import CPUSet, node_ids, union
from pinfold.model.state import CPUState, FirstGrant, Grants
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.managers import ManagerConfig, start
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_freely
from tests.harness.nodes import machine, named
from tests.harness.pods import guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE

MACHINES = [(2, 2), (2, 4), (2, 8), (4, 4), (4, 8), (2, 1), (4, 2), (2, 12)]  # sockets, NUMA nodes
SEEDS = [pytest.param(range(40), id="quick"), pytest.param(range(40, 400), id="long", marks=pytest.mark.long)]


@cache
def boot(sockets, numa, policy, scope, *options):
    """All NUMA nodes are equally far apart, so only the sockets show which belong together."""
    topology = regular(8 * max(sockets, numa), sockets=sockets, numa=numa, smt=2)
    config = ManagerConfig(
        cpu_policy="static",
        reserved_cpus=topology.whole_cores_of(CPUSet.of([0])),
        topology_policy=policy,
        topology_scope=scope,
        cpu_options=dict.fromkeys(options, "true"),
        feature_gates=EXCLUSIVE,
    )
    return start(machine(topology), config)


def list_parts(topology):
    """Return the CPUs of each NUMA node or, if those are larger, of each socket."""
    return [CPUSet(mask) for mask in max(topology.numa_masks, topology.socket_masks, key=len).values()]


def span(topology, cpus):
    masks = topology.socket_masks, topology.numa_masks
    return tuple(sum(bool(mask & cpus.mask) for mask in each.values()) for each in masks)


def list_choices(topology, kept, available, total):
    """Yield the available CPUs of each set of parts that has enough of them, and all of `kept`."""
    parts = [part & available for part in list_parts(topology) if part & available]
    for size in range(1, len(parts) + 1):
        for cpus in map(union, combinations(parts, size)):
            if kept <= cpus and len(cpus) >= total:
                yield cpus


def draw(random, managers):
    """Return a cpuset, the free CPUs, and another size that fits."""
    topology, held, free = managers.machine.topology, CPUSet(), CPUSet()
    unit = managers.cpu.allocation_granularity
    while True:
        for part in list_parts(topology):
            cpus = sorted(part - managers.cpu.reserved - held - free, key=lambda cpu: topology.by_id[cpu].core)
            own, end = sorted(unit * random.randint(0, len(cpus) // unit) for _ in range(2))
            own *= random.random() < 0.4
            held, free = held | CPUSet.of(cpus[:own]), free | CPUSet.of(cpus[own:end])
        if len(held) > unit and free:
            sizes = random.choice([range(unit, len(held), unit), range(len(held) + unit, len(held | free) + 1, unit)])
            return held, free, random.choice(sizes[:12])
        held = free = CPUSet()


def resize(managers, held, free, total, first=None):
    """With scope pod, the allocation is a pod-level one."""
    pod, cpu = named("p", guaranteed(total)), CPUState(free | managers.cpu.reserved, {"p": {"app": held}})
    if managers.config.topology_scope == "pod":
        pod = replace(pod, resources=sized(*2 * [f"cpu={total} memory=1Gi"]))
        cpu = replace(cpu, pod_entries={"p": held})
    first = FirstGrant({"app": first or held}, {}, first or held if cpu.pod_entries else None)
    requests = replace(exclusive_requests(pod, managers.gates), memory={}, pod_memory=None)
    after = resize_freely(managers, Grants(cpu), first, requests, pod, None).grants.cpu.held_by("p")
    assert len(after) == total
    assert held <= after <= held | free or after <= held
    return after


@pytest.mark.parametrize("seeds", SEEDS)
@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
def test_no_other_choice_has_fewer_sockets_or_numa_nodes(policy, seeds):
    for seed in seeds:
        random = Random(seed)
        options = random.choice([(), (), ("full-pcpus-only",), ("prefer-align-cpus-by-uncorecache",)])
        scope = "container" if policy == "none" else random.choice(["container", "pod"])
        managers = boot(*MACHINES[seed % len(MACHINES)], policy, scope, *options)
        topology = managers.machine.topology
        held, free, total = draw(random, managers)
        is_increase = total > len(held)
        choices = list_choices(topology, *((held, held | free) if is_increase else (CPUSet(), held)), total)
        spans = [span(topology, cpus) for cpus in choices]
        try:
            after = resize(managers, held, free, total, CPUSet.of(list(held)[: random.choice([2, 6, None])]))
        except ResizeRejectionError:
            assert (policy, is_increase) == ("restricted", True), f"seed {seed}"
            continue
        if policy == "restricted" and is_increase:  # it allows only as many NUMA nodes as an empty machine needs
            spans = [each for each in spans if each[1] == min(nodes for _, nodes in spans)]
        assert span(topology, after) == min(spans), f"seed {seed}: {held} became {after}; free: {free}"


@pytest.mark.parametrize("seeds", SEEDS)
def test_distributed_cpus_are_balanced_if_any_choice_is(seeds):
    for seed in seeds:
        random = Random(seed)
        managers = boot(*MACHINES[seed % 5], "best-effort", "container", "distribute-cpus-across-numa")
        topology, parts = managers.machine.topology, list_parts(managers.machine.topology)
        held, free, total = draw(random, managers)
        kept, available = (held, held | free) if total > len(held) else (CPUSet(), held)
        balanced = []
        for cpus in list_choices(topology, kept, available, total):
            used = [part for part in parts if part & cpus]
            share, remainder = divmod(total, len(used))
            if not remainder and all(len(part & kept) <= share <= len(part & cpus) for part in used):
                balanced.append(span(topology, cpus))
        after = resize(managers, held, free, total)
        counts = [len(part & after) for part in parts if part & after]
        if balanced:
            assert max(counts) - min(counts) <= 2, f"seed {seed}"
            assert span(topology, after) <= min(balanced), f"seed {seed}"


def test_a_pod_that_has_grown_returns_to_its_first_cpus():
    managers = boot(2, 4, "best-effort", "container")
    for first in map(CPUSet.parse, ("9-10,25-26", "13,29", "8-12,24-28")):
        grown = resize(managers, first, managers.cpu.allocatable - first, 26)
        assert resize(managers, grown, CPUSet(), len(first), first) == first


@pytest.mark.parametrize("policy", ["none", "best-effort", "restricted"])
def test_an_increase_takes_the_nearest_of_equally_many_numa_nodes(policy):
    managers = boot(1, 4, policy, "container")
    ring = {node: tuple(10 + 5 * abs(node - other) for other in range(4)) for node in range(4)}
    managers = replace(managers, machine=replace(managers.machine, distances=ring))
    held = CPUSet(managers.machine.topology.numa_masks[3])
    after = resize(managers, held, managers.cpu.allocatable - held, 10)
    assert {managers.machine.topology.by_id[cpu].numa for cpu in after} == {2, 3}


def test_the_search_of_a_large_machine_finds_a_distant_node_that_has_room():
    managers = boot(4, 64, "best-effort", "container")
    nodes = list_parts(managers.machine.topology)
    crumbs = CPUSet.of(min(cpus) for cpus in nodes[2:])
    after = resize(managers, nodes[1], crumbs | nodes[15] | nodes[16], 14)
    assert node_ids(sum(1 << index for index, cpus in enumerate(nodes) if cpus & after)) == (1, 15)
