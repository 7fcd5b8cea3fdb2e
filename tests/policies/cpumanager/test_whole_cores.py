"""With full-pcpus-only and cores of different sizes, admission and resize agree with a brute-force search."""

import random
from dataclasses import replace
from itertools import combinations, count

import pytest

from pinfold.explain.rules.advice import advised
from pinfold.explain.rules.derivation import derive
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import ContainerKind
from pinfold.model.state import Epoch, FirstGrant, State
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.available import available
from pinfold.policies.grants import fresh
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_pinned
from tests.harness.nodes import PODS_ON, admitted, named, node
from tests.harness.pods import app, guaranteed, sized
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import drawn

WHOLE = {"full-pcpus-only": "true"}
HYBRID = drawn("0+1 2+3 4+5 6+7 8 9 10 11")
OPTIONS = [{}, {"distribute-cpus-across-numa": "true"}, {"prefer-align-cpus-by-uncorecache": "true"}]
SEEDS = [*range(4), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(4, 8))]


def random_node(rng, policy, **config):
    """Return a node with two NUMA nodes of three cores each, and a first core that is partly reserved."""
    ids, widths = count(), rng.choice([(1, 2), (1, 2), (2, 4), (3, 4), (1, 2, 4), (2, 3, 8)])
    sizes = [widths[0], widths[-1], *rng.choices(widths, k=5)]
    rng.shuffle(sizes)
    cores = ["+".join(str(next(ids)) for _ in range(size)) for size in sizes]
    topology = drawn(" ".join([*cores[:2], "/", *cores[2:4], "|;/", *cores[4:]]))
    return node(topology, cpu_options={**WHOLE, **rng.choice(OPTIONS)}, topology_policy=policy, **config)


def cores_in(managers, cpus):
    return [core for core in map(CPUSet, managers.machine.topology.core_masks.values()) if core <= cpus]


def free_cores(managers, grants, numa=None):
    topology = managers.machine.topology
    near = topology.all if numa is None else CPUSet(topology.numa_masks[numa])
    return cores_in(managers, (grants.cpu.default - managers.cpu.reserved) & near)


def can_satisfy(cores, counts, kinds=()):
    """Try every subset of the cores for every request."""
    if not counts:
        return True
    is_init = bool(kinds) and kinds[0] is ContainerKind.INIT
    return any(
        can_satisfy([core for core in cores if is_init or core not in chosen], counts[1:], kinds[1:])
        for size in range(len(cores) + 1)
        for chosen in combinations(cores, size)
        if sum(map(len, chosen)) == counts[0]
    )


def pod_of(counts, kinds=()):
    kinds = kinds or [ContainerKind.APP] * len(counts)
    return named("p", *(replace(guaranteed(str(n), name=f"c{i}"), kind=kinds[i]) for i, n in enumerate(counts)))


def pod_level(cpus):
    amounts = f"cpu={cpus} memory=1Gi"
    return named("p", app(), resources=sized(amounts, amounts))


def assert_whole_cores(managers, cpusets, counts):
    assert [len(cpus) for cpus in cpusets] == counts
    assert [union(cores_in(managers, cpus - managers.cpu.reserved)) for cpus in cpusets] == cpusets


def resized(managers, grants, first, old, new):
    floor = FirstGrant(first.cpu.entries["p"], {}, first.cpu.pod_entries.get("p"), None)
    try:
        return resize_pinned(managers, grants, floor, old, new).grants
    except ResizeRejectionError:
        return None


def test_hybrid_cpu_admits_every_count_and_takes_single_thread_cores_first():
    managers = node(HYBRID, "0-1", cpu_options=WHOLE)
    given = [str(admitted(managers, pod_of([n])).cpu.held_by("p")) for n in range(4, 11)]
    assert given == ["8-11", "2-3,8-10", "2-3,8-11", "2-5,8-10", "2-5,8-11", "2-10", "2-11"]


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("policy", ["none", "best-effort"])
@pytest.mark.parametrize("seed", SEEDS)
def test_pod_is_admitted_exactly_if_whole_cores_satisfy_all_containers(seed, policy, scope):
    rng = random.Random(seed)
    managers = random_node(rng, policy, topology_scope=scope)
    grants = fresh(managers)
    for _ in range(25):
        counts = [rng.randint(1, 8) for _ in range(rng.randint(1, 3))]
        kinds = [*rng.choices([ContainerKind.INIT, ContainerKind.SIDECAR], k=len(counts) - 1), ContainerKind.APP]
        result = admit(managers, grants, pod_of(counts, kinds))
        assert result.admitted == can_satisfy(free_cores(managers, grants), counts, kinds), (counts, kinds)
        if result.admitted:
            cpusets = list(result.grants.cpu.entries["p"].values())
            assert_whole_cores(managers, cpusets, counts)
            lasting = [cpus for cpus, kind in zip(cpusets, kinds, strict=True) if kind is not ContainerKind.INIT]
            assert len(union(lasting)) == sum(map(len, lasting))


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("seed", SEEDS)
def test_single_numa_node_policy_finds_node_whose_cores_satisfy_pod(seed):
    rng = random.Random(seed)
    managers = random_node(rng, "single-numa-node", topology_scope="pod", feature_gates=PODS_ON)
    grants = fresh(managers)
    pods = [([n], make) for n in range(1, 13) for make in (pod_of([n]), pod_level(n))]
    pods += [([a, b], pod_of([a, b])) for a in range(1, 5) for b in range(1, 5)]
    for counts, pod in pods:
        result = admit(managers, grants, pod)
        if any(can_satisfy(free_cores(managers, grants, numa), counts) for numa in (0, 1)):
            assert result.admitted, counts
            assert_whole_cores(managers, [result.grants.cpu.held_by("p")], [sum(counts)])
        elif not can_satisfy(free_cores(managers, grants), counts):
            assert not result.admitted, counts


