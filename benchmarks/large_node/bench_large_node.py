"""Container starts on a large, busy node, compared with the previous release. Needs root.

The node has 768 CPUs, 16 NUMA nodes, 450 units, 2,000 IRQs and 250 pods: 120 Burstable, 30 Guaranteed with fractions
of a CPU, and 100 pinned with a shared sidecar. Pods arrive one at a time, are replaced, come in a burst of 8, and start
while other pods and resizes wait. Each agent gets a new node, and runs alone, with the chart's configuration.
The 250 pods are running when it starts, so it reports the pinned ones as having started unpinned.

Only the agent is real. These are simulated:

- sysfs, procfs and cgroup v2 are files on tmpfs, as is the agent's state. A cgroup write runs Python code in the agent's
  process, and moves no task and no memory.
- systemd takes 9 ms for each of the agent's calls. It has no other clients, and never reloads or reapplies a unit.
- containerd sends one NRI request at a time, but does not disconnect a slow plugin. Containers have no processes.
- The kubelet admits everything, and retries a held creation after 1 s. The API server does not store the agent's writes.

A container's wait is the time of its CreateContainer and StartContainer requests, including the queue for the runtime's
NRI lock and the retries of a held creation. The pods that never fit are left out. Starts are judged by the simulated kernel.

Calls and IRQs are counted for pods that arrive alone, from the binding to the start of the pinned container, or until its
CPUs are exclusive if that is later. The counts include the agent's background work in that time.
"""

import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.baseline import checkout
from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.row import Reference, Row, Target
from benchmarks.large_node.journal import Activity
from benchmarks.large_node.namespaces import measure
from benchmarks.large_node.options import LARGE, SMALL, Options, Phase, Variant
from benchmarks.large_node.replay import PinnedStart, Step
from tests.release.earlier import PREVIOUS

PHASES = {
    Variant.DEFAULT: tuple(Phase),
    Variant.HOST_ISOLATION: (Phase.ARRIVALS, Phase.TURNOVER, Phase.BURST),
    Variant.SINGLE_NUMA_NODE: (Phase.WAITING,),
}
_QUICK_PHASES: dict[Variant, tuple[Phase, ...]] = {Variant.HOST_ISOLATION: (Phase.ARRIVALS,)}
_NONE = Target("none", "most", 0)


@dataclass(frozen=True, slots=True)
class _Figures:
    """The results of one agent in one variant."""

    unpinned: Figure
    beside_neighbors: Figure
    beside_irqs: Figure
    systemd_calls: Figure
    allocation_scans: Figure
    other_scans: Figure
    irqs_read: Figure
    irqs_to_move: Figure
    container_wait_ms: Figure
    pod_wait_ms: Figure


def rows(scale: Scale) -> Iterator[Row]:
    size = scale.pick(LARGE, SMALL)
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        release = checkout(directory / PREVIOUS, "agent")
        for variant, phases in scale.pick(PHASES, _QUICK_PHASES).items():
            now = measure(Options(size, variant, phases), directory)
            before = measure(Options(size, variant, phases, release), directory)
            yield from _compare(variant, _summarize(now), _summarize(before))


def _summarize(steps: Sequence[Step]) -> _Figures:
    arrivals = [step for step in steps if step.activity is Activity.ARRIVAL]
    starts, single_starts = _list_starts(steps), _list_starts(arrivals)
    return _Figures(
        unpinned=Figure.of([sum(not start.is_on_own_cpus for start in starts)]),
        beside_neighbors=Figure.of([sum(start.neighbors > 0 for start in starts)]),
        beside_irqs=Figure.of([sum(start.irqs_remaining > 0 for start in starts)]),
        systemd_calls=Figure.of(start.systemd_calls for start in single_starts),
        allocation_scans=Figure.of(step.unit_scans for step in arrivals),
        other_scans=Figure.of([sum(step.unit_scans for step in steps if step.activity is Activity.OTHER_EVENTS)]),
        irqs_read=Figure.of(start.irqs_read for start in single_starts),
        irqs_to_move=Figure.of(start.irqs_to_move for start in single_starts),
        container_wait_ms=Figure.of(1000 * seconds for step in steps for seconds in step.wait_seconds.values()),
        pod_wait_ms=Figure.of(1000 * start.pod_wait_seconds for start in starts),
    )


def _list_starts(steps: Iterable[Step]) -> list[PinnedStart]:
    return [*step.starts for step in steps]


def _compare(variant: Variant, now: _Figures, before: _Figures) -> Iterator[Row]:
    def row(
        what: str, select: Callable[[_Figures], Figure], target: Target | None, unit: str = "", compared: str = "p50"
    ) -> Row:
        statistic = target.statistic if target else compared
        return Row(f"{variant}: {what}", select(now), unit, Reference(PREVIOUS, select(before)), target, statistic)

    pods = f"of {now.pod_wait_ms.count} pinned pods, those that start"
    yield row(f"{pods} on other CPUs than their own", lambda run: run.unpinned, _NONE)
    yield row(f"{pods} before their neighbors have left", lambda run: run.beside_neighbors, _NONE)
    yield row("systemd calls before a start", lambda run: run.systemd_calls, Target("at most 8", "most", 8))
    if variant is Variant.HOST_ISOLATION:
        # The median, because the periodic pass over all IRQs may coincide with a start.
        to_move = Target(f"p50: the {now.irqs_to_move.p50:g} that must move", "p50", now.irqs_to_move.p50)
        yield row("IRQs read before a start", lambda run: run.irqs_read, to_move)
        yield row(f"{pods} before the IRQs have left", lambda run: run.beside_irqs, _NONE)
        # No target: the passes that move the services, and that check them later, read their processes too.
        yield row("scans and isolation passes for an allocation", lambda run: run.allocation_scans, None)
    else:
        yield row("scans of units for an allocation", lambda run: run.allocation_scans, Target("at most 1", "most", 1))
        yield row("scans of units for all other pod events", lambda run: run.other_scans, _NONE)
    for word, statistic in (("median", "p50"), ("longest", "most")):
        yield row(f"{word} wait of a container", lambda run: run.container_wait_ms, None, "ms", statistic)
    yield row("wait of all containers of a pinned pod", lambda run: run.pod_wait_ms, None, "ms")
