"""Finds the causes of interference on a pod's exclusive CPUs, for `pinfold explain POD`.

Every thread on the machine is sampled twice. This runs in the command's process to avoid blocking the agent.
It needs no capability, and lists what it could not read, such as the processes that `hidepid` hides.
"""

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.daemon.control.client import ControlClient
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.cgroups.usage import read_cpu_counters, read_memory_by_node
from pinfold.enforcement.rules.interference import (
    CounterSample,
    MeasurementHistory,
    MeasurementTarget,
    add_sample,
    sum_cpu_times,
)
from pinfold.enforcement.rules.verification import BACKEND_NONE, SIMULATED
from pinfold.errors import AgentError
from pinfold.explain.cpu_activity import (
    is_virtual_machine,
    read_cpu_times,
    read_interrupts,
    read_process_cgroup,
    read_threads,
)
from pinfold.explain.rules.interference_causes import (
    ActivitySnapshot,
    ActivitySnapshotPair,
    DiagnosedWorkload,
    find_busy_threads,
    find_interference_sources,
)
from pinfold.model.cpuset import CPUSet, union
from pinfold.policies.pods.host_workloads import uid_of_workload_slice
from pinfold.status.display.interference import render_finding

_SAMPLE_SECONDS = 1.0

type Encoded = Mapping[str, Any]


def add_interference_findings(client: ControlClient, result: Encoded) -> Encoded:
    """Add interference findings to the agent's explanation of a running pod."""
    site = client.call("interference", {"pod": result["json"]["pod"]})
    findings = diagnose_interference(site)
    # An agent without cgroups measures nothing, and the explanation already has a note about that.
    shown = [each for each in findings if each["reason"] not in (SIMULATED, BACKEND_NONE)]
    lines = [*render_finding(each) for each in shown]
    texts = {form: "\n".join([result[form], *lines]) for form in ("text", "brief")}
    return {**result, **texts, "json": {**result["json"], "interference": findings}}


def diagnose_interference(agent_response: Encoded, sleep: Callable[[float], None] = time.sleep) -> list[Encoded]:
    """Return the measured interference and its causes for each container or pod that has exclusive CPUs.

    In each result, `causes` is None if the search for causes was skipped.

    agent_response: the agent's response to the `interference` request.
    """
    owners = {each["reading"]["container"]: each for each in agent_response["owners"]}
    measured = {name: each for name, each in owners.items() if "cgroup" in each}
    found: Mapping[str, Encoded] = {}
    try:
        found = _find_interference_causes(agent_response, measured, sleep) if measured else {}
    except AgentError as error:
        found = {
            name: {"notChecked": [f"interference causes, because the cgroups cannot be read: {error}"]}
            for name in measured
        }
    return [
        {**each["reading"], "causes": None, "notChecked": [], **found.get(name, {})} for name, each in owners.items()
    ]


def _find_interference_causes(
    agent_response: Encoded, cpu_owners: Mapping[str, Encoded], sleep: Callable[[float], None]
) -> Mapping[str, Encoded]:
    """Sample CPU activity twice, and return the causes of interference by container name. Raises CgroupError."""
    root, hierarchy = Path(agent_response["root"]), detect_hierarchy(Path(agent_response["cgroupRoot"]))
    subjects = {
        name: MeasurementTarget(CPUSet.parse(each["reading"]["cpus"]), PurePosixPath(each["cgroup"]))
        for name, each in cpu_owners.items()
    }
    tracks = {name: MeasurementHistory(subject) for name, subject in subjects.items()}
    pids = {name: set(hierarchy.list_pids(subject.group)) for name, subject in subjects.items()}
    virtual = is_virtual_machine(root)

    def sample_cpu_activity() -> ActivitySnapshot:
        now, times = time.monotonic(), read_cpu_times(root, virtual=virtual)
        for name, subject in subjects.items():
            if (own := read_cpu_counters(hierarchy, subject.group)) is not None:
                tracks[name] = add_sample(tracks[name], CounterSample(now, own, sum_cpu_times(times, subject.cpus)))
        threads = {tid: each for tid, each in read_threads(root).items() if each.pid != os.getpid()}
        return ActivitySnapshot(now, times, threads, read_interrupts(root))

    siblings = {name: CPUSet.parse(each["siblings"]) for name, each in cpu_owners.items()}
    with _run_outside_measured_cpus(union(each.cpus for each in subjects.values()), union(siblings.values())):
        before = sample_cpu_activity()
        sleep(_SAMPLE_SECONDS)
        after = sample_cpu_activity()
    cgroups = {
        pid: read_process_cgroup(root, pid) for pid in {thread.pid for thread, _, _ in find_busy_threads(before, after)}
    }
    containers = dict(_list_container_pids(hierarchy, agent_response["containers"]))
    scene = ActivitySnapshotPair(before, after, containers, cgroups, hierarchy.version, agent_response["isolated"])
    found = {}
    for name, subject in subjects.items():
        memory = read_memory_by_node(hierarchy, subject.group)
        victim = DiagnosedWorkload(
            subject.cpus,
            pids[name].union(hierarchy.list_pids(subject.group)),
            siblings[name],
            list(CPUSet.parse(cpu_owners[name]["nodes"])),
            memory or {},
            tracks[name].summarize().shares.others,
            is_pin=any(map(uid_of_workload_slice, subject.group.parts)),
        )
        causes = [asdict(each) for each in find_interference_sources(scene, victim)]
        found[name] = {
            "causes": causes,
            "notChecked": _list_skipped_checks(root, after, has_memory_stats=memory is not None),
        }
    return found


@contextmanager
def _run_outside_measured_cpus(cpus: CPUSet, siblings: CPUSet) -> Iterator[None]:
    """Temporarily move this process off the measured CPUs and their SMT siblings, if other CPUs are available."""
    allowed = CPUSet.of(os.sched_getaffinity(0))
    os.sched_setaffinity(0, allowed - cpus - siblings or allowed - cpus or allowed)
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def _list_container_pids(hierarchy: Hierarchy, names_by_cgroup: Mapping[str, str]) -> Iterator[tuple[int, str]]:
    """Yield the PID and container name of every process in a container.

    The PIDs are read from the containers' cgroups, because the paths in /proc/PID/cgroup are relative to this process's
    cgroup namespace.
    """
    for group, name in names_by_cgroup.items():
        with suppress(AgentError):  # the container has exited
            yield from ((pid, name) for pid in hierarchy.list_pids(PurePosixPath(group)))


def _list_skipped_checks(root: Path, activity: ActivitySnapshot, *, has_memory_stats: bool) -> Sequence[str]:
    """Return the interference checks that had to be skipped, each with the reason."""
    gaps = []
    if not any(each.is_kernel for each in activity.threads.values()):
        gaps.append(
            f"interference from other processes, because {root / 'proc'} hides them; run as root in the host's PID namespace"
        )
    if not activity.times:
        gaps.append(f"interference from SMT siblings and steal time, because {root / 'proc/stat'} cannot be read")
    if not activity.interrupts:
        gaps.append(f"interference from interrupts, because {root / 'sys/kernel/irq'} cannot be read")
    if not has_memory_stats:
        gaps.append("use of remote memory, because the cgroup's memory.numa_stat cannot be read")
    return gaps
