"""Runs docs/guides/systemd.md with real systemd, Redis, Podman and Docker, and checks the result in the kernel."""

import os
import re
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet, union
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.systemd.cache import REPOSITORY
from tests.systemd.document import sections, select
from tests.systemd.guide_sections import VM_HEADINGS

pytestmark = [pytest.mark.long, pytest.mark.exhaustive("vm:services"), pytest.mark.timeout(3600)]

GUIDE = REPOSITORY / "docs/guides/systemd.md"
CPUS = "Cpus_allowed_list"
NO_APPARMOR = "apparmor=0"  # Docker would need apparmor_parser, which the image lacks


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory) -> Seen:
    directory = tmp_path_factory.mktemp("services")
    return run_scenario(
        "inside_services",
        pinfold_job,
        directory,
        boots=(NO_APPARMOR, f"{NO_APPARMOR} maxcpus=7"),
        guides=select(VM_HEADINGS),
    )


def missing_words(shown: str, printed: str) -> list[str]:
    """Return the words that are not printed in the order shown, except ages and early measurements."""
    remaining = iter(printed.split())
    return [word for word in shown.split() if not re.fullmatch(r"\d+s|unknown", word) and word not in remaining]


@pytest.mark.parametrize("heading", select(VM_HEADINGS))
def test_commands_print_what_the_guide_shows(everything: Seen, heading: str) -> None:
    steps = {
        "1. Pin a service": "pin_service",
        "2. Resize the service": "resize",
        "3. Pin a Podman container": "podman",
        "4. Pin a Docker container": "docker",
        "5. Unpin the workloads": "unpin",
        "Pin a database and its memory": "database",
    }
    ran = step(everything, steps[heading]) if heading in steps else step(everything, "command")[heading]
    assert ran["code"] == 0, ran["said"]
    shown = "\n".join(sections(GUIDE, "text").get(heading, ()))
    if steps.get(heading) == "database":  # that step has another pin, on CPU 1
        shown = shown.replace("keep CPUs 0-1,4-7", "keep CPUs 0,4-7")
    assert missing_words(shown, ran["said"]) == [], ran["said"]
    assert "not applied" not in ran["said"]


def test_a_pinned_server_stays_behind_the_firewall_of_its_slice(everything: Seen) -> None:
    seen = step(everything, "firewall")
    assert (seen["rejected"]["code"], [each for each in seen["ran"] if each["code"]]) == (2, [])
    assert seen["unpinned"] == seen["pinned"] == seen["exposed"] == ["127.0.0.1", "127.0.0.3"]
    assert seen["cgroup"].startswith("/pinfold.slice/")
    assert (len(seen["problems"]), seen["protected"], seen["remaining"]) == (1, ["127.0.0.1"], [])


def test_pinning_preserves_the_user_and_sandbox_settings_of_a_service(everything: Seen) -> None:
    before, seen = step(everything, "install")["redis"], step(everything, "pin_service")
    same = ("Uid", "CapBnd", "NoNewPrivs", "Seccomp", "ActiveState")
    assert [seen["redis"][name] for name in same] == [before[name] for name in same]
    assert (before[CPUS], seen["redis"][CPUS], seen["memory"]) == ("0-7", "2-3", "max")
    assert seen["redis"]["cgroup"].endswith("/pinfold-pin.redis_server.slice/redis-server.service")


def test_a_pinned_service_is_listed_in_podresources_and_reports(everything: Seen) -> None:
    assert "pin.redis-server" in step(everything, "agent_returns")["report"]
    assert re.search(r"redis-server.*2-3", step(everything, "pin_service")["podresources"]["said"], re.DOTALL)


def test_a_resize_moves_the_running_process(everything: Seen) -> None:
    before, after = step(everything, "pin_service")["redis"], step(everything, "resize")["redis"]
    assert (after["Pid"], after[CPUS]) == (before["Pid"], "1-3")
    lowest = before["Cpus_allowed_list"].partition("-")[0]
    assert step(everything, "resize")["threads"] == [after["Cpus_allowed_list"], lowest]
    assert step(everything, "resize")["limits"] == {"memory.max": str(256 << 20)}


