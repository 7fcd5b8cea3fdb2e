"""Guest steps for `test_isolation.py`: other services leave the CPUs of pins under the shipped unit and configuration.

The steps span a reboot. They leave the host without pins, for those of `inside_isolation.py`.
"""

import os
import re
import shutil
import subprocess
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, allow_slow_passes, find_cgroups, install_unit, sh, status, until
from tests.node_vm.inside import manifest, pod, scope_of
from tests.node_vm.inside_services import UNITS, call, pinfold
from tests.programs.neighbors import FINDER

SLEEP = "ExecStart=/bin/sleep infinity"
BOUND_THREAD = (
    "import os, threading, time; "
    "threading.Thread(target=lambda: (os.sched_setaffinity(0, {0}), time.sleep(1e6))).start(); time.sleep(1e6)"
)
PINNED = ("cache", "db")
NEIGHBORS = {
    "plain": SLEEP,
    "narrow": f"{SLEEP}\nCPUAffinity=0",
    "wide": f"{SLEEP}\nCPUAffinity=0-5",
    "script": "ExecStart=/usr/bin/taskset -c 0-5 sleep infinity",
    "instance@1": f"{SLEEP}\nCPUAffinity=0",  # its slice has no cpuset controller
    "threads": f'ExecStart=/usr/bin/python3 -S -c "{BOUND_THREAD}"',
    "member": f'Slice=team.slice\nExecStart=/usr/bin/python3 -S -c "{BOUND_THREAD}"',  # a reload writes its slice
    "session": "Slice=user.slice\nExecStart=/opt/bind 0x1 sleep infinity",
}
LATE = ("late-setting", "late-script", "late-numactl")  # they need an exclusive CPU, and start after the agent
RECORD = Path("/run/pinfold/host_isolation-var-lib-pinfold")
SCRIPT = Path("/opt/late.sh")
TRACING = Path("/sys/kernel/tracing")
SWITCH = re.compile(r"\[(\d+)\].* ([\d.]+): sched_switch: prev_comm=(.*) prev_pid=(\d+) ")
MEASURE_SECONDS = 10.0


def write_service(name: str, lines: str) -> None:
    order = "[Unit]\nAfter=pinfold.service\n" if name in LATE else ""
    text = f"{order}[Service]\nType=exec\n{lines}\n[Install]\nWantedBy=multi-user.target\n"
    (UNITS / f"{name.replace('@1', '@')}.service").write_text(text)


def list_threads(name: str) -> list[int]:
    groups = find_cgroups(f"{name}.service")
    return [int(each) for group in groups for each in (group / "cgroup.threads").read_text().split()]


def affinities(*names: str) -> dict[str, list[str]]:
    """Return the distinct affinities of each service's threads."""
    from pinfold.model.cpuset import CPUSet

    return {name: sorted({str(CPUSet.of(os.sched_getaffinity(each))) for each in list_threads(name)}) for name in names}


def cpus_of(name: str) -> str:
    return str(pod(name)["containers"][0]["cpus"])


def observe(*more: str) -> dict[str, Any]:
    """Return what the kernel says about the services, once a pass that began after the last change has ended."""
    until(lambda: status()["hostIsolation"]["parts"]["services"]["state"] != "pending", "a completed pass")
    time.sleep(3.0)
    node = status()
    return {
        "affinities": affinities(*PINNED, *NEIGHBORS, *more),
        "pins": {each["name"]: each["containers"][0]["cpus"] for each in node["pods"]},
        "isolation": node["hostIsolation"],
        "problems": node["problems"],
        "failed": sh("systemctl", "list-units", "--failed", "--plain", "--no-legend")["said"],
    }


def seconds_until_left(cpus: str) -> float:
    """Return how long it takes from now until an ordinary service has left these CPUs. The agent is not asked."""
    from pinfold.model.cpuset import CPUSet

    began, (thread,) = time.monotonic(), list_threads("plain")
    until(lambda: not os.sched_getaffinity(thread) & set(CPUSet.parse(cpus)), "the others to leave", interval=0.05)
    return round(time.monotonic() - began, 2)


def without_pins() -> Any:
    install_unit((JOB / "systemd/config.yaml").read_text())
    allow_slow_passes()
    Path("/opt/bind").symlink_to("/usr/bin/taskset")  # no text shows that this program sets its affinity
    (UNITS / "team.slice").write_text("[Slice]\nAllowedCPUs=0-5\n")
    for name, lines in {**dict.fromkeys(PINNED, SLEEP), **NEIGHBORS}.items():
        write_service(name, lines)
    sh("systemctl", "enable", "--now", "pinfold")
    sh("systemctl", "enable", "--now", *PINNED, *NEIGHBORS)
    until(lambda: all(len(each) == 2 for each in affinities("threads", "member").values()), "the bound threads")
    cpuset = (CGROUP / "system.slice/cpuset.cpus").read_text().strip()
    return {"affinities": affinities(*PINNED, *NEIGHBORS), "cpuset": cpuset, "status": status()}


def first_pin() -> Any:
    said = pinfold("pin", "cache", "--cpu=1")["said"]
    before = observe()
    sh("systemctl", "restart", "cache")
    return {"said": said, "before": before, "seconds": seconds_until_left(cpus_of("cache")), **observe()}


def awaited_restart() -> Any:
    return {"said": pinfold("pin", "db", "--cpu=5")["said"], **observe()}


def second_restart() -> Any:
    sh("systemctl", "restart", "db")
    return {"seconds": seconds_until_left(cpus_of("db")), **observe()}


