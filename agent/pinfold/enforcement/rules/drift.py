"""Measures how long exclusive CPUs stayed shared, and detects cgroup settings that another program changed."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import itemgetter

from pinfold.enforcement.rules.write_plan import Pin
from pinfold.model.cgroup_names import CgroupKey
from pinfold.model.cgroup_settings import Observed, Settings, shares_differ
from pinfold.model.cpuset import CPUSet, node_ids

KUBELET = "kubelet"  # the writer of a change that belongs to a resize; see `pinfold.enforcement.rules.resize_writes`
INHERITED = "inherited"  # the written CPUs of a cgroup that follows its parent
type Timeline = Sequence[tuple[Pin, float | None]]  # writes in order, with their time; None if the write failed


def isolation_gap(exclusive: CPUSet, timeline: Timeline, started: float) -> float:
    """Return the longest time, in seconds, that any exclusive CPU was still shared while a plan's writes were applied.

    The interval starts when the CPU is added to its owner's cpuset, or at `started` if no write adds it. It ends when
    the CPU has been removed from all other cgroups. All timestamps are seconds on the same clock.

    Failed writes are ignored, because they are reported as cgroup errors.
    """
    granted: dict[int, float] = {}
    left: dict[int, float] = {}
    # of the writes that make the same change, only the last one counts
    last = {(pin.held, pin.settings.cpus, pin.own): (pin, time) for pin, time in timeline if time is not None}
    for pin, written in sorted(last.values(), key=itemgetter(1)):
        left.update((cpu, written) for cpu in pin.shed & (exclusive - pin.own))
        if pin.settings.cpus is not None:
            granted.update((cpu, written) for cpu in (pin.settings.cpus & pin.own) - pin.held)
    return max((0.0, *(time - granted.get(cpu, started) for cpu, time in left.items())))


@dataclass(frozen=True, slots=True)
class Drift:
    """A setting that another program changed after pinfold had written it."""

    key: CgroupKey
    setting: str  # the file's kind: `cpus`, `mems`, `quota`, `shares`, `memory`
    written: str
    found: str
    # the probable writer, inferred from the kind of change; the kernel does not record the writer
    writer: str = "unknown"
    # `written` and `found` as sets, if the setting is `cpus` and the cgroup had a cpuset of its own both times
    cpusets: tuple[CPUSet, CPUSet] | None = field(default=None, compare=False)


def drift(written: Mapping[CgroupKey, Settings], observed: Mapping[CgroupKey, Observed]) -> tuple[Drift, ...]:
    """Return the cgroup settings whose observed values differ from those that pinfold wrote. Deleted cgroups are ignored."""
    found: list[Drift] = []
    for key, settings in written.items():
        if key in observed:
            found += _detect_cgroup_drift(key, settings, observed[key])
    return tuple(found)


def _detect_cgroup_drift(key: CgroupKey, written: Settings, observed: Observed) -> list[Drift]:
    found: list[Drift] = []
    if written.inherits and not observed.has_cpus_of(written):
        found.append(Drift(key, "cpus", INHERITED, str(observed.cpus)))
    elif written.cpus is not None and not observed.has_cpus_of(written):
        shown = str(observed.effective) if observed.cpus else f"{observed.effective} (inherited)"
        cpusets = (written.cpus, observed.effective) if observed.cpus else None
        writer = _guess_who_changed_cpuset(written.cpus, observed)
        found.append(Drift(key, "cpus", str(written.cpus), shown, writer, cpusets))
    if written.mems is not None and observed.mems != written.mems:
        writer = "systemd" if not observed.mems else "unknown"
        found.append(Drift(key, "mems", _format_numa_nodes(written.mems), _format_numa_nodes(observed.mems), writer))
    if written.quota_us is not None and observed.quota_us not in (None, written.quota_us):
        found.append(Drift(key, "quota", str(written.quota_us), str(observed.quota_us)))
    if shares_differ(observed, written.shares):
        shown = f"{observed.shares}" if observed.shares is not None else f"weight {observed.weight}"
        found.append(Drift(key, "shares", str(written.shares), shown))
    if written.memory_bytes is not None and observed.memory_bytes not in (None, written.memory_bytes):
        found.append(Drift(key, "memory", str(written.memory_bytes), str(observed.memory_bytes)))
    return found


def _guess_who_changed_cpuset(written: CPUSet, observed: Observed) -> str:
    if not observed.cpus:
        return "systemd"  # a daemon-reload resets cpusets that are not unit properties (systemd/systemd#40438)
    # on cgroup v2, only the effective cpuset changes when a CPU goes offline or the parent's cpuset shrinks
    return "kernel" if observed.cpus == written else "unknown"


def _format_numa_nodes(mask: int) -> str:
    return ",".join(str(node) for node in node_ids(mask))
