"""Guest steps for `test_node.py`: the unit with pods from manifests, `pinfold exec`, hotplug and restarts."""

import json
import os
import shutil
import signal
import subprocess
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path, PurePosixPath
from typing import Any

from tests.node_vm.guest import (
    CGROUP,
    cgroup_settings,
    guide_blocks,
    install_unit,
    properties,
    run_block,
    run_steps,
    sh,
    status,
    until,
)

PODS: dict[str, dict[str, Any]] = {}  # what the kubelet lists
INSTANCE = "ab" * 32
CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
topologyManagerPolicy: best-effort
topologyManagerScope: pod
kubeletVersion: "1.37"
enforcement: {periodSeconds: 1, hostIsolation: false}  # a later step creates a partition, and confines the host by hand
"""
BESIDE = "sources: {kubelet: {url: 'http://127.0.0.1:10255', periodSeconds: 0.5}}\n"


def pod(name: str) -> Any:
    return next(each for each in status()["pods"] if each["name"] == name)


def allocations() -> list[Any]:
    """Return the pods of the agent's status, without their enforcement results."""
    pods = status()["pods"]
    for container in (each for found in pods for each in found["containers"]):
        del container["enforcement"], container["enforcementReason"]
    return pods


def show(*names: str) -> dict[str, str]:
    return properties("pinfold", *names)


def manifest(name: str, resources: dict[str, Any], containers: dict[str, dict[str, Any]]) -> None:
    spec: dict[str, Any] = {
        "containers": [{"name": each, "image": "example", "resources": sizes} for each, sizes in containers.items()]
    }
    if resources:
        spec["resources"] = resources
    text = json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
    path = Path("/etc/pinfold/manifests") / f"{name}.json"
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").rename(path)


def scope_of(name: str, container: str) -> Path:
    """Return the cgroup of a container that was started with `pinfold exec`."""
    from pinfold.enforcement.rules.systemd_units import container_scope

    return CGROUP / container_scope(PurePosixPath("pinfold.slice"), str(pod(name)["uid"]), container)


def start_in(name: str, container: str) -> Path:
    """Start a process in the container with `pinfold exec` under systemd, and return its cgroup."""
    sh("systemd-run", f"--unit={name}-{container}", "pinfold", "exec", name, container, "--", "sleep", "100000")
    group = scope_of(name, container)
    until(lambda: (group / "cgroup.procs").read_text().split(), f"a process in {group}")
    return group


def repairs() -> list[str]:
    """Return the agent's log lines about cgroup drift."""
    sh("journalctl", "--sync")
    lines = sh("journalctl", "--no-pager", "-u", "pinfold", "-o", "cat")["said"].splitlines()
    return [line for line in lines if "drift repaired" in line or "not kept" in line]


def reload_systemd(groups: dict[str, Path]) -> Any:
    """Run `systemctl daemon-reload`, and record the cgroup settings before and after it, and any repairs by the agent.

    As a control, the cpuset of an empty slice is written directly, without systemd. The slice is empty because the kernel does
    not allow clearing the cpuset of a cgroup that has processes.
    """
    control = CGROUP / "control.slice"
    sh("systemctl", "start", control.name)
    until((control / "cpuset.cpus").exists, "a slice without a pod")
    (control / "cpuset.cpus").write_text("0")
    before, known = {name: cgroup_settings(group) for name, group in groups.items()}, repairs()
    done = sh("systemctl", "daemon-reload")
    at_once = {name: cgroup_settings(group) for name, group in groups.items()}
    time.sleep(4.0)  # periodSeconds is 1
    return {
        **done,
        "before": before,
        "at once": at_once,
        "later": {name: cgroup_settings(group) for name, group in groups.items()},
        "control": cgroup_settings(control)["cpuset.cpus"],
        "repairs": [line for line in repairs() if line not in known],
    }


GROUPS: dict[str, Path] = {}


def machine() -> Any:
    return {"topology": json.loads(sh("pinfold", "topology", "-o", "json")["said"]), "kernel": os.uname().release}


def install() -> Any:
    ran = install_unit(CONFIG)
    ran += [sh("systemctl", "daemon-reload"), sh("pinfold", "config", "check"), sh("pinfold", "doctor")]
    return {"ran": ran}


def start() -> Any:
    began = time.monotonic()
    done = sh("systemctl", "enable", "--now", "pinfold", seconds=300)
    seconds = time.monotonic() - began
    return {**done, "seconds": round(seconds, 1), **show("ActiveState", "StatusText", "NRestarts"), "status": status()}


