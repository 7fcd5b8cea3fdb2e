"""Guest steps for `test_kubelet.py`: static pods of a standalone kubelet, on containerd with NRI and the systemd driver."""

import json
import os
import re
import shutil
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.node_vm.guest import (
    CGROUP,
    JOB,
    QUIET_GO,
    exhaustive,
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
from tests.node_vm.program import read_affinities, running_program

IMAGE = "localhost/busybox:1"  # also the sandbox image
PROGRAMS = ("kubelet", "containerd", "containerd-shim-runc-v2", "runc")
MANIFESTS = Path("/etc/kubernetes/manifests")
KUBELET_CONFIG = Path("/var/lib/kubelet/config.yaml")
# The timeouts here and in containerd's configuration are raised for emulated CPUs.
CONFIG = """\
cpuManagerPolicy: static
reservedSystemCPUs: "0-1"
memoryManagerPolicy: Static
reservedMemory: [{numaNode: 0, limits: {memory: 100Mi}}]
topologyManagerPolicy: single-numa-node
topologyManagerScope: pod
sources:
  manifests: null
  kubelet: {url: "http://127.0.0.1:10255", timeoutSeconds: 60}
enforcement:
  nri: {waitSeconds: 10, startupSeconds: 30}
  unplaced: share
"""
FILES = {
    "/etc/containerd/config.toml": f"""\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{IMAGE}"
  disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
  runtime_type = "io.containerd.runc.v2"
  options = {{SystemdCgroup = true}}
[plugins."io.containerd.nri.v1.nri"]
  disable = false
  plugin_registration_timeout = "60s"
  plugin_request_timeout = "60s"
[timeouts]
  "io.containerd.timeout.shim.cleanup" = "60s"
  "io.containerd.timeout.shim.load" = "60s"
  "io.containerd.timeout.task.state" = "60s"
""",
    "/etc/systemd/system/pinfold.service.d/watchdog.conf": "[Service]\nWatchdogSec=300\n",
    "/etc/cni/net.d/loopback.conf": '{"cniVersion": "1.0.0", "name": "lo", "type": "loopback"}',
    str(KUBELET_CONFIG): f"""\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
staticPodPath: {MANIFESTS}
address: 127.0.0.1
readOnlyPort: 10255
enableServer: false
authentication: {{webhook: {{enabled: false}}}}
authorization: {{mode: AlwaysAllow}}
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
featureGates: {{PodLevelResources: true}}
evictionHard: {{memory.available: 100Mi}}
""",
    "/etc/systemd/system/containerd.service": f"""\
[Service]
Type=notify
ExecStartPre=/sbin/modprobe overlay
ExecStart=/usr/local/bin/containerd
{QUIET_GO}
Delegate=yes
KillMode=process
TimeoutStartSec=600
[Install]
WantedBy=multi-user.target
""",
    "/etc/systemd/system/kubelet.service": f"""\
[Unit]
After=containerd.service
[Service]
ExecStart=/usr/local/bin/kubelet --config=/var/lib/kubelet/config.yaml --housekeeping-interval=1h
{QUIET_GO}
Restart=always
[Install]
WantedBy=multi-user.target
""",
}
CRUN = Path("/usr/local/bin/crun")
# crun 1.8 rejects a bundle that declares OCI 1.2, although it has no field that is new there. Unlike runc 1.4, it keeps
# the affinity of QUIET_GO.
CRUN_WRAPPER = """\
#!/bin/sh
for word; do
  [ "$previous" != --bundle ] || sed -i 's/"ociVersion":"[^"]*"/"ociVersion":"1.0.2"/' "$word/config.json"
  previous=$word
done
exec taskset -c 0-7 /usr/bin/crun "$@"
"""
# Shell builtins only, so that the first process reads its own affinity before anything else happens.
PROGRAM = """\
while read key value; do
  case $key in Cpus_allowed_list:) cpus=$value;; Mems_allowed_list:) mems=$value;; esac
done < /proc/self/status
read quota period < /sys/fs/cgroup/cpu.max
read boot < /proc/sys/kernel/random/boot_id
[ "$CONTAINER" != new ] || { read mask < /proc/irq/default_smp_affinity; echo "$boot host interrupts=$mask"; }
echo "$boot $CONTAINER cpus=$cpus mems=$mems quota=$quota"
[ "$CONTAINER" != late ] || taskset -c 7 dd if=/dev/zero bs=300M count=1 | { head -c 1; echo filled; sleep 100000; }
exec sleep 100000
"""


def run(*command: str) -> None:
    done = sh(*command)
    assert done["code"] == 0, (command, done)


def guaranteed(cpu: str, memory: str = "64Mi") -> dict[str, Any]:
    return {"requests": {"cpu": cpu, "memory": memory}, "limits": {"cpu": cpu, "memory": memory}}


def describe_container(name: str, program: str = PROGRAM) -> dict[str, Any]:
    return {
        "name": name,
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": ["sh", "-c", program],
        "env": [{"name": "CONTAINER", "value": name}],
    }


def write_manifest(
    name: str, pod_level: dict[str, Any] | None, resources: dict[str, dict[str, Any]], labels: dict[str, str]
) -> None:
    containers = [describe_container(container) | {"resources": sizes} for container, sizes in resources.items()]
    write_spec(name, {"containers": containers, "resources": pod_level}, labels)


def write_spec(name: str, fields: dict[str, Any], labels: dict[str, str]) -> None:
    spec = {"hostNetwork": True, "terminationGracePeriodSeconds": 1, **fields}
    hidden = MANIFESTS / f".{name}"
    hidden.write_text(
        json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": spec})
    )
    hidden.rename(MANIFESTS / f"{name}.json")


def create_pod(name: str, pod_level: dict[str, Any] | None = None, /, **resources: dict[str, Any]) -> None:
    """Create a pod with one container for each keyword argument, and wait until all containers are running."""
    write_manifest(name, pod_level, resources, {})
    until(lambda: printed().keys() >= resources.keys(), f"the output of {name}", interval=1)


def printed() -> dict[str, dict[str, str]]:
    """Return what each container printed when it started, since the last boot."""
    boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return {
        name: dict(field.split("=") for field in fields.split())
        for log in sorted(Path("/var/log/pods").glob("*/*/*.log"), reverse=True)
        for name, fields in re.findall(rf"{boot} (\w+) (.*)\n", log.read_text())
    }


def running() -> dict[str, dict[str, str]]:
    """Return the PID, allowed CPUs, memory nodes and CPU quota of each running container."""
    found = {}
    # The kubelet removes a deleted pod's cgroups some time after the agent has released it. Unlike a glob, the walk skips them.
    for directory, _, _ in os.walk(CGROUP / "kubepods.slice"):
        if not re.search(r"/cri-containerd-\w+\.scope(/container)?$", directory):
            continue
        scope = Path(directory)
        with suppress(OSError):
            for pid in (scope / "cgroup.procs").read_text().split():
                if name := re.search(r"\bCONTAINER=(\w+)", Path(f"/proc/{pid}/environ").read_text()):
                    allowed = dict(re.findall(r"(\w+)_allowed_list:\t(.*)", Path(f"/proc/{pid}/status").read_text()))
                    quota = (scope / "cpu.max").read_text().split()[0]
                    found[name[1]] = {"pid": pid, "cpus": allowed["Cpus"], "mems": allowed["Mems"], "quota": quota}
    return found


def running_when(settled: Callable[[dict[str, dict[str, str]]], bool], what: str) -> Any:
    def check() -> Any:
        now = running()
        assert settled(now), now
        return now

    return until(check, what, interval=1)


def list_pods() -> dict[str, Any]:
    with urlopen("http://127.0.0.1:10255/pods", timeout=60) as response:
        return {pod["metadata"]["name"].removesuffix("-node"): pod for pod in json.load(response)["items"] or ()}


def log_count(text: str) -> int:
    return int(sh("journalctl", "--boot", "--unit=pinfold", "--output=cat")["said"].count(text))


def raise_timeouts() -> None:
    """Raise three fixed timeouts in the installed code that are too short for emulated CPUs. Nothing else is patched.

    containerd 1.7 does not report its plugin_request_timeout, so pinfold assumes 2 s and delays a container for 1 s at most;
    tests/e2e covers that deadline. While a pod starts, a call to systemd can take longer than 5 s, and host isolation
    longer than 2 s.
    """
    set_constant("pinfold.enforcement.formats.nri._DEFAULT_TIMEOUT_MS", 60_000)
    set_constant("pinfold.enforcement.cgroups.systemd.client.TIMEOUT_SECONDS", 60)
    set_constant("pinfold.daemon.enforce.host_isolation._WAIT_SECONDS", 60)


def install_node_programs() -> None:
    for program in PROGRAMS:
        shutil.copy(JOB / program, "/usr/local/bin")
    for library in JOB.glob("lib*.so.*"):
        shutil.copy(library, "/usr/local/lib")
        run("ldconfig")


def start() -> Any:
    install_node_programs()
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)
    MANIFESTS.mkdir(parents=True)
    raise_timeouts()
    ran = install_unit(CONFIG)
    run("systemctl", "enable", "--now", "containerd", "kubelet", "pinfold")
    run(str(JOB / "ctr"), "--namespace=k8s.io", "images", "import", str(JOB / "busybox.tar"))
    until(lambda: status()["ready"] and log_count("NRI is connected"), "the kubelet and NRI", interval=2)
    return {"ran": ran, **properties("pinfold", "ActiveState", "NRestarts")}


