"""The list of benchmarks and curves, and the function that runs one."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Self

from benchmarks.harness.curve import Curve
from benchmarks.harness.figure import Scale
from benchmarks.harness.machine import MachineNote
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Row
from pinfold.errors import AgentError

BENCHMARKS = {
    "latency": "tail latency of a probe with noisy pods and noisy host processes (root)",
    "resize": "a pod's growth to an exclusive CPU in a real cluster, compared with the static kubelet (root)",
    "threads": "a resize and a neighbor's start in a real cluster, with 2,000 threads and with one (root)",
    "kubelet": "pod starts and PodResources in a real cluster, compared with the static kubelet (root)",
    "burst": "bursts of pods in a real cluster, compared with the static kubelet (root)",
    "systemd": "a pinned pod beside 10 and 110 shared ones on cgroup v2 with systemd, compared with the static kubelet (root)",
    "systemd_start": "only the start beside 10 shared pods of `systemd`, in more rounds (root)",
    "take_cpus": "picking CPUs",
    "hints": "NUMA hints and their merge",
    "month": "pinned databases, waiting pods and alerts in simulated months of a node with pinned memory",
    "state_write": "one durable state write",
    "gate": "start of a container that waits for its CPUs (root)",
    "gate_busy": "what the gate adds to a start on a saturated shared pool (root)",
    "gate_explain": "what the gate adds to a start while `pinfold explain` checks 1,000 workloads",
    "large_node": "container starts on a simulated node with 768 CPUs and 250 pods, compared with the previous release (root)",
    "devices": "pods that get their CPUs beside their devices, compared with the static kubelet (root)",
    "commands": "every command and interface at three sizes, compared with the previous release",
    "startup": "startup CPU time in the image, compared with the previous release",
    "podresources": "PodResources over a unix socket",
    "pod_event": "CPU time of one pod event, by the number of other pods",
    "pod_event_cgroups": "CPU time of one pod event with real cgroups (root)",
    "many_devices": "CPU time of an admission and of a poll of the kubelet, beside 8 and 57,000 devices",
    "restart": "restart until ready, allocations unchanged",
    "idle": "memory, CPU and wake-ups of the chart's idle agent with 250 pods, beside the previous release (root)",
    "idle_cgroups": "CPU of an idle agent that checks the cgroups of 250 pods (root)",
    "idle_threads": "CPU of an idle agent that checks 20,000 threads in 250 pods, beside the previous release (root)",
    "idle_beside": "wake-ups of an idle agent on a Kubernetes node, and of an idle accountant",
    "queue_rules": "queue rules and accounting (CPU time)",
    "reclaim": "reclaim on a host with many pods, compared with the previous release (CPU time)",
    "accountant": "the queue accountant as a process",
    "fleet": "the accountant with 5,000 nodes and 150,000 pods, compared with the previous release",
    "list_pods": "memory of an accountant that lists many pods at startup",
    "plugin": "CPU time of kubectl pinfold on 5,000 nodes",
    "placement": "pods that reach a node that cannot pin them, compared with the stock scheduler",
    "extender": "CPU time per pod and memory of the scheduler extender with 5,000 nodes",
}
CURVES = {
    "cpus": "CPUs, 16 to 1,024",
    "numa": "NUMA nodes, 1 to 64",
}


@dataclass(frozen=True, slots=True)
class Run:
    """The results of one benchmark (rows) or one scaling sweep (curves).

    before, after: the machine at the start and at the end.
    left_out: the reason why it was skipped; "" if it ran.
    """

    name: str
    rows: tuple[Row, ...]
    curves: tuple[Curve, ...]
    before: MachineNote
    after: MachineNote
    seconds: float
    left_out: str = ""

    @property
    def about(self) -> str:
        return {**BENCHMARKS, **CURVES}.get(self.name, self.name)

    def encode(self) -> dict[str, Any]:
        return {
            "about": self.about,
            "rows": [row.encode() for row in self.rows],
            "curves": [curve.encode() for curve in self.curves],
            "before": self.before.encode(),
            "after": self.after.encode(),
            "seconds": round(self.seconds, 1),
            "leftOut": self.left_out,
        }

    @classmethod
    def decode(cls, name: str, fields: dict[str, Any]) -> Self:
        """Decode the output of `encode`."""
        return cls(
            name,
            tuple(map(Row.decode, fields["rows"])),
            tuple(map(Curve.decode, fields["curves"])),
            MachineNote(**fields["before"]),
            MachineNote(**fields["after"]),
            fields["seconds"],
            fields["leftOut"],
        )


def run(name: str, scale: Scale, clock: Callable[[], float], on_row: Callable[[Row], None] = lambda row: None) -> Run:
    """Run one benchmark or sweep.

    on_row: called with each row as soon as it is measured.

    Raises WrongResultError.
    """
    before, began = MachineNote.now(), clock()
    rows, curves, left_out = list[Row](), list[Curve](), ""
    try:
        for each in _measuring(name, scale):
            if isinstance(each, Row):
                rows.append(each)
                on_row(each)
            else:
                curves.append(each)
    except CannotRunError as reason:
        left_out = str(reason)
    except AgentError as error:
        raise WrongResultError(str(error)) from error
    return Run(name, tuple(rows), tuple(curves), before, MachineNote.now(), clock() - began, left_out)


def _measuring(name: str, scale: Scale) -> Iterator[Row | Curve]:
    if name in BENCHMARKS:
        yield from _import(f"bench_{name}").rows(scale)
    else:
        yield from _import(f"growth_{name}").curves(scale)


def _import(module: str) -> ModuleType:
    (path,) = Path(__file__).parent.glob(f"*/{module}.py")
    return import_module(f"benchmarks.{path.parent.name}.{module}")
