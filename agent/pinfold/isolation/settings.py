"""Reads and writes the CPU affinity of the host's cgroups, IRQs and unbound workqueues.

Cgroups are written directly rather than through systemd's `AllowedCPUs=`. Setting that property would interfere with the
administrator's own value, and undoing it would require a daemon-reload. A drop-in would be merged with a later one of the
administrator's, which would then have no effect. The price is that systemd logs an error when a reload cannot clear the cpuset.
"""

import errno
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.files import MAX_DEPTH, CgroupFiles, KernelCgroupFiles, parse_cpuset_cached
from pinfold.enforcement.cgroups.v2 import CgroupV2
from pinfold.enforcement.rules.systemd_units import is_workload_cgroup
from pinfold.enforcement.rules.thread_affinity import resets_affinities
from pinfold.errors import AgentError
from pinfold.isolation.rules.cpus import DEFAULT_IRQ, AffinitySetting, Key, contains_workload_cgroup
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUListError, CPUSet
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.host_units.conflicts import parent_cgroup
from pinfold.support.file_types import exists, is_dir
from pinfold.support.process.own_pod import hint_for_deployment
from pinfold.topology.sysfs.files import parse_mask

# The unit and the chart mount the host's directories here, because the usual paths are read-only for the agent.
HOST_MOUNTS = "run/pinfold-host"
_IRQS, _WORKQUEUES = "proc/irq", "sys/devices/virtual/workqueue"
_SEARCH_DEPTH = 6  # for the cgroups of pods
_GONE = (errno.ENOENT, errno.ENODEV)


class HostSettingError(AgentError):
    """A CPU setting of a host cgroup, IRQ or workqueue cannot be read or written."""

    hint = "fix the cause of this error; if the agent is running, it retries automatically"


class UnmovableIRQError(HostSettingError):
    """An IRQ cannot be moved, because the kernel manages its affinity."""


class NoFreeVectorError(HostSettingError):
    """An IRQ cannot be delivered to the CPUs of its affinity."""

    hint = (
        "an x86 CPU has about 200 interrupt vectors: leave more CPUs non-exclusive with node.minSharedCPUs or "
        "reservedSystemCPUs, or reduce the devices' queues, for example with `ethtool -L`"
    )


class NoCpusetError(HostSettingError):
    """The cpuset controller is not enabled for a cgroup, so its CPUs cannot be restricted or restored."""

    hint = "enable the cpuset controller in the parent's cgroup.subtree_control, as Delegate= in pinfold.service does"


class HostFiles(KernelCgroupFiles):
    """Reads and writes the host's CPU setting files.

    Each write truncates the file first, so that it also works on the regular files in a copy of sysfs or procfs.
    """

    def write(self, path: str, text: str) -> None:
        fd = os.open(path, os.O_WRONLY | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW)
        try:
            os.write(fd, text.encode("ascii"))
        finally:
            os.close(fd)


@dataclass(slots=True)
class TargetSettings:
    """The current settings of one part of the host (services, IRQs or workqueues)."""

    settings: list[AffinitySetting] = field(default_factory=list)
    unreadable: dict[Key, HostSettingError] = field(default_factory=dict)
    error: HostSettingError | None = None  # set if the settings cannot be listed
    cgroups: list[str] = field(default_factory=list)  # all cgroups of the host, including those without a cpuset
    is_partial: bool = False  # whether some settings are from an earlier reading


