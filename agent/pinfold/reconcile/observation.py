"""The inputs and results of a reconciliation: the values that `pinfold.reconcile.decide` takes and returns."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.pod import Pod
from pinfold.model.state import PodProblem, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import INVALID_POD
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.cpu_preferences import InvalidPreferenceError

type ContainerKey = tuple[str, str]  # pod UID, container name
DUPLICATE_UID = "DuplicateUID"
INVALID_PREFERENCE = InvalidPreferenceError.reason
WAITING = "Waiting"  # the reason for a pod whose predecessor has not terminated yet
HANDLER_FAILED = "HandlerFailed"  # the reason for a pod whose admission handler has raised an exception
_NOT_ABOUT_ROOM = (INVALID_POD, INVALID_PREFERENCE, DUPLICATE_UID, WAITING, HANDLER_FAILED)
type Admission = tuple[str, float]  # a pod's UID, and when it was admitted


def describe_duplicate_uid(name: str, owner_name: str, uid: str) -> str:
    """Return the message of a rejection with the reason DUPLICATE_UID."""
    return f"pod {name} has the same uid as pod {owner_name}: {uid}"


class DecisionKind(StrEnum):
    """The kinds of decision that a reconciliation can make about a pod."""

    ADMITTED = "admitted"
    REFUSED = "refused"
    WAITING = "waiting"  # an earlier pod of the same name has not terminated, or the pod's devices are not known yet
    TERMINATING = "terminating"
    UNPLACED = "unplaced"  # admitted by a kubelet, but its allocation does not fit; it runs in the shared pool
    PLACED = "placed"  # a previously unplaced pod now has its allocation
    REPLACED = "replaced"  # a pod that had lost CPUs or NUMA nodes has a complete allocation again
    RELEASED = "released"
    UNCHECKED = "queue-not-checked"  # a pod or resize is allowed only because of `queues.failOpen`
    ADOPTED = "adopted"  # the allocation of a running pod was recovered from its cgroups
    NOT_PROVEN = "not-proven"  # no allocation could be recovered from the cgroups of a running pod
    RESIZE_REQUESTED = "resize-requested"
    RESIZE_WITHDRAWN = "resize-withdrawn"
    RESIZE_DEFERRED = "resize-deferred"
    RESIZE_INFEASIBLE = "resize-infeasible"
    RESIZE_STARTED = "resize-started"
    RESIZE_COMPLETED = "resize-completed"
    RESIZE_ERROR = "resize-error"


@dataclass(frozen=True, slots=True)
class Decision:
    """One decision about one pod, for logs, Events and metrics."""

    event: DecisionKind
    pod: Pod
    # The rejection reason, or else an informational one. For a resize: what is missing or, with RESIZE_STARTED, what
    # triggered the retry of a deferred one (a label value of kubelet_pod_deferred_accepted_resizes_total).
    reason: str = ""
    message: str = ""  # for a resize: the message of the kubelet's Event
    hint: str = ""
    before: Pod | None = None  # for a resize: the pod at its previous size
    failed_manager: str = ""  # the resource manager that has rejected the pod
    cause: str = ""  # why a resize waits or has failed


@dataclass(frozen=True, slots=True)
class WaitDetail:
    """What later reconciliations and the admission handlers need to know about a rejection."""

    awaits_queue: bool = False  # the node has room for the pod, but its queue has not allowed it
    lacks_unit: bool = False  # it is a `pinfold pin` pod whose unit is deleted or masked
    is_from_handler: bool = field(default=False, compare=False)  # the pod is retried unless a handler renews it
    # the admitted pods when the message was written; its amounts are current while the state has this same object
    pods: Mapping[str, PodRecord] | None = field(default=None, compare=False, repr=False)
    # while the pod keeps later ones waiting: the pods of its queue that ran when it began to do so
    predecessors: frozenset[Admission] | None = field(default=None, compare=False)
    behind: tuple[str, str] | None = None  # the name and the queue of the earlier pod whose room it would take
    # if that is the node's room: the earlier pod's UID, and the UIDs of the pods whose end it awaits
    reservation: tuple[str, frozenset[str]] | None = field(default=None, compare=False)


@dataclass(frozen=True, slots=True)
class RejectedPod:
    """A desired pod that was rejected and has no allocation."""

    pod: Pod
    reason: str
    message: str
    hint: str = ""
    # Earlier rejection reasons of the same pod, possibly including this one; at most one per check and resource.
    earlier_reasons: frozenset[str] = field(default=frozenset(), compare=False)
    detail: WaitDetail = WaitDetail()

    @property
    def claims_room(self) -> bool:
        """Whether the pod could run if it had room. Other pods are evicted or kept waiting only for such a pod."""
        return not self.detail.lacks_unit and self.reason not in _NOT_ABOUT_ROOM

    def after(self, last: RejectedPod | None) -> RejectedPod:
        """Return a copy of this rejection that also records the reasons of the previous rejection, `last`.

        If the pod has changed since then, this rejection is returned unchanged.
        """
        if last is None or last.pod.as_asked != self.pod.as_asked:
            return self
        detail = self.detail
        if last.detail.predecessors is not None:
            detail = replace(detail, predecessors=last.detail.predecessors)
        return replace(self, earlier_reasons=last.earlier_reasons | {last.reason}, detail=detail)

    @property
    def is_news(self) -> bool:
        """Whether this rejection reason is new for the pod, and so should be logged.

        A pod's rejection reason and message can change whenever other pods start or terminate. To avoid flooding the
        log, each reason is logged only once, although the latest one is always displayed.
        """
        return self.reason not in self.earlier_reasons


@dataclass(frozen=True, slots=True)
class ReconciliationScope:
    """The subset of pods that a reconciliation must process. Unchanged pods with nothing pending are excluded."""

    # managers, state, listed: the inputs from which this scope was computed
    managers: Managers
    state: State
    listed: Sequence[DesiredPod]
    wanted: Sequence[DesiredPod]  # a subsequence of `listed`
    uids: Sequence[str]  # a subsequence of `state.pods`

    @classmethod
    def for_all_pods(cls, managers: Managers, state: State, desired_pods: Sequence[DesiredPod]) -> ReconciliationScope:
        """Return a reconciliation scope that includes every pod."""
        return cls(managers, state, desired_pods, desired_pods, list(state.pods))

    @classmethod
    def of(cls, managers: Managers, state: State, seen: Observation) -> ReconciliationScope:
        """Return the observation's scope if it was computed from these same objects, and otherwise one with every pod."""
        scope = seen.scope
        if scope is not None and scope.managers is managers and scope.state is state and scope.listed is seen.wanted:
            return scope
        return cls.for_all_pods(managers, state, seen.wanted)


