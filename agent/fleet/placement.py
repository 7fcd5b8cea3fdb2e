"""The scheduler extender's view of the cluster, and its answers. `agent.extender` feeds it, and serializes the calls."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from itertools import count
from math import inf

from agent.errors import BadInputError
from agent.fleet.allocation_details import ALLOCATION_DETAILS, decode_allocation_details
from agent.fleet.allocations import ALLOCATIONS, decode_allocations
from agent.fleet.fit import get_admission_inputs
from agent.fleet.forecast import Change, Forecast, Report, Stage, Verdict, WatchedPod
from agent.fleet.nodes import (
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
from agent.fleet.preemptions import Preemptions, Victims
from agent.fleet.shapes import Shape, decode_shape, needs_key
from agent.fleet.status import AgentMode
from agent.formats.fields import Field
from agent.formats.node_pods import MIRROR
from agent.formats.pods import JSONObject
from agent.policy.admission.eligibility import exclusive_requests
from agent.policy.feature_gates import FeatureGates
from agent.policy.reconcile.holding import ANNOTATION, SHARE

SCHEDULER_NAME = "pinfold"
MAX_FEASIBLE = 50  # `filter` stops after this many nodes that can pin the pod, because an admission takes about 0.3 ms
MAX_SCORE = 10  # MaxExtenderPriority of the extender API
UNREPORTED_SECONDS = 30.0  # how long an event is expected to reach the watch and the node's report
UNREADABLE = "pinfold: the agent's report cannot be read"
_RETRY_SECONDS = 600.0  # the scheduler retries every pending pod within five minutes
_CACHED_VERDICTS = 16  # per node
_GATES = FeatureGates.of({"PodLevelResourceManagers": True})
_PASSED = Verdict()


@dataclass(frozen=True, slots=True)
class PendingPod:
    """A Guaranteed pod that needs a node."""

    uid: str
    namespace: str
    name: str
    shape: Shape
    priority: int
    may_share: bool  # its annotation lets it run in the shared pool
    has_waited: bool  # the scheduler has found no node for it before


def decode_pending_pod(document: JSONObject) -> PendingPod | None:
    """Return None if the pod's QoS class rules out an allocation. Raises BadInputError."""
    if (shape := decode_shape(document)) is None:
        return None
    root = Field(document)
    metadata, conditions = root["metadata"], root.get("status").get("conditions").elements()
    return PendingPod(
        metadata["uid"].text(),
        metadata["namespace"].text(),
        metadata["name"].text(),
        shape,
        root["spec"].get("priority").integer() or 0,
        may_share=metadata.get("annotations").get(ANNOTATION).value == SHARE,
        has_waited=any(each.get("reason").value == "Unschedulable" for each in conditions),
    )


@dataclass(slots=True)
class _Node:
    bit: int  # its bit in a set of nodes
    published: PublishedTopology | None = None  # without the parts that `report` has
    report: Report | None = None
    report_hash: int = 0
    agents: dict[str, tuple[AgentPod, float]] = field(default_factory=dict)  # by UID, with the Unix time of its start
    unavailable: str = ""  # why it can pin no pod
    pods: dict[str, WatchedPod] = field(default_factory=dict)
    preemptors: dict[str, PendingPod] = field(default_factory=dict)
    recheck_at: float = inf
    forecast: Forecast | None = None
    verdicts: dict[Shape, Verdict] = field(default_factory=dict)


