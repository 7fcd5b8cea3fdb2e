"""Guest steps for `test_services.py`: docs/guides/systemd.md with Redis, Podman and Docker, then a reboot without an agent."""

import os
import re
import shutil
import socket
import subprocess
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.node_vm.guest import (
    CGROUP,
    JOB,
    QUIET_GO,
    TIMEOUT_SECONDS,
    allow_slow_passes,
    guide_blocks,
    install_unit,
    properties,
    run_block,
    run_steps,
    set_constant,
    sh,
    status,
    until,
)
from tests.node_vm.inside import manifest
from tests.node_vm.inside_firewall import firewall
from tests.node_vm.program import read_affinities, running_program

UNITS = Path("/etc/systemd/system")
CONFIG = Path("/etc/pinfold/config.yaml")
REPORTS = Path("/var/lib/pinfold/reports")
MORE_CONFIG = f"enforcement: {{hostIsolation: true}}\nreports: {{spool: {{directory: {REPORTS}}}}}\n"
REDIS = "redis-server.service"
WORKER = r"worker@a\x2db.service"
ALIAS = r"labourer@a\x2db.service"
# A forking daemon that starts before the agent can. It logs its first CPUs, and tries to send to loopback.
WORKER_UNIT = """\
[Unit]
Before=pinfold.service
[Service]
Type=forking
User=nobody
IPAddressDeny=any
ExecStartPre=/bin/grep Cpus_allowed_list /proc/self/status
ExecStart=/bin/bash -c 'echo > /dev/udp/127.0.0.1/9 || echo network denied; sleep 7777 & sleep 7777 &'
[Install]
WantedBy=multi-user.target
"""
# A socket-activated real-time service with limits from three sources. It fills its page cache and some shared memory.
CAPPED = "capped.service"
CAPPED_FILES = {
    CAPPED: """\
[Service]
CPUQuota=20%
CPUQuotaPeriodSec=7ms
MemoryLimit=32M
CPUSchedulingPolicy=fifo
CPUSchedulingPriority=1
ExecStart=/bin/sh -c 'head -c 12M /dev/zero > /dev/shm/capped; cat /srv/data > /dev/null; exec sleep 7779'
[Install]
WantedBy=multi-user.target
""",
    f"{CAPPED}.d/quota.conf": "[Service]\nMemoryMax=2%\n",
    "capped.socket": "[Socket]\nListenStream=/run/capped.sock\n",
    "echo.socket": "[Socket]\nListenStream=/run/echo.sock\nAccept=yes\n",
    "echo@.service": "[Service]\nStandardInput=socket\nExecStart=/bin/sh -c 'echo $$$$; exec cat'\n",
}
# Two services that are pinned by hand, and one that needs more memory than it gets.
FEED_SCRIPT = Path("/usr/local/bin/feed")
UNSAFE_FILES = {
    "direct.service": "[Service]\nExecStart=/usr/bin/taskset -c 3 sleep 7781\n",
    "feed.service": f"[Service]\nExecStart={FEED_SCRIPT}\n",
    "hog.service": "[Service]\nExecStart=/bin/dd if=/dev/zero of=/dev/null bs=32M count=1\n",
}
# Writes a unit like Quadlet's, which this Podman does not have yet.
QUADLET, GENERATOR = "quadlet.service", Path("/etc/systemd/system-generators/quadlet")
GENERATOR_SCRIPT = f"""\
#!/bin/sh
echo '[Service]
Delegate=yes
KillMode=mixed
Type=notify
NotifyAccess=all
TimeoutStartSec=infinity
TimerSlackNSec=10ms
ExecStart=/usr/bin/podman run --rm --cgroups=split --sdnotify=conmon -d --network none --cpus 0.5 busybox /bin/busybox sleep 7778
' > "$1/{QUADLET}"
"""
LIMIT_FILES = ("cpu.max", "memory.max", "memory.high")
LAST_CPU = Path("/sys/devices/system/cpu/cpu7/online")  # the second boot starts without it


def guide(heading: str) -> dict[str, Any]:
    """Run the commands in a section of the standalone guide."""
    return run_block("\n".join(guide_blocks(heading)))


def process(pid: int | str) -> dict[str, str]:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    fields = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    wanted = ("Pid", "Uid", "Cpus_allowed_list", "CapBnd", "NoNewPrivs", "Seccomp")
    return {name: fields[name] for name in wanted} | {"cgroup": Path(f"/proc/{pid}/cgroup").read_text().strip()}


