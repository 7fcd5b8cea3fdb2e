"""Guest steps that run the same pods with the static kubelet and with pinfold, and record a snapshot after each event.

They follow those of `inside_kubelet.py`, and end by uninstalling pinfold.
"""

import json
import re
import shutil
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from tests.node_vm import device_hook
from tests.node_vm.guest import JOB, exhaustive, properties, sh, status, until
from tests.node_vm.inside_kubelet import (
    FILES,
    MANIFESTS,
    PROGRAM,
    change_mode,
    describe_container,
    edit_kubelet_config,
    list_pods,
    log_count,
    run,
    write_manifest,
    write_spec,
)
from tests.twin.kernel import find_cgroups, read_pods
from tests.twin.shapes import with_programs

STATIC = {
    "cpuManagerPolicy": "static",
    "cpuManagerReconcilePeriod": "3s",
    "memoryManagerPolicy": "Static",
    "reservedSystemCPUs": "0-1",
    "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
    "topologyManagerPolicy": "single-numa-node",
    "topologyManagerScope": "pod",
}
# what a tuning agent could write directly into each pod's and container's cgroup
TUNED = {"memory.high": "1073741824", "memory.low": "4096", "pids.max": "777"}
PERIOD = Path("/etc/pinfold/config.d/period.yaml")
RUNTIME = "/run/containerd/containerd.sock"
DEVICE = "/dev/vda"
Snapshots = dict[str, dict[str, dict[str, str]]]


def list_cgroups(pods: dict[str, Any]) -> dict[str, Path]:
    return {subject: directory for subject, (directory,) in find_cgroups(pods)}


def is_container(subject: str) -> bool:
    return "/" in subject and not subject.endswith("/sandbox")


def open_device(group: Path) -> str:
    """Return "opens" or "denied" for the device that the hook grants."""
    said: str = sh("sh", "-c", f"echo $$ > {group}/cgroup.procs && true < {DEVICE}")["said"]
    return "denied" if "not permitted" in said else said or "opens"


def snapshot() -> dict[str, dict[str, str]]:
    pods = list_pods()
    found = read_pods(pods) | {"kubelet": {"restarts": properties("kubelet", "NRestarts")["NRestarts"]}}
    for subject, group in list_cgroups(pods).items():
        if is_container(subject):
            found[subject]["device"] = open_device(group)
    return found


def tune(*, as_at_start: bool = False) -> None:
    """Change settings without telling systemd.

    as_at_start: also repeat what the runtime and the hook do when a container starts.
    """
    for subject, group in list_cgroups(list_pods()).items():
        for name, value in TUNED.items():
            (group / name).write_text(value)
        if is_container(subject) and as_at_start:
            (group / "memory.oom.group").write_text("1")
            device_hook.grant_devices(str(group))


def start_pod(name: str) -> None:
    resources = json.loads((JOB / "twin_pods.json").read_text())[name]
    write_manifest(name, None, resources, {"run": str(time.monotonic())})  # a new UID on each side
    until(lambda: all(each["ready"] for each in list_pods()[name]["status"]["containerStatuses"]), name, interval=1)


def run_shape() -> dict[str, dict[str, str]]:
    """Start the generated pod, record its snapshot, and delete it."""
    shape = json.loads((JOB / "twin_shape.json").read_text())
    spec = with_programs(shape, lambda name, exits: describe_container(name, "true" if exits else PROGRAM))
    write_spec("shape", spec, {"run": str(time.monotonic())})
    until(
        lambda: all(each["ready"] for each in list_pods()["shape"]["status"]["containerStatuses"]), "shape", interval=1
    )
    pods = {"shape": list_pods()["shape"]}
    seen, group = read_pods(pods), list_cgroups(pods)["shape"]
    (MANIFESTS / "shape.json").unlink()
    until(lambda: not group.exists() and "shape" not in list_pods(), "the deletion of shape", interval=1)
    wait_for_cpus("burstable/burst", "0-1,3-7")
    return seen


