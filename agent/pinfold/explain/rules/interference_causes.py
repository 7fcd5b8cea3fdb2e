"""Identifies the sources of interference on exclusive CPUs, and their remedies, from two snapshots of the machine.

The result is approximate. A thread's CPU time is attributed to the CPUs on which the snapshots found the thread.
A thread that starts and exits between the snapshots is missed. A busy SMT sibling is listed as a cause, although
the agent's measures of interference do not include its activity.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from pinfold.enforcement.rules.interference import CPUTimes
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.model.text.plurals import format_count, format_cpus

_MIN_CPU_SHARE = 0.02  # a fraction of one CPU; the kernel counts a thread's time in hundredths of a second
_MIN_UNNAMED_SHARE = 0.10  # a fraction of each CPU
_MIN_SIBLING_SHARE = 0.10
_MIN_INTERRUPTS_PER_SECOND = 10.0
_MIN_REMOTE_SHARE, _MIN_REMOTE_BYTES = 0.10, 1 << 20
_MAX_LISTED = 5  # the maximum number of causes listed per kind
_MOVABLE = frozendict(
    {
        True: "the IRQ is movable",
        False: "the IRQ is not movable",
        None: "the kernel does not report whether the IRQ is movable",
    }
)


class InterferenceCauseKind(StrEnum):
    """The kind of an interference source."""

    UNIT = "unit"
    CONTAINER = "container"
    PROCESS = "process"
    KERNEL_THREAD = "kernel thread"
    UNNAMED = "unnamed"  # interrupt handlers, or tasks that the snapshots have missed
    INTERRUPT = "interrupt"
    SIBLING = "sibling"
    REMOTE_MEMORY = "remote memory"
    OWN_THREADS = "own threads"  # more busy threads than CPUs, which is not interference, but also adds latency
    STEAL = "steal"


@dataclass(frozen=True, slots=True)
class ThreadSnapshot:
    """A snapshot of one thread.

    cpu: the CPU on which the thread last ran.
    cpu_seconds: the CPU time that the thread has used since it started.
    """

    pid: int
    name: str
    cpu: int
    cpu_seconds: float
    is_runnable: bool = False
    is_kernel: bool = False
    is_bound: bool = False  # the kernel does not allow its CPU affinity to be changed


@dataclass(frozen=True, slots=True)
class InterruptSnapshot:
    """A snapshot of one IRQ.

    counts: the number of interrupts on each CPU since boot.
    movable: whether the IRQ's affinity can be changed; None if the kernel does not report this.
    """

    devices: str
    counts: Mapping[int, int]
    movable: bool | None


@dataclass(frozen=True, slots=True)
class ActivitySnapshot:
    """A snapshot of the machine's CPU times, threads and interrupts."""

    seconds: float  # monotonic
    times: Mapping[int, CPUTimes] = frozendict()
    threads: Mapping[int, ThreadSnapshot] = frozendict()
    interrupts: Mapping[int, InterruptSnapshot] = frozendict()


@dataclass(frozen=True, slots=True)
class ActivitySnapshotPair:
    """Two activity snapshots of the machine, plus the container and cgroup of each process that ran in between."""

    before: ActivitySnapshot
    after: ActivitySnapshot
    containers: Mapping[int, str] = frozendict()  # PID -> "namespace/pod/container"
    cgroups: Mapping[int, str] = frozendict()  # PID -> its cgroup in systemd's hierarchy
    cgroup_version: int = 2
    isolated: Collection[str] = ()  # the enabled parts of host isolation

    @property
    def elapsed_seconds(self) -> float:
        return self.after.seconds - self.before.seconds


@dataclass(frozen=True, slots=True)
class DiagnosedWorkload:
    """The container or pod whose exclusive CPUs are being diagnosed."""

    cpus: CPUSet
    pids: Collection[int]
    siblings: CPUSet = field(default_factory=CPUSet)  # the other SMT threads of its cores
    nodes: Collection[int] = ()  # the NUMA nodes of its CPUs
    memory: Mapping[int, int] = frozendict()  # bytes by NUMA node
    others_share: float | None = None  # the share of its CPU time that other tasks used between the snapshots
    is_pin: bool = False  # `pinfold pin` has created its pod