def service(unit: str) -> dict[str, str]:
    """Return what the kernel reports about the first process of a service."""
    facts = properties(unit, "ControlGroup", "ActiveState")
    group = CGROUP / facts["ControlGroup"].lstrip("/")
    return facts | process((group / "cgroup.procs").read_text().split()[0])


def pods() -> dict[str, Any]:
    return {pod["name"].partition("-")[0]: pod["containers"][0] | {"phase": pod["phase"]} for pod in status()["pods"]}


def files() -> dict[str, str]:
    """Return the files that `pinfold pin` has written."""
    found = [*Path("/etc/pinfold/manifests").iterdir(), *UNITS.glob("*/zz-pinfold.conf")]
    found += Path("/etc/systemd/system.control").glob("pinfold-*/*")
    return {str(path): path.read_text() for path in found}


def journal(unit: str) -> str:
    sh("journalctl", "--sync")
    return str(sh("journalctl", "--boot", f"--unit={unit}", "--output=cat")["said"])


def sleepers(seconds: str) -> list[str]:
    """Return the PIDs of the `sleep` processes whose argument matches this pattern."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # the process has exited
            if re.fullmatch(f"sleep\0{seconds}\0", path.read_text(errors="replace")):
                found.append(path.parent.name)
    return sorted(found, key=int)


def call(method: str, **params: Any) -> Any:
    from pinfold.daemon.control.client import ControlClient

    return ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=TIMEOUT_SECONDS).call(method, params)


def pinfold(*arguments: str) -> dict[str, str]:
    """Run `pinfold pin` or `pinfold unpin` in this process, which saves the start of Python."""
    from click.testing import CliRunner

    from pinfold.commands.pin import command as pin
    from pinfold.errors import AgentError

    ran = CliRunner().invoke(getattr(pin, arguments[0]), [*arguments[1:], "--socket=/run/pinfold/control.sock"])
    if isinstance(ran.exception, AgentError):
        return {"said": "", "error": str(ran.exception), "hint": ran.exception.hint}
    if ran.exception is not None:
        raise ran.exception
    return {"said": ran.output, "error": "", "hint": ""}


def follow(hint: str) -> None:
    """Do what a hint says, step by step."""
    for setting, path, command in re.findall(r"remove (\w+=) from (/[^,]+)|run `([^`]+)`", hint):
        if command:
            ran = run_block(command)
            assert ran["code"] == 0, ran["said"]
        else:
            Path(path).write_text(re.sub(f"(?m)^{setting}.*", "", Path(path).read_text()))


def limits(group: Path) -> dict[str, str]:
    """Return a cgroup's limits, without those that are not set."""
    texts = {name: (group / name).read_text().strip() for name in LIMIT_FILES if (group / name).exists()}
    return {name: text for name, text in texts.items() if not text.startswith("max")}


def slice_of(name: str) -> Path:
    return CGROUP / f"pinfold.slice/pinfold-pin.{name}.slice"


def install() -> Any:
    install_unit((JOB / "systemd/config.yaml").read_text())
    allow_slow_passes()
    # On emulated CPUs, either timeout can hide a missing unit from the check that a step expects to find it.
    set_constant("pinfold.enforcement.cgroups.systemd.client.TIMEOUT_SECONDS", 60)
    set_constant("pinfold.support.process.bounded_calls._WAIT_SECONDS", 30.0)
    (UNITS / "worker@.service").write_text(WORKER_UNIT)
    (UNITS / "labourer@.service").symlink_to("worker@.service")
    (UNITS / "own.service").write_text("[Service]\nCPUAffinity=0\nExecStart=/bin/sleep 1\n")
    for name, text in (CAPPED_FILES | UNSAFE_FILES).items():
        (UNITS / name).parent.mkdir(exist_ok=True)
        (UNITS / name).write_text(text)
    with Path("/etc/redis/redis.conf").open("a") as redis:
        redis.write("hz 1\n")  # its timer, by default ten times a second, slows down all emulated CPUs
    root = Path("/srv/busybox/bin")
    root.mkdir(parents=True)
    shutil.copy("/bin/busybox", root)
    (root / "grep").symlink_to("busybox")
    sh("tar", "-C", str(root.parent), "-cf", "/srv/busybox.tar", ".")
    for unit in ("containerd", "docker"):
        (UNITS / f"{unit}.service.d").mkdir()
        (UNITS / f"{unit}.service.d/emulated.conf").write_text(f"[Service]\n{QUIET_GO}\n")
    Path("/etc/docker").mkdir(exist_ok=True)
    Path("/etc/docker/daemon.json").write_text('{"iptables": false, "bridge": "none"}')
    return sh("systemctl", "enable", "--now", "pinfold", REDIS, WORKER) | {"redis": service(REDIS)}


