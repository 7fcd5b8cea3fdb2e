"""Reads CPU activity: idle and steal time, threads, and interrupts. No privileges are needed."""

import os
import re
import stat
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from pinfold.enforcement.rules.interference import CPUTimes
from pinfold.explain.rules.interference_causes import InterruptSnapshot, ThreadSnapshot
from pinfold.model.cpuset import CPUSet

_TICKS = os.sysconf("SC_CLK_TCK")
# proc_stat(5): user nice system idle iowait irq softirq steal
_CPU_LINE = re.compile(rb"^cpu(\d+) \d+ \d+ \d+ (\d+) (\d+) \d+ \d+ (\d+)", re.MULTILINE)
_HYPERVISOR = re.compile(rb"^flags\s*:.* hypervisor\b", re.MULTILINE)
_FIRST_CPU_BYTES = 4096  # of /proc/cpuinfo
# fields of /proc/PID/stat, counted from the one after the name
_STATE, _FLAGS, _UTIME, _STIME, _PROCESSOR = (field - 3 for field in (3, 9, 14, 15, 39))
_PF_KTHREAD, _PF_NO_SETAFFINITY = 0x00200000, 0x04000000


def is_virtual_machine(root: Path) -> bool:
    """Return whether this is a virtual machine, according to the CPU's hypervisor flag (x86 only)."""
    with suppress(OSError), (root / "proc/cpuinfo").open("rb", buffering=0) as file:
        return _HYPERVISOR.search(file.read(_FIRST_CPU_BYTES)) is not None
    return False


def read_cpu_times(root: Path, *, virtual: bool) -> Mapping[int, CPUTimes]:
    """Return the idle and steal time of each online CPU; empty if /proc/stat cannot be read.

    virtual: the machine is a VM. Some hypervisors never report steal time, and the kernel then shows 0.
    """
    try:
        rows = _CPU_LINE.findall((root / "proc/stat").read_bytes())
    except OSError:
        return {}
    has_steal = not virtual or any(row[3] != b"0" for row in rows)
    return {
        int(cpu): CPUTimes((int(idle) + int(iowait)) / _TICKS, int(steal) / _TICKS if has_steal else None)
        for cpu, idle, iowait, steal in rows
    }


def read_threads(root: Path) -> Mapping[int, ThreadSnapshot]:
    """Return a snapshot of every thread that is readable in /proc, keyed by thread ID."""
    threads = {}
    for pid in _list_numeric_entries(root / "proc"):
        tasks = root / f"proc/{pid}/task"
        for tid in _list_numeric_entries(tasks):
            with suppress(OSError, ValueError, IndexError):  # the thread has exited, or is hidden from this user
                head, _, tail = (tasks / f"{tid}/stat").read_text(errors="replace").rpartition(")")
                fields = tail.split()
                threads[tid] = ThreadSnapshot(
                    pid,
                    name=head.partition("(")[2],
                    cpu=int(fields[_PROCESSOR]),
                    cpu_seconds=(int(fields[_UTIME]) + int(fields[_STIME])) / _TICKS,
                    is_runnable=fields[_STATE] == "R",
                    is_kernel=bool(int(fields[_FLAGS]) & _PF_KTHREAD),
                    is_bound=bool(int(fields[_FLAGS]) & _PF_NO_SETAFFINITY),
                )
    return threads


def read_process_cgroup(root: Path, pid: int) -> str:
    """Return a process's cgroup path in systemd's hierarchy, or "" if the process has exited.

    The path is relative to the caller's cgroup namespace.
    """
    try:
        lines = (root / f"proc/{pid}/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return ""
    paths = dict(parts[1:] for line in lines if len(parts := line.split(":", 2)) == 3)
    return paths.get("name=systemd") or paths.get("", "")


def read_interrupts(root: Path) -> Mapping[int, InterruptSnapshot]:
    """Return the device interrupts by IRQ number; empty if they cannot be read.

    They are read from sysfs, because container runtimes mask /proc/interrupts.
    """
    try:
        possible = list(CPUSet.parse((root / "sys/devices/system/cpu/possible").read_text()))
    except OSError:
        return {}
    irqs, found = root / "sys/kernel/irq", {}
    writable = {number: _has_writable_affinity(root, number) for number in _list_numeric_entries(irqs)}
    marks_fixed = False in writable.values()  # older kernels give managed interrupts a writable file too
    for number, is_writable in writable.items():
        with suppress(OSError, ValueError):  # the IRQ has been freed
            counts, devices, chip = (
                (irqs / f"{number}/{name}").read_text(errors="replace").strip()
                for name in ("per_cpu_count", "actions", "chip_name")
            )
            is_legacy = "IO-APIC" in chip and number != 0  # only MSI vectors are managed; 0 is the timer
            movable = is_writable if marks_fixed or is_legacy else None
            fired = {cpu: int(count) for cpu, count in zip(possible, counts.split(","), strict=True) if count != "0"}
            found[number] = InterruptSnapshot(devices, fired, movable)
    return found


def _has_writable_affinity(root: Path, irq: int) -> bool | None:
    try:
        return bool((root / f"proc/irq/{irq}/smp_affinity_list").stat().st_mode & stat.S_IWUSR)
    except OSError:
        return None


def _list_numeric_entries(directory: Path) -> Iterator[int]:
    with suppress(OSError):
        yield from [int(each.name) for each in directory.iterdir() if each.name.isdecimal()]
