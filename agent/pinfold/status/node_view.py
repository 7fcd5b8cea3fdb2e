"""Immutable snapshots (views) of the node for the local servers.

The reconcile loop publishes a new view after every change. Any thread may read the newest view.
"""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path

from pinfold.checkpoints.formats.evictions import encode_eviction
from pinfold.enforcement.rules.interference import NodeInterference
from pinfold.explain.rules.findings import Advice
from pinfold.explain.rules.queue_finding import QueuePreview
from pinfold.explain.rules.snapshot import NodeSnapshot
from pinfold.explain.rules.suspension import OBSERVING, without_allocations
from pinfold.explain.rules.waiting import WaitingPods
from pinfold.model.eviction import Eviction, StopEffect
from pinfold.model.occupancy import BoundPod, PendingPod
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, select_for_pods
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.state import Epoch, PodPhase, State
from pinfold.model.status_keys import Status
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.occupancy.rules.report import OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.pods.device_locality import locate_device
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.memorymanager.missing_memory import Pool
from pinfold.policies.memorymanager.widened import add_marks
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.preview import LocalWait
from pinfold.status.formats.status_json import encode_status
from pinfold.support.process.query_work import pause_or_stop
lazy from pinfold.explain.display.explanation import Explanation, explain, with_note, with_queue_history, with_warnings


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView(AgentRuntimeStatus):
    """An immutable snapshot of the node: the source of `pinfold status`, the status page, metrics and annotations."""

    state: State  # only what is in force; see `pinfold.daemon.publish.published_state`
    managers: Managers
    capacity: NodeCapacity
    rejected: Mapping[str, RejectedPod] = frozendict()  # by "namespace/name"
    pending: Mapping[str, PendingPod] = frozendict()  # the report's waiting pods, by UID
    waiting: WaitingPods | None = None  # brings the messages of `rejected` and `state` up to date
    evictions: tuple[Eviction, ...] = ()
    stop_effects: Mapping[str, StopEffect] = frozendict()  # as the last query or decision has read them
    preview_queues: Callable[[NodeView], QueuePreview | None] = lambda view: None  # may wait for an accountant
    describe_wait: Callable[[str], LocalWait | None] = field(default=lambda name: None, compare=False)
    # by UID: whether a Kubernetes pod will be evicted
    describe_eviction: Callable[[str], str] = field(default=lambda uid: "", compare=False)
    drift: tuple[str, ...] = ()  # recently reverted cgroup changes by other programs, one line each, newest last
    missing_memory: Mapping[Pool, int] = frozendict()  # allocated bytes that are taken
    follows_pods: bool = True  # False if `state` may have pods that have ended
    stall: str = ""  # why the agent decides on no pod now
    mispinned: int = 0  # cgroups that differed from the state after the last enforcement
    report_stamp: tuple[Epoch, int] | None = None  # epoch and generation of the occupancy report; None uses the state's
    failed_checks: int = 0  # how many of the first `problems` are failed health checks
    queue_label: str = QUEUE_LABEL
    read_hugepages: Callable[[], FreeHugepages | None] = lambda: None  # the kernel's counts change without a new view
    has_manifests: bool = True  # whether the agent reads a manifest directory
    root: Path = Path("/")  # contains the sys/ in which devices are looked up
    unfiltered: NodeView | None = field(default=None, compare=False)  # has the allocations that `suspension` hides

    @property
    def with_preview(self) -> NodeView:
        """The view for `status` and `explain`. If the agent only observes, it has allocations that are not in force."""
        return (self.unfiltered or self) if self.suspension is OBSERVING else self

    @property
    def advised_rejections(self) -> Mapping[str, RejectedPod]:
        """The rejections with their current messages and advice."""
        return self.rejected if self.waiting is None else self.waiting.advised

    @property
    def external_state(self) -> State:
        """The state for other programs. Only the node's own `status` and `explain` show force-deleted pods."""
        return self.state.without_deleted_pods()

    @property
    def marked_state(self) -> State:
        """The state with the marks that are not saved. No decision may use it."""
        return add_marks(self.state, self.widened)

    def list_problems(self) -> tuple[Problem, ...]:
        """Return the loop's problems, and the failures of the searches for advice that readers have run so far."""
        if self.waiting is None:
            return self.problems
        return self.problems + tuple(self.waiting.failures.values())

    def with_failed_checks(self, failed: tuple[Problem, ...]) -> NodeView:
        """Return the view with these results of the health checks, which can change while the loop is blocked."""
        problems = (*failed, *self.problems[self.failed_checks :])
        return replace(self, problems=problems, ready=not failed, failed_checks=len(failed))

    def status(self, *, pods: bool = True, interference: NodeInterference | None = None) -> Status:
        """Return the node's status in the format of `pinfold status -o json`.

        pods: whether to include the pods.
        """
        state, rejected = self.state, self.rejected
        advice = None
        if pods and self.waiting is not None:
            state, rejected = self.waiting.advised_state, self.waiting.advised
            if self.suspension is not None:  # the advice is for the saved state
                state = without_allocations(self.managers, state)
            advice = Advice(state, self.waiting.start_run().as_admission_node(), self.waiting.resize_hints)
        status = encode_status(
            state,
            self.managers,
            replace(self, problems=self.list_problems()),
            rejected.values(),
            advice=advice,
            interference=interference or NodeInterference(),
            pods=pods,
        )
        return {**status, "evictions": list(map(encode_eviction, self.evictions)), "drift": list(self.drift)}

    def take_snapshot(self, *, asks_queues: bool = True) -> NodeSnapshot:
        """Return the node as a new pod would find it. Every explanation of the agent starts here.

        asks_queues: whether to read the queues, which may wait for an accountant.
        """
        if (hugepages := self.read_hugepages()) is not None:
            running = [uid for uid, record in self.state.pods.items() if record.phase is PodPhase.RUNNING]
            hugepages = replace(hugepages, running=frozenset(running))
        return NodeSnapshot(
            managers=replace(self.managers, before_trial=pause_or_stop),  # a search ends when its client has gone
            capacity=self.capacity,
            state=(self.unfiltered or self).state,
            suspension=self.suspension,
            stall=self.stall,
            hugepages=hugepages,
            is_paused=self.paused,
            is_standalone=self.has_manifests or not self.capacity.has_kubelet,
            devices=self.devices,
            rejected=tuple(rejection for rejection in self.rejected.values() if rejection.claims_room),
            releasable=() if self.waiting is None else self.waiting.seen.releasable,
            queue_label=self.queue_label,
            queues=self.preview_queues(self) if asks_queues else None,
            locate_device=partial(locate_device, root=self.root),
        )

    def explain(self, pod: Pod) -> Explanation:
        """Explain why a pod was admitted or rejected."""
        notes = self.verification.enforcement_notes(pod, paused=self.paused, released=self.released)
        name = pod.namespaced_name
        warnings = [problem for problem in select_for_pods(self.problems, [name]) if problem not in notes]
        stops = self.stop_effects.get(pod.uid, StopEffect()).describe()
        node = self.take_snapshot(asks_queues=pod.uid not in self.state.pods or name in self.rejected)
        if self.waiting is not None:
            node = replace(node, state=self.waiting.shown_state)
        found = explain(node, pod, facts=self, enforcement=(*notes, *stops), rejection=self.rejected.get(name))
        return with_queue_history(
            with_note(with_warnings(found, warnings), self.describe_eviction(pod.uid)),
            self.rejected.get(name),
            [each for each in self.evictions if name in (each.pod, each.reclaimer)],
        )

    def build_report(
        self, maker: OccupancyMaker, now_seconds: float, bound_pods: tuple[BoundPod, ...] | None = None
    ) -> Occupancy:
        """Build the occupancy report for this snapshot of the node."""
        report = maker.report(
            self.external_state,
            self.managers,
            self.capacity,
            now_seconds,
            pinning=self.pinning,
            bound=bound_pods,
            devices=self.devices,
            hugepages=self.hugepages,
            widened=self.widened,
        )
        epoch, generation = self.report_stamp or self.state.stamp
        return replace(report, epoch=epoch, generation=generation, pending=self.pending)

    def has_same_report_as(self, other: NodeView) -> bool:
        """Return whether both snapshots would produce the same occupancy report, apart from its epoch and generation."""
        return (
            self.state is other.state
            and self.managers is other.managers
            and self.capacity is other.capacity
            and (self.devices is other.devices or self.devices == other.devices)
            and (self.pinning, self.hugepages, self.pending) == (other.pinning, other.hugepages, other.pending)
            and self.widened == other.widened
        )

    def is_same_as(self, other: NodeView) -> bool:
        """Return whether two node snapshots are equal. For speed, large fields are compared by object identity."""
        if self.unfiltered is not None and not self.unfiltered.is_same_as(other.unfiltered or other):
            return False
        pairs = ((getattr(self, name), getattr(other, name)) for name in _SMALL_FIELDS)
        return self.has_same_report_as(other) and all(own is theirs or own == theirs for own, theirs in pairs)


