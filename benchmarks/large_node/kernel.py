"""Makes a directory on tmpfs follow the cpuset rules of cgroup v2, for several processes.

The agent reads the files directly. Its writes run this code, so they must be cheap: paths are strings, and a cgroup that
has never had a cpuset shares its parent's `.effective` file through a hard link.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from os import mkdir  # `launcher` replaces these two in `os`
from os import open as open_descriptor

from benchmarks.large_node.journal import Kind, record
from pinfold.model.cpuset import CPUSet

CGROUPS = "/sys/fs/cgroup"
MACHINE = "/var/lib/machine"  # the agent's `node.root`
IRQS = f"{MACHINE}/proc/irq"
CPUS, MEMS = "cpuset.cpus", "cpuset.mems"
# A real write replaces a file's value, but one to tmpfs only its first bytes. The files that the agent writes therefore
# begin with this many spaces, where `complete_write` finds the new value. Readers strip them.
_MARGIN = 1024

_WRITTEN_FILES = (CPUS, MEMS, "cpu.max")
_CONTROLLERS = "cpuset cpu memory"
_ROOT_FILES = {"cgroup.controllers": _CONTROLLERS, "cgroup.subtree_control": _CONTROLLERS, "cgroup.procs": ""}
_FILES = {
    **_ROOT_FILES,
    CPUS: "",
    MEMS: "",
    "cpuset.cpus.partition": "member",
    "cpu.max": "max 100000",
    "cpu.weight": "100",
    "cpu.stat": "usage_usec 1000\nnr_throttled 0",
    "cpu.pressure": "full avg10=0.00 avg60=0.00 avg300=0.00 total=0",
    "memory.max": "max",
    "memory.current": "0",
    "memory.events": "oom 0\noom_kill 0",
    "memory.numa_stat": "anon N0=0",
}


def effective_set(configured: CPUSet, parent: CPUSet) -> CPUSet:
    """Return the effective CPUs or memory nodes of a cgroup. If it shares none with its parent, it has the parent's."""
    return (configured & parent) or parent


def slice_path(unit: str) -> str:
    """Return the cgroup of a systemd slice: a-b.slice is in a.slice."""
    parent, _, _ = unit.rpartition("-")
    return f"{slice_path(f'{parent}.slice')}/{unit}" if parent else f"{CGROUPS}/{unit}"


def create_root(cpus: int, numa_nodes: int) -> None:
    for name, text in _ROOT_FILES.items():
        _overwrite(f"{CGROUPS}/{name}", text)
    _overwrite(f"{CGROUPS}/{CPUS}.effective", f"0-{cpus - 1}")
    _overwrite(f"{CGROUPS}/{MEMS}.effective", f"0-{numa_nodes - 1}")
    record(Kind.CPUSET, CGROUPS, f"0-{cpus - 1}")


def create_cgroup(group: str, files: Mapping[str, str] | None = None) -> None:
    """Create a cgroup, which appears together with its files. Raises OSError."""
    parent = os.path.dirname(group)
    with _locked():
        if os.path.exists(group):
            raise FileExistsError(group)
        mkdir(new := f"{parent}/.new")
        for name, text in {**_FILES, **(files or {})}.items():
            _overwrite(f"{new}/{name}", text)
        for name in (CPUS, MEMS):
            os.link(f"{parent}/{name}.effective", f"{new}/{name}.effective")
        os.rename(new, group)


def remove_cgroup(group: str) -> None:
    """Remove a cgroup and its descendants, which disappear together with their files."""
    with _locked():
        os.rename(group, removed := f"{os.path.dirname(group)}/.removed")
        shutil.rmtree(removed)


def read(path: str) -> str:
    descriptor = open_descriptor(path, os.O_RDONLY)
    try:
        return os.read(descriptor, 1 << 16).decode().strip()
    finally:
        os.close(descriptor)


def write(path: str, text: str) -> None:
    """Write a file of a cgroup, and update the effective sets. Raises FileNotFoundError if the cgroup is gone."""
    group, _, name = path.rpartition("/")
    with _locked():
        _overwrite(path, text)
        if name not in (CPUS, MEMS):
            return
        _detach(group, name)
        _update_effective(group, name)
        for descendant in _list_detached(group, name):
            with suppress(FileNotFoundError):  # removed since
                _update_effective(descendant, name)
        if name == CPUS:
            record(Kind.CPUSET, group, text)


def prepare_write(path: str) -> None:
    """Make a later write keep the inode of the `.effective` file, which a reader may then open before the write is done."""
    group, _, name = path.rpartition("/")
    if name in (CPUS, MEMS):
        with _locked():
            _detach(group, name)


def complete_write(path: str) -> None:
    """Apply the value in a file's margin. If another write has already replaced it, wait for the end of that one."""
    with _locked(), open(path, "rb") as file:
        text = file.read(_MARGIN).decode().strip()
    if text:
        write(path, text)


def _detach(group: str, name: str) -> None:
    """Give a cgroup, and the descendants that inherit from it, its own `.effective` file. Register it with its ancestors."""
    inherited, own = f"{group}/../{name}.effective", f"{group}/.own"
    if not os.path.samefile(f"{group}/{name}.effective", inherited):
        return
    _overwrite(own, read(inherited))
    for directory, _, _ in os.walk(group):
        if os.path.samefile(f"{directory}/{name}.effective", inherited):
            os.link(own, f"{directory}/.link")
            os.rename(f"{directory}/.link", f"{directory}/{name}.effective")
    os.unlink(own)
    ancestor = group
    while (ancestor := os.path.dirname(ancestor)) != CGROUPS:
        with open(f"{ancestor}/.detached-{name}", "a") as file:
            file.write(f"{group}\n")


def _list_detached(group: str, name: str) -> list[str]:
    """Return the descendants that have their own `.effective` file, parents first."""
    try:
        with open(f"{group}/.detached-{name}", "rb", buffering=0) as file:
            return sorted(file.read().decode().split())
    except FileNotFoundError:
        return []


def _update_effective(group: str, name: str) -> None:
    text = _format_effective(read(f"{group}/{name}"), read(f"{group}/../{name}.effective"))
    _overwrite(f"{group}/{name}.effective", text)


@lru_cache(maxsize=1024)
def _format_effective(configured: str, parent: str) -> str:
    return str(effective_set(CPUSet.parse(configured), CPUSet.parse(parent)))


def _overwrite(path: str, text: str) -> None:
    """Pad the text instead of truncating the file, so that no reader finds it empty."""
    if path.endswith(_WRITTEN_FILES):
        text = " " * _MARGIN + text
    descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        os.pwrite(descriptor, f"{text}\n".encode().ljust(os.fstat(descriptor).st_size), 0)
    finally:
        os.close(descriptor)


@contextmanager
def _locked() -> Iterator[None]:
    """Exclude the writers in all threads and processes, as the kernel's cgroup_mutex does."""
    descriptor = open_descriptor(f"{CGROUPS}/cgroup.controllers", os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