def busy_neighbors() -> Any:
    """Keep the pinned CPUs busy beside 16 busy processes. Count their time, and trace which tasks have run on them."""
    from pinfold.model.cpuset import CPUSet

    cpus, group = CPUSet.parse(cpus_of("db")), CGROUP / "pinfold.slice/pinfold-pin.db.slice"
    loop = "for i in $(seq {}); do while :; do :; done & done; wait"
    sh("systemd-run", "--unit=owner", f"--slice={group.name}", "sh", "-c", loop.format(len(cpus)))
    sh("systemd-run", "--unit=noise", "sh", "-c", loop.format(16))
    until(lambda: (len(list_threads("owner")), len(list_threads("noise"))) == (len(cpus) + 1, 17), "the processes")
    owners = list_threads("owner")
    (TRACING / "tracing_cpumask").write_text(f"{cpus.mask:x}")
    (TRACING / "events/sched/sched_switch/enable").write_text("1")
    time.sleep(3.0)  # for the scheduler to spread them

    def counters() -> tuple[float, int]:
        return time.monotonic(), int((group / "cpu.stat").read_text().split()[1])

    (TRACING / "trace").write_text("")
    began, used = counters()
    time.sleep(MEASURE_SECONDS)
    ended, total = counters()
    (TRACING / "events/sched/sched_switch/enable").write_text("0")
    sh("systemctl", "stop", "owner", "noise")
    others, last = Counter[str](), dict[str, float]()
    for cpu, at, name, pid in SWITCH.findall((TRACING / "trace").read_text()):
        if int(pid) and int(pid) not in owners:
            kind = "process" if Path(f"/proc/{pid}/exe").exists() or name == "sh" else "kernel"
            others[f"{kind} {name}"] += float(at) - last.get(cpu, float(at))
        last[cpu] = float(at)
    available = (ended - began) * len(cpus)
    percents = {name: round(100 * seconds / available, 3) for name, seconds in others.items()}
    return {"share": round((total - used) / 1e4 / available, 2), "others": percents}


def reloaded() -> Any:
    sh("systemctl", "daemon-reload")
    return observe()


def resized() -> Any:
    return {"said": pinfold("pin", "db", "--cpu=2")["said"], **observe()}


def container() -> Any:
    said = pinfold("pin", "--container", "box", "--cpu=1")["said"]
    before = observe()
    sh("systemd-run", "--unit=box", "--slice=pinfold-pin.box.slice", "sleep", "infinity")
    return {"said": said, "before": before, "seconds": seconds_until_left(cpus_of("box")), **observe()}


def command() -> Any:
    from pinfold.daemon.control.client import PREPARE, ExecRequest
    from pinfold.enforcement.processes import Process

    manifest("job", {}, {"main": {"limits": {"cpu": "1", "memory": "64Mi"}}})
    call("look")
    before, process = observe(), Process.from_pid(subprocess.Popen(["sleep", "100000"]).pid)
    call(PREPARE, **ExecRequest("job", "main", process.pid, process.started).encode())
    seen = {"before": before, "at start": affinities("plain"), **observe()}
    sh("systemctl", "kill", scope_of("job", "main").name)
    sh("systemctl", "stop", "box")
    Path("/etc/pinfold/manifests/job.json").unlink()
    pinfold("unpin", "--container", "box")
    return seen


def late_units() -> Any:
    """Add units that can run only on an exclusive CPU, and start them."""
    cpu = cpus_of("cache")
    SCRIPT.write_text('#!/bin/sh\nexec taskset -c "$CPU" sleep infinity\n')
    SCRIPT.chmod(0o755)
    write_service("late-setting", f"{SLEEP}\nCPUAffinity={cpu}")
    write_service("late-script", f"Environment=CPU={cpu}\nExecStart={SCRIPT}")
    write_service("late-numactl", f"ExecStart=/usr/bin/numactl -C 0,{cpu} sleep infinity")
    sh("systemctl", "enable", "--now", *LATE)
    return observe(*LATE)


def after_boot() -> Any:
    return observe(*LATE)


def unpinned() -> Any:
    """Unpin both services. They run on in their slices until they are restarted."""
    sh("systemctl", "disable", "--now", *LATE)
    for name in LATE:
        (UNITS / f"{name}.service").unlink()
    sh("systemd-run", "--unit=finder", "python3", "-S", "-c", FINDER, "8092")
    until(lambda: len(list_threads("finder")) == 2, "the program that requests its CPUs")
    for name in PINNED:
        pinfold("unpin", name)
    until(lambda: not RECORD.exists(), "the restore")
    running = affinities(*NEIGHBORS)
    sh("systemctl", "restart", *PINNED)
    seen = {
        "running": running,
        **affinities("finder"),
        "affinities": affinities(*PINNED, *NEIGHBORS),
        "status": status(),
    }
    until(lambda: call("look") == {} and not status()["pods"], "the end of the pins")
    sh("systemctl", "stop", "pinfold", "finder", "team.slice", "user.slice", *PINNED, *NEIGHBORS)
    for name in (*PINNED, *NEIGHBORS):
        (UNITS / f"{name.replace('@1', '@')}.service").unlink()
    (UNITS / "team.slice").unlink()
    shutil.rmtree("/var/lib/pinfold")
    return seen


FIRST_BOOT = (
    *(without_pins, first_pin, awaited_restart, second_restart, busy_neighbors, reloaded, resized, container, command),
    late_units,
)
SECOND_BOOT = (after_boot, unpinned)
