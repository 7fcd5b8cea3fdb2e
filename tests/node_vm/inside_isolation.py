"""Guest steps for `test_isolation.py`: `enforcement.hostIsolation` under the shipped unit.

The steps of `inside_default_isolation.py` run first.
"""

import os
import signal
import socket
import subprocess
import time
from pathlib import Path, PurePosixPath
from typing import Any

from tests.node_vm import inside_default_isolation
from tests.node_vm.guest import CGROUP, find_cgroups, install_unit, properties, run_steps, sh, status, until
from tests.node_vm.inside import manifest, pod, scope_of
from tests.node_vm.inside_default_isolation import RECORD
from tests.node_vm.inside_services import pinfold

CONFIG = 'cpuManagerPolicy: static\nreservedSystemCPUs: "0-1"\n'
KEY = Path("/etc/pinfold/config.d/isolation.yaml")
OFF = "enforcement: {hostIsolation: false}\n"
WORKQUEUES = Path("/sys/devices/virtual/workqueue/cpumask")
BUSY = ("sh", "-c", "while :; do :; done")
UNITS = Path("/etc/systemd/system")
SLEEP = "[Service]\nType=exec\nExecStart=/bin/sleep infinity\n"


def host() -> dict[str, str]:
    """Return every host setting that host isolation may change, each as a CPU list."""
    from pinfold.topology.sysfs.files import parse_mask

    groups = [CGROUP / name for name in ("init.scope", "system.slice", "admin.slice", "pinfold.slice")]
    found = {group.name: (group / "cpuset.cpus.effective").read_text().strip() for group in groups if group.exists()}
    for irq in Path("/proc/irq").glob("[0-9]*"):
        found[f"IRQ {irq.name}"] = (irq / "smp_affinity_list").read_text().strip()
    masks = {"default": Path("/proc/irq/default_smp_affinity"), "workqueues": WORKQUEUES}
    return found | {name: str(parse_mask(path.read_text())) for name, path in masks.items()}


def delivered() -> dict[str, str]:
    """Return the CPU to which the kernel delivers each IRQ."""
    paths = Path("/proc/irq").glob("[0-9]*/effective_affinity_list")
    return {f"IRQ {path.parent.name}": path.read_text().strip() for path in paths}


def call(method: str, **params: Any) -> Any:
    from pinfold.daemon.control.client import ControlClient

    return ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=60.0).call(method, params)


def settled() -> Any:
    def isolation() -> Any:
        found = status()["hostIsolation"]
        idle_irqs = found["parts"]["interrupts"]["pending"]  # they stay pending until they fire
        waiting = {name for name, part in found["parts"].items() if part["state"] == "pending"}
        return waiting <= ({"interrupts"} if idle_irqs else set()) and found

    return until(isolation, "a completed pass")


def set_key(*, on: bool) -> None:
    KEY.write_text("enforcement: {hostIsolation: true}\n" if on else OFF)
    call("reload")
    if on:
        settled()
    else:
        until(lambda: not RECORD.exists(), "the restore")


def irq_of(handler: str) -> str:
    return f"IRQ {next(Path('/proc/irq').glob(f'*/{handler}')).parent.name}"


def set_affinity(irq: str, cpus: str) -> None:
    Path("/proc/irq", irq.removeprefix("IRQ "), "smp_affinity_list").write_text(cpus)


def owner(seconds: float) -> dict[str, float]:
    """Return the CPU usage and the PSI `full` stall time of the pinned container, in percent.

    The kernel updates the usage on the container's CPU, which waits for the emulator's only thread while this CPU reads it.
    So the usage can be wrong by a time slice of 100 ms, and a bound of 1% needs much more than 10 s.
    """
    group = scope_of("db", "main")

    def counters() -> tuple[float, int, int]:
        usage = int((group / "cpu.stat").read_text().split()[1])
        return time.monotonic() * 1e6, usage, int((group / "cpu.pressure").read_text().rpartition("total=")[2])

    before = counters()
    time.sleep(seconds)
    wall, usage, full = (after - first for first, after in zip(before, counters(), strict=True))
    return {"share": round(100 * usage / wall, 2), "full": round(100 * full / wall, 2)}