_LARGE_FIELDS = ("state", "managers", "capacity")
_SMALL_FIELDS = [member.name for member in fields(NodeView) if member.compare and member.name not in _LARGE_FIELDS]


def find_pod(view: NodeView, name: str) -> Pod | None:
    """Return the admitted or rejected pod with this "namespace/name"; None if there is none."""
    if name in view.rejected:
        return view.rejected[name].pod
    return next((each.pod for each in view.state.pods.values() if each.pod.namespaced_name == name), None)


class NodeSnapshots:
    """Stores the newest snapshot of the node. One thread calls `publish`; any thread may call the other methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._view: NodeView | None = None
        self._number = 0
        self._listeners: list[Callable[[NodeView], None]] = []

    def publish(self, view: NodeView) -> None:
        """Store a node snapshot and notify the listeners. Does nothing if the snapshot equals the previous one."""
        with self._lock:
            if self._view is not None and view.is_same_as(self._view):
                return
            self._view = view
            self._number += 1
            listeners = tuple(self._listeners)
        for listener in listeners:
            listener(view)

    def read(self) -> tuple[int, NodeView]:
        """Return the sequence number and the newest node snapshot. Raises LookupError if none has been published yet."""
        with self._lock:
            if self._view is None:
                raise LookupError("no node snapshot has been published yet")
            return self._number, self._view

    def describe_wait(self, name: str) -> LocalWait | None:
        """Return the reclaim for a waiting pod in the newest snapshot, by its "namespace/name"."""
        with self._lock:
            view = self._view
        return None if view is None else view.describe_wait(name)

    def list_evictions(self) -> tuple[Eviction, ...]:
        """Return the evictions in the newest snapshot."""
        with self._lock:
            return () if self._view is None else self._view.evictions

    def add_listener(self, listener: Callable[[NodeView], None]) -> None:
        """Register a callback for new node snapshots. The callback runs in the publisher's thread and must not block."""
        with self._lock:
            self._listeners.append(listener)
