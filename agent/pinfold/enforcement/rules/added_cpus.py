"""Tracks the shared CPUs that CRI-O adds to a container's exclusive ones (`cpu-shared.crio.io`).

They are in the container's spec when it starts. After that, its cgroup stores them across restarts of the agent. Neither can be
set by a pod's author, unlike the environment.
"""

from collections.abc import Mapping

from pinfold.enforcement.rules.intents import AddedCPUs
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import State
from pinfold.policies.pods.foreign_annotations import asks_for_shared_cpus


def may_have_added_cpus(state: State, uid: str, container: str) -> bool:
    """Return whether a container has exclusive CPUs, and asks for shared ones."""
    record = state.pods.get(uid)
    is_pinned = container in state.grants.cpu.entries.get(uid, ())
    return record is not None and is_pinned and asks_for_shared_cpus(record.pod, container)


def record_added_cpus(known: AddedCPUs, state: State, cpusets: Mapping[tuple[str, str], CPUSet]) -> AddedCPUs:
    """Return the added CPUs, with those of these containers replaced. Pods that have ended are dropped.

    cpusets: the CPUs in the spec or the cgroup, by pod UID and container.
    """
    result = {uid: dict(containers) for uid, containers in known.items() if uid in state.pods}
    for (uid, container), cpus in cpusets.items():
        if may_have_added_cpus(state, uid, container):
            result.setdefault(uid, {})[container] = cpus - state.grants.cpu.held_by(uid)
    return result
