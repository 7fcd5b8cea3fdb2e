"""The inside of the container: an agent with 8 CPUs for pins, in the shipped unit, beside a real systemd."""

import json
import subprocess
import sys
import time
import traceback
from contextlib import suppress
from pathlib import Path

from pinfold.commands.pin.clients import HostClients
from pinfold.commands.pin.pinning import pin_workload
from pinfold.commands.pin.unpinning import unpin_workload
from pinfold.daemon.control.client import ControlClient
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.errors import AgentError
from pinfold.model.quantity import Quantity

UNITS, MANIFESTS, RUNS = Path("/etc/systemd/system"), Path("/etc/pinfold/manifests"), Path("/out/runs")
SOURCE = Path(__file__).resolve().parents[3]
PINFOLD = (sys.executable, "-P", str(Path(__file__).with_name("launcher.py")))
# Each start of a service adds a line to its file in RUNS.
DAEMON = f"ExecStart=/bin/sh -c 'echo >> {RUNS}/%n; exec sleep infinity'"
JOB = f"Type=oneshot\nExecStart=/bin/sh -c 'echo >> {RUNS}/%n'"
CLIENTS = HostClients(ControlClient(Path("/run/pinfold/control.sock")), SystemdBus(), forbids_realtime=lambda: False)


def run(*command):
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)


def systemctl(*arguments):
    return run("systemctl", *arguments)


def pinfold(*arguments):
    done = run(*PINFOLD, *arguments)
    return " ".join(f"{done.stdout} (exit {done.returncode})".split())


def until(condition, what):
    deadline = time.monotonic() + 30
    while True:
        with suppress(AgentError):
            if result := condition():
                return result
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.02)


def write_unit(name, unit="", body="", *, enabled=False):
    section = name.rpartition(".")[2].capitalize()
    text = f"[Unit]\n{unit}\n" + (f"[{section}]\n{body}\n" if body else "")
    (UNITS / name).write_text(text + "[Install]\nWantedBy=multi-user.target\n" * enabled)
    if enabled:
        (UNITS / "multi-user.target.wants").mkdir(exist_ok=True)
        (UNITS / "multi-user.target.wants" / name).symlink_to(UNITS / name)


def write_queue(name, quota):
    free = {"quota": -1, "limit": -1}
    resources = {"cpu": {"quota": quota * 1000, "limit": -1, "overQuotaWeight": 1}, "memory": free, "gpu": free}
    queue = {"apiVersion": "scheduling.run.ai/v2", "kind": "Queue", "metadata": {"name": name}}
    Path(f"/etc/pinfold/{name}.json").write_text(json.dumps(queue | {"spec": {"resources": resources}}))
    return f"/etc/pinfold/{name}.json"


def configure():
    MANIFESTS.mkdir()
    RUNS.mkdir()
    machine = Path("/etc/pinfold/machine")
    machine.mkdir()
    (machine / "run").symlink_to("/run")
    for name in ("sys", "proc"):
        (machine / name).symlink_to(SOURCE / "fixtures/sysfs/two-socket-smt" / name)
    objects = [write_queue("prod", 8), write_queue("research", 0)]
    config = {
        "cpuManagerPolicy": "static",
        "reservedSystemCPUs": "0-23",
        "node": {"root": str(machine)},
        "sources": {"manifests": {"path": str(MANIFESTS)}},
        "queues": {"enabled": True, "objects": objects, "reclaim": True, "settleSeconds": 0},
    }
    Path("/etc/pinfold/config.yaml").write_text(json.dumps(config))


def install():
    configure()
    shipped = (SOURCE / "systemd/pinfold.service").read_text().replace("Group=pinfold", "")
    (UNITS / "pinfold.service").write_text(shipped.replace("/opt/pinfold/bin/pinfold", " ".join(PINFOLD)))
    (UNITS / "pinfold.service.d").mkdir(exist_ok=True)
    settings = f"Environment=PYTHONPATH={SOURCE}:{SOURCE}/agent:/packages\nRuntimeDirectory=controllers\nRestartSec=0"
    (UNITS / "pinfold.service.d/test.conf").write_text(f"[Service]\n{settings}\n")
    systemctl("daemon-reload")
    assert systemctl("enable", "--now", "pinfold").returncode == 0, run("journalctl", "-u", "pinfold").stdout


def status():
    return CLIENTS.agent.call("status", {})


def pin(name, cpu, queue="research", *, preemptible=True):
    limits = {"cpu": Quantity.parse(str(cpu))}
    try:
        return "\n".join(pin_workload(CLIENTS, name, limits, container=False, queue=queue, preemptible=preemptible))
    except AgentError as error:
        return f"error: {error}"


def unpin(name):
    return "\n".join(unpin_workload(CLIENTS, name, container=False))


def request(name, cpu):
    """Add a pod of the queue `prod`, or with 0 CPUs delete it."""
    path = MANIFESTS / f"{name}.json"
    container = {"name": "main", "image": "none", "resources": {"limits": {"cpu": str(cpu), "memory": "64Mi"}}}
    metadata = {"name": name, "labels": {"kai.scheduler/queue": "prod"}}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}
    if cpu:
        path.with_name(".new").write_text(json.dumps(pod))
        path.with_name(".new").rename(path)
    else:
        path.unlink(missing_ok=True)


def read_states(names):
    rows = systemctl("list-units", "--all", "--plain", "--no-legend").stdout.splitlines()
    states = {row.split()[0]: row.split()[2] for row in rows}
    return {name: states.get(name, "inactive") for name in names}


def count_runs(names):
    return {name: len(path.read_text()) if (path := RUNS / name).exists() else 0 for name in names}


def wait_for_systemd(names):
    """Return the states of these units once no job is left, and two readings are equal."""
    readings = [None]

    def is_stable():
        readings.append(None if CLIENTS.systemd.list_jobs() else (read_states(names), count_runs(names)))
        return readings[-1] is not None and readings[-1] == readings[-2]

    until(is_stable, "systemd's jobs")
    return readings[-1][0]


def settle(names=()):
    """Let the agent finish its steps, and return the states of these units."""

    def is_done():
        CLIENTS.agent.call("look", {})
        return all(eviction["phase"] != "stopping" for eviction in status()["evictions"])

    until(is_done, "the agent")
    return wait_for_systemd(names)


def list_problems():
    return [problem for problem in status()["problems"] if "directly" not in problem]  # the controllers are simulated


def run_steps(boots):
    """Run the steps of this boot, and add their results to /out/results.json."""
    path = Path("/out/results.json")
    results = json.loads(path.read_text()) if path.exists() else {}
    for step in boots[bool(results)]:
        try:
            results[step.__name__] = step()
        except Exception:  # noqa: BLE001 - the test reports it
            results[step.__name__] = {"error": traceback.format_exc() + run("journalctl", "-n60").stdout}
            break
    path.write_text(json.dumps(results))
