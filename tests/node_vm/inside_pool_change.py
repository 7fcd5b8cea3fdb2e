"""Guest steps for the benchmark `systemd`: a pinned pod arrives and leaves beside shared pods, under each manager in turn."""

import ctypes
import json
import os
import random
import shutil
import time
from collections import Counter
from datetime import datetime
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, QUIET_GO, find_installed_file, install_unit, run_steps, until
from tests.node_vm.inside_kubelet import (
    FILES,
    KUBELET_CONFIG,
    MANIFESTS,
    describe_container,
    edit_kubelet_config,
    guaranteed,
    install_node_programs,
    list_pods,
    raise_timeouts,
    run,
    write_spec,
)
from tests.node_vm.inside_twin import start_agent

PINFOLD, KUBELET = "pinfold", "static kubelet"
CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
sources:
  manifests: null
  kubelet: {url: "http://127.0.0.1:10255", timeoutSeconds: 60}
enforcement:
  nri: {waitSeconds: 10, startupSeconds: 30}
"""
DAEMONS = {
    "agent": "system.slice/pinfold.service",
    "systemd": "init.scope",
    "D-Bus": "system.slice/dbus.service",
    "kubelet": "system.slice/kubelet.service",
    "runtime": "system.slice/containerd.service",
}
TRACING, CALLS = Path("/sys/kernel/tracing"), Path("/run/pinfold/calls")
# Appended to the installed client of systemd, so that each of its calls adds a byte to CALLS.
COUNTER = f"""
def _counted(*arguments, _call=SystemdBus._call, **options):
    with open("{CALLS}", "ab") as file:
        file.write(b".")
    return _call(*arguments, **options)
SystemdBus._call = _counted
"""
POLL_SECONDS = 0.02
WINDOW_SECONDS = 20.0  # two periods of the agent and of the kubelet's CPU Manager
SETTLE_SECONDS = 3.0


def say(text: str) -> None:
    Path("/dev/console").write_text(f"{time.monotonic():.0f} s: {text}\n")


def start_probes() -> None:
    """Count all writes to cgroup files, and all calls that make systemd set the properties of a new or running unit."""
    (library,) = Path("/usr/lib").glob("*/systemd/libsystemd-core-*.so")
    ctypes.CDLL(str(library).replace("-core-", "-shared-"))  # which it needs
    address = ctypes.cast(ctypes.CDLL(str(library)).bus_unit_set_properties, ctypes.c_void_p).value
    base = next(line for line in Path("/proc/self/maps").read_text().splitlines() if library.name in line)
    offset = address - int(base.partition("-")[0], 16)
    for name, probe in (("kprobe", "p:writes cgroup_file_write"), ("uprobe", f"p:updates {library}:{offset:#x}")):
        run("sh", "-c", f"echo '{probe}' >> {TRACING}/{name}_events && echo 1 > {TRACING}/events/{name}s/enable")


def read_counters() -> Counter[str]:
    counters = Counter[str]()
    for name, group in DAEMONS.items():
        if (path := CGROUP / group / "cpu.stat").exists():
            counters[f"{name} ms"] = int(path.read_text().split()[1]) / 1000
    counters["cgroup writes"] = int((TRACING / "kprobe_profile").read_text().split()[1])
    counters["unit updates"] = int((TRACING / "uprobe_profile").read_text().split()[2])
    counters["agent calls"] = CALLS.stat().st_size if CALLS.exists() else 0
    counters["seconds"] = time.monotonic()
    return counters


def count_since(before: Counter[str]) -> dict[str, float]:
    return {name: value - before[name] for name, value in read_counters().items()}


def start() -> Any:
    install_node_programs()
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text.replace(QUIET_GO, "CPUAffinity=0"))  # a timer slack would add to the times
    MANIFESTS.mkdir(parents=True)
    edit_kubelet_config({"maxPods": 250, "reservedSystemCPUs": "0-1"})
    install_unit(CONFIG)
    raise_timeouts()
    with find_installed_file("pinfold.enforcement.cgroups.systemd.client.SystemdBus").open("a") as module:
        module.write(COUNTER)
    start_probes()
    run("systemctl", "daemon-reload")
    run("systemctl", "start", "containerd")
    run(str(JOB / "ctr"), "--namespace=k8s.io", "images", "import", str(JOB / "busybox.tar"))
    return {}


def select_manager(side: str, reconcile_period: str = "10s") -> None:
    """Stop the agent, and restart the kubelet with the side's CPU policy. The pods keep running."""
    run("systemctl", "stop", "pinfold", "kubelet")
    KUBELET_CONFIG.with_name("cpu_manager_state").unlink(missing_ok=True)
    policy = "static" if side == KUBELET else "none"
    edit_kubelet_config({"cpuManagerPolicy": policy, "cpuManagerReconcilePeriod": reconcile_period})
    run("systemctl", "start", "kubelet")
    until(lambda: len(list_pods()) == len(list(MANIFESTS.iterdir())), "the kubelet", interval=2)


