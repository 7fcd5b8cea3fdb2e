"""The agent's pods in the form in which an accountant inside the agent checks their resizes (`queues.enabled`)."""

from dataclasses import dataclass, replace

from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, ResizeState, State
from pinfold.policies.pods.source_kinds import source_traits
from pinfold.policies.resize.state import as_status


@dataclass(frozen=True, slots=True)
class LocalPod:
    """A pod of the agent that hosts the accountant."""

    pod: Pod
    is_manifest: bool  # whether the agent checks the pod's resizes itself, because no API server does


def find_local_pod(state: State, namespaced_name: str) -> LocalPod | None:
    """Return the admitted pod with this "namespace/name", or None."""
    record = next((each for each in state.pods.values() if each.pod.namespaced_name == namespaced_name), None)
    if record is None:
        return None
    if source_traits(record.source).is_beside_kubelet:
        return LocalPod(as_status(record), is_manifest=False)
    return LocalPod(with_deferred_sizes(record), is_manifest=True)


def with_deferred_sizes(record: PodRecord) -> Pod:
    """Return the pod with the target of its deferred resize, if it has one. Its queue is already charged for that target."""
    desired = record.resize.desired
    if record.resize.state is not ResizeState.DEFERRED or desired is None:
        return record.pod
    return replace(record.pod, containers=desired.containers, resources=desired.resources)
