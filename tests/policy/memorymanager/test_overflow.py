"""A container can use the memory that it was granted, whatever it is allocated. Both NUMA nodes have 8 GiB."""

from __future__ import annotations

from dataclasses import replace

import pytest

from agent.daemon.decide.target import compute_cgroup_intents
from agent.daemon.enforce.last_pass import LastPass
from agent.model.cpuset import format_list
from agent.model.state import MemoryBlock, Resize
from agent.policy.cgroups.intents import CgroupOptions, intent
from agent.policy.cgroups.names import ContainerCgroup
from tests.support.pinned_memory import GIB, block, holder, target_of
from tests.support.pods import app, guaranteed, init, sidecar, sized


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


@pytest.mark.parametrize(("granted", "near", "far"), [(6, "0", "1"), (7, "0-1", "1"), (9, "0-1", "0-1")])
def test_neighbors_are_widened_only_if_the_excess_can_take_their_pages(granted: int, near: str, far: str) -> None:
    target = target_of(single("db", granted, 1), single("near", 2, 2), single("far", 6, 6, node=1))
    assert mems(target) == {"db": "0-1", "near": near, "far": far}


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
    assert last.select_pods(target_of(single("db", 7, 1), *others), {}, frozenset(), ()) == {"db", "near"}
