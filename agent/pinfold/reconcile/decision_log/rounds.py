"""Encodes a round of decisions, which is one call of `decide` or `settle`, as a `reconciliation` record for `pinfold replay`.

The first record of a file has the whole node. Each later one `follows` its predecessor, and has only what has changed since,
so its size depends on the decisions and not on the node. The desired pods that the round could skip are omitted.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from pinfold import __version__
from pinfold.checkpoints.formats.state import decode_record
from pinfold.model.derived import find_changed_keys
from pinfold.model.devices import NO_DEVICES
from pinfold.model.state import PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.formats.fingerprints import changes_in_place
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.resize.state import Actuation
from pinfold.reconcile.decision_log import records
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.reconcile.decision_log.tables import OTHER, SAME, ChangeEncoder, Tables, encode_logged_record, split_state
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.observation import Decision, Observation, Plan, ReconciliationScope, RejectedPod
from pinfold.reconcile.pin_changes import PinHandler
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact, encode_object

KIND = "reconciliation"
SCHEMA = 2  # the records of releases up to 0.10.0 have the kind `admission`, and no schema number


@dataclass(frozen=True, slots=True)
class DecisionRound:
    """What `decide` or `settle` was given, and what it returned."""

    managers: Managers
    capacity: NodeCapacity
    tolerance_bytes: int
    state: State
    rejected: Mapping[str, RejectedPod]
    seen: Observation | Actuation  # the latter for `settle`
    plan: Plan
    retry: bool = False
    handlers: Handlers = ()
    adoptions: tuple[Decision, ...] = ()  # of `recover`, whose result is `state`

    @property
    def has_decided(self) -> bool:
        """Whether the round belongs in the log. An allocation that catches up with a kubelet's resize has no `Decision`."""
        return bool(self.plan.decisions or self.adoptions) or self.plan.state.grants != self.state.grants


class _Listed(NamedTuple):
    """A desired pod, and what the state has for it."""

    desired: DesiredPod
    saved_uid: str  # if its manifest has no UID
    record: PodRecord | None


class RoundEncoder:
    """Encodes successive rounds."""

    def __init__(self) -> None:
        self._changes = ChangeEncoder()
        self._listed: dict[str, tuple[int, _Listed]] = {}  # by name: the last desired pods and their positions

    def encode(self, made: DecisionRound, record_id: str, follows: str) -> list[str]:
        """Return the lines for a round.

        follows: the ID of the last record that was encoded; "" to begin again with the topology and the whole node.
        """
        lines = []
        given: dict[str, Any] = {"follows": follows}
        if not follows:
            topology = records.topology_record(made.managers.machine)
            lines.append(compact(topology))
            given, self._listed = {"topology": topology["id"]}, {}
        given["changes"] = self._changes.encode(_split_inputs(made), is_complete=not follows)
        if isinstance(made.seen, Actuation):
            given["written"] = _encode_actuation(made.seen, made.state)
        else:
            scope = ReconciliationScope.of(made.managers, made.state, made.seen)
            given["wanted"] = self._encode_wanted(_omit_finished(scope.wanted, made.state), made.state)
            given["seen"] = _encode_observation(made, made.seen, scope)
        if made.adoptions:
            given["adoptions"] = [encode_decision(each) for each in made.adoptions]
        want = {
            "decisions": [encode_decision(each) for each in made.plan.decisions],
            "changes": self._changes.encode(split_state(made.plan.state, made.plan.refused)),
        }
        head = {"kind": KIND, "schema": SCHEMA, "version": __version__, "id": record_id}
        return [*lines, encode_object({**head, "input": encode_object(given), "want": encode_object(want)})]

    def _encode_wanted(self, wanted: Sequence[DesiredPod], state: State) -> list[object]:
        """A pod that the last list has too, such as one that waits for room, is only its position in that list."""
        last, self._listed = self._listed, {}
        encoded: list[object] = []
        for position, desired in enumerate(wanted):
            name = desired.pod.namespaced_name
            saved_uid = "" if desired.pod.uid else state.manifest_uids.get(name, "")
            listed = _Listed(desired, saved_uid, state.pods.get(desired.pod.uid or saved_uid))
            self._listed[name] = position, listed
            last_position, last_listed = last.get(name, (0, None))
            encoded.append(last_position if listed == last_listed else _encode_desired(listed))
        return encoded


def _omit_finished(wanted: Sequence[DesiredPod], state: State) -> list[DesiredPod]:
    """A node can list thousands of finished pods. One affects a decision only while the state still has it."""
    tables = (state.pods, *state.grants.allocation_maps)
    return [each for each in wanted if not each.terminal or any(each.pod.uid in table for table in tables)]


def _split_inputs(made: DecisionRound) -> Tables:
    node = records.encode_node(made.managers, made.capacity)
    node |= {"toleranceBytes": made.tolerance_bytes, "ignoredHint": made.managers.ignored_hint or ""}
    tables = {"node": node, **split_state(made.state, made.rejected)}
    if isinstance(made.seen, Observation):
        devices = made.seen.devices
        tables |= {"devices": devices.pods, "claims": devices.claims, "tokens": devices.tokens}
    return tables


def encode_decision(decision: Decision) -> dict[str, Any]:
    """The message of a resize repeats the pod's sizes, so only its cause is encoded."""
    pod = decision.pod
    message = decision.message if decision.before is None else decision.cause
    return {
        "event": str(decision.event),
        "pod": pod.namespaced_name,
        "uid": pod.uid,
        "reason": decision.reason,
        "message": message,
    }