def hand_pinned() -> Any:
    FEED_SCRIPT.write_text("#!/bin/sh\ntaskset -c 2 sleep 7780\n")
    FEED_SCRIPT.chmod(0o755)
    seen: dict[str, Any] = {"stopped": pinfold("pin", "feed", "--cpu=1")}
    sh("systemctl", "start", "feed", "direct")
    pids = until(lambda: len(found := sleepers("778[01]")) == 2 and found, "the services")
    seen |= {name: pinfold("pin", name, "--cpu=1") for name in ("feed", "direct")} | {"files": files()}
    seen |= {count: pinfold("pin", "--container", "probe", f"--cpu={count}")["said"] for count in ("2", "7")}
    pinfold("unpin", "--container", "probe")
    seen["kernel"] = sorted(process(pid)["Cpus_allowed_list"] for pid in pids)
    sh("systemctl", "stop", "feed", "direct")
    for name in ("feed", "direct"):  # later pins would still avoid their CPUs
        (UNITS / f"{name}.service").unlink()
    return seen


def manager_affinity() -> Any:
    """Start a container that inherits systemd's affinity, which has one of its two CPUs."""
    from pinfold.daemon.control.client import PREPARE, ExecRequest
    from pinfold.enforcement.processes import Process

    manifest("half", {}, {"main": {"limits": {"cpu": "2", "memory": "64Mi"}}})
    call("look")
    child = subprocess.Popen(["sleep", "7782"])
    grant = call(PREPARE, **ExecRequest("half", "main", child.pid, Process.from_pid(child.pid).started).encode())
    inherited = {0, max(os.sched_getaffinity(child.pid))}
    os.sched_setaffinity(child.pid, inherited)
    seen = {"cpus": grant["cpus"], "kernel": process(child.pid)}
    for name, cpus in (("inherited", inherited), ("own", range(8))):
        os.sched_setaffinity(1, cpus)
        call("look")
        seen[name] = pods()["half"]
    child.kill()
    child.wait()
    Path("/etc/pinfold/manifests/half.json").unlink()
    until(lambda: call("look") == {} and not pods(), "the end of the pod")
    return seen


def preferences() -> Any:
    """Change the preferences of a running workload. The emulated firmware gives the disk no NUMA node."""
    pin = ("pin", "--container", "choosy")
    seen: dict[str, Any] = {"first": pinfold(*pin, "--cpu=4", "--prefer=one-thread-per-core,numa-node=1")}
    sh("systemd-run", "--unit=choosy", "--slice=pinfold-pin.choosy.slice", "sh", "-c", "exec sleep 7783")
    (pid,) = until(lambda: sleepers("7783"), "the workload")
    seen |= {"kernel": process(pid), "pod": pods()["choosy"], "disk": pinfold(*pin, "--prefer=near=vda")}
    seen |= {"moved": pinfold(*pin, "--cpu=2", "--prefer=whole-cores,numa-node=0"), "later": process(pid)}
    sh("systemctl", "stop", "choosy")
    pinfold("unpin", "--container", "choosy")
    return seen


def out_of_memory() -> Any:
    sh("redis-cli", "setrange", "a", "30000000", "x")
    seen: dict[str, Any] = {"redis": pinfold("pin", REDIS, "--cpu=2", "--memory=24Mi"), "files": files()}
    sh("redis-cli", "del", "a")
    pinfold("pin", "hog", "--cpu=1", "--memory=16Mi")
    sh("systemctl", "start", "hog")
    until(lambda: properties("hog", "ActiveState")["ActiveState"] == "failed", "the OOM kill")
    seen |= {"problems": status()["problems"], "explained": call("explain", pod="hog")["pods"][0]["text"]}
    with urllib.request.urlopen("http://127.0.0.1:9557/metrics", timeout=TIMEOUT_SECONDS) as response:
        seen["metrics"] = re.findall(r"(?m)^pinfold_pin_.*", response.read().decode())
    seen["events"] = (slice_of("hog") / "memory.events").read_text()
    pinfold("pin", "hog", "--memory=64Mi")
    seen |= {"restart": sh("systemctl", "start", "--wait", "hog"), "later": status()["problems"]}
    pinfold("unpin", "hog")
    return seen


