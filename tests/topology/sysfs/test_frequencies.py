"""Core types that only the maximum frequencies show."""

from dataclasses import replace

import pytest

from pinfold.topology.discovery import policy_machine
from pinfold.topology.sysfs.capture import capture_topology_files
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.state_managers import reconcile, rules, started
from tests.harness.topology_text import render_text
from tests.policies.nodes import managers, pod
from tests.topology.sysfs.sysfs_tree import regular, write_tree

ZEN_5C = [5_157_000] * 2 + [3_289_000] * 2
TYPES = {"performance": "0-1", "efficiency": "2-3"}


def write_machine(root, packages=1, **files):
    """Write four CPUs, each with a link to its cpufreq policy, as the kernel does."""
    write_tree(root, regular(packages=packages, cores=4 // packages))
    directory = root / "sys/devices/system/cpu"
    for cpu in range(4):
        (directory / f"cpufreq/policy{cpu}").mkdir(parents=True)
        (directory / f"cpu{cpu}/cpufreq").symlink_to(f"../cpufreq/policy{cpu}")
        for name, values in files.items():
            (directory / f"cpu{cpu}/cpufreq/{name}").write_text(f"{values[cpu]}\n")
    return root


def core_types(root):
    return {name: str(cpus) for name, cpus in policy_machine(read_topology(root)).core_types.items()}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        pytest.param({"cpuinfo_max_freq": ZEN_5C}, TYPES, id="Zen 5 and Zen 5c"),
        pytest.param({"cpuinfo_max_freq": [5157, 5000, 3289, 3200]}, TYPES, id="both types have preferred cores"),
        pytest.param({"cpuinfo_max_freq": [2000] * 4, "amd_pstate_max_freq": ZEN_5C}, TYPES, id="boost is off"),
        pytest.param({"cpuinfo_max_freq": [5550, 5550, 5750, 5750]}, {}, id="stacked cache"),
        pytest.param({"cpuinfo_max_freq": [7000, 6200, 5500, 4900]}, {}, id="a wide ranking of preferred cores"),
        pytest.param({"cpuinfo_max_freq": [5157] * 4, "scaling_max_freq": ZEN_5C}, {}, id="a lowered limit"),
        pytest.param({"cpuinfo_max_freq": ZEN_5C, "amd_pstate_max_freq": [5157] * 4}, {}, id="amd-pstate, some boost"),
        pytest.param({"cpuinfo_max_freq": ZEN_5C, "boost": [1, 1, 0, 0]}, {}, id="some boost"),
        pytest.param({"cpuinfo_max_freq": ZEN_5C, "scaling_driver": ["intel_pstate"] * 4}, {}, id="Speed Select"),
        pytest.param({"cpuinfo_max_freq": ZEN_5C, "packages": 2}, {}, id="two different processors"),
        pytest.param({"cpuinfo_max_freq": [5157, 5157, 0, 0]}, {}, id="zero"),
        pytest.param({"cpuinfo_max_freq": [5157, 5157, 3289, "<unknown>"]}, {}, id="unknown"),
    ],
)
def test_core_types_need_a_wide_gap_between_hardware_frequencies(tmp_path, files, expected):
    assert core_types(write_machine(tmp_path, **files)) == expected


def test_core_types_are_shown_and_captured(tmp_path):
    root = write_machine(tmp_path / "real", cpuinfo_max_freq=ZEN_5C)
    assert "hybrid: up to 3289 MHz 2-3; up to 5157 MHz 0-1" in render_text(read_topology(root))
    for name, content in capture_topology_files(root):
        (tmp_path / "copy" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "copy" / name).write_bytes(content)
    assert core_types(tmp_path / "copy") == TYPES


def test_newly_recognized_core_types_change_no_stored_allocation(tmp_path):
    machine = policy_machine(read_topology(write_machine(tmp_path / "root", cpuinfo_max_freq=ZEN_5C)))
    with started(tmp_path / "state", rules(managers(replace(machine, core_types={})))) as manager:
        reconcile(manager, pod("db"))
        before = manager.state
    assert len(machine.split_by_core_type(before.grants.cpu.held)) == 2
    with started(tmp_path / "state", rules(managers(machine))) as manager:
        reconcile(manager, pod("db"))
        assert (manager.state.grants, manager.state.pods) == (before.grants, before.pods)
