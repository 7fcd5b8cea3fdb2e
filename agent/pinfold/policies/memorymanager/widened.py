"""The mark of a pod that may use all NUMA nodes although its own allocation is whole.

It is shown as `degraded`, but is not saved: a saved mark makes the agent retry or repair the pod's allocation.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from pinfold.model.pod import ContainerKind
from pinfold.model.state import PodProblem, PodRecord, State
from pinfold.model.text.plurals import format_numa_nodes, join_names
from pinfold.policies.memorymanager.overflow import SHORT, Overflow, Owner
from pinfold.policies.pods.host_workloads import is_host_workload

MEMORY_NOT_CONFINED = "MemoryNotConfined"
_MAX_NAMED_PODS = 5
# returns how to pin the memory of a pin; "" for a pod that it does not know
type PinAdviser = Callable[[PodRecord], str]


def list_pod_names(state: State, uids: Iterable[str]) -> list[str]:
    """Return the sorted "namespace/name" of those pods that the state has."""
    return sorted({state.pods[uid].pod.namespaced_name for uid in uids if uid in state.pods})


def format_pods(names: Sequence[str]) -> str:
    """Return "pod a/b" or "pods a/b, a/c"."""
    return f"pod{'s' if len(names) > 1 else ''} {join_names(names, _MAX_NAMED_PODS)}"


def describe_overflow(
    state: State, overflow: Overflow, *, is_resizing: bool = False, advise: PinAdviser = lambda record: ""
) -> tuple[str, str]:
    """Return the finding, as a sentence without its subject, and the remedy.

    is_resizing: whether the missing memory is that of a resize, which a repair does not complete while it merely waits.
    """
    finding = "may use the memory of all NUMA nodes while"
    remedy = "free memory on the allocated nodes, or see `pinfold checkpoint repair --plan`"
    if overflow == SHORT:
        if is_resizing:
            remedy = "recreate the pod with the new size, or see `pinfold explain POD` for other remedies"
        return f"{finding} less is allocated than was granted", remedy
    if not (names := list_pod_names(state, overflow.causes)):
        return f"{finding} the allocated nodes are overcommitted", remedy
    finding = f"{finding} {format_numa_nodes(overflow.nodes)} could run out of memory because of {format_pods(names)}"
    return finding, _advise_on_causes(state, overflow.causes, advise)


def _advise_on_causes(state: State, uids: Iterable[str], advise: PinAdviser) -> str:
    deleted, others, remedies = [], [], []
    for uid in sorted(state.pods.keys() & uids):
        record = state.pods[uid]
        if record.is_force_deleted:
            deleted.append(uid)
        elif is_host_workload(uid):
            remedies.append(advise(record) or f"follow the advice of `pinfold status {record.pod.name}`")
        else:
            others.append(uid)
    if names := list_pod_names(state, others):
        them = "them" if len(names) > 1 else "it"
        remedies.append(f"pin all the memory of {format_pods(names)}, or shrink or delete {them}")
    if names := list_pod_names(state, deleted):
        remedies.append(f"wait for the processes of the deleted {format_pods(names)} to exit, or kill them")
    return "; ".join(remedies)


def find_widened_pods(
    state: State, overflows: Mapping[Owner, Overflow], advise: PinAdviser = lambda record: ""
) -> dict[str, PodProblem]:
    """Return the marks by UID."""
    by_cause = {}
    for overflow in set(overflows.values()):
        finding, remedy = describe_overflow(state, overflow, advise=advise)
        by_cause[overflow] = PodProblem(MEMORY_NOT_CONFINED, f"the pod {finding}; {remedy}")
    marks = {}
    for (uid, name), overflow in overflows.items():
        record = state.pods.get(uid)
        if record is None or overflow == SHORT:
            continue
        init = [container.name for container in record.pod.containers if container.kind is ContainerKind.INIT]
        is_explained = record.degraded is not None and overflow.causes <= {uid}
        if name not in init and not is_explained:
            marks[uid] = by_cause[overflow]
    return marks


def add_mark(record: PodRecord, mark: PodProblem | None) -> PodRecord:
    """Return the record to show. A saved mark keeps its reason."""
    if mark is None:
        return record
    if record.degraded is not None:
        mark = replace(record.degraded, message=f"{record.degraded.message}; {mark.message}")
    return replace(record, degraded=mark)


def add_marks(state: State, marks: Mapping[str, PodProblem]) -> State:
    """Return the state to show."""
    if not marks:
        return state
    return replace(state, pods={uid: add_mark(record, marks.get(uid)) for uid, record in state.pods.items()})
