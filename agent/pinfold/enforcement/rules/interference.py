"""Computes the interference on the exclusive CPUs of a workload (a container or a pod) from the kernel's counters.

lost: time in which the workload was runnable but none of its tasks ran (`full` in `cpu.pressure`, psi.rst).
others: time in which the workload's CPUs ran other tasks (`/proc/stat` minus the cgroup's usage).
steal: time in which the hypervisor ran something else.

The tasks of the workload's cgroup and its children are not interference, even if they wait for each other. The threshold of
`lost` is 5% for up to five CPUs. For more CPUs, it is a quarter of one CPU's time, but at least 1%.

A value that the kernel cannot provide is None, never 0. A value also needs two samples of the same container and CPUs, and an
allocation that is applied and online. A workload is `quiet` only if `others` is known. If the hypervisor has never reported
steal time, `steal` is None on x86, and 0 elsewhere.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import PurePosixPath
from typing import NamedTuple

from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus, NodeVerification
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import CPUState, State
from pinfold.policies.eligibility import has_slice

WINDOW_SECONDS = 60.0
WHOLE_POD = ""  # used as the container name to refer to all CPUs of a pod-level allocation

# Waking up from idle counts as both `lost` and `others`, so shares below these thresholds are noise.
_LOST_SHARE, _OTHERS_SHARE, _STEAL_SHARE = 0.05, 0.10, 0.05
# The kernel averages `full` pressure over the busy CPUs, which would hide one contended CPU among many.
_LOST_CPUS, _MIN_LOST_SHARE = 0.25, 0.01
_MAX_LAG_SECONDS = 1.0  # with nohz_full, the usage of a running task is updated once a second

NOT_MEASURED = "no measurement has been taken yet"
_NO_PSI = "CPU pressure data is unavailable for the cgroup (requires cgroup v2, Linux 5.13 and PSI)"
_THROTTLED = "lost CPU time cannot be measured, because the cgroup was throttled by a CFS quota"
_NO_USAGE = "the cgroup's CPU usage cannot be read; cgroup v1 needs the cpuacct controller"
_NO_CPU_TIMES = "/proc/stat cannot be read, or does not list all the exclusive CPUs"
_NO_STEAL = "the hypervisor has never reported steal time"
_RESET = "the kernel's counters were reset"

type Owner = tuple[str, str]  # pod UID, and container name or WHOLE_POD


class InterferenceLevel(StrEnum):
    """The overall interference level of a container or pod."""

    QUIET = "quiet"
    DISTURBED = "disturbed"
    UNKNOWN = "unknown"


class InterferenceMeasures(NamedTuple):
    """The three measures of interference on a workload's exclusive CPUs, in seconds or as fractions.

    lost: the time in which the workload was runnable but did not run.
    others: the time in which its CPUs ran other tasks. In seconds, this is the sum over its CPUs.
    steal: the time that the hypervisor took from its CPUs. In seconds, this is the sum over its CPUs.
    """

    lost: float | None = None
    others: float | None = None
    steal: float | None = None


class CPUTimes(NamedTuple):
    """The idle and steal seconds of one CPU since boot. `idle` includes iowait."""

    idle: float
    steal: float | None


class CgroupCPUCounters(NamedTuple):
    """The CPU counters of a cgroup, including its descendants."""

    inode: int  # changes when the cgroup is recreated under the same name
    usage_seconds: float | None = None
    full_seconds: float | None = None
    throttled_periods: int | None = 0  # summed over every CFS quota that applies to any of the cgroup's tasks


class CounterSample(NamedTuple):
    """One sample of a container's or pod's CPU counters.

    cpus: the idle and steal time, summed over its exclusive CPUs.
    """

    seconds: float  # monotonic
    cgroup: CgroupCPUCounters
    cpus: CPUTimes | None


@dataclass(frozen=True, slots=True)
class MeasurementTarget:
    """The CPUs and the cgroup to measure for one container or pod."""

    cpus: CPUSet
    group: PurePosixPath
    limited: tuple[PurePosixPath, ...] = ()  # other cgroups whose quota can throttle its tasks


@dataclass(frozen=True, slots=True)
class InterferenceReading:
    """The measured interference of one container or pod.

    reason: why a measurement is unavailable, if any of them is None.
    """

    cpus: CPUSet = field(default_factory=CPUSet)
    shares: InterferenceMeasures = field(default_factory=InterferenceMeasures)  # from 0 to 1, over the last `seconds`
    totals: InterferenceMeasures = field(default_factory=InterferenceMeasures)  # seconds since the measurement began
    seconds: float = 0.0
    reason: str = ""

    @property
    def measure_over_threshold(self) -> str:
        """The name of the first measure (`lost`, `others` or `steal`) that reaches its threshold; "" if none does."""
        lost = max(min(_LOST_SHARE, _LOST_CPUS / max(len(self.cpus), 1)), _MIN_LOST_SHARE)
        rows = zip(InterferenceMeasures._fields, self.shares, (lost, _OTHERS_SHARE, _STEAL_SHARE), strict=True)
        return next((name for name, fraction, threshold in rows if fraction is not None and fraction >= threshold), "")

    @property
    def level(self) -> InterferenceLevel:
        """The overall interference level.

        The level is DISTURBED if any measure reaches its threshold. Otherwise it is QUIET if the CPU time of other tasks
        was measured, and UNKNOWN if not. The remaining measures are optional, because a workload can lose CPU time
        only to other tasks.
        """
        if self.measure_over_threshold:
            return InterferenceLevel.DISTURBED
        return InterferenceLevel.UNKNOWN if self.shares.others is None else InterferenceLevel.QUIET


class MeasurementHistory(NamedTuple):
    """The measurement history of one container or pod. A change of cgroup or CPUs resets the history."""

    subject: MeasurementTarget
    last: CounterSample | None = None
    intervals: tuple[tuple[float, InterferenceMeasures], ...] = ()  # (length, amounts) in seconds, oldest first
    totals: tuple[float, float, float] = (0.0, 0.0, 0.0)
    lag_seconds: float = 0.0  # usage that exceeded the busy time; carried over to the next interval
    reason: str = NOT_MEASURED

    def summarize(self) -> InterferenceReading:
        """Summarize the recent measurements. A measure that is missing from the newest interval is reported as None."""
        cpus = self.subject.cpus
        if not self.intervals:
            return InterferenceReading(cpus, reason=self.reason)

        def interference_fraction(measure_index: int, divisor: int) -> float:
            known = [(length, value) for length, each in self.intervals if (value := each[measure_index]) is not None]
            return min(sum(value for _, value in known) / sum(length for length, _ in known) / divisor, 1.0)

        is_known = [each is not None for each in self.intervals[-1][1]]
        shares = (
            interference_fraction(index, each) if is_known[index] else None
            for index, each in enumerate((1, len(cpus), len(cpus)))
        )
        totals = (total if known else None for total, known in zip(self.totals, is_known, strict=True))
        seconds = sum(length for length, _ in self.intervals)
        return InterferenceReading(
            cpus, InterferenceMeasures(*shares), InterferenceMeasures(*totals), seconds, self.reason
        )


def sum_cpu_times(times: Mapping[int, CPUTimes], cpus: CPUSet) -> CPUTimes | None:
    """Return the total idle and steal time of these CPUs; None if any CPU is missing from `times`, as offline CPUs are."""
    idle, steal, has_steal = 0.0, 0.0, True
    for cpu in cpus:
        if (each := times.get(cpu)) is None:
            return None
        idle, steal, has_steal = idle + each.idle, steal + (each.steal or 0.0), has_steal and each.steal is not None
    return CPUTimes(idle, steal if has_steal else None)


def add_sample(history: MeasurementHistory, sample: CounterSample) -> MeasurementHistory:
    """Return the measurement history with a sample added, or a new history if the kernel's counters were reset."""
    last = history.last
    if last is None:
        return MeasurementHistory(history.subject, sample)
    length = sample.seconds - last.seconds
    usage = _counter_delta(last.cgroup.usage_seconds, sample.cgroup.usage_seconds)
    lost = _counter_delta(last.cgroup.full_seconds, sample.cgroup.full_seconds)
    idle = steal = others = None
    if last.cpus is not None and sample.cpus is not None:
        idle, steal = sample.cpus.idle - last.cpus.idle, _counter_delta(last.cpus.steal, sample.cpus.steal)
    if length <= 0 or sample.cgroup.inode != last.cgroup.inode or min(usage or 0, lost or 0, idle or 0, steal or 0) < 0:
        return MeasurementHistory(history.subject, sample, reason=_RESET)
    reasons, lag, count = [], 0.0, len(history.subject.cpus)
    if lost is None:
        reasons.append(_NO_PSI)
    elif _counter_delta(last.cgroup.throttled_periods, sample.cgroup.throttled_periods) != 0:
        lost = None
        reasons.append(_THROTTLED)
    if usage is None:
        reasons.append(_NO_USAGE)
    if idle is None or steal is None:
        reasons.append(_NO_CPU_TIMES if idle is None else _NO_STEAL)
    if usage is not None and idle is not None:
        # The counters are not read atomically. Dropping negative results would let the errors accumulate.
        rest = length * count - idle - (steal or 0.0) - usage - history.lag_seconds
        others, lag = max(rest, 0.0), min(max(-rest, 0.0), _MAX_LAG_SECONDS * count, length * count / 10)
        if lost is not None:  # a CFS quota that the workload sets in a child cgroup also increases `full` pressure
            lost = min(lost, others + (steal or 0.0))
    totals = (
        history.totals[0] + (lost or 0.0),
        history.totals[1] + (others or 0.0),
        history.totals[2] + (steal or 0.0),
    )
    intervals = (*history.intervals, (length, InterferenceMeasures(lost, others, steal)))
    while sum([each[0] for each in intervals[1:]]) >= WINDOW_SECONDS:
        intervals = intervals[1:]
    return MeasurementHistory(history.subject, sample, intervals, totals, lag, "; ".join(reasons))


