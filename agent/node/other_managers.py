"""Other programs that give CPUs to the containers of this node: two of them undo each other's work. The kubelet has a page of its
own, `agent.daemon.kubelet_policy`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class OtherManager:
    """A running program. what: what it does. hint: what to do about it."""

    name: str
    pid: int
    what: str
    hint: str

    def __str__(self) -> str:
        return f"{self.name} runs (process {self.pid}): it {self.what}"


_ONE_OF_TWO = "run one of the two"
# by the name of the process, which the kernel cuts after 15 characters
PINNING_PROGRAMS = {
    "koordlet": (
        "gives the same CPUs to pods, as the kubelet's policy is none",
        "turn off CPUSetAllocator of its runtime hooks, or run one of the two",
    ),
    "nri-resource-po": (
        "gives the same CPUs to containers",
        _ONE_OF_TWO,
    ),  # nri-resource-policy-balloons and its relatives
    "dracpu": (  # dra-driver-cpu
        "pins the containers that have a CPU claim, and pinfold moves them back to the shared pool",
        _ONE_OF_TWO,
    ),
    "cri-resmgr": ("gives the same CPUs to containers", _ONE_OF_TWO),
}
_SECOND = (
    "is a second pinfold, and both write the cgroups of this node",
    "stop one of the two: a service and a DaemonSet pod, for example",
)


def other_managers(proc: Path, own: Collection[int] = ()) -> Iterator[OtherManager]:
    """own: processes of this node's pinfold. Those in other PID namespaces are other nodes', as those of kind are."""
    here = _namespace(proc / "self")
    for process in sorted(proc.glob("[0-9]*"), key=lambda path: int(path.name)):
        name, pid = _text(process / "comm").strip(), int(process.name)
        if name in PINNING_PROGRAMS:
            yield OtherManager(name, pid, *PINNING_PROGRAMS[name])
        elif pid not in own and _is_agent(_text(process / "cmdline").split("\0")) and _namespace(process) in ("", here):
            yield OtherManager("pinfold", pid, *_SECOND)


def _is_agent(words: Sequence[str]) -> bool:
    """Whether a command line is that of `pinfold run`, also as `python -m agent run`, with a backend that writes."""
    names = [word.rpartition("/")[2] for word in words[:4]]
    if names[0].startswith("python"):
        names = names[2:] if names[1:2] == ["-m"] and names[2:3] == ["agent"] else names[1:]
    return names[:1] in (["pinfold"], ["agent"]) and names[1:2] == ["run"] and "enforcement.backend=none" not in words


def _namespace(process: Path) -> str:
    try:
        return str((process / "ns/pid").readlink())
    except OSError:
        return ""


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