def start() -> Any:
    install_unit(CONFIG)
    KEY.write_text(OFF)
    Path("/sys/bus/pci/devices/0000:00:03.0/remove").write_text("1")  # the random number generator, for `new_irq`
    Path("/etc/systemd/system/admin.slice").write_text("[Slice]\nAllowedCPUs=1-5\n")
    manifest("db", {}, {"main": {"limits": {"cpu": "1", "memory": "64Mi"}}})
    sh("systemctl", "daemon-reload")
    sh("systemd-run", "--slice=admin.slice", "sleep", "100000")
    done = sh("systemctl", "start", "pinfold")
    cpu = until(lambda: pod("db"), "the pod")["containers"][0]["cpus"]
    set_affinity(irq_of("virtio1"), cpu)
    sh("systemctl", "start", "pinfold.slice")
    return {**done, "cpu": cpu, "disk": irq_of("virtio1"), "host": host()}


def busy_service() -> Any:
    cpu = pod("db")["containers"][0]["cpus"]
    sh("systemd-run", "--unit=busy", "pinfold", "exec", "db", "main", "--", *BUSY)
    procs = scope_of("db", "main") / "cgroup.procs"
    until(
        lambda: any(Path("/proc", pid, "comm").read_text() == "sh\n" for pid in procs.read_text().split()), "the owner"
    )
    # A scope, because a service would keep its only CPU.
    noise = subprocess.Popen(["systemd-run", "--scope", "--unit=noise", "taskset", "--cpu-list", cpu, *BUSY])
    until(lambda: Path(f"/proc/{noise.pid}/comm").read_text() == "sh\n", "the noise")
    without = owner(seconds=5)
    set_key(on=True)
    isolated = owner(seconds=30)
    seen = {"without": without, "with": isolated, "host": host(), "status": status(), "delivered": delivered()}
    seen["noise"] = sorted(os.sched_getaffinity(noise.pid))
    sh("systemctl", "kill", procs.parent.name)
    sh("systemctl", "stop", "noise.scope")
    return {**seen, "text": sh("pinfold", "status")["said"]}


def first_instruction() -> Any:
    """Start a container immediately after its pod is admitted, as NRI does, and record the host's CPU settings."""
    from pinfold.daemon.control.client import PREPARE, ExecRequest
    from pinfold.enforcement.processes import Process

    process = Process.from_pid(subprocess.Popen(["sleep", "100000"]).pid)
    manifest("cache", {}, {"main": {"limits": {"cpu": "2", "memory": "64Mi"}}})
    call("look")
    grant = call(PREPARE, **ExecRequest("cache", "main", process.pid, process.started).encode())
    return {"cpus": grant["cpus"], "host": host(), "affinity": sorted(os.sched_getaffinity(process.pid))}


def daemon_reload() -> Any:
    """systemd resets the cpusets that were written directly, and the agent writes them again."""
    settled()
    before = host()
    sh("systemctl", "daemon-reload")
    admin = properties("admin.slice", "AllowedCPUs")["AllowedCPUs"]
    after = until(lambda: (now := host()) == before and now, "the values as before")
    return {"after": after, "admin": admin}


def new_irq() -> Any:
    before = host()
    Path("/sys/bus/pci/rescan").write_text("1")
    sh("modprobe", "virtio_rng")
    irq = until(lambda: irq_of("virtio2"), "its IRQ")
    return {"irq": irq, "is new": irq not in before, "cpus": host()[irq]}


def key_removed() -> Any:
    set_key(on=False)
    return {"host": host(), "status": status()}


