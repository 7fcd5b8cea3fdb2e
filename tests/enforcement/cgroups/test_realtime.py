"""Real-time group scheduling: its detection, and what `doctor` and `exec` say about it."""

import gzip
import subprocess
import sys

import pytest

from pinfold.commands.doctor import run_checks
from pinfold.config.load import load
from pinfold.enforcement.cgroups.realtime import forbids_realtime_in_cgroups
from tests.harness.agents import pod_text
from tests.harness.enforcing_agent import agent

__all__ = ["agent"]
ON = "CONFIG_RT_GROUP_SCHED=y\n"
OFF_BY_DEFAULT = f"{ON}CONFIG_RT_GROUP_SCHED_DEFAULT_DISABLED=y\n"
V1 = {"cgroup/cpu/cpu.shares": "1024", "cgroup/cpu/cpu.rt_runtime_us": "950000"}


def write_tree(root, files):
    usual = {"proc/sys/kernel/osrelease": "6.1", "proc/sys/kernel/sched_rt_runtime_us": "950000"}
    for name, text in {**usual, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(gzip.compress(text.encode()) if name.endswith(".gz") else text.encode())


@pytest.mark.parametrize(
    ("files", "forbids"),
    [
        ({}, False),
        (V1, True),
        ({"cgroup/cpu/cpu.shares": "1024"}, False),
        ({**V1, "proc/sys/kernel/sched_rt_runtime_us": "-1"}, False),
        ({"boot/config-6.1": ON}, True),
        ({"proc/config.gz": ON}, True),
        ({"boot/config-6.1": "# CONFIG_RT_GROUP_SCHED is not set\n"}, False),
        ({"boot/config-6.1": ON, "proc/cmdline": "quiet rt_group_sched=0"}, False),
        ({"boot/config-6.1": OFF_BY_DEFAULT}, False),
        ({"boot/config-6.1": OFF_BY_DEFAULT, "proc/cmdline": "rt_group_sched=1"}, True),
    ],
)
def test_realtime_group_scheduling_is_detected(tmp_path, files, forbids):
    write_tree(tmp_path, files)
    assert forbids_realtime_in_cgroups(tmp_path, tmp_path / "cgroup") is forbids


def test_doctor_names_the_cause_and_the_remedy(tmp_path):
    write_tree(tmp_path, V1)
    (tmp_path / "config.yaml").write_text(
        f"node: {{root: {tmp_path}, kubeletRoot: {tmp_path}/kubelet}}\n"
        f"enforcement: {{cgroupRoot: {tmp_path}/cgroup}}\n"
        f"sources: {{manifests: {{path: {tmp_path}}}}}\n"
        f"state: {{directory: {tmp_path}}}\n"
        f"control: {{socket: {tmp_path}/control.sock}}\n"
    )
    (found,) = (each for each in run_checks(load(tmp_path / "config.yaml")) if each.check == "real-time")
    assert ("CONFIG_RT_GROUP_SCHED" in found.text, "sched_rt_runtime_us=-1" in found.hint) == (True, True)


@pytest.mark.real
@pytest.mark.parametrize("is_inside", [True, False])
def test_exec_names_the_cause_and_the_remedy(agent, is_inside):
    chrt = ["chrt", "-f", "1"]
    if not forbids_realtime_in_cgroups() or subprocess.run([*chrt, "true"], check=False).returncode:
        pytest.skip("needs real-time group scheduling, and a real-time budget for this process")
    agent.manifest("rt", pod_text("rt"))
    (pod,) = agent.until(lambda status: status["pods"])["pods"]
    command = [
        sys.executable,
        "-m",
        "pinfold",
        "exec",
        f"--socket={agent.directory}/control.sock",
        "rt",
        pod["containers"][0]["name"],
    ]
    command = [*command, *chrt, "true"] if is_inside else [*chrt, *command, "true"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode
    assert ("CONFIG_RT_GROUP_SCHED" in ran.stderr, "sched_rt_runtime_us=-1" in ran.stderr) == (True, True), ran.stderr
