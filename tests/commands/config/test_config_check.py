"""`pinfold config check` suggests options of the topology policy where they help."""

import re
from dataclasses import replace

import pytest
import yaml

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import nodes_of
from pinfold.policies.cpumanager.static import numa_nodes_of
from pinfold.policies.managers import ManagerConfig, start, suggest_closest_numa_nodes, suggest_spreading
from tests.commands.explaining import run  # noqa: F401 - a fixture
from tests.harness.nodes import GIB, admitted, machine, named
from tests.harness.pods import guaranteed
from tests.policies.cpu_machines import regular
from tests.topology.sysfs.sysfs_machines import FIXTURES

OPTION = "prefer-closest-numa-nodes"
NEAR = {0: (10, 12, 32, 32), 1: (12, 10, 32, 32), 2: (32, 32, 10, 12), 3: (32, 32, 12, 10)}
CLUSTERED = machine(regular(16, sockets=2, numa=4), distances=NEAR)
CONFIG = ManagerConfig(cpu_policy="static", reserved_cpus=CPUSet.parse("0"), topology_policy="best-effort")


def read_setting(text):
    return yaml.safe_load(re.search(r"`(topologyManagerPolicyOptions: .*)`", text)[1])


@pytest.mark.parametrize("policy", ["best-effort", "restricted"])
def test_following_the_suggestion_keeps_a_new_pod_in_one_socket(policy):
    def place(config):
        grants = admitted(start(CLUSTERED, config), named("web", guaranteed("3")), named("db", guaranteed("8")))
        return numa_nodes_of(CLUSTERED.topology, grants.cpu.held_by("db"))

    config = replace(CONFIG, topology_policy=policy, topology_options={"max-allowable-numa-nodes": "8"})
    (options,) = read_setting(suggest_closest_numa_nodes(start(CLUSTERED, config))).values()
    assert options == {**config.topology_options, OPTION: "true"}
    assert (place(config), place(replace(config, topology_options=options))) == (0b0110, 0b1100)


@pytest.mark.parametrize(
    "changes",
    [
        {"topology_policy": "none"},
        {"topology_policy": "single-numa-node"},
        {"topology_options": {OPTION: "true"}},
        {"topology_options": {OPTION: "false"}},
        {"cpu_policy": "none"},
    ],
    ids=str,
)
def test_option_is_not_suggested_if_it_is_set_or_no_pod_spans_nodes(changes):
    assert not suggest_closest_numa_nodes(start(CLUSTERED, replace(CONFIG, **changes)))


@pytest.mark.parametrize(
    "hardware",
    [
        pytest.param(replace(CLUSTERED, distances={}), id="no distances"),
        pytest.param(replace(CLUSTERED, distances={**NEAR, 3: ()}), id="one node without distances"),
        pytest.param(machine(CLUSTERED.topology), id="equal distances"),
        pytest.param(machine(regular(16, sockets=4, numa=4), distances=NEAR), id="one node in each socket"),
        pytest.param(machine(regular(16, numa=2)), id="only one pair"),
        pytest.param(
            replace(CLUSTERED, topology=regular(16, numa=2)), id="only nodes without CPUs are at other distances"
        ),
    ],
)
def test_option_is_not_suggested_on_a_machine_where_it_cannot_help(hardware):
    assert not suggest_closest_numa_nodes(start(hardware, CONFIG))


def test_suggestion_is_a_note_that_ends_when_it_is_followed(run, tmp_path):  # noqa: F811
    root = FIXTURES / "arm64-l3-per-node"
    config = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", "topologyManagerPolicy": "best-effort"}

    def check(values):
        (tmp_path / "config.yaml").write_text(yaml.safe_dump(values))
        status, out, err = run("config", "check", "--config", tmp_path / "config.yaml", "--sysroot", root)
        assert (status, err) == (0, "")
        return out

    notes = [line for line in check(config | read_setting(check(config))).splitlines() if line.startswith("note:")]
    assert [note for note in notes if "to spread new pods" not in note] == []


STRATEGY = "numa-allocation-strategy"
TWO_NODES = machine(regular(16, sockets=2, numa=2))
PINNED_MEMORY = replace(
    CONFIG, topology_policy="single-numa-node", memory_policy="Static", reserved_memory={0: {"memory": GIB}}
)


def test_following_the_suggestion_spreads_pinned_memory():
    def count_nodes(config):
        grants = admitted(start(TWO_NODES, config), *(named(name, guaranteed("500m", "8Gi")) for name in "ab"))
        return len({nodes_of(blocks["app"]) for blocks in grants.memory.entries.values()})

    config = replace(PINNED_MEMORY, topology_options={"numa-score-weights": "cpu=3"})
    (options,) = read_setting(suggest_spreading(start(TWO_NODES, config))).values()
    assert options == {**config.topology_options, STRATEGY: "least-allocated"}
    assert (count_nodes(config), count_nodes(replace(config, topology_options=options))) == (1, 2)


@pytest.mark.parametrize("policy", ["best-effort", "restricted", "single-numa-node"])
def test_following_the_suggestion_spreads_exclusive_cpus(policy):
    def count_nodes(config):
        grants = admitted(start(TWO_NODES, config), *(named(name, guaranteed("2")) for name in "ab"))
        return len({TWO_NODES.topology.by_id[cpu].numa for cpu in grants.cpu.held})

    config = replace(PINNED_MEMORY, topology_policy=policy, memory_policy="None")
    (options,) = read_setting(suggest_spreading(start(TWO_NODES, config))).values()
    assert (count_nodes(config), count_nodes(replace(config, topology_options=options))) == (1, 2)


@pytest.mark.parametrize(
    ("hardware", "changes"),
    [
        pytest.param(TWO_NODES, {"memory_policy": "None", "cpu_policy": "none"}, id="nothing is pinned"),
        pytest.param(TWO_NODES, {"topology_policy": "none"}, id="no alignment"),
        pytest.param(TWO_NODES, {"topology_options": {STRATEGY: "none"}}, id="default chosen"),
        pytest.param(TWO_NODES, {"topology_options": {STRATEGY: "most-allocated"}}, id="packing chosen"),
        pytest.param(machine(regular(16)), {}, id="one NUMA node"),
        pytest.param(machine(regular(16)), {"memory_policy": "None"}, id="one NUMA node with CPUs"),
        pytest.param(replace(CLUSTERED, topology=regular(16, numa=2)), {}, id="memory without CPUs"),
        pytest.param(
            replace(TWO_NODES, numa_memory={0: {"memory": 64 * GIB}, 1: {"memory": 0}}), {}, id="one node with memory"
        ),
    ],
)
def test_spreading_is_not_suggested_if_a_strategy_is_set_or_it_cannot_help(hardware, changes):
    assert not suggest_spreading(start(hardware, replace(PINNED_MEMORY, **changes)))


def test_suggestion_of_spreading_is_a_note_that_ends_when_it_is_followed(run, tmp_path):  # noqa: F811
    config = {
        "topologyManagerPolicy": "single-numa-node",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
    }

    def check(values):
        (tmp_path / "config.yaml").write_text(yaml.safe_dump(values))
        status, out, err = run("config", "check", "--config", tmp_path / "config.yaml", "--sample")
        assert (status, err) == (0, "")
        return out

    assert STRATEGY not in check(config | read_setting(check(config)))
