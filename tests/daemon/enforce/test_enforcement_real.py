"""Enforcement with real cgroups and processes, whose allowed CPUs are read back from the kernel."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from pinfold.model.cgroup_settings import Settings
from pinfold.model.cpuset import CPUSet
from tests.enforcement.cgroups.cgroup_parent import need_cpus, real_parent
from tests.harness.agents import PATIENCE_SECONDS, Agent, affinity, pod_text, running
from tests.harness.enforcing_agent import ROOT, agent
from tests.harness.forked import run_pinfold
from tests.harness.waiting import wait_until

__all__ = ["agent"]  # a fixture

pytestmark = pytest.mark.real


def until_affinity(pid: int, wanted: set[int]) -> None:
    wait_until(lambda: affinity(pid) == wanted, lambda: f"process {pid} may use {affinity(pid)}, not {wanted}")


def test_shared_process_affinity_follows_shared_pool_changes(agent: Agent) -> None:
    """Allocations also survive a SIGKILL of the agent (kubernetes#111705)."""
    agent.manifest("s1", pod_text("s1"))
    agent.manifest("s2", pod_text("s2"))
    status = agent.until(lambda status: len(status["pods"]) == 2)
    everything = {int(cpu) for cpu in os.sched_getaffinity(0)}
    first, one = agent.run_in("s1", "exec sleep 120")
    second, two = agent.run_in("s2", "exec sleep 120")
    assert status["cpus"]["reserved"] == "0"
    assert affinity(one) == affinity(two) == everything

    agent.manifest("x", pod_text("x", "1"))
    agent.until(lambda status: len(status["pods"]) == 3)
    own = {int(agent.cpus()["x"])}
    until_affinity(one, everything - own)
    until_affinity(two, everything - own)
    third, exclusive = agent.run_in("x", "exec sleep 120")
    assert affinity(exclusive) == own

    agent.kill()
    assert affinity(one) == everything - own
    assert affinity(exclusive) == own
    agent.start()
    assert affinity(one) == everything - own
    assert affinity(exclusive) == own
    assert agent.cpus() == {"x": ",".join(map(str, own))}

    agent.manifest("x", pod_text("x", "1").replace("example", "other"))
    agent.until(lambda status: re.search(rf"`kill [\d ]*\b{exclusive}\b", str(status["problems"])))
    agent.manifest("x", pod_text("x", "1", label="new"))
    status = agent.until(lambda status: "default/x" not in str(status["problems"]))
    assert ({pod["phase"] for pod in status["pods"]}, status["refused"], affinity(exclusive)) == ({"running"}, [], own)

    agent.remove("x")
    agent.until(lambda status: any(pod["phase"] == "terminating" for pod in status["pods"]))
    assert affinity(one) == everything - own, "a terminating pod keeps its CPUs while its process runs"
    third.terminate()
    third.wait(PATIENCE_SECONDS)
    agent.until(lambda status: len(status["pods"]) == 2)
    until_affinity(one, everything)
    until_affinity(two, everything)
    for process in (first, second):
        process.terminate()
        process.wait(PATIENCE_SECONDS)


def test_drift_is_repaired_within_a_period_and_counted(agent: Agent) -> None:
    agent.manifest("x", pod_text("x", "1"))
    agent.until(lambda status: len(status["pods"]) == 1)
    own = {int(agent.cpus()["x"])}
    process, pid = agent.run_in("x", "exec sleep 120")
    agent.control.call("look", {})
    groups = [line.split(":", 2) for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines()]
    cpuset = next(path for _, controllers, path in groups if "cpuset" in controllers.split(",") or not controllers)
    base = ROOT / "cpuset" if (ROOT / "cpuset").is_dir() else ROOT
    (base / cpuset.lstrip("/") / "cpuset.cpus").write_text("0")
    assert affinity(pid) == {0}
    until_affinity(pid, own)
    agent.until_logged("drift repaired")
    process.terminate()
    process.wait(PATIENCE_SECONDS)


def test_exec_runs_on_allocated_cpus_and_returns_exit_code(agent: Agent) -> None:
    agent.manifest("x", pod_text("x", "1"))
    agent.until(lambda status: len(status["pods"]) == 1)
    command = [
        sys.executable,
        "-m",
        "pinfold",
        "exec",
        "--socket",
        str(agent.directory / "control.sock"),
        "x",
        "main",
        "--",
    ]
    script = "grep Cpus_allowed_list /proc/self/status; exit 7"
    done = subprocess.run([*command, "sh", "-c", script], capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 7
    assert done.stdout.split() == ["Cpus_allowed_list:", agent.cpus()["x"]]
    refused = subprocess.run(
        [*command[:-3], "nobody", "main", "--", "true"], capture_output=True, text=True, check=False
    )
    assert refused.returncode == 2
    assert "pod default/nobody not found on this node" in refused.stderr


def test_lost_state_is_rebuilt_from_running_containers_before_admission(agent: Agent) -> None:
    """Both state generations are damaged; a new pod that is first in the list gets none of the CPUs in use."""
    agent.manifest("x", pod_text("x", "1"))
    (before,) = agent.until(lambda status: len(status["pods"]) == 1)["pods"]
    epoch = agent.status()["epoch"]
    own = {int(agent.cpus()["x"])}
    process, pid = agent.run_in("x", "exec sleep 120")
    agent.kill()
    for path in agent.state.glob("pinfold_state*"):
        if path.suffix in ("", ".previous"):
            path.write_bytes(path.read_bytes()[:-1])
    agent.manifest("a-first", pod_text("a-first", str(len(os.sched_getaffinity(0)) - 1)))
    agent.start()
    status = agent.until_pod("x")
    (after,) = [pod for pod in status["pods"] if pod["name"] == "x"]
    running = [{**each, "enforcement": "applied"} for each in before["containers"]]
    assert (after["uid"], after["containers"], after["phase"]) == (before["uid"], running, "running")
    assert affinity(pid) == own
    assert [each["name"] for each in status["refused"]] == ["a-first"]
    assert status["epoch"] > epoch
    assert len(list(agent.state.glob("*.damaged-*"))) == 2
    agent.until_logged('"adopted"')
    process.terminate()
    process.wait(PATIENCE_SECONDS)
    agent.remove("x")
    agent.until(lambda status: [pod["name"] for pod in status["pods"]] == ["a-first"])


def test_agent_is_not_ready_while_parent_cgroup_lacks_some_cpus(tmp_path: Path) -> None:
    with real_parent(frozenset({"cpuset", "cpu", "memory"})) as (hierarchy, outer):
        cpus = need_cpus(2, hierarchy)
        hierarchy.inherit_parent_cpuset(outer)
        hierarchy.write(outer, Settings(cpus=CPUSet.of(list(cpus)[:1])))
        section = {"backend": "cgroup", "parent": f"{outer}/inner", "periodSeconds": 0.1}
        with running(tmp_path, node={"root": "/"}, enforcement=section) as agent:
            status = agent.until(lambda status: not status["ready"])
            assert any(
                f"limits its containers to CPUs {next(iter(cpus))}," in problem for problem in status["problems"]
            )
            hierarchy.write(outer, Settings(cpus=cpus))
            hierarchy.inherit_parent_cpuset(outer / "inner")
            agent.until(lambda status: status["ready"])
            agent.stop()


def test_exec_needs_a_container_name_only_if_there_are_several(agent: Agent) -> None:
    two = yaml.safe_load(pod_text("two"))
    two["spec"]["containers"].append({"name": "log"})
    agent.manifest("one", pod_text("one"))
    agent.manifest("two", yaml.safe_dump(two))
    agent.until(lambda status: len(status["pods"]) == 2)
    command = [sys.executable, "-m", "pinfold", "exec", f"--socket={agent.directory / 'control.sock'}"]
    assert subprocess.check_output([*command, "one", "--", "echo", "ran"]) == b"ran\n"
    ambiguous = subprocess.run([*command, "two", "--", "true"], capture_output=True, text=True, check=False)
    assert "has several containers" in ambiguous.stderr
    assert "main, log" in ambiguous.stderr


def test_oom_kill_of_a_command_is_a_problem_until_the_limit_changes(agent: Agent) -> None:
    agent.manifest("db", pod_text("db", "1", memory="16Mi"))
    agent.until_pod("db")
    assert agent.run_in("db", "sleep 0.2; kill -KILL $$")[0].wait(PATIENCE_SECONDS) == -9
    assert "OOM" not in str(agent.status()["problems"])
    for kills in ("1 OOM kill", "2 OOM kills"):
        process, _ = agent.run_in("db", "sleep 0.2; exec dd if=/dev/zero of=/dev/null bs=256M count=1")
        if process.wait(PATIENCE_SECONDS) == 0:
            pytest.skip("this machine has swap")
        assert f"pod default/db has had {kills}; its memory limit is 16Mi" in str(agent.status()["problems"])
    agent.until_logged("OOM kill")
    agent.manifest("db", pod_text("db", "1", memory="512Mi"))
    agent.until(lambda status: "OOM" not in str(status["problems"]))


def test_command_is_not_started_with_a_memory_limit_without_a_unit(agent: Agent) -> None:
    agent.manifest("db", pod_text("db", "1", memory="512m"))
    agent.until_pod("db")
    done = run_pinfold("exec", "--socket", agent.directory / "control.sock", "db", "--", "true")
    assert "a limit of 512m is too little memory" in done.stderr
    assert agent.status()["pods"][0]["phase"] == "admitted"
