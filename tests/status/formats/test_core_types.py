"""`status` and `explain` show the core types of exclusive CPUs, on hybrid CPUs only."""

from dataclasses import replace

import click
import pytest

from pinfold.commands.status import format_pod_table
from pinfold.explain.display.explanation import explain
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import Epoch, State
from pinfold.policies.grants import fresh
from pinfold.policies.managers import ManagerConfig, start
from pinfold.status.node_view import NodeView
from pinfold.topology.discovery import policy_machine
from pinfold.topology.hardware import Hybrid
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.harness.snapshots import snapshot_of
from tests.reconcile.resizing import capacity
from tests.status.views import CAPACITY, released
from tests.topology.sysfs.sysfs_machines import FIXTURES

HYBRID = read_topology(FIXTURES / "hybrid-p-e-cores")
POD = named("p", guaranteed("6"), guaranteed("2", name="two"), guaranteed("500m", name="shared"))


def explained(topology, publish=lambda view: view):
    config = ManagerConfig(cpu_policy="static", reserved_cpus=CPUSet.parse("0-1"))
    managers = start(policy_machine(topology), config)
    state = State(Epoch(1, "a"), grants=fresh(managers))
    explanation = explain(snapshot_of(managers, capacity("cpu=12 memory=64Gi"), state), POD)
    return explanation, publish(NodeView(state=explanation.after(state), managers=managers, capacity=CAPACITY)).status()


def test_exclusive_cpus_are_shown_with_their_core_types():
    explanation, status = explained(HYBRID)
    expected = [{"performance": "2-3", "efficiency": "8-11"}, {"performance": "4-5"}, None]
    for pod in (explanation.encoded, status["pods"][0]):
        assert [each.get("coreTypes") for each in pod["containers"]] == expected
    assert explanation.text.splitlines()[1:4] == [
        "  app  CPUs 2-3,8-11 (exclusive)  cores: performance 2-3, efficiency 8-11",
        "  two  CPUs 4-5 (exclusive)  cores: performance",
        "  shared  CPUs 0-1,6-7 (shared)",
    ]
    head, *rows = map(click.unstyle, format_pod_table(status))
    cells = [row[head.index("CORES") : head.index("NUMA")].strip() for row in rows[:3]]
    assert cells == ["performance 2-3, efficiency 8-11", "performance", "-"]


def test_thread_counts_alone_do_not_make_core_types():
    explanation, status = explained(replace(HYBRID, hybrid=None))
    assert "coreTypes" not in str([explanation.encoded, status])
    assert "cores:" not in explanation.text
    assert "CORES" not in next(format_pod_table(status))


def test_released_node_shows_no_core_types():
    assert "coreTypes" not in str(explained(HYBRID, released)[1])


@pytest.mark.parametrize(
    ("capacities", "expected"),
    [
        pytest.param((280, 855, 1024), {"performance": "4-11", "efficiency": "0-3"}, id="three sizes of arm64 cores"),
        pytest.param((980, 1000, 1024), {}, id="one type with different maximum frequencies"),
    ],
)
def test_core_types_follow_capacities_without_pmu_devices(capacities, expected):
    cpus = tuple(replace(cpu, capacity=capacities[cpu.id // 4]) for cpu in HYBRID.cpus)
    types = policy_machine(replace(HYBRID, cpus=cpus, hybrid=Hybrid(capacities))).core_types
    assert {name: str(own) for name, own in types.items()} == expected