def pin_service() -> Any:
    ran = guide("1. Pin a service")
    return ran | {
        "redis": service(REDIS),
        "memory": (CGROUP / "pinfold.slice/pinfold-pin.redis_server.slice/memory.max").read_text().strip(),
        "podresources": sh("pinfold", "podresources", "check"),
    }


def resize() -> Any:
    with running_program(slice_of("redis_server") / REDIS, "lowest") as program:
        seen = guide("2. Resize the service") | {"threads": read_affinities(program)}
    return seen | {"redis": service(REDIS), "limits": limits(slice_of("redis_server"))}


def rejections() -> Any:
    before = files()
    ran = {
        "unknown": sh("pinfold", "pin", "nosuch", "--cpu", "1", "--memory", "64Mi"),
        "affinity": sh("pinfold", "pin", "own", "--cpu", "1", "--memory", "64Mi"),
        "too large": sh("pinfold", "pin", REDIS, "--cpu", "8"),
    }
    return {"ran": ran, "before": before, "after": files(), "redis": service(REDIS)}


def podman() -> Any:
    sh("podman", "import", "/srv/busybox.tar", "busybox")
    return guide("3. Pin a Podman container")


def template() -> Any:
    ran = sh("pinfold", "pin", ALIAS, "--cpu", "2")
    before = {"kernel": service(WORKER), "pod": pods()["worker"]}
    sh("systemctl", "restart", WORKER)
    return ran | {"before": before, "kernel": service(WORKER), "pod": pods()["worker"], "sleepers": sleepers("7777")}


def own_affinity() -> Any:
    """Restrict the pinned service to fewer CPUs, first with CPUAffinity= and then with AllowedCPUs=."""
    pids = [int(pid) for pid in sleepers("7777")]
    cpus = os.sched_getaffinity(pids[0])
    for pid in pids:
        os.sched_setaffinity(pid, {min(cpus)})
    by_affinity = pods()["worker"]
    for pid in pids:
        os.sched_setaffinity(pid, cpus)
    sh("systemctl", "set-property", "--runtime", WORKER, f"AllowedCPUs={min(cpus)}")
    by_cpuset = pods()["worker"]
    sh("systemctl", "set-property", "--runtime", WORKER, "AllowedCPUs=")
    return {"affinity": by_affinity, "cpuset": by_cpuset}


def shrink_while_stopped() -> Any:
    """Change the allocation of a stopped service, and break the agent for the next boot."""
    sh("systemctl", "stop", WORKER)
    left = sleepers("7777")
    ran = sh("pinfold", "pin", WORKER, "--cpu", "1")
    CONFIG.write_text(f"{CONFIG.read_text()}noSuchKey: 1\n")
    return ran | {"left": left, "pods": pods()}


def socket_per_connection() -> Any:
    sh("systemctl", "start", "echo.socket")
    hints = {name: pinfold("pin", name, "--cpu=1", "--memory=64Mi")["hint"] for name in ("echo.socket", "echo@main")}
    with socket.socket(socket.AF_UNIX) as earlier, socket.socket(socket.AF_UNIX) as later:
        earlier.connect("/run/echo.sock")
        earlier.recv(100)
        ran = pinfold("pin", "echo@.service", "--cpu=1", "--memory=64Mi")
        earlier.close()
        later.connect("/run/echo.sock")
        kernel = process(int(later.recv(100)))
        pod = until(lambda: (pod := pods()["echo"])["enforcement"] == "applied" and pod, "the first connection to end")
    pinfold("unpin", "echo@.service")
    until(lambda: "echo" not in pods(), "the last connection to end")
    return ran | {"hints": hints, "kernel": kernel, "pod": pod}


def quadlet() -> Any:
    GENERATOR.parent.mkdir(exist_ok=True)
    GENERATOR.write_text(GENERATOR_SCRIPT)
    GENERATOR.chmod(0o755)
    sh("systemctl", "daemon-reload")
    ran = pinfold("pin", QUADLET, "--cpu=1", "--memory=128Mi")
    started = sh("systemctl", "start", QUADLET)
    assert started["code"] == 0, journal(QUADLET)
    (payload,) = (slice_of("quadlet") / QUADLET).glob("libpod-payload-*")
    limited = pods()["quadlet"]
    for path in payload.rglob("cpu.max"):
        path.write_text("max")
    seen = {
        "limited": limited,
        "pod": pods()["quadlet"],
        "kernel": process((payload / "cgroup.procs").read_text().split()[0]),
    }
    GENERATOR.unlink()  # the unit is gone after the next daemon-reload
    return ran | seen