class HostSettings:
    """Reads and writes the CPU settings of the host.

    root: the directory that contains proc/, sys/ and run/.
    cgroup_mount: the cgroup mount point.
    """

    def __init__(self, root: Path, cgroup_mount: Path, files: CgroupFiles | None = None) -> None:
        self.root = root
        self.cgroup_mount = cgroup_mount
        self._files = files or HostFiles()
        self._irqs, self._workqueues = self.host_path(_IRQS), self.host_path(_WORKQUEUES)
        self._nodes = root / "sys/devices/system/node"
        self._node_cpus: dict[int, CPUSet] = {}  # read once for all IRQs in each `read`

    def host_path(self, name: str) -> Path:
        """Return the path of a host directory: its bind mount if there is one, and otherwise its standard path."""
        mounted = self.root / HOST_MOUNTS / name
        with suppress(OSError):
            if any(mounted.iterdir()):
                return mounted
        return self.root / name

    def read(
        self,
        target: IsolationTarget,
        workload_cgroups: Collection[PurePosixPath],
        saved_cgroups: Collection[str],
        recall: Callable[[Key], AffinitySetting | None] = lambda key: None,
    ) -> TargetSettings:
        """Read all CPU settings of the host's services, IRQs or workqueues.

        saved_cgroups: the cgroups whose original settings were saved. They are read even if pods now run in them.
        recall: returns an earlier reading of an IRQ that need not be read again.
        """
        reading = TargetSettings()
        self._node_cpus = {}
        try:
            if target is IsolationTarget.SERVICES:
                self._add_cgroups(reading, workload_cgroups, saved_cgroups)
            else:
                for name in self._list_irqs() if target is IsolationTarget.INTERRUPTS else [""]:
                    if (earlier := recall((target, name))) is None:
                        self._add_setting(reading, (target, name))
                    else:
                        reading.settings.append(earlier)
                        reading.is_partial = True
        except HostSettingError as error:
            return TargetSettings(error=error)
        return reading

    def _add_cgroups(
        self, reading: TargetSettings, workload_cgroups: Collection[PurePosixPath], saved_cgroups: Collection[str]
    ) -> None:
        if (error := check_service_isolation_support(self.cgroup_mount)) is not None:
            raise error
        names, with_pods = self._walk_cgroups(workload_cgroups)
        parents: dict[str, AffinitySetting | None] = {}  # the cgroups that may be restricted; None without a cpuset
        for name, exempt in self._find_host_cgroups(PurePosixPath(), {*workload_cgroups, *with_pods}):
            reading.cgroups.append(name)
            setting = self._add_setting(reading, (IsolationTarget.SERVICES, name), exempt=exempt)
            if not (exempt or (setting and setting.exempt)):
                parents[name] = setting
        for name in names:
            if (parent := parent_cgroup(name)) in parents:
                reading.cgroups.append(name)
                parents[name] = (known := parents[parent]) and self._add_nested_cgroup(reading, name, known.effective)
        for name in sorted({*saved_cgroups} - {each.key[1] for each in reading.settings}):
            key = IsolationTarget.SERVICES, name
            if key not in reading.unreadable and (name not in parents or exists(self._setting_path(key))):
                self._add_setting(reading, key, exempt=True)

    def _add_nested_cgroup(self, reading: TargetSettings, name: str, inherited: CPUSet) -> AffinitySetting | None:
        """Add a cgroup if it has a cpuset. Most have an empty one, for which one read is enough."""
        key = IsolationTarget.SERVICES, name
        try:
            is_empty = not self._files.read(f"{self.cgroup_mount}/{name}/cpuset.cpus")
        except OSError as error:
            if error.errno in _GONE:
                return None
            is_empty = False
        if not is_empty:
            return self._add_setting(reading, key)
        reading.settings.append(setting := AffinitySetting(key, CPUSet(), inherited, inherited))
        return setting

    def _add_setting(self, reading: TargetSettings, key: Key, *, exempt: bool = False) -> AffinitySetting | None:
        try:
            if (setting := self.read_setting(key)) is not None:
                reading.settings.append(replace(setting, exempt=True) if exempt else setting)
        except HostSettingError as error:
            reading.unreadable[key] = error
            return None
        return setting

    def read_host_cpusets(self, workload_cgroups: Collection[PurePosixPath]) -> dict[str, CPUSet]:
        """Return `cpuset.cpus` of every cgroup outside the pods; empty if it has none. Cheaper than `read`."""
        if check_service_isolation_support(self.cgroup_mount) is not None:
            return {}
        found = dict.fromkeys(self._walk_cgroups(workload_cgroups)[0], CPUSet())
        for name in found:
            with suppress(OSError, CPUListError):
                found[name] = CPUSet.parse(self._files.read(f"{self.cgroup_mount}/{name}/cpuset.cpus"))
        return found

    def list_unit_cgroups(self, workload_cgroups: Collection[PurePosixPath]) -> list[str]:
        """Return the cgroups of the system's units outside the pods, but not the cgroups in those. Raises HostSettingError."""
        units, slices = [], [PurePosixPath()]
        while slices:
            parent = slices.pop()
            for name in self._list_child_cgroups(parent):
                if not name.endswith(".slice"):
                    units.append(f"{parent}/{name}".removeprefix("./"))
                elif not is_workload_cgroup(parent / name, workload_cgroups):
                    slices.append(parent / name)
        return units

    def is_populated(self, cgroup: str) -> bool:
        """Return whether a cgroup exists, and it or a descendant has a process. Raises HostSettingError."""
        path = f"{self.cgroup_mount}/{cgroup}/cgroup.events"
        try:
            return "populated 1" in self._files.read(path)
        except OSError as error:
            if error.errno in _GONE:
                return False
            raise _to_setting_error(path, error) from error

    def read_numa_nodes(self) -> dict[int, CPUSet]:
        """Return the online CPUs of each NUMA node. Raises HostSettingError."""
        system = self.root / "sys/devices/system"
        online = self._read_cpus(system / "cpu/online")
        lists = system.glob("node/node[0-9]*/cpulist")
        nodes = {int(path.parent.name.removeprefix("node")): self._read_cpus(path) & online for path in lists}
        return nodes or {0: online}

    def resets_affinity(self) -> bool:
        """Return whether this kernel replaces the CPU affinity of a cpuset's tasks when the cpuset changes."""
        with suppress(OSError):
            return resets_affinities(self._files.read(f"{self.root}/proc/sys/kernel/osrelease"))
        return False

    def read_boot_isolated_cpus(self) -> CPUSet:
        """Return the CPUs of `isolcpus=`."""
        with suppress(HostSettingError):  # some kernels show "(null)" for none
            return self._read_cpus(self.root / "sys/devices/system/cpu/isolated")
        return CPUSet()

    def count_interrupts(self, irq: str) -> int | None:
        """Return how often an IRQ has fired since boot; None if the kernel does not say."""
        try:
            return sum(map(int, self._files.read(f"{self.root}/sys/kernel/irq/{irq}/per_cpu_count").split(",")))
        except OSError, ValueError:
            return None

    def read_setting(self, key: Key) -> AffinitySetting | None:
        """Read the CPU affinity of one cgroup, IRQ or workqueue.

        Return None if its cgroup or IRQ no longer exists. Raises HostSettingError.
        """
        part, name = key
        if part is IsolationTarget.INTERRUPTS and name != DEFAULT_IRQ:
            return self._read_irq(key)
        path = self._setting_path(key)
        if part is not IsolationTarget.SERVICES:
            # Since Linux 6.8, the workqueues' `cpumask` lacks the CPUs of isolated partitions, whatever was written.
            requested, effective = path.with_name("cpumask_requested"), self._read_cpus(path, parse_mask)
            return AffinitySetting(
                key, self._read_cpus(requested, parse_mask) if requested.exists() else effective, effective
            )
        try:
            return self._read_cgroup_cpuset(key, path)
        except HostSettingError as error:
            if not is_dir(path.parent):
                return None
            if not exists(path):
                raise NoCpusetError("the cpuset controller is not enabled") from error
            raise

    def read_back(self, setting: AffinitySetting) -> AffinitySetting | None:
        """Like `read_setting`, for a setting that was just read and written. An IRQ's device is not read again."""
        return self._read_irq(setting.key, setting) if setting.handlers else self.read_setting(setting.key)

    def write(self, setting: AffinitySetting, cpus: CPUSet) -> None:
        """Set the CPU affinity of one cgroup, IRQ or workqueue, if it still exists. Raises HostSettingError."""
        part, name = setting.key
        path, is_irq = self._setting_path(setting.key), part is IsolationTarget.INTERRUPTS and name != DEFAULT_IRQ
        try:
            self._files.write(
                str(path), f"{cpus if is_irq or part is IsolationTarget.SERVICES else _format_cpu_mask(cpus)}\n"
            )
        except OSError as error:
            if error.errno == errno.ENOSPC and is_irq:
                raise NoFreeVectorError(f"no interrupt vector is free on {format_cpus(cpus)}") from error
            if error.errno in (errno.ENOSPC, errno.EBUSY) and not cpus:  # a cpuset in use cannot become empty again
                self.write(setting, self._read_cpus_outside_partitions())
            elif error.errno == errno.EBUSY and part is IsolationTarget.SERVICES:  # before Linux 5.17
                try:
                    CgroupV2(self.cgroup_mount, frozenset(), self._files).store_set(
                        PurePosixPath(name), path.name, cpus
                    )
                except CgroupError as blocked:
                    if blocked.errno not in _GONE:
                        raise HostSettingError(str(blocked), hint=blocked.hint) from blocked
            elif is_irq and error.errno in (errno.EPERM, errno.EIO):  # older kernels return EIO
                raise UnmovableIRQError(f"{path}: {error.strerror}") from error
            elif error.errno not in _GONE:
                raise _to_setting_error(path, error) from error

    def read_raw_cpusets(self, cgroup_names: Collection[str]) -> dict[str, str]:
        """Return the raw `cpuset.cpus` text of the named cgroups and of all top-level cgroups.

        The text is not parsed, so that checking for changes is cheap.
        """
        values = {}
        for name in {*cgroup_names, *self._list_child_cgroups(PurePosixPath())}:
            with suppress(OSError):
                values[name] = self._files.read(f"{self.cgroup_mount}/{name}/cpuset.cpus")
        return values

    def _setting_path(self, key: Key) -> Path:
        part, name = key
        if part is IsolationTarget.SERVICES:
            return self.cgroup_mount / name / "cpuset.cpus"
        if part is IsolationTarget.WORKQUEUES:
            return self._workqueues / "cpumask"
        return self._irqs / ("default_smp_affinity" if name == DEFAULT_IRQ else f"{name}/smp_affinity_list")

    def _list_irqs(self) -> list[str]:
        numbers = [name for name in self._list_directories(str(self._irqs)) if name.isdecimal()]
        return [DEFAULT_IRQ, *sorted(numbers, key=int)]

    def _walk_cgroups(self, known_workloads: Collection[PurePosixPath]) -> tuple[list[str], list[PurePosixPath]]:
        """Return the cgroups outside the pods, parents first, and the topmost cgroups that contain only pods."""
        others: list[str] = []
        workloads, level = list[PurePosixPath](), [PurePosixPath()]
        for depth in range(MAX_DEPTH):
            children, level = [each / name for each in level for name in self._list_child_cgroups(each)], []
            for group in children:
                is_workload = depth < _SEARCH_DEPTH and is_workload_cgroup(group, known_workloads)
                (workloads if is_workload else level).append(group)
            others += map(str, level)
        return others, workloads

    def _find_host_cgroups(
        self, parent: PurePosixPath, workload_cgroups: Collection[PurePosixPath]
    ) -> Iterator[tuple[str, bool]]:
        """Yield (name, exempt) for each cgroup subtree that belongs to the host.

        `exempt` is False for a subtree without pods. It is True for a service or scope that contains pods: such a unit
        manages its own subtree, so it is not isolated.
        """
        for name in self._list_child_cgroups(parent):
            if (group := parent / name) in workload_cgroups:
                continue
            holds_pods = contains_workload_cgroup(group, workload_cgroups)
            if holds_pods and group.suffix not in (".service", ".scope"):
                yield from self._find_host_cgroups(group, workload_cgroups)
            else:
                yield str(group), holds_pods

    def _list_child_cgroups(self, cgroup: PurePosixPath) -> list[str]:
        try:
            return self._files.children(f"{self.cgroup_mount}/{cgroup}" if cgroup.parts else str(self.cgroup_mount))
        except OSError as error:
            if error.errno in _GONE:
                return []
            raise _to_setting_error(self.cgroup_mount / cgroup, error) from error

    def _read_cgroup_cpuset(self, key: Key, path: Path) -> AffinitySetting:
        is_partition = False
        with suppress(OSError):
            is_partition = self._files.read(f"{path}.partition") != "member"
        effective, inherited = (self._read_cpus(each / "cpuset.cpus.effective") for each in path.parents[:2])
        return AffinitySetting(key, self._read_cpus(path), effective, inherited, exempt=is_partition)

    def _read_irq(self, key: Key, known: AffinitySetting | None = None) -> AffinitySetting | None:
        """A start can wait for a thousand of these calls, so the paths are strings."""
        directory = f"{self._irqs}/{key[1]}"
        try:
            cpus = self._read_cpus(f"{directory}/smp_affinity_list")
            handlers, local = (known.handlers, known.local) if known else self._read_irq_device(directory)
            delivered = self._read_delivered_cpus(f"{directory}/effective_affinity_list")
        except HostSettingError:
            if not is_dir(Path(directory)):
                return None
            raise
        is_passed_through = any(name.startswith("vfio") for name in handlers)
        return AffinitySetting(key, cpus, delivered or cpus, handlers=handlers, local=local, exempt=is_passed_through)

    def _read_delivered_cpus(self, path: str) -> CPUSet:
        """Return no CPUs if the IRQ is inactive, or if the architecture lacks the file."""
        try:
            return parse_cpuset_cached(self._files.read(path))
        except OSError:
            return CPUSet()
        except CPUListError as error:
            raise HostSettingError(f"{path}: {error}") from error

    def _read_irq_device(self, directory: str) -> tuple[tuple[str, ...], CPUSet]:
        """Return the names of an IRQ's handlers, and the CPUs of its NUMA node."""
        handlers = tuple(self._list_directories(directory))
        with suppress(OSError, ValueError, HostSettingError):  # a kernel without NUMA
            if (node := int(self._files.read(f"{directory}/node"))) >= 0:
                if node not in self._node_cpus:
                    self._node_cpus[node] = self._read_cpus(f"{self._nodes}/node{node}/cpulist")
                return handlers, self._node_cpus[node]
        return handlers, CPUSet()

    def _read_cpus_outside_partitions(self) -> CPUSet:
        """Return all CPUs, including offline ones, except those in cpuset partitions.

        Writing a partition's CPU to another cpuset would invalidate the partition.
        """
        possible, online = (
            self._read_cpus(self.root / "sys/devices/system/cpu" / name) for name in ("possible", "online")
        )
        return (possible - online) | self._read_cpus(self.cgroup_mount / "cpuset.cpus.effective")

    def _read_cpus(self, path: Path | str, parse: Callable[[str], CPUSet] = parse_cpuset_cached) -> CPUSet:
        try:
            return parse(self._files.read(str(path)))
        except OSError as error:
            raise _to_setting_error(path, error) from error
        except CPUListError as error:
            raise HostSettingError(f"{path}: {error}") from error

    def _list_directories(self, path: str) -> list[str]:
        try:
            return self._files.children(path)
        except OSError as error:
            raise _to_setting_error(path, error) from error


