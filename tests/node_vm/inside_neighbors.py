"""Guest steps for `test_neighbors.py`: unpinned programs beside the pins of the Debian package, through two reboots.

After each change, the twins' slice gets the CPUs that should remain, with `AllowedCPUs=`.
"""

import os
import re
import socket
import time
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, allow_slow_passes, find_cgroups, properties, run_steps, sh, status, until
from tests.node_vm.inside import manifest
from tests.node_vm.inside_default_isolation import RECORD
from tests.node_vm.inside_package import allow_for_emulation
from tests.node_vm.inside_services import pinfold
from tests.programs.neighbors import NEIGHBORS, TWIN_SLICE, TWINS, UNITS, install_neighbors, write_unit

PROGRAMS = [each.name for each in (*NEIGHBORS, *TWINS)]
PROGRAM, HUNG = Path("/usr/bin/pinfold"), UNITS / "pinfold.service.d/hung.conf"
PIN_CPUS = JOB / "out/pinned"
SLEEP = "ExecStart=/bin/sleep infinity"
# No text shows that this program needs its CPU.
BINDER = 'ExecStart=/usr/bin/python3 -S -c "import os, time; os.sched_setaffinity(0, [{cpu}]); time.sleep(1e6)"'
WITH_BOUND_THREAD = (
    'ExecStart=/usr/bin/python3 -S -c "import os, threading, time; os.sched_setaffinity(0, os.sched_getaffinity(0)); '
    'threading.Thread(target=lambda: (os.sched_setaffinity(0, [max(os.sched_getaffinity(0))]), time.sleep(1e6))).start()"'
)


def run(*command: str) -> str:
    done = sh(*command, seconds=900)
    assert done["code"] == 0, (command, done)
    return str(done["said"])


def pin(*arguments: str) -> str:
    done = pinfold(*arguments)
    assert not done["error"], done
    return done["said"]


def format_cpus(cpus: set[int]) -> str:
    return ",".join(map(str, sorted(cpus)))


def read_threads(name: str) -> dict[int, list[int]]:
    """Return the affinity of each thread of a service, by ID."""
    groups = find_cgroups(f"{name}.service")
    threads = [int(each) for group in groups for each in (group / "cgroup.threads").read_text().split()]
    return {thread: sorted(os.sched_getaffinity(thread)) for thread in threads}


def read_cpuset(cgroup: str) -> set[int]:
    ranges = [each.split("-") for each in (CGROUP / cgroup / "cpuset.cpus.effective").read_text().strip().split(",")]
    return {cpu for each in ranges for cpu in range(int(each[0]), int(each[-1]) + 1)}


def read_pin(name: str) -> set[int]:
    return read_cpuset(f"pinfold.slice/pinfold-pin.{name}.slice")


def wait_for_programs() -> None:
    def ask(program: Any) -> bool:
        with socket.create_connection(("127.0.0.1", program.port), timeout=30) as connection:
            program.ask(connection)
        return True

    for program in (*NEIGHBORS, *TWINS):
        until(lambda program=program: ask(program), program.name)
    for name in ("nginx", "plain-nginx"):  # a worker changes its title after it has bound itself
        until(lambda name=name: count_workers(name) == os.cpu_count(), f"the workers of {name}")


def count_workers(name: str) -> int:
    return sum("worker process" in Path(f"/proc/{pid}/cmdline").read_text() for pid in read_threads(name))


def look(pinned: set[int]) -> dict[str, Any]:
    """Return the programs' threads. Each program must answer."""
    wait_for_programs()
    return {
        "pinned": sorted(pinned),
        "threads": {name: sorted(read_threads(name).values()) for name in PROGRAMS},
        "failed": run("systemctl", "list-units", "--failed", "--plain", "--no-legend"),
        "restarts": set(re.findall(r"\d+", run("systemctl", "show", "--property=NRestarts", *PROGRAMS))) != {"0"},
    }


def confine_twins(pinned: set[int]) -> set[int]:
    remaining = set(range(8)) - pinned
    run("systemctl", "set-property", TWIN_SLICE, f"AllowedCPUs={format_cpus(remaining)}")
    return remaining