def exclusive() -> Any:
    manifest("db", {}, {"main": {"limits": {"cpu": "2", "memory": "64Mi"}}})
    manifest("web", {}, {"main": {"limits": {"cpu": "500m", "memory": "64Mi"}, "requests": {"cpu": "100m"}}})
    until(lambda: len(status()["pods"]) == 2, "two pods")
    for name in ("db", "web"):
        GROUPS[name] = start_in(name, "main")
    until(
        lambda: cgroup_settings(GROUPS["db"])["affinity"] != cgroup_settings(GROUPS["web"])["affinity"],
        "different CPUs",
    )
    return {
        name: {"container": cgroup_settings(group), "pod": cgroup_settings(group.parent)}
        for name, group in GROUPS.items()
    }


def pod_level() -> Any:
    sizes = {"cpu": "2", "memory": "256Mi"}
    manifest(
        "bub",
        {"requests": sizes, "limits": sizes},
        {"own": {"limits": {"cpu": "1", "memory": "64Mi"}}, "rest": {}},
    )
    until(lambda: pod("bub"), "the pod")
    groups = {name: start_in("bub", name) for name in ("own", "rest")}
    GROUPS["own"] = groups["own"]
    return {
        "status": pod("bub"),
        "pod": cgroup_settings(groups["own"].parent),
        **{name: cgroup_settings(group) for name, group in groups.items()},
    }


def drift() -> Any:
    before = cgroup_settings(GROUPS["db"])
    (GROUPS["db"] / "cpuset.cpus").write_text("0-7")
    until(lambda: cgroup_settings(GROUPS["db"]) == before, "the set as before")
    return {"before": before, "after": cgroup_settings(GROUPS["db"])}


def partition() -> Any:
    """Move a CPU of the shared pool into a cpuset partition, as another program might."""
    from pinfold.daemon.control.client import ControlClient

    group, known = CGROUP / "realtime", repairs()
    group.mkdir()
    (group / "cpuset.cpus").write_text("7")
    (group / "cpuset.cpus.partition").write_text("root")
    ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=60.0, any_version=True).call("look", {})
    seen = {
        "partition": (group / "cpuset.cpus.partition").read_text().strip(),
        "web": cgroup_settings(GROUPS["web"]),
        "status": {key: value for key, value in status().items() if key in ("ready", "enforcement")},
        "repairs": [line for line in repairs() if line not in known],
    }
    (group / "cpuset.cpus.partition").write_text("member")
    group.rmdir()
    return seen


def daemon_reload() -> Any:
    return reload_systemd({**GROUPS, "pod of db": GROUPS["db"].parent})


def transient_files(unit: str) -> list[str]:
    return [path.name for path in Path("/run/systemd/transient").iterdir() if unit in path.name]


def scope() -> Any:
    """Record the properties of the units of `pinfold exec`, and whether they are removed afterwards."""
    unit = properties(GROUPS["db"].name, "ActiveState", "Slice", "Delegate", "ControlGroup", "AllowedCPUs", "MemoryMax")
    pids = (GROUPS["db"] / "cgroup.procs").read_text().split()
    manifest("short", {}, {"main": {"limits": {"cpu": "500m", "memory": "64Mi"}}})
    until(lambda: pod("short"), "the pod")
    group = scope_of("short", "main")
    script = "cat /proc/self/cgroup; grep Cpus_allowed_list /proc/self/status"
    ran = [sh("pinfold", "exec", "short", "main", "--", "sh", "-c", script) for _ in range(5)]
    shared = status()["cpus"]["shared"]
    until(lambda: not group.exists(), "the end of the scope")
    (Path("/etc/pinfold/manifests") / "short.json").unlink()
    until(lambda: all(each["name"] != "short" for each in status()["pods"]), "the pod's end")
    until(lambda: not group.parent.exists(), "the end of its slice")
    # systemd removes a stopped unit's cgroup first, and its files when it collects garbage
    with suppress(AssertionError):
        until(lambda: not transient_files(group.parent.name), "the removal of its unit files")
    return {
        "unit": unit,
        "pids": pids,
        "ran": ran,
        "group": str(group.relative_to(CGROUP)),
        "shared": shared,
        "left": transient_files(group.parent.name),
    }


def restart() -> Any:
    """Stop and start the agent, and record the processes and allocations throughout."""

    def held() -> Any:
        return {
            name: {**cgroup_settings(group), "pids": (group / "cgroup.procs").read_text()}
            for name, group in GROUPS.items()
        }

    before, known, pods = held(), repairs(), allocations()
    stopped = sh("systemctl", "stop", "pinfold", seconds=300)
    down = held()
    # The unit may not look into a process that has more capabilities, as a kubelet has.
    with subprocess.Popen([shutil.copy("/bin/sleep", "/usr/local/bin/kubelet"), "600"]) as kubelet:
        started = sh("systemctl", "start", "pinfold", seconds=300)
        kubelet.kill()
    until(lambda: status()["ready"], "ready")
    time.sleep(2.0)
    return {
        "codes": [stopped["code"], started["code"]],
        "before": before,
        "down": down,
        "after": held(),
        "pods": allocations() == pods,
        "repairs": [line for line in repairs() if line not in known],
    }


