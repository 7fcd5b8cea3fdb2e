"""A pinned pod's arrival and departure beside shared pods, on cgroup v2 with the systemd driver, in a virtual machine.

Needs root and `make packages`. pinfold and the static kubelet take turns with the same pods in one boot.
All daemons run on one CPU. Without KVM, the guest's clock counts instructions, one per nanosecond, so that
neither the emulator's speed nor the host's load affects it. Its times are not those of a real machine.
"""

import json
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from tests.e2e import packages
from tests.e2e.images import PAUSE, busybox_archive
from tests.node_vm.inside_kubelet import IMAGE
from tests.node_vm.inside_pool_change import DAEMONS, KUBELET, PINFOLD
from tests.node_vm.machine import KVM, Hardware, accelerator
from tests.node_vm.scenario import build_job, list_missing_prerequisites, run_scenario

type Record = Mapping[str, Any]  # one round: "pods", "side", and the counters of "idle", "arrival" and "departure"
type Series = tuple[int, str, int]  # shared pods, side, rounds
_FEW, _MANY, _ROUNDS = 10, 110, 5
_BOTH = ("arrival", "departure")
_STEP_SECONDS = 4 * 3600.0


def rows(scale: Scale) -> Iterator[Row]:
    few, many, rounds = scale.pick((_FEW, _MANY, _ROUNDS), (1, 2, 1))
    plan = [(few, side, rounds) for side in (PINFOLD, KUBELET)]
    plan += [(many, side, rounds) for side in (PINFOLD, KUBELET)]
    with TemporaryDirectory(prefix="bench-systemd-") as directory:
        yield from compare(measure(plan, Path(directory)))


def measure(plan: Sequence[Series], directory: Path, *, only_starts: bool = False) -> Sequence[Record]:
    """Run the series in a new virtual machine. Raises CannotRunError and WrongResultError."""
    if needs := list_missing_prerequisites():
        raise CannotRunError(f"needs {needs}")
    try:
        files = [
            *packages.list_node_programs(),
            busybox_archive(directory / "busybox.tar", IMAGE, PAUSE),
            directory / "plan.json",
        ]
    except pytest.skip.Exception as reason:
        raise CannotRunError(str(reason)) from reason
    (directory / "plan.json").write_text(json.dumps({"series": plan, "only_starts": only_starts}))
    job = build_job(directory / "built", checks=())
    boots = ("systemd.cpu_affinity=0",)
    seen = run_scenario("inside_pool_change", job, directory, files, boots, hardware=_select_hardware())
    if "error" in seen:
        raise WrongResultError(f"{seen['error']}\n{seen['logs'][-4000:]}")
    records: list[Record] = seen["measure"]
    return records


def _select_hardware() -> Hardware:
    hardware = Hardware(node_gib=3, step_seconds=_STEP_SECONDS)
    if accelerator() == KVM:
        return hardware
    program = packages.qemu.install() / "qemu-system-x86_64"
    return replace(hardware, program=str(program), options=("-icount", "shift=0,sleep=off"))


def subtract_idle_work(record: Record, records: Sequence[Record]) -> Record:
    """Return a round whose events count only the work beyond that of an idle node.

    The runtime's idle work is the same on every side, but comes in waves, so its rate is the mean of all sides.
    """
    all_sides = [other for other in records if other["pods"] == record["pods"]]
    same_side = [other for other in all_sides if other["side"] == record["side"]]
    net = {event: dict(record[event]) for event in _BOTH}
    for name in record["idle"].keys() - {"seconds"}:
        windows = [other["idle"] for other in (all_sides if name == "runtime ms" else same_side)]
        rate = statistics.fmean(window[name] / window["seconds"] for window in windows)
        for counters in net.values():
            counters[name] -= rate * counters["seconds"]
    return {**record, **net}


def count_work(records: Sequence[Record], names: Sequence[str], events: Sequence[str]) -> list[float]:
    """Return the sum of these counters over these events, for each round."""
    return [sum(record[event].get(name, 0) for event, name in product(events, names)) for record in records]


def _list_times(records: Sequence[Record], name: str) -> list[float]:
    return [record["arrival"][name] for record in records]


_NODE_TIME = "the node's CPU time, arrival and departure"
_AGENT_TIME = "the agent's CPU time, arrival and departure"
_CALLS, _START = "the agent's D-Bus calls, arrival", "the pinned pod's start"
_MEASURES: Mapping[str, tuple[str, Callable[[Sequence[Record]], list[float]]]] = {
    _NODE_TIME: ("ms", partial(count_work, names=[f"{name} ms" for name in DAEMONS], events=_BOTH)),
    _AGENT_TIME: ("ms", partial(count_work, names=["agent ms"], events=_BOTH)),
    _CALLS: ("calls", partial(count_work, names=["agent calls"], events=["arrival"])),
    "all programs' D-Bus calls that set properties, arrival": (
        "calls",
        partial(count_work, names=["unit updates"], events=["arrival"]),
    ),
    "all programs' cgroup writes, arrival": (
        "writes",
        partial(count_work, names=["cgroup writes"], events=["arrival"]),
    ),
    _START: ("ms", partial(_list_times, name="start ms")),
    "until the last neighbor has left": ("ms", partial(_list_times, name="isolation ms")),
}
_MOST_CALLS = 6
MOST_START_RATIO = 1.15
_MOST_RATIOS = {_NODE_TIME: 0.5, _START: MOST_START_RATIO}  # beside the most pods


def compare(records: Sequence[Record]) -> Iterator[Row]:
    """Return a row for each measure and number of pods."""
    series: dict[tuple[int, str], list[Record]] = {}
    for record in records:
        series.setdefault((record["pods"], record["side"]), []).append(subtract_idle_work(record, records))
    most_pods = max(pods for pods, _ in series)
    for what, (unit, list_values) in _MEASURES.items():
        for (pods, side), own in series.items():
            if side == KUBELET:
                continue
            reference = target = None
            if what == _CALLS:
                target = Target(f"at most {_MOST_CALLS}", "p50", _MOST_CALLS)
            elif what != _AGENT_TIME and (pods, KUBELET) in series:
                reference = Reference(KUBELET, Figure.of(list_values(series[pods, KUBELET])))
                if pods == most_pods and what in _MOST_RATIOS:
                    ratio = _MOST_RATIOS[what]
                    target = Target(f"ratio at most {ratio}", "p50", ratio * reference.figure.p50)
            yield Row(f"{what}, {pods} pods, {side}", Figure.of(list_values(own)), unit, reference, target, "p50")