def own_limits() -> Any:
    with Path("/srv/data").open("wb") as data:
        data.truncate(48 << 20)
    sh("systemctl", "set-property", CAPPED, "MemoryHigh=40M")
    rejected = pinfold("pin", CAPPED, "--cpu=1", "--memory=96Mi")
    follow(rejected["hint"])
    accepted = pinfold("pin", CAPPED, "--cpu=1", "--memory=96Mi")
    sh("systemctl", "start", "capped.socket")
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("/run/capped.sock")
        (pid,) = until(lambda: sleepers("7779"), "the service to read its file")
    return {
        "rejected": rejected,
        "accepted": accepted,
        "pod": pods()["capped"],
        "kernel": process(pid) | {"policy": os.sched_getscheduler(int(pid))},
        "limits": limits(slice_of("capped") / CAPPED),
    }


def later_limits() -> Any:
    seen = {}
    for unit, setting in ((CAPPED, "CPUQuota=50%"), ("pinfold.slice", "MemoryMax=300M")):
        sh("systemctl", "set-property", "--runtime", unit, setting)
        explained, pod = call("explain", pod="capped")["pods"][0]["text"], pods()["capped"]
        follow(pod["enforcementReason"])
        seen[setting] = {"pod": pod, "explained": explained, "after": pods()["capped"]}
    sh("systemctl", "set-property", "--runtime", CAPPED, "CPUQuota=100%", "MemoryMax=96M")
    return seen | {"equal": pods()["capped"], "grown": pinfold("pin", CAPPED, "--memory=128Mi")}


def page_cache() -> Any:
    group = slice_of("capped")
    seen = {"usage": int((group / "memory.current").read_text()), "before": sleepers("7779")}
    seen["bytes"] = (16 if (group / "memory.reclaim").exists() else 20) << 20  # otherwise 4Mi stay for the cache
    for name, mib in (("8Mi", 8), ("enough", seen["bytes"] >> 20)):
        seen[name] = pinfold("pin", CAPPED, f"--memory={mib}Mi") | limits(group)
    return seen | {"after": sleepers("7779"), "events": (group / "memory.events").read_text()}


def cpu_offline() -> Any:
    """Take the service's only CPU offline, on a host where a deleted unit has the last free CPU."""
    sh("systemctl", "enable", CAPPED)
    LAST_CPU.write_text("0")
    call("look")
    seen = {"pods": pods(), "problems": status()["problems"]}
    # The kernel rejects a CPU that it does not know, as after a reboot on a smaller machine.
    (saved,) = Path("/etc/systemd/system.control/pinfold-pin.capped.slice.d").glob("*AllowedCPUs*")
    sh("systemctl", "stop", "pinfold")
    saved.write_text("[Slice]\nAllowedCPUs=7 63\n")
    return seen


def boot_without_agent() -> Any:
    return {
        "capped": service(CAPPED),
        "agent": properties("pinfold", "ActiveState")["ActiveState"],
        "redis": service(REDIS),
        "worker": journal(WORKER),
    }


def replace_lost_cpu() -> Any:
    shutil.copy(JOB / "systemd/config.yaml", CONFIG)
    (CONFIG.parent / "config.d/test.yaml").write_text(MORE_CONFIG)
    sh("systemctl", "start", "pinfold")
    kernel, node = service(CAPPED), status()
    seen = {"kernel": kernel, "pod": pods()["capped"], "ready": node["ready"], "problems": node["problems"]}
    follow(next(each for each in node["problems"] if QUADLET in each))
    return seen


def deleted_manifest() -> Any:
    sh("systemctl", "stop", CAPPED)
    Path("/etc/pinfold/manifests/pin-capped.yaml").unlink()
    call("look")
    sh("systemctl", "start", CAPPED)
    (pid,) = until(lambda: sleepers("7779"), "the service to read its file")
    seen = {"problems": status()["problems"], "before": limits(slice_of("capped"))}
    pinfold("unpin", CAPPED)
    seen |= {"after": limits(slice_of("capped")), "runs": sleepers("7779") == [pid], "later": status()["problems"]}
    sh("systemctl", "stop", CAPPED)
    LAST_CPU.write_text("1")
    call("look")
    return seen | {"files": [path for path in files() if "capped" in path or "quadlet" in path]}


def agent_returns() -> Any:
    sh("systemctl", "start", "docker")
    report = until(lambda: max(REPORTS.glob("*.json")), "a report").read_text()
    return {"pods": pods(), "redis": service(REDIS), "host": process(os.getpid()), "report": report}


