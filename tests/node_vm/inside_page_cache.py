"""A guest step that lowers the memory of pods whose limits are full of cache, several at once."""

import json
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import exhaustive, until
from tests.node_vm.inside_kubelet import describe_container
from tests.node_vm.inside_memory import POD_DEFAULTS, count_kills, delete_pods, node_with_api_server, read
from tests.node_vm.inside_twin import list_cgroups, start_agent

FIRST_MIB, CACHE_MIB, LAST_MIB = 128, 56, 40
LAST_POD_LEVEL_MIB = 56  # less than the sum of two containers, so that their cache is not all that must go
_FILL = f"dd if=/dev/zero of=file bs=1M count={CACHE_MIB + 8} status=none conv=fsync"
# Its unwritten pages fit the new limit. Otherwise, the resize would stay blocked.
_WRITE = "dd if=/dev/zero of=file bs=1M count=8 seek=$mib status=none conv=notrunc,fsync"
_LOOK_UP = "import os; [os.path.exists(f'{number:0250}') for number in range(90_000)]"
# They pause, because all emulated CPUs share one host thread.
PROGRAMS = {
    "idle": f"{_FILL} && exec sleep 100000",
    "reader": f"{_FILL} && while cat file > /dev/null; do sleep 1; done",
    "writer": f"while sleep 1; do for mib in $(seq 0 8 {CACHE_MIB}); do {_WRITE} || exit; done; done",
    "dentries": f'python3 -IS -c "{_LOOK_UP}" && exec sleep 100000',
}
# by pod: its program, and whether a sidecar runs it too
ALONE = {name: (name, False) for name in PROGRAMS}
WITH_SIDECARS = {f"{name}-sidecar": (name, True) for name in PROGRAMS} | {"pod-level": ("reader", True)}


def start_program(stack: ExitStack, group: Path, program: str) -> subprocess.Popen[bytes]:
    directory = Path("/var/tmp", group.name)
    directory.mkdir()
    script = f"echo $$ > {group}/cgroup.procs && {PROGRAMS[program]}"
    process = stack.enter_context(subprocess.Popen(["sh", "-c", script], cwd=directory))
    stack.callback(process.kill)
    return process


def request_size(server: APIServer, name: str, mib: int, pod_level_mib: int, *, has_sidecar: bool) -> None:
    spec = dict(POD_DEFAULTS)
    limits = requests = {"cpu": "500m", "memory": f"{mib}Mi"}
    if name == "pod-level":
        of_pod = {"cpu": "1", "memory": f"{pod_level_mib}Mi"}
        spec["resources"] = {"requests": of_pod, "limits": of_pod}
        requests, limits = {"memory": "16Mi"}, {"memory": f"{mib}Mi"}
    resources = {"resources": {"requests": requests, "limits": limits}}
    main, sidecar = (describe_container(each, "exec sleep 100000") | resources for each in ("main", "sidecar"))
    sidecars = [sidecar | {"restartPolicy": "Always"}] if has_sidecar else []
    server.put(name, spec=spec | {"containers": [main], "initContainers": sidecars})


def list_statuses(server: APIServer, name: str) -> list[Any]:
    status = server.pods[name]["status"]
    return [*status["containerStatuses"], *status.get("initContainerStatuses", ())]


def has_size(server: APIServer, name: str, mib: int) -> bool:
    statuses = list_statuses(server, name)
    return all(each["ready"] and each["resources"]["limits"]["memory"] == f"{mib}Mi" for each in statuses)


def has_reported_cache() -> bool:
    """Return whether the kubelet's statistics show the cache of each container."""
    with urlopen("http://127.0.0.1:10255/stats/summary?only_cpu_and_memory=true", timeout=60) as response:
        pods = json.load(response)["pods"]
    usage_mib = [each["memory"]["usageBytes"] >> 20 for pod in pods for each in pod["containers"]]
    assert min(usage_mib) >= CACHE_MIB, usage_mib
    return True


def shrink(server: APIServer, pods: dict[str, tuple[str, bool]]) -> dict[str, Any]:
    """Return the result for each pod."""
    groups, programs, seconds = {}, {}, {}
    with ExitStack() as stack:
        for name, (_, has_sidecar) in pods.items():
            request_size(server, name, FIRST_MIB, 2 * FIRST_MIB, has_sidecar=has_sidecar)
        until(lambda: all(has_size(server, name, FIRST_MIB) for name in pods), "the pods")
        for name, (program, has_sidecar) in pods.items():
            found = list_cgroups({name: server.pods[name]})
            groups[name] = [found[f"{name}/{each}"] for each in ("main", "sidecar")[: 1 + has_sidecar]]
            programs[name] = [start_program(stack, group, program) for group in groups[name]]
        until(has_reported_cache, "the kubelet's statistics", interval=3)

        def have_shrunk() -> bool:
            for name in pods:
                if has_size(server, name, LAST_MIB):
                    seconds.setdefault(name, round(time.monotonic() - began))
            assert len(seconds) == len(pods), seconds
            return True

        began = time.monotonic()
        for name, (_, has_sidecar) in pods.items():
            request_size(server, name, LAST_MIB, LAST_POD_LEVEL_MIB, has_sidecar=has_sidecar)
        until(have_shrunk, "the decreases", interval=0.5)
        seen = {}
        for name in pods:
            seen[name] = {
                "seconds": seconds[name],
                "limits": [int(read(group, "memory.max")) >> 20 for group in (*groups[name], groups[name][0].parent)],
                "restarts": sum(each["restartCount"] for each in list_statuses(server, name)),
                "ended": [each.args for each in programs[name] if each.poll() is not None],
            }
    delete_pods(server, *pods)
    return seen


@exhaustive("page-cache")
def page_cache() -> Any:
    with node_with_api_server(housekeeping="10s") as server:
        start_agent()
        seen, kills = {}, count_kills()
        sidecars = list(WITH_SIDECARS.items())
        for pods in ALONE, dict(sidecars[:2]), dict(sidecars[2:]):  # a NUMA node cannot cache more at once
            Path("/proc/sys/vm/drop_caches").write_text("1")
            seen |= shrink(server, pods)
        return seen | {"kills": count_kills() - kills}