def pods() -> Any:
    create_pod("web", web={"requests": {"cpu": "100m"}, "limits": {"cpu": "900m"}})
    create_pod("db", db=guaranteed("2"))
    create_pod("cache", cache=guaranteed("2"), proxy=guaranteed("900m"))
    create_pod("batch", batch={})
    now = running_when(
        lambda now: len(now) == 5 and now["proxy"]["cpus"] == now["web"]["cpus"], "the proxy in the shared pool"
    )
    return {"printed": printed(), "running": now}


def restarts() -> Any:
    run("systemctl", "stop", "pinfold")
    run("systemctl", "daemon-reload")
    seen = {"daemon-reload without the agent": running()}
    run("systemctl", "restart", "kubelet")
    until(lambda: len(list_pods()) == 4, "the new kubelet", interval=1)  # it lists pods after it has updated its slices
    seen["restart of the kubelet"] = running()
    connected = log_count("NRI is connected")
    run("systemctl", "start", "pinfold")
    until(lambda: status()["ready"] and log_count("NRI is connected") > connected, "the new agent", interval=2)
    return {**seen, "restart of the agent": running()}


def delete() -> Any:
    before = running()["web"]["cpus"]
    (MANIFESTS / "db.json").unlink()
    return running_when(
        lambda now: before not in {now[name]["cpus"] for name in ("web", "batch", "proxy")}, "a larger shared pool"
    )


