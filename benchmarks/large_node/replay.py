"""Replays a journal, and judges each start by the state of the simulated kernel at that moment. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from posixpath import dirname

from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node.journal import Activity, Entry, Kind
from benchmarks.large_node.kernel import CGROUPS, effective_set
from pinfold.model.cpuset import CPUSet


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedStart:
    """The start of a container with exclusive CPUs. Its own CPUs are those that it alone has at the end of the step."""

    is_on_own_cpus: bool
    neighbors: int  # the other running containers that could still use its CPUs; pause containers only sleep
    irqs_remaining: int  # likewise
    pod_wait_seconds: float  # the sum for its pod's containers
    # These are counted from the beginning of the step. If the agent gave up waiting, the count continues after the start
    # until the CPUs are the container's alone. Otherwise a timeout would improve it.
    systemd_calls: int
    irqs_read: int
    irqs_to_move: int


@dataclass(frozen=True, slots=True)
class Step:
    """The result of one step of the scenario."""

    activity: Activity
    starts: Sequence[PinnedStart]
    wait_seconds: Mapping[str, float]  # of every container, by cgroup
    systemd_calls: int
    unit_scans: int


@dataclass(slots=True)
class _Kernel:
    cpusets: dict[str, CPUSet] = field(default_factory=dict)
    irqs: dict[str, CPUSet] = field(default_factory=dict)
    running: set[str] = field(default_factory=set)

    def apply(self, entry: Entry) -> None:
        match entry.kind:
            case Kind.CPUSET:
                self.cpusets[entry.subject] = CPUSet.parse(entry.value)
            case Kind.IRQ_AFFINITY:
                self.irqs[entry.subject] = CPUSet.parse(entry.value)
            case Kind.STARTED:
                self.running.add(entry.subject)
            case Kind.STOPPED:
                self.running.remove(entry.subject)

    def copy_after(self, entries: Iterable[Entry]) -> _Kernel:
        later = _Kernel(dict(self.cpusets), dict(self.irqs), set(self.running))
        for entry in entries:
            later.apply(entry)
        return later

    def effective_cpus(self, group: str) -> CPUSet:
        configured = self.cpusets.get(group, CPUSet())
        return configured if group == CGROUPS else effective_set(configured, self.effective_cpus(dirname(group)))

    def find_neighbors(self, group: str, cpus: CPUSet) -> Iterator[str]:
        return (other for other in self.running if other != group and self.effective_cpus(other) & cpus)

    def is_alone_on(self, group: str, cpus: CPUSet) -> bool:
        return self.effective_cpus(group) == cpus and not any(self.find_neighbors(group, cpus))

    def find_irqs(self, cpus: CPUSet) -> set[str]:
        return {irq for irq, allowed in self.irqs.items() if allowed & cpus}


def replay(entries: Iterable[Entry]) -> list[Step]:
    """Return the steps. Raises WrongResultError if a container lacks its exclusive CPUs even at the end of its step."""
    kernel, steps, remaining = _Kernel(), [], iter(entries)
    for entry in remaining:
        kernel.apply(entry)
        if entry.kind is Kind.STEP:
            of_step = list(takewhile(lambda later: later.kind is not Kind.SETTLED, remaining))
            settled = kernel.copy_after(of_step)
            steps.append(_judge_step(Activity(entry.subject), of_step, kernel, settled))
            kernel = settled
    return steps


def _judge_step(activity: Activity, entries: Sequence[Entry], initial: _Kernel, settled: _Kernel) -> Step:
    waits = {entry.subject: float(entry.value) for entry in entries if entry.kind is Kind.WAITED}
    starts = []
    for index, entry in enumerate(entries):
        if entry.kind is not Kind.STARTED or not int(entry.value):
            continue
        group, own = entry.subject, settled.effective_cpus(entry.subject)
        if len(own) != int(entry.value) or not settled.is_alone_on(group, own):
            raise WrongResultError(f"{group} has CPUs {own} when the agent is idle, not {entry.value} exclusive ones")
        earlier, later = entries[:index], entries[index:]
        at_start = initial.copy_after(earlier)
        irqs_remaining = at_start.find_irqs(own)
        until_irqs_left = [*earlier, *_take_until_moved(later, irqs_remaining, own)]
        start = PinnedStart(
            is_on_own_cpus=at_start.effective_cpus(group) == own,
            neighbors=len(list(at_start.find_neighbors(group, own))),
            irqs_remaining=len(irqs_remaining),
            pod_wait_seconds=sum(seconds for other, seconds in waits.items() if dirname(other) == dirname(group)),
            systemd_calls=_count(earlier, Kind.SYSTEMD_CALL) + _count_calls_until_alone(later, at_start, group, own),
            irqs_read=len({read.subject for read in until_irqs_left if read.kind is Kind.IRQ_READ}),
            irqs_to_move=len(initial.find_irqs(own)),
        )
        starts.append(start)
    return Step(activity, starts, waits, _count(entries, Kind.SYSTEMD_CALL), _count(entries, Kind.UNIT_SCAN))


def _count(entries: Iterable[Entry], kind: Kind) -> int:
    return sum(entry.kind is kind for entry in entries)


def _count_calls_until_alone(entries: Iterable[Entry], initial: _Kernel, group: str, cpus: CPUSet) -> int:
    kernel, calls = initial.copy_after(()), 0
    for entry in entries:
        kernel.apply(entry)
        if entry.kind is Kind.SYSTEMD_CALL:
            if kernel.is_alone_on(group, cpus):
                break
            calls += 1
    return calls


def _take_until_moved(entries: Iterable[Entry], irqs: Iterable[str], cpus: CPUSet) -> Iterator[Entry]:
    remaining = set(irqs)
    for entry in entries:
        if not remaining:
            return
        if entry.kind is Kind.IRQ_AFFINITY and not CPUSet.parse(entry.value) & cpus:
            remaining.discard(entry.subject)
        yield entry