@pytest.mark.parametrize("scope", ["container", "pod"])
@pytest.mark.parametrize("others", [0, 8], ids=["two NUMA nodes", "ten NUMA nodes"])
def test_whole_cores_are_not_combined_against_topology_policy(others, scope):
    more = "".join(f" | {cpu}+{cpu + 1}" for cpu in range(10, 10 + 2 * others, 2))
    config = {"cpu_options": WHOLE, "topology_scope": scope, "topology_options": {"max-allowable-numa-nodes": "10"}}
    strict = node(drawn(f"0 1+2 3+4 | 5+6 7+8 9{more}"), topology_policy="single-numa-node", **config)
    assert str(admitted(strict, pod_of([3])).cpu.held_by("p")) == "5-6,9"
    apart = drawn(f"0 1+2 3+4 5+6 7+8 | 9{more}")
    for policy, reason in (
        ("single-numa-node", "SMTAlignmentError"),
        ("restricted", "SMTAlignmentError"),
        ("best-effort", ""),
    ):
        managers = node(apart, topology_policy=policy, **config)
        assert admit(managers, fresh(managers), pod_of([3])).reason == reason


def test_isolated_and_ordinary_cores_are_not_combined():
    managers = node(drawn("0 1+2 3+4 5 6 7+8 9+10"), cpu_options=WHOLE, isolated_cpus=CPUSet.parse("5-10"))
    assert str(admitted(managers, pod_of([3])).cpu.held_by("p")) == "5,7-8"
    assert not admit(managers, fresh(managers), pod_of([7])).admitted


@pytest.mark.parametrize("policy", ["none", "single-numa-node"])
@pytest.mark.parametrize("seed", SEEDS)
def test_reported_amounts_are_largest_requests_that_fit(seed, policy):
    managers = random_node(random.Random(seed), policy)
    grants = fresh(managers)
    state, sizes = State(Epoch(1, "a"), grants=grants), range(1, managers.machine.topology.num_cpus + 2)
    for numa, amounts in available(managers, grants).items():
        assert amounts["cpu"] == sum(map(len, free_cores(managers, grants, numa)))
    results = {n: admit(managers, grants, pod_of([n])) for n in sizes}
    for asked, result in results.items():
        most = max((n for n in range(1, asked) if results[n].admitted), default=0)
        if most and not result.admitted:
            pod = pod_of([asked])
            assert derive(managers, grants, pod, result, {}, lambda g, p: admit(managers, g, p)).nearest.fits == most
            if asked % managers.cpu.allocation_granularity == 0:
                assert f"request at most {most} CPU" in advised(snapshot_of(managers, None, state), pod, result).hint


def test_available_cpus_leave_minimum_shared_pool():
    managers = node(HYBRID, "0-1", cpu_options=WHOLE, min_shared_cpus=3)
    assert available(managers, fresh(managers)) == {0: {"cpu": 9}}


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(
    ("policy", "scope"), [("none", "container"), ("best-effort", "container"), ("best-effort", "pod")]
)
@pytest.mark.parametrize("seed", SEEDS)
def test_resize_succeeds_exactly_if_whole_cores_make_up_difference(seed, policy, scope):
    rng = random.Random(seed)
    managers = random_node(rng, policy, topology_scope=scope)
    counts = sorted(map(len, free_cores(managers, fresh(managers))))[: rng.randint(1, 2)]
    grants = first = admitted(managers, pod_of(counts))
    for _ in range(20):
        held = list(grants.cpu.entries["p"].values())
        if rng.random() < 0.5:
            wanted = [n + rng.randint(0, 6) for n in counts]
            expected = can_satisfy(free_cores(managers, grants), [b - a for a, b in zip(counts, wanted, strict=True)])
        else:
            wanted = [rng.randint(1, n) for n in counts]
            expected = all(can_satisfy(cores_in(managers, own), [n]) for own, n in zip(held, wanted, strict=True))
        after = resized(managers, grants, first, pod_of(counts), pod_of(wanted))
        assert (after is not None) == expected, (counts, wanted)
        if after is not None:
            grants, counts, now = after, wanted, list(after.cpu.entries["p"].values())
            assert_whole_cores(managers, now, counts)
            assert all(old <= new or new <= old for old, new in zip(held, now, strict=True))


def test_pod_level_allocation_grows_and_shrinks_by_whole_cores():
    config = {"topology_policy": "single-numa-node", "topology_scope": "pod", "feature_gates": PODS_ON}
    managers = node(HYBRID, "0-1", cpu_options=WHOLE, **config)
    first = admitted(managers, pod_level(2))
    larger = resized(managers, first, first, pod_level(2), pod_level(10))
    for grants, old in ((first, 2), (larger, 10)):
        assert str(resized(managers, grants, first, pod_level(old), pod_level(5)).cpu.held_by("p")) == "2-3,8-10"


def test_init_container_grows_from_free_cores_if_reusable_ones_do_not_add_up():
    managers, kinds = node(drawn("0 1+2 3+4 5+6 7+8+9"), cpu_options=WHOLE), [ContainerKind.INIT, ContainerKind.APP]
    first = admitted(managers, pod_of([2, 4], kinds))
    after = resized(managers, first, first, pod_of([2, 4], kinds), pod_of([5, 4], kinds))
    assert str(after.cpu.entries["p"]["c0"]) == "1-2,7-9"
