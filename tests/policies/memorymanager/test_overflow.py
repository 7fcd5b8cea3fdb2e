"""A container can use the memory that it was granted, whatever it is allocated. Both NUMA nodes have 8 GiB."""

from dataclasses import replace
from itertools import chain, combinations
from random import Random

import pytest

from pinfold.enforcement.passes.last_pass import LastPass
from pinfold.enforcement.rules.intents import CgroupOptions, intent
from pinfold.enforcement.target import compute_cgroup_intents
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import format_list
from pinfold.model.state import MemoryBlock, PodPhase, Resize
from pinfold.policies.memorymanager.widened import find_widened_pods
from tests.harness.pinned_memory import GIB, block, holder, target_of
from tests.harness.pods import app, guaranteed, init, sidecar, sized


def mems(target) -> dict[str, str]:
    intents = compute_cgroup_intents(target)
    return {
        container.name: format_list(intents.of(ContainerCgroup(uid, container.name)).settings.mems or 0)
        for uid, record in target.state.pods.items()
        for container in record.pod.containers
    }


def single(name: str, granted: int, allocated: int, node: int = 0):
    return holder(name, guaranteed("1", f"{granted}Gi", name), **{name: block(allocated, node)})


@pytest.mark.parametrize(
    ("blocks", "expected"),
    [(block(2), 0b01), (block(3), 0b01), (block(1), 0b11), (block(0), 0b11), ((), 0b11), (block(2, node=2), 0b11)],
    ids=["whole", "larger", "short", "empty", "removed", "node gone"],
)
def test_container_is_confined_only_to_an_allocation_that_covers_its_limit(blocks, expected: int) -> None:
    record = holder("db", guaranteed("1", "2Gi"), app=blocks)
    grants = target_of(record).state.grants
    wanted = intent(ContainerCgroup("db", "app"), grants, {"db": record.pod}, CgroupOptions(nodes=0b11))
    assert wanted.settings.mems == expected


def test_container_whose_allocation_was_dropped_does_not_keep_its_old_nodes() -> None:
    state = replace(target_of().state, pods={"db": single("db", 2, 2)})
    assert mems(replace(target_of(), state=state)) == {"db": "0-1"}


@pytest.mark.parametrize("allocated", [0, GIB], ids=["after the repair", "before the repair"])
def test_missing_hugepages_widen_only_their_user(allocated: int) -> None:
    size = "cpu=1 memory=1Gi hugepages-2Mi=1Gi"
    dpdk = holder("dpdk", app(size, size), app=(*block(1), MemoryBlock("hugepages-2Mi", allocated, 0b01)))
    assert mems(target_of(dpdk, single("db", 1, 1))) == {"app": "0-1", "db": "0"}


@pytest.mark.parametrize(("allocated", "expected"), [(4, "0"), (3, "0-1")])
def test_short_pod_level_allocation_widens_all_containers(allocated: int, expected: str) -> None:
    record = holder("db", guaranteed("1", name="slice"), app(), slice=block(1), app=block(3))
    pod = replace(record.pod, resources=sized("cpu=2 memory=4Gi", "cpu=2 memory=4Gi"))
    record = replace(record, pod=pod, first=replace(record.first, pod_memory=block(allocated)))
    assert mems(target_of(record)) == {"slice": expected, "app": expected}


@pytest.mark.parametrize(("size", "expected"), [("2Gi", "0"), ("3Gi", "0-1")])
def test_init_container_counts_the_memory_of_later_containers_but_not_of_sidecars(size: str, expected: str) -> None:
    containers = sidecar("memory=1Gi"), init(f"memory={size}"), guaranteed("1", "2Gi")
    record = holder("db", *containers, sidecar=block(1), init=block(0), app=block(2))
    assert mems(target_of(record)) == {"sidecar": "0", "init": expected, "app": "0"}


@pytest.mark.parametrize(
    ("granted", "far_gib", "near", "far"),
    [(2, 6, "0", "1"), (6, 2, "0", "1"), (3, 6, "0-1", "0-1"), (7, 1, "0-1", "0-1")],
    ids=["node 1 is just enough", "both are just enough", "far, and so near", "near, and so far"],
)
def test_whole_limit_counts_against_every_numa_node(granted: int, far_gib: int, near: str, far: str) -> None:
    target = target_of(single("db", granted, 1), single("near", 2, 2), single("far", far_gib, far_gib, node=1))
    assert mems(target) == {"db": "0-1", "near": near, "far": far}
    for mark in find_widened_pods(target.state, target.overflows).values():
        assert "because of pod default/db;" in mark.message


def beside_cache(*records):
    """Return a node with these pods, on whose NUMA node 1 another 2 GiB fit."""
    return target_of(single("cache", 6, 6, node=1), *records)


