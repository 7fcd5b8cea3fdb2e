"""Time from an allocation change to written cpusets, with 100 real cgroups of one process each. Needs root.

Each round allocates the last CPU to one container and releases it, so all other cpusets shrink and expand. The lower
bound for comparison writes the same sets with bare system calls, without reading, planning or verifying.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.harness.row import Reference, Row, Target
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.errors import CgroupBusyError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.enforcement.rules.intents import CgroupOptions, Intents, intent
from pinfold.enforcement.rules.write_plan import pins, pins_of
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import CPUState, Grants
from pinfold.pins.exec_cgroups import ExecCgroups

LIMIT_MS = 100.0


@dataclass
class Times:
    """The milliseconds of each round. Fields ending in `_cpu` are process CPU time, which other load affects less."""

    read: list[float] = field(default_factory=list)
    decide: list[float] = field(default_factory=list)
    write: list[float] = field(default_factory=list)
    total: list[float] = field(default_factory=list)
    gap: list[float] = field(default_factory=list)
    floor: list[float] = field(default_factory=list)
    idle: list[float] = field(default_factory=list)
    total_cpu: list[float] = field(default_factory=list)
    idle_cpu: list[float] = field(default_factory=list)


def _sleepers(count: int) -> list[int]:
    return [subprocess.Popen(["sleep", "600"], stdin=subprocess.DEVNULL).pid for _ in range(count)]


@contextlib.contextmanager
def _containers(hierarchy: Hierarchy, parent: PurePosixPath, grants: Grants, count: int) -> Iterator[ExecCgroups]:
    groups = ExecCgroups(hierarchy, parent)
    pids = _sleepers(count)
    try:
        groups.ensure_parent_cgroup()
        for number, pid in enumerate(pids):
            key = ContainerCgroup(f"pod-{number}", "main")
            pod, container = (intent(each, grants, {}, CgroupOptions()).settings for each in (PodCgroup(key.pod), key))
            groups.create_container_cgroup(key, pod, container)
            for directory in hierarchy.directories(groups.container_cgroup_path(key)):
                (directory / "cgroup.procs").write_text(str(pid))
        yield groups
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
        for _ in range(100):
            with contextlib.suppress(CgroupBusyError):
                hierarchy.remove(parent)
                break
            time.sleep(0.01)


def _round(enforcer: CgroupEnforcer, grants: Grants, times: Times) -> None:
    start, cpu = time.perf_counter(), time.process_time()
    seen = enforcer.observe()
    observed = time.perf_counter()
    plan = pins(grants, {}, seen.groups, CgroupOptions())
    decided = time.perf_counter()
    applied = enforcer.apply(plan)
    done = time.perf_counter()
    if not plan.pins or applied.failed:
        raise WrongResultError(f"{len(plan.pins)} writes planned, failed: {applied.failed}")
    times.read.append((observed - start) * 1000)
    times.decide.append((decided - observed) * 1000)
    times.write.append((done - decided) * 1000)
    times.total.append((done - start) * 1000)
    times.total_cpu.append((time.process_time() - cpu) * 1000)
    times.gap.append(applied.gap_seconds * 1000)


def _time_bare_writes(hierarchy: Hierarchy, groups: ExecCgroups, cpus: CPUSet, *, shrink: bool) -> float:
    files = [
        path
        for group in groups.find().values()
        for directory in hierarchy.directories(group)
        if (path := directory / "cpuset.cpus").exists()
    ]
    files.sort(key=lambda path: len(path.parts), reverse=shrink)  # children shrink first, parents grow first
    start = time.perf_counter()
    for path in files:
        fd = os.open(path, os.O_WRONLY)
        os.write(fd, str(cpus).encode())
        os.close(fd)
    return (time.perf_counter() - start) * 1000


def rows(scale: Scale) -> Iterator[Row]:
    containers = scale.pick(100, 3)
    times = measured(containers, scale.pick(30, 2))
    target = Target("p99 < 100 ms", "p99", LIMIT_MS)
    floor = Reference("bare writes", Figure.of(times.floor))
    yield Row(
        f"allocation change until enforced, {containers} containers",
        Figure.of(times.total),
        reference=floor,
        target=target,
        compared="p50",
    )
    yield Row("  read all cgroups", Figure.of(times.read))
    yield Row("  plan the writes", Figure.of(times.decide))
    yield Row("  write in order", Figure.of(times.write))
    yield Row("  total CPU time", Figure.of(times.total_cpu))
    yield Row("isolation gap of an exclusive allocation", Figure.of(times.gap[::2]))
    yield Row("reconcile period without a change", Figure.of(times.idle))
    yield Row("  CPU time", Figure.of(times.idle_cpu))


def measured(containers: int, rounds: int) -> Times:
    """Run the rounds and return their timings. Raises CannotRunError if cgroups cannot be written."""
    times, parent = Times(), PurePosixPath(f"pinfold-bench-{os.getpid()}")
    try:
        hierarchy = detect_hierarchy(Path("/sys/fs/cgroup"), controllers=frozenset({"cpuset", "cpu"}))
        cpus, _ = hierarchy.read_effective_cpuset(PurePosixPath())
        hierarchy.create(parent)
    except AgentError as error:
        raise CannotRunError(f"cannot write cgroups: {error}") from error
    if len(cpus) < 2:
        raise CannotRunError("needs at least 2 CPUs")
    last = CPUSet.of(list(cpus)[-1:])
    shared = Grants(CPUState(cpus))
    granted = Grants(CPUState(cpus - last, {"pod-0": {"main": last}}))
    with _containers(hierarchy, parent, shared, containers) as groups:
        enforcer = CgroupEnforcer(hierarchy, groups.find, time.perf_counter)
        unchanged = Intents(shared, {}, CgroupOptions())
        for _ in range(rounds):
            _round(enforcer, granted, times)
            _round(enforcer, shared, times)
            start, cpu = time.perf_counter(), time.process_time()
            seen = enforcer.observe()
            if pins_of(unchanged, seen.groups).pins or seen.drift:
                raise WrongResultError("writes or drift were found although nothing changed")
            times.idle.append((time.perf_counter() - start) * 1000)
            times.idle_cpu.append((time.process_time() - cpu) * 1000)
            times.floor.append(_time_bare_writes(hierarchy, groups, cpus - last, shrink=True))
            times.floor.append(_time_bare_writes(hierarchy, groups, cpus, shrink=False))
    return times