def own_cpusets() -> Any:
    """Return the configured CPUs of two shared containers and of their pods."""
    seen = {}
    for name in ("web", "batch"):
        path = Path(f"/proc/{running()[name]['pid']}/cgroup").read_text().strip().removeprefix("0::/")
        seen[name] = [(group / "cpuset.cpus").read_text().strip() for group in (CGROUP / path, (CGROUP / path).parent)]
    return seen


def remove_pod(name: str) -> None:
    (MANIFESTS / f"{name}.json").unlink()
    until(lambda: f"{name}-node" not in {pod["name"] for pod in status()["pods"]}, f"the release of {name}", interval=1)


def pod_pool() -> Any:
    create_pod("pool", guaranteed("2", "128Mi"), slice=guaranteed("1"), member={})
    seen = printed()
    remove_pod("pool")
    return seen


def change_mode(method: str, params: dict[str, bool]) -> Any:
    """Pause, resume or release the node. Retry while the agent reports the change as pending, as it does on a slow disk."""
    from pinfold.daemon.control.client import ControlClient

    control = ControlClient(Path("/run/pinfold/control.sock"), timeout_seconds=60.0, any_version=True)
    (response,) = until(lambda: [control.call(method, params)], method, interval=1)
    return response


def migration() -> Any:
    """Place a pod on NUMA node 0 after it has filled memory on node 1, and record which threads wait for the kernel."""
    change_mode("pause", {"on": True})
    create_pod("late", late=guaranteed("2", "400Mi"))
    until(lambda: any("filled" in log.read_text() for log in Path("/var/log/pods").glob("*/late/*.log")), "memory")
    process, agent = Path("/proc", sh("pgrep", "-x", "dd")["said"].strip()), properties("pinfold", "MainPID")["MainPID"]
    scope = (process / "cgroup").read_text().strip().rpartition("/")[2]
    waiting: Counter[str] = Counter()  # samples
    migrates = not os.uname().release.startswith("5.10.")  # cgroup v2 moves pages since Linux 5.15

    def pages(node: int) -> int:
        return sum(map(int, re.findall(rf" N{node}=(\d+)", (process / "numa_maps").read_text())))

    def is_bound() -> bool:
        for task in (Path("/proc/1"), *Path(f"/proc/{agent}/task").iterdir()):
            with suppress(OSError):  # the thread has exited
                if "flush_workqueue" in (task / "stack").read_text():
                    waiting[{"1": "systemd", agent: "loop"}.get(task.name, "worker")] += 1
        has_moved = pages(1) < before / 10
        return (has_moved or not migrates) and any(
            Path(f"/run/systemd/transient/{scope}.d").glob("*AllowedMemoryNodes*")
        )

    before = pages(1)
    run("systemctl", "kill", "--signal=STOP", "kubelet")  # or its periodic update of the slices could make systemd wait
    resume = threading.Thread(target=change_mode, args=("pause", {"on": False}))
    resume.start()
    until(is_bound, "the migration", interval=0.02)
    resume.join()
    run("systemctl", "kill", "--signal=CONT", "kubelet")
    seen = {"migrates": migrates, "waiting": waiting, "on node 1 before": before, "on node 0 after": pages(0)}
    seen["running"] = running_when(lambda now: now["late"]["cpus"] != "0-7", "the pinned container")["late"]
    remove_pod("late")
    return seen


