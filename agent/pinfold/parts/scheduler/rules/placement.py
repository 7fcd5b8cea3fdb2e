"""The scheduler extender's view of the cluster, and its answers. ../cluster.py feeds it, and serializes the calls.

A preemption is allowed only if the pod is then certain to fit: after the node's waiting resizes and unplaced pods, and whichever
devices the kubelet chooses. No other victims are tried. If the pod was already nominated for a node, kube-scheduler keeps that
node's free CPUs for it meanwhile. On a node that publishes only totals, nothing is preempted, and only a report frees room.

The chart's backoff of 15 to 120 s lets new pods go before a backlog, unless trying the backlog takes longer. A pod waits for the
whole backoff only after an error, such as a try while the extender is down, or while the scheduler is never idle. Among pods that
have waited, priority decides only for the nodes that the extender has rejected.

Very large nodes cannot publish all details. The extender preempts no pod on a node with more than about 1,000 pinned pods. A
node with hundreds of device resources can exceed the size limit of its annotations, and then gets no pinned pods.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cache, partial
from itertools import count, islice
from math import inf

from pinfold.errors import BadInputError
from pinfold.model.occupancy import ALLOCATION_DETAILS
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, decode_allocations
from pinfold.occupancy.annotations.status import AgentMode
from pinfold.occupancy.cluster.estimate import get_admission_inputs
from pinfold.occupancy.cluster.nodes import (
    AGENT_LABEL,
    FOREIGN_OBJECT,
    AgentHealth,
    AgentPod,
    Fleet,
    PublishedTopology,
    decode_object_name,
    decode_published_topology,
    index_agent_pods_by_node,
)
from pinfold.parts.scheduler.rules.forecast import Change, Forecast, Report, Stage, WatchedPod
from pinfold.parts.scheduler.rules.pending import (
    Choice,
    Demand,
    Rejection,
    UnscheduledPod,
    decode_pending_pod,
    find_daemon_node,
    list_orders,
)
from pinfold.parts.scheduler.rules.preemptions import Preemptions, Victims
from pinfold.parts.scheduler.rules.ranking import Strategy, Usage, choose_strategy, rank
from pinfold.parts.scheduler.rules.room import Verdict
from pinfold.parts.scheduler.rules.shapes import Shape, decode_shape, needs_key
from pinfold.pods.formats.node_pods import MIRROR
from pinfold.pods.formats.pods import JSONObject
from pinfold.reconcile.start_waits import may_choose_to_share
from pinfold.support.parsing.fields import Field

SCHEDULER_NAME = "pinfold"
MAX_FEASIBLE = 50  # `filter` stops after this many nodes that can pin the pod, because an admission takes about 0.3 ms
MAX_SCORE = 10  # MaxExtenderPriority of the extender API
UNREPORTED_SECONDS = 30.0  # how long an event is expected to reach the watch and the node's report
SEE_NODES = "(see `kubectl pinfold nodes`)"
UNREADABLE = "pinfold: the agent's report cannot be read (see the extender's log)"
NO_REPORT = f"pinfold: the agent publishes no report {SEE_NODES}"
BINDING_VOLUMES = "pinfold: the room is kept for a pod whose volumes are being bound (wait up to ten minutes)"
HIGHER_PRIORITY = "pinfold: the room is kept for a pod of higher priority (wait)"
PRIORITY_SECONDS = 10.0  # how long a woken pod keeps its room from pods of lower priority
VOLUME_SECONDS = 630.0  # the scheduler waits up to ten minutes for a volume
DEMAND_SECONDS = 60.0  # a pod that is pending for longer, and not because of the extender, does not wait for CPUs
_REPEAT_SECONDS = 8.0  # less than the chart's podInitialBackoffSeconds
_MAX_ORDERS = 6  # in which the pods that wait for volumes can arrive on a node
_MAX_RIVALS = 8  # pods of higher priority for which a node keeps room
_RETRY_SECONDS = 600.0  # the scheduler retries every pending pod within five minutes
_CACHED_VERDICTS = 16  # per node
_PASSED = Verdict()


@dataclass(slots=True)
class _Node:
    bit: int  # its bit in a set of nodes
    published: PublishedTopology | None = None  # without the parts that `report` has
    report: Report | None = None
    report_hash: int = 0
    agents: dict[str, tuple[AgentPod, float]] = field(default_factory=dict)  # by UID, with the Unix time of its start
    unavailable: str = ""  # why it can pin no pod
    pods: dict[str, WatchedPod] = field(default_factory=dict)
    preemptors: dict[str, UnscheduledPod] = field(default_factory=dict)
    chosen: dict[str, UnscheduledPod] = field(default_factory=dict)  # pods with a `Choice` that includes this node
    recheck_at: float = inf
    kept_until: float = -inf  # a `Rejection` may have its bit until then
    forecast: Forecast | None = None
    cpus: int = 0  # exclusive CPUs, free or not; valid while there is a forecast
    free_cpus: int = 0
    numa_cpus: int = 0  # those of its largest NUMA node
    verdicts: dict[Shape, Verdict] = field(default_factory=dict)
    orders: dict[tuple[Shape, ...], bool] = field(default_factory=dict)  # whether the last pod fits after the others


class PodPlacer:
    """The nodes' reports and pods. All times are Unix times. Not thread-safe.

    agent_namespace: the namespace of the agents' pods; "" for any.
    """

    def __init__(self, agent_namespace: str = "") -> None:
        self._agent_namespace = agent_namespace
        self._nodes: dict[str, _Node] = {}
        self._spare_bits: list[int] = []
        self._events = count(1)
        self.released_at = -inf  # when a Guaranteed pod last ended
        self._node_of: dict[str, str] = {}  # by UID: the node on which a pod is bound or nominated
        self._rejected: dict[str, Rejection] = {}  # by UID
        self._with_room: list[Rejection] = []  # those that fit now, highest priority first
        self._choices: dict[str, Choice] = {}  # by UID
        self._demands: dict[str, Demand] = {}  # by UID
        self._untried: set[str] = set()  # the UIDs of the pods, of any QoS class, that no scheduler has tried yet
        self._strategy = (
            Strategy.SPREAD
        )  # that of the last `filter`; the scheduler scores a pod before it filters the next
        self._missed: dict[str, UnscheduledPod] = {}  # by UID: pods that an earlier process may have rejected
        self._preemptions: Preemptions[UnscheduledPod] = Preemptions()
        self._changed: set[str] = set()  # the nodes on which a rejected pod may fit now
        self._unfinished: set[str] = set()  # changed nodes on which only the first rejected pods have been checked

    @property
    def report_names(self) -> set[str]:
        return {name for name, node in self._nodes.items() if node.published is not None}

    @property
    def pod_uids(self) -> set[str]:
        """The pods that the watch has shown, as far as they matter."""
        assumed = (uid for node in self._nodes.values() for uid, each in node.pods.items() if not each.is_listed)
        return {*self._node_of, *self._rejected, *self._choices, *self._demands, *self._untried}.difference(assumed)

    @property
    def rejected_count(self) -> int:
        return sum(not each.is_woken for each in self._rejected.values())

    @property
    def has_pods_to_check(self) -> bool:
        return bool(self._changed or self._unfinished or self._missed or self._find_unwoken())

    @property
    def unconfirmed_pods(self) -> list[UnscheduledPod]:
        """The pods that have passed `filter`, and whose claims may name the chosen node."""
        return [each.pod for each in self._choices.values() if not each.is_confirmed]

    def count_nodes(self) -> Mapping[str, int]:
        """Return the number of nodes with an agent, by state."""
        counts = dict.fromkeys(("exact", "estimated", "unavailable"), 0)
        for node in self._nodes.values():
            if node.unavailable:
                counts["unavailable"] += 1
            elif node.report is not None:
                counts["estimated" if node.report.allocations is None else "exact"] += 1
        return counts

    def _get_node(self, name: str) -> _Node:
        if name not in self._nodes:
            self._nodes[name] = _Node(self._spare_bits.pop() if self._spare_bits else len(self._nodes))
        return self._nodes[name]

    def _invalidate(self, name: str) -> None:
        node = self._nodes[name]
        node.forecast = None
        node.verdicts.clear()
        node.orders.clear()
        self._mark_changed([name])

    def _mark_changed(self, names: Iterable[str]) -> None:
        if self._rejected:
            self._changed.update(names)

    def put_report(self, document: JSONObject, now: float) -> str:
        """Apply a NodeResourceTopology object. Return why it cannot be read, if that is new. Raises FieldError without a name."""
        name, published = decode_object_name(document), decode_published_topology(document)
        if published.error == FOREIGN_OBJECT:
            self.remove_report(name, now)
            return ""
        node = self._get_node(name)
        before = node.published.error if node.published is not None else ""
        try:
            if not published.error:
                self._read_report(name, published, Field(document)["metadata"].get("annotations"), now)
        except BadInputError as error:
            published = replace(published, error=str(error))
        node.published = replace(published, zones={}, admission="", details="")
        self._check_health(name, now)
        return published.error if published.error != before else ""

    def _read_report(self, name: str, published: PublishedTopology, annotations: Field, now: float) -> None:
        node = self._nodes[name]
        allocations, details = (annotations.get(key).text() for key in (ALLOCATIONS, ALLOCATION_DETAILS))
        if (digest := hash((published.admission, allocations, details, str(published.zones)))) == node.report_hash:
            return  # a heartbeat
        inputs = get_admission_inputs(published)[0]
        report = Report(
            inputs,
            decode_allocations(allocations) if allocations else None,
            needs_key(inputs.managers),
            decode_allocation_details(details) if allocations and details else None,
        )
        for uid in node.report.uids - report.uids if node.report and report.allocations is not None else ():
            if (pod := node.pods.get(uid)) is not None and (pod.is_ending or pod.stage is Stage.ENDED):
                node.pods[uid] = replace(pod, stage=Stage.RELEASED, expires=now + UNREPORTED_SECONDS)
        node.report, node.report_hash = report, digest
        self._invalidate(name)

    def remove_report(self, name: str, now: float) -> None:
        """Forget a node's NodeResourceTopology object."""
        if (node := self._nodes.get(name)) is not None:
            node.published, node.report, node.report_hash = None, None, 0
            self._invalidate(name)
            self._check_health(name, now)

    def _check_health(self, name: str, now: float) -> None:
        node = self._nodes[name]
        if (reason := _find_unavailability(name, node, now)) != node.unavailable:
            node.unavailable = reason
            self._invalidate(name)
        heartbeat = node.published.heartbeat if node.published is not None else None
        edges = (
            () if heartbeat is None else (heartbeat.unix_seconds + sign * heartbeat.max_age_seconds for sign in (-1, 1))
        )
        node.recheck_at = min(
            (*(each for each in edges if each >= now), *(each.expires for each in node.pods.values()), inf)
        )

    def put_pod(self, document: JSONObject, now: float, *, is_deleted: bool = False, is_initial: bool = False) -> None:
        """Apply a pod from a list or a watch. Raises BadInputError.

        is_initial: the pod is from the first list, so its binding is not recent, and its rejection was not seen.
        """
        root = Field(document)
        metadata, spec, status = root["metadata"], root["spec"], root.get("status")
        uid, name = metadata["uid"].text(), spec.get("nodeName").text()
        if name or is_deleted or status.get("conditions").value:
            self._untried.discard(uid)
        else:
            self._untried.add(uid)
        has_agent_label = metadata.get("labels").get(AGENT_LABEL[0]).value == AGENT_LABEL[1]
        is_agent = has_agent_label and self._agent_namespace in ("", metadata.get("namespace").text())
        if is_agent and (target := name or find_daemon_node(spec)):
            self._put_agent_pod(target, uid, document, now, is_deleted=is_deleted)
            return
        if (shape := decode_shape(document, or_devices=bool(name))) is None or MIRROR in metadata.get("annotations"):
            return  # the UID of a static pod differs from its mirror's, and its allocation is in the report
        if not name:
            self._put_pending_pod(uid, document, now, is_deleted=is_deleted, is_initial=is_initial)
            return
        self._forget_pending_pod(uid)
        if self._node_of.get(uid, name) != name:
            self.forget_binding(uid)
        node, is_finished = self._get_node(name), status.get("phase").value in ("Succeeded", "Failed")
        before = node.pods.get(uid)
        if before is None and (is_finished or is_deleted):
            return
        soon = now + UNREPORTED_SECONDS
        if before is not None and before.stage in (Stage.ENDED, Stage.RELEASED):
            return
        pod = before or WatchedPod(shape, next(self._events))
        if before is None and not is_initial:
            pod = replace(pod, change=Change.BOUND, expires=soon)
        if shape.pod != pod.shape.pod:
            pod = replace(pod, shape=shape, change=Change.RESIZED, expires=soon)
        if is_finished or is_deleted:
            # The containers of a force-deleted pod can still run. Its room is free once the report says so.
            runs = any(each.get("state").get("running").present for each in status.get("containerStatuses").elements())
            pod = replace(pod, stage=Stage.DELETED if runs and not is_finished else Stage.ENDED, expires=soon)
            self.released_at = now if pod.stage is Stage.ENDED else self.released_at
        else:
            pod = replace(pod, stage=Stage.TERMINATING if metadata.get("deletionTimestamp").present else Stage.BOUND)
        self._store_pod(name, uid, pod)

    def _store_pod(self, name: str, uid: str, pod: WatchedPod) -> None:
        node = self._nodes[name]
        if pod != node.pods.get(uid):
            node.pods[uid], self._node_of[uid], node.recheck_at = pod, name, min(node.recheck_at, pod.expires)
            self._invalidate(name)

    def _put_agent_pod(self, name: str, uid: str, document: JSONObject, now: float, *, is_deleted: bool) -> None:
        node = self._get_node(name)
        if is_deleted or (pod := next(iter(index_agent_pods_by_node([document]).values()), None)) is None:
            node.agents.pop(uid, None)
            self._node_of.pop(uid, None)
        else:
            node.agents[uid], self._node_of[uid] = (pod, _find_start_time(Field(document))), name
        self._check_health(name, now)

    def _put_pending_pod(
        self, uid: str, document: JSONObject, now: float, *, is_deleted: bool, is_initial: bool
    ) -> None:
        root, pod = Field(document), decode_pending_pod(document)
        assert pod is not None
        if is_deleted:
            self._forget_pending_pod(uid)
            return
        if uid not in self._demands and uid not in self._node_of and not root["spec"].get("schedulingGates").value:
            self._demands[uid] = Demand(pod.pool, pod.exclusive_cpus, now)
        if is_initial and root["spec"].get("schedulerName").value == SCHEDULER_NAME:
            self._missed[uid] = pod
        nominated, before = root.get("status").get("nominatedNodeName").text(), self._node_of.get(uid, "")
        if nominated == before or (before and uid in self._nodes[before].pods):
            return
        if not nominated and self._preemptions.victims_of(uid):
            return  # the scheduler drops a nomination if a retry finds no victims, also while the room is on the way
        self._forget_nomination(uid)
        if nominated:
            self._get_node(nominated).preemptors[uid], self._node_of[uid] = pod, nominated

    def _forget_pending_pod(self, uid: str) -> None:
        self._forget_rejection(uid)
        self._missed.pop(uid, None)
        self._demands.pop(uid, None)
        self._preemptions.forget(uid)
        self._forget_nomination(uid)
        self.forget_choice(uid)

    def _forget_rejection(self, uid: str) -> None:
        if (found := self._rejected.pop(uid, None)) is not None and found.rooms:
            self._with_room = [each for each in self._with_room if each is not found]
            self._mark_changed(found.rooms)

    def _store_choice(self, choice: Choice) -> None:
        self._choices[choice.pod.uid] = choice
        for name in choice.nodes:
            self._nodes[name].chosen[choice.pod.uid] = choice.pod
        self._mark_changed(name for each in self._with_room for name in each.rooms & choice.nodes)

    def forget_choice(self, uid: str) -> None:
        """Stop keeping room for a pod that has waited for its volumes."""
        if (choice := self._choices.pop(uid, None)) is not None:
            for name in choice.nodes:
                del self._nodes[name].chosen[uid]
            self._mark_changed(choice.nodes)

    def confirm_choice(self, pod: UnscheduledPod, name: str, now: float) -> None:
        """Keep room for one of the `unconfirmed_pods` only on the node that its claim names."""
        if (choice := self._choices.get(pod.uid)) is not None and choice.pod is pod:
            self.forget_choice(pod.uid)
            self._store_choice(Choice(pod, choice.nodes & {name}, now + VOLUME_SECONDS, is_confirmed=True))

    def _forget_nomination(self, uid: str) -> None:
        if (name := self._node_of.get(uid)) and self._nodes[name].preemptors.pop(uid, None):
            del self._node_of[uid]
            self._invalidate(name)

    def remove_pod(self, uid: str, now: float) -> None:
        """Forget a pod that is missing from a new list. Its room is free once the report says so."""
        self._forget_pending_pod(uid)
        self._untried.discard(uid)
        if name := self._node_of.pop(uid, ""):
            self._nodes[name].pods.pop(uid, None)
            self._nodes[name].agents.pop(uid, None)
            self._invalidate(name)
            self._check_health(name, now)

    def assume_binding(self, pod: UnscheduledPod, name: str, now: float) -> None:
        """Count a pod as bound until the watch shows it."""
        self._forget_pending_pod(pod.uid)
        self.forget_binding(pod.uid)
        if pod.uid not in self._node_of:
            self._get_node(name)
            self._store_pod(name, pod.uid, self._assume(pod.shape, now + UNREPORTED_SECONDS))

    def _assume(self, shape: Shape, expires: float) -> WatchedPod:
        return WatchedPod(shape, next(self._events), Stage.ASSUMED, Change.BOUND, expires)

    def forget_binding(self, uid: str) -> None:
        """Undo `assume_binding`, unless the watch has shown the binding."""
        name = self._node_of.get(uid, "")
        if name and (pod := self._nodes[name].pods.get(uid)) and pod.stage is Stage.ASSUMED:
            del self._nodes[name].pods[uid], self._node_of[uid]
            self._invalidate(name)

    def expire(self, now: float) -> None:
        """Apply the passage of time: to heartbeats, and to events that no report has shown."""
        self._missed |= self._preemptions.pop_due(now)
        for each in list(self._rejected.values()):
            if each.is_woken:
                each.expires = min(each.expires, now + PRIORITY_SECONDS)
            if each.expires <= now:
                self._forget_rejection(each.pod.uid)
        for uid in [uid for uid, choice in self._choices.items() if choice.expires < now]:
            self.forget_choice(uid)
        self._find_rooms()
        for name, node in list(self._nodes.items()):
            if node.recheck_at < now:
                for uid, pod in [each for each in node.pods.items() if each[1].expires < now]:
                    if pod.is_listed:
                        self._store_pod(name, uid, replace(pod, change=Change.NONE, expires=inf))
                    else:
                        del node.pods[uid], self._node_of[uid]
                        self._invalidate(name)
                self._check_health(name, now)
            is_used = node.pods or node.agents or node.preemptors or node.chosen or node.kept_until > now
            if node.published is None and not is_used:
                self._spare_bits.append(self._nodes.pop(name).bit)

    def _forecast(self, node: _Node) -> Forecast:
        assert node.report is not None
        if node.forecast is None:
            node.forecast, manager = Forecast(node.report, node.pods), node.report.inputs.managers.cpu
            cpus = manager.allocatable.mask if manager is not None else 0
            sizes = [
                (cpus & each).bit_count() for each in node.report.inputs.managers.machine.topology.numa_masks.values()
            ]
            node.cpus, node.numa_cpus = sum(sizes), max(sizes, default=0)
            node.free_cpus = sum(each.cpus for each in node.forecast.room)
        return node.forecast

    def _estimate(self, pod: UnscheduledPod, node: _Node | None) -> Verdict:
        """Judge a node without running an admission."""
        if node is None or node.report is None:
            # A node gets its label before it gets its agent.
            reason = (node.unavailable if node is not None else "") or (NO_REPORT if pod.selects_agents else "")
            return Verdict(pod.invalid_preference or reason) if reason and pod.exclusive_cpus else _PASSED
        if (needed := node.report.needs_of(pod.shape)) is None:
            return _PASSED
        if pod.invalid_preference and needed.total.cpus:  # waiting for room would not help
            return Verdict(pod.invalid_preference)
        return (
            Verdict(node.unavailable) if node.unavailable else (node.forecast or self._forecast(node)).estimate(needed)
        )

    def _admit(self, pod: UnscheduledPod, node: _Node) -> Verdict:
        if preemptors := _preemptors_before(pod, node):
            return self._forecast(node).check(pod.shape, preemptors)
        return self._admit_shape(pod.shape, node)

    def _admit_shape(self, shape: Shape, node: _Node) -> Verdict:
        if shape not in node.verdicts:
            if len(node.verdicts) >= _CACHED_VERDICTS:
                node.verdicts.clear()
            node.verdicts[shape] = self._forecast(node).check(shape)
        return node.verdicts[shape]

    def _admit_beside_waiting_pods(self, pod: UnscheduledPod, name: str) -> Verdict:
        """As `_admit`, but leave their room to the pods that wait for volumes, and to woken pods of higher priority."""
        node = self._nodes[name]
        if (verdict := self._admit(pod, node)).reason or pod.uid in node.chosen:
            return verdict
        if node.chosen and not self._fits_beside_chosen_pods(pod, node):
            return Verdict(BINDING_VOLUMES)
        rivals = (each.pod.shape for each in self._with_room if each.pod.priority > pod.priority and name in each.rooms)
        if (shapes := list(islice(rivals, _MAX_RIVALS))) and self._forecast(node).check(pod.shape, shapes).reason:
            return Verdict(HIGHER_PRIORITY)
        return verdict

    def _fits_beside_chosen_pods(self, pod: UnscheduledPod, node: _Node) -> bool:
        """Return whether all of them fit, whichever volumes are ready first. A pod without volumes is bound at once."""
        if not (
            shapes := [each.shape for each in node.chosen.values() if not self._admit_shape(each.shape, node).reason]
        ):
            return True
        first, rest = ((), [*shapes, pod.shape]) if pod.claims else ((pod.shape,), shapes)
        orders = list(islice(list_orders(rest), _MAX_ORDERS + 1))
        return len(orders) <= _MAX_ORDERS and all(self._fits_in_order((*first, *each), node) for each in orders)

    def _fits_in_order(self, shapes: tuple[Shape, ...], node: _Node) -> bool:
        assert node.report is not None
        if shapes not in node.orders:
            if len(node.orders) >= _CACHED_VERDICTS:
                node.orders.clear()
            earlier = {f"chosen-{index}": self._assume(each, inf) for index, each in enumerate(shapes[:-1])}
            node.orders[shapes] = not Forecast(node.report, node.pods | earlier).check(shapes[-1]).reason
        return node.orders[shapes]

    def check(self, pod: UnscheduledPod, name: str) -> Verdict:
        """Return whether a node can pin a pod. A node passes if the pod gets no allocation there, or may do without."""
        node = self._nodes.get(name)
        estimate = _PASSED if _may_share(pod, node) else self._estimate(pod, node)
        return estimate if estimate.reason or estimate.waste is None else self._admit_beside_waiting_pods(pod, name)

    def has_agent(self, name: str) -> bool:
        """Return whether a node has an agent's report or pod."""
        return (node := self._nodes.get(name)) is not None and (node.published is not None or bool(node.agents))

    def _measure(self, names: Iterable[str]) -> Usage:
        total = free = largest = 0
        for node in map(self._nodes.get, names):
            if node is not None and node.report is not None and not node.unavailable:
                if node.forecast is None:
                    self._forecast(node)
                total, free = total + node.cpus, free + node.free_cpus
                if node.numa_cpus > largest:
                    largest = node.numa_cpus
        return Usage(total, total - free, largest)

    def _choose_strategy(self, pod: UnscheduledPod, names: Sequence[str], now: float) -> Strategy:
        pending = (
            each.cpus
            for uid, each in self._demands.items()
            if each.pool == pod.pool and uid != pod.uid and (now - each.since < DEMAND_SECONDS or uid in self._rejected)
        )
        return choose_strategy(self._measure(names), pending, lambda: self._measure(self._nodes))

    def _sort(self, wastes: Mapping[str, int], strategy: Strategy) -> list[str]:
        """Return these nodes with the best first. Of equal ones, the scheduler prefers the emptiest."""
        rank_of, nodes = cache(partial(rank, strategy)), self._nodes
        return sorted(wastes, key=lambda name: (rank_of(wastes[name]), -nodes[name].free_cpus))

    def filter(self, pod: UnscheduledPod, names: Sequence[str], now: float) -> tuple[list[str], dict[str, str]]:
        """Return the nodes that pass, and the reasons of those that fail. The nodes that rank best are tried first."""
        self.forget_binding(pod.uid)  # from an attempt that timed out
        self.forget_choice(pod.uid)
        self._find_rooms()
        passed, failed, wastes = [], {}, {}
        for name in names:
            node = self._nodes.get(name)
            reason, waste = _PASSED if _may_share(pod, node) else self._estimate(pod, node)
            if reason:
                failed[name] = reason
            elif waste is None:
                passed.append(name)
            else:
                wastes[name] = waste
        pinning = []
        if wastes:
            self._strategy = self._choose_strategy(pod, names, now)
        for name in self._sort(wastes, self._strategy):
            if reason := self._admit_beside_waiting_pods(pod, name).reason:
                failed[name] = reason
            else:
                pinning.append(name)
                if len(pinning) == MAX_FEASIBLE:
                    break
        if not passed and not pinning:
            self._reject(pod, failed, now)
        elif pod.claims and pinning:
            self._forget_rejection(pod.uid)
            self._store_choice(Choice(pod, frozenset(pinning), now + UNREPORTED_SECONDS))
        elif (rejection := self._rejected.get(pod.uid)) is not None:
            rejection.is_woken = True  # it keeps its precedence until it is bound
        return passed + pinning, failed

    def _reject(self, pod: UnscheduledPod, names: Collection[str], now: float) -> None:
        self._forget_rejection(pod.uid)
        bits, expires = 0, now + _RETRY_SECONDS
        for node in map(self._get_node, names):
            bits, node.kept_until = bits | 1 << node.bit, expires
        self._rejected[pod.uid] = Rejection(pod, bits, now, expires)

    def is_idle_retry(self, pod: UnscheduledPod, now: float) -> bool:
        """Return whether the scheduler repeats an attempt before its backoff has ended, while no pod is known to have room."""
        before, since = self._rejected.get(pod.uid), now - _REPEAT_SECONDS
        return before is not None and self.released_at < since < before.time and not (self._untried or self._with_room)

    def score(self, pod: UnscheduledPod, names: Sequence[str]) -> dict[str, int]:
        """Score the nodes: MAX_SCORE for those that rank best. Nodes on which the pod is not pinned are omitted."""
        strategy = self._strategy
        estimates = ((self._estimate(pod, self._nodes.get(name)), name) for name in names)
        likely = self._sort({name: each.waste for each, name in estimates if each.waste is not None}, strategy)
        verdicts = ((self._admit(pod, self._nodes[name]), name) for name in likely[:MAX_FEASIBLE])
        keys = {name: rank(strategy, each.waste) for each, name in verdicts if each.waste is not None}
        places = {key: place for place, key in enumerate(sorted(set(keys.values())))}
        return {name: max(MAX_SCORE - places[key], 1) for name, key in keys.items()}

    def is_worth_preempting(self, pod: UnscheduledPod, name: str, victims: Collection[str]) -> bool:
        """Return whether a pod will pass on a node once these pods, given by UID, have ended."""
        node = self._nodes.get(name)
        if node is None or _may_share(pod, node) or self._estimate(pod, node) is _PASSED:
            return True
        earlier = [each.shape for uid, each in node.chosen.items() if uid not in (pod.uid, *node.preemptors)]
        return not node.unavailable and self._forecast(node).fits_without(
            victims, pod.shape, [*earlier, *_preemptors_before(pod, node)]
        )

    def awaits_room(self, pod: UnscheduledPod, nominated: str, now: float, proposed: Collection[str] = ()) -> bool:
        """Return whether an earlier preemption is about to make room for a pod.

        nominated: the pod's nominated node, as the scheduler sees it.
        proposed: the nodes on which the scheduler still finds victims.
        """
        allowed, nominated = self._preemptions.victims_of(pod.uid), nominated or self._node_of.get(pod.uid, "")
        for name in [nominated] if nominated in allowed else [nominated, *allowed]:
            if (node := self._nodes.get(name)) is None or node.report is None or node.unavailable:
                continue
            forecast, victims = self._forecast(node), allowed.get(name, ())
            is_ending = forecast.is_ending(victims) or (name == nominated and forecast.has_ending_pods)
            has_begun = is_ending or (name in allowed and (name == nominated or name not in proposed))
            if has_begun and (forecast.awaits_report or self.is_worth_preempting(pod, name, victims)):
                if is_ending:
                    self._preemptions.allow(pod.uid, pod, {name: victims}, now)
                return True
        return False

    def select_victims(self, pod: UnscheduledPod, nominated: str, proposed: Victims, now: float) -> Victims:
        """Return those of the scheduler's proposals that make room; none while the pod awaits room. See `awaits_room`."""
        if self.awaits_room(pod, nominated, now, proposed):
            self._preemptions.postpone(pod.uid, pod, now)
            return {}
        if kept := {
            name: uids for name, uids in proposed.items() if uids and self.is_worth_preempting(pod, name, uids)
        }:
            self._preemptions.allow(pod.uid, pod, kept, now)
        elif any(node and node.forecast and node.forecast.awaits_report for node in map(self._nodes.get, proposed)):
            self._preemptions.postpone(pod.uid, pod, now)
        return kept

    def pop_pod_with_room(self) -> UnscheduledPod | None:
        """Return a pod that all nodes had rejected and that fits now, highest priority first."""
        if self._missed:
            return self._missed.popitem()[1]
        self._find_rooms()
        if (found := self._find_unwoken()) is None:
            return None
        found.is_woken = True
        return found.pod

    def _find_unwoken(self) -> Rejection | None:
        return next((each for each in self._with_room if not each.is_woken), None)

    def _find_rooms(self) -> None:
        """Check the rejected pods on the nodes that have changed. Most of a backlog can wait until the first pods are woken."""
        if not self._changed and (not self._unfinished or self._find_unwoken()):
            return
        changed, unchecked, unwoken = self._changed, self._changed | self._unfinished, 0
        self._changed, self._with_room = set(), []
        results: dict[object, set[str]] = {}  # for equal pods
        for each in sorted(self._rejected.values(), key=lambda each: -each.pod.priority):
            pod, names = each.pod, changed if each.rooms else unchecked
            if each.rooms or unwoken < _MAX_RIVALS:
                traits = pod.shape, pod.priority, pod.selects_agents, bool(pod.claims), self._node_of.get(pod.uid)
                if (key := (*traits, each.nodes, names is changed)) not in results:
                    results[key] = self._list_rooms(each, names)
                each.rooms = (each.rooms - changed) | results[key]
            if each.rooms:
                self._with_room.append(each)
                unwoken += not each.is_woken
        self._unfinished = unchecked if unwoken >= _MAX_RIVALS else set()

    def _list_rooms(self, rejection: Rejection, names: Iterable[str]) -> set[str]:
        rejecting = (name for name in names if (node := self._nodes.get(name)) and rejection.nodes >> node.bit & 1)
        return set(islice((name for name in rejecting if not self.check(rejection.pod, name).reason), MAX_FEASIBLE))