class Placement:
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
        self._rejected: dict[str, tuple[PendingPod, int, float]] = {}  # by UID, with the nodes and the time
        self._missed: dict[str, PendingPod] = {}  # by UID: pods that an earlier process may have rejected
        self._preemptions: Preemptions[PendingPod] = Preemptions()
        self._changed: set[str] = set()  # the nodes on which a rejected pod may fit now

    @property
    def report_names(self) -> set[str]:
        return {name for name, node in self._nodes.items() if node.published is not None}

    @property
    def pod_uids(self) -> set[str]:
        """The pods that the watch has shown, as far as they matter."""
        assumed = (uid for node in self._nodes.values() for uid, each in node.pods.items() if not each.is_listed)
        return {*self._node_of, *self._rejected}.difference(assumed)

    @property
    def rejected_count(self) -> int:
        return len(self._rejected)

    @property
    def has_pods_to_check(self) -> bool:
        return bool(self._changed or self._missed)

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
        if self._rejected:
            self._changed.add(name)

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
        node.published = replace(published, zones={}, admission="")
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
        if name and metadata.get("labels").get(AGENT_LABEL[0]).value == AGENT_LABEL[1]:
            self._put_agent_pod(name, uid, document, now, is_deleted=is_deleted)
            return
        if (shape := decode_shape(document, or_devices=bool(name))) is None or MIRROR in metadata.get("annotations"):
            return  # the UID of a static pod differs from its mirror's, and its allocation is in the report
        if not name:
            self._put_pending_pod(uid, document, is_deleted=is_deleted, is_initial=is_initial)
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
        if self._agent_namespace not in ("", Field(document)["metadata"].get("namespace").text()):
            return
        node = self._get_node(name)
        if is_deleted or (pod := index_agent_pods_by_node([document]).get(name)) is None:
            node.agents.pop(uid, None)
            self._node_of.pop(uid, None)
        else:
            node.agents[uid], self._node_of[uid] = (pod, _find_start_time(Field(document))), name
        self._check_health(name, now)

    def _put_pending_pod(self, uid: str, document: JSONObject, *, is_deleted: bool, is_initial: bool) -> None:
        root, pod = Field(document), decode_pending_pod(document)
        assert pod is not None
        if is_deleted:
            self._forget_pending_pod(uid)
            return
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
        self._rejected.pop(uid, None)
        self._missed.pop(uid, None)
        self._preemptions.forget(uid)
        self._forget_nomination(uid)

    def _forget_nomination(self, uid: str) -> None:
        if (name := self._node_of.get(uid)) and self._nodes[name].preemptors.pop(uid, None):
            del self._node_of[uid]
            self._invalidate(name)

    def remove_pod(self, uid: str, now: float) -> None:
        """Forget a pod that is missing from a new list. Its room is free once the report says so."""
        self._forget_pending_pod(uid)
        if name := self._node_of.pop(uid, ""):
            self._nodes[name].pods.pop(uid, None)
            self._nodes[name].agents.pop(uid, None)
            self._invalidate(name)
            self._check_health(name, now)

    def assume_binding(self, pod: PendingPod, name: str, now: float) -> None:
        """Count a pod as bound until the watch shows it."""
        self._forget_pending_pod(pod.uid)
        self.forget_binding(pod.uid)
        if pod.uid not in self._node_of:
            self._get_node(name)
            assumed = WatchedPod(pod.shape, next(self._events), Stage.ASSUMED, Change.BOUND, now + UNREPORTED_SECONDS)
            self._store_pod(name, pod.uid, assumed)

    def forget_binding(self, uid: str) -> None:
        """Undo `assume_binding`, unless the watch has shown the binding."""
        name = self._node_of.get(uid, "")
        if name and (pod := self._nodes[name].pods.get(uid)) and pod.stage is Stage.ASSUMED:
            del self._nodes[name].pods[uid], self._node_of[uid]
            self._invalidate(name)

    def expire(self, now: float) -> None:
        """Apply the passage of time: to heartbeats, and to events that no report has shown."""
        self._missed |= self._preemptions.pop_due(now)
        self._rejected = {uid: each for uid, each in self._rejected.items() if now - each[2] < _RETRY_SECONDS}
        for name, node in list(self._nodes.items()):
            if node.recheck_at < now:
                for uid, pod in [each for each in node.pods.items() if each[1].expires < now]:
                    if pod.is_listed:
                        self._store_pod(name, uid, replace(pod, change=Change.NONE, expires=inf))
                    else:
                        del node.pods[uid], self._node_of[uid]
                        self._invalidate(name)
                self._check_health(name, now)
            if node.published is None and not (node.pods or node.agents or node.preemptors or name in self._changed):
                self._spare_bits.append(self._nodes.pop(name).bit)

    def _forecast(self, node: _Node) -> Forecast:
        assert node.report is not None
        if node.forecast is None:
            node.forecast = Forecast(node.report, node.pods)
        return node.forecast

    def _estimate(self, pod: PendingPod, node: _Node | None) -> Verdict:
        """Judge a node without running an admission."""
        if node is None:
            return _PASSED
        if node.report is None:
            asked = exclusive_requests(pod.shape.pod, _GATES) if node.unavailable else None
            return Verdict(node.unavailable) if asked and (asked.cpus or asked.pod_cpus) else _PASSED
        if (needed := node.report.needs_of(pod.shape)) is None:
            return _PASSED
        return (
            Verdict(node.unavailable) if node.unavailable else (node.forecast or self._forecast(node)).estimate(needed)
        )

    def _admit(self, pod: PendingPod, node: _Node) -> Verdict:
        if preemptors := _preemptors_before(pod, node):
            return self._forecast(node).check(pod.shape, preemptors)
        if pod.shape not in node.verdicts:
            if len(node.verdicts) >= _CACHED_VERDICTS:
                node.verdicts.clear()
            node.verdicts[pod.shape] = self._forecast(node).check(pod.shape)
        return node.verdicts[pod.shape]

    def check(self, pod: PendingPod, name: str) -> Verdict:
        """Return whether a node can pin a pod. A node passes if the pod gets no allocation there."""
        estimate = self._estimate(pod, self._nodes.get(name))
        return estimate if estimate.reason or estimate.waste is None else self._admit(pod, self._nodes[name])

    def filter(self, pod: PendingPod, names: Sequence[str], now: float) -> tuple[list[str], dict[str, str]]:
        """Return the nodes that pass, and the reasons of those that fail. The tightest fits are tried first."""
        self.forget_binding(pod.uid)  # from an attempt that timed out
        if pod.may_share:
            return list(names), {}
        passed, failed, candidates = [], {}, []
        for name in names:
            reason, waste = self._estimate(pod, self._nodes.get(name))
            if reason:
                failed[name] = reason
            elif waste is None:
                passed.append(name)
            else:
                candidates.append((waste, name))
        limit = len(passed) + MAX_FEASIBLE
        for _, name in sorted(candidates, key=lambda each: each[0]):
            if reason := self._admit(pod, self._nodes[name]).reason:
                failed[name] = reason
            else:
                passed.append(name)
                if len(passed) == limit:
                    break
        self._rejected.pop(pod.uid, None)
        if not passed:
            self._rejected[pod.uid] = pod, sum(1 << self._nodes[name].bit for name in failed), now
        return passed, failed

    def score(self, pod: PendingPod, names: Sequence[str]) -> dict[str, int]:
        """Score the nodes: MAX_SCORE for the tightest fit, and 0 where the pod is not pinned. Other nodes are omitted."""
        estimates = ((self._estimate(pod, self._nodes.get(name)), name) for name in names)
        likely = sorted((each.waste, name) for each, name in estimates if each.waste is not None)[:MAX_FEASIBLE]
        wastes = {name: waste for _, name in likely if (waste := self._admit(pod, self._nodes[name]).waste) is not None}
        ranks = {waste: rank for rank, waste in enumerate(sorted(set(wastes.values())))}
        return {name: max(MAX_SCORE - ranks[waste], 1) for name, waste in wastes.items()}

    def is_worth_preempting(self, pod: PendingPod, name: str, victims: Collection[str]) -> bool:
        """Return whether a pod will pass on a node once these pods, given by UID, have ended."""
        node = self._nodes.get(name)
        if pod.may_share or node is None or self._estimate(pod, node) is _PASSED:
            return True
        return not node.unavailable and self._forecast(node).fits_without(
            victims, pod.shape, _preemptors_before(pod, node)
        )

    def awaits_room(self, pod: PendingPod, nominated: str, now: float, proposed: Collection[str] = ()) -> bool:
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

    def select_victims(self, pod: PendingPod, nominated: str, proposed: Victims, now: float) -> Victims:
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

    def pop_pod_with_room(self) -> PendingPod | None:
        """Return a pod that all nodes had rejected and that fits now, highest priority first."""
        if self._missed:
            return self._missed.popitem()[1]
        nodes = [(name, node.bit) for name in self._changed if (node := self._nodes.get(name))]
        for pod, rejected_by, _ in sorted(self._rejected.values() if nodes else (), key=lambda each: -each[0].priority):
            if any(rejected_by >> bit & 1 and not self.check(pod, name).reason for name, bit in nodes):
                return self._rejected.pop(pod.uid)[0]
        self._changed.clear()
        return None


def _preemptors_before(pod: PendingPod, node: _Node) -> list[Shape]:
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
        return f"pinfold: the agent is {found.health}"
    if published is None:
        return "pinfold: the agent publishes no report" if agents else ""
    mode = published.status.mode if published.status is not None else AgentMode.ENFORCING
    return "" if mode is AgentMode.ENFORCING else f"pinfold: the agent is {mode}"
