"""Startup with a state that was saved for another machine or configuration (see `RepairRule`).

tests/policy/test_repair_*.py test what each rule detects; these tests cover what the agent does with it. Safe steps are
applied automatically and running pods are not touched. Other steps stay pending across restarts until they are applied or the
affected pods terminate.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from pinfold.checkpoints.repair.plan import RepairRule
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.initial_state import describe_pending_repairs
from pinfold.model.pod import Pod
from pinfold.model.state import Grants
from tests.daemon.state_files import put
from tests.harness.state_managers import T8, reconcile, rules, started, stored
from tests.policies.nodes import GIB, cpus, machine, managers, pod

A, B = pod("a"), pod("b", cpu="3")  # 1-2 and 3-5 of eight CPUs
STRICT = {"strict-cpu-reservation": "true"}
MIB = 1 << 20


def memory_rules(node0: int, node1: int, *, reserved: int = GIB, policy: str = "Static", **others: object) -> NodeRules:
    """Return rules for two NUMA nodes of four CPUs and the given memory, with the Static memory policy and single-numa-node."""
    nodes = machine({0: "0-3", 1: "4-7"}, {0: {"memory": node0}, 1: {"memory": node1}})
    kept = {node: {"memory": reserved} for node in (0, 1)}
    of = managers(nodes, memory_policy=policy, reserved_memory=kept, topology_policy="single-numa-node")
    return rules(of, **others)


def format_cpu_allocations(state_manager: StateManager) -> str:
    cpu = state_manager.state.grants.cpu
    sets = [f"{uid}={entries['app']}" for uid, entries in sorted(cpu.entries.items())]
    return " ".join([*sets, f"shared={cpu.default}"])


def create_initial_state(directory: Path, *pods: Pod, under: NodeRules | None = None) -> None:
    with started(directory, under) as state_manager:
        reconcile(state_manager, *pods)
        assert list(state_manager.state.pods) == [each.uid for each in pods]


@dataclass(frozen=True)
class RestartScenario:
    """A machine or configuration change made while pods a and b are running.

    made: the rule names of the automatic repair steps.
    waits: the rule names of the repair steps that need confirmation.
    after: the allocations after the automatic steps.
    applied: the allocations after all steps.
    marks: the reason for each marked pod, by UID.
    """

    under: NodeRules
    made: Sequence[RepairRule] = ()
    waits: Sequence[RepairRule] = ()
    after: str = "a=1-2 b=3-5 shared=0,6-7"
    applied: str = ""
    marks: Sequence[tuple[str, str]] = ()
    marks_applied: Sequence[tuple[str, str]] = ()
    was: NodeRules | None = None


ROWS = {
    "nothing changed": RestartScenario(rules()),
    "more CPUs": RestartScenario(
        rules(managers(machine({0: "0-15"}))), [RepairRule.CPUS_ADDED], after="a=1-2 b=3-5 shared=0,6-15"
    ),
    "more CPUs, to be confirmed": RestartScenario(
        rules(managers(machine({0: "0-15"})), confirm_added=True),
        waits=[RepairRule.CPUS_ADDED],
        applied="a=1-2 b=3-5 shared=0,6-15",
    ),
    "a shared CPU gone": RestartScenario(
        rules(managers(machine({0: "0-6"}))), [RepairRule.CPUS_GONE], after="a=1-2 b=3-5 shared=0,6"
    ),
    "a CPU of a pod gone": RestartScenario(
        rules(managers(machine({0: "0-4,6-7"}))),
        waits=[RepairRule.CPUS_LOST],
        applied="a=1-2 b=3-4,6 shared=0,7",
        marks=[("b", "CPUsOffline")],
    ),
    "a CPU of a pod gone and no other free": RestartScenario(
        rules(managers(machine({0: "0-4"}))),
        made=[RepairRule.CPUS_GONE],
        waits=[RepairRule.CPUS_LOST],
        after="a=1-2 b=3-5 shared=0",
        applied="a=1-2 b=3-4 shared=0",
        marks=[("b", "CPUsOffline")],
        marks_applied=[("b", "CPUsMissing")],
    ),
    "reservation grown into the pool": RestartScenario(
        rules(managers(T8, reserved="0,6")), [RepairRule.RESERVATION_CHANGED], applied="a=1-2 b=3-5 shared=0,6-7"
    ),
    "reservation grown over a pod": RestartScenario(
        rules(managers(T8, reserved="0-1")),
        [RepairRule.RESERVATION_CHANGED],
        [RepairRule.RESERVED_HELD],
        applied="a=2,6 b=3-5 shared=0-1,7",
        marks=[("a", "CPUsReserved")],
    ),
    "strict reservation over an old state": RestartScenario(
        rules(managers(T8, options=STRICT)),
        [RepairRule.OPTIONS_CHANGED, RepairRule.RESERVATION_CHANGED],
        after="a=1-2 b=3-5 shared=6-7",
    ),
    "strict reservation no more": RestartScenario(
        rules(),
        [RepairRule.OPTIONS_CHANGED, RepairRule.RESERVATION_CHANGED],
        was=rules(managers(T8, options=STRICT)),
    ),
    "static to none": RestartScenario(
        rules(managers(T8, cpu_policy="none")), waits=[RepairRule.POLICY_CHANGED], applied="shared=0-7"
    ),
    "none to static": RestartScenario(
        rules(), [RepairRule.POLICY_CHANGED], after="shared=0-7", was=rules(managers(T8, cpu_policy="none"))
    ),
}


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)
def test_state_is_repaired_after_machine_or_config_change(tmp_path: Path, row: RestartScenario) -> None:
    create_initial_state(tmp_path, A, B, under=row.was)
    for _ in range(2):  # the second start finds the same: what waits still waits, and nothing is made twice
        with started(tmp_path, row.under) as state_manager:
            reconcile(state_manager, A, B)
            assert format_cpu_allocations(state_manager) == row.after
            assert [step.rule for step in state_manager.repair.waiting] == list(row.waits)
            assert marks(state_manager) == list(row.marks)
            assert bool(describe_pending_repairs(state_manager.repair)) == bool(row.waits)
            made = [step.rule for step in state_manager.drain_repairs()]
        assert made == list(row.made)
        row = replace(row, made=())
    with started(tmp_path, row.under) as state_manager:
        reconcile(state_manager, A, B)
        state_manager.apply_repair()
        reconcile(state_manager, A, B)
        assert format_cpu_allocations(state_manager) == (row.applied or row.after)
        assert not state_manager.repair.waiting
        assert marks(state_manager) == list(row.marks_applied)
    with started(tmp_path, row.under) as state_manager:  # and it stays so
        reconcile(state_manager, A, B)
        assert not state_manager.repair.steps
        assert marks(state_manager) == list(row.marks_applied)


def marks(state_manager: StateManager) -> list[tuple[str, str]]:
    return [(uid, each.degraded.reason) for uid, each in state_manager.state.pods.items() if each.degraded]


def test_pending_repair_step_is_dropped_when_its_pod_terminates(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A, B)
    with started(tmp_path, rules(managers(machine({0: "0-4,6-7"})))) as state_manager:
        reconcile(state_manager, A, B)
        assert state_manager.repair.waiting
        reconcile(state_manager, A)
        assert not state_manager.repair.waiting
        assert format_cpu_allocations(state_manager) == "a=1-2 shared=0,3-4,6-7"


def test_pending_repair_resolves_when_cpu_comes_back_online(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A, B)
    with started(tmp_path, rules(managers(machine({0: "0-4,6-7"})))) as state_manager:
        reconcile(state_manager, A, B)
        assert marks(state_manager) == [("b", "CPUsOffline")]
        state_manager.apply_rules(rules())
        assert marks(state_manager) == []
        assert format_cpu_allocations(state_manager) == "a=1-2 b=3-5 shared=0,6-7"


def test_new_pods_avoid_cpus_that_await_repair(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A, B)
    with started(tmp_path, rules(managers(machine({0: "0-4,6-7"})))) as state_manager:
        reconcile(state_manager, A, B, pod("c"))
        assert format_cpu_allocations(state_manager) == "a=1-2 b=3-5 c=6-7 shared=0"
        assert state_manager.repair.waiting


def test_toggling_cpu_policy_keeps_allocations(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A, B)
    off = rules(managers(T8, cpu_policy="none"))
    with started(tmp_path, off) as state_manager:
        reconcile(state_manager, A, B, pod("late"))
        assert format_cpu_allocations(state_manager) == "a=1-2 b=3-5 shared=0,6-7", (
            "the late pod gets nothing of its own, no pod loses anything"
        )
        reconcile(state_manager, B, pod("late"))
        assert format_cpu_allocations(state_manager) == "b=3-5 shared=0-2,6-7"
    with started(tmp_path) as state_manager:
        reconcile(state_manager, B, pod("late"))
        assert format_cpu_allocations(state_manager) == "b=3-5 shared=0-2,6-7"
        assert not state_manager.repair.steps


def test_disabling_cpu_policy_waits_for_exclusive_pods_to_terminate(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A)
    off = rules(managers(T8, cpu_policy="none"))
    with started(tmp_path, off) as state_manager:
        reconcile(state_manager, A)
        assert state_manager.repair.waiting
        reconcile(state_manager)
        assert not state_manager.repair.waiting
        assert state_manager.state.policy.cpu_policy == "none"
        assert format_cpu_allocations(state_manager) == "shared=0-7", "everybody is let out of the narrower pool"


def test_repair_updates_record_of_originally_allocated_cpus(tmp_path: Path) -> None:
    create_initial_state(tmp_path, A, B)
    with started(tmp_path, rules(managers(machine({0: "0-4,6-7"})))) as state_manager:
        reconcile(state_manager, A, B)
        state_manager.apply_repair()
        assert {uid: str(record.first.cpus["app"]) for uid, record in state_manager.state.pods.items()} == {
            "a": "1-2",
            "b": "3-4,6",
        }


def test_cpu_assigned_to_two_pods_in_state_file_is_not_allocated_again(tmp_path: Path) -> None:
    """When one of the two pods terminates, the other keeps the CPU."""
    create_initial_state(tmp_path, A, B)
    twice = replace(stored(tmp_path), grants=Grants(cpus("0,5-7", a={"app": "1-2"}, b={"app": "2-4"})))
    put(tmp_path, twice)
    with started(tmp_path) as state_manager:
        reconcile(state_manager, A, B)
        assert [step.rule for step in state_manager.repair.waiting] == [RepairRule.TWO_OWNERS]
        reconcile(state_manager, B)
        assert format_cpu_allocations(state_manager) == "b=2-4 shared=0-1,5-7"
        assert not state_manager.repair.waiting


# --- memory ---


def allocated_memory_by_pod(state_manager: StateManager) -> dict[str, int]:
    return {
        uid: sum(b.size for each in e.values() for b in each)
        for uid, e in state_manager.state.grants.memory.entries.items()
    }


def test_small_change_in_numa_memory_size_is_tolerated_after_reboot(tmp_path: Path) -> None:
    """kubernetes#131253: the first start after the NUMA memory sizes have changed."""
    big = pod("big", memory="10Gi")
    create_initial_state(tmp_path, big, under=memory_rules(64 * GIB, 64 * GIB))
    with started(tmp_path, memory_rules(68676485120, 68762468352)) as state_manager:
        reconcile(state_manager, big)
        assert not state_manager.repair.waiting
        assert marks(state_manager) == []
        drift = [step.text for step in state_manager.drain_repairs() if step.rule is RepairRule.MEMORY_DRIFT]
        assert ["42991616 less" in drift[0], "42991616 more" in drift[1]] == [True, True]
        assert state_manager.state.grants.memory.machine[0].memory["memory"].total == 68676485120


