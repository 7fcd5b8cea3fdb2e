"""Property tests of admission over random machines, configurations and histories."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.grants import fresh, refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.topologymanager.options import TopologyPolicyName
from tests.harness.examples import given_shared
from tests.harness.nodes import named, node, renamed
from tests.harness.pods import app
from tests.policies.admission.strategies import (
    histories,
    own,
    play,
)
from tests.policies.cpu_machines import regular

given_history = given_shared(histories())


@given_history
def test_exclusive_shared_and_reserved_cpus_stay_consistent(
    history: tuple[Managers, list[tuple[str, Any]]],
) -> None:
    managers, ops = history
    assert managers.cpu is not None
    for grants, _ in play(managers, ops):
        seen = grants.cpu.default
        for uid in {**grants.cpu.entries, **grants.cpu.pod_entries}:
            held = own(grants, uid)
            assert not held & seen
            assert not held & managers.cpu.reserved
            seen |= held
        assert seen == managers.cpu.managed


@given_history
def test_memory_tables_always_match_allocated_memory(history: tuple[Managers, list[tuple[str, Any]]]) -> None:
    managers, ops = history
    for grants, _ in play(managers, ops):
        charged = sum(block.size for blocks in grants.memory.pod_entries.values() for block in blocks) + sum(
            block.size
            for uid, entries in grants.memory.entries.items()
            if uid not in grants.memory.pod_entries
            for blocks in entries.values()
            for block in blocks
        )
        tables = [table for state in grants.memory.machine.values() for table in state.memory.values()]
        assert all(table.reserved + table.free == table.allocatable and table.free >= 0 for table in tables)
        assert charged == sum(table.reserved for table in tables)


@given_history
def test_allocations_of_running_pods_never_change(
    history: tuple[Managers, list[tuple[str, Any]]],
) -> None:
    managers, ops = history
    before: dict[str, CPUSet] = {}
    for grants, running in play(managers, ops):
        holders = {*grants.cpu.entries, *grants.cpu.pod_entries, *grants.memory.entries, *grants.memory.pod_entries}
        assert holders <= set(running)
        for uid in running:
            if uid in before:
                assert own(grants, uid) == before[uid]
        before = {uid: own(grants, uid) for uid in running}


@given_history
def test_removing_every_pod_restores_initial_state(history: tuple[Managers, list[tuple[str, Any]]]) -> None:
    managers, ops = history
    *_, (grants, running) = play(managers, ops)
    for uid in running:
        grants = remove(managers, grants, uid)
    assert grants == fresh(managers)


@given_history
def test_agent_restart_never_changes_allocations(history: tuple[Managers, list[tuple[str, Any]]]) -> None:
    managers, ops = history
    for grants, running in play(managers, ops):
        assert refit(managers, grants) == grants
        for uid, pod in running.items():
            if uid in {*grants.cpu.entries, *grants.cpu.pod_entries, *grants.memory.entries}:
                assert admit(managers, grants, pod).grants is grants


@given_history
def test_pod_level_cpus_equal_exclusive_cpus_plus_pod_shared_pool(
    history: tuple[Managers, list[tuple[str, Any]]],
) -> None:
    managers, ops = history
    for grants, running in play(managers, ops):
        for uid, pod_cpus in grants.cpu.pod_entries.items():
            asked = exclusive_requests(running[uid], managers.gates)
            assert len(pod_cpus) == asked.pod_cpus
            long_running = [c for c in running[uid].containers if c.kind != "init"]
            entries = grants.cpu.entries[uid]
            slices = [entries[c.name] for c in long_running if c.name in asked.cpus]
            assert sum(map(len, slices)) == len(CPUSet.of(cpu for piece in slices for cpu in piece))
            shared = {str(entries[c.name]) for c in long_running if c.name not in asked.cpus}
            assert len(shared) <= 1
            for text in shared:
                assert CPUSet.parse(text) == pod_cpus - CPUSet.of(cpu for piece in slices for cpu in piece)
                assert text


@given_history
def test_allocations_satisfy_topology_policy(history: tuple[Managers, list[tuple[str, Any]]]) -> None:
    managers, ops = history
    if managers.topology.name is not TopologyPolicyName.SINGLE_NUMA_NODE:
        return
    masks = managers.machine.topology.numa_masks
    for grants, _ in play(managers, ops):
        for uid, entries in grants.cpu.entries.items():
            for held in entries.values():
                spanned = [numa for numa, mask in masks.items() if mask & held.mask]
                assert len(spanned) == 1, uid
        for blocks in (blocks for held in grants.memory.entries.values() for blocks in held.values()):
            assert all(len(node_ids(block.nodes)) == 1 for block in blocks)


@pytest.mark.parametrize("policy", list(TopologyPolicyName))
@given(st.permutations(["a", "b", "c", "d"]))
def test_admission_order_of_equal_pods_does_not_affect_capacity(policy: TopologyPolicyName, order: list[str]) -> None:
    managers = node(regular(16, numa=2, smt=2), topology_policy=policy)
    grants = fresh(managers)
    pod = named("x", app("cpu=3 memory=1Gi", "cpu=3 memory=1Gi"))
    for uid in order:
        grants = admit(managers, grants, renamed(pod, uid)).grants
    assert len(grants.cpu.held) == 12