def moved_irq() -> Any:
    """Move an IRQ onto the exclusive CPUs, as a driver might, and record how long the agent takes to move it off."""
    set_key(on=True)
    time.sleep(3.0)  # past the second check that follows a change, so that only the periodic one can notice it
    irq, began = irq_of("virtio2"), time.monotonic()
    set_affinity(irq, "0-7")
    until(lambda: host()[irq] != "0-7", "the correction", interval=1.0)
    return {"seconds": round(time.monotonic() - began, 1), "cpus": host()[irq]}


def release() -> Any:
    planned, done = call("release", apply=False), call("release", apply=True)
    seen = {"planned": planned, "done": done, "host": host(), "record": RECORD.exists()}
    call("pause", on=False)
    settled()
    return {**seen, "resumed": host()}


def key_removed_after_kill() -> Any:
    KEY.write_text(OFF)
    pid = properties("pinfold", "MainPID")["MainPID"]
    sh("systemctl", "kill", "--signal=KILL", "--kill-whom=main", "pinfold")
    killed = host()
    until(lambda: str(status()["agent"]["pid"]) != pid and not RECORD.exists(), "the next agent's restore")
    return {"killed": killed, "host": host()}


def write_units(files: dict[str, str]) -> None:
    for name, text in files.items():
        (UNITS / name).parent.mkdir(exist_ok=True)
        (UNITS / name).write_text(text)


def affinities(*names: str) -> dict[str, str]:
    """Return the CPU affinity of each service's process; "" if it has none."""
    from pinfold.model.cpuset import CPUSet

    found = {}
    for name in names:
        threads = inside_default_isolation.list_threads(name)
        found[name] = str(CPUSet.of(os.sched_getaffinity(threads[0]))) if threads else ""
    return found