def verdicts() -> dict[str, str]:
    return {each["name"]: each["enforcement"] for pod in status()["pods"] for each in pod["containers"]}


def agent_log() -> str:
    return "".join(log.read_text() for log in Path("/var/log/pods").glob("kube-system_pinfold-*/pinfold/*.log"))


def in_agent_pod(*command: str) -> dict[str, Any]:
    ctr = (str(JOB / "ctr"), "--namespace=k8s.io")
    selector = 'labels."io.kubernetes.container.name"==pinfold'
    (container,) = sh(*ctr, "containers", "list", "--quiet", selector)["said"].split()
    return sh(*ctr, "tasks", "exec", "--exec-id=test", container, *command)


def host_cpus() -> dict[str, Any]:
    """Return the CPU affinity of a host service, of the serial port's interrupt and of unbound workqueues."""
    return {
        "services": (CGROUP / "system.slice/cpuset.cpus.effective").read_text().strip(),
        "interrupt": Path("/proc/irq/4/smp_affinity_list").read_text().strip(),
        "workqueues": Path("/sys/devices/virtual/workqueue/cpumask").read_text().strip(),
    }


@exhaustive("vm:twin")
def daemonset() -> Any:
    """Replace the systemd unit with the chart's agent pod, start a workload, release the node, and restore the unit."""
    seen = {"before": running(), "host before": host_cpus()}
    run("systemctl", "stop", "pinfold")
    shutil.copy(JOB / "pinfold.json", MANIFESTS)
    try:
        until(lambda: "NRI is connected" in agent_log() and status()["ready"], "the agent's pod", interval=2)
        agent = Path("/proc", sh("pgrep", "-f", "pinfold run")["said"].strip())
        seen["taken over"] = running()
        seen["oom_score_adj"] = int((agent / "oom_score_adj").read_text())
        create_pod("new", new=guaranteed("2"))
        until(lambda: set(verdicts().values()) == {"applied"}, "the verdicts", interval=1)
        until(lambda: status()["hostIsolation"]["parts"]["services"]["state"] != "pending", "the units", interval=2)
        seen |= {"printed": printed()["new"], "running": running(), "agent": (agent / "status").read_text()}
        seen |= {"problems": status()["problems"], "host at the start": printed()["host"], "isolated host": host_cpus()}
        seen["interference"] = until(
            lambda: [each for each in status()["interference"] if each["name"] == "new-node" and each["windowSeconds"]],
            "a measurement",
            interval=2,
        )
        run("kill", "-STOP", agent.name)
        run("systemctl", "daemon-reload")
        seen["daemon-reload"] = running()
        run("kill", "-CONT", agent.name)
        pod = Path("/sys/fs/cgroup", (agent / "cgroup").read_text().strip().removeprefix("0::/")).parent
        until(lambda: (pod / "cpu.weight").read_text() != "1\n", "the pod's weight", interval=1)
        seen["weight"] = int((pod / "cpu.weight").read_text())
        container = CGROUP / Path(f"/proc/{seen['running']['new']['pid']}/cgroup").read_text().strip()[len("0::/") :]
        with running_program(container, "highest") as program:
            seen |= {"release": in_agent_pod("pinfold", "release", "--apply"), "released": running()}
            seen |= {"released host": host_cpus(), "released threads": read_affinities(program)}
            change_mode("pause", {"on": False})
            seen["resumed threads"] = read_affinities(program)
        remove_pod("new")
    finally:
        print(agent_log())
    (MANIFESTS / "pinfold.json").unlink()
    until(lambda: not agent.exists(), "the end of the agent's pod")
    connected = log_count("NRI is connected")
    run("systemctl", "start", "pinfold")
    until(lambda: status()["ready"] and log_count("NRI is connected") > connected, "the unit", interval=2)
    return seen


