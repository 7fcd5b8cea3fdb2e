"""Property tests of pinned resize (KEP-5554) over random machines, configurations, pods and histories."""

import itertools
from dataclasses import dataclass
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import union
from pinfold.model.derived import without_keys
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import FirstGrant, Grants
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.grants import fresh, refit, remove
from pinfold.policies.managers import Managers
from pinfold.policies.peak import list_init_containers, sum_blocks
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_pinned
from pinfold.policies.topologymanager.options import TopologyPolicyName
from tests.harness.examples import given_shared
from tests.harness.resize_histories import edits
from tests.policies.admission.strategies import nodes, own, pods


@dataclass(frozen=True)
class Running:
    pod: Pod
    first: FirstGrant


@st.composite
def machines(draw: st.DrawFn) -> tuple[Managers, Grants, dict[str, Running]]:
    """Generate a node with some admitted pods, one of which may have terminated."""
    managers = draw(nodes())
    grants, running = fresh(managers), dict[str, Running]()
    for index in range(draw(st.integers(1, 5))):
        pod = draw(pods(f"p{index}"))
        verdict = admit(managers, grants, pod)
        if verdict.admitted:
            grants = verdict.grants
            running[pod.uid] = Running(pod, FirstGrant.of(grants, pod.uid))
    if len(running) > 1 and draw(st.booleans()):
        gone = draw(st.sampled_from(sorted(running)))
        grants = remove(managers, grants, gone)
        del running[gone]
    return managers, grants, running


def try_resize(managers: Managers, grants: Grants, one: Running, desired: Pod) -> Grants | None:
    if exclusive_requests(desired, managers.gates).qos is not exclusive_requests(one.pod, managers.gates).qos:
        return None  # the API server would not accept this as a resize
    try:
        return resize_pinned(managers, grants, one.first, one.pod, desired).grants
    except ResizeRejectionError:
        return None


@st.composite
def histories(draw: st.DrawFn) -> tuple[Managers, list[tuple[Grants, dict[str, Running], str]]]:
    """Generate the successive states of a node whose pods are resized, each with the UID that was resized last."""
    managers, grants, running = draw(machines())
    states = [(grants, running, "")]
    for _ in range(draw(st.integers(1, 6))):
        if not running:
            break
        uid = draw(st.sampled_from(sorted(running)))
        desired = draw(edits(running[uid].pod))
        after = try_resize(managers, grants, running[uid], desired)
        if after is not None:
            grants, running = after, {**running, uid: Running(desired, running[uid].first)}
            states.append((grants, running, uid))
    return managers, states


given_history = given_shared(histories())


@given_history
def test_resize_never_double_allocates_or_takes_cpus_of_other_pods(history: Any) -> None:
    managers, states = history
    for before, (grants, _, uid) in itertools.pairwise(states):
        seen = grants.cpu.default
        for other in {**grants.cpu.entries, **grants.cpu.pod_entries}:
            held = own(grants, other)
            assert not held & seen
            assert not held & managers.cpu.reserved
            seen |= held
            if other != uid:
                assert held == own(before[0], other)
        assert seen == managers.cpu.managed
        others = {name: entries for name, entries in grants.memory.entries.items() if name != uid}
        assert others == {name: entries for name, entries in before[0].memory.entries.items() if name != uid}


@given_history
def test_container_that_does_not_shrink_keeps_its_cpus(history: Any) -> None:
    _, states = history
    for (before, _, _), (grants, running, uid) in itertools.pairwise(states):
        if uid in grants.cpu.pod_entries:
            continue  # its slices can move if they no longer fit
        for name, cpus in without_keys(before.cpu.entries.get(uid, {}), list_init_containers(running[uid].pod)).items():
            now = grants.cpu.entries[uid][name]
            assert cpus <= now or len(now) < len(cpus)


@given_history
def test_resize_only_adds_or_only_removes_cpus_to_match_request(history: Any) -> None:
    managers, states = history
    for (before, _, _), (after, running, uid) in itertools.pairwise(states):
        asked = exclusive_requests(running[uid].pod, managers.gates)
        for name, count in asked.cpus.items() if uid in before.cpu.entries else ():
            old, new = before.cpu.entries[uid][name], after.cpu.entries[uid][name]
            assert len(new) == count
            if uid not in after.cpu.pod_entries and name not in list_init_containers(running[uid].pod):
                assert old <= new or new <= old
        if uid in after.cpu.pod_entries:
            old, new = before.cpu.pod_entries[uid], after.cpu.pod_entries[uid]
            assert len(new) == asked.pod_cpus
            assert old <= new or new <= old


