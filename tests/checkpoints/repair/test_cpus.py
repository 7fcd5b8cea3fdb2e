"""Tests of the CPU repair rules in docs/guides/state.md: duplicate, orphaned, new, offline and reserved CPUs."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.repair.apply import plan_repair
from pinfold.checkpoints.repair.plan import Change, RepairPlan, RepairRule
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import Pod
from pinfold.model.state import Affinity, CPUState, PodRecord, PolicyInForce
from pinfold.policies.grants import refit
from pinfold.policies.managers import Managers
from tests.policies.nodes import cpus, grants, machine, managers, policy, records

T8 = machine({0: "0-7"})
T8N2 = machine({0: "0-3", 1: "4-7"})
STRICT = {"strict-cpu-reservation": "true"}


def plan(
    now: Managers,
    cpu: CPUState,
    *uids: str,
    was: PolicyInForce | None = None,
    pods: dict[str, PodRecord] | None = None,
    confirm_added: bool = False,
) -> RepairPlan:
    change = Change(was, policy(now), confirm_added=confirm_added)
    return plan_repair(now, grants(cpu), pods if pods is not None else records(*uids), change)


def step_summaries(found: RepairPlan) -> list[tuple[RepairRule, bool, str]]:
    return [(step.rule, step.safe, str(step.cpus)) for step in found.steps]


def saved_policy(
    online: str, reserved: str = "0", *, strict: bool = False, cpu_policy: str = "static"
) -> PolicyInForce:
    options = STRICT if strict else {}
    return PolicyInForce(cpu_policy, options, CPUSet.parse(online), CPUSet.parse(reserved))


@pytest.mark.parametrize(
    ("now", "before", "was", "steps", "after"),
    [
        pytest.param(
            managers(T8),
            cpus("0,3-7", a={"app": "1-2"}),
            saved_policy("0-7"),
            [],
            "0,3-7",
            id="a matching state is unchanged",
        ),
        pytest.param(
            managers(T8),
            cpus("0-7", a={"app": "1-2"}),
            saved_policy("0-7"),
            [(RepairRule.OWNER_KEEPS, True, "1-2")],
            "0,3-7",
            id="both shared and allocated: the pod keeps them",
        ),
        pytest.param(
            managers(T8),
            cpus("0-7", {"a": "1-3"}, a={"app": "1-2"}),
            saved_policy("0-7"),
            [(RepairRule.OWNER_KEEPS, True, "1-3")],
            "0,4-7",
            id="both shared and in a pod-level allocation",
        ),
        pytest.param(
            managers(T8),
            cpus("0,3-7"),
            saved_policy("0-7"),
            [(RepairRule.ORPHANS_RETURN, True, "1-2")],
            "0-7",
            id="neither allocated nor shared: back to the pool",
        ),
        pytest.param(
            managers(T8),
            cpus("0,3-7"),
            None,
            [(RepairRule.ORPHANS_RETURN, True, "1-2")],
            "0-7",
            id="orphans in a kubelet checkpoint",
        ),
        pytest.param(
            managers(T8),
            cpus("0-3"),
            saved_policy("0-3"),
            [(RepairRule.CPUS_ADDED, True, "4-7")],
            "0-7",
            id="more CPUs after a reboot",
        ),
        pytest.param(
            managers(T8),
            cpus("0-1", a={"app": "2-3"}),
            None,
            [(RepairRule.CPUS_ADDED, True, "4-7")],
            "0-1,4-7",
            id="more CPUs than in a kubelet checkpoint",
        ),
        pytest.param(
            managers(machine({0: "0-5"})),
            cpus("0,3-7", a={"app": "1-2"}),
            saved_policy("0-7"),
            [(RepairRule.CPUS_GONE, True, "6-7")],
            "0,3-5",
            id="shared CPUs gone: dropped",
        ),
        pytest.param(
            managers(T8, reserved="0-1"),
            cpus("0,4-7", a={"app": "2-3"}),
            saved_policy("0-7"),
            [(RepairRule.RESERVATION_CHANGED, True, "0-1"), (RepairRule.ORPHANS_RETURN, True, "1")],
            "0-1,4-7",
            id="reservation grown: reserved CPUs stay shared",
        ),
        pytest.param(
            managers(T8, reserved="0-1", options=STRICT),
            cpus("1-7"),
            saved_policy("0-7", strict=True),
            [(RepairRule.RESERVATION_CHANGED, True, "0-1"), (RepairRule.RESERVATION_CHANGED, True, "1")],
            "2-7",
            id="strict reservation grown: out of the pool",
        ),
        pytest.param(
            managers(T8, options=STRICT),
            cpus("2-7"),
            saved_policy("0-7", "0-1", strict=True),
            [(RepairRule.RESERVATION_CHANGED, True, "0"), (RepairRule.RESERVATION_CHANGED, True, "1")],
            "1-7",
            id="strict reservation shrunk: into the pool",
        ),
        pytest.param(
            managers(T8, options=STRICT),
            cpus("0,3-7", a={"app": "1-2"}),
            saved_policy("0-7"),
            [(RepairRule.OPTIONS_CHANGED, True, ""), (RepairRule.RESERVATION_CHANGED, True, "0")],
            "3-7",
            id="strict switched on over an old state",
        ),
        pytest.param(
            managers(T8),
            cpus("3-7", a={"app": "1-2"}),
            saved_policy("0-7", strict=True),
            [(RepairRule.OPTIONS_CHANGED, True, ""), (RepairRule.RESERVATION_CHANGED, True, "0")],
            "0,3-7",
            id="strict switched off",
        ),
        pytest.param(
            managers(T8),
            CPUState(),
            saved_policy("0-7", cpu_policy="none"),
            [(RepairRule.POLICY_CHANGED, True, "")],
            "0-7",
            id="static policy switched on",
        ),
    ],
)
def test_shared_pool_changes_are_repaired_automatically(
    now: Managers,
    before: CPUState,
    was: PolicyInForce | None,
    steps: list[tuple[RepairRule, bool, str]],
    after: str,
) -> None:
    found = plan(now, before, "a", was=was)
    assert step_summaries(found) == steps
    assert str(found.safe.cpu.default) == after
    assert (found.safe.cpu.entries, found.safe.cpu.pod_entries) == (before.entries, before.pod_entries)
    assert found.whole == found.safe
    assert not found.waiting
    assert not found.marks


def test_adding_cpus_can_be_configured_to_require_confirmation() -> None:
    found = plan(managers(T8), cpus("0-3"), was=saved_policy("0-3"), confirm_added=True)
    assert step_summaries(found) == [(RepairRule.CPUS_ADDED, False, "4-7")]
    assert (str(found.safe.cpu.default), str(found.whole.cpu.default)) == ("0-3", "0-7")


def test_pod_is_degraded_until_offline_exclusive_cpu_is_replaced() -> None:
    now = managers(machine({0: "0-3", 1: "4-6"}))
    before = cpus("0-4,6", a={"app": "5,7"})
    found = plan(now, before, "a", was=saved_policy("0-7"))
    assert step_summaries(found) == [(RepairRule.CPUS_LOST, False, "7")]
    assert "test/pod-a" in found.steps[0].text
    assert found.safe.cpu.entries == before.entries
    assert found.marks["a"].reason == "CPUsOffline"
    assert found.whole.cpu == cpus("0-3,6", a={"app": "4-5"})
    assert not found.marks_after


def test_pod_that_loses_all_cpus_gets_others_on_the_numa_node_of_its_admission() -> None:
    now = managers(machine({0: "0-2", 1: "3-5"}))
    pods = {"a": replace(records("a")["a"], affinities={"app": Affinity(0b10, True)})}
    found = plan(now, cpus("0-5", a={"app": "6-7"}), was=saved_policy("0-7"), pods=pods)
    assert found.whole.cpu.held_by("a") <= CPUSet.parse("3-5")


def test_offline_pod_level_cpu_is_replaced_in_all_containers() -> None:
    now = managers(machine({0: "0-5"}))
    found = plan(
        now, cpus("0,4", {"a": "1-3,7"}, a={"app": "1-2", "log": "3,7", "tail": "3,7"}), "a", was=saved_policy("0-5,7")
    )
    assert found.whole.cpu == cpus("0,5", {"a": "1-4"}, a={"app": "1-2", "log": "3-4", "tail": "3-4"})


def test_pod_stays_degraded_when_no_replacement_cpus_are_free() -> None:
    now = managers(machine({0: "0-3"}))
    found = plan(now, cpus("0", a={"app": "1,6", "log": "7"}, b={"app": "2-3"}), "a", "b", was=saved_policy("0-7"))
    assert found.whole.cpu == cpus("0", a={"app": "1"}, b={"app": "2-3"})
    assert "has 1 exclusive CPU instead of 2" in found.marks_after["a"].message


def test_doubly_allocated_cpu_stays_with_earlier_pod() -> None:
    before = cpus("0,4-7", a={"app": "1-2"}, b={"app": "2-3"})
    found = plan(managers(T8), before, "b", "a", was=saved_policy("0-7"))
    assert step_summaries(found) == [(RepairRule.TWO_OWNERS, False, "2")]
    assert found.steps[0].pods == ("a",)
    assert found.safe.cpu.entries == before.entries
    assert found.whole.cpu == cpus("0,5-7", b={"app": "2-3"}, a={"app": "1,4"})


def test_containers_of_one_pod_may_share_cpus() -> None:
    assert not plan(managers(T8), cpus("0,4-7", a={"init": "1-3", "app": "2-3"}), "a", was=saved_policy("0-7")).steps


def test_pod_keeps_newly_reserved_cpu_until_repair_is_confirmed() -> None:
    found = plan(managers(T8, reserved="0-1"), cpus("0,3-7", a={"app": "1-2"}), "a", was=saved_policy("0-7"))
    assert step_summaries(found) == [
        (RepairRule.RESERVATION_CHANGED, True, "0-1"),
        (RepairRule.RESERVED_HELD, False, "1"),
    ]
    assert found.safe.cpu == cpus("0,3-7", a={"app": "1-2"})
    assert found.whole.cpu == cpus("0-1,4-7", a={"app": "2-3"})


def test_empty_shared_pool_requires_confirmed_repair() -> None:
    now = managers(machine({0: "0-2"}), options=STRICT)
    found = plan(now, cpus("3", a={"app": "1-2"}), "a", was=saved_policy("0-3", strict=True))
    assert step_summaries(found) == [(RepairRule.CPUS_GONE, True, "3"), (RepairRule.SHARED_POOL_EMPTY, False, "")]


def test_disabling_cpu_policy_needs_confirmation_while_pods_have_exclusive_cpus() -> None:
    before = cpus("0,3-7", a={"app": "1-2"})
    found = plan(managers(T8, cpu_policy="none"), before, "a", was=saved_policy("0-7"))
    assert step_summaries(found) == [(RepairRule.POLICY_CHANGED, False, "")]
    assert "test/pod-a (1-2)" in found.steps[0].text
    assert found.safe.cpu == before
    assert found.whole.cpu == cpus("0-7"), "all are let out"


def test_disabling_cpu_policy_needs_no_confirmation_without_allocations() -> None:
    found = plan(managers(T8, cpu_policy="none"), cpus("0-7"), was=saved_policy("0-7"))
    assert step_summaries(found) == [(RepairRule.POLICY_CHANGED, True, "")]
    assert found.safe.cpu == cpus("0-7"), "strictly reserved CPUs are for everybody too"


def test_repair_reports_unknown_pods_and_keeps_their_allocations() -> None:
    found = plan(managers(T8), cpus("0,3-7", x={"app": "1-2"}), was=saved_policy("0-7"))
    assert [(step.rule, step.pods) for step in found.steps] == [(RepairRule.UNKNOWN_POD, ("x",))]
    assert "x" in found.safe.cpu.entries


UIDS = ("a", "b", "c")
sets = st.builds(CPUSet, st.integers(0, (1 << 10) - 1))


@given(
    default=sets,
    entries=st.dictionaries(
        st.sampled_from(UIDS), st.dictionaries(st.sampled_from(["m", "n"]), sets, min_size=1), max_size=3
    ),
    pod_entries=st.dictionaries(st.sampled_from(UIDS), sets, max_size=2),
    online=st.integers(2, 9),
    strict=st.booleans(),
    foreign=st.booleans(),
)
def test_repair_of_any_state_is_consistent_and_idempotent(
    default: CPUSet,
    entries: dict[str, dict[str, CPUSet]],
    pod_entries: dict[str, CPUSet],
    online: int,
    strict: bool,
    foreign: bool,
) -> None:
    now = managers(machine({0: f"0-{online}"}), options=STRICT if strict else {})
    assert now.cpu is not None
    was = None if foreign else saved_policy(f"0-{online}", strict=strict)
    before = CPUState(default, entries, pod_entries)
    unsized = {uid: PodRecord(Pod(uid, uid)) for uid in UIDS}  # no allocation is too small for these
    found = plan(now, before, pods=unsized, was=was)
    safe, whole = found.safe.cpu, found.whole.cpu
    assert (safe.entries, safe.pod_entries) == (entries, pod_entries)
    for state in (safe, whole):
        held = union(state.held_by(uid) for uid in UIDS)
        assert not state.default & held
        assert (state.default | held) & now.machine.topology.all >= now.cpu.managed  # nothing is lost
    taken = [whole.held_by(uid) for uid in UIDS]
    assert sum(map(len, taken)) == len(union(taken))
    assert union(taken) <= now.cpu.allocatable
    again = plan(now, safe, pods=unsized, was=policy(now))
    assert [step for step in again.steps if step.safe] == []
    assert again.safe.cpu == safe
    assert refit(now, replace(found.safe)).cpu == safe
    assert [
        step
        for step in plan(now, whole, pods=unsized, was=policy(now)).steps
        if step.rule is not RepairRule.SHARED_POOL_EMPTY
    ] == []