def hand_pinned_units() -> Any:
    """Turn isolation on beside running and stopped units that are confined to the CPUs of the pods, and then off."""
    from pinfold.commands.doctor import _check_host_units
    from pinfold.config.load import load
    from pinfold.enforcement.cgroups.systemd.client import SystemdBus
    from pinfold.isolation.unit_settings import UnitReader, query_unit_settings
    from pinfold.model.cpuset import CPUSet

    db, cache = (pod(name)["containers"][0]["cpus"] for name in ("db", "cache"))
    first, second = CPUSet.parse(cache)
    files = {
        "aff.service": f"{SLEEP}CPUAffinity={db}\n",
        "allowed.service": f"{SLEEP}AllowedCPUs={first}\n",
        "spare.service": f"{SLEEP}CPUAffinity=3\n",
        "plain.service": SLEEP,
        "feed.service": f"[Service]\nExecStart=/usr/bin/taskset --cpu-list {db} sleep infinity\n",
        "rt.slice": "[Slice]\nAllowedCPUs=2-7\n",
        "rt-inner.slice": f"[Slice]\nAllowedCPUs={cache}\n",
        "inner.service": f"{SLEEP}Slice=rt-inner.slice\n",
        "outer.service": f"{SLEEP}Slice=rt.slice\n",
        "task-a@.service": f"{SLEEP}CPUAffinity=0 1\n",
        "task-.service.d/cpus.conf": f"[Service]\nCPUAffinity=\nCPUAffinity=\\\n  {db}\nCPUAffinity=0 junk\n",
        "numa.service": f"{SLEEP}CPUAffinity=0\nCPUAffinity=numa\nNUMAPolicy=bind\nNUMAMask=1\n",
    }
    running = ("aff", "allowed", "spare", "plain", "inner", "outer", "feed")
    Path("/opt/gateway.sh").write_text("exec taskset 0x1 sleep infinity\n")
    Path("/opt/launcher").symlink_to("/usr/bin/taskset")  # no text shows that this program sets its affinity
    files["gateway.service"] = "[Service]\nExecStart=/bin/sh /opt/gateway.sh\n"
    files["program.service"] = "[Service]\nExecStart=/opt/launcher 0x1 sleep infinity\n"
    hidden = ("gateway", "program")
    write_units(files)
    sh("systemctl", "start", *running, *hidden)
    until(lambda: affinities("feed", *hidden) == {"feed": db, "gateway": "0", "program": "0"}, "taskset")
    config = load(Path("/etc/pinfold/config.yaml")).config
    seen: dict[str, Any] = {"db": db, "cache": cache, "before": affinities(*running)}
    seen["doctor"] = [each.text for each in _check_host_units(config)]
    set_key(on=True)
    seen |= {"isolated": affinities(*running), "status": status()}
    for name in hidden:
        cpuset = (CGROUP / f"system.slice/{name}.service/cpuset.cpus.effective").read_text().strip()
        seen[name] = pinfold("pin", name, "--cpu=1") | {"cpuset": cpuset}
    seen["restart"] = sh("systemctl", "restart", "aff", "allowed", "plain", "task-a@1", "numa", "feed")
    until(lambda: affinities("feed") == {"feed": db}, "taskset")
    write_units({"later.service": f"{SLEEP}Slice=admin.slice\nCPUAffinity={db}\n"})
    until(lambda: int(db) in CPUSet.parse(host()["admin.slice"]), "the CPU of the new unit")
    seen["later"] = sh("systemctl", "start", "later")
    until(lambda: affinities("plain") == {"plain": seen["isolated"]["plain"]}, "the restarted service")
    seen["restarted"] = affinities(*running, "task-a@1", "numa", "later")
    # Without a timer, the start would race with the agent, and a failed transient unit gets no CPU.
    transient = ("--unit=sudden", "--service-type=exec", f"--property=CPUAffinity={second}", "sleep", "infinity")
    sh("systemd-run", "--on-active=1d", *transient)
    until(lambda: second in CPUSet.parse(host()["system.slice"]), "the CPU of the transient unit")
    seen["transient"] = sh("systemctl", "start", "sudden") | affinities("sudden")
    sh("systemctl", "stop", "sudden.timer")
    sh("systemd-run", "--unit=vm", "--slice=machine.slice", "sleep", "infinity")
    began = time.monotonic()
    until(lambda: affinities("vm")["vm"] == seen["isolated"]["plain"], "the new slice", interval=0.05)
    seen["new slice seconds"] = round(time.monotonic() - began, 2)
    manifest("third", {}, {"main": {"limits": {"cpu": "1", "memory": "64Mi"}}})
    call("look")
    seen["third"] = pod("third")["containers"][0]["cpus"]
    next(Path("/etc/pinfold/manifests").glob("third*")).unlink()
    call("look")
    set_key(on=False)
    seen["restored"] = affinities(*running)
    began, nodes = time.monotonic(), {0: CPUSet.parse("0-3"), 1: CPUSet.parse("4-7")}
    bus = SystemdBus(timeout_seconds=240.0)
    names = bus.list_unit_names(["aff.*", "later.*", "numa.*", "plain.*", "rt*.slice", "sudden.service", "task-*"])
    from_systemd = query_unit_settings(bus, names)
    seen["systemd seconds"] = round(time.monotonic() - began, 1)
    cgroups = [str(path.relative_to(CGROUP)) for path in find_cgroups("*.service")]
    from_files = UnitReader(Path("/")).read(cgroups, nodes, (), asks_systemd=False).settings
    for source, found in (("systemd", from_systemd), ("files", from_files)):
        seen[source] = sorted({f"{each.cgroup} {each}" for each in found if each.subject in names})
    sh("systemctl", "stop", *running, *hidden, "task-a@1", "numa", "later", "sudden", "vm", "rt.slice", "machine.slice")
    for name in (*files, "later.service"):
        (UNITS / name).unlink()
    return seen


def banned() -> str:
    from pinfold.topology.sysfs.files import parse_mask

    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(str(next(Path("/run/irqbalance").glob("*.sock"))))
        peer.sendall(b"setup")
        return str(parse_mask(peer.recv(4096).decode().rpartition(" ")[2]))