def reload() -> Any:
    return {**sh("systemctl", "reload", "pinfold"), **show("ActiveState")}


def host_services() -> Any:
    """Confine the host's services to the reserved CPUs and undo that, recording the affinities at each stage."""

    def now() -> dict[str, str]:
        journald = properties("systemd-journald.service", "MainPID")["MainPID"]
        units = {unit: Path("/sys/fs/cgroup", unit, "cpuset.cpus.effective") for unit in ("system.slice", "init.scope")}
        return {
            "journald": ",".join(map(str, sorted(os.sched_getaffinity(int(journald))))),
            "pid 1": ",".join(map(str, sorted(os.sched_getaffinity(1)))),
            "db": cgroup_settings(GROUPS["db"])["affinity"],
            **{unit: path.read_text().strip() for unit, path in units.items() if path.exists()},
        }

    seen = {"before": now()}
    ran = [run_block(each) for each in guide_blocks("host services")]
    printed = ran[-1]["said"].partition("\nnext, run ")[2].splitlines()[1:]
    ran += [run_block(command) for command in printed]
    seen["apply"] = now()
    ran.append(sh("pinfold", "host-services", "--remove", "-o", "json"))
    ran += [run_block(command) for command in json.loads(ran[-1]["said"])["next"]]
    seen["remove"] = now()
    return {"ran": ran, **seen}


def offline() -> Any:
    """Take one of db's exclusive CPUs offline, and bring it back online."""
    before = cgroup_settings(GROUPS["db"])
    cpu = before["affinity"].split(",")[-1]
    switch = Path(f"/sys/devices/system/cpu/cpu{cpu}/online")
    switch.write_text("0")
    marked = until(lambda: pod("db")["degraded"], "the mark")
    during = {**cgroup_settings(GROUPS["db"]), "online": status()["cpus"]["online"]}
    switch.write_text("1")
    until(lambda: not pod("db")["degraded"], "no mark")
    until(lambda: cgroup_settings(GROUPS["db"]) == before, "all CPUs again")
    return {"cpu": cpu, "before": before, "marked": marked, "during": during, "after": cgroup_settings(GROUPS["db"])}


def offline_shared() -> Any:
    before = status()["cpus"]["shared"]
    cpu = before.replace("-", ",").split(",")[-1]
    switch = Path(f"/sys/devices/system/cpu/cpu{cpu}/online")
    switch.write_text("0")
    during = until(lambda: (shared := status()["cpus"]["shared"]) != before and shared, "a smaller pool")
    switch.write_text("1")
    until(lambda: status()["cpus"]["shared"] == before, "the pool as before")
    until(
        lambda: cgroup_settings(GROUPS["web"])["cpuset.cpus.effective"] == before, "the shared container on all of it"
    )
    return {"cpu": cpu, "before": before, "during": during}


def _restarted(kill: int) -> Any:
    before = {name: cgroup_settings(group) for name, group in GROUPS.items()}
    main, held = show("MainPID")["MainPID"], allocations()
    os.kill(int(main), kill)
    until(lambda: str(status()["agent"]["pid"]) != main, "a new agent")
    until(lambda: show("MainPID")["MainPID"] not in (main, "0"), "another process")
    until(lambda: status()["ready"], "ready")
    until(lambda: show("ActiveState")["ActiveState"] != "activating", "systemd to receive READY=1")
    after = {name: cgroup_settings(group) for name, group in GROUPS.items()}
    return {"before": before, "after": after, "pods": allocations() == held, **show("ActiveState", "NRestarts")}


def killed() -> Any:
    return _restarted(signal.SIGKILL)


def watchdog() -> Any:
    return _restarted(signal.SIGSTOP)