def test_a_service_that_sets_its_own_cpus_is_rejected(everything: Seen) -> None:
    seen = step(everything, "hand_pinned")
    assert "`taskset -c 2` in /usr/local/bin/feed" in seen["stopped"]["error"]
    assert "may use only CPU 2" in seen["feed"]["error"]
    assert "`taskset -c 3`" in seen["direct"]["error"]
    assert seen["files"] == {}


def test_a_pin_avoids_the_cpus_of_hand_pinned_services_or_names_them(everything: Seen) -> None:
    seen = step(everything, "hand_pinned")
    assert ("exclusive CPUs 4-5" in seen["2"], "conflict" in seen["2"]) == (True, False), seen["2"]
    assert re.findall(r"CPU conflict: (\S+)", seen["7"]) == ["direct.service", "feed.service"]
    assert seen["kernel"] == ["2", "3"]


def test_a_container_on_a_part_of_its_cpus_is_reported_if_systemd_is_the_cause(everything: Seen) -> None:
    seen = step(everything, "manager_affinity")
    _, last = CPUSet.parse(seen["cpus"])
    assert (seen["kernel"][CPUS], seen["own"]["enforcement"]) == (str(last), "applied")
    # Host isolation hides the exclusive CPU in systemd's affinity.
    assert f"only CPU {last} of {seen['cpus']}, probably because they inherit" in seen["inherited"]["enforcementReason"]


def test_a_running_workload_follows_its_preferences(everything: Seen) -> None:
    seen = step(everything, "preferences")
    assert (seen["kernel"][CPUS], seen["pod"]["cpus"], seen["pod"]["enforcement"]) == ("4,6", "4-7", "applied")
    assert "the firmware reports no NUMA node" in seen["disk"]["hint"]
    assert (seen["moved"]["error"], seen["later"][CPUS]) == ("", "2-3")


def test_a_first_limit_below_the_usage_is_rejected(everything: Seen) -> None:
    seen = step(everything, "out_of_memory")
    (usage,) = re.findall(r"uses (\d+)Mi of memory", seen["redis"]["error"])
    assert (int(usage) >= 29, seen["files"]) == (True, {})


def test_an_oom_kill_and_a_failed_unit_are_shown_until_they_are_fixed(everything: Seen) -> None:
    seen = step(everything, "out_of_memory")
    (kills,) = re.findall(r"^oom_kill ([1-9]\d*)", seen["events"], re.MULTILINE)
    for text in (" ".join(seen["problems"]), " ".join(seen["explained"].split())):
        assert f"has had {kills} OOM kill" in text
        assert "hog.service, which has failed" in text
    assert seen["metrics"] == ["pinfold_pin_failed_units 1", f"pinfold_pin_oom_kills_total {kills}"]
    assert (seen["restart"]["code"], seen["later"]) == (0, [])


def test_a_rejected_request_changes_nothing(everything: Seen) -> None:
    seen = step(everything, "rejections")
    assert {name: ran["code"] for name, ran in seen["ran"].items()} == {"unknown": 2, "affinity": 2, "too large": 1}
    assert "unit nosuch.service not found" in seen["ran"]["unknown"]["said"]
    assert "sets CPUAffinity=" in seen["ran"]["affinity"]["said"]
    assert (seen["after"], seen["redis"]) == (seen["before"], step(everything, "resize")["redis"])


def test_pinning_takes_effect_only_after_the_service_restarts(everything: Seen) -> None:
    before = step(everything, "template")["before"]
    assert CPUSet.parse(before["pod"]["cpus"]) <= CPUSet.parse(before["kernel"][CPUS])
    assert before["pod"]["enforcement"] == "not applied"
    assert r"systemctl restart 'worker@a\x2db.service'" in before["pod"]["enforcementReason"]


def test_forking_template_service_can_be_pinned_by_its_alias(everything: Seen) -> None:
    seen = step(everything, "template")
    assert (seen["kernel"][CPUS], seen["pod"]["enforcement"]) == (seen["pod"]["cpus"], "applied")
    assert (len(CPUSet.parse(seen["pod"]["cpus"])), len(seen["sleepers"])) == (2, 2)
    assert step(everything, "shrink_while_stopped")["left"] == []


@pytest.mark.parametrize(("how", "setting"), [("affinity", "CPUAffinity="), ("cpuset", "AllowedCPUs=")])
def test_status_reports_service_affinity_narrower_than_the_allocation(everything: Seen, how: str, setting: str) -> None:
    pod = step(everything, "own_affinity")[how]
    assert pod["enforcement"] == "not applied"
    assert setting in pod["enforcementReason"]


