"""The allocated memory that a NUMA node cannot provide."""

import pytest

from pinfold.policies.memorymanager.missing_memory import CALM_SAMPLES, find_unused, list_promises, update_shortages
from pinfold.topology.sysfs.numa import read_available_memory
from tests.harness.pinned_memory import GIB, block, holder, target_of, write_meminfo
from tests.harness.pods import guaranteed, init

POOL = (0b01, "memory")


@pytest.mark.parametrize(
    ("usage", "expected"),
    [
        ({}, {"db": 4 * GIB}),
        ({0: GIB}, {"db": 3 * GIB}),
        ({0: GIB, 1: GIB}, {"db": 2 * GIB}),
        ({0: 5 * GIB}, {}),
        (None, {}),
    ],
)
def test_unused_memory_is_what_the_lasting_containers_can_still_touch(usage, expected) -> None:
    record = holder("db", init("memory=6Gi"), guaranteed("1", "4Gi"), init=block(2), app=block(4))
    assert find_unused(list_promises(target_of(record).state), lambda uid, resource: usage) == {POOL: expected}


def test_shortage_begins_at_once_and_does_not_flap() -> None:
    shortages, shown = {}, []
    for free in (1000, 500, 510, *[2000, 490] * CALM_SAMPLES, *[1001] * CALM_SAMPLES, *[2000] * CALM_SAMPLES):
        shortages = update_shortages(shortages, {POOL: {"db": 1000}}, [{0: {"memory": free}}])
        shown.append(shortages[POOL].missing_bytes if shortages else 0)
    assert (shown[0], set(shown[1:-1]), shown[-1]) == (0, {500}, 0)


@pytest.mark.parametrize(("other", "is_short"), [({"memory": 300}, True), ({"memory": 400}, False), ({}, False)])
def test_group_of_numa_nodes_is_judged_as_a_whole(other, is_short: bool) -> None:
    assert bool(update_shortages({}, {(0b11, "memory"): {"db": 1000}}, [{0: {"memory": 600}, 1: other}])) == is_short


def test_page_cache_is_available_but_the_reserve_of_the_kernel_is_not(tmp_path) -> None:
    write_meminfo(tmp_path, 0, free_mib=100, cache_mib=200)
    write_meminfo(tmp_path, 1, free_mib=10)
    (tmp_path / "proc/sys/vm").mkdir(parents=True)
    (tmp_path / "proc/sys/vm/min_free_kbytes").write_text(f"{40 << 10}\n")
    assert read_available_memory(tmp_path) == {0: {"memory": 280 << 20}, 1: {"memory": 0}}
