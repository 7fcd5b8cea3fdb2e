"""Host isolation on a real kernel with cgroup v2, under the shipped unit.

`inside_default_isolation.py` has the steps for the default, and `inside_isolation.py` those for `enforcement.hostIsolation`.
"""

import signal
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet, union
from tests.node_vm.scenario import Seen, run_scenario, step

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:isolation"), pytest.mark.timeout(3600)]

# The timer and the cascade of the legacy interrupt controller cannot be moved.
NOT_ISOLATED = {"pinfold.slice", "IRQ 0", "IRQ 2"}


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    return run_scenario("inside_isolation", pinfold_job, tmp_path_factory.mktemp("isolation"))


@pytest.fixture
def exclusive(everything: Seen) -> CPUSet:
    """The exclusive CPUs of both test pods."""
    return CPUSet.parse(step(everything, "start")["cpu"]) | CPUSet.parse(step(everything, "first_instruction")["cpus"])


@pytest.fixture
def original(everything: Seen) -> Seen:
    """The host's CPU settings before isolation. The IRQ that was added later has the original default affinity."""
    before = step(everything, "start")["host"]
    return {**before, step(everything, "new_irq")["irq"]: before["default"]}


def using(host: Seen, cpus: CPUSet) -> set[str]:
    return {name for name, allowed in host.items() if CPUSet.parse(allowed) & cpus} - NOT_ISOLATED


def expect_neighbors(everything: Seen, isolated: CPUSet) -> dict[str, list[str]]:
    """Return the affinities that the unpinned services had without pins, minus these CPUs."""
    before = step(everything, "without_pins")["affinities"]
    return {
        name: sorted({str(CPUSet.parse(cpus) - isolated) for cpus in each})
        for name, each in before.items()
        if name not in ("cache", "db")
    }


def cpus_of(seen: Seen, *pins: str) -> CPUSet:
    return union(CPUSet.parse(seen["pins"][name]) for name in pins)


def test_a_host_without_pins_does_not_change(everything: Seen) -> None:
    seen = step(everything, "without_pins")
    assert (seen["cpuset"], "hostIsolation" in seen["status"]) == ("", False)
    assert (seen["affinities"]["plain"], seen["affinities"]["threads"]) == (["0-7"], ["0", "0-7"])


@pytest.mark.parametrize(
    ("name", "earlier", "pins"),
    [
        ("first_pin", True, ()),
        ("first_pin", False, ("cache",)),
        ("awaited_restart", False, ("cache",)),
        *(
            (name, False, ("cache", "db"))
            for name in ("second_restart", "reloaded", "resized", "late_units", "after_boot")
        ),
        ("container", True, ("cache", "db")),
        ("container", False, ("cache", "db", "box")),
        ("command", True, ("cache", "db", "box")),
        ("command", False, ("cache", "db", "box", "job")),
    ],
)
def test_by_default_services_lose_only_the_cpus_of_started_pins(
    everything: Seen, name: str, earlier: bool, pins: tuple[str, ...]
) -> None:
    seen = step(everything, name)["before"] if earlier else step(everything, name)
    expected = expect_neighbors(everything, cpus_of(seen, *pins))
    assert {name: seen["affinities"][name] for name in expected} == expected
    assert (seen["isolation"]["cpus"], list(seen["isolation"]["parts"])) == (str(cpus_of(seen, *pins)), ["services"])
    assert (seen["failed"], [each for each in seen["problems"] if "isolation" in each]) == ("", [])


def test_a_service_that_awaits_its_restart_keeps_its_own_cpus(everything: Seen) -> None:
    seen = step(everything, "awaited_restart")
    assert seen["affinities"]["db"] == [str(CPUSet.parse("0-7") - cpus_of(seen, "cache"))]
    remaining = CPUSet.parse("0-7") - cpus_of(seen, "cache", "db")
    assert f"Other services: keep CPUs {remaining} after the restart" in seen["said"]


def test_by_default_the_host_has_left_before_a_command_starts(everything: Seen) -> None:
    seen = step(everything, "command")
    assert seen["at start"]["plain"] == seen["affinities"]["plain"]


def test_by_default_no_other_process_runs_on_the_cpus_of_a_busy_pin(everything: Seen) -> None:
    others = step(everything, "busy_neighbors")["others"]
    assert [name for name in others if not name.startswith("kernel ")] == []


