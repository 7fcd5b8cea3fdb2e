"""Decides whether a container must wait before it starts.

It waits for its cpuset to be written and, with `enforcement.unplaced: wait`, for its pod's allocation.
"""

from collections.abc import Iterable

from pinfold.model.cgroup_settings import shares_of
from pinfold.model.pod import CPU, Pod, QOSClass
from pinfold.model.state import Grants, PodPhase, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.reconcile.beside_kubelet import is_critical_pod, is_static_pod
from pinfold.reconcile.devices.assigned import asks_for_a_place, is_awaiting

ANNOTATION = "pinfold.dev/unplaced"  # `share` or `wait`; any other value is ignored
SHARE, WAIT = "share", "wait"
_SHARE_IS_IGNORED = (
    f"{ANNOTATION}={SHARE} has no effect on this node, because the pod could unpin the memory of other pods"
)


def can_get_exclusive_resources(qos: QOSClass | None, managers: Managers) -> bool:
    """Return whether pods of this QoS class can get exclusive CPUs or pinned memory. Such pods must wait for admission.

    Only the QoS class is checked, because the runtime knows it before the kubelet reports the pod. Checking one
    container's CPU request would not be enough, because another container of the pod may request exclusive CPUs.

    qos: the pod's QoS class; None for a container that the kubelet does not manage.
    """
    return qos is QOSClass.GUARANTEED and (managers.cpu is not None or managers.memory is not None)


def needs_cpuset_before_start(qos: QOSClass | None, managers: Managers, grants: Grants) -> bool:
    """Return whether a container of this QoS class may need its cgroup written before it starts."""
    narrowed = managers.cpu is not None and grants.cpu.default != managers.machine.topology.all
    return qos is not None and (narrowed or can_get_exclusive_resources(qos, managers))


def has_other_cpu_request(record: PodRecord | None, name: str, cpu_millis: int) -> bool:
    """Return whether the runtime's CPU request for a container is from a resize that the pod's record lacks.

    cpu_millis: derived from the container's CPU shares; 0 if it has none.
    """
    if record is None or not cpu_millis or record.pod.facts.has_claimed_cpu:
        return False
    for container in record.pod.containers:
        if container.name == name and (request := container.resources.requests.get(CPU)):
            return shares_of(request.milli_value()) != shares_of(cpu_millis)
    return False


def container_start_delay_reason(
    managers: Managers,
    record: PodRecord | None,
    desired_pod: DesiredPod | None,
    default_policy: str,
    *,
    is_restart: bool,
) -> str:
    """Return why a container of this pod must wait before it is created; "" if it may start.

    Containers of an unknown pod never wait, because the pod may be critical.

    record: the pod's record in the state; None if no admission decision is saved yet.
    desired_pod: the pod as its source currently lists it; None if no source lists it.
    default_policy: the `enforcement.unplaced` setting, which a pod annotation can override.
    is_restart: whether the container has run before.
    """
    pod = desired_pod.pod if desired_pod is not None else record.pod if record is not None else None
    if pod is None or (record is not None and record.unplaced is None):
        return ""
    has_run = (
        is_restart
        or (record is not None and record.phase is PodPhase.RUNNING)
        or bool(desired_pod and desired_pod.running)
    )
    if has_run or not _waits_if_unplaced(managers, pod, default_policy):
        return ""
    why = (
        record.unplaced.message
        if record and record.unplaced
        else "no admission decision has been saved yet (see `pinfold status`)"
    )
    message = f"pinfold: waiting for exclusive CPUs or NUMA memory: {why}"
    if may_choose_to_share(managers):
        return f"{message}. To start in the shared pool instead, annotate the pod with {ANNOTATION}={SHARE}"
    return "; ".join(filter(None, (message, describe_ignored_choice(managers, pod))))


def may_choose_to_share(managers: Managers) -> bool:
    """Return whether a pod's annotation can start it without its allocation. Unconfined memory can unpin that of other pods."""
    return managers.memory is None or managers.machine.nodes_with_memory.bit_count() < 2


def describe_ignored_choice(managers: Managers, pod: Pod) -> str:
    """Return a note if the pod's annotation asks for the shared pool, and this node ignores it; "" otherwise."""
    return _SHARE_IS_IGNORED if pod.annotations.get(ANNOTATION) == SHARE and not may_choose_to_share(managers) else ""


def find_held_pods(state: State, rejected_creations: Iterable[str]) -> frozenset[str]:
    """Return the UIDs of the pods that wait to start, and so run on no CPUs.

    rejected_creations: the UIDs of the pods whose latest container creation the agent has rejected. Such a pod may have
        been allocated since, or have started while the agent was not connected.
    """
    records = (state.pods[uid] for uid in rejected_creations if uid in state.pods)
    return frozenset(each.pod.uid for each in records if each.unplaced and each.phase is not PodPhase.RUNNING)


def describe_missed_wait(
    managers: Managers, before: PodRecord | None, now: PodRecord, pod: Pod, default_policy: str
) -> str:
    """Return a message for the owner if a pod that had to wait has started without its allocation; "" otherwise.

    before, now: the pod's previous and current record.
    pod: its latest version.
    """
    has_started = now.phase is PodPhase.RUNNING and (before is None or before.phase is PodPhase.ADMITTED)
    is_unplaced = now.unplaced is not None and not is_awaiting(now.unplaced)
    if not has_started or not is_unplaced or not _waits_if_unplaced(managers, pod, default_policy):
        return ""
    return (
        "the pod started in the shared pool, without its exclusive CPUs or NUMA memory, because pinfold was not connected "
        "to the container runtime to delay it. It is pinned when there is room; to wait or to move it, recreate the pod"
    )


def _waits_if_unplaced(managers: Managers, pod: Pod, default_policy: str) -> bool:
    chosen = pod.annotations.get(ANNOTATION)
    choices = (SHARE, WAIT) if may_choose_to_share(managers) else (WAIT,)
    if (chosen if chosen in choices else default_policy) != WAIT or not asks_for_a_place(managers, pod):
        return False
    return not (is_static_pod(pod) or is_critical_pod(pod))