def check_service_isolation_support(cgroup_mount: Path) -> HostSettingError | None:
    """Return an error if host services cannot be isolated on this cgroup mount (such as cgroup v1), or else None."""
    if (cgroup_mount / "cpuset.cpus.effective").exists():
        return None
    return HostSettingError(
        f"{cgroup_mount} is not a cgroup v2 hierarchy with the cpuset controller",
        hint="on cgroup v1, use `pinfold host-services` and set enforcement.hostIsolation.services: false",
    )


def _to_setting_error(path: Path | str, error: OSError) -> HostSettingError:
    return HostSettingError(
        f"{path}: {error.strerror}", hint=host_mounts_hint() if error.errno == errno.EROFS else None
    )


def host_mounts_hint() -> str:
    """Return a hint on how to mount the host files that this process cannot access."""
    return hint_for_deployment(
        on_host="install the current pinfold.service, which mounts these files with BindPaths=, and restart the service",
        in_pod="set the Helm value config.enforcement.hostIsolation explicitly (true or false) "
        "so that the chart mounts these files, or reboot the node",
    )


def _format_cpu_mask(cpus: CPUSet) -> str:
    """Format CPUs as a kernel bit mask: 32-bit words, most significant first.

    Leading zeros are omitted, because the kernel rejects words beyond the machine's CPUs.
    """
    shifts = reversed(range(0, cpus.mask.bit_length(), 32))
    return ",".join(f"{cpus.mask >> shift & 0xFFFFFFFF:08x}" for shift in shifts).lstrip("0")