def test_all_instances_of_a_socket_with_accept_share_one_pin(everything: Seen) -> None:
    seen = step(everything, "socket_per_connection")
    assert all("echo@.service" in hint for hint in seen["hints"].values()), seen["hints"]
    assert "until its connection is closed" in seen["said"]
    assert (seen["kernel"][CPUS], seen["pod"]["isolation"]) == (seen["pod"]["cpus"], "container")


def test_a_generated_podman_unit_is_verified_down_to_its_container(everything: Seen) -> None:
    seen = step(everything, "quadlet")
    assert "/quadlet.service/libpod-payload-" in seen["kernel"]["cgroup"]
    assert (seen["limited"]["enforcement"], "--cpus" in seen["limited"]["enforcementReason"]) == ("not applied", True)
    assert (seen["pod"]["enforcement"], seen["kernel"][CPUS]) == ("applied", seen["pod"]["cpus"])


def test_lower_limits_are_rejected_with_a_remedy_that_removes_them(everything: Seen) -> None:
    seen = step(everything, "own_limits")
    assert re.findall(r"(\w+)=", seen["rejected"]["error"]) == ["CPUQuota", "MemoryMax", "MemoryHigh", "MemoryLimit"]
    assert (seen["accepted"]["error"], seen["limits"]) == ("", {})


def test_a_socket_activated_realtime_service_starts_pinned(everything: Seen) -> None:
    seen = step(everything, "own_limits")
    assert (seen["kernel"][CPUS], seen["kernel"]["policy"]) == (seen["pod"]["cpus"], os.SCHED_FIFO)
    assert seen["pod"]["enforcement"] == "applied"


@pytest.mark.parametrize("setting", ["CPUQuota=50%", "MemoryMax=300M"])
def test_a_lower_limit_that_is_added_later_is_not_applied(everything: Seen, setting: str) -> None:
    seen = step(everything, "later_limits")[setting]
    assert (seen["pod"]["enforcement"], seen["after"]["enforcement"]) == ("not applied", "applied")
    assert setting in seen["pod"]["enforcementReason"]
    assert setting in seen["explained"]


def test_an_equal_limit_is_fine_until_a_resize_grows_past_it(everything: Seen) -> None:
    seen = step(everything, "later_limits")
    assert seen["equal"]["enforcement"] == "applied"
    assert "sets MemoryMax=96M," in seen["grown"]["error"]


def test_memory_can_be_lowered_below_the_page_cache_but_not_below_shared_memory(everything: Seen) -> None:
    seen = step(everything, "page_cache")
    assert seen["usage"] > 48 << 20
    assert ("below current usage" in seen["8Mi"]["error"], int(seen["8Mi"]["memory.max"])) == (True, 96 << 20)
    assert (seen["enough"]["error"], int(seen["enough"]["memory.max"])) == ("", seen["bytes"])
    assert (seen["after"], "oom_kill 0" in seen["events"]) == (seen["before"], True)


def test_a_service_whose_cpu_is_offline_is_not_applied(everything: Seen) -> None:
    pod = step(everything, "cpu_offline")["pods"]["capped"]
    assert (pod["cpus"], pod["enforcement"]) == ("7", "not applied")
    assert "CPU 7 is offline" in pod["enforcementReason"]


def test_after_a_reboot_the_cpu_of_a_deleted_unit_replaces_a_lost_one(everything: Seen) -> None:
    freed = step(everything, "cpu_offline")["pods"]["quadlet"]["cpus"]
    before, seen = step(everything, "boot_without_agent")["capped"], step(everything, "replace_lost_cpu")
    assert before["ActiveState"] == "active"
    assert before[CPUS] in ("0-6", "0-7")  # Linux 7 also lists the offline CPU for a task that is not confined
    assert (seen["kernel"][CPUS], seen["pod"]["enforcement"], seen["ready"]) == (freed, "applied", True)


@pytest.mark.parametrize("name", ["cpu_offline", "replace_lost_cpu"])
def test_status_names_a_pin_without_a_unit(everything: Seen, name: str) -> None:
    assert any("`pinfold unpin quadlet.service`" in each for each in step(everything, name)["problems"])


