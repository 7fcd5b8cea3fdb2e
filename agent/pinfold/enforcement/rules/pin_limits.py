"""Finds the CPU and memory limits that keep a `pinfold pin` workload below its allocation.

pinfold sets the limits of the pod's slice. The kernel also applies those of every cgroup above and below that slice, which
belong to the administrator and are never changed. Source: systemd.resource-control(5).
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.policies.go_text import print_bytes

CPU_QUOTA, MEMORY_MAX, MEMORY_HIGH, MEMORY_LIMIT = "CPUQuota", "MemoryMax", "MemoryHigh", "MemoryLimit"
_ENGINE_OPTIONS = frozendict({CPU_QUOTA: "--cpus", MEMORY_MAX: "--memory", MEMORY_HIGH: "memory.high"})
_PAGE_BYTES = 64 << 10  # the kernel rounds a limit down to whole pages, which have at most this size

type Limits = Mapping[str, int]  # by systemd setting, in millicores or bytes; without the settings that are unlimited


@dataclass(frozen=True, slots=True)
class Size:
    """The CPU and memory that one or more pods are allocated."""

    cpu_millis: int
    memory_bytes: int  # 0 without a memory limit

    @classmethod
    def of(cls, pods: Iterable[Pod]) -> Size:
        """Return the sum of the limits of these pods' containers."""
        limits = [container.resources.limits for pod in pods for container in pod.containers]
        return cls(
            sum(each[CPU].milli_value() for each in limits if CPU in each),
            sum(each[MEMORY].value() for each in limits if MEMORY in each),
        )

    def __str__(self) -> str:
        memory = f" and {print_bytes(self.memory_bytes)} of memory" if self.memory_bytes else ""
        return f"{self.cpu_millis / 1000:g} CPU{memory}"


@dataclass(frozen=True, slots=True)
class LimitedCgroup:
    """A cgroup with its limits.

    children: the child cgroups that run the workload; empty if the cgroup has tasks of its own.
    """

    name: str
    limits: Limits = frozendict()
    children: Sequence[LimitedCgroup] = ()


def lower_limits(limits: Limits, size: Size) -> Limits:
    """Return the limits that are lower than an allocation of this size."""
    return {
        setting: value
        for setting, value in limits.items()
        if (value < size.cpu_millis if setting == CPU_QUOTA else value <= size.memory_bytes - _PAGE_BYTES)
    }


def find_limiting_cgroup(groups: Sequence[LimitedCgroup], size: Size) -> LimitedCgroup | None:
    """Return a cgroup, with only its lower limits, if these siblings together cannot use an allocation of this size.

    Several containers may divide an allocation among themselves, as long as their limits add up to it.
    """
    short = lower_limits(_add_limits(groups), size)
    pending = list(groups) if short else []
    for group in pending:
        lower = lower_limits(group.limits, size)
        if any((setting == CPU_QUOTA) == (each == CPU_QUOTA) for setting in lower for each in short):
            return LimitedCgroup(group.name, lower)
        pending += group.children
    return None


def _add_limits(groups: Sequence[LimitedCgroup]) -> Limits:
    """Return the most that these siblings can use together. MEMORY_MAX stands for every kind of memory limit."""
    usable = []
    for group in groups:
        own = [*group.limits.items(), *_add_limits(group.children).items()]
        cpu = [value for setting, value in own if setting == CPU_QUOTA]
        memory = [value for setting, value in own if setting != CPU_QUOTA]
        usable.append({setting: min(values) for setting, values in ((CPU_QUOTA, cpu), (MEMORY_MAX, memory)) if values})
    return {
        setting: sum(each[setting] for each in usable)
        for setting in (CPU_QUOTA, MEMORY_MAX)
        if usable and all(setting in each for each in usable)
    }


def format_limits(limits: Limits) -> str:
    """Format limits as in a unit file, such as "CPUQuota=20% and MemoryMax=32M"."""
    return " and ".join(
        f"{setting}={value / 10:g}%" if setting == CPU_QUOTA else f"{setting}={_format_systemd_bytes(value)}"
        for setting, value in limits.items()
    )


def _format_systemd_bytes(size: int) -> str:
    units = (("G", 1 << 30), ("M", 1 << 20), ("K", 1 << 10))
    return next((f"{size // factor}{suffix}" for suffix, factor in units if size and not size % factor), str(size))


def format_reset(setting: str) -> str:
    """Return the assignment that removes a limit."""
    return f"{setting}=" if setting == CPU_QUOTA else f"{setting}=infinity"


def describe_container_remedy(limits: Limits) -> str:
    """Say how to remove the limits of a cgroup that a container engine or the workload has created."""
    options = " and ".join(_ENGINE_OPTIONS[setting] for setting in limits)
    return f"remove or raise the container's {options}, then restart it"