@dataclass(frozen=True, slots=True)
class InterferenceCause:
    """One source of interference, with its remedy.

    name: the name of the interfering unit, container, thread, IRQ, CPU or NUMA nodes, if known.
    """

    kind: InterferenceCauseKind
    name: str
    message: str
    remedy: str


def find_busy_threads(
    before: ActivitySnapshot, after: ActivitySnapshot
) -> Iterator[tuple[ThreadSnapshot, tuple[int, ...], float]]:
    """Yield (thread, CPUs on which it was seen, CPU seconds used) for each thread that ran between two snapshots."""
    for tid, thread in after.threads.items():
        earlier = before.threads.get(tid)
        if (used := thread.cpu_seconds - (earlier.cpu_seconds if earlier else 0.0)) > 0:
            # If the thread was asleep at the first snapshot, its CPU in that snapshot may be long out of date.
            yield thread, (earlier.cpu, thread.cpu) if earlier and earlier.is_runnable else (thread.cpu,), used


def find_interference_sources(
    snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload
) -> tuple[InterferenceCause, ...]:
    """Return the sources of interference on a container's or pod's exclusive CPUs. Competing tasks are listed first."""
    return (
        *_find_competing_tasks(snapshots, workload),
        *_find_frequent_interrupts(snapshots, workload),
        *_detect_cpu_steal(snapshots, workload),
        *_find_busy_smt_siblings(snapshots, workload),
        *_detect_remote_numa_memory(workload),
        *_detect_thread_oversubscription(snapshots, workload),
    )


def _rank_other_cpu_consumers(
    snapshots: ActivitySnapshotPair, cpus: CPUSet, workload_pids: Collection[int]
) -> list[tuple[InterferenceCauseKind, str, float, CPUSet, str]]:
    """Return the other workloads that ran on these CPUs, busiest first.

    Each entry is (kind, name, CPU usage, CPUs used, busiest thread).

    workload_pids: the PIDs of the workload being diagnosed, which are excluded.
    """
    shares: dict[tuple[InterferenceCauseKind, str], dict[ThreadSnapshot, float]] = {}
    places: dict[tuple[InterferenceCauseKind, str], CPUSet] = {}
    for thread, seen_on, used in find_busy_threads(snapshots.before, snapshots.after):
        if thread.pid not in workload_pids and (hits := [cpu for cpu in seen_on if cpu in cpus]):
            key = _identify_thread_owner(snapshots, thread)
            of_user = shares.setdefault(key, {})
            of_user[thread] = of_user.get(thread, 0.0) + used / snapshots.elapsed_seconds * len(hits) / len(seen_on)
            places[key] = places.get(key, CPUSet()) | CPUSet.of(hits)
    found = []
    for key, threads in shares.items():
        top = max(threads, key=threads.__getitem__)
        found.append((*key, min(sum(threads.values()), len(places[key])), places[key], f"{top.name}, PID {top.pid}"))
    return sorted(found, key=lambda each: -each[2])


def _identify_thread_owner(
    snapshots: ActivitySnapshotPair, thread: ThreadSnapshot
) -> tuple[InterferenceCauseKind, str]:
    if thread.is_kernel:
        return InterferenceCauseKind.KERNEL_THREAD, thread.name
    if thread.pid in snapshots.containers:
        return InterferenceCauseKind.CONTAINER, snapshots.containers[thread.pid]
    parts = snapshots.cgroups.get(thread.pid, "").split("/")
    unit = next((each for each in reversed(parts) if each.endswith((".service", ".scope"))), None)
    if any(each.startswith("kubepods") for each in parts):  # a pause container, or a container that no pod source lists
        return InterferenceCauseKind.CONTAINER, unit or parts[-1]
    return (InterferenceCauseKind.UNIT, unit) if unit else (InterferenceCauseKind.PROCESS, thread.name)


