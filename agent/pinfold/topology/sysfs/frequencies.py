"""Reads the maximum frequency of each CPU, which is all that tells AMD's Zen 5 and Zen 5c cores apart in sysfs.

`scaling_max_freq` is never read, because it is an administrator's limit.

The frequencies need a cpufreq driver, which most virtual machines lack.

Sources: the kernel's Documentation/admin-guide/pm (cpufreq.rst, amd-pstate.rst, intel-speed-select.rst).
"""

from collections.abc import Mapping, Sequence

from pinfold.model.cpuset import CPUSet, union
from pinfold.topology.discovery import group_by_frequency
from pinfold.topology.sysfs.cpus import CPU_DIR
from pinfold.topology.sysfs.files import Sysfs, SysfsError


def read_frequency_groups(sysfs: Sysfs, packages: Sequence[CPUSet]) -> tuple[tuple[int, CPUSet], ...]:
    """Return the slow and the fast cores as in `Hybrid.frequency_groups`; empty if the frequencies show no core types."""
    online = union(packages)
    try:
        # unlike cpuinfo_max_freq, this value does not change if boost is turned off
        if frequencies := _read_frequencies(sysfs, online, "amd_pstate_max_freq"):
            return group_by_frequency(frequencies, packages)
        groups = group_by_frequency(_read_frequencies(sysfs, online, "cpuinfo_max_freq"), packages)
        return groups if groups and not _may_differ_by_configuration(sysfs, online) else ()
    except SysfsError:  # cpufreq answers EBUSY while a policy is inactive; the topology is usable without it
        return ()


def _read_frequencies(sysfs: Sysfs, cpus: CPUSet, name: str) -> Mapping[int, int]:
    """Return the frequency in kHz by CPU; empty unless every CPU reports one."""
    frequencies = {}
    for cpu in cpus:
        text = sysfs.read(f"{CPU_DIR}/cpu{cpu}/cpufreq/{name}") or ""
        if not (text.isascii() and text.isdecimal() and len(text) < 12 and int(text)):
            return {}
        frequencies[cpu] = int(text)
    return frequencies


def _may_differ_by_configuration(sysfs: Sysfs, cpus: CPUSet) -> bool:
    """Return whether equal cores can have different maximum frequencies: with Intel Speed Select, or with boost on some."""
    driver = sysfs.read(f"{CPU_DIR}/cpu{min(cpus)}/cpufreq/scaling_driver") or ""
    boosts = {sysfs.read(f"{CPU_DIR}/cpu{cpu}/cpufreq/boost") for cpu in cpus}
    return driver.startswith("intel") or len(boosts) > 1
