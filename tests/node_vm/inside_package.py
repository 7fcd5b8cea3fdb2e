"""Guest steps for `test_isolcpus.py`: the Debian package from `apt install` to `apt purge`, beside running services."""

import json
import os
import re
from pathlib import Path
from typing import Any

from tests.node_vm.guest import CGROUP, JOB, guide_blocks, properties, run_block, sh, status, until
from tests.node_vm.inside import allocations, manifest, pod, scope_of

UNITS = Path("/etc/systemd/system")
CONFIG = Path("/etc/pinfold/config.yaml")
SLEEP = "/bin/sleep infinity"
SERVICES = {
    "db.service": f"[Service]\nExecStart={SLEEP}\nMemoryMax=200M\n",
    "db.service.d/override.conf": "[Service]\nNice=1\n",
    "orphan.service": f"[Service]\nExecStart={SLEEP}\n",
    "other.service": f"[Service]\nExecStart={SLEEP}\n",
    "by-hand.service": f"[Service]\nExecStart={SLEEP}\nCPUAffinity=0\n",
    "batch.service": f"[Unit]\nRequires=pinfold.service\n[Service]\nExecStart=pinfold exec batch main -- {SLEEP}\n",
    "indexer.service": f"[Service]\nExecStart={SLEEP}\n",
    "search.service": f"[Unit]\nRequires=indexer.service\nAfter=indexer.service\n[Service]\nExecStart={SLEEP}\n",
}
EVICTED = ("indexer", "search")
# The files of apt, dpkg and the journal, and the backups that every change of a group leaves.
NOT_COMPARED = re.compile(
    r"/(root|tmp|var/(tmp|log|cache|lib/(apt|dpkg))|run/(log|lock|udev|systemd/(?!system\.control)))|/etc/(group|gshadow)-"
)
FILES: set[str] = set()
PIDS: dict[str, int] = {}


def list_files() -> set[str]:
    """Return every path with its type, mode, size and link target, and the checksum of each file in /etc."""
    details = ("-type", "d", "-printf", r"%p %m\n", "-o", "-printf", r"%p %y %m %s %l\n")
    lines = sh("find", "/", "/run", "-xdev", *details)["said"].splitlines()
    sums = sh("find", "/etc", "-type", "f", "-exec", "md5sum", "{}", "+")["said"].splitlines()
    return {line for line in (*lines, *(f"{each[34:]} {each[:32]}" for each in sums)) if not NOT_COMPARED.match(line)}


def describe_units() -> dict[str, Any]:
    """Return the units and unit files, and the settings and cgroups of the test's services."""
    listed = sh("systemctl", "list-units", "--type=service,slice,scope", "--plain", "--no-legend")["said"]
    files = sh("systemctl", "list-unit-files", "--no-legend", "pinfold*", "*.slice")["said"]
    names = "--property=Slice,ControlGroup,DropInPaths,MemoryMax,CPUQuotaPerSecUSec,AllowedCPUs,ActiveState"
    return {
        # On Debian 13, Podman's DHCP proxy exits when it is idle.
        "units": [line.split()[0] for line in listed.splitlines() if "netavark" not in line],
        "unit files": [line.split() for line in files.splitlines() if " transient " not in line],
        "services": sh("systemctl", "show", names, "db", "orphan", "other")["said"].splitlines(),
    }


def host_settings() -> dict[str, str]:
    """Return the CPUs of IRQs, workqueues and top-level units."""
    paths = [Path("/sys/devices/virtual/workqueue/cpumask"), *Path("/proc/irq").glob("*/smp_affinity_list")]
    found = {str(path): path.read_text().strip() for path in (*paths, Path("/proc/irq/default_smp_affinity"))}
    for unit in ("system.slice", "init.scope"):
        path = CGROUP / unit / "cpuset.cpus.effective"
        found[unit] = (path if path.exists() else CGROUP / path.name).read_text().strip()
    return found


