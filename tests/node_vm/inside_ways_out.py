"""A guest step that resizes pods after pinfold has left, so that systemd and containerd apply what they have stored.

program  has threads with affinities; is resized beside the agent first
main     1 exclusive CPU, and a container `side` with a fraction of a CPU; grows while no agent runs
gpu      has its cpuset in its spec since its creation, and a device from a hook; later outgrows its NUMA node
"""

import re
from pathlib import Path
from typing import Any

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import exhaustive, sh, until
from tests.node_vm.inside_kubelet import KUBELET_CONFIG, change_mode, edit_kubelet_config, log_count, run, running
from tests.node_vm.inside_memory import delete_pods, node_with_api_server, read, set_size, wait_for_mems
from tests.node_vm.inside_slices import set_cpus
from tests.node_vm.inside_twin import PERIOD, is_running, open_device, start_agent
from tests.node_vm.program import read_affinities, running_program


def resize_program(server: APIServer) -> dict[str, Any]:
    def resize(cpus: int) -> list[str]:
        set_cpus(server, program=str(cpus))
        until(lambda: read(container, "cpuset.cpus.effective") == f"4-{3 + cpus}", f"{cpus} CPUs")
        change_mode("look", {})  # returns after that pass of the loop
        return read_affinities(program)

    start_agent()
    container = set_cpus(server, program="3")
    with running_program(container, "lowest", "highest") as program:
        seen = {"3": read_affinities(program), "4": resize(4), "2": resize(2), "regrown": resize(4)}
        seen["warnings"] = log_count("bound threads have lost CPUs")
        run("systemctl", "stop", "pinfold")
        run("pinfold", "release", "--apply")
        seen["released"] = read_affinities(program)
    start_agent()
    change_mode("pause", {"on": False})
    delete_pods(server, "program")
    return seen


def release_without_agent(server: APIServer) -> dict[str, Any]:
    main = set_cpus(server, main="1", side="300m")
    run("systemctl", "daemon-reload")
    run("systemctl", "stop", "pinfold")
    set_cpus(server, main="3", side="300m")
    seen = {"pinned": running(), "command": sh("pinfold", "release", "--apply"), "released": running()}
    seen["pod quota"] = read(main.parent, "cpu.max")
    set_cpus(server, main="1", side="400m")
    return seen | {"resized": running()}


def release_with_agent(server: APIServer) -> dict[str, Any]:
    PERIOD.write_text(PERIOD.read_text().replace("backend:", "nri: {required: true}, backend:"))
    start_agent()
    change_mode("pause", {"on": False})
    gpu = set_size(server, "gpu", "1", 200)
    set_cpus(server, main="1", side="500m")  # the agent's response to this update stays in the spec
    return {"response": change_mode("release", {"apply": True}), "device": open_device(gpu), "released": running()}


def roll_back(server: APIServer) -> dict[str, Any]:
    """Let a container outgrow its NUMA node, and hand it to the static kubelet."""
    import yaml  # installed with pinfold

    change_mode("pause", {"on": False})
    gpu = set_size(server, "gpu", "1", 1000)
    wait_for_mems(gpu, "0-1")
    until(lambda: running()["gpu"]["quota"] == "max", "no quota for gpu")
    run("systemctl", "stop", "pinfold", "kubelet")
    version = re.findall(r"v(1\.\d+)", sh("kubelet", "--version")["said"])[0]
    seen = {"before": running()}
    seen["command"] = sh("pinfold", "checkpoint", "export", "--kubelet-version", version, "--apply")
    seen["exported"] = running()
    (settings,) = re.findall(r"then start the kubelet:\n((?: .*\n)+)", seen["command"]["said"])
    edit_kubelet_config(yaml.safe_load(settings))
    weight = Path(f"/run/systemd/transient/{gpu.name}.d/50-CPUWeight.conf")  # runc sets it in every update
    updated = weight.stat().st_mtime
    run("systemctl", "start", "kubelet")
    until(lambda: weight.stat().st_mtime > updated, "the kubelet's first update")
    until(lambda: not is_running("runc"), "the end of that update")
    return seen | {"updated": running()}


@exhaustive("ways-out")
def ways_out() -> Any:
    config = KUBELET_CONFIG.read_text()
    with node_with_api_server() as server:
        steps = (resize_program, release_without_agent, release_with_agent, roll_back)
        seen = {step.__name__: step(server) for step in steps}
    KUBELET_CONFIG.write_text(config)
    return seen