def _find_competing_tasks(snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload) -> Iterator[InterferenceCause]:
    users = _rank_other_cpu_consumers(snapshots, workload.cpus, workload.pids)
    for kind, name, share, cpus, thread in users[:_MAX_LISTED]:
        if share >= _MIN_CPU_SHARE:
            message = f"{kind} {name} ({thread}) used {share:.0%} of a CPU on {format_cpus(cpus)}"
            yield InterferenceCause(kind, name, message, _remedy_for_competing_task(snapshots, kind, name))
    unnamed = (workload.others_share or 0.0) - sum(each[2] for each in users) / len(workload.cpus)
    if unnamed >= _MIN_UNNAMED_SHARE:
        message = (
            f"{unnamed:.0%} of the CPU time was used by interrupt handlers or by tasks that could not be identified"
        )
        yield InterferenceCause(
            InterferenceCauseKind.UNNAMED,
            "",
            message,
            f"run the command again, or profile the CPUs with `perf top -C {workload.cpus}`",
        )


def _host_isolation_remedy(snapshots: ActivitySnapshotPair, target: IsolationTarget, description: str) -> str:
    if target in snapshots.isolated:
        return f"host isolation is enabled; `pinfold status -o json` lists the {target} that were not moved"
    return f"enable enforcement.hostIsolation, which keeps {description} off exclusive CPUs"


def _remedy_for_competing_task(snapshots: ActivitySnapshotPair, kind: InterferenceCauseKind, name: str) -> str:
    if kind is InterferenceCauseKind.CONTAINER:
        return "the interfering container's cpuset should exclude the exclusive CPUs; check the KERNEL column of `pinfold status`"
    if kind is InterferenceCauseKind.KERNEL_THREAD:
        if name.startswith("kworker/u"):
            return _host_isolation_remedy(snapshots, IsolationTarget.WORKQUEUES, "unbound workqueues")
        if name.startswith(("ksoftirqd/", "irq/")):
            return _host_isolation_remedy(snapshots, IsolationTarget.INTERRUPTS, "movable interrupts")
        threads = (each for each in snapshots.after.threads.values() if each.is_kernel and each.name == name)
        if (movable := next((each for each in threads if not each.is_bound), None)) is not None:
            return (
                "pinfold does not move kernel threads; "
                f"run `taskset -pc CPUS {movable.pid}` with the reserved CPUs, and again after each boot"
            )
        return "this kernel thread cannot be moved; see the boot options nohz_full and rcu_nocbs"
    if kind is InterferenceCauseKind.PROCESS:
        return "the process is not in a systemd unit; restrict it to the reserved CPUs with taskset"
    if snapshots.cgroup_version == 1:
        return (
            "set CPUAffinity= of the unit to the reserved CPUs; enforcement.hostIsolation moves units only on cgroup v2"
        )
    return _host_isolation_remedy(snapshots, IsolationTarget.SERVICES, "host services")


def _find_frequent_interrupts(
    snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload
) -> Iterator[InterferenceCause]:
    fired: dict[int, dict[int, int]] = {}
    for number, now in snapshots.after.interrupts.items():
        if (earlier := snapshots.before.interrupts.get(number)) is not None:
            counts = {cpu: now.counts.get(cpu, 0) - earlier.counts.get(cpu, 0) for cpu in workload.cpus}
            fired[number] = {cpu: count for cpu, count in counts.items() if count > 0}
    for number, count in Counter({number: sum(each.values()) for number, each in fired.items()}).most_common(
        _MAX_LISTED
    ):
        if (rate := count / snapshots.elapsed_seconds) >= _MIN_INTERRUPTS_PER_SECOND:
            irq = snapshots.after.interrupts[number]
            movable, remedy = (
                _MOVABLE[irq.movable],
                _host_isolation_remedy(snapshots, IsolationTarget.INTERRUPTS, "movable interrupts"),
            )
            if irq.movable is False:
                remedy = "the kernel routes this IRQ to the CPUs that submit the I/O; submit the I/O from other CPUs"
            what = f"IRQ {number} ({irq.devices or 'no device'})"
            message = f"{what} fired {rate:.0f} times a second on {format_cpus(CPUSet.of(fired[number]))}; {movable}"
            yield InterferenceCause(InterferenceCauseKind.INTERRUPT, what, message, remedy)