@dataclass(frozen=True, slots=True)
class Observation:
    """The inputs of a reconciliation other than the agent's own state."""

    wanted: Sequence[DesiredPod] = ()  # the desired pods, in the order of their sources
    silent_sources: frozenset[str] = frozenset()  # unreachable sources; their pods still count as desired
    # containers with running tasks; required only for pods that are deleted or replaced, have lost their CPUs,
    # or are standalone and hold more than their peak request
    alive: frozenset[ContainerKey] = frozenset()
    fresh_uids: Sequence[str] = ()  # random UIDs, one for each pod that has none
    now_seconds: float = 0.0  # Unix time
    hugepages: FreeHugepages | None = None  # the hugepages that are actually free; None if not read
    paused: bool = False  # no new exclusive allocations are made
    # the names of all configured pod sources; if None, every record's source counts as configured
    sources: frozenset[str] | None = None
    # whether `alive` was read from cgroups; if so, an unlisted pod is gone once none of its containers is alive
    cgroups_seen: bool = False
    devices: NodeDevices = NO_DEVICES  # the devices that a kubelet has allocated to pods
    scope: ReconciliationScope | None = field(default=None, compare=False, repr=False)  # None: process every pod
    # UIDs of `pinfold pin` pods whose unit is deleted or masked; they keep their allocations only while no pod waits
    abandoned: tuple[str, ...] = ()
    without_unit: frozenset[str] = frozenset()  # the same, and those that still run or are in their grace period
    # UIDs of pods that were deleted by force and still run; they too keep their allocations only while no pod waits
    deleted: tuple[str, ...] = ()
    # by UID: the resources, such as "memory", that a `pinfold pin` was given which is waiting for this reconciliation
    given_to_pin: Mapping[str, Collection[str]] = frozendict()
    # the running instances of containers (see `ContainerStart`); empty if a container has stopped, and absent if that is unknown
    instances: Mapping[ContainerKey, Sequence[str]] = frozendict()

    @property
    def releasable(self) -> tuple[str, ...]:
        """The UIDs of the pods that lose their allocations if another pod needs them."""
        return (*self.abandoned, *self.deleted)

    @classmethod
    def of(cls, node: AdmissionNode, devices: NodeDevices) -> Observation:
        """Return the inputs for a trial reconciliation on this node. This is the reverse of `describe_node`."""
        return cls(hugepages=node.hugepages, paused=node.is_paused, devices=devices)

    def describe_node(self, managers: Managers, capacity: NodeCapacity, state: State) -> AdmissionNode:
        """Return the node on which the agent admits a manifest pod."""
        return AdmissionNode(
            managers=managers,
            capacity=capacity,
            state=state,
            hugepages=self.hugepages,
            is_paused=self.paused,
            is_standalone=True,
        )


@dataclass(frozen=True, slots=True)
class Plan:
    """The result of a reconciliation: the next state, and the decisions that led to it."""

    state: State
    refused: Mapping[str, RejectedPod] = frozendict()  # desired but not admitted, by "namespace/name"
    decisions: tuple[Decision, ...] = ()
    misaligned: Mapping[str, PodProblem] = frozendict()  # UID -> why its devices may not be aligned
    failures: Mapping[str, Exception] = frozendict()  # the suspended admission handlers, by name
