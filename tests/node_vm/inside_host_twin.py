"""Guest steps for `test_isolcpus.py`: ordinary services on a host, from before the package's installation until its removal.

Each step returns a snapshot for `tests.twin`. The first snapshot shows the host without pinfold.
"""

import json
import os
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, run_block, sh, status, until
from tests.node_vm.inside_package import SLEEP, UNITS, allow_for_emulation, is_host_isolated
from tests.twin.kernel import read_cgroup

SERVICES = {
    "plain.service": f"ExecStart={SLEEP}",
    "taskset.service": f"ExecStart=taskset -c 2 {SLEEP}",
    "numactl.service": f"ExecStart=numactl --cpunodebind=1 {SLEEP}",
    "narrow.service": f"ExecStart={SLEEP}\nCPUAffinity=1",
    "wide.service": f"ExecStart={SLEEP}\nCPUAffinity=3-7",
    "nice.service": f"ExecStart={SLEEP}\nNice=5\nCPUSchedulingPolicy=idle",
    "limited.service": f"ExecStart={SLEEP}\nMemoryMax=100M",
    "pinned.service": f"ExecStart={SLEEP}",
}
STARTED: dict[str, str] = {}  # the PID of each service after the test has last started it


def show_services() -> dict[str, dict[str, str]]:
    names = "--property=Id,MainPID,ActiveState,SubState,Result,ControlGroup,DropInPaths"
    blocks = sh("systemctl", "show", names, *SERVICES)["said"].strip().split("\n\n")
    units = (dict(line.split("=", 1) for line in block.splitlines()) for block in blocks)
    return {unit.pop("Id"): unit for unit in units}


def restart(*names: str) -> dict[str, Any]:
    """Restart services, and wait until `taskset` and `numactl` have run their commands or failed."""

    def is_settled(pid: str) -> bool:
        return pid == "0" or Path(f"/proc/{pid}/comm").read_text() == "sleep\n"

    def read_pids() -> dict[str, str] | None:
        pids = {name: unit["MainPID"] for name, unit in show_services().items() if name in names}
        return pids if all(map(is_settled, pids.values())) else None

    done = sh("systemctl", "restart", *names)
    STARTED.update(until(read_pids, "the services"))
    return done


def snapshot(*ran: dict[str, Any]) -> dict[str, Any]:
    found = {name: read_cgroup(CGROUP / name) for name in ("init.scope", "system.slice")}
    for name, unit in show_services().items():
        pid = unit.pop("MainPID")
        found[name] = {**unit, "is the same process": str(pid == STARTED[name])}
        if pid != "0":
            group = Path(f"/proc/{pid}/cgroup").read_text().strip().removeprefix("0::/")
            found[name] |= read_cgroup(CGROUP / group)
            found[name]["cgroup"] = group
            found[name]["nice"] = str(os.getpriority(os.PRIO_PROCESS, int(pid)))
            found[name]["scheduling policy"] = str(os.sched_getscheduler(int(pid)))
    return {"ran": list(ran), "snapshot": found}


def host_before() -> Any:
    for name, text in SERVICES.items():
        (UNITS / name).write_text(f"[Service]\n{text}\n")
    return snapshot(restart(*SERVICES))


def host_installed() -> Any:
    allow_for_emulation()
    done = sh("dpkg", "--install", str(next(JOB.glob("pinfold_*.deb"))), seconds=900)
    return {**snapshot(done), "doctor": json.loads(sh("pinfold", "doctor", "-o", "json")["said"])["findings"]}


def host_pinned() -> Any:
    """Three CPUs fit only into the NUMA node that two of the services use."""
    ran = [sh("pinfold", "pin", "pinned", "--cpu", "3", "--memory", "64Mi"), restart("pinned.service")]
    until(lambda: status()["hostIsolation"]["cpus"] and is_host_isolated(), "the other services to leave")
    return {**snapshot(*ran), "exclusive": status()["pods"][0]["containers"][0]["cpus"]}


def host_isolated() -> Any:
    Path("/etc/pinfold/config.d/isolation.yaml").write_text("enforcement: {hostIsolation: true}\n")
    done = run_block("systemctl kill --signal=HUP --kill-who=main pinfold")
    until(lambda: "interrupts" in status()["hostIsolation"]["parts"] and is_host_isolated(), "host isolation")
    return snapshot(done)


def host_restarted() -> Any:
    done = restart(*SERVICES)
    until(is_host_isolated, "host isolation")
    return snapshot(done)


def host_removed() -> Any:
    return snapshot(sh("dpkg", "--purge", "pinfold", seconds=900))


def host_restarted_after_removal() -> Any:
    seen = snapshot(restart(*SERVICES))
    sh("systemctl", "stop", *SERVICES)
    for name in SERVICES:
        (UNITS / name).unlink()
    return seen


STEPS = (
    *(host_before, host_installed, host_pinned, host_isolated, host_restarted, host_removed),
    host_restarted_after_removal,
)