def irqbalance() -> Any:
    """Record the CPUs that irqbalance is banned from using, before and after it restarts.

    It first runs with a short interval, to save time. The second one is long enough to replace a pod between two rounds.
    """
    options = Path("/etc/default/irqbalance")
    options.write_text("IRQBALANCE_BANNED_CPULIST=7\nIRQBALANCE_ARGS=--interval=2\n")
    sh("systemctl", "start", "irqbalance")
    set_key(on=True)
    seen = {"first": until(lambda: (found := banned()) != "7" and found, "the ban", interval=1.0)}
    set_key(on=False)
    seen["restored"] = until(lambda: (found := banned()) != seen["first"] and found, "no ban", interval=1.0)
    set_key(on=True)
    options.write_text("IRQBALANCE_BANNED_CPULIST=7\nIRQBALANCE_ARGS=--interval=6\n")
    sh("systemctl", "restart", "irqbalance")
    began = time.monotonic()
    seen["second"] = until(lambda: (found := banned()) != "7" and found, "the ban", interval=1.0)
    seen |= {"seconds": round(time.monotonic() - began, 1), "host": host(), "problems": status()["problems"]}
    sh("systemctl", "kill", scope_of("cache", "main").name)
    call("release", apply=True)
    next(Path("/etc/pinfold/manifests").glob("cache*")).unlink()
    until(lambda: call("look") == {} and len(status()["pods"]) == 1, "the end of the pod")
    call("pause", on=False)
    seen["replaced"] = until(
        lambda: (found := banned()) not in ("7", seen["second"]) and found, "the ban", interval=1.0
    )
    set_key(on=False)
    seen["released"] = banned()
    sh("systemctl", "stop", "irqbalance")
    return seen


def isolate_until(writes: int) -> int:
    """Apply host isolation in a child process that is killed after `writes` kernel writes, and return its exit status."""
    from pinfold.isolation.host_record import HostRecordFile
    from pinfold.isolation.isolator import Isolator
    from pinfold.isolation.rules.cpus import DesiredIsolation, workload_cgroups
    from pinfold.isolation.rules.targets import IsolationTarget
    from pinfold.isolation.settings import HostFiles, HostSettings
    from pinfold.model.cpuset import CPUSet

    class Files(HostFiles):
        left = writes

        def write(self, path: str, text: str) -> None:
            super().write(path, text)
            self.left -= 1
            if not self.left:
                os.kill(os.getpid(), signal.SIGKILL)

    if (pid := os.fork()) == 0:
        try:
            state, boot = Path("/var/lib/pinfold"), Path("/proc/sys/kernel/random/boot_id").read_text().strip()
            file = HostRecordFile(Path("/"), state, boot)
            isolator = Isolator(HostSettings(Path("/"), CGROUP, Files()), file, state / "cpu_conflicts")
            nodes, pods = {0: CPUSet.parse("0-3"), 1: CPUSet.parse("4-7")}, workload_cgroups(PurePosixPath("pinfold"))
            for exclusive in ("2-3", "3-5"):
                isolator.apply(DesiredIsolation(frozenset(IsolationTarget), CPUSet.parse(exclusive), nodes, pods))
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def killed_at_writes() -> Any:
    """Kill host isolation at various points, and record the host's settings after `pinfold release --apply`.

    The command runs in this process, because Python starts slowly under emulation.
    """
    from pinfold.commands.release import command

    sh("systemctl", "stop", "pinfold")
    seen: dict[str, Any] = {"before": host(), "runs": []}
    for write in (1, 12, 20, 32, 40):
        killed, changed = isolate_until(write), host()
        code = command.main(["--apply"], standalone_mode=False)
        seen["runs"].append({"killed": killed, "changed": changed, "code": code, "host": host()})
    return {**seen, "record": RECORD.exists()}


if __name__ == "__main__":
    run_steps(
        inside_default_isolation.FIRST_BOOT,
        (
            *inside_default_isolation.SECOND_BOOT,
            *(start, busy_service, first_instruction, daemon_reload, new_irq, key_removed, moved_irq, release),
            *(key_removed_after_kill, hand_pinned_units, irqbalance, killed_at_writes),
        ),
    )