def observe(*pins: str, restart: bool = False) -> dict[str, Any]:
    """Wait until the other services have left these pins and no other CPU, and return the programs' threads."""
    pinned = {cpu for name in pins for cpu in read_pin(name)}
    remaining = confine_twins(pinned)
    until(lambda: read_cpuset("system.slice") == remaining, f"CPUs {remaining}")
    until(
        lambda: status().get("hostIsolation", {}).get("parts", {}).get("services", {}).get("state") != "pending",
        "a pass",
    )
    if restart:
        run("systemctl", "restart", *PROGRAMS)
    return look(pinned) | {"problems": status()["problems"]}


def pin_container(name: str, cpus: int) -> str:
    """Pin or resize a container, and start a process in it unless it has one."""
    said = pin("pin", "--container", name, "--cpu", str(cpus))
    if not read_threads(name):
        run("systemd-run", "--collect", f"--unit={name}", f"--slice=pinfold-pin.{name}.slice", "sleep", "infinity")
    return said


def unpin_container(name: str) -> None:
    run("systemctl", "stop", name)
    pin("unpin", "--container", name)
    until(lambda: not any(Path("/etc/systemd/system.control").glob(f"*.{name}.slice.d")), "the end of the slice")


def install() -> Any:
    install_neighbors()
    write_unit("db", WITH_BOUND_THREAD)
    allow_for_emulation()
    run("dpkg", "--unpack", str(next(JOB.glob("pinfold_*.deb"))))
    allow_slow_passes(Path("/usr/lib/pinfold/site-packages"))
    run("dpkg", "--configure", "pinfold")
    run("systemctl", "enable", "db", *PROGRAMS)
    return {"boot unit": properties("pinfold-boot", "ConditionResult", "ExecMainStartTimestampMonotonic")}


def started() -> Any:
    pin_container("big", 5)
    return observe("big", restart=True)


def shrunk() -> Any:
    pin_container("big", 1)
    return observe("big")


def grown() -> Any:
    return {"said": pin_container("big", 6), **observe("big")}


def unpinned() -> Any:
    run("systemctl", "restart", "pinfold")
    unpin_container("big")
    return {**observe(), **properties("nginx", "NeedDaemonReload")}


def command() -> Any:
    """Each command prints the CPUs of the other services at its start."""
    manifest("job", {}, {"main": {"limits": {"cpu": "4", "memory": "64Mi"}}})
    until(lambda: status()["pods"], "the pod")
    seen: dict[str, Any] = {"cpus": status()["pods"][0]["containers"][0]["cpus"], "during": []}
    for _ in range(2):
        seen["during"].append(run("pinfold", "exec", "job", "--", "cat", f"{CGROUP}/system.slice/cpuset.cpus").strip())
        seen |= observe()
    seen["status"] = status()
    Path("/etc/pinfold/manifests/job.json").unlink()
    until(lambda: not status()["pods"], "the end of the pod")
    return seen


def other_pin() -> Any:
    """HAProxy binds itself to one NUMA node, of which this pin needs a part."""
    observe(restart=True)
    return {"said": pin_container("big", 5), **observe("big")}


def failed_unit() -> Any:
    cpu = min(read_pin("big"))
    sh("systemd-run", "--unit=brief", "--wait", f"--property=CPUAffinity={cpu}", "false")
    time.sleep(10)  # for the agent to find the unit, which is a conflict while it starts
    until(lambda: "brief" not in str(status()["problems"]), "the end of the conflict")
    seen = observe("big")
    run("systemctl", "reset-failed", "brief")
    return seen


def last_cpu() -> Any:
    """Two units have one CPU left, which a second pin takes. They have their own slice, so the programs do not see it."""
    run("systemctl", "restart", "haproxy", "plain-haproxy")  # they have only that CPU too
    (cpu,) = set(range(2, 8)) - read_pin("big")
    write_unit("squeezed", f"Slice=own.slice\nAllowedCPUs=2-7\n{SLEEP}")
    write_unit("binder", f"Slice=own.slice\n{BINDER.format(cpu=cpu)}")
    run("systemctl", "enable", "--now", "squeezed", "binder")
    until(lambda: [*read_threads("binder").values()] == [[cpu]], "the binding")
    said = pin("pin", "db", "--cpu", "1")
    run("systemctl", "start", "db")
    return {"said": said, "cpu": cpu, **observe("big", "db"), **read_conflicts()}