def edit_kubelet_config(settings: dict[str, Any]) -> None:
    import yaml  # installed with pinfold

    KUBELET_CONFIG.write_text(yaml.safe_dump(yaml.safe_load(KUBELET_CONFIG.read_text()) | settings))


@exhaustive("vm:kubelet")
def roll_back() -> Any:
    """Return the node to the kubelet's static policies as the migration guide describes, and start a pinned pod."""
    import yaml  # installed with pinfold

    before, (commands,) = running(), guide_blocks("roll back")
    ran = run_block(commands)
    assert ran["code"] == 0, ran
    (settings,) = re.findall(r"then start the kubelet:\n((?: .*\n)+)", ran["said"])
    edit_kubelet_config(yaml.safe_load(settings))
    exported = running()
    run("systemctl", "start", "kubelet")
    create_pod("native", native=guaranteed("2"))
    now = running_when(
        lambda now: all(now[name]["cpus"] != before[name]["cpus"] for name in ("web", "batch", "proxy")),
        "a smaller shared pool",
    )
    seen = {"before": before, "before the kubelet": exported, "running": now}
    return seen | properties("pinfold", "ActiveState", "UnitFileState")


@exhaustive("vm:kubelet")
def migrate() -> Any:
    """Migrate the node from the kubelet's static policies as the migration guide describes, then delete a pinned pod."""
    import_state, start_services, plan_with_saved_settings = guide_blocks("migrate")
    connected = log_count("NRI is connected")
    ran = [run_block(plan_with_saved_settings), run_block(import_state)]
    edit_kubelet_config({"cpuManagerPolicy": "none", "memoryManagerPolicy": "None"})
    ran.append(run_block(start_services))
    assert [each["code"] for each in ran] == [0, 0, 0], ran
    until(lambda: status()["ready"] and log_count("NRI is connected") > connected, "the agent", interval=2)
    until(lambda: "native" in verdicts() and set(verdicts().values()) == {"applied"}, "the verdicts", interval=1)
    migrated = running()
    remove_pod("native")
    now = running_when(
        lambda now: all(now[name]["cpus"] != migrated[name]["cpus"] for name in ("web", "batch", "proxy")),
        "a larger shared pool",
    )
    return {"running": migrated, "after the deletion": now, **properties("pinfold", "UnitFileState")}


