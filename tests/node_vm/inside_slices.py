"""A guest step in which systemd rewrites pods' slices whose cpusets pinfold has written directly.

Before each event, the pod `visitor` arrives or leaves, so that the cpusets that systemd has loaded are outdated.
No periodic pass repairs anything.

    half  a Guaranteed pod with a fraction of a CPU, whose container inherits the CPUs of the slice
    main  exclusive CPUs, and a container `side` with a fraction of a CPU
"""

from pathlib import Path
from typing import Any

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import exhaustive, properties, status, until
from tests.node_vm.inside_kubelet import describe_container, guaranteed, printed, run, running, running_when
from tests.node_vm.inside_memory import POD_DEFAULTS, delete_pods, node_with_api_server, restart_container
from tests.node_vm.inside_twin import list_cgroups, start_agent


def set_cpus(server: APIServer, **cpus: str) -> Path:
    """Create or resize a pod, which is named after its first container. Return that container's cgroup."""
    name = next(iter(cpus))
    containers = [describe_container(container) | {"resources": guaranteed(cpu)} for container, cpu in cpus.items()]
    server.put(name, spec=POD_DEFAULTS | {"containers": containers})

    def has_size() -> bool:
        reported = server.pods[name]["status"]
        sizes = {state["name"]: state["resources"]["limits"]["cpu"] for state in reported["containerStatuses"]}
        return sizes == cpus and reported["phase"] == "Running" and "PodResize" not in str(reported["conditions"])

    until(has_size, f"{cpus} for {name}")
    return list_cgroups({name: server.pods[name]})[f"{name}/{name}"]


def read_cpus() -> dict[str, str]:
    return {name: container["cpus"] for name, container in running().items()}


def change_pool(server: APIServer) -> dict[str, str]:
    before = read_cpus()["half"]
    if "visitor" in server.pods:
        delete_pods(server, "visitor")
    else:
        set_cpus(server, visitor="1")
    running_when(lambda now: now["half"]["cpus"] == now["side"]["cpus"] != before, "the new shared pool")
    return read_cpus()


@exhaustive("slices")
def slices() -> Any:
    """Return the CPUs of the containers before and after each event."""
    events = {}
    with node_with_api_server() as server:
        start_agent()
        half = set_cpus(server, half="500m")
        set_cpus(server, main="1", side="500m")

        before = change_pool(server)
        seen = {"loaded": properties(half.parent.name, "AllowedCPUs")["AllowedCPUs"], "first": printed()["visitor"]}
        restart_container(server, "half", half)
        events["restart"] = before, read_cpus()

        for event, size in (("increase", "700m"), ("decrease", "400m")):
            before = change_pool(server)
            set_cpus(server, half=size)
            set_cpus(server, main="1", side=size)
            events[event] = before, read_cpus()
        seen["problems"] = status()["problems"]

        before = change_pool(server)
        run("systemctl", "kill", "--signal=STOP", "pinfold")
        run("systemctl", "daemon-reload")
        events["daemon-reload"] = before, read_cpus()
        run("systemctl", "kill", "--signal=CONT", "pinfold")

        before = change_pool(server)
        run("systemctl", "stop", "pinfold")
        set_cpus(server, half="600m")
        events["resize without the agent"] = before, read_cpus()
    return seen | {"events": events}
