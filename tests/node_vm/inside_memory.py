"""Guest steps in which programs touch all the memory of their limits, first without pinfold and then with it.

Each NUMA node has 1 GiB. The steps run between those of `inside_twin.py`. The pods of `use_limits` are allocated on node 0:

    db    grows beyond its NUMA node; it has an init container, whose memory it reuses
    dpdk  has hugepages
    near  a pod-level allocation, which a repair shortens
"""

import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import CGROUP, JOB, exhaustive, properties, sh, status, until
from tests.node_vm.inside_kubelet import change_mode, describe_container, edit_kubelet_config, guaranteed, run
from tests.node_vm.inside_twin import PERIOD, list_cgroups, reset_node_for_pinfold, start_agent

KUBELET_UNIT = Path("/etc/systemd/system/kubelet.service")
SETTINGS = "enforcement: {periodSeconds: 5}\nsources: {manifests: {path: /run/pins}}\n"
POD_DEFAULTS = {
    "nodeName": "node",
    "hostNetwork": True,
    "enableServiceLinks": False,
    "dnsPolicy": "Default",
    "securityContext": {},
    "restartPolicy": "Always",
    "terminationGracePeriodSeconds": 1,
}
HUGE_MIB = 16
CACHE_MIB = 750
PROGRAM_MIB = 12  # of a limit, for the interpreter and its page tables
TOUCH = Path("/run/touch.py")
TOUCH_PROGRAM = """\
import mmap, signal, sys
MAP_HUGETLB = 0x40000
size = int(sys.argv[1]) << 20
pages = mmap.mmap(-1, size, mmap.MAP_PRIVATE | (MAP_HUGETLB if "huge" in sys.argv else 0))
pages[::4096] = b"x" * (size // 4096)
print("touched", flush=True)
signal.pause()
"""


