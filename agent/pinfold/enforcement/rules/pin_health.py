"""Tracks and describes what has gone wrong in the workloads of `pinfold pin`: OOM kills and failed units."""

import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from pinfold.model.cpuset import NodeMask
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.quantity import Quantity
from pinfold.model.text.plurals import format_count, format_numa_nodes
from pinfold.policies.pods.host_workloads import systemd_service_for_pod
from pinfold.policies.pods.pin_commands import format_pin_command

OOM_PROBLEM_SECONDS = 3600.0  # how long an OOM kill is a problem, unless the pin's memory limit changes


class WorkloadState(StrEnum):
    """Whether a pin's service or container has a process. The values are part of `status -o json`."""

    RUNNING = "running"
    STOPPED = "stopped"
    FAILED = "failed"  # it has none, and systemd shows its unit as failed


@dataclass(frozen=True, slots=True)
class PinReading:
    """What the kernel and systemd report about one pin."""

    pod: Pod
    oom_kills: int = 0  # since its slice was created
    failure: str = ""  # the `Result` of its unit, if the unit has failed
    limit_ooms: int = 0  # how often a limit in its cgroup has caused an OOM
    nodes: NodeMask = 0  # the NUMA nodes to which it was confined at the last kill; 0 if it was not
    is_below_limit: bool = False  # whether the last kill had another cause; set by `PinHealth`

    @property
    def memory_limit(self) -> Quantity | None:
        """The value of `--memory`."""
        return self.pod.containers[0].resources.limits.get(MEMORY)

    def describe_oom_kills(self) -> Problem:
        """Describe the OOM kills and their remedy."""
        kills = f"pod {self.pod.namespaced_name} has had {format_count(self.oom_kills, 'OOM kill')}"
        if self.is_below_limit and (self.nodes or self.memory_limit):
            where = format_numa_nodes(self.nodes) if self.nodes else "the host or a parent cgroup"
            return advise(
                f"{kills}, most recently below its limit, so {where} probably ran out of memory",
                "limit or move the other processes there, which `journalctl -k` lists",
                ProblemKind.MEMORY,
                [self.pod.namespaced_name],
            )
        limit = self.memory_limit
        remedy = (
            "it has no --memory, so check the workload's own limits and the host's free memory"
            if limit is None
            else f"its memory limit is {limit}; to raise it, run `{format_pin_command(self.pod, '--memory SIZE')}`"
        )
        return advise(kills, remedy, ProblemKind.MEMORY, [self.pod.namespaced_name])

    def describe_failure(self) -> Problem:
        """Describe the failed unit and the next steps."""
        service = systemd_service_for_pod(self.pod)
        return advise(
            f"pod {self.pod.namespaced_name} pins {service}, which has failed ({self.failure})",
            f"see `journalctl -u {shlex.quote(service)}`, fix the cause and restart it",
            pods=[self.pod.namespaced_name],
        )


@dataclass(frozen=True, slots=True)
class PinHealth:
    """The OOM kills and failed units of all pins."""

    readings: Mapping[str, PinReading] = frozendict()  # by UID; only pins with a kill or a failure
    killed_seconds: Mapping[str, float] = frozendict()  # when a recent OOM kill was noticed, by UID
    total_oom_kills: int = 0  # including those of pins that are gone

    @property
    def failed_units(self) -> int:
        """The number of pinned units that have failed."""
        return sum(bool(each.failure) for each in self.readings.values())

    def updated(self, readings: Iterable[PinReading], now_seconds: float) -> PinHealth:
        """Return the health after these readings of all pins, taken at this monotonic time."""
        found = {each.pod.uid: each for each in readings if each.oom_kills or each.failure}
        recent = {uid for uid, at in self.killed_seconds.items() if now_seconds - at < OOM_PROBLEM_SECONDS}
        killed, total = {}, self.total_oom_kills
        for uid, each in found.items():
            before = self.readings.get(uid) or PinReading(each.pod)
            if each.oom_kills < before.oom_kills:  # a new slice
                before = PinReading(each.pod)
            if new := each.oom_kills - before.oom_kills:
                killed[uid], total = now_seconds, total + new
                found[uid] = replace(each, is_below_limit=each.limit_ooms == before.limit_ooms)
                continue
            found[uid] = replace(each, nodes=before.nodes, is_below_limit=before.is_below_limit)
            if each.oom_kills and uid in recent and each.memory_limit == before.memory_limit:
                killed[uid] = self.killed_seconds[uid]
        return PinHealth(found, killed, total)

    def problems(self) -> Iterator[Problem]:
        """Describe the recent OOM kills and the failed units."""
        for uid, each in self.readings.items():
            if uid in self.killed_seconds:
                yield each.describe_oom_kills()
            if each.failure:
                yield each.describe_failure()

    def notes(self, uid: str) -> Iterator[Problem]:
        """Describe all OOM kills of one pin, and its failed unit."""
        if (each := self.readings.get(uid)) is not None:
            if each.oom_kills:
                yield each.describe_oom_kills()
            if each.failure:
                yield each.describe_failure()