@pytest.mark.parametrize("name", ["late_units", "after_boot"])
def test_by_default_units_that_need_an_exclusive_cpu_still_start(everything: Seen, name: str) -> None:
    seen = step(everything, name)
    cpu = seen["pins"]["cache"]
    expected = {"late-setting": [cpu], "late-script": [cpu], "late-numactl": [str(CPUSet.parse(f"0,{cpu}"))]}
    assert (expected | {"cache": [cpu], "db": [seen["pins"]["db"]]}).items() <= seen["affinities"].items()


def test_unpin_gives_every_thread_its_affinity_back(everything: Seen) -> None:
    seen = step(everything, "unpinned")
    assert (seen["running"], seen["finder"]) == (expect_neighbors(everything, CPUSet()), ["0-7"])
    assert seen["affinities"] == step(everything, "without_pins")["affinities"]
    assert "hostIsolation" not in seen["status"]


def test_busy_process_takes_no_time_from_an_exclusive_cpu(everything: Seen) -> None:
    seen = step(everything, "busy_service")
    assert seen["without"]["share"] < 95
    assert seen["without"]["full"] > 5
    assert seen["with"]["share"] >= 99
    assert seen["with"]["full"] < 1
    assert int(step(everything, "start")["cpu"]) not in seen["noise"]


def test_host_isolation_removes_only_the_exclusive_cpu_from_host_cpusets(everything: Seen) -> None:
    start, host = step(everything, "start"), step(everything, "busy_service")["host"]
    cpu = CPUSet.parse(start["cpu"])
    assert using(host, cpu) == set()
    for name in ("system.slice", "init.scope", "admin.slice", "default", "workqueues"):
        assert CPUSet.parse(host[name]) == CPUSet.parse(start["host"][name]) - cpu
    assert host["pinfold.slice"] == "0-7"


def test_irq_is_moved_off_exclusive_cpu_within_the_same_numa_node(everything: Seen) -> None:
    start = step(everything, "start")
    cpu = CPUSet.parse(start["cpu"])
    node = next(each for each in map(CPUSet.parse, ("0-3", "4-7")) if cpu <= each)
    assert step(everything, "busy_service")["host"][start["disk"]] == str(node - cpu)


def test_status_names_every_irq_that_is_delivered_to_an_exclusive_cpu(everything: Seen) -> None:
    seen, cpu = step(everything, "busy_service"), step(everything, "start")["cpu"]
    interrupts = seen["status"]["hostIsolation"]["parts"]["interrupts"]
    named = {each.partition(" (")[0] for each in (*interrupts["pending"], *interrupts["exempt"])}
    assert {irq for irq, cpus in seen["delivered"].items() if cpus == cpu} <= named
    assert (interrupts["failed"], seen["status"]["problems"]) == ({}, [])
    assert f"services isolated; interrupts {interrupts['state']}" in seen["text"]


def test_confined_units_keep_their_cpus_and_start_under_isolation(everything: Seen) -> None:
    seen = step(everything, "hand_pinned_units")
    db, cache = seen["db"], seen["cache"]
    first, second = map(str, CPUSet.parse(cache))
    own = {"aff": db, "allowed": first, "spare": "3", "inner": cache, "feed": db}
    for moment in ("before", "isolated", "restarted", "restored"):
        assert own.items() <= seen[moment].items(), moment
    assert (seen["restart"]["code"], seen["later"]["code"], seen["transient"]["code"]) == (0, 0, 0)
    assert (seen["restarted"]["later"], seen["transient"]["sudden"]) == (db, second)
    assert seen["restarted"]["task-a@1"] == db
    assert CPUSet.parse(seen["restarted"]["numa"]) <= CPUSet.parse("4-7")


def test_neighbors_of_confined_units_stay_off_exclusive_cpus(everything: Seen, exclusive: CPUSet) -> None:
    seen = step(everything, "hand_pinned_units")
    for name, allowed in (("plain", "0-7"), ("outer", "2-7")):
        assert seen["isolated"][name] == seen["restarted"][name] == str(CPUSet.parse(allowed) - exclusive)
        assert seen["restored"][name] == allowed