def list_neighbors() -> list[int]:
    """Return the process of each shared container."""
    pids = []
    for path in (CGROUP / "kubepods.slice/kubepods-burstable.slice").glob("*/*.scope/cgroup.procs"):
        pids += map(int, path.read_text().split())
    return [pid for pid in pids if b"CONTAINER=shared" in Path(f"/proc/{pid}/environ").read_bytes()]


def add_neighbors(count: int) -> None:
    container = describe_container("shared", "exec sleep 100000") | {"resources": {"requests": {"cpu": "10m"}}}
    for number in range(len(list(MANIFESTS.iterdir())), count):
        write_spec(f"shared-{number}", {"containers": [container]}, {})
        if number % 10 == 9 or number == count - 1:
            until(lambda number=number: len(list_neighbors()) > number, "the shared pods", interval=2)
            say(f"{number + 1} shared pods")


def wait_for_affinity(pids: list[int], cpus: int) -> None:
    """Wait until each process has this many CPUs."""
    for pid in pids:
        if len(os.sched_getaffinity(pid)) != cpus:
            until(lambda pid=pid: len(os.sched_getaffinity(pid)) == cpus, f"{cpus} CPUs", interval=POLL_SECONDS)


def finish_window(before: Counter[str]) -> dict[str, float]:
    time.sleep(max(before["seconds"] + WINDOW_SECONDS - time.monotonic(), SETTLE_SECONDS))
    return count_since(before)


def wait_for_first_output(name: str) -> float:
    """Return the Unix time that the runtime has recorded for a pinned pod's first line."""

    def read_log() -> str:
        return "".join(log.read_text() for log in Path("/var/log/pods").glob(f"default_{name}-node_*/pinned/0.log"))

    until(read_log, f"the output of {name}", interval=2)  # seldom, because every instruction adds to the time
    timestamp, _, line = read_log().partition(" ")
    assert "cpus=2 " in line, f"{name} has started unpinned: {line}"
    return datetime.fromisoformat(timestamp).timestamp()


def wait_for_end_of_pinned_pod() -> None:
    until(lambda: not any((CGROUP / "kubepods.slice").glob("kubepods-pod*")), "the end of the pod", interval=0.5)


def time_start(name: str) -> float:
    """Start a pinned pod and remove it. Return the milliseconds until its first output."""
    time.sleep(random.Random(name).uniform(2, 4))
    began = time.time()
    write_spec(name, {"containers": [describe_container("pinned") | {"resources": guaranteed("1")}]}, {})
    started = wait_for_first_output(name)
    (MANIFESTS / f"{name}.json").unlink()
    wait_for_end_of_pinned_pod()
    return 1000 * (started - began)


def run_round(neighbors: list[int], name: str) -> dict[str, dict[str, float]]:
    """Return the counters of an idle window, an arrival and a departure."""
    time.sleep(random.Random(name).uniform(0, WINDOW_SECONDS / 2))  # or each round would meet the same periodic work
    idle = finish_window(read_counters())
    container = describe_container("pinned") | {"resources": guaranteed("1")}
    before, began = read_counters(), time.time()
    write_spec(name, {"containers": [container]}, {})
    wait_for_affinity(neighbors, os.cpu_count() - 1)
    isolated = time.time() - began
    arrival = finish_window(before)
    started = wait_for_first_output(name) - began

    before = read_counters()
    (MANIFESTS / f"{name}.json").unlink()
    wait_for_affinity(neighbors, os.cpu_count())
    wait_for_end_of_pinned_pod()
    departure = finish_window(before)
    times = {"start ms": 1000 * started, "isolation ms": 1000 * isolated}
    return {"idle": idle, "arrival": arrival | times, "departure": departure}


def run_series(series: int, count: int, side: str, rounds: int, *, only_starts: bool) -> list[dict[str, Any]]:
    """Run rounds beside `count` shared pods, after one to warm up.

    only_starts: the rounds follow each other quickly. The static kubelet must then not move the neighbors, which takes it longer.
    """
    select_manager(side, "1h" if only_starts else "10s")
    add_neighbors(count)
    if side != KUBELET:
        shutil.rmtree("/var/lib/pinfold", ignore_errors=True)
        start_agent()
    elif only_starts:
        time.sleep(WINDOW_SECONDS)  # it updates all containers once after its start
    neighbors = list_neighbors()
    assert len(neighbors) == count, neighbors
    records = []
    for number in range(1 + rounds):
        name = f"pinned-{series}-{number}"
        results = {"arrival": {"start ms": time_start(name)}} if only_starts else run_round(neighbors, name)
        records.append({"pods": count, "side": side, **results})
        say(json.dumps(records[-1]))
    return records[1:]


def measure() -> Any:
    plan = json.loads((JOB / "plan.json").read_text())
    records = []
    for number, series in enumerate(plan["series"]):
        records += run_series(number, *series, only_starts=plan["only_starts"])
    return records


if __name__ == "__main__":
    run_steps([start, measure], [])
