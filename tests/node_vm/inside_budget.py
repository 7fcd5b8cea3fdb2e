"""Guest steps for the benchmark `budget`: multi-threaded programs in the shared containers of a pod with a CPU limit."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from pathlib import Path

from tests.node_vm.guest import JOB, install_unit, run_steps, sh, until
from tests.node_vm.inside import manifest, pod, scope_of

PERIOD_SECONDS = 10
BASELINE = "0.5.0"
# the pod's limit, its exclusive CPUs, and its shared containers
PODS = {"loader": (5, 1, 4), "example": (4, 2, 2), "small": (2, 1, 3)}
# Each thread appends one byte to a file for each block that it has hashed. hashlib releases the interpreter's lock.
WORKER = """
import hashlib, os, signal, sys, threading
done, block = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND), bytes(1 << 21)
def work():
    while hashlib.md5(block):
        os.write(done, b".")
os.kill(os.getpid(), signal.SIGSTOP)
for _ in range(int(sys.argv[2])):
    threading.Thread(target=work).start()
"""


class Worker:
    """A program in a container, which is idle until it gets SIGCONT."""

    def __init__(self, name, container, threads):
        self.output = Path(f"/run/{name}-{container}")
        sh("systemd-run", "pinfold", "exec", name, container, "python3", "-c", WORKER, str(self.output), str(threads))
        until(self.output.exists, f"the start of {container}")
        self.group = scope_of(name, container)
        self.pid = max(map(int, (self.group / "cgroup.procs").read_text().split()))

    def read(self):
        counters = dict(line.split() for line in (self.group / "cpu.stat").read_text().splitlines())
        return self.output.stat().st_size, int(counters["usage_usec"]) / 1e6, int(counters["nr_throttled"])


def measure_busy(workers, samples):
    """Run these programs, and sample each one's blocks, CPU seconds and throttled periods from the third period on."""
    # Emulated CPUs share one host thread. They have a constant speed only if none of them is idle.
    spin = ("chrt", "--idle", "0", "sh", "-c", "echo 0 > /sys/fs/cgroup/cgroup.procs; while :; do :; done")
    fillers = [subprocess.Popen(["taskset", "-c", str(cpu), *spin]) for cpu in range(os.cpu_count())]
    for worker in workers:
        os.kill(worker.pid, signal.SIGCONT)
    time.sleep(PERIOD_SECONDS)
    readings = []
    for _ in range(samples + 1):
        time.sleep(PERIOD_SECONDS)
        readings.append([worker.read() for worker in workers])
    for worker in workers:
        os.kill(worker.pid, signal.SIGSTOP)
    for filler in fillers:
        filler.kill()
        filler.wait()
    return readings


def measure():
    install_unit(
        f'cpuManagerPolicy: static\nreservedSystemCPUs: "0"\nenforcement: {{periodSeconds: {PERIOD_SECONDS}}}\n'
    )
    sh("tar", "-xf", str(JOB / f"{BASELINE}.tar"), "-C", "/opt")
    sh("systemctl", "start", "pinfold")
    program = Path("/opt/pinfold/bin/pinfold")
    current = program.read_text()
    samples, seen = json.loads((JOB / "samples.json").read_text()), {}
    for name, (limit, exclusive, count) in PODS.items():
        budget = {"cpu": str(limit), "memory": "256Mi"}
        shared = {f"shared-{number}": {} for number in range(count)}
        manifest(
            name,
            {"requests": budget, "limits": budget},
            {"main": {"limits": {"cpu": str(exclusive), "memory": "64Mi"}}, **shared},
        )
        until(lambda name=name: pod(name), "the admission")
        workers = [Worker(name, "main", 1), *(Worker(name, container, 5) for container in shared)]
        for side, text in (
            (BASELINE, current.replace("PYTHONPATH=", f"PYTHONPATH=/opt/{BASELINE}:")),
            ("pinfold", current),
        ):
            program.write_text(text)
            sh("systemctl", "restart", "pinfold")
            seen[f"{name} one {side}"] = measure_busy(workers[:2], samples)
            seen[f"{name} all {side}"] = measure_busy(workers, samples)
        for worker in workers:
            os.kill(worker.pid, signal.SIGKILL)
        Path(f"/etc/pinfold/manifests/{name}.json").unlink()
    return seen


if __name__ == "__main__":
    run_steps([measure], [])