def set_hugepages(*mib_by_node: int) -> None:
    for node, mib in enumerate(mib_by_node):
        Path(f"/sys/devices/system/node/node{node}/hugepages/hugepages-2048kB/nr_hugepages").write_text(str(mib // 2))


def read(group: Path, name: str) -> str:
    return (group / name).read_text().strip()


def count_kills() -> int:
    return int(re.findall(r"oom_kill (\d+)", Path("/proc/vmstat").read_text())[0])


def read_mib_by_node(pid: int, word: str) -> list[int]:
    """Count the pages of a process's mappings with this word. A cgroup's `memory.numa_stat` can lack those of a new process."""
    kib = [0, 0]
    for mapping in read(Path(f"/proc/{pid}"), "numa_maps").splitlines():
        if f" {word}" in mapping:
            page_kib = int(mapping.rpartition("kernelpagesize_kB=")[2])
            for node, pages in re.findall(r" N(\d)=(\d+)", mapping):
                kib[int(node)] += int(pages) * page_kib
    return [each >> 10 for each in kib]


def touch(stack: ExitStack, group: Path, mib: int, kind: str = "", prefix: str = "") -> dict[str, Any]:
    """Start a program in a cgroup that keeps this much memory until the stack is closed, and return the kernel's view."""
    command = f"echo $$ > {group}/cgroup.procs && exec {prefix} python3 -IS {TOUCH} {mib} {kind}"
    process = stack.enter_context(
        subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    )
    stack.callback(process.kill)
    if not process.stdout.readline():
        return {"exit": process.wait()}
    if group == CGROUP:
        return {}
    return {
        "mib": read_mib_by_node(process.pid, "huge" if kind else "anon="),
        "mems": read(group, "cpuset.mems.effective"),
        "events": dict(map(str.split, read(group, "memory.events").splitlines())),
    }


def request_size(server: APIServer, name: str, cpu: str, mib: int) -> dict[str, str]:
    """Create a pod or change its spec, and return its limits."""
    size = {"cpu": cpu, "memory": f"{mib}Mi"} | ({"hugepages-2Mi": f"{HUGE_MIB}Mi"} if name == "dpdk" else {})
    resources = {"resources": {"requests": size, "limits": size}}
    container = describe_container(name, "exec sleep 100000")
    spec = POD_DEFAULTS | {"containers": [container | resources]}
    if name == "db":
        spec["initContainers"] = [describe_container("init", "true") | {"resources": guaranteed("1")}]
    if name == "near":
        spec |= resources | {"containers": [container]}
    server.put(name, spec=spec)
    return size


def set_size(server: APIServer, name: str, cpu: str, mib: int) -> Path:
    """Create or resize a pod, and return its container's cgroup once the kubelet reports the size."""
    size = request_size(server, name, cpu, mib)

    def has_size() -> bool:
        reported = server.pods[name]["status"]
        (state,) = reported["containerStatuses"]
        assert state["ready"], reported
        assert name == "near" or state["resources"]["limits"] == size, reported
        return True

    until(has_size, f"{size} for {name}")
    return list_cgroups({name: server.pods[name]})[f"{name}/{name}"]


def delete_pods(server: APIServer, *names: str) -> None:
    for name in names:
        server.delete(name)
    kubepods = CGROUP / "kubepods.slice"
    until(lambda: len(list(kubepods.glob("*-pod*"))) == len(server.pods), f"the deletion of {names}")


def restart_container(server: APIServer, name: str, group: Path) -> Path:
    """Kill a pod's only container, and return the cgroup of its next run."""
    run("kill", "-KILL", *read(group, "cgroup.procs").split())

    def has_restarted() -> bool:
        (state,) = server.pods[name]["status"]["containerStatuses"]
        return bool(state["ready"] and state["restartCount"])

    until(has_restarted, f"the restart of {name}")
    return list_cgroups({name: server.pods[name]})[f"{name}/{name}"]


@contextmanager
def node_with_api_server(housekeeping: str = "1h") -> Iterator[APIServer]:
    """housekeeping: how often the kubelet reads the usage of containers."""
    server = APIServer()
    standalone = KUBELET_UNIT.read_text()
    TOUCH.write_text(TOUCH_PROGRAM)
    Path("/run/kubeconfig").write_text(server.format_kubeconfig())
    connected = standalone.replace(" --config", " --kubeconfig=/run/kubeconfig --config")
    KUBELET_UNIT.write_text(connected.replace("--housekeeping-interval=1h", f"--housekeeping-interval={housekeeping}"))
    run("systemctl", "daemon-reload")
    edit_kubelet_config({"contentType": "application/json"})
    set_hugepages(HUGE_MIB, HUGE_MIB)
    reset_node_for_pinfold()
    Path("/var/lib/pinfold").mkdir(mode=0o700)  # the next reset removes it
    yield server
    delete_pods(server, *server.pods)
    run("systemctl", "stop", "kubelet", "pinfold")
    shutil.rmtree("/etc/systemd/system/pinfold.slice.d", ignore_errors=True)  # it refuses the stop below
    # With this trace of a pin, the twin's `pinfold uninstall` would reload systemd.
    shutil.rmtree("/run/systemd/system.control/pinfold.slice.d", ignore_errors=True)
    set_hugepages(0, 0)
    KUBELET_UNIT.write_text(standalone)
    run("systemctl", "daemon-reload")
    run("systemctl", "stop", "pinfold.slice")


def wait_for_mems(group: Path, nodes: str) -> None:
    until(lambda: read(group, "cpuset.mems.effective") == nodes, f"NUMA nodes {nodes} for {group}")


def wait_for_problem(text: str) -> str:
    return until(lambda: next(problem for problem in status()["problems"] if text in problem), text, interval=2)


def repair() -> None:
    until(lambda: any("repair" in problem for problem in status()["problems"]), "a pending repair", interval=2)
    change_mode("repair", {"directory": "/var/lib/pinfold", "apply": True})
    change_mode("look", {})


def use_limits(server: APIServer, *, has_pinfold: bool) -> dict[str, Any]:
    kills = count_kills()
    db = set_size(server, "db", "1", 200)
    seen: dict[str, Any] = {}
    with ExitStack() as stack:
        touch(stack, CGROUP, HUGE_MIB, "huge", prefix="numactl --membind=0")
        dpdk = set_size(server, "dpdk", "1", 32)
        seen["hugepages in use"] = wait_for_problem("too few free hugepages") if has_pinfold else ""
    near = set_size(server, "near", "900m", 200)
    seen["first nodes"] = [read(group, "cpuset.mems.effective") for group in (db, near, dpdk)]

    def fill(db_mib: int) -> dict[str, Any]:
        with ExitStack() as stack:
            return {"db": touch(stack, db, db_mib - PROGRAM_MIB), "near": touch(stack, near, 200 - PROGRAM_MIB)}

    def fill_hugepages() -> dict[str, Any]:
        with ExitStack() as stack:
            return touch(stack, dpdk, HUGE_MIB, "huge")

    seen["hugepages"] = fill_hugepages()
    set_size(server, "dpdk", "1", 48)
    if has_pinfold:
        until(lambda: read(dpdk.parent, "hugetlb.2MB.max") != "0", "the pod's hugetlb limit")
    seen["hugetlb limits"] = [read(dpdk.parent, f"hugetlb.2MB.{name}") for name in ("max", "rsvd.max")]
    seen["hugepages after a resize"] = fill_hugepages()

    set_size(server, "db", "1", 1000)
    wait_for_mems(db, "0-1")
    seen["status"] = wait_for_problem("all NUMA nodes") if has_pinfold else ""
    seen["resize"] = fill(1000)
    with ExitStack() as stack:
        touch(stack, db, 300, prefix="numactl --membind=1")
        with ExitStack() as others:
            fill_numa_node(others, 0, leave_mib=150)
            set_size(server, "db", "1", 500)
            if has_pinfold:
                until(lambda: "does not fit there now" in str(status()["pods"]), "the postponement", interval=2)
            seen["decrease"] = touch(others, db, 200 - 2 * PROGRAM_MIB)
        if has_pinfold:
            wait_for_mems(db, "0")
    if has_pinfold:
        wait_for_mems(near, "0")
        set_hugepages(0, HUGE_MIB)
        repair()
        seen["hugepages after a repair"] = fill_hugepages()
    set_hugepages(400, HUGE_MIB)  # node 0 loses that much ordinary memory
    if has_pinfold:
        repair()
        seen["marks"] = {pod["name"]: pod["degradedReason"] for pod in status()["pods"]}
    seen["repair"] = fill(500)
    return seen | {"kills": count_kills() - kills}


def grow_beside_unconfined_pods(server: APIServer) -> dict[str, Any]:
    """Let pods that are not confined take the pages of node 1. After each, `cache` grows to its limit there."""
    kills = count_kills()
    set_size(server, "idle", "2", 400)
    app = set_size(server, "app", "900m", 300)
    cache = set_size(server, "cache", "1", CACHE_MIB)
    seen: dict[str, Any] = {"first nodes": [read(group, "cpuset.mems.effective") for group in (app, cache)]}

    def grow_beside(group: Path, mib: int) -> dict[str, Any]:
        Path("/proc/sys/vm/drop_caches").write_text("1")  # the kernel would rather use node 0 than reclaim them
        with ExitStack() as stack:
            other = touch(stack, group, mib - PROGRAM_MIB, prefix="taskset -c 7")  # a shared CPU of node 1
            grown = touch(stack, cache, CACHE_MIB - PROGRAM_MIB)
        (mark,) = (pod["degraded"] for pod in status()["pods"] if pod["name"] == "cache")
        return {"other": other, "cache": grown, "mark": mark}

    def delete_and_wait_for_confinement(name: str, app: Path) -> None:
        delete_pods(server, name)
        wait_for_mems(app, "0")
        wait_for_mems(cache, "1")

    seen["unplaced"] = grow_beside(set_size(server, "extra", "900m", 320), 320)
    delete_and_wait_for_confinement("extra", app)

    app = restart_container(server, "app", set_size(server, "app", "900m", 520))
    seen["resize and restart"] = grow_beside(app, 400)
    delete_and_wait_for_confinement("idle", app)

    wait_for_mems(set_size(server, "app", "900m", 950), "0-1")
    seen["resize beyond a NUMA node"] = grow_beside(app, 400)
    delete_pods(server, "app", "cache")
    until(lambda: not status()["pods"], "the release of the pods")
    return seen | {"kills": count_kills() - kills}


@exhaustive("real-pages")
def memory_without_pinfold() -> Any:
    with node_with_api_server() as server:
        return use_limits(server, has_pinfold=False)


@exhaustive("real-pages")
def memory_with_pinfold() -> Any:
    with node_with_api_server() as server:
        Path("/run/pins").mkdir()
        PERIOD.write_text(SETTINGS)
        start_agent()
        agent = Path("/proc", properties("pinfold", "MainPID")["MainPID"])
        seen = {"neighbors": grow_beside_unconfined_pods(server), "pins": pin_on_full_node()}
        seen |= use_limits(server, has_pinfold=True)
        return seen | {"oom_score_adj": [read(agent, "oom_score_adj"), read_score_of_device_plugin()]}


def read_score_of_device_plugin() -> str:
    unit = "pinfold-device-plugin.service"
    shutil.copy(JOB / "systemd" / unit, "/run/systemd/system")
    run("systemctl", "start", "--no-block", unit)
    pid = until(lambda: int(properties(unit, "MainPID")["MainPID"]), "the device plugin")
    until(lambda: "device-plugin" in read(Path(f"/proc/{pid}"), "cmdline"), "its program")
    score = read(Path(f"/proc/{pid}"), "oom_score_adj")
    run("systemctl", "stop", unit)
    Path("/run/systemd/system", unit).unlink()
    return score


def start_service(name: str, arguments: str) -> Path:
    """Start the program as a service, or restart it, and return its cgroup once it has its memory."""
    output = Path(f"/run/{name}.out")
    output.unlink(missing_ok=True)
    Path(f"/run/systemd/system/{name}.service").write_text(
        f"[Service]\nExecStart=python3 -IS {TOUCH} {arguments}\nStandardOutput=file:{output}\nOOMPolicy=continue\n"
    )
    run("systemctl", "restart", name)
    until(output.read_text, f"the memory of {name}")
    return CGROUP / properties(name, "ControlGroup")["ControlGroup"].lstrip("/")


def fill_numa_node(stack: ExitStack, node: int, leave_mib: int) -> None:
    """Use a NUMA node's memory in a process that pinfold does not know."""
    from pinfold.topology.sysfs.numa import read_available_memory

    mib = (read_available_memory(Path("/"))[node]["memory"] >> 20) - leave_mib
    assert "exit" not in touch(stack, CGROUP, mib, prefix=f"choom -n -900 -- numactl --membind={node}")


def pin_on_full_node() -> dict[str, Any]:
    def pin(name: str, node: int) -> dict[str, Any]:
        return sh("pinfold", "pin", name, "--cpu=1", "--memory=300Mi", f"--prefer=numa-node={node}")

    start_service("huge", f"{HUGE_MIB + 8} huge")
    seen: dict[str, Any] = {"hugepages": pin("huge", 1)}
    start_service("store", "50")
    seen["first"] = pin("store", 1)
    group = start_service("store", "50")
    with ExitStack() as stack:
        fill_numa_node(stack, 0, leave_mib=120)
        seen["move"] = pin("store", 0) | {"mems": read(group.parent, "cpuset.mems")}
    with ExitStack() as stack:
        fill_numa_node(stack, 1, leave_mib=120)
        seen["warning"] = wait_for_problem("NUMA node 1 cannot provide")
        seen["ready"] = status()["ready"]
        for name, path in (("page", ""), ("metrics", "metrics")):
            with urlopen(f"http://127.0.0.1:9557/{path}", timeout=60) as response:
                seen[name] = re.findall(
                    r"NUMA node 1 cannot provide|shortage_bytes{.*} [1-9]", response.read().decode()
                )
        seen["growth"] = touch(stack, group, 230, prefix="choom -n 1000 --")
    seen["kill"] = wait_for_problem("OOM kill,")
    run("systemctl", "stop", "store", "huge")
    run("pinfold", "unpin", "store")
    return seen