def workloads() -> dict[str, Any]:
    """Return the CPUs that each workload's process may use, and the limits of all cgroups above the process."""
    found = {}
    for name, pid in PIDS.items():
        group = Path(Path(f"/proc/{pid}/cgroup").read_text().strip().removeprefix("0::/"))
        levels = [CGROUP / each for each in (group, *group.parents)]
        cpusets = (path for level in levels if (path := level / "cpuset.cpus.effective").exists())
        found[name] = {"pid": pid, "cpus": parse_cpus(next(cpusets).read_text())}
        for file in ("cpu.max", "memory.max"):
            values = (path.read_text().strip() for level in levels if (path := level / file).exists())
            found[name][file] = sorted({value for value in values if not value.startswith("max")})
    return found


def parse_cpus(text: str) -> list[int]:
    from pinfold.model.cpuset import CPUSet

    return list(CPUSet.parse(text.strip()))


def agent() -> dict[str, Any]:
    files = (*Path("/etc/pinfold").rglob("*"), *UNITS.glob("*.d/*"), *Path("/etc/systemd/system.control").glob("*/*"))
    return {
        **properties("pinfold", "ActiveState", "MainPID"),
        "pods": [(each["name"], each["containers"][0]["cpus"]) for each in allocations()],
        "files": {str(path): path.read_text() for path in files if path.is_file()},
        "workloads": workloads(),
        "host": host_settings(),
        "problems": status()["problems"],
    }


def is_host_isolated() -> bool:
    """An idle IRQ stays pending until it fires."""
    parts = status()["hostIsolation"]["parts"]
    return all(
        part["state"] == "isolated" or (name == "interrupts" and part["pending"]) for name, part in parts.items()
    )


def affinity_of_unit_pinned_by_hand() -> list[int]:
    return sorted(os.sched_getaffinity(int(properties("by-hand", "MainPID")["MainPID"])))


def read_evicted_states() -> list[str]:
    return sh("systemctl", "is-active", *EVICTED)["said"].split()


def allow_for_emulation() -> None:
    """Prepare the next installation of the package for slow CPUs."""
    (UNITS / "pinfold.service.d").mkdir()
    (UNITS / "pinfold.service.d/emulated.conf").write_text("[Service]\nTimeoutStartSec=600\nTimeoutStopSec=5\n")