def cgroup_of(subject: str) -> Path:
    return list_cgroups(list_pods())[subject]


def wait_for_cpus(subject: str, cpus: str) -> None:
    may_inherit = PERIOD.exists() and "backend: cgroup" in PERIOD.read_text()
    path = cgroup_of(subject) / ("cpuset.cpus.effective" if may_inherit else "cpuset.cpus")
    until(lambda: path.read_text().strip() == cpus, f"CPUs {cpus} for {subject}", interval=0.5)
    # in an update, systemd writes the cpuset first, and runc then writes the other settings again
    until(lambda: not is_running("runc"), "the end of the runtime's update", interval=0.5)


def is_running(program: str) -> bool:
    for path in Path("/proc").glob("[0-9]*/comm"):
        with suppress(OSError):
            if path.read_text().strip() == program:
                return True
    return False


def wait_for_no_quota(subject: str) -> None:
    group = cgroup_of(subject)
    until(lambda: (group / "cpu.max").read_text().startswith("max"), f"no quota for {subject}", interval=0.5)


def resize_memory(*pods: str) -> None:
    """Make the runtime call of an in-place resize, which the kubelet does not offer for static pods."""
    from pinfold.enforcement.runtime.cri import CRIClient, cri
    from pinfold.support.process.bounded_calls import BoundedCalls

    client = CRIClient(RUNTIME, 120, BoundedCalls(120))
    for subject, group in list_cgroups(list_pods()).items():
        if is_container(subject) and subject.partition("/")[0] in pods:
            smaller = int((group / "memory.max").read_text()) - (1 << 20)
            client.update(group.stem.rpartition("-")[2], cri.LinuxContainerResources(memory_limit_in_bytes=smaller))
    client.close()


def reset_node(kubelet_settings: dict[str, Any]) -> None:
    """Stop every pod, forget every allocation, and start the kubelet with these settings."""
    run("systemctl", "stop", "kubelet", "pinfold")
    run("systemctl", "kill", "--signal=KILL", "kubepods.slice")
    run("systemctl", "stop", "kubepods.slice")
    for path in (*MANIFESTS.iterdir(), *Path("/var/lib/kubelet").glob("*_state")):
        path.unlink()
    edit_kubelet_config(kubelet_settings)
    run("systemctl", "start", "kubelet")


def install_hook() -> None:
    spec = json.loads(sh(str(JOB / "ctr"), "oci", "spec")["said"])
    spec["hooks"] = {"prestart": [{"path": "/usr/bin/python3", "args": ["python3", "-IS", device_hook.__file__]}]}
    Path("/etc/containerd/spec.json").write_text(json.dumps(spec))
    config = FILES["/etc/containerd/config.toml"]
    Path("/etc/containerd/config.toml").write_text(
        config.replace("  options =", '  base_runtime_spec = "/etc/containerd/spec.json"\n  options =')
    )
    run("systemctl", "restart", "containerd")


def reset_node_for_pinfold() -> None:
    reset_node({"cpuManagerPolicy": "none", "memoryManagerPolicy": "None", "topologyManagerPolicy": "none"})
    shutil.rmtree("/var/lib/pinfold")
    PERIOD.with_name("kubelet.yaml").unlink(
        missing_ok=True
    )  # from `migrate`; its feature gates turn off pod-level allocations
    # a long period, so that no periodic repair hides a missed resize
    PERIOD.write_text(f"enforcement: {{periodSeconds: 600, backend: cgroup, runtimeEndpoint: {RUNTIME}}}")


def start_agent() -> None:
    connected = log_count("NRI is connected")
    run("systemctl", "start", "pinfold")
    until(lambda: status()["ready"] and log_count("NRI is connected") > connected, "the agent", interval=2)


def wait_for_first_update(subject: str) -> None:
    """Wait until the static kubelet has updated a new container in the shared pool, which it does once in any case."""
    until(lambda: snapshot()[subject]["device"] == "denied", f"the kubelet's update of {subject}", interval=1)