@exhaustive("vm:twin")
def crun() -> Any:
    """Run new pods with the crun runtime, then enlarge the shared pool, and release the node."""
    config, connected = Path("/etc/containerd/config.toml"), log_count("NRI is connected")
    config.write_text(
        config.read_text().replace("SystemdCgroup = true", f'SystemdCgroup = true, BinaryName = "{CRUN}"')
    )
    CRUN.write_text(CRUN_WRAPPER)
    CRUN.chmod(0o755)
    run("systemctl", "restart", "containerd")
    until(lambda: log_count("NRI is connected") > connected, "NRI", interval=1)
    create_pod("crun", pinned=guaranteed("1"), beside=guaranteed("900m"))
    until(lambda: verdicts()["pinned"] == verdicts()["beside"] == "applied", "the verdicts", interval=1)
    first = running()
    seen = {"printed": printed(), "cgroup": Path(f"/proc/{first['pinned']['pid']}/cgroup").read_text().strip()}
    remove_pod("cache")
    seen["widened"] = running_when(lambda now: now["beside"]["cpus"] != first["beside"]["cpus"], "a larger shared pool")
    return {**seen, "failed": change_mode("release", {"apply": True})["failed"], "released": running()}


def broken_agent() -> Any:
    """Start a unit that is ordered after pinfold.service, once with an agent that fails and once with one that hangs."""
    units = Path("/run/systemd/system")
    (units / "k3s.service").write_text("[Service]\nExecStart=/bin/sleep infinity\n")
    (units / "pinfold.service.d").mkdir()
    seen = {}
    for name, command in (("fails", "/bin/false"), ("hangs", "/bin/sleep infinity")):
        run("systemctl", "stop", "pinfold", "k3s")
        (units / "pinfold.service.d/z.conf").write_text(
            f"[Service]\nExecStart=\nExecStart={command}\nTimeoutStartSec=3\n"
        )
        run("systemctl", "daemon-reload")
        sh("systemctl", "start", "pinfold", "k3s")
        seen[name] = properties("k3s", "ActiveState")["ActiveState"]
    return seen


def after_reboot() -> Any:
    def settled(now: dict[str, dict[str, str]]) -> bool:
        shared, cache = {now[name]["cpus"] for name in ("web", "batch", "proxy")}, now["cache"]
        pinned = "0-7" not in {*shared, cache["cpus"]} and cache["mems"] != "0-1" and cache["quota"] == "max"
        return pinned and len(shared) == 1

    until(lambda: len(printed()) >= 4, "the output of all containers", interval=2)
    now = running_when(settled, "pinned containers")
    started = {unit: properties(unit, "ActiveEnterTimestampMonotonic") for unit in ("containerd", "pinfold", "kubelet")}
    return {
        "printed": printed(),
        "running": now,
        "order": sorted(started, key=lambda unit: int(started[unit]["ActiveEnterTimestampMonotonic"])),
        "released": log_count("released"),
        "unpinned": log_count("unpinned"),
        **properties("pinfold", "ActiveState", "NRestarts"),
    }


if __name__ == "__main__":
    from tests.node_vm.inside_memory import memory_with_pinfold, memory_without_pinfold
    from tests.node_vm.inside_page_cache import page_cache
    from tests.node_vm.inside_programs import (
        programs_with_killed_agent,
        programs_with_pinfold,
        programs_without_pinfold,
    )
    from tests.node_vm.inside_rewrites import rewrites
    from tests.node_vm.inside_slices import slices
    from tests.node_vm.inside_twin import twin_kubelet, twin_pinfold
    from tests.node_vm.inside_ways_out import ways_out

    run_steps(
        [start, pods, rewrites, restarts, delete, own_cpusets, pod_pool, migration],
        [
            after_reboot,
            daemonset,
            roll_back,
            migrate,
            crun,
            broken_agent,
            twin_kubelet,
            memory_without_pinfold,
            memory_with_pinfold,
            page_cache,
            programs_without_pinfold,
            programs_with_pinfold,
            programs_with_killed_agent,
            slices,
            ways_out,
            twin_pinfold,
        ],
    )
