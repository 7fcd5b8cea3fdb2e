"""Generates and installs the systemd drop-ins that keep host services off exclusive CPUs.

On cgroup v2, the drop-ins set `AllowedCPUs=` on the units that contain all non-container processes
(systemd.resource-control(5)). kubepods and pinfold's own cgroups are outside these units.

On cgroup v1, systemd has no such property, so services inherit a CPU affinity from PID 1 (`CPUAffinity=`,
systemd-system.conf(5)). Containers would inherit that affinity too, and since Linux 6.2 a cpuset cannot widen it.
The drop-ins therefore reset the affinity of container runtimes to all CPUs.
"""

from collections.abc import Mapping
from pathlib import PurePosixPath

from pinfold.model.cpuset import MAX_CPUS, CPUSet

FILE_NAME = "50-pinfold.conf"
MARK = "# Written by `pinfold host-services --apply`, taken back by `pinfold host-services --remove`."
HOST_UNITS: Mapping[str, str] = frozendict(
    {
        "system.slice": "Slice",
        "user.slice": "Slice",
        "machine.slice": "Slice",
        "init.scope": "Scope",
    }
)
_RUNTIMES = ("containerd.service", "crio.service", "docker.service")
_EVERY_CPU = f"0-{MAX_CPUS - 1}"


def drop_ins(cpus: CPUSet, version: int, needed: Mapping[str, CPUSet] | None = None) -> Mapping[PurePosixPath, str]:
    """Return the content of each drop-in, by path relative to /etc/systemd.

    cpus: the CPUs for host services; must not be empty.
    version: the version of the cgroup hierarchy that has the cpuset controller.
    needed: additional CPUs by host unit, for cgroup v2.
    """
    if not cpus:
        raise ValueError("host services need at least one CPU")
    if version == 2:
        return {
            _unit_drop_in_path(unit): _format_drop_in(part, "AllowedCPUs", str(cpus | (needed or {}).get(unit, cpus)))
            for unit, part in HOST_UNITS.items()
        }
    manager = {PurePosixPath("system.conf.d", FILE_NAME): _format_drop_in("Manager", "CPUAffinity", str(cpus))}
    return manager | {
        _unit_drop_in_path(unit): _format_drop_in("Service", "CPUAffinity", _EVERY_CPU) for unit in _RUNTIMES
    }


def every_path() -> tuple[PurePosixPath, ...]:
    """Return every path that `drop_ins` can return, relative to /etc/systemd."""
    one = CPUSet.of([0])
    return tuple(sorted({*drop_ins(one, 1), *drop_ins(one, 2)}))


def host_unit_of(group: PurePosixPath) -> str:
    """Return the top-level host unit (such as system.slice) that contains the cgroup; "" if there is none."""
    return group.parts[0] if group.parts and group.parts[0] in HOST_UNITS else ""


def _unit_drop_in_path(unit: str) -> PurePosixPath:
    return PurePosixPath("system", f"{unit}.d", FILE_NAME)


def _format_drop_in(section: str, key: str, value: str) -> str:
    return f"{MARK}\n[{section}]\n{key}={value}\n"
