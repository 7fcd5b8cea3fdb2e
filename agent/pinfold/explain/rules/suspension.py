"""What is in force on a node where pinfold pins nothing: it is released, or the kubelet pins.

The agent still has allocations there, which a resume applies. `pinfold.daemon.publish.published_state` hides them.
"""

from dataclasses import replace

from pinfold.explain.rules.sharing_reasons import SharedPoolCause, SharingReason
from pinfold.model.state import CPUState, FirstGrant, Grants, PodRecord, State
from pinfold.policies.grants import ResizeReservation, fresh
from pinfold.policies.managers import Managers
from pinfold.policies.resize_reservations import effective_reservations

RELEASED = SharingReason(SharedPoolCause.SUSPENDED, "the node is released", "`pinfold pause --off` resumes pinning")
OBSERVING = SharingReason(SharedPoolCause.SUSPENDED, "the agent only observes", "see `pinfold docs migration`")


def without_allocations(managers: Managers, state: State) -> State:
    """Return the state with its pods and their sizes, but with all CPUs shared and no memory pinned."""
    pods = {uid: without_allocation(record) for uid, record in state.pods.items()}
    return replace(state, grants=share_everything(managers), pods=pods)


def share_everything(managers: Managers) -> Grants:
    """Return empty allocations. As in the cgroups of a released node, the shared pool has even reserved and isolated CPUs."""
    grants = fresh(managers)
    return grants if managers.cpu is None else replace(grants, cpu=CPUState(managers.machine.topology.all))


def without_allocation(record: PodRecord) -> PodRecord:
    """Return a record without what describes its allocation. An unplaced pod stays so, because a resume may not pin it."""
    return replace(record, first=FirstGrant(), affinities={}, degraded=None, obligations=frozenset())


def list_reservations(
    managers: Managers, state: State, suspension: SharingReason | None
) -> tuple[ResizeReservation, ...]:
    """Return what is set aside for the waiting resizes. Without allocations, nothing is."""
    return () if suspension else effective_reservations(managers, state.grants, state.pods.values())