def test_doctor_and_status_name_each_conflicting_unit(everything: Seen) -> None:
    seen = step(everything, "hand_pinned_units")
    for texts in (seen["doctor"], seen["status"]["problems"]):
        named = {each.split()[2] for each in texts if each.startswith("CPU conflict: ")}
        assert named == {"aff.service", "allowed.service", "task-a@.service", "rt-inner.slice", "feed.service"}
    assert seen["status"]["hostIsolation"]["parts"]["services"]["state"] == "not isolated"


def test_new_pod_avoids_the_only_cpu_of_a_unit(everything: Seen) -> None:
    assert step(everything, "hand_pinned_units")["third"] in ("6", "7")  # the kubelet would choose CPU 3


def test_pin_rejects_a_service_whose_own_affinity_host_isolation_has_hidden(everything: Seen) -> None:
    seen = step(everything, "hand_pinned_units")
    assert "`taskset 0x1` in /opt/gateway.sh" in seen["gateway"]["error"], seen["gateway"]
    assert "may use only CPU 0" in seen["program"]["error"], seen["program"]


def test_unit_files_are_read_as_systemd_reads_them(everything: Seen) -> None:
    seen = step(everything, "hand_pinned_units")
    assert seen["files"] == seen["systemd"]
    assert "system.slice/numa.service numa.service (CPUAffinity=4-7)" in seen["files"]
    assert any("task-a@.service (CPUAffinity=" in each for each in seen["systemd"])


def test_host_is_isolated_before_the_container_starts(everything: Seen, exclusive: CPUSet) -> None:
    seen = step(everything, "first_instruction")
    assert len(exclusive) == 3
    assert using(seen["host"], exclusive) == set()
    assert str(CPUSet.of(seen["affinity"])) == seen["cpus"]


def test_host_isolation_is_restored_after_a_systemd_daemon_reload(everything: Seen, exclusive: CPUSet) -> None:
    seen = step(everything, "daemon_reload")
    assert using(seen["after"], exclusive) == set()
    assert seen["admin"] == "1-5"


def test_new_and_moved_irqs_are_kept_off_exclusive_cpus(everything: Seen, exclusive: CPUSet) -> None:
    new, moved = step(everything, "new_irq"), step(everything, "moved_irq")
    assert new["is new"]
    assert new["cpus"] == moved["cpus"] == str(CPUSet.parse("0-7") - exclusive)
    assert moved["seconds"] < 60


def test_disabling_host_isolation_restores_all_host_settings(everything: Seen, original: Seen) -> None:
    seen = step(everything, "key_removed")
    assert seen["host"] == original
    assert "hostIsolation" not in seen["status"]


def test_release_and_resume_commands_undo_and_reapply_host_isolation(
    everything: Seen, original: Seen, exclusive: CPUSet
) -> None:
    seen = step(everything, "release")
    assert (seen["host"], seen["done"]["failed"], seen["record"]) == (original, {}, False)
    assert {"setting": "cgroup admin.slice", "cpus": "1-5"} in seen["planned"]["host"]
    assert using(seen["resumed"], exclusive) == set()


def test_disabling_isolation_after_an_agent_crash_restores_host_settings(
    everything: Seen, original: Seen, exclusive: CPUSet
) -> None:
    seen = step(everything, "key_removed_after_kill")
    assert using(seen["killed"], exclusive) == set()
    assert seen["host"] == original


def test_irqbalance_ban_on_exclusive_cpus_survives_an_irqbalance_restart(everything: Seen, exclusive: CPUSet) -> None:
    seen = step(everything, "irqbalance")
    assert seen["first"] == seen["second"] == str(exclusive | CPUSet.parse("7"))
    assert seen["restored"] == seen["released"] == "7"
    assert seen["replaced"] == f"{step(everything, 'start')['cpu']},7"
    assert seen["seconds"] < 60
    assert (using(seen["host"], exclusive), seen["problems"]) == (set(), [])


def test_offline_release_restores_host_settings_after_the_agent_is_killed(everything: Seen) -> None:
    seen = step(everything, "killed_at_writes")
    for run in seen["runs"]:
        assert run["killed"] == -signal.SIGKILL
        assert run["changed"] != seen["before"]
        assert (run["code"], run["host"]) == (0, seen["before"])
    assert not seen["record"]