@pytest.mark.parametrize(
    ("containers", "expected"),
    [
        pytest.param([guaranteed("1", "2Gi")], "1", id="fits"),
        pytest.param([guaranteed("900m", "2049Mi")], "0-1", id="does not fit"),
        pytest.param([guaranteed("1", "2Gi"), guaranteed("1", "1Gi", "second")], "0-1", id="two containers"),
        pytest.param([init("cpu=1 memory=2Gi", "cpu=1 memory=2Gi"), guaranteed("1", "2Gi")], "1", id="init once"),
        pytest.param([app("memory=3Gi", "memory=3Gi")], "1", id="Burstable"),
    ],
)
def test_guaranteed_pod_without_pinned_memory_counts(containers, expected: str) -> None:
    assert mems(beside_cache(holder("new", *containers)))["cache"] == expected


@pytest.mark.parametrize(("gib", "expected"), [(2, "1"), (3, "0-1")])
def test_unpinned_containers_count_with_their_pods_limit_once(gib: int, expected: str) -> None:
    record = holder("new", guaranteed("1", "1Gi", "main"), app(), sidecar(), main=block(1))
    size = f"cpu=2 memory={gib}Gi"
    record = replace(record, pod=replace(record.pod, resources=sized(size, size)))
    assert mems(beside_cache(record))["cache"] == expected


@pytest.mark.parametrize(("gib", "expected"), [(2, "1"), (3, "0-1")])
def test_init_container_with_blocks_on_two_numa_nodes_counts_in_full_against_each(gib: int, expected: str) -> None:
    size = f"cpu=1 memory={gib}Gi"
    blocks = {"init": (*block(gib - 1), *block(0, node=1)), "app": block(1, node=1)}
    nodes = mems(beside_cache(holder("db", init(size, size), guaranteed("1", "1Gi"), **blocks)))
    assert (nodes["init"], nodes["cache"]) == ("0-1", expected)


def test_init_container_that_finished_before_the_adoption_widens_nobody() -> None:
    record = holder("old", init("cpu=1 memory=5Gi", "cpu=1 memory=5Gi"), guaranteed("1", "1Gi"), app=block(1))
    assert not beside_cache(record).overflows


@pytest.mark.parametrize("record", [holder("new", guaranteed("1", "9Gi")), single("new", 9, 1)])
def test_pod_that_waits_to_start_widens_nobody(record) -> None:
    assert mems(beside_cache(replace(record, phase=PodPhase.ADMITTED)))["cache"] == "1"


def test_pod_that_is_allocated_on_all_numa_nodes_is_not_marked() -> None:
    wide = holder("wide", guaranteed("1", "12Gi"), app=(MemoryBlock("memory", 12 * GIB, 0b11),))
    assert not target_of(wide, holder("new", guaranteed("1", "5Gi"))).overflows


@pytest.mark.long(light=True)
def test_generated_pods_are_confined_exactly_if_the_worst_placement_leaves_them_room() -> None:
    for seed in range(200):
        random = Random(seed)
        limits = {f"p{index}": random.randint(1, 4) for index in range(random.randint(2, 5))}
        homes = {name: random.randrange(2) for name in limits if random.random() < 0.85}
        short = {name for name in homes if random.random() < 0.15}
        records = [single(name, limits[name], limits[name] - (name in short), homes[name]) for name in homes]
        records += [holder(name, guaranteed("1", f"{limits[name]}Gi", name)) for name in limits if name not in homes]
        whole = homes.keys() - short
        safe = set()  # the union of safe choices is safe too
        for confined in chain.from_iterable(combinations(whole, count + 1) for count in range(len(whole))):
            loads = [0, 0]
            for name, gib in limits.items():
                for node in [homes[name]] if name in confined else [0, 1]:
                    loads[node] += gib
            if all(loads[homes[name]] <= 8 for name in confined):
                safe.update(confined)
        target = target_of(*records)
        assert {name for name, nodes in mems(target).items() if nodes in ("0", "1")} == safe, seed
        assert find_widened_pods(target.state, target.overflows).keys() == whole - safe, seed


def test_container_stays_widened_until_its_limit_has_decreased() -> None:
    record = replace(single("db", 1, 1), resize=Resize(actual=single("db", 9, 1).pod))
    assert mems(target_of(record)) == {"db": "0-1"}


def test_numa_node_that_has_lost_more_than_the_tolerance_confines_nobody() -> None:
    target = target_of(single("old", 5, 5), single("new", 4, 4))
    assert mems(target) == {"old": "0-1", "new": "0-1"}
    assert mems(replace(target, tolerance_bytes=GIB)) == {"old": "0", "new": "0"}


def test_pass_after_a_resize_visits_the_neighbors() -> None:
    others = single("near", 2, 2), single("far", 1, 1, node=1)
    last = LastPass(target=target_of(single("db", 1, 1), *others))
    assert last.select_pods(target_of(single("db", 7, 1), *others), {}, frozenset(), ()) == {"db", "near", "far"}
