"""The inputs and results of a reconciliation: the values that `agent.policy.reconcile.decide` takes and returns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from agent.model.occupancy import BoundPod
from agent.model.pod import Pod
from agent.model.podresources import NO_DEVICES, NodeDevices, PodDevices
from agent.model.state import PodProblem, Resize, State
from agent.policy.admission.lint import LintFinding
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.managers import Managers
from agent.policy.memorymanager.hugepages import FreeHugepages

ContainerKey = tuple[str, str]  # pod UID, container name
NO_RESIZE = Resize()


class DecisionKind(StrEnum):
    """What can happen to a pod in one reconciliation."""

    ADMITTED = "admitted"
    REFUSED = "refused"
    WAITING = "waiting"  # the pod before it under this name has not ended yet, or its devices are not known yet
    TERMINATING = "terminating"
    UNPLACED = "unplaced"  # runs in the shared pool: a kubelet admitted it, and there is no room for what it asks for
    PLACED = "placed"  # was unplaced, and has now what it asked for
    RELEASED = "released"
    ADOPTED = "adopted"  # it ran already, and its cgroups prove what it holds
    NOT_PROVEN = "not-proven"  # it ran already, and its cgroups prove nothing
    RESIZE_REQUESTED = "resize-requested"
    RESIZE_WITHDRAWN = "resize-withdrawn"
    RESIZE_DEFERRED = "resize-deferred"
    RESIZE_INFEASIBLE = "resize-infeasible"
    RESIZE_STARTED = "resize-started"
    RESIZE_COMPLETED = "resize-completed"
    RESIZE_ERROR = "resize-error"


@dataclass(frozen=True, slots=True)
class Decision:
    """One thing that happened to one pod."""

    event: DecisionKind
    pod: Pod
    # of a refusal, else for people; of a resize what is lacking or (RESIZE_STARTED) what let a deferred one in, a value of
    # kubelet_pod_deferred_accepted_resizes_total
    reason: str = ""
    message: str = ""  # of a resize: the text of the kubelet's event
    hint: str = ""
    before: Pod | None = None  # the pod of which other sizes were requested
    devices: PodDevices | None = None  # what the pod was known to have when it was placed


@dataclass(frozen=True, slots=True)
class Refused:
    """A pod that a source wants here and that was refused; it holds nothing."""

    pod: Pod
    reason: str
    message: str
    hint: str = ""
    # of the same pod before; this reason may be among them. At most one for each check and resource; they go with the pod.
    earlier_reasons: frozenset[str] = field(default=frozenset(), compare=False)

    def after(self, last: Refused | None) -> Refused:
        """This refusal, after the last one under this name: of the same pod, of another one, or None."""
        if last is None or last.pod.as_asked != self.pod.as_asked:
            return self
        return replace(self, earlier_reasons=last.earlier_reasons | {last.reason})

    @property
    def is_news(self) -> bool:
        """Whether this reason has to be logged.

        Reasons take turns while other pods come and go, and messages have amounts of others: that is shown, and no
        news.
        """
        return self.reason not in self.earlier_reasons


@dataclass(frozen=True, slots=True)
class DesiredPod:
    """A pod that a source wants here."""

    pod: Pod
    source: str = "manifests"
    fingerprint: str = ""  # of its manifest apart from cpu and memory; "" for other sources
    terminal: bool = False  # beside a kubelet: the pod has ended for good
    running: str = ""  # beside a kubelet: the last container, in the order in which they start, that runs
    controller: str = ""  # the kind of the owner that makes such pods anew; "" where there is none
    line: int = field(default=0, compare=False)  # of its manifest where the pod begins
    findings: tuple[LintFinding, ...] = field(default=(), compare=False)  # keys of its manifest that have no effect
    resize: Resize = NO_RESIZE  # beside a kubelet: the desired and actual sizes, as the pod's status has them
    phase: str = ""  # beside a kubelet: of the pod's status
    # beside a kubelet: containers ("" for the pod level) whose sizes in `pod` are desired and may not be allocated
    unconfirmed: tuple[str, ...] = ()
    restartable: tuple[str, ...] = ()  # beside a kubelet: containers that it starts again whatever their exit code
    running_containers: tuple[ContainerCgroup, ...] = ()  # beside a kubelet: by the pod's status
    bound: BoundPod = field(init=False, compare=False, repr=False)  # as every report lists it

    def __post_init__(self) -> None:
        object.__setattr__(self, "bound", BoundPod(self.pod.namespace, self.pod.name, self.phase))


@dataclass(frozen=True, slots=True)
class Scope:
    """The pods that a reconciliation has to look at; see `agent.policy.reconcile.steady`."""

    # managers, state, listed: the inputs for which it is valid
    managers: Managers
    state: State
    listed: Sequence[DesiredPod]
    wanted: Sequence[DesiredPod]  # a subsequence of `listed`
    uids: Sequence[str]  # a subsequence of `state.pods`

    @classmethod
    def whole(cls, managers: Managers, state: State, listed: Sequence[DesiredPod]) -> Scope:
        """The scope that skips no pod."""
        return cls(managers, state, listed, listed, list(state.pods))

    def is_for(self, managers: Managers, state: State, listed: Sequence[DesiredPod]) -> bool:
        """Whether it was computed from these very objects."""
        return self.managers is managers and self.state is state and self.listed is listed


@dataclass(frozen=True, slots=True)
class Observation:
    """What the agent sees outside its own state."""

    wanted: Sequence[DesiredPod] = ()  # what the sources want here, in their order
    silent_sources: frozenset[str] = frozenset()  # sources that could not be read: their pods count as still wanted
    alive: frozenset[ContainerKey] = frozenset()  # containers with tasks; those of pods in `ending` suffice
    fresh_uids: Sequence[str] = ()  # random, one for each pod without a UID
    now_seconds: float = 0.0  # Unix time
    hugepages: FreeHugepages | None = None  # what is really free; None: not looked at
    paused: bool = False  # nothing exclusive is given
    sources: frozenset[str] | None = None  # the names of all sources; None: every record's is among them
    # `alive` is what the kernel says: a pod that no source names is gone once nothing of it is alive
    cgroups_seen: bool = False
    devices: NodeDevices = NO_DEVICES  # those that a kubelet has given to pods
    over_queue: Mapping[str, str] = field(default_factory=dict)  # "namespace/name" -> why its queue lets it not grow
    scope: Scope | None = field(default=None, compare=False, repr=False)  # None: look at every pod


@dataclass(frozen=True, slots=True)
class Plan:
    """The next state, and why."""

    state: State
    refused: Mapping[str, Refused] = field(
        default_factory=dict
    )  # "namespace/name" -> a pod that is wanted and not here
    decisions: tuple[Decision, ...] = ()
    misaligned: Mapping[str, PodProblem] = field(default_factory=dict)  # UID -> why its devices are far from its CPUs
