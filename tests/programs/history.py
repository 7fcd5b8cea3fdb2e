"""Takes the programs through resizes, a neighbor's arrival and a reboot, and records the harm that their clients see.

All servers run in one Guaranteed container, because the cluster has only one CPU to pin. pgbench has its own pod. Standard
library only: the virtual machines import this too.
"""

import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

from tests.harness.waiting import wait_until
from tests.programs.catalog import POSTGRESQL, REPORT_MIB, Program, WrongResponseError, describe_pgbench, run_report

STEPS = ("start", "increase", "decrease_below_peaks", "decrease", "fraction", "neighbor", "back", "reboot")
SERVERS, LOAD, NEIGHBOR = "servers", "pgbench", "neighbor"
FIRST_MIB, LARGEST_MIB = 600, 700
CACHE_MIB = 250
SMALL_MIB = REPORT_MIB  # the programs fit, but not during a report
REPORTS, REPORT_PAUSE_SECONDS = 5, 5  # together, longer than the kubelet's statistics and retries lag
WAITING = {"timeout": 300, "interval": 0.5}
NOBODY = 65534
Harm = Mapping[str, Mapping[str, str]]  # by step, and then by the program or pod: what went wrong first


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What differs between the nodes.

    usr: the result of `install_programs`, on the node.
    data: an empty directory of the node, on a disk, that everyone may write.
    cpus: the size at the start, after the increase, and as a fraction.
    pause_seconds: between two requests of a client.
    stall_seconds: a request that takes longer is a stall.
    decrease_seconds: how long the memory decrease that fits may stay blocked.
    rate: the transactions of pgbench per second.
    """

    programs: Sequence[Program]
    image: str
    usr: str
    data: str
    cpus: tuple[str, str, str]
    pause_seconds: float
    stall_seconds: float
    decrease_seconds: float
    rate: int


class Node(Protocol):
    """A node with a real kubelet."""

    def create(self, name: str, spec: dict[str, Any]) -> None: ...

    def resize(self, name: str, resources: dict[str, Any]) -> None: ...

    def delete(self, name: str) -> None: ...

    def read_container_status(self, name: str) -> dict[str, Any]:
        """Return {} until the kubelet has reported one."""

    def create_socket(self) -> socket.socket: ...

    def kill_agent(self) -> None:
        """Kill the agent, and leave it dead."""

    def reboot(self) -> None:
        """Return when the agent runs again, if the node has one."""


@dataclass(frozen=True)
class Kill:
    """The moment at which the agent is killed."""

    step: str
    delay_seconds: float  # after the step's first change

    @classmethod
    def from_seed(cls, seed: int, steps: Sequence[str]) -> Kill:
        """Consecutive seeds select consecutive steps. Most delays are short, because the agent acts at once."""
        return cls(steps[seed % len(steps)], 3 * random.Random(seed).random() ** 2)


def find_added_harm(with_pinfold: Harm, without: Harm) -> list[str]:
    """Return each error, stall and restart that the programs have only with pinfold."""
    added = []
    for step, harm in with_pinfold.items():
        for subject, text in harm.items():
            if subject not in without[step]:
                added.append(f"{step}: {subject}: {text}")
    return added


def describe_size(cpu: str, mib: int) -> dict[str, Any]:
    size = {"cpu": cpu, "memory": f"{mib}Mi"}
    return {"requests": size, "limits": size}


class History:
    """One run of the steps. Each method of STEPS returns when the kubelet has done what it will."""

    def __init__(self, node: Node, setup: Setup, kill: Kill | None = None) -> None:
        self.harm: dict[str, dict[str, str]] = {}
        self.has_decreased = False  # whether the kubelet has applied the memory decrease that fits
        self._node, self._setup, self._kill = node, setup, kill
        self._step = ""
        self._killer: threading.Timer | None = None
        self._is_agent_dead = False
        self._cpu, self._mib = setup.cpus[0], FIRST_MIB

    def run(self, steps: Sequence[str], after_step: Callable[[str], None] = lambda step: None) -> Harm:
        restarts = {SERVERS: 0, LOAD: 0}
        for self._step in steps:
            self.harm[self._step] = {}
            getattr(self, self._step)()
            if self._killer is not None:
                self._killer.join()
                assert self._is_agent_dead, "the agent was not killed"
            for name, before in restarts.items():
                status = self._node.read_container_status(name)
                restarts[name] = status["restartCount"]
                if restarts[name] > before:  # a reboot counts as one
                    self._record(f"pod {name}, {restarts[name] - before} restarts", str(status["lastState"]))
            after_step(self._step)
        for name in restarts:
            self._node.delete(name)
        return self.harm

    def start(self) -> None:
        """The container ends with the first server that ends."""
        script = f"umask 077; trap 'exit' TERM; truncate -s {CACHE_MIB}M /data/cached; cat /data/cached > /dev/null\n"
        for program in self._setup.programs:
            script += f"({program.command}) &\n"
        self._start_killer()
        self._create(SERVERS, f"{script}wait -n", describe_size(self._cpu, self._mib))
        self._create(LOAD, describe_pgbench(self._setup.rate), {})
        self._wait_for_programs()
        with self._clients():
            self._wait_for_size()

    def increase(self) -> None:
        with self._clients():
            self._resize(self._setup.cpus[1], LARGEST_MIB)

    def decrease_below_peaks(self) -> None:
        """The new limit is too small for a periodic report. Without pinfold, the page cache blocks the resize."""
        with self._clients():
            self._ask(POSTGRESQL, run_report)
            self._request(self._cpu, SMALL_MIB)
            for _ in range(REPORTS):
                time.sleep(REPORT_PAUSE_SECONDS)
                self._ask(POSTGRESQL, run_report)
            self._resize(self._cpu, LARGEST_MIB)

    def decrease(self) -> None:
        """The CPUs shrink first, because a blocked memory decrease holds back the whole patch."""
        with self._clients():
            self._resize(self._setup.cpus[0], self._mib)
            self._request(self._cpu, SMALL_MIB)
            deadline = time.monotonic() + self._setup.decrease_seconds
            wait_until(lambda: self._has_size() or time.monotonic() > deadline, **WAITING)
            self.has_decreased = self._has_size()
            self._resize(self._cpu, FIRST_MIB)

    def fraction(self) -> None:
        with self._clients():
            self._resize(self._setup.cpus[2], self._mib)

    def neighbor(self) -> None:
        """It arrives when the programs' first CPUs are free."""
        with self._clients():
            self._start_killer()
            self._create(NEIGHBOR, "trap exit TERM; sleep 86400 & wait", describe_size(self._setup.cpus[0], 32))
            wait_until(lambda: self._node.read_container_status(NEIGHBOR).get("ready"), NEIGHBOR, **WAITING)

    def back(self) -> None:
        self._node.delete(NEIGHBOR)
        with self._clients():
            self._resize(self._setup.cpus[0], self._mib)

    def reboot(self) -> None:
        self._node.reboot()
        self._start_killer()
        self._wait_for_programs()
        with self._clients():
            time.sleep(self._setup.stall_seconds)  # nothing announces that the agent will not act
        for name in (SERVERS, LOAD):
            wait_until(lambda name=name: self._node.read_container_status(name)["ready"], name, **WAITING)

    # --- pods ---

    def _create(self, name: str, script: str, resources: dict[str, Any]) -> None:
        usr = self._setup.usr
        paths = {"/usr": usr, "/lib": f"{usr}/lib", "/lib64": f"{usr}/lib64", "/data": self._setup.data}
        mounts, volumes = [], []
        for inside, outside in paths.items():
            mounts.append({"name": inside[1:], "mountPath": inside, "readOnly": inside != "/data"})
            volumes.append({"name": inside[1:], "hostPath": {"path": outside}})
        container = {
            "name": "main",
            "image": self._setup.image,
            "imagePullPolicy": "Never",
            "command": ["/usr/bin/bash", "-c", script],
            "resources": resources,
            "terminationMessagePolicy": "FallbackToLogsOnError",
            "volumeMounts": mounts,
            "securityContext": {"runAsUser": NOBODY},
        }
        spec = {"hostNetwork": True, "dnsPolicy": "Default", "terminationGracePeriodSeconds": 1}
        self._node.create(name, spec | {"containers": [container], "volumes": volumes})

    def _request(self, cpu: str, mib: int) -> None:
        self._cpu, self._mib = cpu, mib
        self._node.resize(SERVERS, describe_size(cpu, mib))
        self._start_killer()

    def _resize(self, cpu: str, mib: int) -> None:
        self._request(cpu, mib)
        self._wait_for_size()

    def _has_size(self) -> bool:
        return self._node.read_container_status(SERVERS).get("resources") == describe_size(self._cpu, self._mib)

    def _wait_for_size(self) -> None:
        """A resize that the kubelet cannot apply is harm too."""
        deadline = time.monotonic() + 10 * self._setup.stall_seconds
        wait_until(lambda: self._has_size() or time.monotonic() > deadline, timeout=3600, interval=0.5)
        # On cgroup v1, this decrease can need the agent to lower the container's quota. The programs keep their larger size.
        may_wait = self._is_agent_dead and self._step == "fraction"
        if not (self._has_size() or may_wait):
            self._record("the resize", f"{self._cpu} CPUs and {self._mib}Mi were not applied")

    def _start_killer(self) -> None:
        def kill() -> None:
            self._node.kill_agent()
            self._is_agent_dead = True

        if self._kill is not None and self._kill.step == self._step and self._killer is None:
            self._killer = threading.Timer(self._kill.delay_seconds, kill)
            self._killer.start()

    # --- clients ---

    def _record(self, subject: str, text: str) -> None:
        self.harm[self._step].setdefault(subject, text)

    def _try(self, program: Program, ask: Callable[[socket.socket], None]) -> str:
        """Return the error of one request; "" if it has succeeded."""
        try:
            with self._node.create_socket() as connection:
                connection.settimeout(self._setup.stall_seconds)
                connection.connect(("127.0.0.1", program.port))
                ask(connection)
        except (OSError, WrongResponseError) as error:
            return repr(error)
        return ""

    def _ask(self, program: Program, ask: Callable[[socket.socket], None]) -> None:
        if error := self._try(program, ask):
            self._record(program.name, error)

    def _wait_for_programs(self) -> None:
        for program in self._setup.programs:
            wait_until(lambda program=program: not self._try(program, program.ask), program.name, **WAITING)

    @contextmanager
    def _clients(self) -> Iterator[None]:
        """Send requests to every program during the block, and several more afterward."""
        done = threading.Event()

        def send_requests(program: Program) -> None:
            remaining = 3
            while remaining:
                remaining -= done.is_set()
                self._ask(program, program.ask)
                time.sleep(self._setup.pause_seconds)

        with ThreadPoolExecutor(len(self._setup.programs)) as threads:
            clients = [threads.submit(send_requests, program) for program in self._setup.programs]
            try:
                yield
            finally:
                done.set()
        for client in clients:
            client.result()