def docker() -> Any:
    sh("docker", "import", "/srv/busybox.tar", "busybox")
    ran = guide("4. Pin a Docker container")
    sh("systemctl", "stop", "docker.socket", "docker", "containerd")  # or they react to every later change of units
    return ran


def release() -> Any:
    ran = sh("pinfold", "release", "--apply")
    released = {"redis": service(REDIS), "files": files()}
    sh("pinfold", "pause", "--off")
    return ran | {"released": released, "redis": service(REDIS)}


def unpin_running() -> Any:
    before = service(WORKER)
    ran = sh("pinfold", "unpin", WORKER)
    return ran | {"before": before, "kernel": service(WORKER), "pod": pods()["worker"]}


def unpin() -> Any:
    ran = guide("5. Unpin the workloads")
    sh("systemctl", "kill", WORKER)
    until(lambda: not pods() and not list(CGROUP.glob("pinfold.slice/*.slice")), "the slices to be removed", 1.0)
    return ran | {"redis": service(REDIS), "files": files()}


def database() -> Any:
    """Pin Redis with its memory. Then pin the memory of a running workload that predates the policy, and take both back."""
    pinfold("pin", "--container", "early", "--cpu=1", "--memory=64Mi")
    sh("systemd-run", "--unit=early", "--slice=pinfold-pin.early.slice", "sh", "-c", "exec sleep 7784")
    (pid,) = until(lambda: sleepers("7784"), "the workload")

    def read_nodes() -> str:
        return Path(f"/proc/{pid}/status").read_text().partition("Mems_allowed_list:")[2].split()[0]

    ran = guide("Pin a database and its memory")
    nodes = [read_nodes()]
    ran["late"] = pinfold("pin", "--container", "early", "--memory=64Mi")["said"]
    nodes.append(read_nodes())
    (CONFIG.parent / "config.d/memory.yaml").unlink()
    call("reload")
    sh("pinfold", "checkpoint", "repair", "--apply")
    nodes.append(read_nodes())
    pinfold("unpin", "--container", "early")
    pinfold("unpin", REDIS)
    sh("systemctl", "stop", "early", REDIS)
    until(lambda: call("look") == {} and not pods(), "the end of the pins")
    return ran | {"nodes": nodes}


def release_without_agent() -> Any:
    """Pin Redis again, restart it while the agent is stopped, and release the node."""
    sh("pinfold", "pin", REDIS, "--cpu", "2", "--memory", "256Mi")
    allocated = pods()["redis"]["cpus"]
    sh("systemctl", "stop", "pinfold")
    sh("systemctl", "restart", REDIS)
    before = service(REDIS)
    ran = sh("pinfold", "release", "--apply")
    return ran | {"allocated": allocated, "before": before, "redis": service(REDIS), "files": files()}


def command() -> Any:
    return {
        "Write a pod manifest": guide("Write a pod manifest"),
        "Run a command in a pod": guide("Run a command in a pod"),
    }


def supervised_command() -> Any:
    """Stop one unit that runs `pinfold exec`, and kill every process of another."""
    script = "setsid sleep {0} & sleep {0}; true"
    for unit in ("8881", "8882"):
        sh("systemd-run", f"--unit=w{unit}", "pinfold", "exec", "web", "main", "--", "sh", "-c", script.format(unit))
    until(lambda: len(sleepers("888.")) == 4, "the commands to start", 1.0)
    sh("systemctl", "stop", "w8881")
    after_stop = {"stopped": sleepers("8881"), "other": sleepers("8882")}
    sh("systemctl", "kill", "--signal=KILL", "w8882")
    until(lambda: not sleepers("8882"), "the killed command to end", 1.0)
    return after_stop | {"killed": sleepers("8882")}


if __name__ == "__main__":
    run_steps(
        (
            install,
            firewall,
            hand_pinned,
            manager_affinity,
            preferences,
            out_of_memory,
            pin_service,
            resize,
            rejections,
            podman,
            template,
            own_affinity,
            shrink_while_stopped,
            socket_per_connection,
            quadlet,
            own_limits,
            later_limits,
            page_cache,
            cpu_offline,
        ),
        (
            boot_without_agent,
            replace_lost_cpu,
            deleted_manifest,
            agent_returns,
            docker,
            release,
            unpin_running,
            unpin,
            database,
            command,
            supervised_command,
            release_without_agent,
        ),
    )
