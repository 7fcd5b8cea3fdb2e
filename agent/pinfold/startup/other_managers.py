"""Detects other programs that pin this node's containers, and would conflict with pinfold.

It also detects KAI-Scheduler's placement exporter. The kubelet's own managers are handled in
`pinfold.config.resolve.kubelet.policy`.
"""

import posixpath
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from pinfold.config.single_keys import read_keys

_DEFAULT_CONFIG = "/etc/pinfold/config.yaml"
_BACKEND = "enforcement.backend"
_KUBELET_SOCKET = "/var/lib/kubelet/pod-resources/kubelet.sock"  # the default of KAI-Scheduler's exporter


@dataclass(frozen=True, slots=True)
class ConflictingProgram:
    """A running program that conflicts with pinfold.

    what: a description of the conflict.
    hint: how to resolve it.
    """

    name: str
    pid: int
    what: str
    hint: str

    def __str__(self) -> str:
        return f"{self.name} is running (process {self.pid}): it {self.what}"


_RUN_ONLY_ONE_HINT = "run either this program or pinfold, not both"
# by process name, which the kernel truncates to 15 characters
PINNING_PROGRAMS = frozendict(
    {
        "koordlet": (
            "allocates the same CPUs to pods, because the kubelet's CPU Manager policy is none",
            "disable its CPUSetAllocator runtime hook, or run either koordlet or pinfold",
        ),
        "nri-resource-po": (
            "allocates the same CPUs to containers",
            _RUN_ONLY_ONE_HINT,
        ),  # nri-resource-policy-balloons and similar plugins
        "dracpu": (  # dra-driver-cpu
            "pins the containers that have a CPU claim, and pinfold moves them back to the shared pool",
            _RUN_ONLY_ONE_HINT,
        ),
        "cri-resmgr": ("allocates the same CPUs to containers", _RUN_ONLY_ONE_HINT),
    }
)
_SECOND_AGENT = (
    "is a second pinfold agent that also writes this node's cgroups",
    "stop one of the two agents; for example, do not run both the systemd service and the DaemonSet",
)


def find_conflicting_programs(proc: Path, agent_pids: Collection[int] = ()) -> Iterator[ConflictingProgram]:
    """Yield the running programs that conflict with pinfold.

    agent_pids: the PIDs of this node's own agent.
    """
    for process in list_processes(proc):
        name, pid = read_process_name(process), int(process.name)
        if name in PINNING_PROGRAMS:
            yield ConflictingProgram(name, pid, *PINNING_PROGRAMS[name])
        elif pid not in agent_pids and _is_agent(process) and _writes_node_cgroups(process):
            yield ConflictingProgram("pinfold", pid, *_SECOND_AGENT)


def find_misdirected_exporters(proc: Path, agent_socket: str) -> Iterator[ConflictingProgram]:
    """Yield KAI-Scheduler's NUMA placement exporters that read another PodResources socket than the agent's.

    The program is named `app` in KAI's image, so it is recognized by the two flags that KAI's operator always passes. The
    operator mounts the socket at its path on the host. Source: KAI-Scheduler's pkg/operator/operands/numa_placement_exporter.
    """
    for process in list_processes(proc):
        program, *arguments = read_arguments(process)
        words = (*(word.lstrip("-").split("=", 1) if word[:1] == "-" else [word]) for word in arguments)
        flags = dict(pairwise(words))
        name = posixpath.basename(program)
        if name == "numa-placement-exporter" or (
            name == "app" and {"podresources-socket", "sysfs-root"} <= flags.keys()
        ):
            socket = flags.get("podresources-socket", _KUBELET_SOCKET)
            if _normalize_socket(socket) != _normalize_socket(agent_socket):
                yield ConflictingProgram(
                    "KAI-Scheduler's NUMA placement exporter",
                    int(process.name),
                    f"reads {socket}, which lacks pinfold's allocations, and overwrites the pods' placement annotations, "
                    "so KAI-Scheduler counts exclusive CPUs as free",
                    "set numaPlacementExporter.enabled=false in KAI-Scheduler's chart; see `pinfold docs scheduler`",
                )


def _normalize_socket(address: str) -> str:
    path = posixpath.normpath(address.removeprefix("unix://"))
    return path.removeprefix("/var") if path.startswith("/var/run/") else path


def find_agent_pids(proc: Path) -> list[int]:
    """Return the PIDs of this node's agents, except those that were started with `--set enforcement.backend=none`."""
    return [
        int(process.name)
        for process in list_processes(proc)
        if _is_agent(process) and f"{_BACKEND}=none" not in read_arguments(process)
    ]


def find_agents_with_config(proc: Path, config_file: Path) -> list[int]:
    """Return the PIDs of the agents that were started with this file, and without options that override its settings."""
    pids = []
    for process in filter(_is_agent, list_processes(proc)):
        words = _read_words(process)
        if "--set" in words or "--directory" in words:
            continue
        with suppress(OSError):  # the file is missing, or the process has ended or belongs to another user
            if _locate_config(process, words).samefile(config_file):
                pids.append(int(process.name))
    return pids


def list_processes(proc: Path) -> list[Path]:
    """Return the directory of each process, by ascending PID."""
    return sorted(proc.glob("[0-9]*"), key=lambda path: int(path.name))


def read_process_name(process: Path) -> str:
    """Return the name of a process's main thread, which the kernel truncates to 15 characters."""
    return _read_text(process / "comm").strip()


def read_arguments(process: Path) -> list[str]:
    """Return the command line of a process; one empty word if it cannot be read."""
    return _read_text(process / "cmdline").split("\0")


def _is_agent(process: Path) -> bool:
    """Return whether a process is an agent of this node. One in another PID namespace belongs to another node, as with kind."""
    return _is_agent_command_line(read_arguments(process)) and _read_pid_namespace(process) in (
        "",
        _read_pid_namespace(process.parent / "self"),
    )


def _writes_node_cgroups(agent_process: Path) -> bool:
    """Return whether an agent writes this node's cgroups. If its configuration cannot be read, assume that it does."""
    words = _read_words(agent_process)
    if "--directory" in words:  # a trial run manages only its own cgroup
        return False
    main = _locate_config(agent_process, words)
    flags = [word.partition("=")[2] for word in words if word.startswith(f"{_BACKEND}=")]
    return (flags[-1] if flags else read_keys(main, [_BACKEND]).get(_BACKEND)) != "none"


def _read_words(process: Path) -> list[str]:
    """Return the command line of a process, with `--option=value` as two words."""
    return [*(word.split("=", 1) if word[:2] == "--" else [word]) for word in read_arguments(process)]


def _locate_config(agent_process: Path, words: Sequence[str]) -> Path:
    config = dict(pairwise(words)).get("--config", _DEFAULT_CONFIG)
    return agent_process / ("root" if config.startswith("/") else "cwd") / config.lstrip("/")


def _is_agent_command_line(argv: Sequence[str]) -> bool:
    """Return whether a command line is `pinfold run` or `python -m pinfold run`."""
    names = [word.rpartition("/")[2] for word in argv[:5]]
    if names[0].startswith("python"):
        names = [name for name in names[1:] if name not in ("-I", "-m")]  # the Debian package's command has -I
    return names[:1] in (["pinfold"], ["agent"]) and names[1:2] == ["run"]


def _read_pid_namespace(process_directory: Path) -> str:
    try:
        return str((process_directory / "ns/pid").readlink())
    except OSError:
        return ""


def _read_text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
