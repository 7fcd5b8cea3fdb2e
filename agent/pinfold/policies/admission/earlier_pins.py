"""Pins that were admitted before a static policy was enabled, and so lack exclusive CPUs or pinned memory.

A change of the configuration moves no running workload. Such a pin gets what it lacks when `pinfold pin` asks for it.

A service that was pinned before the memory policy `Static` was enabled still uses all NUMA nodes, and can keep other memory
from being pinned. `pinfold pin UNIT --memory SIZE` pins its memory without a restart, even if the size is the same.
"""

from collections.abc import Collection

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.model.state import Grants, PodPhase, PodRecord
from pinfold.policies.accepted_cpus import count_exclusive_cpus
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import blocks_by_owner
from pinfold.policies.pods.host_workloads import CONTAINER, is_host_workload
from pinfold.policies.pods.pin_commands import advise_release, advise_restart, format_pin_command


def lacks_exclusive_cpus(managers: Managers, grants: Grants, record: PodRecord) -> bool:
    """Return whether a pin has whole CPUs, but no exclusive ones. One that has lost them is marked, and gets others by itself."""
    pod = record.pod
    return not grants.cpu.held_by(pod.uid) and record.degraded is None and bool(count_exclusive_cpus(managers, pod))


def asks_for_what_it_lacks(
    managers: Managers, grants: Grants, record: PodRecord, desired: Pod, given: Collection[str]
) -> bool:
    """Return whether a pin's manifest asks for exclusive CPUs or pinned memory of which an earlier policy gave it none.

    given: the resources that `pinfold pin` was given. A size that the command repeats leaves no trace in the manifest.
    """
    pod = record.pod

    def is_asked(resource: str) -> bool:
        before, after = (each.containers[0].resources.limits.get(resource) for each in (pod, desired))
        return resource in given or before != after

    if is_asked(CPU) and lacks_exclusive_cpus(managers, grants, record) and count_exclusive_cpus(managers, desired):
        return True
    if not is_asked(MEMORY) or managers.memory is None or blocks_by_owner(grants.memory, pod.uid):
        return False
    return bool(exclusive_requests_in_scope(managers, desired).memory.get(CONTAINER, {}).get(MEMORY))


def advise_on_pin(node: AdmissionNode, record: PodRecord, resource: str) -> str:
    """Return what to do about a pin that lacks this resource: the command that allocates it, if that would fit."""
    pod = record.pod
    if record.phase is PodPhase.TERMINATING:  # it is unpinned
        return advise_restart(pod)
    if resource == MEMORY and node.managers.memory is None:
        return f"set memoryManagerPolicy: Static, or {advise_release(pod)}"
    size = pod.containers[0].resources.limits.get(resource)
    if admit_pod(node.for_source(record.source).without([pod.uid]), pod).has_room:  # the command names a pause itself
        return f"run `{format_pin_command(pod, f'--{resource} {size}')}`"
    return f"{pod.name} does not fit now, so pin it with less --cpu or --memory, or {advise_release(pod)}"


def advise_on_unpinned_memory(node: AdmissionNode, record: PodRecord) -> str:
    """Return what to do about a pin whose memory is not allocated; "" for any other pod."""
    uid = record.pod.uid
    is_lacking = is_host_workload(uid) and not blocks_by_owner(node.state.grants.memory, uid)
    return advise_on_pin(node, record, MEMORY) if is_lacking else ""
