"""The results of a soak test, as text and as JSON."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.machine import MachineNote
from benchmarks.harness.table import digits
from benchmarks.soak.descriptors import DescriptorCounts
from benchmarks.soak.log_lines import LogKind
from benchmarks.soak.samples import Cost
from benchmarks.soak.trend import Trend

WAKE_UPS = 20.0  # per second; gRPC's own threads cause 8 to 15
IDLE_CPU = 0.5  # percent of one CPU


@dataclass(frozen=True, slots=True)
class Part:
    """The results of one part of the soak test.

    done: the counts of actions and events, by name.
    idle: the idle cost of each process, by name.
    wrong: the failures other than those derived from the measurements.
    notes: remarks, such as checks that could not run on this machine.
    """

    name: str
    before: MachineNote
    after: MachineNote
    seconds: float
    done: Mapping[str, int]
    trends: Sequence[Trend]
    logs: Mapping[str, Sequence[LogKind]] = frozendict()
    idle: Mapping[str, Cost] = frozendict()
    cpu: Mapping[str, float] = frozendict()
    wrong: Sequence[str] = ()
    notes: Sequence[str] = ()
    descriptors: Sequence[DescriptorCounts] = ()

    def verdicts(self) -> list[str]:
        """Return a message for each failure."""
        return [
            *self.wrong,
            *(
                f"{each.name} leaks descriptors: {count} of kind {kind}"
                for each in self.descriptors
                for kind, count in each.leaked.items()
            ),
            *(f"{each.what} grows" for each in self.trends if each.growing),
            *(
                f"{each.what} rises by {each.first - each.start:.1f} {each.unit} during the warm-up, more than {each.room:g}"
                for each in self.trends
                if each.overfull
            ),
            *(
                f"{name} has a log storm: {kind.lines} lines {kind.event!r} for {kind.causes} causes"
                for name, kinds in self.logs.items()
                for kind in kinds
                if kind.storm
            ),
            *(
                f"{name} wakes up {cost.woken:.0f}/s when idle"
                for name, cost in self.idle.items()
                if cost.woken > WAKE_UPS
            ),
            *(f"{name} uses {cost.cpu:.2f} % when idle" for name, cost in self.idle.items() if cost.cpu > IDLE_CPU),
        ]

    def encode(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "before": self.before.encode(),
            "after": self.after.encode(),
            "seconds": round(self.seconds, 1),
            "done": dict(sorted(self.done.items())),
            "trends": [each.encode() for each in self.trends],
            "descriptors": {each.name: each.by_kind for each in self.descriptors},
            "logs": {name: [kind.encode() for kind in kinds] for name, kinds in self.logs.items()},
            "idle": {
                name: {
                    "seconds": each.seconds,
                    "cpuPercent": each.cpu,
                    "wakeUpsPerSecond": each.woken,
                    "forcedPerSecond": each.pushed,
                    "byThread": dict(each.by_thread),
                }
                for name, each in self.idle.items()
            },
            "cpuPercent": dict(self.cpu),
            "notes": list(self.notes),
            "wrong": self.verdicts(),
        }


def text(part: Part) -> str:
    """Format the results for a terminal."""
    return "\n".join(_lines(part))


def _lines(part: Part) -> Iterator[str]:
    yield f"\n{part.name}\n{part.before}; load {part.after.load} at the end; {part.seconds:.0f} s"
    yield from part.notes
    yield "done: " + ", ".join(f"{count} {name}" for name, count in sorted(part.done.items()))
    rows = [("what", "start", "warm", "last", "most", "per hour", "error", "")]
    for each in part.trends:
        values = (f"{digits(value)} {each.unit}".strip() for value in (each.start, each.first, each.last, each.most))
        slope, error = f"{each.slope:+.3g}", f"±{each.error:.2g}"
        rows.append((each.what, *values, slope, error, "GROWS" if each.growing else "flat"))  # type: ignore[arg-type]
    yield from _columns(rows)
    warm_ups = sorted({round(each.warm_up) for each in part.trends})
    if warm_ups:
        left = " and ".join(f"{seconds} s" for seconds in warm_ups)
        yield f"warm-up: {left}, from `start` to `warm`; excluded from the trends"
    for counted in part.descriptors:
        yield f"{counted.name}: open descriptors at {len(counted.points)} quiet points"
        yield from _columns(
            [
                (f"  {kind}", *map(str, counts), "LEAKS" if kind in counted.leaked else "")
                for kind, counts in counted.by_kind.items()
            ]
        )
    for name, share in part.cpu.items():
        yield f"{name}: {share:.1f} % of a CPU under this load"
    for name, kinds in part.logs.items():
        total = sum(kind.lines for kind in kinds)
        yield f"{name}: {total} log lines, {60 * total / part.seconds:.1f} a minute"
        head = ("  event", "level", "lines", "causes", "")
        table = [(f"  {k.event}", k.level, str(k.lines), str(k.causes), "STORM" if k.storm else "") for k in kinds]
        yield from _columns([head, *table])
    for name, cost in part.idle.items():
        yield (
            f"{name}, idle for {cost.seconds:.0f} s: {cost.woken:.2f} wake-ups/s, {cost.cpu:.3f} % of a CPU, "
            f"{cost.pushed:.2f} forced switches/s"
        )
        yield "  by thread: " + ", ".join(f"{thread} {rate:.2f}" for thread, rate in cost.by_thread.items())
    verdicts = part.verdicts()
    yield "all flat, no storm, quiet when idle" if not verdicts else "WRONG:\n  " + "\n  ".join(verdicts)


def _columns(rows: Sequence[Sequence[str]]) -> Iterable[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ("  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows)