def _counter_delta(before: float | None, after: float | None) -> float | None:
    return None if before is None or after is None else after - before


def exclusive_cpus_by_owner(cpu_state: CPUState, pod: Pod) -> Iterator[tuple[str, CPUSet]]:
    """Yield (container name, exclusive CPUs) for each of a pod's containers that has exclusive CPUs.

    A pod-level allocation is yielded first, under the name WHOLE_POD.
    """
    if pod_cpus := cpu_state.pod_entries.get(pod.uid):
        yield WHOLE_POD, pod_cpus
    if entries := cpu_state.entries.get(pod.uid):
        yield from ((each.name, entries[each.name]) for each in pod.containers if has_slice(cpu_state, pod, each))


def find_measurement_targets(
    state: State,
    online: CPUSet,
    paths: Mapping[CgroupKey, PurePosixPath],
    observed: Mapping[CgroupKey, Observed],
    tasks: Mapping[ContainerCgroup, ContainerTaskLocation],
    verdicts: Mapping[ContainerCgroup, ContainerVerdict],
) -> Mapping[Owner, MeasurementTarget | str]:
    """Return the CPUs and cgroup to measure for each running container or pod with exclusive CPUs.

    A container or pod that cannot be measured maps to a string that explains why.

    observed: each cgroup's settings, as read before the most recent writes.
    """
    cpu = state.grants.cpu
    running: dict[str, list[ContainerCgroup]] = {}
    for key in verdicts:
        if key.pod in cpu.entries and key.pod in state.pods:
            running.setdefault(key.pod, []).append(key)

    def build_measurement_target(
        name: str, cpus: CPUSet, pod: PodCgroup, containers: list[ContainerCgroup]
    ) -> MeasurementTarget | str:
        if not cpus:
            return "the exclusive CPUs are offline"
        if any(verdicts[each].outcome is EnforcementStatus.NOT_APPLIED for each in containers):
            return "the CPU allocation is not applied"
        if name != WHOLE_POD and len(containers) > 1:
            return "two instances of the container are running"
        groups: list[CgroupKey] = [*containers, *(replace(each, inner=True) for each in containers)]
        own = next((each for each in ([pod] if name == WHOLE_POD else groups) if each in observed), None)
        if own is None or not all(each in tasks and tasks[each].is_managed for each in containers):
            return "the workload's tasks were not found in any cgroup"
        if not observed[own].effective <= cpus or (name != WHOLE_POD and observed[own].effective != cpus):
            return "the cpuset has just changed"
        others = (each for each in (pod, *groups) if each != own and each in observed)
        limited = tuple(paths[each] for each in others if observed[each].quota_us not in (None, NO_LIMIT))
        return MeasurementTarget(cpus, paths[own], limited)

    return {
        (uid, name): build_measurement_target(name, cpus & online, PodCgroup(uid), members)
        for uid, keys in running.items()
        for name, cpus in exclusive_cpus_by_owner(cpu, state.pods[uid].pod)
        if (members := [each for each in keys if name in (WHOLE_POD, each.container)])
    }


@dataclass(frozen=True, slots=True)
class NodeInterference:
    """The interference measurements of a node.

    tracks: the measurement history of each container or pod with exclusive CPUs, or the reason why it is not measured.
    """

    tracks: Mapping[Owner, MeasurementHistory | str] = frozendict()

    def iter_readings(
        self, state: State, verification: NodeVerification
    ) -> Iterator[tuple[Pod, str, InterferenceReading]]:
        """Yield (pod, container name, interference reading) for every running container or pod with exclusive CPUs."""
        for pod in (record.pod for record in state.pods.values()):
            running = verification.verdicts_for_pod(pod)
            for name, cpus in exclusive_cpus_by_owner(state.grants.cpu, pod) if running else ():
                if name == WHOLE_POD or name in running:
                    track = self.tracks.get((pod.uid, name), verification.disabled or NOT_MEASURED)
                    yield (
                        pod,
                        name,
                        InterferenceReading(cpus, reason=track) if isinstance(track, str) else track.summarize(),
                    )
