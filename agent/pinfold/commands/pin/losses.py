"""The lines in which `pinfold pin` names the units and threads that lose CPUs which they had chosen."""

import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from pinfold.commands.pin.clients import HostClients
from pinfold.enforcement.rules.requested_affinity import CgroupAffinities
from pinfold.enforcement.rules.thread_affinity import CpusetChange, find_lost_bindings
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.text.plurals import format_cpus
from pinfold.policies.host_units.conflicts import PROCESS, Confinement


@dataclass(frozen=True, slots=True)
class ChosenCPUs:
    """What the host's programs have chosen. It is read before a pin, whose cpusets can hide it."""

    units: Sequence[Confinement]
    threads: Mapping[str, CgroupAffinities]  # by cgroup
    inherited: CPUSet  # the affinity of PID 1


def read_chosen_cpus(clients: HostClients, units: Sequence[Confinement]) -> ChosenCPUs:
    """Read the affinities of all threads outside the root cgroup, which has those of the kernel."""
    cgroups = [os.path.relpath(directory, clients.cgroups) for directory, _, _ in os.walk(clients.cgroups)]
    return ChosenCPUs(units, clients.affinities.read_cgroup_threads(cgroups[1:]), clients.affinities.read_thread(1))


def describe_losses_of_others(chosen: ChosenCPUs, own: Sequence[str], taken: CPUSet, left: CPUSet) -> Iterator[str]:
    """Yield a warning for each other unit that loses CPUs of its setting, or CPUs to which it has bound threads.

    own: the names of the pin's slice and service.
    taken: the CPUs that the pin gains.
    left: the CPUs that remain for the other services.
    """
    conflicts = [each for each in chosen.units if each.may_share and not each.cpus & left]  # they keep their CPUs
    for unit in chosen.units:
        if unit.cpus & taken and unit not in conflicts and not _is_inside(unit.cgroup, own):
            rest = f", and keeps {format_cpus(unit.cpus & left)}" if unit.cpus & left else ""
            yield f"Warning: {unit} loses {format_cpus(unit.cpus & taken)}{rest}"
    for cgroup in chosen.threads:
        if not _is_inside(cgroup, own) and not any(each.concerns(cgroup) for each in conflicts):
            yield from _describe_bound_threads(chosen, cgroup, taken)


def describe_moved_threads(chosen: ChosenCPUs, slice_name: str, cpus: CPUSet) -> Iterator[str]:
    """Yield a warning for each unit in the pin's slice whose threads are bound to other CPUs than these."""
    for cgroup, found in chosen.threads.items():
        if _is_inside(cgroup, [slice_name]):
            yield from _describe_bound_threads(chosen, cgroup, found.allowed - cpus)


def _describe_bound_threads(chosen: ChosenCPUs, cgroup: str, lost: CPUSet) -> Iterator[str]:
    allowed, threads = chosen.threads[cgroup].allowed, chosen.threads[cgroup].threads
    configured = {each.cpus & allowed for each in chosen.units if each.concerns(cgroup)}  # these have their own line
    change, bound = CpusetChange(before=allowed, after=allowed - lost, exclusive_before=allowed), {}
    for thread, cpus in sorted(threads.items()):
        if cpus not in configured and (found := find_lost_bindings(change, {cpus: 1}, CPUSet(), chosen.inherited)):
            bound[thread] = found.cpus
    if bound:
        unit = Confinement(cgroup, PROCESS, union(bound.values()))
        names = f"{'thread' if len(bound) == 1 else 'threads'} {', '.join(map(str, bound))}"
        yield f"Warning: {unit.subject} loses {format_cpus(unit.cpus)}, to which it has bound {names}"


def _is_inside(cgroup: str, units: Sequence[str]) -> bool:
    return any(name in units for name in cgroup.split("/") if name)
