"""The agent on a Kubernetes node, with a fake /pods endpoint and real cgroups that are read back from the kernel."""

# ruff: noqa: F811 - the tests take the imported fixture as an argument

import json
import subprocess
import sys

import pytest

from pinfold.commands.release import format_release_result
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import QOSClass
from tests.daemon.enforce.kubelet_node import KubeletNode, beside  # noqa: F401
from tests.harness.agents import affinity
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup
from tests.harness.waiting import wait_until

pytestmark = pytest.mark.real


def test_shared_pods_are_kept_off_exclusive_cpus(beside: KubeletNode) -> None:
    shared = beside.kubelet.run("web")
    pinned = beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    beside.until_affinity(shared, {0})
    kubelet = beside.kubelet
    for qos in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
        group = qos_cgroup(Driver.CGROUPFS, qos, kubelet.root)
        assert str(kubelet.hierarchy.observe(group).effective) == "0"
    late = kubelet.run("late")  # not yet pinned by anybody: its cgroup was made inside a narrowed one
    assert affinity(late) == {0}


def test_unplaced_pod_is_pinned_when_a_cpu_becomes_free(beside: KubeletNode) -> None:
    first = beside.kubelet.run("a", "1")
    beside.until_affinity(first, {1})
    second = beside.kubelet.run("b", "1")
    status = beside.agent.until(lambda status: any(each["unplaced"] for each in status["pods"]))
    assert "not enough cpus available" in next(each["unplaced"] for each in status["pods"] if each["name"] == "b")
    assert not status["refused"]
    beside.until_affinity(second, {0})
    del beside.kubelet.pods["a"]  # gone from the listing, and still running: it keeps its CPU
    answered = len(beside.server.asked)
    wait_until(lambda: len(beside.server.asked) >= answered + 3)
    assert affinity(first) == {1}
    beside.kubelet.stop("a")
    beside.until_affinity(second, {1})
    beside.agent.until(lambda status: not any(each["unplaced"] for each in status["pods"]))


def test_pods_keep_exclusive_cpus_during_kubelet_outage(beside: KubeletNode) -> None:
    pinned = beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    beside.kubelet.broken = True
    status = beside.agent.until(lambda status: not status["ready"])
    assert "source-kubelet" in status["problems"][0]
    assert "HTTP 500" in status["problems"][0]
    beside.agent.kill()
    beside.agent.start()
    status = beside.agent.until(lambda status: any("HTTP 500" in problem for problem in status["problems"]))
    assert beside.agent.cpus() == {"db": "1"}
    assert affinity(pinned) == {1}
    beside.kubelet.broken = False
    beside.agent.until(lambda status: bool(status["ready"]))
    assert beside.agent.cpus() == {"db": "1"}


def test_quota_of_the_kubelet_is_reverted_silently_and_another_with_a_warning(beside: KubeletNode) -> None:
    pinned = beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    group = pod_cgroup(Driver.CGROUPFS, QOSClass.GUARANTEED, "uid-db", beside.kubelet.root)
    cpu = next(path for path in beside.kubelet.hierarchy.directories(group) if (path / "cpu.shares").exists())
    (cpu / "cpu.cfs_quota_us").write_text("100000")
    wait_until(lambda: (cpu / "cpu.cfs_quota_us").read_text().strip() == "-1")
    (cpu / "cpu.cfs_quota_us").write_text("77000")
    wait_until(lambda: (cpu / "cpu.cfs_quota_us").read_text().strip() == "-1")
    beside.agent.until_logged("drift repaired")
    assert beside.agent.log().count("drift repaired") == 1


def test_release_command_unpins_pods_until_resume_command(beside: KubeletNode) -> None:
    shared, pinned = beside.kubelet.run("web"), beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    beside.until_affinity(shared, {0})
    plan = beside.agent.control.call("release", {"apply": False})
    assert not plan["applied"]
    settings = [each["settings"] for each in plan["changes"]]
    assert {each["pod"].rpartition("/")[2] for each in plan["changes"]} >= {"web", "db"}
    assert any(" of " in line and "/db: " in line for line in format_release_result(plan))
    assert any(each.get("cpus") == "0-1" for each in settings)
    assert any(each.get("quotaMicroseconds") == 100_000 for each in settings)
    assert affinity(pinned) == {1}
    assert not beside.agent.control.call("release", {"apply": True})["failed"]
    assert affinity(pinned) == affinity(shared) == {0, 1}
    assert not beside.agent.control.call("release", {"apply": False})["changes"]
    beside.agent.stop()
    beside.agent.start()
    assert beside.agent.status()["paused"]
    assert affinity(pinned) == {0, 1}
    beside.agent.control.call("pause", {"on": False})
    beside.until_affinity(pinned, {1})
    beside.until_affinity(shared, {0})


def pinfold(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pinfold", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def test_release_command_unpins_pods_while_agent_is_stopped(beside: KubeletNode) -> None:
    shared, pinned = beside.kubelet.run("web"), beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    beside.until_affinity(shared, {0})
    beside.agent.stop()
    config = beside.agent.directory / "config.yaml"
    release = ["release", "--socket", str(beside.agent.directory / "none.sock"), "--config", str(config), "-o", "json"]
    plan = pinfold(*release)
    assert plan.returncode == 0, plan.stderr
    assert affinity(pinned) == {1}
    done = pinfold(*release, "--apply")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["changes"] == json.loads(plan.stdout)["changes"]
    assert any(each["settings"].get("quotaMicroseconds") == 100_000 for each in json.loads(plan.stdout)["changes"])
    assert affinity(pinned) == affinity(shared) == {0, 1}
    assert json.loads(pinfold(*release).stdout)["changes"] == []
    (beside.agent.directory / "kubelet").mkdir(exist_ok=True)
    (beside.agent.directory / "kubelet/config.yaml").write_text("cpuManagerPolicy: static\n")
    group = qos_cgroup(Driver.CGROUPFS, QOSClass.BEST_EFFORT, beside.kubelet.root)
    beside.kubelet.hierarchy.write(group / "poduid-web", Settings(cpus=CPUSet.parse("0")))
    assert [each["settings"] for each in json.loads(pinfold(*release).stdout)["changes"]] == [{"cpus": "0-1"}]
    (beside.agent.directory / "kubelet/config.yaml").unlink()
    beside.agent.start()
    assert beside.agent.status()["paused"]
    assert affinity(pinned) == {0, 1}


def test_doctor_lists_host_processes_that_can_run_on_exclusive_cpus(beside: KubeletNode) -> None:
    pinned = beside.kubelet.run("db", "1")
    beside.until_affinity(pinned, {1})
    config = str(beside.agent.directory / "config.yaml")
    done = pinfold("doctor", "--config", config, "-o", "json")
    findings = json.loads(done.stdout)["findings"]
    (found,) = [each for each in findings if each["check"] == "strangers"]
    assert found["level"] == "warning"
    assert "can run on the exclusive CPUs 1: " in found["text"]  # this test's own process is one of them
    assert (
        "`pinfold host-services --apply`" in found["hint"] or "hostIsolation: true" in found["hint"]
    )  # cgroup v1 or v2
