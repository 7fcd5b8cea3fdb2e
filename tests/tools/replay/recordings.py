"""Records the rounds of a node, and compares them with their replay."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.decision_log.rounds import DecisionRound, RoundEncoder
from pinfold.reconcile.observation import Observation, Plan
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from pinfold.tools.support_bundle.decisions import redact_record
from pinfold.tools.support_bundle.redaction import Redaction
from tests.harness.nodes import PODS_ON, node
from tests.policies.cpu_machines import regular

FIXTURES = Path(__file__).resolve().parents[3] / "fixtures"
ROOM = NodeCapacity({}, {name: Quantity.of(amount) for name, amount in (("cpu", 7), ("memory", 2**50), ("pods", 4))})
NODE = node(regular(8, sockets=2, numa=2), memory_policy="Static", feature_gates=PODS_ON)


def decide_round(managers: Managers, capacity: NodeCapacity, last: Plan, seen: Observation) -> DecisionRound:
    plan = decide(managers, capacity, last.state, seen, last.refused)
    return DecisionRound(managers, capacity, DEFAULT_TOLERANCE_BYTES, last.state, last.refused, seen, plan)


def to_records(rounds: Iterable[DecisionRound]) -> list[dict[str, Any]]:
    """Return the topology, and a record for each round."""
    encoder, lines, follows = RoundEncoder(), [], ""
    for number, made in enumerate(rounds):
        lines += encoder.encode(made, f"round-{number}", follows)
        follows = f"round-{number}"
    return list(map(json.loads, lines))


def record_iterations(managers: Managers, wanted: Sequence[Sequence[DesiredPod]], **seen: Any) -> list[dict[str, Any]]:
    """Return the records of a new node, whose sources list these pods in turn."""
    rounds, last = [], Plan(State(Epoch(0, "0" * 16), grants=fresh(managers)))
    for pods in wanted:
        rounds.append(decide_round(managers, ROOM, last, Observation(pods, **seen)))
        last = rounds[-1].plan
    return to_records(rounds)


def read_records(*paths: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for path in paths for line in path.read_text().splitlines()]


def list_events(records: Iterable[dict[str, Any]]) -> list[str]:
    return [each["event"] for record in records for each in record["want"].get("decisions", ())]


def redacted(records: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    names = Redaction(b"key")
    return [dict(redact_record(names, record)) for record in records]


def differences(records: Sequence[dict[str, Any]]) -> list[str]:
    """Serialize and replay the records, and return the differences."""
    context, tally = Context(), Tally()
    found = (check(record, answer(record, context), tally) for record in map(json.loads, map(json.dumps, records)))
    return [difference for difference in found if difference]
