"""Guest steps for `test_interference.py`: disturb a pod with its own threads, a service, an SMT sibling, an IRQ and
remote memory.
"""

import json
import mmap
import os
import struct
import subprocess
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, install_unit, run_steps, sh, status, until
from tests.node_vm.inside import manifest
from tests.node_vm.inside_teams import stubborn_command, teams

CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
topologyManagerPolicy: best-effort
topologyManagerScope: pod
kubeletVersion: "1.37"
enforcement: {periodSeconds: 2, hostIsolation: false}
"""
SPIN = "/usr/local/bin/spin"
# set_mempolicy(MPOL_BIND, node 1)
REMOTE = (
    "import ctypes, time; assert ctypes.CDLL(None).syscall(238, 2, ctypes.byref(ctypes.c_ulong(2)), 8) == 0; "
    "held = b'x' * (24 << 20); open('/run/remote', 'w').close(); time.sleep(1000)"
)
# what the DaemonSet's pod has: the host's PIDs, one capability, a cgroup namespace, and a masked /proc/interrupts
LIKE_A_POD = (
    *(
        "systemd-run",
        "--quiet",
        "--pipe",
        "--wait",
        "-pInaccessiblePaths=/proc/interrupts",
        "-pProtectKernelTunables=yes",
    ),
    *("unshare", "--cgroup", "setpriv", "--bounding-set=-all,+dac_override", "--no-new-privs"),
)
# the agent's socket is for root, so the user gets the agent's response and takes the sample itself
AS_A_USER = (
    *("systemd-run", "--quiet", "--pipe", "--wait", "-pUser=nobody", "-pProtectProc=invisible"),
    *("-pEnvironment=PYTHONPATH=/opt/pinfold/site", "python3", "-c"),
    (
        "import json; from pinfold.commands.explain.interference import diagnose_interference; "
        "print(json.dumps(diagnose_interference(json.load(open('/run/site.json')))))"
    ),
)


def install_spinner() -> None:
    """Write a busy-loop program that executes PAUSE, so that the emulator switches to the next virtual CPU.

    Any other busy loop would occupy the emulator's only thread, and delay each wake-up on another CPU by 100 ms.
    """
    base, code = 0x400000, bytes.fromhex("f390 ebfc")
    header = struct.pack("<16sHHIQQQIHHHHHH", b"\x7fELF\2\1\1", 2, 62, 1, base + 120, 64, 0, 0, 64, 56, 1, 0, 0, 0)
    segment = struct.pack("<IIQQQQQQ", 1, 5, 0, base, base, 120 + len(code), 120 + len(code), 4096)
    Path(SPIN).write_bytes(header + segment + code)
    Path(SPIN).chmod(0o755)


def confine_host() -> None:
    """Move all threads to the reserved CPUs, so that the test decides what runs on the others.

    Before Linux 6.2, `systemd.cpu_affinity=` would end when the agent's unit enables the cpuset controller.
    """
    Path("/sys/devices/virtual/workqueue/cpumask").write_text("3")
    for thread in Path("/proc").glob("[0-9]*/task/*"):
        with suppress(OSError):  # it has exited, or the kernel has bound it
            os.sched_setaffinity(int(thread.name), {0, 1})


def run_in(name: str, container: str) -> None:
    inside = f"cat /proc/self/cgroup > /run/{name}-{container}; exec sleep 1000"
    sh("systemd-run", f"--unit={name}-{container}", "pinfold", "exec", name, container, "--", "sh", "-c", inside)


def cgroup_of_db() -> Path:
    return CGROUP / Path("/run/db-main").read_text().strip().removeprefix("0::/")


def spawn_in_db(*command: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(["sh", "-c", f"echo 0 > '{cgroup_of_db()}/cgroup.procs' && exec \"$@\"", "sh", *command])


def reading() -> Any:
    return next(each for each in status()["interference"] if each["name"] == "db")


def metrics() -> list[str]:
    with urllib.request.urlopen("http://127.0.0.1:9557/metrics", timeout=60) as response:
        return [line for line in response.read().decode().splitlines() if line.startswith("pinfold_interference")]


def full_seconds() -> float:
    return int((cgroup_of_db() / "cpu.pressure").read_text().rpartition("total=")[2]) / 1e6


@contextmanager
def service(name: str, cpu: int) -> Iterator[None]:
    """Run a busy service whose CPU weight is about that of all pods together."""
    sh("systemd-run", f"--unit={name}", "--slice=-.slice", "-pCPUWeight=250", f"-pCPUAffinity={cpu}", SPIN)
    try:
        yield
    finally:
        sh("systemctl", "stop", name)


@contextmanager
def disk_interrupts(cpu: int) -> Iterator[int]:
    """Read the root disk continuously, with its IRQ routed to this CPU."""
    device = Path("/sys/block/vda/device").resolve()
    irq, done = int((device.parent / "irq").read_text()), threading.Event()

    def read() -> None:
        disk, buffer = os.open("/dev/vda", os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
        while not done.wait(0.002):
            os.preadv(disk, [buffer], 0)

    affinity = Path(f"/proc/irq/{irq}/smp_affinity_list")
    affinity.write_text(str(cpu))
    threading.Thread(target=read, daemon=True).start()
    try:
        yield irq
    finally:
        done.set()
        affinity.write_text("0")


def start() -> Any:
    install_spinner()
    install_unit(CONFIG)
    manifest("db", {}, {"main": {"limits": {"cpu": "1", "memory": "128Mi"}}})
    sizes = {"cpu": "4", "memory": "256Mi"}
    manifest(
        "team", {"requests": sizes, "limits": sizes}, {"own": {"limits": {"cpu": "2", "memory": "64Mi"}}, "rest": {}}
    )
    started = sh("systemctl", "start", "pinfold", seconds=300)
    before = until(lambda: len((now := status())["pods"]) == 2 and now, "two pods")
    confine_host()
    run_in("db", "main")
    run_in("team", "own")
    until(lambda: Path("/run/db-main").read_text() and Path("/run/team-own").read_text(), "two containers")
    return {**started, "before": before["interference"]}


def own_threads() -> Any:
    spawn_in_db("python3", "-S", "-c", REMOTE)
    until(Path("/run/remote").exists, "memory on node 1")
    for _ in range(2):
        spawn_in_db(SPIN)
    until(lambda: reading()["windowSeconds"] >= 8, "a window of 8 s", interval=1.0)
    return {"db": reading(), "all": status()["interference"], "metrics": metrics(), "kernel": full_seconds()}


def busy_service() -> Any:
    from pinfold.daemon.control.client import ControlClient

    client = ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=60.0)
    generation, cpu, began = status()["generation"], int(reading()["cpus"]), time.monotonic()
    with service("noisy", cpu):
        until(lambda: reading()["level"] == "disturbed", "a disturbed container", interval=1.0)
        seen = {"seconds": time.monotonic() - began, "db": reading(), "cpu": cpu}
        Path("/run/site.json").write_text(json.dumps(client.call("interference", {"pod": "default/db"})))
        seen["as a user"] = sh(*AS_A_USER)
        with service("neighbour", cpu ^ 1), disk_interrupts(cpu) as seen["irq"]:
            seen["explain"] = sh(*LIKE_A_POD, "/usr/local/bin/pinfold", "explain", "db", "-o", "json")
    time.sleep(2.0)  # the shortest interval between two samples
    client.call("look", {})
    now = status()
    return {
        **seen,
        "metrics": metrics(),
        "kernel": full_seconds(),
        "ready": now["ready"],
        "generations": [generation, now["generation"]],
        "siblings": Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text(),
    }


if __name__ == "__main__":
    run_steps([start, own_threads, busy_service, teams, stubborn_command], [])
