"""A guest step that lowers the memory of pinned pods whose limits are full of page cache, while programs read that cache."""

from __future__ import annotations

import json
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.request import urlopen

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import exhaustive, until
from tests.node_vm.inside_kubelet import describe_container, run
from tests.node_vm.inside_memory import (
    POD_DEFAULTS,
    count_kills,
    delete_pods,
    node_with_api_server,
    read,
    request_size,
    set_size,
    touch,
)
from tests.node_vm.inside_twin import list_cgroups, start_agent

FIRST_MIB, FILE_MIB, REFUSED_MIB, LAST_MIB = 128, 80, 48, 40
LAST_POD_LEVEL_MIB = 56  # less than the sum of two containers, so that their holds are not enough


def start_reader(stack: ExitStack, group: Path) -> subprocess.Popen[bytes]:
    """The reader pauses, because all emulated CPUs share one host thread."""
    file = Path("/var/tmp", group.name)
    write = f"dd if=/dev/zero of={file} bs=1M count={FILE_MIB} conv=fsync status=none"
    script = f"echo $$ > {group}/cgroup.procs && {write} && while cat {file} > /dev/null; do sleep 1; done"
    stack.callback(file.unlink)
    reader = stack.enter_context(subprocess.Popen(["sh", "-c", script]))
    stack.callback(reader.kill)
    return reader


def has_reported_files(name: str) -> bool:
    """Return whether the kubelet's statistics show a cached file in each container of the pod."""
    with urlopen("http://127.0.0.1:10255/stats/summary?only_cpu_and_memory=true", timeout=60) as response:
        (pod,) = (each for each in json.load(response)["pods"] if each["podRef"]["name"] == name)
    return bool(min(each["memory"]["usageBytes"] for each in pod["containers"]) >> 20 >= FILE_MIB)


def allocate_during_hold(server: APIServer, group: Path) -> dict[str, Any]:
    """The kubelet is frozen meanwhile, so that the decrease cannot complete first."""
    request_size(server, "db", "1", REFUSED_MIB)
    until(lambda: read(group, "memory.high") != "max", "a hold", interval=0.2)
    with ExitStack() as stack:
        run("systemctl", "kill", "--signal=STOP", "kubelet")
        stack.callback(run, "systemctl", "kill", "--signal=CONT", "kubelet")
        until(lambda: int(read(group, "memory.current")) >> 20 < REFUSED_MIB, "the reclaim", interval=0.2)
        seen = touch(stack, group, REFUSED_MIB + 16) | {"high": read(group, "memory.high")}
        request_size(server, "db", "1", LAST_MIB)
    return seen


def describe_result(server: APIServer, name: str, groups: list[Path], readers: list[Any]) -> dict[str, Any]:
    """Wait until no hold is left. groups: those of the containers."""
    groups = [*groups, groups[0].parent]
    until(lambda: {read(each, "memory.high") for each in groups} == {"max"}, "the lift")
    return {
        "limits": [int(read(each, "memory.max")) >> 20 for each in groups],
        "restarts": sum(each["restartCount"] for each in list_statuses(server, name)),
        "stopped readers": [each.args for each in readers if each.poll() is not None],
    }


def list_statuses(server: APIServer, name: str) -> list[Any]:
    status = server.pods[name]["status"]
    return [*status["containerStatuses"], *status.get("initContainerStatuses", ())]


def shrink_one_container(server: APIServer) -> dict[str, Any]:
    with ExitStack() as stack:
        group = set_size(server, "db", "1", FIRST_MIB)
        reader = start_reader(stack, group)
        until(lambda: has_reported_files("db"), "the kubelet's statistics", interval=2)
        seen: dict[str, Any] = {"allocation": allocate_during_hold(server, group)}
        began = time.monotonic()
        set_size(server, "db", "1", LAST_MIB)
        seen["seconds"] = time.monotonic() - began
        return seen | describe_result(server, "db", [group], [reader])


def set_size_with_sidecar(server: APIServer, name: str, mib: int, pod_level_mib: int) -> list[Path]:
    """Create or resize a pod, and return the cgroups of its containers once the kubelet reports their limits."""
    spec = dict(POD_DEFAULTS)
    limits = requests = {"cpu": "1", "memory": f"{mib}Mi"}
    if name == "pod-level":
        of_pod = {"cpu": "1", "memory": f"{pod_level_mib}Mi"}
        spec["resources"] = {"requests": of_pod, "limits": of_pod}
        requests, limits = {"memory": "16Mi"}, {"memory": f"{mib}Mi"}
    resources = {"resources": {"requests": requests, "limits": limits}}
    main, sidecar = (describe_container(each, "exec sleep 100000") | resources for each in ("main", "sidecar"))
    server.put(name, spec=spec | {"containers": [main], "initContainers": [sidecar | {"restartPolicy": "Always"}]})

    def list_limits() -> list[str]:
        return [each["resources"]["limits"]["memory"] for each in list_statuses(server, name) if each["ready"]]

    until(lambda: list_limits() == [f"{mib}Mi"] * 2, f"{mib}Mi for {name}")
    groups = list_cgroups({name: server.pods[name]})
    return [groups[f"{name}/main"], groups[f"{name}/sidecar"]]


def shrink_with_sidecar(server: APIServer, name: str) -> dict[str, Any]:
    with ExitStack() as stack:
        groups = set_size_with_sidecar(server, name, FIRST_MIB, 2 * FIRST_MIB)
        readers = [start_reader(stack, group) for group in groups]
        until(lambda: has_reported_files(name), "the kubelet's statistics", interval=2)
        began = time.monotonic()
        set_size_with_sidecar(server, name, LAST_MIB, LAST_POD_LEVEL_MIB)
        return {"seconds": time.monotonic() - began} | describe_result(server, name, groups, readers)


@exhaustive("page-cache")
def page_cache() -> Any:
    with node_with_api_server(housekeeping="10s") as server:
        start_agent()
        kills = count_kills()
        seen: dict[str, Any] = {"db": shrink_one_container(server)}
        for name in ("sidecar", "pod-level"):
            delete_pods(server, *server.pods)
            seen[name] = shrink_with_sidecar(server, name)
        return seen | {"kills": count_kills() - kills}