def package_before() -> Any:
    Path("/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
    for name, text in SERVICES.items():
        (UNITS / name).parent.mkdir(exist_ok=True)
        (UNITS / name).write_text(text)
    sh("systemctl", "start", "db", "orphan", "other", "by-hand", *EVICTED)
    FILES.update(list_files())
    allow_for_emulation()
    run_block(guide_blocks("queues")[0].replace("$PWD/", "").replace("try/", "/etc/pinfold/"))
    return {**describe_units(), "host": host_settings()}


def package_install() -> Any:
    Path("/root/pinfold_first.deb").symlink_to(next(JOB.glob("pinfold_*.deb")))
    ran = [run_block(each, seconds=900) for each in guide_blocks("2. Install the package")]
    seen = {"ran": ran, "ready": status()["ready"], "by hand": affinity_of_unit_pinned_by_hand()}
    return seen | properties("pinfold", "ActiveState", "UnitFileState")


def package_pin() -> Any:
    """Make every kind of change that a removal must undo."""
    CONFIG.write_text(CONFIG.read_text().replace("#hostIsolation", "hostIsolation"))
    manifest("batch", {}, {"main": {"limits": {"cpu": "1", "memory": "64Mi"}}})
    commands = (
        "systemctl kill --signal=HUP --kill-who=main pinfold",
        "pinfold pin db --cpu 1 --memory 128Mi",
        "pinfold pin orphan --cpu 500m --memory 64Mi",
        "pinfold pin --container box --cpu 1 --memory 64Mi",
        "pinfold pin indexer --cpu 1 --memory 64Mi --queue research --preemptible",
        # the drop-in as 0.4.0 wrote it
        "sed -i '/^.Unit.$/d; /^AssertPathExists=/d' /etc/systemd/system/indexer.service.d/zz-pinfold.conf",
        "pinfold host-services --apply",
        "systemctl daemon-reload",
        "systemctl restart db orphan indexer",
        f"systemd-run --unit=box --slice=pinfold-pin.box.slice {SLEEP}",
        "systemctl restart batch",
    )
    ran = [run_block(command) for command in commands]
    until(lambda: pod("db")["containers"][0]["enforcement"] == "applied", "the restarted service")
    PIDS.update({name: int(properties(name, "MainPID")["MainPID"]) for name in ("db", "orphan", "box", "other")})
    until(lambda: pod("batch"), "the pod")
    procs = scope_of("batch", "main") / "cgroup.procs"
    PIDS["batch"] = int(until(lambda: procs.read_text().split()[1:], "the command of the job")[-1])
    until(is_host_isolated, "host isolation")
    return {"ran": ran, **agent()}


def package_upgrade() -> Any:
    Path("/root/pinfold_first.deb").unlink()
    Path("/root/pinfold_newer.deb").symlink_to(JOB / "newer.deb")
    ran = [run_block(each, seconds=900) for each in guide_blocks("Upgrade the Debian package")]
    until(is_host_isolated, "host isolation")
    # What 'pinfold*' matches besides the agent, whose stop would end batch.service.
    pattern = {**sh("systemctl", "stop", "pinfold*.slice", "pinfold*.scope"), "states": read_evicted_states()}
    version = sh("dpkg-query", "-Wf", "${Version}", "pinfold")["said"]
    return {"ran": ran, **agent(), "version": version, "pattern": pattern}


def package_evict() -> Any:
    """Request two CPUs, which are free only without the service that 0.4.0 has pinned."""
    metadata = {"name": "urgent", "labels": {"kai.scheduler/queue": "prod"}}
    container = {"name": "main", "image": "none", "resources": {"limits": {"cpu": "2", "memory": "64Mi"}}}
    urgent = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}}
    Path("/etc/pinfold/urgent.json").write_text(json.dumps(urgent))
    Path("/etc/pinfold/urgent.json").rename("/etc/pinfold/manifests/urgent.json")
    until(lambda: pod("urgent"), "the reclaim")
    codes = [sh("systemctl", "start", name)["code"] for name in EVICTED]
    return {"codes": codes, "states": read_evicted_states(), **properties("indexer", "AssertResult")}


def package_remove() -> Any:
    # systemd would thaw or continue a suspended agent. With this signal, the agent does not stop until it is killed.
    (UNITS / "pinfold.service.d/hung.conf").write_text("[Service]\nKillSignal=SIGCONT\n")
    sh("systemctl", "daemon-reload")
    CONFIG.write_text("sources: [\n")
    for state in Path("/var/lib/pinfold").glob("pinfold_state*"):
        state.write_text("damaged")
    Path("/etc/pinfold/manifests/pin-orphan.yaml").unlink()
    ran = [run_block(guide_blocks("Remove the Debian package")[0])]
    left = sorted(os.path.relpath(path, "/etc/pinfold") for path in Path("/etc/pinfold").rglob("*"))
    seen = {"ran": ran, "workloads": workloads(), "host": host_settings(), "pinfold": left}
    seen["evicted"] = read_evicted_states()
    ran += [sh("systemctl", "daemon-reload"), sh("systemctl", "restart", *EVICTED)]
    return seen | {"restarted": read_evicted_states(), **properties("indexer", "DropInPaths", "Slice")}


def package_purge() -> Any:
    ran = [run_block(guide_blocks("Remove the Debian package")[1])]
    by_hand = affinity_of_unit_pinned_by_hand()
    ran += [sh("systemctl", "stop", "box", "batch"), sh("systemctl", "restart", "db", "orphan", "other")]
    until(lambda: not Path(f"/proc/{PIDS['batch']}").exists(), "the end of the job")
    seen = {"ran": ran, **describe_units(), "by hand": by_hand, "changed files": sorted(FILES ^ list_files())}
    sh("systemctl", "stop", "pinfold.slice", "by-hand")
    (UNITS / "by-hand.service").unlink()
    return seen


STEPS = (package_before, package_install, package_pin, package_upgrade, package_evict, package_remove, package_purge)
