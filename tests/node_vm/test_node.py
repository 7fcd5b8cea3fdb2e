"""Tests the installed unit on a virtual node with cgroup v2, systemd and two NUMA nodes, across hotplug, kills and a reboot.

`inside.py` runs the scenario once and records the results, and each test checks one part of them:
    .venv/bin/python -m pytest tests/node_vm/test_node.py --exhaustive
"""

from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.systemd.cache import SUITE
from tests.systemd.document import bash_blocks

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:node"), pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    guides = {"host services": bash_blocks("host-isolation.md", "Confine services to the reserved CPUs")}
    return run_scenario("inside", pinfold_job, tmp_path_factory.mktemp("node"), guides=guides)


def cpus(text: str) -> CPUSet:
    return CPUSet.parse(text)


def test_topology_matches_the_virtual_machine(everything: Seen) -> None:
    topology = step(everything, "machine")["topology"]
    counts = topology["counts"]
    assert [counts[name] for name in ("online_cpus", "packages", "cores", "numa_nodes")] == [8, 2, 4, 2]


def test_installation_and_doctor_succeed(everything: Seen) -> None:
    assert [each for each in step(everything, "install")["ran"] if each["code"] != 0] == []


def test_the_unit_is_active_when_the_agent_is_ready(everything: Seen) -> None:
    seen = step(everything, "start")
    assert (seen["code"], seen["ActiveState"]) == (0, "active")
    assert seen["StatusText"].startswith("ready: ")
    assert seen["status"]["ready"]


def test_kernel_confines_exclusive_and_shared_containers_to_disjoint_cpus(everything: Seen) -> None:
    seen = step(everything, "exclusive")
    own, shared = seen["db"]["container"], seen["web"]["container"]
    assert len(cpus(own["cpuset.cpus.effective"])) == 2
    assert cpus(own["affinity"]) == cpus(own["cpuset.cpus.effective"])
    assert not cpus(own["affinity"]) & cpus(shared["affinity"])
    assert cpus(own["affinity"]) | cpus(shared["affinity"]) == cpus("0-7")
    assert own["cpu.max"].split()[0] == "max"
    assert seen["db"]["pod"]["cpu.max"].split()[0] == "max"
    assert shared["cpu.max"].split()[0] == "50000"


def test_containers_are_confined_to_the_pod_level_cpu_allocation(everything: Seen) -> None:
    seen = step(everything, "pod_level")
    pod_cpus = cpus(seen["status"]["cpus"])
    assert len(pod_cpus) == 2
    assert cpus(seen["own"]["affinity"]) | cpus(seen["rest"]["affinity"]) == pod_cpus
    assert not cpus(seen["own"]["affinity"]) & cpus(seen["rest"]["affinity"])
    assert cpus(seen["pod"]["cpuset.cpus.effective"]) == pod_cpus
    assert seen["pod"]["cpu.max"].split()[0] == seen["own"]["cpu.max"].split()[0] == "max"


def test_cgroup_drift_is_repaired(everything: Seen) -> None:
    seen = step(everything, "drift")
    assert seen["after"] == seen["before"]


def test_cpuset_partition_of_another_program_is_not_treated_as_drift(everything: Seen) -> None:
    seen = step(everything, "partition")
    assert (seen["partition"], seen["web"]["cpuset.cpus"], seen["web"]["affinity"]) == ("root", "0-1,6-7", "0,1,6")
    assert seen["status"] == {"ready": True, "enforcement": {"applied": 4, "unknown": 0, "not applied": 0}}
    assert seen["repairs"] == []


def assert_kept(reloaded: Seen) -> None:
    assert reloaded["code"] == 0
    # systemd 252 discards a set that was written past it, and 257 leaves a slice's cpuset alone.
    assert reloaded["control"] == {"bookworm": "", "trixie": "0"}[SUITE]
    assert reloaded["before"] == reloaded["at once"] == reloaded["later"]
    assert reloaded["repairs"] == []


def test_daemon_reload_preserves_cpusets_without_repairs(everything: Seen) -> None:
    assert_kept(step(everything, "daemon_reload"))


def test_exec_runs_in_a_delegated_scope_under_the_pod_slice(everything: Seen) -> None:
    seen, own = step(everything, "scope"), step(everything, "exclusive")["db"]["container"]
    unit = seen["unit"]
    assert unit["ControlGroup"].startswith("/pinfold.slice/pinfold-pod")
    assert unit["ControlGroup"].endswith(".main.scope")
    assert (unit["ActiveState"], unit["Delegate"], unit["MemoryMax"]) == ("active", "yes", str(64 << 20))
    assert cpus(unit["AllowedCPUs"].replace(" ", ",")) == cpus(own["cpuset.cpus"])
    assert len(seen["pids"]) == 2, "the command and its guard"


