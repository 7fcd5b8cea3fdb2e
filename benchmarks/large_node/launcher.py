"""Runs `pinfold` with its system calls redirected to the simulated kernel, and records what it reads of the host.

Only functions of `os` are replaced, so that every release runs unchanged and is measured in the same way.
The first argument is the package to run, and the others are its own.
"""

import os
import runpy
import sys
from functools import lru_cache
from typing import Any

from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Kind, record
from pinfold.model.cpuset import CPUSet

PRELOAD_VARIABLE = "LARGE_NODE_PRELOAD"
# A scan of the host's units reads the processes of each running service, so one service is enough to count the scans.
_SCANNED_FILE = f"{kernel.CGROUPS}/system.slice/unit-0.service/cgroup.procs"

_real_open, _real_write, _real_mkdir = os.open, os.write, os.mkdir
_opened_for_writing: dict[int, str] = {}  # by descriptor; the agent writes once to each


def _open(path: Any, flags: int, *arguments: Any, **options: Any) -> int:
    descriptor, name = _real_open(path, flags, *arguments, **options), str(path)
    if flags & os.O_WRONLY:
        if name.startswith(kernel.CGROUPS) or _parse_irq(name):
            _opened_for_writing[descriptor] = name
    elif name == _SCANNED_FILE:
        record(Kind.UNIT_SCAN)
    elif irq := _parse_irq(name):
        record(Kind.IRQ_READ, irq)
    return descriptor


def _write(descriptor: int, data: bytes) -> int:
    path = _opened_for_writing.pop(descriptor, None)
    if path is None:
        return _real_write(descriptor, data)
    if irq := _parse_irq(path):
        _real_write(descriptor, data)
        record(Kind.IRQ_AFFINITY, irq, data.decode().strip())
    else:
        kernel.write(path, data.decode().strip())
    return len(data)


def _mkdir(path: Any, *arguments: Any, **options: Any) -> None:
    if str(path).startswith(kernel.CGROUPS):
        kernel.create_cgroup(str(path))
    else:
        _real_mkdir(path, *arguments, **options)


def _get_affinity(pid: int) -> set[int]:
    """No process of the host has chosen its own CPUs, so each has those of PID 1."""
    return set(_list_cpus(kernel.read(f"{kernel.CGROUPS}/init.scope/{kernel.CPUS}.effective")))


@lru_cache(maxsize=8)
def _list_cpus(text: str) -> tuple[int, ...]:
    return tuple(CPUSet.parse(text))


def _parse_irq(path: str) -> str:
    """Return the IRQ whose affinity is in this file; "" for any other file."""
    return path.split("/")[-2] if path.endswith("/smp_affinity_list") else ""


def main() -> None:
    vars(os).update(open=_open, write=_write, mkdir=_mkdir, sched_getaffinity=_get_affinity)
    if preload := os.environ.get(PRELOAD_VARIABLE):
        runpy.run_path(preload)
    runpy.run_module(sys.argv.pop(1), run_name="__main__")


if __name__ == "__main__":
    main()