def _may_share(pod: UnscheduledPod, node: _Node | None) -> bool:
    """Return whether the pod's annotation lets it start on this node without an allocation."""
    return pod.may_share and (node is None or node.report is None or may_choose_to_share(node.report.inputs.managers))


def _preemptors_before(pod: UnscheduledPod, node: _Node) -> list[Shape]:
    """Return the other pods that are nominated for the node, unless their priority is lower, as the scheduler does."""
    return [each.shape for each in node.preemptors.values() if each.uid != pod.uid and each.priority >= pod.priority]


def _find_start_time(agent_pod: Field) -> float:
    states = (each.get("state").get("running") for each in agent_pod.get("status").get("containerStatuses").elements())
    try:
        return max(datetime.fromisoformat(each.get("startedAt").text()).timestamp() for each in states)
    except ValueError:  # it is not running
        return inf


def _find_unavailability(name: str, node: _Node, now: float) -> str:
    """Return why the node's agent can pin no pod; "" if it can, or if the node has no agent."""
    published = node.published
    if published is not None and published.error:
        return UNREADABLE
    # A report since the agent's start shows its readiness sooner than the kubelet's next probe.
    beat = published.heartbeat.unix_seconds if published is not None and published.heartbeat is not None else -inf
    agents = [replace(pod, ready=pod.ready or beat >= started) for pod, started in node.agents.values()]
    pods = {name: max(agents, key=lambda each: (not each.not_running, each.ready))} if agents else {}
    found = Fleet({name: published} if published is not None else {}, pods, "", now).get_node(name)
    if found.health in (AgentHealth.DOWN, AgentHealth.NOT_READY, AgentHealth.STALE):
        return f"pinfold: the agent is {found.health} {SEE_NODES}"
    if published is None:
        return NO_REPORT if agents else ""
    mode = published.status.mode if published.status is not None else AgentMode.ENFORCING
    return "" if mode is AgentMode.ENFORCING else f"pinfold: the agent is {mode} {SEE_NODES}"