def test_consecutive_exec_commands_leave_no_units_behind(everything: Seen) -> None:
    seen = step(everything, "scope")
    said = f"0::/{seen['group']}\nCpus_allowed_list:\t{seen['shared']}\n"
    assert seen["ran"] == [{"code": 0, "said": said}] * 5
    assert seen["left"] == []


def test_exec_processes_and_allocations_survive_an_agent_restart(everything: Seen) -> None:
    seen = step(everything, "restart")
    assert seen["codes"] == [0, 0]
    assert seen["before"] == seen["down"] == seen["after"]
    assert seen["pods"]
    assert seen["repairs"] == []


def test_reload_succeeds_and_the_unit_stays_active(everything: Seen) -> None:
    seen = step(everything, "reload")
    assert (seen["code"], seen["ActiveState"]) == (0, "active")


def test_host_services_are_confined_to_reserved_cpus_and_restored(everything: Seen) -> None:
    seen = step(everything, "host_services")
    assert [each for each in seen["ran"] if each["code"] != 0] == []
    narrowed = {name: cpus(text) for name, text in seen["apply"].items()}
    own = cpus(step(everything, "exclusive")["db"]["container"]["affinity"])
    assert narrowed.pop("db") == own
    assert set(narrowed) == {"journald", "pid 1", "system.slice", "init.scope"}
    assert set(narrowed.values()) == {cpus("0-1")}
    assert cpus(seen["remove"].pop("db")) == own
    assert {cpus(text) for text in seen["remove"].values()} == {cpus("0-7")}


def test_container_regains_an_exclusive_cpu_that_comes_back_online(everything: Seen) -> None:
    seen = step(everything, "offline")
    assert seen["cpu"] in seen["marked"]
    assert cpus(seen["during"]["affinity"]) == cpus(seen["before"]["affinity"]) - cpus(seen["cpu"])
    assert not cpus(seen["during"]["online"]) & cpus(seen["cpu"])
    assert seen["after"] == seen["before"]


def test_offline_cpu_is_removed_from_shared_container_affinity(everything: Seen) -> None:
    seen = step(everything, "offline_shared")
    assert cpus(seen["during"]) == cpus(seen["before"]) - cpus(seen["cpu"])


@pytest.mark.parametrize("name", ["killed", "watchdog"])
def test_agent_restarts_without_moving_containers(everything: Seen, name: str) -> None:
    seen = step(everything, name)
    assert seen["before"] == seen["after"]
    assert seen["pods"]
    assert (seen["ActiveState"], int(seen["NRestarts"]) > 0) == ("active", True)


def test_pins_kubelet_containers_under_the_systemd_cgroup_driver(everything: Seen) -> None:
    seen = step(everything, "beside")
    assert seen["code"] == 0
    assert len(cpus(seen["cpus"])) == 2
    assert cpus(seen["container"]["affinity"]) == cpus(seen["cpus"])
    assert seen["container"]["cpu.max"].split()[0] == "max"
    for qos in ("besteffort", "burstable"):
        assert cpus(seen[qos]["cpuset.cpus.effective"]) == cpus(seen["shared"])
    assert not cpus(seen["shared"]) & cpus(seen["cpus"])
    kept = [cpus(text.replace(" ", ",")) for text in seen["kept"].values()]
    assert kept == [cpus(seen["cpus"]), *[cpus(seen["shared"])] * 2, cpus(seen["pod"]["cpuset.cpus"])]
    assert_kept(seen["reloaded"])
    assert seen["problems"] == []


def test_a_reboot_keeps_the_state(everything: Seen) -> None:
    before, after = step(everything, "before_reboot"), step(everything, "after_reboot")
    held = [[(pod["uid"], pod["name"], pod["containers"]) for pod in each["pods"]] for each in (before, after)]
    assert held[0] == held[1]
    assert before["epoch"] == after["epoch"]
    assert (after["ActiveState"], after["NRestarts"]) == ("active", "0")
    assert cpus(after["db"]["affinity"]) == cpus(step(everything, "exclusive")["db"]["container"]["affinity"])


def test_journal_has_decisions_and_no_tracebacks(everything: Seen) -> None:
    lines = step(everything, "journal")["lines"]
    assert any(line.startswith("admitted pod=default/db ") for line in lines)
    assert any(line.startswith("hotplug events=") for line in lines)
    assert not any("Traceback" in line for line in lines)


def test_a_pod_can_touch_its_hugepages_where_they_count_as_memory(everything: Seen) -> None:
    seen = step(everything, "charged_hugepages")
    if seen["supported"]:
        assert (seen["touched"], seen["limit"]) == ({"code": 0, "said": ""}, (48 + 96) << 20)
    else:
        major, minor = map(int, step(everything, "machine")["kernel"].split(".")[:2])
        assert (major, minor) < (6, 6)