def read_conflicts() -> dict[str, Any]:
    return {name: [*read_threads(name).values()] for name in ("squeezed", "binder")}


def before_boot() -> Any:
    """Replace the program with one that hangs."""
    PIN_CPUS.write_text(format_cpus(read_pin("big") | read_pin("db")))
    run("systemctl", "stop", "pinfold")
    PROGRAM.rename(PROGRAM.with_suffix(".real"))
    PROGRAM.write_text("#!/bin/sh\nexec sleep infinity\n")
    PROGRAM.chmod(0o755)
    HUNG.write_text("[Service]\nTimeoutStartSec=5\nRestart=no\n")


def measure_boot_unit() -> float:
    times = properties("pinfold-boot", "InactiveExitTimestampMonotonic", "InactiveEnterTimestampMonotonic")
    return (int(times["InactiveEnterTimestampMonotonic"]) - int(times["InactiveExitTimestampMonotonic"])) / 1e6


def hung_boot() -> Any:
    PROGRAM.with_suffix(".real").replace(PROGRAM)
    HUNG.unlink()
    unit = Path("/usr/lib/systemd/system/pinfold-boot.service").read_text()
    (UNITS / "pinfold-boot.service").write_text(unit.replace("KILL 30 ", "KILL 300 "))  # for emulated CPUs
    return {**look(set()), "seconds": measure_boot_unit()}


def booted() -> Any:
    pinned = set(map(int, PIN_CPUS.read_text().split(",")))
    return {**look(pinned), **read_conflicts(), "seconds": measure_boot_unit(), "problems": status()["problems"]}


def restarted() -> Any:
    seen = observe("big", "db", restart=True)
    run("systemctl", "disable", "--now", "squeezed", "binder")
    return seen


def bound_thread() -> Any:
    """The pinned service has a thread on its highest CPU, and then moves to the other NUMA node."""
    pin("unpin", "--container", "big")
    pin("pin", "db", "--cpu", "2", "--prefer", "numa-node=1")
    run("systemctl", "restart", "db")
    (thread,) = until(lambda: [each for each, cpus in read_threads("db").items() if len(cpus) == 1], "the binding")
    said = pin("pin", "db", "--cpu", "2", "--prefer", "numa-node=0")
    return {"thread": thread, "said": said, "restart": run("systemctl", "restart", "db"), **observe("db")}


def full_disk() -> Any:
    """Imitate a boot, after which only the agent isolates the host."""
    run("systemctl", "stop", "pinfold")
    RECORD.unlink()
    for group in CGROUP.glob("*/cpuset.cpus"):
        if group.parent.name in ("system.slice", "init.scope", "user.slice"):
            group.write_text("0-7")
    sh("sh", "-c", "fallocate --length 20G /filler; cat /dev/zero > /rest")
    is_full = sh("sh", "-c", "echo x > /var/lib/pinfold/probe")["code"] != 0
    run("systemctl", "start", "pinfold")
    remaining = set(range(8)) - read_pin("db")
    until(lambda: read_cpuset("system.slice") == remaining, "isolation")
    run("rm", "-f", "/filler", "/rest", "/var/lib/pinfold/probe")
    return {"is full": is_full, **observe("db", restart=True)}


def without_agent() -> Any:
    pin_container("big", 1)
    observe("big", "db")
    run("systemctl", "stop", "pinfold", "big")
    said = pin("unpin", "--container", "big")
    run(*re.findall(r"`(.*?)`", said)[0].split())
    return {"said": said, **observe("db")}


def removed() -> Any:
    run("dpkg", "--purge", "pinfold")
    confine_twins(set())
    return {**look(set()), "db": sorted(read_threads("db").values())}


if __name__ == "__main__":
    run_steps(
        [install, started, shrunk, grown, unpinned, command, other_pin, failed_unit, last_cpu, before_boot],
        [hung_boot],
        [booted, restarted, bound_thread, full_disk, without_agent, removed],
        with_program=False,
    )
