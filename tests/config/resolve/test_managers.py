"""Allocatable amounts of the node and of its NUMA zones."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from pinfold.commands.config.command import describe_config_effects
from pinfold.config.load import load
from pinfold.config.resolve.managers import node_capacity
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import build_rules
from pinfold.model.state import ResizeState, State
from pinfold.occupancy.formats.node_resource_topology import _zones_with_machine_wide_memory
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.policies.grants import fresh
from pinfold.topology.machine import Machine
from tests.harness.nodes import GIB, machine, named
from tests.harness.pods import app, guaranteed
from tests.harness.state_managers import reconcile, started
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import capacity, said, sizes
from tests.topology.sysfs import sysfs_tree

MIB = 2**20
CPUS = regular(8, sockets=2, numa=2)
DPDK = machine(CPUS, 8, hugepages={"1Gi": 6})  # 16 GiB, 12 of them hugepages
STATIC = Config.model_validate({"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"})


@pytest.mark.parametrize(
    ("hugepages", "config", "mib"),
    [
        pytest.param({}, {}, 16384 - 100, id="default eviction threshold"),
        pytest.param(
            {}, {"kubeReserved": {"memory": "1Gi"}, "systemReserved": {"memory": "2Gi"}}, 13312 - 100, id="reserved"
        ),
        pytest.param({"1Gi": 6}, {}, 4096 - 100, id="hugepages"),
        pytest.param({"1Gi": 2, "2Mi": 1}, {}, 10240 - 100, id="two page sizes"),
        pytest.param({"1Gi": 2}, {"evictionHard": {"memory.available": "25%"}}, 8192, id="percentage of capacity"),
        pytest.param({"1Gi": 7}, {"kubeReserved": {"memory": "3Gi"}}, 0, id="never negative"),
    ],
)
def test_computes_allocatable_memory(hugepages: dict[str, int], config: dict[str, Any], mib: int) -> None:
    node = node_capacity(machine(CPUS, 8, hugepages=hugepages), Config.model_validate(config))
    assert (node.capacity["memory"].value(), node.allocatable["memory"].value()) == (16 * GIB, mib * MIB)
    for size, gib in hugepages.items():
        assert node.allocatable[f"hugepages-{size}"].value() == 2 * gib * GIB


def test_allocatable_memory_equals_that_of_a_recorded_kubelet() -> None:
    """The totals and allocatable bytes are from the memory_manager_state of a kubelet with this configuration."""
    recorded = Machine(CPUS, {0: {"memory": 2011230208}, 1: {"memory": 2110885888}}, {})
    node = node_capacity(recorded, Config.model_validate({"kubeReserved": {"memory": "100Mi"}}))
    assert node.allocatable["memory"].value() == 1801515008 + 2110885888


def test_hugepages_are_subtracted_from_allocatable_memory_per_numa_node() -> None:
    memory = {0: {"memory": 8 * GIB, "hugepages-1Gi": 5 * GIB, "hugepages-2Mi": GIB}, 1: {"memory": 8 * GIB}}
    rules = build_rules(replace(DPDK, numa_memory=memory), STATIC)
    state = State(EPOCH, grants=fresh(rules.managers))
    report = OccupancyMaker(NodeIdentity("node")).report(state, rules.managers, rules.node, 0.0)
    for zones, expected in (
        (report.zones, [(8, 2, 2), (8, 8, 8)]),
        (_zones_with_machine_wide_memory(report), [(16, 10, 10)] * 2),
    ):
        found = [zone.resources["memory"] for zone in zones]
        assert [(each.capacity / GIB, each.allocatable / GIB, each.free / GIB) for each in found] == expected
    assert report.zones[0].resources["hugepages-1Gi"].allocatable == 5 * GIB


def test_config_check_reports_hugepages(tmp_path: Path) -> None:
    root = sysfs_tree.write_tree(tmp_path / "root", sysfs_tree.regular(2, 1, 2, 2, 2, hugepages={2048: (512, 512)}))
    (tmp_path / "config.yaml").write_text("{}")
    assert "memory: 2 GiB in hugepages" in "\n".join(describe_config_effects(load(tmp_path / "config.yaml"), root))


def test_pods_on_overcommitted_node_can_only_scale_down(tmp_path: Path) -> None:
    rules = build_rules(DPDK, STATIC)
    db, cache = named("db", guaranteed("2", "5Gi")), named("cache", app("memory=9Gi"))
    with started(tmp_path, replace(rules, node=capacity("cpu=7 memory=16Gi"))) as before:
        reconcile(before, db, cache)
    with started(tmp_path, rules) as after:
        (refused,) = reconcile(after, db, cache, named("new", app("memory=1Mi")))
        assert (refused.pod.name, refused.reason) == ("new", "OutOfmemory")
        assert (after.state.pods, after.state.grants) == (before.state.pods, before.state.grants)
        reconcile(after, db, sizes(cache, "memory=10Gi", ""))
        assert after.state.pods["cache"].resize.state is ResizeState.INFEASIBLE
        assert "resize-started" in said(list(reconcile(after, db, sizes(cache, "memory=6Gi", ""))))
