"""Replays `reconciliation` records: gives `decide` or `settle` what the agent gave them.

Each record starts from the recorded result of its predecessor, so a difference does not spread to later records.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.derived import without_keys
from pinfold.model.pod import Pod
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers, PlacementHint
from pinfold.policies.node_fit import NodeCapacity, PodAmounts
from pinfold.policies.resize.decide import ResizeResult
from pinfold.reconcile.decide import decide, settle
from pinfold.reconcile.decision_log.node import JSONObject, decode_node
from pinfold.reconcile.decision_log.rounds import (
    SCHEMA,
    decode_actuation,
    decode_desired,
    decode_observation,
    encode_decision,
)
from pinfold.reconcile.decision_log.tables import CODECS, ChangeEncoder, Tables, apply_changes, join_state, split_state
from pinfold.reconcile.handlers import AdmissionHandler
from pinfold.reconcile.observation import HANDLER_FAILED, Decision, DecisionKind, Plan, ReconciliationScope
from pinfold.reconcile.queue_gate import OVER_QUEUE
from pinfold.reconcile.resize_events import describe_size_changes
from pinfold.reconcile.steps.admissions import try_admit
from pinfold.reconcile.steps.reconciliation import Reconciliation
from pinfold.support.parsing.fields import Field
from pinfold.tools.replay.runner import Context
from pinfold.topology.machine import Machine


@dataclass(slots=True)
class _LoggedNode:
    """What a record leaves for the next one."""

    machine: Machine
    tables: Tables = field(default_factory=lambda: {name: {} for name in CODECS})
    started: tuple[Managers, NodeCapacity] | None = None
    wanted: list[tuple[DesiredPod, str]] = field(default_factory=list)  # each with the UID that the state has saved
    amounts: PodAmounts = field(default_factory=PodAmounts)
    changes: ChangeEncoder = field(default_factory=ChangeEncoder)


def replay(given: JSONObject, context: Context) -> Mapping[str, Any]:
    """Return the round's `decisions`, and its `changes` to the state."""
    if context.record["schema"] != SCHEMA:
        raise BadInputError(f"schema {context.record['schema']} is not supported; use the pinfold that wrote the log")
    node: _LoggedNode = context.follow(given) if "follows" in given else _LoggedNode(context.machine(given["topology"]))
    before = apply_changes(node.tables, Field(given["changes"], "input.changes"))
    if node.started is None or "node" in given["changes"]:
        managers, capacity = decode_node(node.machine, before["node"])
        hint = before["node"]["ignoredHint"]
        node.started = replace(managers, ignored_hint=PlacementHint(hint) if hint else None), capacity
    if "wanted" in given:
        node.wanted = [_decode_listed(entry, node) for entry in given["wanted"]]
    node.tables = _apply_result(before, context.record["want"])
    context.last = (context.record["id"], node)

    state = join_state(before)
    if "written" in given:
        plan = replace(settle(state, decode_actuation(given["written"])), refused=before["rejected"])
    else:
        plan = _decide(node, before, state, given["seen"], context.record["want"]["decisions"])
    node.changes.encode(split_state(state, before["rejected"]))
    changes = json.loads(node.changes.encode(split_state(plan.state, plan.refused)))
    adoptions = {"adoptions": given["adoptions"]} if "adoptions" in given else {}
    return {**adoptions, "decisions": [_describe(each, plan.state) for each in plan.decisions], "changes": changes}


def _decode_listed(entry: JSONObject | int, node: _LoggedNode) -> tuple[DesiredPod, str]:
    if isinstance(entry, int):
        return node.wanted[entry]
    return decode_desired(Field(entry, "input.wanted")), entry.get("savedUid", "")


def _apply_result(before: Tables, want: JSONObject) -> Tables:
    """A pod that was released and admitted again has moved to the end of the order of admission."""
    released = [each["uid"] for each in want["decisions"] if each["event"] == DecisionKind.RELEASED]
    pods = without_keys(before["pods"], want["changes"].get("pods", {}).keys() & released)
    return apply_changes({**before, "pods": pods}, Field(want["changes"], "want.changes"))