def test_unpin_removes_a_drop_in_without_a_pod_and_its_hidden_limits(everything: Seen) -> None:
    seen = step(everything, "deleted_manifest")
    assert any("`pinfold unpin capped.service`" in each for each in seen["problems"])
    limit = step(everything, "page_cache")["bytes"]
    assert (seen["before"], seen["after"], seen["runs"]) == ({"memory.max": str(limit)}, {}, True)
    assert ([each for each in seen["later"] if "unpin" in each], seen["files"]) == ([], [])


def test_services_stay_pinned_after_a_reboot_without_the_agent(everything: Seen) -> None:
    allocated, seen = step(everything, "shrink_while_stopped")["pods"], step(everything, "boot_without_agent")
    assert (seen["agent"], seen["redis"][CPUS]) == ("failed", "1-3")
    assert len(CPUSet.parse(allocated["worker"]["cpus"])) == 1
    assert re.findall(rf"{CPUS}:\s+(\S+)", seen["worker"]) == [allocated["worker"]["cpus"]]


def test_a_pinned_service_keeps_its_journal_and_its_firewall(everything: Seen) -> None:
    assert "network denied" in step(everything, "boot_without_agent")["worker"]


def test_restarted_agent_verifies_services_without_moving_them(everything: Seen) -> None:
    seen = step(everything, "agent_returns")
    assert seen["redis"] == step(everything, "boot_without_agent")["redis"]
    assert {name: pod["enforcement"] for name, pod in seen["pods"].items()} == {
        "redis": "applied",
        "worker": "applied",
        "shop": None,
    }


def test_host_isolation_moves_other_services_off_the_pinned_cpus(everything: Seen) -> None:
    seen = step(everything, "agent_returns")
    pinned = union(CPUSet.parse(seen["pods"][name]["cpus"]) for name in ("redis", "worker"))
    remaining = CPUSet.parse("0-7") - pinned
    assert (seen["redis"][CPUS], seen["host"]["cgroup"]) == ("1-3", "0::/system.slice/job.service")
    # The container has run only briefly, so the agent may still wait for its first start.
    assert CPUSet.parse(seen["host"][CPUS]) in (remaining, remaining - CPUSet.parse(seen["pods"]["shop"]["cpus"]))


def test_release_command_resets_the_persisted_cpusets(everything: Seen) -> None:
    seen = step(everything, "release")
    saved = [text.split()[-1] for path, text in seen["released"]["files"].items() if "AllowedCPUs" in path]
    assert (seen["released"]["redis"][CPUS], saved) == ("0-7", ["AllowedCPUs=0-7"] * 3)
    assert seen["redis"][CPUS] == "1-3"


def test_service_cpus_can_be_released_while_the_agent_is_stopped(everything: Seen) -> None:
    seen = step(everything, "release_without_agent")
    assert (seen["code"], seen["before"][CPUS]) == (0, seen["allocated"]), seen["said"]
    assert (seen["redis"]["Pid"], seen["redis"][CPUS]) == (seen["before"]["Pid"], "0-7")
    assert [text.split()[-1] for path, text in seen["files"].items() if "AllowedCPUs" in path] == ["AllowedCPUs="]


def test_running_service_keeps_its_cpus_after_unpin(everything: Seen) -> None:
    seen = step(everything, "unpin_running")
    assert seen["kernel"] == seen["before"]
    assert (seen["pod"]["phase"], seen["pod"]["cpus"]) == ("terminating", seen["kernel"][CPUS])


def test_unpinning_leaves_no_file_behind(everything: Seen) -> None:
    seen = step(everything, "unpin")
    assert (seen["files"], seen["redis"]["cgroup"]) == ({}, "0::/system.slice/redis-server.service")


def test_the_memory_of_an_earlier_pin_is_pinned_on_request_and_freed_with_the_policy(everything: Seen) -> None:
    seen = step(everything, "database")
    assert "pinned to NUMA node 0" in seen["late"]
    assert seen["nodes"] == ["0-1", "0", "0-1"]


def test_exec_command_terminates_with_its_unit(everything: Seen) -> None:
    seen = step(everything, "supervised_command")
    assert (seen["stopped"], len(seen["other"]), seen["killed"]) == ([], 2, [])
