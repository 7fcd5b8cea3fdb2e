"""How much cache is reclaimed for a memory decrease."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.memory_reclaim import POD, Decrease, plan_reclaim, subtract_cache

MIB = 1 << 20


def decrease(limit=128, usage=320, needed=20, peak=320):
    return Decrease(
        limit_bytes=limit * MIB,
        usage_bytes=usage * MIB,
        needed_bytes=needed * MIB,
        unwritten_bytes=0,
        peak_bytes=peak * MIB,
    )


@given(st.integers(0, 1 << 22), st.integers(4, 1 << 22), st.integers(0, 1 << 22))
def test_usage_falls_below_the_new_limit_and_half_of_the_room_keeps_its_cache(needed, room, above):
    found = decrease(needed + room, needed + room + above, needed)
    assert (2 * needed + room) * MIB // 2 <= found.usage_bytes - found.excess_bytes < found.limit_bytes


@pytest.mark.parametrize(("limit", "left"), [(128, 74), (200, 136), (64 << 10, 62 << 10)])
def test_margin_is_enough_for_a_few_refills(limit, left):
    assert plan_reclaim({"app": decrease(limit, 100 << 10)}) == {"app": ((100 << 10) - left) * MIB}


def test_pod_gives_up_only_what_its_containers_do_not():
    assert plan_reclaim({"app": decrease(), POD: decrease()}) == {"app": 246 * MIB}
    assert plan_reclaim({"app": decrease(), POD: decrease(usage=330)}) == {"app": 246 * MIB, POD: 10 * MIB}


@pytest.mark.parametrize(("needed", "fits"), [(124, True), (125, False), (300, False)])
def test_program_fits_only_with_room_for_its_code(needed, fits):
    assert decrease(needed=needed).fits is fits


@pytest.mark.parametrize(
    ("changes", "expected"), [({}, False), ({"needed": 64}, True), ({"peak": 427}, False), ({"peak": 428}, True)]
)
def test_large_program_or_earlier_peak_suggests_further_peaks(changes, expected):
    assert decrease(**changes).may_be_between_peaks is expected


def test_cached_names_count_as_cache_but_shared_memory_does_not():
    stat = {"file": 50, "shmem": 20, "active_file": 10, "inactive_file": 20, "slab_reclaimable": 40, "slab": 45}
    assert subtract_cache(100, stat) == 30


def test_pages_that_the_kernel_is_reclaiming_count_as_cache_but_locked_ones_do_not():
    assert subtract_cache(100, {"file": 90, "unevictable": 10, "inactive_file": 50}) == 20