def _decide(node: _LoggedNode, before: Tables, state: State, fields: JSONObject, recorded: list[JSONObject]) -> Plan:
    assert node.started is not None
    managers, capacity = node.started
    seen, uids = decode_observation(fields, before), fields.get("uids", [])
    state = replace(state, manifest_uids={desired.pod.namespaced_name: uid for desired, uid in node.wanted if uid})
    in_scope = wanted = [desired for desired, _ in node.wanted]
    if seen.releasable:  # the search for the pods to release visits all pods
        skipped = without_keys(state.pods, uids).values()
        wanted = [
            *(DesiredPod(each.pod, each.source, each.fingerprint, resize=each.resize) for each in skipped),
            *wanted,
        ]
    seen = replace(seen, wanted=wanted, scope=ReconciliationScope(managers, state, wanted, in_scope, uids))
    return decide(
        managers,
        capacity,
        state,
        seen,
        before["rejected"],
        retry=fields.get("retry", False),
        amounts=node.amounts,
        tolerance_bytes=before["node"]["toleranceBytes"],
        handlers=[_RecordedAnswers(node.tables, recorded, fields.get("evicted", []))] if "handlers" in fields else [],
    )


def _describe(decision: Decision, state: State) -> dict[str, Any]:
    sizes = {} if decision.before is None else {"sizes": describe_size_changes(decision.before, decision.pod)}
    return {**encode_decision(decision), **sizes, "cpus": str(state.grants.cpu.held_by(decision.pod.uid))}


class _RecordedAnswers(AdmissionHandler[Reconciliation]):
    """Stands in for the host's queues, which the log does not have. It takes their part from the recorded result."""

    name = "recorded answers"

    def __init__(self, after: Tables, decisions: list[JSONObject], evicted: list[str]) -> None:
        self._pods: Mapping[str, PodRecord] = after["pods"]
        self._decisions = decisions
        self._evicted = evicted
        self._held = {
            name: rejection
            for name, rejection in after["rejected"].items()
            if rejection.detail.is_from_handler or rejection.reason == HANDLER_FAILED
        }

    def takes_over(self, run: Reconciliation, record: PodRecord, desired: DesiredPod | None) -> bool:
        return record.pod.uid in self._evicted or (desired is not None and record.pod.namespaced_name in self._held)

    def after_releases(self, run: Reconciliation) -> None:
        released = {each["uid"] for each in self._decisions if each["event"] == DecisionKind.RELEASED}
        for uid in self._evicted:
            if uid in released:
                run.release(run.state.pods[uid])
            else:
                run.put(replace(run.state.pods[uid], phase=PodPhase.TERMINATING))
                run.wanted = [desired for desired in run.wanted if desired.pod.uid != uid]
        following = next((each for each in self._decisions if each["event"] != DecisionKind.RELEASED), None)
        if released.intersection(self._evicted) and following and following["event"] == DecisionKind.ADMITTED:
            for reclaimer in [desired for desired in run.wanted if desired.pod.uid == following["uid"]]:
                try_admit(run, reclaimer)
                run.wanted = [desired for desired in run.wanted if desired is not reclaimer]

    def check_resize(self, run: Reconciliation, record: PodRecord, result: ResizeResult) -> ResizeResult | None:
        resize = self._pods.get(record.pod.uid, record).resize
        if resize.state is ResizeState.PENDING or resize.reason == OVER_QUEUE:
            return ResizeResult(resize.state, run.state.grants, resize.reason)
        return None

    def order(self, run: Reconciliation, wanted: Iterable[DesiredPod]) -> Iterator[DesiredPod]:
        positions = {each["pod"]: position for position, each in enumerate(self._decisions)}
        free = (desired for desired in wanted if desired.pod.namespaced_name not in self._held)
        return iter(sorted(free, key=lambda desired: positions.get(desired.pod.namespaced_name, len(self._decisions))))

    def finish(self, run: Reconciliation) -> None:
        run.refused |= self._held
        for each in self._decisions:
            is_rejection = each["pod"] in self._held and each["reason"] == self._held[each["pod"]].reason
            if is_rejection or each["event"] == DecisionKind.UNCHECKED:
                namespace, _, name = each["pod"].partition("/")
                run.say(DecisionKind(each["event"]), Pod(each["uid"], name, namespace), each["reason"], each["message"])
