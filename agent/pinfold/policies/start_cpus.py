"""A running container keeps a CPU of the cpuset with which it has started (`PodRecord.starts`).

LLVM's and Intel's OpenMP save the process's CPUs at startup, and request them in every new thread. If the cpuset has none of
them, they abort the process. KEP-5554 therefore never takes these "baseline CPUs". In pinfold, keeping one is a preference, which
`pinfold.policies.host_units.avoidance` serves. If no equally aligned placement has such a CPU, the container's owner is told.
"""

from collections.abc import Iterator
from dataclasses import replace

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import PodRecord, StartCPUs, State
from pinfold.policies.allocation.shared_cpus import find_container_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet


def with_start_cpus(managers: Managers, state: State, uid: str) -> Managers:
    """Return managers for a decision on this pod, which know the first CPUs that it could take from running containers.

    What the managers already know stays, because a pod that is allocated anew has no record during that decision.
    """
    if managers.cpu is None:
        return managers
    cpu, known = state.grants.cpu, managers.start_cpus
    always_shared = cpu.default & managers.cpu.reserved
    own, shared = known.own, set(known.shared)
    for other, record in state.pods.items():
        if not record.starts:
            continue
        for name, start in record.starts.items():
            if other == uid:
                own = {**own, name: start.cpus}
            elif not start.cpus.mask & always_shared.mask:
                exclusive = cpu.entries.get(other, {}).get(name, CPUSet())
                if not exclusive & managers.cpu.topology.all:
                    shared.add(start.cpus & cpu.default)
    in_order = sorted(filter(None, shared), key=lambda cpus: (len(cpus), cpus.mask))
    found = StartCPUs(own, tuple(in_order))
    return managers if found == known else replace(managers, start_cpus=found)


def list_displaced(managers: Managers, state: State) -> Iterator[tuple[str, str]]:
    """Yield the pod UID and the name of each running container that has none of its first CPUs."""
    cpu = state.grants.cpu
    always_shared = cpu.default & (managers.cpu.reserved if managers.cpu is not None else CPUSet())
    for uid, record in state.pods.items():
        for name, start in record.starts.items():
            is_safe = uid not in cpu.entries and start.cpus.mask & always_shared.mask
            if not is_safe and not start.cpus & find_container_cpus(managers, cpu, record.pod, name):
                yield uid, name


def describe_displacement(record: PodRecord, name: str) -> str:
    """Return what it means for a container that it has none of its first CPUs, and what to do."""
    subject = f"container {name} of pod {record.pod.namespaced_name}"
    remedy = "restart its program"
    if is_host_workload(record.pod.uid):
        subject = f"pod {record.pod.namespaced_name}"
    elif admitted_by_kubelet(record.source):
        remedy = "restart the container, and set resizePolicy: RestartContainer for cpu so that each resize does that"
    return (
        f"{subject} keeps none of the CPUs on which it started ({record.starts[name].cpus}); if it uses LLVM's or Intel's "
        f"OpenMP, as PyTorch does, it aborts in its next new thread, so {remedy}"
    )


def describe_new_displacements(managers: Managers, before: State, after: State) -> list[str]:
    """Return a warning for each container that loses the last of its first CPUs between two states."""
    known = set(list_displaced(managers, before))
    displaced = [key for key in list_displaced(managers, after) if key not in known]
    return [describe_displacement(after.pods[uid], name) for uid, name in displaced]