def test_pod_is_degraded_when_numa_node_loses_allocated_memory(tmp_path: Path) -> None:
    """kubernetes#131253, when the pod no longer fits: the message names the pod, the NUMA node and the missing bytes."""
    big = pod("big", memory="10Gi")
    create_initial_state(tmp_path, big, under=memory_rules(64 * GIB, 64 * GIB))
    missing = 10 * GIB - 7 * GIB
    for _ in range(2):
        with started(tmp_path, memory_rules(8 * GIB, 64 * GIB)) as state_manager:
            reconcile(state_manager, big)
            (step,) = state_manager.repair.waiting
            assert all(text in step.text for text in ("test/pod-big", "NUMA node 0", str(missing)))
            assert marks(state_manager) == [("big", "MemoryMissing")]
            assert allocated_memory_by_pod(state_manager) == {"big": 10 * GIB}
    with started(tmp_path, memory_rules(8 * GIB, GIB)) as state_manager:
        reconcile(state_manager, big)
        state_manager.apply_repair()
        assert allocated_memory_by_pod(state_manager) == {"big": 7 * GIB}
        assert marks(state_manager) == [("big", "MemoryShortened")]
    with started(tmp_path, memory_rules(8 * GIB, GIB)) as state_manager:
        reconcile(state_manager, big)
        assert not state_manager.repair.steps
        assert marks(state_manager) == [("big", "MemoryShortened")]
    with started(tmp_path, memory_rules(64 * GIB, 64 * GIB)) as state_manager:
        reconcile(state_manager, big)
        assert (allocated_memory_by_pod(state_manager), marks(state_manager)) == ({"big": 10 * GIB}, [])