def beside() -> Any:
    """Simulate a kubelet with the systemd cgroup driver: its slices, its scopes and its /pods endpoint."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = json.dumps({"kind": "PodList", "items": list(PODS.values())}).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *args: object) -> None:
            return

    server = ThreadingHTTPServer(("127.0.0.1", 10255), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    Path("/etc/pinfold/config.yaml").write_text(CONFIG + BESIDE)
    done = sh("systemctl", "restart", "pinfold", seconds=300)
    scope = [
        "--scope",
        f"--unit=cri-containerd-{INSTANCE}.scope",
        "--slice=kubepods-podu_1.slice",
        "-p",
        "Delegate=yes",
    ]
    subprocess.Popen(["systemd-run", *scope, "sleep", "100000"], stdin=subprocess.DEVNULL)
    sh("systemctl", "start", "kubepods-burstable.slice")  # a QoS slice without pods
    other = ["--scope", "--unit=other.scope", "--slice=kubepods-besteffort-podu_2.slice", "-p", "Delegate=yes"]
    subprocess.Popen(["systemd-run", *other, "sleep", "100000"], stdin=subprocess.DEVNULL)
    sizes = {"cpu": "2", "memory": "64Mi"}
    PODS["u-1"] = {
        "metadata": {"name": "gu", "namespace": "default", "uid": "u-1"},
        "spec": {"containers": [{"name": "main", "resources": {"limits": sizes, "requests": sizes}}]},
        "status": {
            "phase": "Running",
            "containerStatuses": [
                {"name": "main", "containerID": f"containerd://{INSTANCE}", "state": {"running": {}}}
            ],
        },
    }
    container = CGROUP / f"kubepods.slice/kubepods-podu_1.slice/cri-containerd-{INSTANCE}.scope"
    wanted = until(lambda: pod("gu")["containers"][0]["cpus"], "the kubelet's pod")
    until(lambda: cgroup_settings(container)["cpuset.cpus.effective"] == wanted, "its container pinned")
    besteffort = CGROUP / "kubepods.slice/kubepods-besteffort.slice"
    burstable = CGROUP / "kubepods.slice/kubepods-burstable.slice"
    until(
        lambda: (
            {cgroup_settings(qos)["cpuset.cpus.effective"] for qos in (besteffort, burstable)}
            == {status()["cpus"]["shared"]}
        ),
        "the QoS slices narrowed",
    )
    groups = {"container": container, "besteffort": besteffort, "burstable": burstable, "pod": container.parent}
    first = {name: cgroup_settings(group) for name, group in groups.items()}
    reloaded = reload_systemd(groups)  # only now does systemd read the drop-ins of the container's scope
    kept = {unit.name: properties(unit.name, "AllowedCPUs")["AllowedCPUs"] for unit in groups.values()}
    return {
        **done,
        "cpus": wanted,
        "shared": status()["cpus"]["shared"],
        **first,
        "kept": kept,
        "reloaded": reloaded,
        "problems": status()["problems"],
    }


TOUCH_HUGEPAGES = """\
import mmap
pages = mmap.mmap(-1, 96 << 20, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x40000)  # MAP_HUGETLB
pages[:: 2 << 20] = b"x" * 48
"""


def charged_hugepages() -> Any:
    """Mount cgroup2 as systemd 259 does, and touch more hugepages than the pod has ordinary memory."""
    if sh("mount", "-o", "remount,memory_hugetlb_accounting", str(CGROUP))["code"]:
        return {"supported": False}
    Path("/proc/sys/vm/nr_hugepages").write_text("64")
    sh("systemctl", "reload", "pinfold")
    manifest("router", {}, {"main": {"limits": {"memory": "48Mi", "hugepages-2Mi": "96Mi"}}})
    until(lambda: pod("router"), "the pod")
    # above the limit, Linux 6.12 repeats the page fault forever
    touched = sh("pinfold", "exec", "router", "main", "--", "timeout", "60", "python3", "-c", TOUCH_HUGEPAGES)
    limit = (scope_of("router", "main").parent / "memory.max").read_text()
    return {"supported": True, "touched": touched, "limit": int(limit)}


def before_reboot() -> Any:
    sh("sync")
    return {"pods": [each for each in allocations() if each["name"] != "gu"], "epoch": status()["epoch"]}


def after_reboot() -> Any:
    until(lambda: status()["ready"] or status()["problems"], "an answer")
    return {
        "pods": [each for each in allocations() if each["name"] != "gu"],
        "epoch": status()["epoch"],
        **show("ActiveState", "NRestarts"),
        "db": cgroup_settings(start_in("db", "main")),
    }


def journal() -> Any:
    return {"lines": sh("journalctl", "--no-pager", "-u", "pinfold", "-o", "cat")["said"].splitlines()[-400:]}


FIRST = (
    *(
        machine,
        install,
        start,
        exclusive,
        pod_level,
        drift,
        partition,
        scope,
        daemon_reload,
        restart,
        reload,
        host_services,
    ),
    *(offline, offline_shared, killed, watchdog, beside, before_reboot, journal),
)

if __name__ == "__main__":
    run_steps(FIRST, [after_reboot, charged_hugepages])
