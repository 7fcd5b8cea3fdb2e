"""Interference on cgroup v2 with PSI: the agent's measurements, and the causes that `pinfold explain` reports.

Timings under emulation are unrealistic, but the guest kernel accounts for CPU time as on a real machine.
The same boot then runs the services of docs/optional/teams.md.
"""

import json
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.systemd.document import bash_blocks, guide_path, sections

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:interference"), pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    guides = {
        "queues": sections(guide_path("teams.md"))["1. Define the queues"],
        "services": bash_blocks("teams.md", "4. Add services"),
    }
    return run_scenario(
        "inside_interference", pinfold_job, tmp_path_factory.mktemp("interference"), boots=("",), guides=guides
    )


def causes(everything: Seen) -> dict[tuple[str, str], Seen]:
    """Return the interference causes that `pinfold explain` found with the agent pod's privileges, by kind and name."""
    explained = step(everything, "busy_service")["explain"]
    assert explained["code"] == 0, explained["said"]
    (finding,) = json.loads(explained["said"])[0]["interference"]
    assert finding["notChecked"] == []
    return {(each["kind"], each["name"]): each for each in finding["causes"]}


def metric(seen: Seen, name: str) -> float:
    (line,) = (each for each in seen["metrics"] if each.startswith(f"pinfold_interference_{name}{{") and '"db"' in each)
    return float(line.split()[-1])


def test_container_that_is_not_running_has_no_measurement(everything: Seen) -> None:
    assert step(everything, "start")["before"] == []


def test_contention_between_threads_of_the_same_container_is_not_interference(everything: Seen) -> None:
    seen = step(everything, "own_threads")
    assert seen["db"]["level"] == "quiet"
    assert seen["db"]["lost"] < 0.05
    assert metric(seen, "disturbed") == 0


def test_interference_is_measured_at_both_pod_and_container_level(everything: Seen) -> None:
    team = [each for each in step(everything, "own_threads")["all"] if each["name"] == "team"]
    found = [(each["container"], len(CPUSet.parse(each["cpus"])), each["level"]) for each in team]
    assert found == [("", 4, "quiet"), ("own", 2, "quiet")]


def test_steal_time_is_unknown_if_the_hypervisor_does_not_report_it(everything: Seen) -> None:
    seen = step(everything, "own_threads")
    assert seen["db"]["steal"] is None
    assert not [line for line in seen["metrics"] if "steal" in line]


def test_busy_service_is_detected_within_a_minute(everything: Seen) -> None:
    seen = step(everything, "busy_service")
    assert seen["seconds"] < 60
    assert seen["db"]["excess"] == "lost"
    assert metric(seen, "disturbed") == 1


def test_lost_cpu_time_metrics_match_kernel_counters(everything: Seen) -> None:
    before, after = step(everything, "own_threads"), step(everything, "busy_service")
    for name in ("lost_seconds_total", "others_seconds_total"):
        assert metric(after, name) - metric(before, name) == pytest.approx(after["kernel"] - before["kernel"], rel=0.25)


def test_interference_changes_neither_agent_readiness_nor_state(everything: Seen) -> None:
    seen = step(everything, "busy_service")
    assert (seen["ready"], len(set(seen["generations"]))) == (True, 1)


def test_explain_reports_only_the_noisy_service_as_the_interfering_task(everything: Seen) -> None:
    found = causes(everything)
    assert [key for key in found if key[0] in ("unit", "container", "process")] == [("unit", "noisy.service")]
    assert found["unit", "noisy.service"]["remedy"].startswith("enable enforcement.hostIsolation")


def test_explain_reports_contention_between_threads_of_one_container(everything: Seen) -> None:
    assert causes(everything)["own threads", ""]["message"].startswith(
        "2 of the workload's own threads compete for 1 CPU"
    )


def test_explain_reports_a_busy_smt_sibling(everything: Seen) -> None:
    seen = step(everything, "busy_service")
    sibling = CPUSet.parse(seen["siblings"]) - CPUSet.of([seen["cpu"]])
    assert "unit neighbour.service" in causes(everything)["sibling", str(sibling)]["message"]


def test_explain_reports_an_interrupt_and_its_device(everything: Seen) -> None:
    (found,) = (each for (kind, _), each in causes(everything).items() if kind == "interrupt")
    assert found["name"].startswith(f"IRQ {step(everything, 'busy_service')['irq']} (virtio")
    assert found["message"].endswith("the IRQ is movable")


def test_explain_reports_remote_numa_memory(everything: Seen) -> None:
    assert ("remote memory", "1") in causes(everything)


def test_explain_reports_that_an_unprivileged_user_cannot_see_other_processes(everything: Seen) -> None:
    (finding,) = json.loads(step(everything, "busy_service")["as a user"]["said"])
    assert "unnamed" in [each["kind"] for each in finding["causes"]]
    assert [each.partition(",")[0] for each in finding["notChecked"]] == ["interference from other processes"]


def test_pin_of_a_higher_priority_queue_stops_a_preemptible_service_and_gets_its_cpus(everything: Seen) -> None:
    seen = step(everything, "teams")
    assert [seen[each]["code"] for each in ("first", "second")] == [0, 0], (seen["first"], seen["second"])
    assert (seen["before"]["ActiveState"], seen["evicted"]["ActiveState"]) == ("active", "inactive")
    assert seen["shop"]["affinity"] == seen["before"]["affinity"] == "4,5,6,7"
    assert "Evicted default/indexer: queue prod: in-quota" in " ".join(seen["second"]["said"].split())
    (eviction,) = seen["status"]["evictions"]
    assert (eviction["pod"], eviction["rule"], eviction["phase"]) == (
        "default/indexer",
        "InQuotaQueuePriority",
        "waiting",
    )
    assert seen["status"]["problems"] == []


def test_pin_beyond_its_queues_limit_is_rejected(everything: Seen) -> None:
    over = step(everything, "teams")["over"]
    assert (over["code"], "exceeds limit 12 CPUs" in " ".join(over["said"].split())) == (1, True), over


def test_evicted_service_starts_again_on_its_cpus_after_a_crash_of_the_agent(everything: Seen) -> None:
    seen = step(everything, "teams")
    assert seen["log"].split() == ["Cpus_allowed_list:", "4-7", "stopping", "Cpus_allowed_list:", "4-7"]
    assert seen["after"]["ActiveState"] == "active"
    assert "Assertion failed" in seen["started"]["said"]


def test_command_of_another_user_that_ignores_sigterm_is_killed(everything: Seen) -> None:
    seen = step(everything, "stubborn_command")
    assert (seen["left"], seen["pods"]) == ("", ["indexer", "urgent"])
