"""Tests of applying a repair plan: pods with pending steps are marked, and initial allocations follow replacements."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from pinfold.checkpoints.repair.apply import plan_repair, with_all_steps, with_safe_steps
from pinfold.checkpoints.repair.plan import Change, RepairPlan
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import (
    Blocks,
    CPUState,
    Epoch,
    FirstGrant,
    Grants,
    MemoryBlock,
    MemoryState,
    PodProblem,
    PodRecord,
    PolicyInForce,
    State,
)
from pinfold.policies.managers import Managers
from pinfold.policies.marks import with_new_allocation
from tests.policies.nodes import GIB, cpus, grants, machine, managers, pod, policy, records

EIGHT = managers(machine({0: "0-7"}))


def state(cpu: CPUState, on: Managers, *uids: str) -> State:
    """Return a state written with these managers, in which every pod has its initial allocation."""
    held = grants(cpu)
    pods = {uid: with_new_allocation(on, held, record, {}) for uid, record in records(*uids).items()}
    return State(Epoch(1, "0" * 16), generation=5, policy=policy(on), grants=held, pods=pods)


def plan_repair_for(before: State, now: Managers) -> tuple[RepairPlan, Change]:
    change = Change(before.policy, policy(now))
    return plan_repair(now, before.grants, before.pods, change), change


def managers_with_online_cpus(online: str) -> Managers:
    return managers(machine({0: online}))


def test_matching_state_is_returned_unchanged() -> None:
    before = state(cpus("0,3-7", a={"app": "1-2"}), EIGHT, "a")
    plan, change = plan_repair_for(before, EIGHT)
    assert with_safe_steps(before, plan, change) is before
    assert with_all_steps(before, plan, change) is before


def test_safe_repair_increments_generation_without_changing_pod_records() -> None:
    before = state(cpus("0-7", a={"app": "1-2"}), EIGHT, "a")
    after = with_safe_steps(before, *plan_repair_for(before, EIGHT))
    assert (str(after.grants.cpu.default), after.generation) == ("0,3-7", 6)
    assert after.pods["a"] is before.pods["a"]


def test_pod_is_marked_degraded_while_repair_awaits_confirmation() -> None:
    before = state(cpus("0,5-7", a={"app": "1-2"}, b={"app": "3-4"}), EIGHT, "a", "b")
    after = with_safe_steps(before, *plan_repair_for(before, managers_with_online_cpus("0-1,3-7")))
    mark = after.pods["a"].degraded
    assert mark is not None
    assert mark.reason == "CPUsOffline"
    assert after.pods["a"].first == before.pods["a"].first
    assert after.pods["b"].degraded is None


def test_repair_replaces_lost_cpu_in_initial_allocation() -> None:
    """Otherwise a later scale-down would try to keep a CPU that the machine no longer has."""
    before = state(cpus("0,3-7", a={"app": "1-2"}), EIGHT, "a")
    now = managers_with_online_cpus("0-1,3-7")
    plan, change = plan_repair_for(before, now)
    after = with_all_steps(with_safe_steps(before, plan, change), plan, change)
    held = after.grants.cpu.entries["a"]["app"]
    assert (len(held), CPUSet.parse("1") <= held, CPUSet.parse("2") <= held) == (2, True, False)
    assert after.pods["a"].first.cpus == {"app": held}
    assert after.pods["a"].degraded is None
    assert after.policy == policy(now)


def test_repair_does_not_add_resized_cpus_to_initial_allocation() -> None:
    before = state(cpus("0,5-7", a={"app": "1-4"}), EIGHT, "a")
    grown = replace(before.pods["a"], first=FirstGrant({"app": CPUSet.parse("1-2")}))
    before = replace(before, pods={"a": grown})
    plan, change = plan_repair_for(before, managers_with_online_cpus("0-1,3-7"))
    after = with_all_steps(before, plan, change)
    first = after.pods["a"].first.cpus["app"]
    assert len(after.grants.cpu.entries["a"]["app"]) == 4
    assert (len(first), CPUSet.parse("1") <= first, CPUSet.parse("2") <= first) == (2, True, False)


def test_repair_updates_initial_pod_level_allocation() -> None:
    before = state(cpus("0,4-7", {"a": "1-3"}, a={"app": "1-3"}), EIGHT, "a")
    plan, change = plan_repair_for(before, managers_with_online_cpus("0,2-7"))
    after = with_all_steps(before, plan, change)
    assert after.pods["a"].first.pod_cpus == after.grants.cpu.pod_entries["a"]
    assert CPUSet.parse("1").mask & after.grants.cpu.pod_entries["a"].mask == 0


@pytest.mark.parametrize(
    "reason", ["CPUsOffline", "MemoryMissing", "CPUsMissing", "ResizeDoesNotFit", "FromALaterRelease"]
)
def test_mark_is_cleared_if_the_allocation_is_right(reason: str) -> None:
    before = state(cpus("0,3-7", a={"app": "1-2"}), EIGHT, "a")
    before = replace(before, pods={"a": replace(before.pods["a"], degraded=PodProblem(reason, ""))})
    after = with_safe_steps(before, *plan_repair_for(before, EIGHT))
    assert after.pods["a"].degraded is None


def blocks(size_gib: int, nodes: int, kind: str = "memory") -> Blocks:
    return (MemoryBlock(kind, size_gib * GIB, nodes),)


def initial_allocation_after_repair(
    first: Mapping[str, Blocks], left: Mapping[str, Blocks], pod_cpus: Blocks | None = None
) -> FirstGrant:
    """Return an initial allocation after a full repair that leaves these blocks."""
    record = PodRecord(pod("a"), first=FirstGrant(memory=first, pod_memory=pod_cpus))
    before = State(Epoch(1, "0" * 16), pods={"a": record})
    full, change = plan_repair_for(
        state(cpus("0,3-7", a={"app": "1-2"}), EIGHT, "a"), managers_with_online_cpus("0-1,3-7")
    )
    memory = replace(full.whole.memory, entries={"a": left}, pod_entries={} if pod_cpus is None else {"a": left["app"]})
    plan = replace(full, whole=replace(full.whole, memory=memory))
    return with_all_steps(before, plan, change).pods["a"].first


@pytest.mark.parametrize(
    ("first", "left", "then"),
    [
        pytest.param(blocks(3, 0b01), blocks(3, 0b01), blocks(3, 0b01), id="an intact block is kept"),
        pytest.param(blocks(3, 0b01), blocks(2, 0b01), blocks(2, 0b01), id="cut down to what is left"),
        pytest.param(blocks(2, 0b01), blocks(5, 0b01), blocks(2, 0b01), id="never above the initial size"),
        pytest.param(blocks(3, 0b11), blocks(3, 0b10), blocks(3, 0b10), id="on the nodes that are left"),
        pytest.param(blocks(3, 0b01), blocks(3, 0b10), (), id="a block on other nodes does not match"),
        pytest.param(blocks(3, 0b01), blocks(3, 0b01, "hugepages-2Mi"), (), id="another resource does not match"),
        pytest.param(
            blocks(3, 0b11) + blocks(1, 0b11), blocks(2, 0b11) + blocks(1, 0b11), blocks(2, 0b11) + blocks(1, 0b11),
            id="each block once",
        ),
    ],
)  # fmt: skip
def test_repair_trims_initial_memory_allocation(first: Blocks, left: Blocks, then: Blocks) -> None:
    found = initial_allocation_after_repair({"app": first}, {"app": left}, first)
    assert found.memory == ({"app": then} if then else {})
    assert found.pod_memory == then


def test_old_cpu_policy_stays_in_state_while_pods_have_allocations() -> None:
    before = state(cpus("0,3-7", a={"app": "1-2"}), EIGHT, "a")
    off = managers(machine({0: "0-7"}), cpu_policy="none")
    plan, change = plan_repair_for(before, off)
    waiting = with_safe_steps(before, plan, change)
    assert (waiting.policy.cpu_policy, waiting.policy.reserved_cpus) == ("static", CPUSet.parse("0"))
    assert with_all_steps(before, plan, change).policy == policy(off)


def test_old_memory_policy_stays_in_state_while_pods_have_allocations() -> None:
    on = managers(machine({0: "0-7"}), memory_policy="Static")
    off = managers(machine({0: "0-7"}), cpu_policy="none")
    held = Grants(memory=MemoryState({}, {"a": {"app": blocks(1, 0b01)}}))
    before = State(Epoch(1, "0" * 16), policy=policy(on), grants=held, pods=records("a"))
    plan, change = plan_repair_for(before, off)
    waiting = with_safe_steps(before, plan, change).policy
    assert (waiting.cpu_policy, waiting.memory_policy, waiting.reserved_memory) == (
        "none",
        "Static",
        {0: {"memory": GIB}},
    )


@pytest.mark.parametrize(("value", "strict"), [("true", True), ("1", True), ("false", False), ("perhaps", False)])
def test_strict_cpu_reservation_option_is_read_from_saved_policy(value: str, *, strict: bool) -> None:
    was = PolicyInForce(cpu_options={"strict-cpu-reservation": value})
    assert Change(was, PolicyInForce()).was_strict is strict
    assert not Change(None, PolicyInForce()).was_strict
    assert not Change(PolicyInForce(), PolicyInForce()).was_strict
