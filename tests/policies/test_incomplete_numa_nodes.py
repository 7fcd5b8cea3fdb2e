"""NUMA nodes that lack CPUs or memory: admission, `cpuset.mems`, adoption and `pinfold status`."""

import time
from pathlib import Path

import click
import pytest

from pinfold.commands.status import format_numa_table
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import ConfiguredRules
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.cpuset import CPUSet, node_ids
from pinfold.model.devices import PodDevices
from pinfold.model.pod import QOSClass
from pinfold.model.state import PodRecord, State, nodes_of
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.grants import fresh
from pinfold.reconcile.adoption import EffectiveCpuset, RunningPod, adopt
from pinfold.status.formats.status_json import encode_status
from pinfold.topology.discovery import policy_machine
from pinfold.topology.machine import Machine
from pinfold.topology.sysfs.reader import read_topology
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.nodes import admitted
from tests.harness.snapshots import snapshot_of
from tests.harness.states import EPOCH
from tests.policies.nodes import GIB, machine, managers, pod
from tests.topology.sysfs.sysfs_machines import FIXTURES, gb200_like
from tests.topology.sysfs.sysfs_tree import write_tree


def with_memory(cpus: dict[int, str], gib: dict[int, int]) -> Machine:
    return machine(cpus, {node: {"memory": size * GIB} for node, size in gib.items()})


GB200 = policy_machine(read_topology(FIXTURES / "gb200-like"))
EMPTY_CHANNELS = with_memory({0: "0-3", 1: "4-7"}, {0: 8, 1: 0})


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
@pytest.mark.parametrize(
    ("node", "devices", "memory", "expected"),
    [
        pytest.param(GB200, (1, 1, 2, 2), "2Gi", 1, id="GPU memory"),
        pytest.param(with_memory({0: "0-3"}, {0: 8, 1: 64}), (1,), "2Gi", 0, id="CXL memory"),
        pytest.param(with_memory({1: "0-3"}, {0: 64, 1: 8}), (2,), "2Gi", 1, id="CXL memory with the lowest ID"),
        pytest.param(with_memory({0: "0-3"}, {0: 8, 1: 64}), (1,), "9Gi", 1, id="only CXL memory suffices"),
    ],
)
def test_memory_without_cpus_is_allocated_last_on_a_node_with_devices(node, devices, memory, expected, policy) -> None:
    now = managers(node, memory_policy="Static", topology_policy=policy)
    state, known = State(EPOCH, grants=fresh(now)), PodDevices({}, {"example.com/gpu": devices})
    grants = admit_pod(snapshot_of(now, None, state), pod("web", cpu="500m", memory=memory), devices=known).grants
    assert node_ids(nodes_of(grants.memory.entries["web"]["app"])) == (expected,)


def test_cpus_without_memory_are_allocated_last_on_a_node_with_devices() -> None:
    now = managers(EMPTY_CHANNELS, topology_policy="single-numa-node")
    state, known = State(EPOCH, grants=fresh(now)), PodDevices({}, {"example.com/nic": (1,)})
    grants = admit_pod(snapshot_of(now, None, state), pod("db", cpu="2"), devices=known).grants
    assert numa_nodes_of(EMPTY_CHANNELS.topology, grants.cpu.held_by("db")) == 0b1


@pytest.mark.parametrize("released", [False, True])
def test_node_without_memory_is_left_out_of_cpuset_mems(tmp_path: Path, released: bool) -> None:
    db, key = pod("db", cpu="5"), ContainerCgroup("db", "app")
    grants = admitted(managers(EMPTY_CHANNELS, memory_policy="Static", topology_policy="best-effort"), db)
    assert nodes_of(grants.memory.entries["db"]["app"]) == 0b11, "as in the kubelet, the block spans the pod's CPUs"
    kernel = ScriptedV2(tmp_path / "cgroup", nodes="0")
    hierarchy = detect_hierarchy(kernel.root, kernel)
    kubelet, group = KubeletCgroups(hierarchy), pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "db") / ("a" * 64)
    enforcer = CgroupEnforcer(hierarchy, kubelet.find, time.monotonic)
    enforcement = Enforcement(enforcer=enforcer, hierarchy=hierarchy, kubelet=kubelet)
    hierarchy.create(group)
    enforcement.set_kubelet_containers({group.name: key})
    state = State(EPOCH, grants=grants, pods={"db": PodRecord(db, source="kubelet")})
    assert not enforcement.apply(EnforcementTarget(state, EMPTY_CHANNELS, released=released)).faults
    assert kernel.read(kernel.root / group / "cpuset.mems") == "0"


@pytest.mark.parametrize(("effective", "adopted"), [("0-2,10,18,26", ""), ("1", "1")])
def test_container_that_may_use_all_memory_is_not_adopted_as_pinned(effective: str, adopted: str) -> None:
    now, db = managers(GB200, memory_policy="Static"), pod("db", cpu="2")
    seen = RunningPod(db, {"app": EffectiveCpuset(CPUSet.parse("8-9"), CPUSet.parse(effective).mask)})
    grants, _ = adopt(now, fresh(now), {"db": seen})
    assert str(CPUSet(nodes_of(grants.memory.entries.get("db", {}).get("app", ())))) == adopted


def test_memory_that_a_driver_adds_to_an_empty_node_is_noticed(tmp_path: Path) -> None:
    nodes = write_tree(tmp_path, gb200_like()) / "sys/devices/system/node"
    (nodes / "has_memory").write_text("0-2,10,18,26\n")
    config = Config.model_validate({"node": {"root": str(tmp_path)}})
    rules = ConfiguredRules(config, lambda: config)
    (nodes / "node3/meminfo").write_text("Node 3 MemTotal: 1048576 kB\n")
    (nodes / "has_memory").write_text("0-3,10,18,26\n")
    assert rules.has_machine_changed()
    assert node_ids(rules.rediscover(CPUSet()).managers.machine.nodes_with_memory) == (0, 1, 2, 3, 10, 18, 26)


@pytest.mark.parametrize("policy", ["None", "Static"])
def test_status_shows_empty_nodes_in_one_line_and_keeps_them_in_json(policy: str) -> None:
    now = managers(GB200, memory_policy=policy)
    nodes = encode_status(State(EPOCH, grants=fresh(now)), now, AgentRuntimeStatus())["numa"]
    assert [each["node"] for each in nodes] == list(range(34))
    _, *rows, last = format_numa_table(nodes, wide=False)
    assert [click.unstyle(row).split()[0] for row in rows] == ["0", "1", "2", "10", "18", "26"]
    assert last == "no CPUs and no memory: NUMA nodes 3-9,11-17,19-25,27-33"