@pytest.mark.parametrize(("tolerance", "waits"), [(64 * MIB, 0), (16 * MIB, 1)])
def test_memory_tolerance_is_configurable(tmp_path: Path, tolerance: int, waits: int) -> None:
    big = pod("big", memory="7Gi")
    create_initial_state(tmp_path, big, under=memory_rules(8 * GIB, 8 * GIB))
    with started(tmp_path, memory_rules(8 * GIB - 32 * MIB, 8 * GIB, tolerance_bytes=tolerance)) as state_manager:
        reconcile(state_manager, big)
        assert len(state_manager.repair.waiting) == waits


def test_toggling_memory_policy_keeps_allocations(tmp_path: Path) -> None:
    big = pod("big", memory="5Gi")
    on, off = memory_rules(8 * GIB, 8 * GIB), memory_rules(8 * GIB, 8 * GIB, policy="None")
    create_initial_state(tmp_path, big, under=on)
    before = stored(tmp_path).grants.memory
    with started(tmp_path, off) as state_manager:
        reconcile(state_manager, big)
        assert [step.rule for step in state_manager.repair.waiting] == [RepairRule.POLICY_CHANGED]
    with started(tmp_path, on) as state_manager:
        reconcile(state_manager, big)
        assert state_manager.state.grants.memory == before
        assert not state_manager.repair.steps


