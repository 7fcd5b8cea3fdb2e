"""Detects real-time group scheduling (CONFIG_RT_GROUP_SCHED), which forbids real-time policies in pinfold's cgroups.

On such a kernel, a cgroup with the cpu controller needs a real-time budget. A new cgroup has none, and cgroup v2 has no file to
grant one. The kernel skips the check if real-time throttling is off, except when a real-time task joins the cgroup.
Sources: the kernel's scheduler/sched-rt-group.rst and cgroup-v2.rst ("CPU").

With REMEDY, a busy real-time task can starve all others on its CPUs.
"""

import gzip
import zlib
from contextlib import suppress
from pathlib import Path

CAUSE = (
    "this kernel has real-time group scheduling (CONFIG_RT_GROUP_SCHED), and pinfold's cgroups have no real-time budget"
)
REMEDY = (
    "run `sysctl -w kernel.sched_rt_runtime_us=-1`, which turns off real-time throttling, "
    "and add that setting to /etc/sysctl.d"
)


def forbids_realtime_in_cgroups(root: Path = Path("/"), cgroup_root: Path = Path("/sys/fs/cgroup")) -> bool:
    """Return whether a task in a new cgroup with the cpu controller cannot switch to SCHED_FIFO or SCHED_RR.

    The result is False if the kernel's configuration is unknown.

    root: the directory that contains proc/ and boot/.
    """
    if _read(root / "proc/sys/kernel/sched_rt_runtime_us") in ("", "-1"):
        return False
    if (cgroup_root / "cpu/cpu.shares").exists():  # cgroup v1
        return (cgroup_root / "cpu/cpu.rt_runtime_us").exists()
    options = _read_kernel_config(root).splitlines()
    if "CONFIG_RT_GROUP_SCHED=y" not in options:
        return False
    arguments = _read(root / "proc/cmdline").split()
    if "CONFIG_RT_GROUP_SCHED_DEFAULT_DISABLED=y" in options:  # this option and the argument exist since Linux 6.16
        return "rt_group_sched=1" in arguments
    return "rt_group_sched=0" not in arguments


def _read_kernel_config(root: Path) -> str:
    with suppress(OSError, EOFError, zlib.error):
        return gzip.decompress((root / "proc/config.gz").read_bytes()).decode(errors="replace")
    release = _read(root / "proc/sys/kernel/osrelease")
    return _read(root / f"boot/config-{release}") or _read(root / f"lib/modules/{release}/config")


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
