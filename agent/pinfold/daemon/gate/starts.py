"""What the start gate and the reconcile loop share about a container's start: its outcomes, and the gate's requests."""

from concurrent.futures import Future
from dataclasses import dataclass, field
from enum import StrEnum

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import Snapshot
from pinfold.enforcement.rules.intents import intent
from pinfold.enforcement.rules.spec_quotas import without_own_quota
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cgroup_settings import Settings
from pinfold.model.state import State
from pinfold.policies.grants import holds
from pinfold.reconcile.devices.assigned import is_awaiting


class StartOutcome(StrEnum):
    """The outcome of a container start, such as pinned, shared or late."""

    PINNED = "pinned"
    """The container was pinned to its exclusive CPUs or NUMA nodes before it started."""
    SHARED = "shared"
    """The container started in the shared pool, as intended."""
    UNPLACED = "unplaced"
    """The container started in the shared pool, because its pod could not be allocated exclusive resources."""
    UNKNOWN = "unknown"
    """The container started before any pod source reported its pod, or its resize."""
    LATE = "late"
    """The container started before a decision on its pod was saved, or while a write to its cgroup was blocked."""
    FAILED = "failed"
    """The container started although its cgroup could not be written."""
    HELD = "held"
    """The container did not start: CreateContainer is rejected until its pod can be allocated exclusive resources."""


@dataclass(frozen=True, slots=True, eq=False)
class StartRequest:
    """Asks the reconcile loop to handle a container's pod now. It has no result: the gate reads the snapshot and the cgroups."""

    container: ContainerCgroup
    """Its `instance` field is the runtime's container ID."""
    decide: bool
    """Whether the container is new, and its pod may get exclusive resources. The loop then decides on the pod first."""
    check_cgroups: bool
    """Whether to apply the saved state to the cgroups of the pod, including this container's."""
    handled: Future[None] = field(default_factory=Future)
    """Done once the loop has handled the request, with or without success. Cancelled if the agent stops first."""


def is_placed(state: State, uid: str) -> bool:
    """Return whether the state has the pod, with all the exclusive resources that it needs."""
    record = state.pods.get(uid)
    return record is not None and record.unplaced is None


def has_allocation_decision(state: State, uid: str) -> bool:
    """Return whether the allocation decision for a pod has been made."""
    record = state.pods.get(uid)
    return record is not None and not is_awaiting(record.unplaced)


def start_outcome(snapshot: Snapshot, container: ContainerCgroup) -> StartOutcome:
    """Return whether a container starts pinned, shared or unplaced, according to the snapshot."""
    if exclusive_cgroup_settings(snapshot, container) is not None:
        return StartOutcome.PINNED
    record = snapshot.state.pods.get(container.pod)
    return StartOutcome.UNPLACED if record is not None and record.unplaced is not None else StartOutcome.SHARED


def exclusive_cgroup_settings(
    snapshot: Snapshot, container: ContainerCgroup, *, include_shared: bool = False
) -> Settings | None:
    """Return the CPUs, memory nodes and quota for the spec of a container with exclusive resources.

    Return None for other containers, and after `pinfold release`.

    include_shared: also return settings for the shared containers of a pod with exclusive resources. Otherwise they
        would inherit the exclusive CPUs from the pod's cgroup.
    """
    state = snapshot.state
    record = state.pods.get(container.pod)
    if record is None or snapshot.mode is Mode.RELEASED or not holds(state.grants, container.pod):
        return None
    found = intent(container, state.grants, {container.pod: record.pod}, snapshot.enforcement_target.cgroup_options())
    wanted = found.settings
    return without_own_quota(wanted) if found.own or wanted.mems or include_shared else None