@given_history
def test_memory_tables_stay_consistent_across_resizes_and_restarts(history: Any) -> None:
    managers, states = history
    for grants, _, _ in states:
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
        assert refit(managers, grants) == grants


@given_history
def test_returning_to_initial_size_restores_initial_allocation(history: Any) -> None:
    managers, states = history
    first_pods = {uid: one.pod for uid, one in states[0][1].items()}
    grants, running, _ = states[-1]
    for uid, one in running.items():
        back = resize_pinned(managers, grants, one.first, one.pod, first_pods[uid]).grants
        asked = exclusive_requests(first_pods[uid], managers.gates)
        # A container that has shrunk below its first size can find its first CPUs taken. Init containers reuse those.
        sizes = [exclusive_requests(each[uid].pod, managers.gates).cpus for _, each, _ in states]
        shrunk = {name for size in sizes for name, count in asked.cpus.items() if size.get(name, 0) < count}
        if shrunk:
            shrunk.update(list_init_containers(one.pod))
        for name, count in asked.cpus.items():
            if first_pods[uid].containers and uid in back.cpu.entries:
                assert len(back.cpu.entries[uid][name]) == count
                assert name in shrunk or back.cpu.entries[uid][name] == one.first.cpus[name]
        if one.first.pod_cpus is not None:
            assert back.cpu.pod_entries[uid] == one.first.pod_cpus
        memory = back.memory.entries.get(uid, {})
        for name, blocks in without_keys(one.first.memory, list_init_containers(one.pod)).items():
            assert sum_blocks(memory[name]) == sum_blocks(blocks)
        # Any of several init containers can hold what they need beyond the others.
        assert sum_blocks(*memory.values()) == sum_blocks(*one.first.memory.values())


@given_history
def test_terminating_every_pod_releases_everything(history: Any) -> None:
    managers, states = history
    grants, running, _ = states[-1]
    for uid in running:
        grants = remove(managers, grants, uid)
    assert grants == fresh(managers)


@given_history
def test_grown_cpusets_keep_required_alignment(history: Any) -> None:
    managers, states = history
    topology = managers.machine.topology
    # the kubelet counts the free thread of a half-reserved core as a physical CPU, so there an admission may split cores too
    whole_reserved = managers.cpu.reserved == managers.cpu.reserved_physical
    for grants, running, _ in states:
        for uid, one in running.items():
            asked = exclusive_requests(one.pod, managers.gates)
            entries = grants.cpu.entries.get(uid, {})
            sets = [entries[name] for name in asked.cpus if name in entries and uid not in grants.cpu.pod_entries]
            sets += [grants.cpu.pod_entries[uid]] if uid in grants.cpu.pod_entries else []
            for held in sets:
                if managers.cpu.options.full_pcpus_only and whole_reserved:
                    assert all(not core & held.mask or not core & ~held.mask for core in topology.core_masks.values())
                if managers.topology.name is TopologyPolicyName.SINGLE_NUMA_NODE:
                    assert sum(bool(mask & held.mask) for mask in topology.numa_masks.values()) == 1


@given_history
def test_pod_level_cpus_equal_exclusive_cpus_plus_pod_shared_pool(history: Any) -> None:
    managers, states = history
    for grants, running, _ in states:
        for uid, pod_cpus in grants.cpu.pod_entries.items():
            asked, entries = exclusive_requests(running[uid].pod, managers.gates), grants.cpu.entries[uid]
            long_running = [each for each in running[uid].pod.containers if each.kind is not ContainerKind.INIT]
            slices = [entries[each.name] for each in long_running if each.name in asked.cpus]
            assert sum(map(len, slices)) == len(union(slices))
            for each in long_running:
                if each.name not in asked.cpus:
                    assert entries[each.name] == pod_cpus - union(slices)
                    assert entries[each.name]
            assert all(cpus <= pod_cpus for cpus in entries.values())


@given(histories(), st.data())
def test_deferred_resize_would_fit_on_otherwise_empty_node(history: Any, data: st.DataObject) -> None:
    managers, states = history
    grants, running, _ = states[-1]
    if not running:
        return
    uid = data.draw(st.sampled_from(sorted(running)))
    desired = data.draw(edits(running[uid].pod))
    if exclusive_requests(desired, managers.gates).qos is not exclusive_requests(running[uid].pod, managers.gates).qos:
        return
    one = running[uid]
    try:
        resize_pinned(managers, grants, one.first, one.pod, desired)
    except ResizeRejectionError as refusal:
        for other in running:
            if other != uid:
                grants = remove(managers, grants, other)
        if refusal.never:
            assert try_resize(managers, grants, one, desired) is None
        else:
            assert try_resize(managers, grants, one, desired) is not None