def _busy_and_steal_fractions(snapshots: ActivitySnapshotPair, cpu: int) -> tuple[float, float]:
    """Return a CPU's busy time and steal time as fractions of the interval between two snapshots.

    Both are zero if the CPU is missing from either snapshot.
    """
    before, after = snapshots.before.times.get(cpu), snapshots.after.times.get(cpu)
    if before is None or after is None:
        return 0.0, 0.0
    steal = ((after.steal or 0.0) - (before.steal or 0.0)) / snapshots.elapsed_seconds
    return min(1 - (after.idle - before.idle) / snapshots.elapsed_seconds - steal, 1.0), steal


def _detect_cpu_steal(snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload) -> Iterator[InterferenceCause]:
    share = sum(_busy_and_steal_fractions(snapshots, cpu)[1] for cpu in workload.cpus) / len(workload.cpus)
    if share >= _MIN_CPU_SHARE:
        remedy = "use an instance type with dedicated CPUs, or pin the virtual CPUs on the hypervisor"
        yield InterferenceCause(
            InterferenceCauseKind.STEAL, "", f"the hypervisor took {share:.0%} of the CPU time", remedy
        )


def _find_busy_smt_siblings(
    snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload
) -> Iterator[InterferenceCause]:
    remedy = "request whole cores, and set full-pcpus-only in cpuManagerPolicyOptions"
    for cpu in workload.siblings:
        if (share := _busy_and_steal_fractions(snapshots, cpu)[0]) >= _MIN_SIBLING_SHARE:
            users = [
                each
                for each in _rank_other_cpu_consumers(snapshots, CPUSet.of([cpu]), workload.pids)
                if each[2] >= _MIN_CPU_SHARE
            ]
            who = f", mostly running {users[0][0]} {users[0][1]}" if users else ""
            message = f"CPU {cpu}, an SMT sibling of an exclusive CPU, was {share:.0%} busy{who}"
            yield InterferenceCause(InterferenceCauseKind.SIBLING, str(cpu), message, remedy)


def _detect_remote_numa_memory(workload: DiagnosedWorkload) -> Iterator[InterferenceCause]:
    remote = {node: size for node, size in workload.memory.items() if size and node not in workload.nodes}
    size, total = sum(remote.values()), sum(workload.memory.values())
    if workload.nodes and size >= max(_MIN_REMOTE_BYTES, _MIN_REMOTE_SHARE * total):
        nodes = str(CPUSet.of(remote))
        message = (
            f"{size / total:.0%} of the workload's anonymous memory ({size >> 20} MiB) is on NUMA node {nodes}, "
            f"but its CPUs are on node {CPUSet.of(workload.nodes)}"
        )
        step = "run `pinfold pin` for it with --memory" if workload.is_pin else "recreate the pod"
        remedy = (
            f"set memoryManagerPolicy: Static and topologyManagerPolicy: single-numa-node, then {step}; "
            "if both are set, check `pinfold status` for a full NUMA node"
        )
        yield InterferenceCause(InterferenceCauseKind.REMOTE_MEMORY, nodes, message, remedy)


def _detect_thread_oversubscription(
    snapshots: ActivitySnapshotPair, workload: DiagnosedWorkload
) -> Iterator[InterferenceCause]:
    earlier = snapshots.before.threads
    busy = sum(
        thread.pid in workload.pids and thread.is_runnable and tid in earlier and earlier[tid].is_runnable
        for tid, thread in snapshots.after.threads.items()
    )
    if busy > (count := len(workload.cpus)):
        message = (
            f"{busy} of the workload's own threads compete for {format_count(count, 'CPU')}; this is not interference"
        )
        yield InterferenceCause(
            InterferenceCauseKind.OWN_THREADS,
            "",
            message,
            f"request more CPUs, or limit the number of busy threads to {count}",
        )
