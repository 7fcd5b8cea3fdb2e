"""Guest steps for `test_isolcpus.py`: a node booted with `isolcpus=4-7`, first without and then with `node.isolatedCPUs`.

The steps of `inside_host_twin.py` and `inside_package.py` run first, while pinfold is not installed yet.
"""

import os
import subprocess
from pathlib import Path
from typing import Any

from tests.node_vm import inside_host_twin, inside_package
from tests.node_vm.guest import (
    CGROUP,
    install_program,
    install_unit,
    properties,
    run_steps,
    sh,
    status,
    until,
)
from tests.node_vm.inside import BESIDE, INSTANCE, manifest, pod, scope_of

CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
enforcement: {periodSeconds: 1}
"""
SLICE = CGROUP / "pinfold.slice"
PIDS: dict[str, int] = {}


def run_pod(name: str, cpu: str) -> None:
    """Start a container with `pinfold exec`, and record the PID of its process."""
    manifest(name, {}, {"main": {"limits": {"cpu": cpu, "memory": "64Mi"}}})
    until(lambda: pod(name), f"pod {name}")
    subprocess.Popen(["pinfold", "exec", name, "main", "--", "sleep", "100000"], stdout=subprocess.DEVNULL)
    procs = scope_of(name, "main") / "cgroup.procs"
    until(lambda: len(procs.read_text().split()) > 1, f"the command of {name}")  # the guard resets its affinity first
    PIDS[name] = int(procs.read_text().split()[0])


def snapshot() -> dict[str, Any]:
    """Return the status, the affinity of every container's process and the weight of their slice."""
    affinities = {name: sorted(os.sched_getaffinity(pid)) for name, pid in PIDS.items()}
    return {"status": status(), "affinities": affinities, "weight": int((SLICE / "cpu.weight").read_text())}


def ignored() -> Any:
    install_program()
    install_unit(CONFIG)
    sh("systemctl", "daemon-reload")
    sh("systemctl", "start", "pinfold")
    run_pod("web", "500m")
    return snapshot()


def exclusive() -> Any:
    Path("/etc/pinfold/config.yaml").write_text(CONFIG + "node: {isolatedCPUs: exclusive}\n")
    sh("systemctl", "kill", "--signal=HUP", "--kill-who=main", "pinfold")
    until(lambda: status()["cpus"]["isolated"], "the reload")
    run_pod("one", "1")
    run_pod("three", "3")
    manifest("extra", {}, {"main": {"limits": {"cpu": "1", "memory": "64Mi"}}})
    until(lambda: len(os.sched_getaffinity(PIDS["web"])) == 3, "an ordinary CPU for the pod")
    Path("/etc/pinfold/manifests/extra.json").unlink()
    until(lambda: len(os.sched_getaffinity(PIDS["web"])) > 3, "the release")
    return snapshot()


def offline() -> Any:
    before = snapshot()["weight"]
    Path("/sys/devices/system/cpu/cpu3/online").write_text("0")
    until(lambda: snapshot()["weight"] != before, "another weight")
    return snapshot()


def daemon_reload() -> Any:
    sh("systemctl", "stop", "pinfold")  # otherwise the agent would repair the weight
    sh("systemctl", "daemon-reload")
    return {"weight": int((SLICE / "cpu.weight").read_text()), **properties(SLICE.name, "CPUWeight")}


def uninstall() -> Any:
    """Remove pinfold from a node whose kubelet does not answer, while one of its containers has a cpuset."""
    Path("/etc/pinfold/config.yaml").write_text(CONFIG + BESIDE)
    group = CGROUP / f"kubepods.slice/kubepods-podu_1.slice/cri-containerd-{INSTANCE}.scope"
    options = (f"--unit={group.name}", f"--slice={group.parent.name}", "-pDelegate=yes", "-pAllowedCPUs=6")
    subprocess.Popen(["systemd-run", "--scope", *options, "sleep", "100000"], stdout=subprocess.DEVNULL)
    PIDS["container"] = int(until(lambda: (group / "cgroup.procs").read_text().split(), "the container")[0])
    until(lambda: os.sched_getaffinity(PIDS["container"]) == {6}, "its cpuset")
    os.sched_setaffinity(PIDS["container"], range(8))  # as runc does; since Linux 6.2, an inherited affinity lasts
    done = sh("pinfold", "uninstall", "--apply")
    affinities = {name: sorted(os.sched_getaffinity(pid)) for name, pid in PIDS.items()}
    return {**done, "affinities": affinities, "state": Path("/var/lib/pinfold").exists()}


if __name__ == "__main__":
    package = (*inside_host_twin.STEPS, *inside_package.STEPS)
    run_steps([*package, ignored, exclusive, offline, daemon_reload, uninstall], [], with_program=False)