def _encode_desired(listed: _Listed) -> dict[str, Any]:
    """Encode the pod, its source and its resize like a pod's record."""
    desired, record = listed.desired, listed.record
    as_record = PodRecord(desired.pod, source=desired.source, fingerprint=desired.fingerprint, resize=desired.resize)
    fields = {
        "record": encode_logged_record(as_record),
        "savedUid": listed.saved_uid,
        "recreates": record is not None and not changes_in_place(record, desired),
        "terminating": desired.pod.terminating,
        "terminal": desired.terminal,
        "running": desired.running,
        "unconfirmed": desired.unconfirmed,
    }
    return {name: value for name, value in fields.items() if value}


def decode_desired(fields: Field) -> DesiredPod:
    """Decode an element of `wanted`. Raises BadInputError."""
    record = decode_record(fields["record"], strict=True)
    return DesiredPod(
        replace(record.pod, deletion_timestamp=SAME if fields.get("terminating").boolean() else ""),
        record.source,
        OTHER if record.fingerprint and fields.get("recreates").boolean() else record.fingerprint,
        terminal=bool(fields.get("terminal").boolean()),
        running=fields.get("running").text(),
        resize=record.resize,
        unconfirmed=tuple(each.text() for each in fields.get("unconfirmed").elements()),
    )


def _encode_observation(made: DecisionRound, seen: Observation, scope: ReconciliationScope) -> dict[str, Any]:
    """Of what `seen` has for every pod, only the part that the round has used is encoded."""
    in_scope = frozenset((*scope.uids, *(desired.pod.uid for desired in scope.wanted)))
    devices = replace(seen.devices, pods={}, claims={}, tokens={}, error="", finishing=frozenset())
    if devices.asked is not None:
        devices = replace(devices, asked=devices.asked & in_scope)
    hugepages = seen.hugepages and replace(seen.hugepages, running=seen.hugepages.running & in_scope)
    fresh_uids = list(seen.fresh_uids)
    used = {*(each.pod.uid for each in made.plan.decisions), *(each.pod.uid for each in made.plan.refused.values())}
    while fresh_uids and fresh_uids[-1] not in used:
        fresh_uids.pop()
    working = [handler for handler in made.handlers if handler.name not in made.plan.failures]
    evicted = ask(working, lambda handler: handler.list_stopping(made.state))
    fields = {
        "nowSeconds": seen.now_seconds,
        "retry": made.retry,
        "paused": seen.paused,
        "silentSources": sorted(seen.silent_sources),
        "cgroupsSeen": seen.cgroups_seen,
        "uids": list(scope.uids),
        "freshUids": fresh_uids,
        "alive": sorted(seen.alive),
        "instances": _encode_instances(seen, made.state, made.plan.state),
        "hugepages": records.encode_hugepages(hugepages),
        "devices": None if devices == NO_DEVICES else records.encode_node_devices(devices),
        "abandoned": seen.abandoned,
        "withoutUnit": sorted(seen.without_unit),
        "deleted": seen.deleted,
        "givenToPin": {uid: sorted(resources) for uid, resources in seen.given_to_pin.items()},
        "handlers": [handler.name for handler in made.handlers if not isinstance(handler, PinHandler)],
        "evicted": evicted,
    }
    sources = None if seen.sources is None else sorted(seen.sources)
    return {"sources": sources} | {name: value for name, value in fields.items() if value}


def _encode_instances(seen: Observation, before: State, after: State) -> list[tuple[str, str, list[str]]]:
    """Return the instances of the pods whose records have changed. Those of the other pods are as their records say."""
    encoded: list[tuple[str, str, list[str]]] = []
    for uid in find_changed_keys(before.pods, after.pods):
        record = before.pods.get(uid) or after.pods[uid]
        for container in record.pod.containers:
            instances = seen.instances.get((uid, container.name))
            start = record.starts.get(container.name)
            if instances:
                encoded.append((uid, container.name, [SAME if start and start.instance in instances else OTHER]))
            elif instances is not None:
                encoded.append((uid, container.name, []))
    return encoded


def decode_observation(fields: JSONObject, tables: Tables) -> Observation:
    """Decode the field `seen`, without the desired pods and the scope."""
    devices = records.decode_node_devices(fields["devices"]) if "devices" in fields else NO_DEVICES
    return Observation(
        now_seconds=fields.get("nowSeconds", 0.0),
        paused=fields.get("paused", False),
        sources=None if fields["sources"] is None else frozenset(fields["sources"]),
        silent_sources=frozenset(fields.get("silentSources", ())),
        cgroups_seen=fields.get("cgroupsSeen", False),
        fresh_uids=fields.get("freshUids", ()),
        alive=frozenset((uid, name) for uid, name in fields.get("alive", ())),
        instances={(uid, name): instances for uid, name, instances in fields.get("instances", ())},
        hugepages=records.decode_hugepages(fields.get("hugepages")),
        devices=replace(devices, pods=tables["devices"], claims=tables["claims"], tokens=tables["tokens"]),
        abandoned=tuple(fields.get("abandoned", ())),
        without_unit=frozenset(fields.get("withoutUnit", ())),
        deleted=tuple(fields.get("deleted", ())),
        given_to_pin=fields.get("givenToPin", {}),
    )


def _encode_actuation(done: Actuation, state: State) -> dict[str, Any]:
    errors = {}
    for uid in sorted(done.errors.keys() & state.pods.keys()):
        errors[uid] = SAME if done.errors[uid] == state.pods[uid].resize.error else OTHER
    return {"errors": errors, "unsettled": sorted(done.unsettled)}


def decode_actuation(fields: JSONObject) -> Actuation:
    """Decode the field `written`."""
    return Actuation(dict(fields["errors"]), frozenset(fields["unsettled"]))
