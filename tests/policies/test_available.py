"""The amount reported as available on a NUMA node is exactly what admission can allocate to one pod there."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import Epoch, PodRecord, Resize, ResizeState, State
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.available import available
from pinfold.policies.cpumanager.static import affine_cpus
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers, start
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.topologymanager.devices import DeviceHints
from pinfold.policies.topologymanager.hints import Hint
from tests.harness.nodes import GIB, admitted, memory_of, named, node
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.admission.strategies import histories, play
from tests.policies.cpu_machines import regular

TWO = regular(8, sockets=2, numa=2)


def cpus(managers: Managers, *held: str) -> list[int]:
    """Return the available CPUs by NUMA node after admitting pods of these sizes."""
    grants = admitted(managers, *(named(f"p{number}", guaranteed(count)) for number, count in enumerate(held)))
    return [amounts["cpu"] for amounts in available(managers, grants).values()]


@pytest.mark.parametrize(
    ("managers", "held", "expected"),
    [
        pytest.param(node(TWO), [], [3, 4], id="all but the reserved CPU"),
        pytest.param(node(TWO), ["3"], [0, 4], id="allocated CPUs are excluded"),
        pytest.param(node(TWO, min_shared_cpus=2), ["3"], [0, 3], id="two CPUs stay shared, one of them reserved"),
        pytest.param(node(TWO, cpu_options={"strict-cpu-reservation": "true"}), ["3"], [0, 3], id="one stays shared"),
        pytest.param(
            node(regular(8, smt=2), "0,1", cpu_options={"full-pcpus-only": "true"}), [], [4], id="two half cores"
        ),
        pytest.param(node(regular(8, smt=2), "0,1"), [], [6], id="without full-pcpus-only they count"),
    ],
)
def test_reports_cpus_available_to_one_pod_per_numa_node(
    managers: Managers, held: list[str], expected: list[int]
) -> None:
    assert cpus(managers, *held) == expected


def test_no_resources_are_available_while_agent_is_paused() -> None:
    managers = node(TWO, memory_policy="Static", memory_gib=8)
    assert available(managers, fresh(managers), paused=True) == {node: {"cpu": 0, "memory": 0} for node in (0, 1)}


def test_memory_in_multi_numa_group_is_reported_as_unavailable() -> None:
    managers = node(TWO, memory_policy="Static", memory_gib=8)
    assert [each["memory"] // GIB for each in available(managers, fresh(managers)).values()] == [7, 8]
    grants = admitted(managers, named("wide", guaranteed("1", "10Gi")))
    assert [each["memory"] for each in available(managers, grants).values()] == [0, 0]


@pytest.mark.parametrize(
    ("memory_policy", "rule", "expected"),
    [
        pytest.param("Static", FreeHugepagesRule.REFUSE, [0, 1], id="pages in use are excluded"),
        pytest.param("None", FreeHugepagesRule.REFUSE, [0, 2], id="without a memory manager too"),
        pytest.param("Static", FreeHugepagesRule.WARN, [1, 1], id="warn mode excludes nothing"),
    ],
)
def test_hugepages_in_use_are_unavailable(memory_policy: str, rule: FreeHugepagesRule, expected: list[int]) -> None:
    managers = node(TWO, hugepages={"2Mi": 1}, memory_policy=memory_policy)
    free = FreeHugepages(rule, {0: {"hugepages-2Mi": 0}, 1: {"hugepages-2Mi": 2 * GIB}})
    found = available(managers, fresh(managers), hugepages=free)
    assert [each["hugepages-2Mi"] // GIB for each in found.values()] == expected


def test_memory_not_yet_released_by_scale_down_is_unavailable() -> None:
    managers = node(TWO, memory_policy="Static", memory_gib=8, topology_policy="best-effort")
    small, large = (named("db", guaranteed("2", size)) for size in ("1Gi", "6Gi"))
    grants = admitted(managers, small)
    late = named("late", guaranteed("1", "5Gi"))
    for resize, where in ((Resize(ResizeState.ERROR, actual=large), 1), (Resize(), 0)):
        state = State(Epoch(1, "a"), grants=grants, pods={"db": PodRecord(small, resize=resize)})
        after = admit_pod(snapshot_of(managers, None, state), late).grants
        assert memory_of(after, "late") == f"app=5@{where}"
        tables = [each.memory["memory"] for _, each in sorted(after.memory.machine.items())]
        assert [table.free + table.reserved for table in tables] == [7 * GIB, 8 * GIB]
        assert after == admitted(managers, late, grants=grants) or where


def test_memory_is_available_once_scale_down_completes() -> None:
    managers = node(TWO, memory_policy="Static", memory_gib=8)
    small, large = (named("db", guaranteed("2", size)) for size in ("1Gi", "6Gi"))
    grants = admitted(managers, small)
    stuck = PodRecord(small, resize=Resize(ResizeState.ERROR, actual=large))
    for record, free in ((PodRecord(small), 6), (stuck, 1), (replace(stuck, resize=Resize()), 6)):
        assert available(managers, grants, [record])[0]["memory"] == free * GIB


def test_unfinished_decreases_on_one_numa_node_add_up() -> None:
    managers = node(TWO, memory_policy="Static", memory_gib=8)
    records = []
    for name, in_use in (("db", "3Gi"), ("web", "2Gi")):
        resize = Resize(ResizeState.ERROR, actual=named(name, guaranteed("1", in_use)))
        records.append(PodRecord(named(name, guaranteed("1", "1Gi")), resize=resize))
    grants = admitted(managers, *(record.pod for record in records))
    assert available(managers, grants, records)[0]["memory"] == (7 - 3 - 2) * GIB


@given(histories().filter(lambda history: history[0].cpu is not None), st.data())
def test_reported_available_cpu_count_matches_what_admission_allows(history: tuple, data: st.DataObject) -> None:
    """A device ties the pod to the NUMA node under test."""
    managers, ops = history
    *_, (grants, _) = play(managers, ops)
    config = replace(managers.config, topology_policy="best-effort", topology_scope="container", memory_policy="None")
    managers = start(managers.machine, config)
    manager = managers.cpu
    assert manager is not None
    numa = data.draw(st.sampled_from(sorted(manager.topology.numa_masks)))
    most = available(managers, grants)[numa]["cpu"]
    near = affine_cpus(manager, 1 << numa)
    devices = DeviceHints(containers={"app": {"card": (Hint(1 << numa, preferred=True),)}})

    def try_allocate_on_node(count: int) -> CPUSet | None:
        verdict = admit(managers, grants, named("next", guaranteed(str(count), "1Mi")), devices)
        got = verdict.grants.cpu.held_by("next")
        return got if verdict.admitted and got <= near else None

    if most:
        assert try_allocate_on_node(most) is not None
    for count in range(most + 1, most + 4):
        more = try_allocate_on_node(count)
        assert more is None or manager.options.align_by_socket or manager.usable(more) != more