def run_pod_events(*, has_pinfold: bool = True) -> Snapshots:
    """Pin a second pod, reload systemd, and resize both pods."""
    wait_for_cpus("burstable/burst", "0-7")
    seen = {"agent start": snapshot()}

    start_pod("guaranteed")
    if not has_pinfold:
        wait_for_first_update("guaranteed/fraction")
    for subject in ("burstable/burst", "guaranteed/fraction"):
        wait_for_cpus(subject, "0-1,3-7")
    wait_for_no_quota("guaranteed")
    seen["pinning"] = snapshot()

    run("systemctl", "daemon-reload")
    seen["daemon-reload"] = snapshot()

    resize_memory("burstable", "guaranteed")
    wait_for_no_quota("guaranteed/exclusive")
    seen["resize"] = snapshot()
    return seen


def run_agent_events(*, has_pinfold: bool) -> Snapshots:
    """Run the events that only pinfold has. They change nothing on the kubelet's side."""
    tune(as_at_start=True)
    seen = {"tuning": snapshot()}
    if has_pinfold:
        PERIOD.write_text(PERIOD.read_text().replace("periodSeconds: 600", "periodSeconds: 3"))
        change_mode("reload", {})
        for subject in ("guaranteed/exclusive", "burstable/burst", "burstable"):
            (cgroup_of(subject) / "cpuset.cpus").write_text("5")
        for subject, cpus in (("guaranteed/exclusive", "2"), ("burstable/burst", "0-1,3-7"), ("burstable", "0-1,3-7")):
            wait_for_cpus(subject, cpus)
        wait_for_no_quota("guaranteed")
    seen["drift repair"] = snapshot()

    if has_pinfold:
        assert change_mode("release", {"apply": True})["failed"] == {}
    seen["release"] = snapshot()

    if has_pinfold:
        change_mode("pause", {"on": False})
        wait_for_cpus("guaranteed/exclusive", "2")
        run("systemctl", "stop", "pinfold")
        released = sh("pinfold", "release", "--apply")
        assert released["code"] == 0, released
        seen["output"] = {"release": released}
    seen["release without an agent"] = snapshot()

    if has_pinfold:
        removed = seen["output"]["uninstall"] = sh("pinfold", "uninstall", "--apply")
        assert removed["code"] == 0, removed
    seen["uninstall"] = snapshot()

    if has_pinfold:  # this runs a daemon-reload
        purged = seen["output"]["purge"] = sh("pinfold", "uninstall", "--apply", "--purge")
        assert purged["code"] == 0, purged
        seen["purge"] = snapshot()
    return seen


@exhaustive("vm:twin", "real-pages", "page-cache", "vm:programs", "slices", "ways-out")  # their steps use its node
def twin_kubelet() -> Any:
    shutil.rmtree("/run/systemd/system/pinfold.service.d", ignore_errors=True)
    run("systemctl", "stop", "kubelet")
    install_hook()
    reset_node(STATIC)
    start_pod("burstable")
    wait_for_first_update("burstable/burst")
    wait_for_cpus("burstable/burst", "0-7")
    tune()
    return run_pod_events(has_pinfold=False) | {"shape": run_shape()} | run_agent_events(has_pinfold=False)


@exhaustive("vm:twin")
def twin_pinfold() -> Any:
    reset_node_for_pinfold()
    start_pod("burstable")
    tune()
    seen = {"before the agent": snapshot()}
    start_agent()
    seen |= run_pod_events() | {"shape": run_shape()} | run_agent_events(has_pinfold=True)
    units = Path("/run/systemd/transient")
    orphans = [each.name for each in units.glob("*.scope.d") if not (units / re.sub(r"\.d$", "", each.name)).exists()]
    return {**seen, "orphans": orphans, "order": [name for name in seen if name != "output"]}
