"""A private subtree of the real cgroup hierarchy for one test. It is removed afterwards, with its processes."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

import pytest

from pinfold.enforcement.cgroups.errors import CgroupBusyError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet

ROOT = Path("/sys/fs/cgroup")


@contextlib.contextmanager
def real_parent(controllers: frozenset[str]) -> Iterator[tuple[Hierarchy, PurePosixPath]]:
    """Yield the hierarchy and a new cgroup in it. Skips the test if cgroups cannot be created."""
    try:
        hierarchy = detect_hierarchy(ROOT, controllers=controllers)
        parent = PurePosixPath(f"pinfold-test-{os.getpid()}-{time.monotonic_ns()}")
        hierarchy.create(parent)
    except AgentError as error:
        pytest.skip(f"no writable cpuset cgroups here: {error}")
    try:
        yield hierarchy, parent
    finally:
        remove_with_tasks(hierarchy, parent)
        for other in ROOT.glob(f"*/{parent}"):  # on cgroup v1, an agent and a runtime use more hierarchies
            for directory, _, _ in os.walk(other, topdown=False):
                Path(directory).rmdir()


def remove_with_tasks(hierarchy: Hierarchy, group: PurePosixPath) -> None:
    """Kill the cgroup's processes and remove it."""
    for _ in range(200):
        for pid in hierarchy.list_pids(group):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        try:
            return hierarchy.remove(group)
        except CgroupBusyError:
            time.sleep(0.01)  # a killed task leaves its cgroup a moment later
    raise AssertionError(f"{group} cannot be removed: {hierarchy.list_pids(group)} do not die")


def join(hierarchy: Hierarchy, group: PurePosixPath, pid: int) -> None:
    """Move a process into a group, as a container runtime does."""
    for directory in hierarchy.directories(group):
        (directory / "cgroup.procs").write_text(str(pid))


def need_cpus(count: int, hierarchy: Hierarchy) -> CPUSet:
    """Return the CPUs available to cgroups. Skips the test if there are fewer than `count`."""
    cpus, _ = hierarchy.read_effective_cpuset(PurePosixPath())
    if len(cpus) < count:
        pytest.skip(f"needs {count} CPUs, cgroups here have {cpus}")
    return cpus


@contextlib.contextmanager
def sleeper() -> Iterator[int]:
    """Yield the PID of an idle process."""
    process = subprocess.Popen(["sleep", "600"], stdin=subprocess.DEVNULL)
    try:
        yield process.pid
    finally:
        process.kill()
        process.wait()
