"""The rules for holding a cgroup below its new memory limit."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.memory_holds import (
    POD,
    CgroupMemory,
    MemoryHold,
    choose_held_limit,
    choose_next_step,
    choose_restored_limit,
    plan_holds,
)

MIB = 1 << 20
HELD = 120 * MIB + (64 << 10)
HOLD = MemoryHold("main", "memory/pod/main", 1, 320 * MIB, HELD)
FULL = CgroupMemory(320 * MIB, 320 * MIB, 320 * MIB, 20 * MIB)


@given(st.integers(0, 1 << 42), st.integers(4 * MIB, 1 << 42))
def test_held_limit_is_between_the_needed_memory_and_the_new_limit_and_no_whole_mebibyte(needed, room):
    held = choose_held_limit(needed + room, needed)
    assert needed + room // 2 < held < needed + room
    assert held % MIB


@pytest.mark.parametrize("needed_mib", [125, 128, 300])
def test_nothing_is_held_if_the_new_limit_leaves_no_room_for_cache(needed_mib):
    assert choose_held_limit(128 * MIB, needed_mib * MIB) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        pytest.param({}, {POD: HELD}, id="full of cache"),
        pytest.param({"usage_bytes": 100 * MIB}, {}, id="already below"),
        pytest.param({"limit_bytes": 128 * MIB}, {}, id="has its new limit"),
        pytest.param({"hold_file_bytes": 110 * MIB}, {}, id="has a lower memory.high"),
        pytest.param({"protected_bytes": 200 * MIB}, {}, id="its children protect their cache"),
    ],
)
def test_only_a_cgroup_with_reclaimable_cache_above_its_new_limit_is_held(changes, expected):
    assert plan_holds({POD: 128 * MIB}, {POD: replace(FULL, **changes)}) == expected


def test_limit_goes_down_in_steps_that_are_recognized_later():
    memory, steps = FULL, []
    while (value := choose_next_step(HOLD, memory)) is not None:
        assert 0 < memory.usage_bytes - value <= 32 * MIB
        steps.append(value)
        memory = replace(memory, hold_file_bytes=value, usage_bytes=value)
    assert steps[-1] == HELD
    assert all(map(HOLD.is_own_value, steps))


@pytest.mark.parametrize(
    ("found", "facts", "expected"),
    [
        pytest.param(HELD, {}, 320 * MIB, id="still held"),
        pytest.param(128 * MIB, {}, None, id="the kubelet has applied the decrease"),
        pytest.param(500 * MIB, {"settled_bytes": 128 * MIB}, None, id="the kubelet is ahead of the status"),
        pytest.param(320 * MIB, {"settled_bytes": 128 * MIB}, None, id="the kubelet has returned to the first size"),
        pytest.param(HELD, {"settled_bytes": 500 * MIB}, 500 * MIB, id="a step has replaced the kubelet's increase"),
        pytest.param(320 * MIB, {"was_restored": True, "settled_bytes": 128 * MIB}, 128 * MIB, id="so has the lift"),
        pytest.param(
            320 * MIB, {"was_restored": True, "settled_bytes": 320 * MIB + 1}, None, id="rounded by the kernel"
        ),
    ],
)
def test_only_a_value_of_pinfold_is_replaced(found, facts, expected):
    assert choose_restored_limit(HOLD, found, **facts) == expected
