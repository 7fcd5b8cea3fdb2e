"""Measures how long exclusive CPUs stayed shared, and detects cgroup settings that another program changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from agent.model.cpuset import CPUSet, node_ids
from agent.policy.cgroups.names import CgroupKey
from agent.policy.cgroups.pins import Pin
from agent.policy.cgroups.settings import NO_LIMIT, Observed, Settings, shares_differ

Timeline: TypeAlias = Sequence[tuple[Pin, float | None]]  # writes in order, with their time; None if the write failed


def isolation_gap(exclusive: CPUSet, timeline: Timeline, started: float) -> float:
    """Return the longest time, in seconds, that an exclusive CPU remained shared during one series of cgroup writes.

    The interval starts when the CPU is added to its owner's cpuset, or at `started` if no write adds it. It ends when
    the CPU has been removed from all other cgroups. All timestamps are seconds on the same clock.

    Failed writes are ignored, because they are reported as cgroup errors.
    """
    granted: dict[int, float] = {}
    left: dict[int, float] = {}
    for pin, written in timeline:
        if written is None:
            continue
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


def drift(written: Mapping[CgroupKey, Settings], observed: Mapping[CgroupKey, Observed]) -> tuple[Drift, ...]:
    """Return the settings that differ from what pinfold wrote. Deleted cgroups are ignored."""
    found: list[Drift] = []
    for key, settings in written.items():
        if key in observed:
            found += _detect_cgroup_drift(key, settings, observed[key])
    return tuple(found)


def _detect_cgroup_drift(key: CgroupKey, wrote: Settings, seen: Observed) -> list[Drift]:
    found: list[Drift] = []
    if wrote.cpus is not None and not seen.matches_cpuset(wrote.cpus):
        shown = str(seen.effective) if seen.cpus else f"{seen.effective} (inherited)"
        found.append(Drift(key, "cpus", str(wrote.cpus), shown, _guess_who_changed_cpuset(wrote.cpus, seen)))
    if wrote.mems is not None and seen.mems != wrote.mems:
        writer = "systemd" if not seen.mems else "unknown"
        found.append(Drift(key, "mems", _format_numa_nodes(wrote.mems), _format_numa_nodes(seen.mems), writer))
    if wrote.quota_us is not None and seen.quota_us not in (None, wrote.quota_us):
        # The kubelet restores the spec's quota on every resize, and runc does so on every update that includes a quota.
        writer = "kubelet" if wrote.quota_us == NO_LIMIT else "unknown"
        found.append(Drift(key, "quota", str(wrote.quota_us), str(seen.quota_us), writer))
    if shares_differ(seen, wrote.shares):
        shown = f"{seen.shares}" if seen.shares is not None else f"weight {seen.weight}"
        found.append(Drift(key, "shares", str(wrote.shares), shown))
    if wrote.memory_bytes is not None and seen.memory_bytes not in (None, wrote.memory_bytes):
        found.append(Drift(key, "memory", str(wrote.memory_bytes), str(seen.memory_bytes)))
    return found


def _guess_who_changed_cpuset(wrote: CPUSet, seen: Observed) -> str:
    if not seen.cpus:
        return "systemd"  # a daemon-reload resets cpusets that are not unit properties (systemd/systemd#40438)
    # on cgroup v2, only the effective cpuset changes when a CPU goes offline or the parent's cpuset shrinks
    return "kernel" if seen.cpus == wrote else "unknown"


def _format_numa_nodes(mask: int) -> str:
    return ",".join(str(node) for node in node_ids(mask))
