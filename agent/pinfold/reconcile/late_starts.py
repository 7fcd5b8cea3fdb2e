"""Tracks containers that started before their exclusive cpuset was applied.

In such a container, a program that reads the CPU count only at startup uses the wrong count.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import Observed
from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import find_changed_keys
from pinfold.model.pod import ContainerKind, Pod
from pinfold.model.state import PodPhase, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import Managers


@dataclass(frozen=True, slots=True)
class LatePinnedContainers:
    """The containers that started before their cpuset was applied, since the last boot."""

    # Each key includes the runtime's container id. An init container stays after its end: others may use its results.
    running: frozenset[ContainerCgroup] = field(default_factory=frozenset)
    # containers that pinfold has restarted once and never restarts again; the keys have no container id
    restarted: frozenset[ContainerCgroup] = field(default_factory=frozenset)
    # For each exclusive init container, its last run that started on the intended CPUs. Nothing else shows that after its end.
    pinned_inits: frozenset[ContainerCgroup] = field(default_factory=frozenset)
    # the containers whose threads have not followed their cpuset, with the exclusive CPUs that they had before
    behind: Mapping[ContainerCgroup, CPUSet] = frozendict()

    def container_names_by_pod(self) -> Mapping[str, tuple[str, ...]]:
        """Return the names of the running containers that started before their cpuset was applied, by pod UID."""
        names: dict[str, tuple[str, ...]] = {}
        for key in sorted(self.running, key=str):
            names[key.pod] = (*names.get(key.pod, ()), key.container)
        return names

    def can_restart_container(self, key: ContainerCgroup, desired_pod: DesiredPod | None) -> bool:
        """Return whether pinfold may restart the container.

        A container is restarted at most once, and only if the kubelet would start it again after it stops.
        """
        if desired_pod is None or replace(key, instance="") in self.restarted:
            return False
        return key.container in desired_pod.restartable and not (desired_pod.terminal or desired_pod.pod.terminating)


def disable_restarts_for_all_containers(state: State) -> LatePinnedContainers:
    """Return a record that marks every container as already restarted, so that pinfold restarts none of them.

    This is the fallback if the saved list of restarted containers is lost.
    """
    keys = (ContainerCgroup(uid, each.name) for uid, record in state.pods.items() for each in record.pod.containers)
    return LatePinnedContainers(restarted=frozenset(keys))


def has_inherited_cpuset(
    key: ContainerCgroup, exclusive_cpus: CPUSet, observed: Mapping[CgroupKey, Observed], reserved: CPUSet
) -> bool:
    """Return whether a container still has the cpuset inherited from its pod, instead of its exclusive CPUs.

    A cpuset counts as inherited if it equals the pod's cpuset or includes reserved CPUs. A cpuset that is merely out of
    date because the container's allocation changed does not count as inherited.

    exclusive_cpus: the container's exclusive CPUs.
    """
    cpus, pod = observed[key].effective, observed.get(PodCgroup(key.pod))
    return not cpus <= exclusive_cpus and (pod is None or cpus == pod.effective or bool(cpus & reserved))


def select_exclusive_containers(state: State, found: Mapping[ContainerCgroup, bool]) -> dict[ContainerCgroup, bool]:
    """Omit the containers that a resize has moved to the shared pool. It no longer matters on which CPUs they started."""
    cpu = state.grants.cpu
    return {
        key: value
        for key, value in found.items()
        if key.pod in cpu.pod_entries or key.container in cpu.entries.get(key.pod, ())
    }


def find_resized_while_running(
    before: State, after: State, ran: Collection[ContainerCgroup], running: Collection[ContainerCgroup]
) -> set[ContainerCgroup]:
    """Return the containers that a resize has given more exclusive CPUs after their start. They did not start unpinned.

    ran, running: the running containers in each state. `ran` lacks the pods that no source had listed, as at the agent's start.
    """
    old_entries, new_entries = before.grants.cpu.entries, after.grants.cpu.entries
    resized = set()
    for uid in find_changed_keys(old_entries, new_entries):
        if uid not in after.pods or not after.pods[uid].was_resized:
            continue
        known = [key for key in ran if key.pod == uid] or [key for key in running if key.pod == uid]
        for key in known:
            if len(new_entries.get(uid, {}).get(key.container, ())) > len(
                old_entries.get(uid, {}).get(key.container, ())
            ):
                resized.add(key)
    return resized


def find_initialized_pods(state: State) -> frozenset[str]:
    """Return the pods of a state from this boot whose init containers an earlier agent has judged, or the kubelet has pinned."""
    starting = {uid for uid, record in state.pods.items() if record.phase is PodPhase.ADMITTED}
    return frozenset({*state.pods, *state.grants.holders} - starting)


def find_unpinned_init_containers(
    managers: Managers, listed: DesiredPod, pinned_starts: Collection[ContainerCgroup]
) -> list[ContainerCgroup]:
    """Return the finished init containers that asked for exclusive CPUs, and whose start the agent has not pinned."""
    asked = exclusive_requests_in_scope(managers, listed.pod)
    exclusive = [key for key in listed.finished_init_containers if asked.pod_cpus or key.container in asked.cpus]
    return [key for key in exclusive if key.instance and key not in pinned_starts]


def add_pinned_init(
    known: frozenset[ContainerCgroup], managers: Managers, state: State, started: ContainerCgroup
) -> frozenset[ContainerCgroup]:
    """Return `pinned_inits` after a correct start of any container. A change drops earlier runs, and pods that have ended."""
    record = state.pods.get(started.pod)
    if record is not None:
        if started.container not in _list_init_containers(record.pod):
            return known
        asked = exclusive_requests_in_scope(managers, record.pod)
        if not asked.pod_cpus and started.container not in asked.cpus:
            return known
    kept = {started}
    for key in known:
        if key.pod in state.pods and (key.pod, key.container) != (started.pod, started.container):
            kept.add(key)
    return frozenset(kept)


def is_current_init_container(key: ContainerCgroup, pod: Pod, listed: DesiredPod | None) -> bool:
    """Return whether this is an init container of the pod, and no later run of it has finished."""
    finished = () if listed is None else listed.finished_init_containers
    has_run_again = any(
        other.container == key.container and other.instance not in ("", key.instance) for other in finished
    )
    return key.container in _list_init_containers(pod) and not has_run_again


def _list_init_containers(pod: Pod) -> list[str]:
    return [container.name for container in pod.containers if container.kind is ContainerKind.INIT]


def describe_unpinned_start(containers: tuple[str, ...], pod: Pod | None = None) -> str:
    """Return a warning about containers that started before their cpuset was applied; "" if there are none."""
    if not containers:
        return ""
    if pod is not None and not set(containers).isdisjoint(_list_init_containers(pod)):
        return (
            f"container {', '.join(containers)} started before its cpuset was applied; "
            "recreate the pod if an init container passes the CPUs that it saw to later containers"
        )
    return (
        f"container {', '.join(containers)} started before its cpuset was applied; "
        "restart the container if its program counts the CPUs only at startup and ignores the CFS quota, "
        "as Node.js, nproc and Go's runtime.NumCPU do"
    )
