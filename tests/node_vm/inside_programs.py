"""Guest steps that take real programs through the steps of `tests.programs.history`, on cgroup v2 and under the systemd unit.

The machine has no boot to spare for each history, so only the cluster's test has the reboot.
"""

import json
import socket
import tempfile
from pathlib import Path
from typing import Any

from tests.node_vm.api_server import APIServer
from tests.node_vm.guest import JOB, exhaustive
from tests.node_vm.inside_kubelet import IMAGE, run
from tests.node_vm.inside_memory import POD_DEFAULTS, delete_pods, node_with_api_server, read
from tests.node_vm.inside_twin import PERIOD, list_cgroups, start_agent
from tests.programs.catalog import IO_URING, NGINX, OPENMP, POSTGRESQL, REDIS, ask_for_cpus
from tests.programs.history import SERVERS, STEPS, History, Kill, Setup

STEPS_WITHOUT_REBOOT = STEPS[:-1]
LASTING_MILLIS = 25_000  # two of the agent's periods, and some time for emulated CPUs


class GuestNode:
    """This machine, as `History` needs it."""

    create_socket = socket.socket

    def __init__(self, server: APIServer) -> None:
        self._server = server

    def create(self, name: str, spec: dict[str, Any]) -> None:
        self._server.put(name, spec=POD_DEFAULTS | spec)

    def resize(self, name: str, resources: dict[str, Any]) -> None:
        spec = self._server.pods[name]["spec"]
        self._server.put(name, spec=spec | {"containers": [spec["containers"][0] | {"resources": resources}]})

    def delete(self, name: str) -> None:
        delete_pods(self._server, name)

    def read_container_status(self, name: str) -> dict[str, Any]:
        return self._server.pods[name].get("status", {}).get("containerStatuses", [{}])[0]

    def kill_agent(self) -> None:
        run("systemctl", "kill", "--signal=KILL", "--kill-whom=main", "pinfold")
        run("systemctl", "stop", "pinfold")  # before systemd restarts it

    def compare_threads(self) -> dict[str, Any]:
        """Return the container's CPUs, and those of the threads that have worked on a long request."""
        group = list_cgroups({SERVERS: self._server.pods[SERVERS]})[f"{SERVERS}/main"]
        found = ask_for_cpus((OPENMP, IO_URING), LASTING_MILLIS)
        threads = {name: sorted(set(words)) for name, words in found.items()}
        return {"cpuset": read(group, "cpuset.cpus.effective"), **threads}


def run_history(*, has_pinfold: bool = True, kill: Kill | None = None) -> dict[str, Any]:
    with node_with_api_server(housekeeping="10s") as server, tempfile.TemporaryDirectory(dir="/var/tmp") as data:
        Path(data).chmod(0o777)
        PERIOD.write_text("{}")
        if has_pinfold:
            start_agent()
        is_managed = has_pinfold and kill is None
        setup = Setup(
            programs=(POSTGRESQL, NGINX, REDIS, OPENMP, IO_URING),
            image=IMAGE,
            usr=str(JOB / "usr"),
            data=data,
            cpus=("1", "2", "1500m"),
            pause_seconds=2,
            stall_seconds=60,
            decrease_seconds=120 if is_managed else 10,
            rate=2,
        )
        node, threads = GuestNode(server), {}

        def after_step(step: str) -> None:
            if is_managed and step in ("increase", "neighbor"):
                threads[step] = node.compare_threads()

        history = History(node, setup, kill)
        harm = history.run(STEPS_WITHOUT_REBOOT, after_step)
        return {"harm": harm, "has decreased": history.has_decreased, "threads": threads}


@exhaustive("vm:programs")
def programs_without_pinfold() -> Any:
    return run_history(has_pinfold=False)


@exhaustive("vm:programs")
def programs_with_pinfold() -> Any:
    return run_history()


@exhaustive("vm:programs")
def programs_with_killed_agent() -> Any:
    seeds = json.loads((JOB / "kill_seeds.json").read_text())
    return {seed: run_history(kill=Kill.from_seed(seed, STEPS_WITHOUT_REBOOT)) for seed in seeds}