def test_removal_of_numa_node_in_use_needs_confirmation(tmp_path: Path) -> None:
    big = pod("big", memory="5Gi")
    create_initial_state(tmp_path, big, under=memory_rules(8 * GIB, 8 * GIB))
    one = machine({1: "4-7"})
    gone = rules(managers(one, reserved="4", memory_policy="Static", reserved_memory={1: {"memory": GIB}}))
    with started(tmp_path, gone) as state_manager:
        reconcile(state_manager, big)
        assert RepairRule.NUMA_NODE_GONE in [step.rule for step in state_manager.repair.waiting]
        assert [uid for uid, _ in marks(state_manager)] == ["big"]
        assert allocated_memory_by_pod(state_manager) == {"big": 5 * GIB}


def test_memory_blocks_keep_their_numa_split_across_restart(tmp_path: Path) -> None:
    """kubernetes#113130: a restart restores the same per-NUMA memory amounts, even after other pods were added and removed."""
    nodes = machine({0: "0-3", 1: "4-7"}, {node: {"memory": 22 * GIB} for node in (0, 1)})
    kept = {node: {"memory": GIB // 2} for node in (0, 1)}
    under = rules(managers(nodes, memory_policy="Static", reserved_memory=kept, topology_policy="best-effort"))
    wide, small, late = pod("wide", memory="24Gi"), pod("small", memory="2Gi"), pod("late", memory="1Gi")
    with started(tmp_path, under) as state_manager:
        for pods in ([wide], [wide, small], [wide], [wide, late]):
            reconcile(state_manager, *pods)
        before = state_manager.state
        assert "wide" in before.pods
    with started(tmp_path, under) as state_manager:
        reconcile(state_manager, wide, late)
        assert state_manager.state == before
        assert not state_manager.repair.steps
