"""Guest steps for the benchmark `budget`: multi-threaded programs in the shared containers of a pod with a CPU limit."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

from tests.node_vm.guest import JOB, install_unit, run_steps, sh, until
from tests.node_vm.inside import manifest, pod, scope_of

PERIOD_SECONDS = 10
BASELINE = "the previous release"
PREVIOUS_TREE = Path("/opt/previous")
THREADS = 5
# the pod's limit, its exclusive CPUs, and its shared containers
PODS = {"loader": (5, 1, 4), "example": (4, 2, 2), "small": (2, 1, 3)}
# In a pod with a limit of 6 and one exclusive CPU: how many containers take turns, and each thread's CPU seconds in a turn.
TURNS = ((3, 1), (2, 10))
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

    def read_cpu_seconds(self):
        return self.read()[1]

    def read_quota(self):
        quota, period = (self.group / "cpu.max").read_text().split()
        return int(quota) / int(period)


@contextmanager
def steady_cpus():
    """Emulated CPUs share one host thread. They have a constant speed only if none of them is idle."""
    spin = ("chrt", "--idle", "0", "sh", "-c", "echo 0 > /sys/fs/cgroup/cgroup.procs; while :; do :; done")
    fillers = [subprocess.Popen(["taskset", "-c", str(cpu), *spin]) for cpu in range(os.cpu_count())]
    yield
    for filler in fillers:
        filler.kill()
        filler.wait()


@contextmanager
def running(workers):
    for worker in workers:
        os.kill(worker.pid, signal.SIGCONT)
    yield
    for worker in workers:
        os.kill(worker.pid, signal.SIGSTOP)


@contextmanager
def start_pod(name, limit, exclusive, count):
    """Yield the programs of a new pod, beginning with that of its exclusive container."""
    budget = {"cpu": str(limit), "memory": "256Mi"}
    shared = {f"shared-{number}": {} for number in range(count)}
    main = {"limits": {"cpu": str(exclusive), "memory": "64Mi"}}
    manifest(name, {"requests": budget, "limits": budget}, {"main": main, **shared})
    until(lambda: pod(name), "the admission")
    workers = [Worker(name, "main", 1), *(Worker(name, container, THREADS) for container in shared)]
    yield workers
    for worker in workers:
        os.kill(worker.pid, signal.SIGKILL)
    Path(f"/etc/pinfold/manifests/{name}.json").unlink()


def restart_agent(side):
    """Run the agent of BASELINE, or else today's."""
    program = Path("/opt/pinfold/bin/pinfold")
    text = program.read_text().replace(f"{PREVIOUS_TREE}:", "")
    if side == BASELINE:
        text = text.replace("PYTHONPATH=", f"PYTHONPATH={PREVIOUS_TREE}:")
    program.write_text(text)
    from pinfold import __version__  # importable only after `run_steps` has started

    version = sh("pinfold", "--version")["said"].split()[1]
    assert (version == __version__) == (side != BASELINE), f"{side} runs {version}"
    sh("systemctl", "restart", "pinfold")


def start_baseline():
    """Run the agent of BASELINE without a state, because it cannot read today's. No pod may exist."""
    sh("systemctl", "stop", "pinfold")
    for path in Path("/var/lib/pinfold").glob("pinfold_state*"):
        path.unlink()
    restart_agent(BASELINE)


def read_sample_count():
    return json.loads((JOB / "samples.json").read_text())


def measure_busy(workers):
    """Run these programs, and sample each one's blocks, CPU seconds and throttled periods from the third period on."""
    readings = []
    with steady_cpus(), running(workers):
        time.sleep(PERIOD_SECONDS)
        for _ in range(read_sample_count() + 1):
            time.sleep(PERIOD_SECONDS)
            readings.append([worker.read() for worker in workers])
    return readings


def measure_turns(workers, cpu_seconds):
    """Run these programs one after another, and return the seconds that each turn took for this CPU time per thread."""
    durations = []
    order = cycle(workers)
    while sum(durations) < read_sample_count() * PERIOD_SECONDS:
        worker = next(order)
        began, before = time.monotonic(), worker.read_cpu_seconds()
        with running([worker]):
            while (used := (worker.read_cpu_seconds() - before) / THREADS) < cpu_seconds:
                time.sleep(0.05)
            durations.append((time.monotonic() - began) * cpu_seconds / used)
    return durations


def install():
    install_unit(
        f'cpuManagerPolicy: static\nreservedSystemCPUs: "0"\nenforcement: {{periodSeconds: {PERIOD_SECONDS}}}\n'
    )
    PREVIOUS_TREE.mkdir()
    sh("tar", "-xf", str(JOB / "previous.tar"), "-C", str(PREVIOUS_TREE), "--strip-components=1")
    sh("systemctl", "start", "pinfold")


def turns():
    seen = {}
    start_baseline()
    with start_pod("turns", 6, 1, 3) as (_, *shared):

        def measure(side):
            for count, seconds in TURNS:
                seen[f"{count} {side}"] = measure_turns(shared[:count], seconds)

        for side in BASELINE, "pinfold":
            restart_agent(side)
            measure(side)
        with running(shared):
            until(lambda: shared[0].read_quota() < 2, "a lowered quota")
            sh("systemctl", "stop", "pinfold")
        seen["quotas after a stop"] = [worker.read_quota() for worker in shared]
        sh("systemctl", "start", "pinfold")
        assert sh("pinfold", "release", "--apply")["code"] == 0
        measure("released")
    return seen


def busy():
    seen = {}
    for name, shape in PODS.items():
        start_baseline()
        with start_pod(name, *shape) as workers:
            for side in BASELINE, "pinfold":
                restart_agent(side)
                seen[f"{name} one {side}"] = measure_busy(workers[:2])
                seen[f"{name} all {side}"] = measure_busy(workers)
    return seen


if __name__ == "__main__":
    run_steps([install, busy, turns], [])
