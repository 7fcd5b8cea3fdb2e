"""Finds the host's units and cgroups that an administrator has confined to certain CPUs, and their conflicts with pods.

The kernel intersects a cpuset with its parent's. If nothing is left, the cgroup silently gets all of the parent's CPUs, and a
unit with `CPUAffinity=` fails to start. `pinfold.policies.host_units.avoidance` keeps new allocations off these CPUs, and
`pinfold.isolation.rules.cpus` leaves them to the unit if that was not possible.

The cpusets of nested cgroups count, such as those of libvirt's virtual CPUs. The affinity of a running process counts unless
the program's threads or workers divide all CPUs among themselves. With host isolation, a service's affinity also counts for a
minute after its process has exited, so that it can restart.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cache

from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import Problem, ProblemKind
from pinfold.model.state import State
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.pin_commands import advise_release

AFFINITY, ALLOWED_CPUS, CPUSET = "CPUAffinity", "AllowedCPUs", "cpuset.cpus"
PROCESS = "process affinity"
_MOVE_OR_RESERVE = "give it other CPUs, or add its CPUs to reservedSystemCPUs"
CONFLICT_HINT = f"{_MOVE_OR_RESERVE} and recreate the pod"


@dataclass(frozen=True, slots=True)
class Confinement:
    """A setting that restricts a host unit or cgroup to certain CPUs.

    cgroup: the unit's cgroup, which need not exist. It is "" for the default of all units. In the path of a template,
        "*" stands for the instance.
    setting: AFFINITY, ALLOWED_CPUS, CPUSET if no unit file has the value, or PROCESS if a process has chosen the CPUs.
    last_cpus: those of `cpus` that host isolation has left the unit last; empty if that is unknown.
    """

    cgroup: str
    setting: str
    cpus: CPUSet
    last_cpus: CPUSet = field(default_factory=CPUSet, compare=False)

    @property
    def shared_cpus(self) -> CPUSet:
        """The CPUs that the unit keeps when all of `cpus` are exclusive. It does not return to those that it has left."""
        return self.last_cpus or self.cpus

    @property
    def may_share(self) -> bool:
        """False for a process outside the system's services: any user can set an affinity, and nothing starts with it again."""
        return self.setting != PROCESS or is_system_service(self.cgroup)

    @property
    def subject(self) -> str:
        """The name of the unit, or the path of a cgroup that is not a unit."""
        name = self.cgroup.rpartition("/")[2]
        if not name:
            return "the systemd manager"
        is_unit = self.setting not in (CPUSET, PROCESS) or name.endswith((".slice", ".scope", ".service"))
        return name if is_unit else self.cgroup

    def __str__(self) -> str:
        return f"{self.subject} ({self.setting}{' ' if self.setting == PROCESS else '='}{self.cpus})"

    def concerns(self, cgroup: str) -> bool:
        """Return whether `cgroup` is the confined cgroup, one of its ancestors, or one of its descendants."""
        pairs = zip(cgroup.split("/"), self.cgroup.split("/"), strict=False)
        return not self.cgroup or all(name == own or ("*" in own and fnmatchcase(name, own)) for name, own in pairs)


def is_narrow(cpus: CPUSet, online: CPUSet) -> bool:
    """Return whether a setting dedicates CPUs to a unit. A setting with most CPUs only keeps the unit off the others."""
    return 2 * len(cpus) <= len(online)


def is_system_service(cgroup: str) -> bool:
    """Return whether a cgroup belongs to a service of the system, which starts the same command again."""
    return not cgroup.startswith("user.slice/") and ".service/" in f"{cgroup}/"


def parent_cgroup(cgroup: str) -> str:
    """Return the path of a cgroup's parent; "" for the root."""
    return cgroup.rpartition("/")[0]


def find_confinements(
    cpusets: Mapping[str, CPUSet], unit_settings: Iterable[Confinement], online: CPUSet
) -> tuple[Confinement, ...]:
    """Return the settings that have an effect, each with the online CPUs that it would get without pinfold.

    cpusets: the `cpuset.cpus` that each existing host cgroup would have without pinfold.
    unit_settings: the settings of running and stopped units, and the affinities of processes.
    """
    settings = list(unit_settings)
    configured = {each.cgroup: each.cpus for each in settings if each.setting == ALLOWED_CPUS} | dict(cpusets)

    @cache
    def limit(cgroup: str) -> CPUSet:
        if not cgroup:
            return online
        inherited = limit(parent_cgroup(cgroup))
        return configured.get(cgroup, inherited) & inherited or inherited

    found: dict[tuple[str, CPUSet], Confinement] = {}
    settings.sort(key=lambda each: (each.setting != AFFINITY, each.setting == PROCESS))
    for each in (*settings, *(Confinement(name, CPUSET, cpus) for name, cpus in cpusets.items() if cpus)):
        is_affinity = each.setting in (AFFINITY, PROCESS)
        available = limit(each.cgroup if is_affinity else parent_cgroup(each.cgroup))
        if (cpus := each.cpus & available) and (is_affinity or cpus != available):
            found.setdefault((each.cgroup, cpus), replace(each, cpus=cpus))
    return tuple(sorted(found.values(), key=lambda each: (each.cgroup, each.setting, each.cpus.mask)))


def follow_last_cpus(
    confinements: Iterable[Confinement], earlier: Iterable[Confinement], exclusive: CPUSet
) -> tuple[Confinement, ...]:
    """Return the confinements with their `last_cpus` while these CPUs are exclusive."""
    before = {each: each.last_cpus for each in earlier}
    return tuple(replace(each, last_cpus=each.cpus - exclusive or before.get(each, CPUSet())) for each in confinements)


def describe_conflicts(confinements: Iterable[Confinement], state: State) -> Iterator[Problem]:
    """Describe each unit or cgroup that has only exclusive CPUs, with the pods that it shares them with."""
    exclusive = None
    for each in confinements:
        exclusive = state.grants.cpu.held if exclusive is None else exclusive
        if each.cpus <= exclusive:
            shared = format_cpus(each.shared_cpus)
            names = [
                record.pod.namespaced_name
                for uid, record in state.pods.items()
                if state.grants.cpu.held_by(uid) & each.shared_cpus
            ]
            pods = " and ".join(f"pod {name}" for name in names)
            message = f"CPU conflict: {each} shares exclusive {shared} with {pods} because it has no other CPU"
            yield Problem(message, ProblemKind.CPU_CONFLICT, names)


def advise_on_conflict(conflict: Problem, state: State) -> str:
    """Return the remedy for a result of `describe_conflicts`."""
    pods = [record.pod for record in state.pods.values() if record.pod.namespaced_name in conflict.pods]
    if not pods or not all(is_host_workload(pod.uid) for pod in pods):
        return CONFLICT_HINT
    return f"{_MOVE_OR_RESERVE}, {', '.join(map(advise_release, pods))}, and pin again"
